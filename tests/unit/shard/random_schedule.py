"""Randomized test harness that runs pure replicas under message faults, slow disks and crashes.

`python -m tests.unit.shard.random_schedule FIRST LAST` runs the seeds FIRST to LAST - 1 and prints those that
fail. With a single seed, a failure also prints the event history.

The harness checks these invariants (Ongaro 2014, figure 3.2, and docs/guarantees.md):

- Election Safety and Leader Completeness hold.
- An entry is applied only when it is durable on a majority.
- All replicas have the same entry and the same state hash at each index.
- An acknowledged strong write keeps its log index, and every later strong read sees it.
- Reported staleness bounds are correct.
- Each accepted eventual write is sequenced exactly once, in the order of its origin.
- A replica has every eventual write that it is reported to have.
- The byte count of pending proposals is exact.

At the end, all faults are healed and the replicas must converge.
"""

from __future__ import annotations

import random
import sys
import traceback
from collections.abc import Callable
from typing import Any

from kvapi.v1 import replication_pb2
from kvnode.protocol.eventual.write import Write, decode_write, write_of
from kvnode.protocol.raft.core import RaftSettings
from kvnode.protocol.raft.role import Role
from kvnode.runtime.wal_replay import ShardRecovery
from kvnode.shard.client_sessions import WriteResult
from kvnode.shard.ready import Ready, Reply
from kvnode.storage.records import EntryRecord, EventualRecord, Record
from kvnode.types import Entry, Index, NodeName, Origin, Seconds, Term
from tests.support.messages import to_generated
from tests.support.pure_cluster import Message, PureCluster, PureNode

KEYS = (b"a", b"b", b"c")
HEAL_TIME: Seconds = 30.0
PutCommand = replication_pb2.PutCommand
DeleteCommand = replication_pb2.DeleteCommand


