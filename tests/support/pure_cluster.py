"""One shard's replicas without a runtime, with disks and a network that the test controls.

The cluster acts as the replicas' driver, in the loosest order that the `Ready` contract permits. Every
`Ready` is a separate write. Nothing is durable until the test calls `durable`, and no message arrives until
it calls `deliver`. There is no real clock, thread or event loop. Restarts use the real WAL replay, and rows
go through the real memtable.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from kvapi.v1 import replication_pb2
from kvnode.codec.messages import ShardAck
from kvnode.protocol.raft import leader
from kvnode.protocol.raft.core import RaftSettings
from kvnode.protocol.raft.messages import OutgoingResponse
from kvnode.protocol.raft.role import Role
from kvnode.runtime.wal_replay import SNAPSHOT_MARK, replay
from kvnode.shard.pending_rows import LOCAL, encode_rows
from kvnode.shard.ready import DurablePosition, Ready, Reply
from kvnode.shard.replica import Replica
from kvnode.shard.row_layout import META
from kvnode.shard.state_machine import StateMachine
from kvnode.storage.memtable import Table
from kvnode.storage.records import EntryRecord, EventualRecord, HardStateRecord, Record
from kvnode.types import Index, NodeName, Origin, Seconds, Term
from tests.support.memory_store import MemoryStore
from tests.support.snapshot_rows import replace_rows

SHARD = 0
WALL_MS = 1_000_000


@dataclass(slots=True)
class Message:
    """A message in flight. For a response, `incarnation` is the only one of the requester that may get it."""

    number: int
    source: NodeName
    to: NodeName
    kind: str
    body: Any
    incarnation: int = 0


@dataclass(slots=True)
class PeerRequest:
    """Identifies the peer request that a response belongs to."""

    source: NodeName
    incarnation: int
    kind: str


@dataclass(slots=True)
class Write:
    """The records that one `Ready` needs on disk, and the responses that wait for them."""

    records: list[Record]
    mark: DurablePosition | None
    answers: Sequence[OutgoingResponse] = ()
    accepted: Sequence[Reply] = ()
    then: Callable[[], None] | None = None


@dataclass(slots=True)
class Disk:
    """The state of a node that survives a crash."""

    records: list[Record] = field(default_factory=list)
    store: MemoryStore = field(default_factory=MemoryStore)
    incarnation: int = 0


class PureNode:
    """A node with its disk and, while it is up, its replica."""

    def __init__(self, name: NodeName) -> None:
        self.name = name
        self.disk = Disk()
        self.up = False
        self.incarnation = 0
        self.offset = 0.0
        self.rate = 1.0
        self.skew_ms = 0
        self.round = 0
        self.echoes: dict[NodeName, Seconds] = {}
        self.pending: deque[Write] = deque()
        self.replica: Replica
        self.table: Table
        self._stamp = 0

    def clock(self, time: Seconds) -> Seconds:
        """Return the node's monotonic time, which has a constant offset and drift."""
        return self.offset + self.rate * time

    def stamp(self, time: Seconds) -> int:
        """Return a strictly increasing timestamp based on the node's wall clock."""
        self._stamp = max(self._stamp + 1, (WALL_MS + self.skew_ms + int(time * 1000)) << 16)
        return self._stamp