class Schedule(PureCluster):
    """A cluster that runs a sequence of random events, fully determined by the seed."""

    def __init__(self, seed: int) -> None:
        rng = random.Random(seed)
        nodes = rng.choice((3, 3, 5))
        retained = rng.choice((0, 2, 4096))
        super().__init__(nodes, seed, RaftSettings(leader_lease=rng.random() < 0.4), retained)
        self.event_rng = rng
        self.drifts = rng.random() < 0.5
        for node in self.nodes.values():
            node.offset = rng.uniform(0, 1000)
            node.rate = rng.uniform(0.991, 1.009) if self.drifts else 1.0
            node.skew_ms = rng.choice((0, 0, 300, -300, 3000))
        self.cut: dict[tuple[NodeName, NodeName], None] = {}
        self.loss = rng.choice((0.0, 0.02, 0.1))
        self.duplication = rng.choice((0.0, 0.1))
        self.reordering = rng.choice((0.0, 0.2, 0.6))
        self.crash_chance = rng.choice((0.0, 0.002, 0.01))
        self.pace = rng.choice((0.01, 0.03, 0.1))
        self.history: list[str] = []
        # Observations for the invariant checks.
        self.leader_of: dict[Term, NodeName] = {}
        self.committed: dict[Index, Entry] = {}
        self.hashes: dict[Index, int] = {}
        self.seen_applied: dict[tuple[NodeName, int], Index] = {}
        self.disks = {name: ShardRecovery() for name in self.names}
        self.disk_eventual: dict[NodeName, dict[tuple[str, int, int], None]] = {
            name: {} for name in self.names
        }
        self.proposed: dict[object, bytes] = {}
        self.acknowledged: list[tuple[Seconds, Index, bytes]] = []
        self.reads: dict[object, Index] = {}
        self.accepted: dict[Origin, int] = {}
        self.placed: dict[Origin, int] = {}
        self._tokens = 0

    # ---- invariants --------------------------------------------------------------------------------------

    def on_written(self, node: PureNode, records: Any) -> None:
        """Track the entries and eventual writes that are durable on each disk."""
        record: Record
        for record in records:
            if isinstance(record, EntryRecord):
                self.disks[node.name].on_entry(Entry(record.index, record.term, record.kind, record.data))
            elif isinstance(record, EventualRecord):
                write = decode_write(record.data)
                self.disk_eventual[node.name][write.origin.node, write.origin.incarnation, write.sequence] = (
                    None
                )

    def on_flushed(self, node: PureNode) -> None:
        """Record that the flush made the node's pending eventual writes durable."""
        for write in node.replica.pending_writes.writes():
            self.disk_eventual[node.name][write.origin.node, write.origin.incarnation, write.sequence] = None

    def on_ready(self, node: PureNode, ready: Ready) -> None:
        """Check the node's role change, newly applied entries and state hash."""
        raft = node.replica.raft
        if raft.role is Role.LEADER and self.leader_of.get(raft.term) != node.name:
            assert raft.term not in self.leader_of, (
                f"{self.leader_of[raft.term]} and {node.name} are both leader in term {raft.term}"
            )
            self.leader_of[raft.term] = node.name
            self._check_leader_completeness(node)
        before = self.seen_applied.get((node.name, node.incarnation), raft.log.offset)
        for index in range(max(before, raft.log.offset) + 1, node.replica.applied + 1):
            self._check_applied(node, raft.log.entry(index))
        self.seen_applied[node.name, node.incarnation] = node.replica.applied
        digest = node.replica.machine.state_hash
        assert self.hashes.setdefault(node.replica.applied, digest) == digest, (
            f"state hashes differ at index {node.replica.applied}"
        )

    def _check_leader_completeness(self, node: PureNode) -> None:
        log = node.replica.raft.log
        for index, entry in self.committed.items():
            if index >= log.offset:
                assert log.term(index) == entry.term, (
                    f"leader {node.name} lacks the committed entry {index} of term {entry.term}"
                )

    def _check_applied(self, node: PureNode, entry: Entry) -> None:
        known = self.committed.get(entry.index)
        assert known is None or known == entry, f"{node.name} applied a different entry at {entry.index}"
        if known is not None:
            return
        self.committed[entry.index] = entry
        holders = [name for name in self.names if self._holds(name, entry)]
        assert len(holders) * 2 > len(self.names), (
            f"entry {entry.index} was applied but is durable only on {holders}"
        )
        assert node.name in holders, f"{node.name} applied entry {entry.index} before it was durable there"
        command = replication_pb2.Command.FromString(entry.data)
        for write in map(write_of, map(to_generated, command.sequence.writes)):
            origin = write.origin
            expected = self.placed.get(origin, 0) + 1
            assert write.sequence == expected, (
                f"write {write.sequence} of {origin} was sequenced, expected write {expected}"
            )
            self.placed[origin] = expected

    def _holds(self, name: NodeName, entry: Entry) -> bool:
        found = self.disks[name].entries
        position = entry.index - found[0].index if found else -1
        if 0 <= position < len(found) and found[position].term == entry.term:
            return True
        return self._flushed(name) >= entry.index

    def _flushed(self, name: NodeName) -> Index:
        from kvnode.shard.row_layout import META
        from kvnode.shard.state_machine import StateMachine
        from tests.support.pure_cluster import SHARD

        return StateMachine.position(self.nodes[name].disk.store.get(SHARD, META)).index

    def on_reply(self, node: PureNode, reply: Reply) -> None:
        """Record and check a reply to a local request."""
        super().on_reply(node, reply)
        token = reply.token
        result = reply.result
        if isinstance(result, WriteResult):
            self.acknowledged.append((self.time, result.revision, self.proposed[token]))
        elif token in self.reads and isinstance(result, int):
            assert result >= self.reads[token], (
                f"a read on {node.name} got index {result} after {self.reads[token]} was acknowledged"
            )
        elif isinstance(result, Write):
            self.accepted[result.origin] = result.sequence
            assert (result.origin.node, result.origin.incarnation, result.sequence) in self.disk_eventual[
                node.name
            ]

    def check_now(self) -> None:
        """Check the invariants that must hold between any two events."""
        for node in self.nodes.values():
            if node.up:
                self._check_staleness(node)
                self._check_pending_writes(node)

    def _check_staleness(self, node: PureNode) -> None:
        bound = node.replica.staleness(self.now(node.name))
        if bound is None:
            return
        since = self.time - bound * 1.03 - 0.002
        missed = [
            revision
            for at, revision, _ in self.acknowledged
            if at < since and revision > node.replica.applied
        ]
        assert not missed, f"{node.name} reports a staleness of {bound:.3f} s but lacks revisions {missed}"

    def _check_pending_writes(self, node: PureNode) -> None:
        holder = node.replica.pending_writes
        machine = node.replica.machine
        held = {(w.origin.node, w.origin.incarnation, w.sequence): None for w in holder.writes()}
        for name in self.names:
            for life in range(1, self.nodes[name].incarnation + 1):
                for sequence in range(
                    machine.eventual.sequenced[Origin(name, life)] + 1, holder.held(Origin(name, life)) + 1
                ):
                    assert (name, life, sequence) in held, (
                        f"{node.name} reports holding write {name}.{life}.{sequence} but does not have it"
                    )
        me = node.replica.me
        for sequence in range(self.placed.get(me, 0) + 1, self.accepted.get(me, 0) + 1):
            reported = holder.replicas_holding(sequence)
            actual = sum((*me, sequence) in disk for disk in self.disk_eventual.values())
            assert reported <= actual, f"{me} {sequence} is on {actual} replicas, but {reported} are reported"

    # ---- random events -----------------------------------------------------------------------------------

    def step(self) -> None:
        """Run one random event."""
        rng = self.event_rng
        self.time += rng.random() * self.pace
        actions: tuple[tuple[float, Callable[[], None]], ...] = (
            (0.38, self._deliver),
            (0.20, self._write_some),
            (0.08, self._tick_some),
            (0.06, self._beat_some),
            (0.12, self._client),
            (0.04, self._eventual),
            (0.04, self._spread_some),
            (0.03, self._flush_some),
            (0.02, self._rare_event),
            (0.03, self._restart_some),
        )
        pick = rng.random()
        for weight, action in actions:
            pick -= weight
            if pick < 0:
                action()
                break
        if rng.random() < self.crash_chance:
            self._crash_some()
        if len(self.network) > 80:
            self.drop(rng.choice(self.network))
        if rng.random() < 0.1:
            self.check_now()

    def _record(self, what: str) -> None:
        self.history.append(f"{self.time:.3f} {what}")

    def _random_node(self) -> PureNode:
        return self.nodes[self.event_rng.choice(self.names)]

    def _token(self) -> int:
        self._tokens += 1
        return self._tokens

    def _deliver(self) -> None:
        for _ in range(self.event_rng.choice((1, 2, 4, 8))):
            if self.network:
                self._deliver_one()

    def _deliver_one(self) -> None:
        rng = self.event_rng
        at = rng.randrange(len(self.network)) if rng.random() < self.reordering else 0
        message = self.network[at]
        if (message.source, message.to) in self.cut or rng.random() < self.loss:
            self._record(f"drop {describe(message)}")
            self.drop(message)
        else:
            self._record(describe(message))
            self.deliver(message, keep=rng.random() < self.duplication)

    def _write_some(self) -> None:
        node = self._random_node()
        if node.up and node.pending:
            count = self.event_rng.choice((1, 100, 100))
            self._record(f"durable {node.name} {count}")
            self.durable(node.name, count)

    def _tick_some(self) -> None:
        for name in self.names:
            if self.nodes[name].up and self.event_rng.random() < 0.7:
                self.tick(name)

    def _beat_some(self) -> None:
        for name in self.leaders():
            self._record(f"beat {name}")
            self.send_heartbeats(name)

    def _client(self) -> None:
        leaders = self.leaders()
        name = (
            self.event_rng.choice(leaders)
            if leaders and self.event_rng.random() < 0.9
            else self._random_node().name
        )
        if not self.nodes[name].up:
            return
        token = self._token()
        if self.event_rng.random() < 0.35:
            self.reads[token] = max((revision for _, revision, _ in self.acknowledged), default=0)
            self._record(f"read {name} #{token}")
            self.read(name, token)
            return
        key = self.event_rng.choice(KEYS)
        if self.event_rng.random() < 0.3:
            command = replication_pb2.Command(delete=DeleteCommand(key=key))
        else:
            command = replication_pb2.Command(put=PutCommand(key=key, value=b"%d" % token))
            if self.event_rng.random() < 0.2:
                command.put.if_revision = self.event_rng.choice((0, len(self.committed)))
        self.proposed[token] = (command.put.key + command.put.value) or command.delete.key
        self._record(f"propose {name} #{token}")
        self.propose(name, command, token)

    def _eventual(self) -> None:
        node = self._random_node()
        if node.up:
            value = None if self.event_rng.random() < 0.3 else b"e"
            self._record(f"accept {node.name}")
            self.accept(node.name, self.event_rng.choice(KEYS), value, self._token())

    def _spread_some(self) -> None:
        self.replicate_eventual(self._random_node().name)

    def _flush_some(self) -> None:
        node = self._random_node()
        self._record(f"flush {node.name}")
        self.flush(node.name, cut=self.event_rng.random() < 0.8)

    def _crash_some(self) -> None:
        node = self._random_node()
        if node.up:
            written = self.event_rng.randrange(len(node.pending) + 1)
            self._record(f"crash {node.name} after {written} writes")
            self.crash(node.name, written)

    def _restart_some(self) -> None:
        node = self._random_node()
        if not node.up:
            self._record(f"start {node.name}")
            self.start(node.name)

    def _rare_event(self) -> None:
        rng = self.event_rng
        node = self._random_node()
        what = rng.randrange(6)
        if what == 0:
            self.cut = {(a, b): None for a in self.names for b in self.names if rng.random() < 0.3}
            self._record(f"cut {list(self.cut)}")
        elif what == 1:
            self.cut.clear()
            self._record("heal")
        elif not node.up:
            return
        elif what == 2:
            for name in self.leaders():
                self._record(f"transfer leadership from {name} to {node.name}")
                self.transfer_leadership(name, node.name)
        elif what == 3:
            stalled = rng.random() < 0.5
            self._record(f"stall {node.name} {stalled}")
            node.replica.raft.on_disk_stalled(stalled, self.now(node.name))
            self.drain(node)
        elif what == 4:
            other = self._random_node().name
            self._record(f"{node.name} is notified that {other} failed")
            node.replica.raft.on_node_failed(other, self.now(node.name))
            self.drain(node)
        else:
            self._record(f"collect {node.name}")
            self.collect_garbage(node.name)

    def heal(self) -> None:
        """Remove all faults and run until the cluster has one leader and all replicas have converged."""
        self.cut.clear()
        for name in self.names:
            if not self.nodes[name].up:
                self.start(name)
            self.nodes[name].replica.raft.on_disk_stalled(False, self.now(name))
        until = self.time + HEAL_TIME
        while self.time < until and not self._is_settled():
            self.time += 0.05
            for name in self.names:
                self.tick(name)
                self.send_heartbeats(name)
                self.replicate_eventual(name)
            for _ in range(4):
                for name in self.names:
                    self.durable(name)
                for message in list(self.network):
                    self.deliver(message)
            self.check_now()
        assert self._is_settled(), f"the cluster did not converge in {HEAL_TIME} s: {self.state()}"

    def _is_settled(self) -> bool:
        replicas = [node.replica for node in self.nodes.values()]
        lasts = {replica.raft.log.last_index: None for replica in replicas}
        return (
            len(self.leaders()) == 1
            and len(lasts) == 1
            and all(replica.applied in lasts and not replica.pending_writes.size for replica in replicas)
            and all(replica.staleness(self.now(replica.me.node)) is not None for replica in replicas)
        )

    def check_end(self) -> None:
        """Check that no acknowledged write was lost and that all replicas have the same state."""
        machine = self.nodes["1"].replica.machine
        for _, revision, wanted in self.acknowledged:
            command = replication_pb2.Command.FromString(self.committed[revision].data)
            assert ((command.put.key + command.put.value) or command.delete.key) == wanted, (
                f"the entry at revision {revision} is not the acknowledged write"
            )
        for origin, sequence in self.accepted.items():
            assert machine.eventual.sequenced[origin] >= sequence, (
                f"accepted write {sequence} of {origin} was lost"
            )
        assert not machine.eventual.quarantine.total, "a write had seen less than its replica's floor"
        for node in self.nodes.values():
            assert node.replica.machine.eventual.sequenced.encode() == machine.eventual.sequenced.encode()
            assert node.replica.machine.state_hash == machine.state_hash

    def state(self) -> str:
        """Describe the state of every node, for failure messages."""
        return "; ".join(
            f"{node.name} {node.replica.raft.role.value} term {node.replica.raft.term} "
            f"commit {node.replica.raft.commit} "
            f"log ({node.replica.raft.log.offset}, {node.replica.raft.log.last_index}] "
            f"applied {node.replica.applied} "
            f"pending {node.replica.pending_writes.size} {node.replica.raft.progress}"
            for node in self.nodes.values()
        )

    def run(self, steps: int) -> None:
        """Run `steps` random events, heal the cluster and check the final state."""
        self.start_all()
        for _ in range(steps):
            self.step()
        self._record("---- heal")
        self.heal()
        self.check_end()


def describe(message: Message) -> str:
    """Format a message as one line of the event history."""
    return f"{message.source}->{message.to} {message.kind} {str(message.body)[:150]!r}"


def main() -> None:
    """Run the seeds given on the command line and print the failures."""
    first = int(sys.argv[1])
    last = int(sys.argv[2]) if len(sys.argv) > 2 else int(sys.argv[1]) + 1
    steps = int(sys.argv[3]) if len(sys.argv) > 3 else 500
    failed = 0
    for seed in range(first, last):
        schedule = Schedule(seed)
        try:
            schedule.run(steps)
        except BaseException as error:
            if isinstance(error, KeyboardInterrupt):
                raise
            failed += 1
            print(f"seed {seed}: {type(error).__name__}: {error}"[:400], flush=True)
            if last == first + 1:
                print("\n".join(schedule.history))
                traceback.print_exc()
                print(schedule.state())
    print(f"{last - first} schedules, {failed} failed")


if __name__ == "__main__":
    main()