class PureCluster:
    """Nodes "1", "2", … that replicate one shard. Subclasses observe them by overriding the `on_*` hooks."""

    def __init__(
        self, nodes: int = 3, seed: int = 0, settings: RaftSettings | None = None, retained: int = 4096
    ) -> None:
        self.rng = random.Random(seed)
        self.settings = settings or RaftSettings()
        self.retained = retained
        self.handoff_after: Seconds = 0.5
        self.time: Seconds = 0.0
        self.names = [str(number) for number in range(1, nodes + 1)]
        self.nodes = {name: PureNode(name) for name in self.names}
        self.network: list[Message] = []
        self.outcomes: dict[object, Any] = {}
        self._number = 0

    # ---- hooks for subclasses ------------------------------------------------------------------------------

    def on_ready(self, node: PureNode, ready: Ready) -> None:
        """Observe a `Ready` after the driver has processed it."""

    def on_written(self, node: PureNode, records: Sequence[Record]) -> None:
        """Observe records that have reached a node's disk."""

    def on_flushed(self, node: PureNode) -> None:
        """Observe a flush of a node's memtable and pending eventual writes to its store."""

    def on_sent(self, message: Message) -> None:
        """Observe a message that was sent."""

    def on_reply(self, node: PureNode, reply: Reply) -> None:
        """Record the outcome of a local request."""
        self.outcomes[reply.token] = reply.result

    # ---- starts and crashes --------------------------------------------------------------------------------

    def now(self, name: NodeName) -> Seconds:
        """Return the node's monotonic time."""
        return self.nodes[name].clock(self.time)

    def start(self, name: NodeName) -> None:
        """Start a node from the contents of its disk."""
        node = self.nodes[name]
        disk = node.disk
        disk.incarnation += 1
        node.up = True
        node.incarnation = disk.incarnation
        node.pending.clear()
        node.echoes.clear()
        found = replay(disk.records).shard(SHARD)
        node.table = Table(SHARD, disk.store)
        position = StateMachine.position(disk.store.get(SHARD, META))
        node.replica = Replica(
            shard=SHARD,
            me=Origin(name, node.incarnation),
            voters=self.names,
            table=node.table,
            log=found.log(SHARD, position.index, position.term, self.retained),
            hard_state=found.hard_state,
            settings=self.settings,
            handoff_after=self.handoff_after,
            gather_for=0.0,
            rng=self.rng,
            clock=lambda: node.stamp(self.time),
            now=self.now(name),
            on_configured=lambda replica: None,
            monotonic=lambda: self.now(name),
        )
        now = self.now(name)
        node.replica.restore_local_rows(disk.store.scan(SHARD, LOCAL, bytes([LOCAL[0] + 1])), now)
        node.replica.restore_pending(found.eventual, now)
        self.drain(node)

    def start_all(self) -> None:
        for name in self.names:
            self.start(name)

    def crash(self, name: NodeName, written: int = 0) -> None:
        """Crash a node. The first `written` of its pending writes reach the disk, but never complete."""
        node = self.nodes[name]
        for write in list(node.pending)[:written]:
            self._write(node, write)
        node.pending.clear()
        node.up = False
        for other in self.nodes.values():
            if other.up and other.replica.is_leader:
                self._lose_connection(other, name)

    def _lose_connection(self, node: PureNode, peer: NodeName) -> None:
        # A snapshot in flight fails by itself when it is delivered to the crashed node.
        snapshot_in_flight = any(
            m.source == node.name and m.to == peer and m.kind == "snapshot?" for m in self.network
        )
        raft = node.replica.raft
        now = self.now(node.name)
        leader.on_append_failed(raft, peer, now)
        if not snapshot_in_flight:
            leader.on_snapshot_done(raft, peer, 0, False, now)
        self.drain(node)

    # ---- the driver ----------------------------------------------------------------------------------------

    def drain(self, node: PureNode) -> None:
        """Process the replica's `Ready` objects until it has no more work."""
        while node.up:
            ready = node.replica.ready(self.now(node.name))
            self._collect(node, ready)
            self.on_ready(node, ready)
            if not (ready.more or ready.append_to or ready.snapshot_to or ready.round_wanted):
                return

    def _collect(self, node: PureNode, ready: Ready) -> None:
        raft = node.replica.raft
        now = self.now(node.name)
        for send in ready.send:
            kind = type(send.message).__name__
            send.message.message.from_node = node.name
            self._send(
                node.name, send.to, "vote?" if kind == "RequestVoteRequest" else "timeout-now", send.message
            )
        for peer in ready.append_to:
            append = leader.next_append(raft, peer, now) if node.replica.is_leader else None
            if append is not None:
                self._send(node.name, peer, "append?", append)
        for peer in ready.snapshot_to:
            self._send_snapshot(node, peer)
        if ready.durable is not None or ready.answers or ready.accepted:
            records: list[Record] = []
            if ready.hard_state is not None:
                term, vote, commit = ready.hard_state
                records.append(HardStateRecord(SHARD, term, vote, commit))
            records.extend(EntryRecord(SHARD, *entry) for entry in ready.entries)
            records.extend(EventualRecord(SHARD, data) for data in ready.eventual)
            write = Write(records, ready.durable, ready.answers, ready.accepted)
            if records or node.pending:
                node.pending.append(write)
            else:
                self._complete(node, write)
        for reply in ready.replies:
            self.on_reply(node, reply)
        if ready.round_wanted:
            self.send_heartbeats(node.name)

    def durable(self, name: NodeName, writes: int | None = None) -> None:
        """Make the node's first `writes` pending writes durable, or all of them if `writes` is None."""
        node = self.nodes[name]
        for _ in range(len(node.pending) if writes is None else min(writes, len(node.pending))):
            write = node.pending.popleft()
            self._write(node, write)
            self._complete(node, write)
        # Responses with nothing to write are released by the earlier write that they waited for.
        while node.pending and not node.pending[0].records:
            self._complete(node, node.pending.popleft())
        self.drain(node)

    def _write(self, node: PureNode, write: Write) -> None:
        node.disk.records.extend(write.records)
        self.on_written(node, write.records)

    def _complete(self, node: PureNode, write: Write) -> None:
        if write.mark is not None:
            node.replica.on_durable(write.mark, self.now(node.name))
        for answer in write.answers:
            request = answer.token
            assert isinstance(request, PeerRequest)
            self._send(node.name, request.source, request.kind, answer.message, request.incarnation)
        for reply in write.accepted:
            self.on_reply(node, reply)
        if write.then is not None:
            write.then()

    def flush(self, name: NodeName, cut: bool = True) -> None:
        """Flush the memtable to the store and, if `cut` is set, drop the flushed WAL records."""
        node = self.nodes[name]
        if not node.up or node.replica.installing:
            return
        written = len(node.disk.records)
        index = node.replica.before_freeze()
        rows: list[tuple[bytes, bytes | None]] = list(node.table.freeze().items())
        rows.extend(encode_rows(node.replica.local_rows()))
        node.disk.store.commit({SHARD: rows})
        node.table.thaw(flushed=True)
        node.replica.on_flushed(index, self.retained)
        if cut:
            self._compact_wal(node.disk, index, written)

        self.on_flushed(node)

    def _compact_wal(self, disk: Disk, flushed: Index, written: int) -> None:
        end = 0
        hard_state = None
        for record in disk.records[:written]:
            if isinstance(record, EntryRecord) and record.index > flushed:
                break
            if isinstance(record, HardStateRecord):
                hard_state = record
            end += 1
        disk.records[:end] = [hard_state] if hard_state else []

    # ---- events --------------------------------------------------------------------------------------------

    def tick(self, name: NodeName) -> None:
        """Fire the node's timers that are due."""
        node = self.nodes[name]
        if node.up:
            node.replica.on_time(self.now(name))
            self.drain(node)

    def campaign(self, name: NodeName) -> None:
        """Expire the node's election timeout."""
        raft = self.nodes[name].replica.raft
        raft.deadline = self.now(name)
        self.tick(name)

    def propose(self, name: NodeName, command: replication_pb2.Command, token: object) -> None:
        """Submit a strong write to a node."""
        node = self.nodes[name]
        command.hlc = node.stamp(self.time)
        node.replica.propose([(token, command.SerializeToString())])
        self.drain(node)

    def read(self, name: NodeName, token: object) -> None:
        """Submit a strong read to a node."""
        node = self.nodes[name]
        node.replica.read(token, self.now(name))
        self.drain(node)

    def accept(self, name: NodeName, key: bytes, value: bytes | None, token: object) -> None:
        """Submit an eventual write to a node."""
        node = self.nodes[name]
        node.replica.accept(key, value, 0, token, self.now(name))
        self.drain(node)

    def collect_garbage(self, name: NodeName) -> None:
        """Let a leader collect tombstones, and forget those that every member has seen."""
        node = self.nodes[name]
        node.replica.maybe_collect(min(node.replica.floors().values()))
        self.drain(node)

    def send_heartbeats(self, name: NodeName) -> None:
        """Start a heartbeat round, and send a heartbeat to every peer."""
        node = self.nodes[name]
        if not node.up:
            return
        raft = node.replica.raft
        now = self.now(name)
        node.round += 1
        if node.replica.is_leader:
            leader.on_round_started(raft, node.round)
        for peer in self.names:
            if peer != name:
                lead = node.replica.make_heartbeat(peer, now) if node.replica.is_leader else None
                self._send(name, peer, "heartbeat?", (lead, node.round, node.echoes.get(peer), now))

    def replicate_eventual(self, name: NodeName) -> None:
        """Send pending eventual writes to every peer that may lack them."""
        node = self.nodes[name]
        if node.up:
            for peer in self.names:
                if peer != name:
                    for batch in node.replica.pending_writes.batches_for(
                        peer, node.replica.raft.leader, 64, 1 << 20, self.now(name)
                    ):
                        self._send(name, peer, "eventual?", batch)

    def transfer_leadership(self, name: NodeName, to: NodeName) -> bool:
        """Start a leadership transfer, and return whether it started."""
        node = self.nodes[name]
        started = node.replica.is_leader and leader.start_transfer(node.replica.raft, to, self.now(name))
        self.drain(node)
        return started

    # ---- the network ---------------------------------------------------------------------------------------

    def _send(self, source: NodeName, to: NodeName, kind: str, body: Any, life: int = 0) -> None:
        self._number += 1
        message = Message(self._number, source, to, kind, body, life)
        self.network.append(message)
        self.on_sent(message)

    def _send_snapshot(self, node: PureNode, peer: NodeName) -> None:
        with node.disk.store.snapshot(SHARD) as rows:
            shared = [row for row in rows if not row[0].startswith(LOCAL)]
        position = StateMachine.position(node.disk.store.get(SHARD, META))
        self._send(
            node.name, peer, "snapshot?", (node.replica.raft.term, position.index, position.term, shared)
        )

    def deliver(self, message: Message, keep: bool = False) -> None:
        """Deliver a message. With `keep`, it also stays in the network and can be delivered again."""
        if not keep:
            self.network.remove(message)
        node = self.nodes[message.to]
        if not node.up or (message.incarnation and message.incarnation != node.incarnation):
            if not keep and message.kind.endswith("?"):
                self._fail(message)
            return
        request = PeerRequest(
            message.source, self.nodes[message.source].incarnation, message.kind.replace("?", "!")
        )
        handler = getattr(
            self, "_on_" + message.kind.replace("?", "").replace("!", "_answer").replace("-", "_")
        )
        handler(node, message.source, message.body, request, self.now(message.to))
        self.drain(node)

    def drop(self, message: Message) -> None:
        """Drop a message. The requester of an append or a snapshot sees the failure, as after a timeout."""
        self.network.remove(message)
        self._fail(message)

    def _fail(self, message: Message) -> None:
        requester = message.source if message.kind.endswith("?") else message.to
        peer = message.to if message.kind.endswith("?") else message.source
        node = self.nodes[requester]
        if not node.up or (message.incarnation and message.incarnation != node.incarnation):
            return
        raft = node.replica.raft
        now = self.now(requester)
        if message.kind.startswith("append") and node.replica.is_leader and raft.term == message.body.term:
            leader.on_append_failed(raft, peer, now)
        elif message.kind.startswith("snapshot"):
            leader.on_snapshot_done(raft, peer, 0, False, now)
        self.drain(node)

    def _on_vote(
        self, node: PureNode, source: NodeName, body: Any, request: PeerRequest, now: Seconds
    ) -> None:
        node.replica.raft.on_request_vote(body, request, now)

    def _on_vote_answer(
        self, node: PureNode, source: NodeName, body: Any, request: PeerRequest, now: Seconds
    ) -> None:
        node.replica.raft.on_vote(source, body, now)

    def _on_timeout_now(
        self, node: PureNode, source: NodeName, body: Any, request: PeerRequest, now: Seconds
    ) -> None:
        node.replica.raft.on_timeout_now(body, now)

    def _on_append(
        self, node: PureNode, source: NodeName, body: Any, request: PeerRequest, now: Seconds
    ) -> None:
        node.replica.on_append(source, body, request, now)

    def _on_append_answer(
        self, node: PureNode, source: NodeName, body: Any, request: PeerRequest, now: Seconds
    ) -> None:
        node.replica.on_append_result(source, body, now)

    def _on_heartbeat(
        self, node: PureNode, source: NodeName, body: Any, request: PeerRequest, now: Seconds
    ) -> None:
        lead, round_, echo, sent_at = body
        ack = None
        if lead is not None:
            accepted = node.replica.on_heartbeat(source, lead, echo, now)
            ack = ShardAck(shard=SHARD, term=node.replica.raft.term, accepted=accepted)
        self._send(node.name, source, "heartbeat!", (ack, round_, now, sent_at), request.incarnation)

    def _on_heartbeat_answer(
        self, node: PureNode, source: NodeName, body: Any, request: PeerRequest, now: Seconds
    ) -> None:
        ack, round_, stamp, sent_at = body
        node.echoes[source] = stamp
        if ack is not None:
            node.replica.raft.on_heartbeat_ack(source, ack, round_, sent_at, now)

    def _on_eventual(
        self, node: PureNode, source: NodeName, body: Any, request: PeerRequest, now: Seconds
    ) -> None:
        node.replica.on_eventual(body, request, now)

    def _on_eventual_answer(
        self, node: PureNode, source: NodeName, body: Any, request: PeerRequest, now: Seconds
    ) -> None:
        node.replica.pending_writes.on_peer_holds(source, Origin(body.node, body.incarnation), body.held)

    def _on_snapshot(
        self, node: PureNode, source: NodeName, body: Any, request: PeerRequest, now: Seconds
    ) -> None:
        term, index, index_term, rows = body
        replica = node.replica
        if not replica.raft.on_snapshot_offered(source, term, now) or replica.installing:
            self._send(node.name, source, "snapshot!", (index, False), request.incarnation)
        elif index <= replica.applied:
            self._send(node.name, source, "snapshot!", (index, True), request.incarnation)
        else:
            self._install(node, index, index_term, rows, request)

    def _install(
        self, node: PureNode, index: Index, term: Term, rows: list[tuple[bytes, bytes]], request: PeerRequest
    ) -> None:
        node.replica.installing = True
        replace_rows(node.disk.store, SHARD, rows)

        def finish() -> None:
            node.table.reset()
            node.replica.on_snapshot_installed(index, term)
            node.replica.installing = False
            self._send(node.name, request.source, "snapshot!", (index, True), request.incarnation)

        # Entries that were appended earlier must precede the snapshot marker in the WAL.
        self.drain(node)
        continued = node.replica.log_continues(index, term)
        mark: list[Record] = [] if continued else [EntryRecord(SHARD, index, term, SNAPSHOT_MARK, b"")]
        node.pending.append(Write(mark, None, then=finish))
        if not node.pending[0].records:
            self.durable(node.name, 0)

    def _on_snapshot_answer(
        self, node: PureNode, source: NodeName, body: Any, request: PeerRequest, now: Seconds
    ) -> None:
        index, success = body
        leader.on_snapshot_done(node.replica.raft, source, index, success, now)

    # ---- queries and helpers -------------------------------------------------------------------------------

    def leaders(self) -> list[NodeName]:
        """Return the running nodes that consider themselves leaders, in ascending order of term."""
        up = [node for node in self.nodes.values() if node.up and node.replica.raft.role is Role.LEADER]
        return [node.name for node in sorted(up, key=lambda node: node.replica.raft.term)]

    def settle(self, rounds: int = 200) -> None:
        """Complete all writes and deliver all messages until the cluster is idle, for at most `rounds`
        rounds.
        """
        for _ in range(rounds):
            for name in self.names:
                if self.nodes[name].up:
                    self.durable(name)
            if not self.network:
                return
            for message in list(self.network):
                if message in self.network:
                    self.deliver(message)
