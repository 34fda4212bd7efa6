"""Raft and replication invariants: elections, commits, strong reads, clocks and acknowledgement counts.

These checks need the disk and memory of every node at the same instant. They change no state and draw no
random numbers, so they do not affect the run.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from kvapi.v1 import election_pb2
from kvnode.protocol.raft.role import Role
from kvnode.shard.superseded import parse_operation_id
from kvnode.storage.records import HardStateRecord, Record
from kvnode.types import Hlc, Index, NodeName, Seconds, Shard, Term

from .quorums import is_majority, quorum_time

if TYPE_CHECKING:
    from kvnode.node import Node
    from kvnode.shard.ready import Ready
    from kvnode.shard.replica import Replica

    from .machine import SimNode
    from .world import World


class _Read(NamedTuple):
    """A strong read's arrival time, and the highest index that any replica had applied by then."""

    at: Seconds
    applied: Index


class RaftInvariants:
    """Checks the Raft invariants during one run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._leading: dict[tuple[Shard, NodeName], tuple[int, Term, Index]] = {}
        """Each leader's start count, term and commit index at the last check."""
        self._last_hlc: dict[NodeName, Hlc] = {}
        """The last HLC timestamp of each node's previous process."""
        self._applied: dict[Shard, Index] = {}
        """The highest index that any replica has applied."""
        self._configurations: dict[tuple[Shard, NodeName], Any] = {}
        """Each replica's configuration at the last check."""

    def watch(self, sim: SimNode, replica: Replica) -> None:
        """Check this replica's strong reads, leadership and clock on each call of `ready`."""
        read = replica.read
        ready = replica.ready
        shard = replica.shard
        waiting = dict[object, _Read]()

        def read_and_note(token: object, now: Seconds) -> None:
            waiting[token] = _Read(now, self._applied.get(shard, 0))
            read(token, now)
            self._check_reads(sim, replica, waiting, now)

        def ready_and_check(now: Seconds) -> Ready:
            self._check_reads(sim, replica, waiting, now)
            due = ready(now)
            # A child that has applied no entry yet has the state from which its parent still serves reads.
            if replica.applied > self._applied.get(shard, 0) and not any(
                replica.applied == first_index for _, first_index in self._world.earlier
            ):
                self._applied[shard] = replica.applied
            self._check_leader(sim, replica)
            self._check_clock(sim)
            return due

        replica.read = read_and_note  # type: ignore[method-assign]
        replica.ready = ready_and_check  # type: ignore[method-assign]

    # ---- Strong reads ----

    def watch_follower_reads(self, sim: SimNode, node: Node) -> None:
        """Check that a follower's read index covers what any replica had applied when the read arrived."""
        indexes = node.serving.local.read_indexes
        request = indexes.request
        index_of = indexes._index_of
        applied_by_call = dict[object, Index]()

        def request_and_note(replica: Replica, leader: NodeName, waiter: Any, deadline: Seconds) -> None:
            request(replica, leader, waiter, deadline)
            if not replica.is_leader:
                applied_by_call[indexes._latest[replica.shard]] = self._applied.get(replica.shard, 0)

        def index_and_check(shared: Any, outcome: Any) -> Index:
            applied = applied_by_call.pop(shared, 0)
            index = index_of(shared, outcome)
            if index < applied:
                where = f"follower {sim.name}, shard {shared.replica.shard}"
                message = f"{where}: read index {index}, but {applied} was already applied"
                self._world.violate("a strong read sees what was applied before it", message)
            return index

        indexes.request = request_and_note  # type: ignore[method-assign]
        indexes._index_of = index_and_check  # type: ignore[method-assign]

    def _check_reads(
        self, sim: SimNode, replica: Replica, waiting: dict[object, _Read], now: Seconds
    ) -> None:
        """Check that each released read was confirmed by a quorum after it arrived, or by a lease (12.3)."""
        raft = replica.raft
        # The configuration may have changed between the release of a read and this check.
        earlier = self._configurations.get((replica.shard, sim.name), raft.configuration)
        self._configurations[replica.shard, sim.name] = raft.configuration
        if not raft.out_reads:
            return
        where = f"{sim.name}, shard {replica.shard}, term {replica.raft.term}"
        for released in raft.out_reads:
            read = waiting.pop(released.token, None)
            if read is None or released.index is None:
                continue
            if released.index < read.applied:
                message = f"{where}: read index {released.index}, but {read.applied} was already applied"
                self._world.violate("a strong read sees what was applied before it", message)
            if raft.role is not Role.LEADER or not raft.progress:
                continue
            acked_at = {raft.me: now} | {peer: progress.acked_at for peer, progress in raft.progress.items()}
            confirmed_at = max(quorum_time(each, acked_at) for each in (earlier, raft.configuration))
            if confirmed_at >= read.at:
                continue
            if not raft.settings.leader_lease:
                message = f"{where}: arrived at {read.at}, but the confirmed round was sent at {confirmed_at}"
                self._world.violate("a strong read is confirmed after it arrives", message)
            elif others := self._later_leaders(sim, replica):
                self._world.violate(
                    "a leaseholder is the only leader", f"{where}: {others} lead in later terms"
                )

    def _later_leaders(self, sim: SimNode, replica: Replica) -> list[NodeName]:
        nodes = [
            other.node for other in self._world.nodes.values() if other is not sim and other.node is not None
        ]
        others = [node.replicas[replica.shard].raft for node in nodes if replica.shard in node.replicas]
        return [raft.me for raft in others if raft.role is Role.LEADER and raft.term > replica.raft.term]

    # ---- Leaders ----

    def _check_leader(self, sim: SimNode, replica: Replica) -> None:
        """Check the election and the commits of a leader.

        A new leader needs the durable votes of a majority, including its own (invariant 1). An established
        leader advances its commit index only to entries of its own term (12.2).
        """
        raft = replica.raft
        key = (replica.shard, sim.name)
        if raft.role is not Role.LEADER:
            self._leading.pop(key, None)
            return
        self._check_changes(sim, replica)
        life, term, commit = self._leading.get(key, (0, 0, 0))
        if (life, term) != (sim.life, raft.term):
            self._check_votes(sim, replica)
        elif raft.commit > commit and raft.log.term(raft.commit) not in (raft.term, None):
            self._world.violate(
                "a leader commits only through entries of its own term",
                f"{sim.name}, shard {replica.shard}, term {raft.term}: "
                f"{raft.commit} of term {raft.log.term(raft.commit)}",
            )
        self._leading[key] = (sim.life, raft.term, raft.commit)

    def _check_changes(self, sim: SimNode, replica: Replica) -> None:
        """Check that configurations change one at a time, and only after the leader has committed in its
        term.
        """
        raft = replica.raft
        uncommitted = [
            index
            for index, _ in raft.configurations._known
            if index > max(raft.commit, raft.term_start_index - 1)
        ]
        if len(uncommitted) > (raft.commit >= raft.term_start_index):
            where = f"{sim.name}, shard {replica.shard}, term {raft.term}"
            message = (
                f"{where}: changes at {uncommitted}, term start {raft.term_start_index}, commit {raft.commit}"
            )
            self._world.violate("a shard's replicas change one at a time", message)

    def check_configured(self, sim: SimNode, replica: Replica) -> None:
        """Check that a leader never proposes a configuration that excludes itself.

        It could be the only replica that knows of the change, and then no other could win an election
        (openraft issue 2091). A remaining replica must finish the change.
        """
        if sim.name not in replica.raft.configuration.electorate:
            message = f"{sim.name}, shard {replica.shard}: {replica.raft.configuration}"
            self._world.violate("a leader transfers leadership before its removal", message)

    def check_replica_removed(self, sim: SimNode, shard: Shard) -> None:
        """Check that a removed replica's eventual writes are sequenced, or else remain in the local rows."""
        checker = self._world.checker
        kept = sim.durable.flushed_writes(shard)
        replica = sim.node.core.replica_set.stored.get(shard) if sim.node is not None else None
        for origin, sequences in sim.durable.shard(shard).eventual.items():
            for sequence in sequences:
                if replica is not None and replica.machine.eventual.sequenced[origin] >= sequence:
                    # It is committed, but the checker records no timestamp for it while it is blocked by a
                    # lock.
                    continue
                if sequence <= checker.reported_watermarks.get((shard, origin), 0):
                    continue
                operation = checker.operation_id(shard, origin, sequence)
                is_sequenced = operation in checker.stamps or operation in checker.coalesced
                if not is_sequenced and (origin, sequence) not in kept:
                    self._world.violate(
                        "a removed replica hands off its pending writes", f"{sim.name}: {operation}"
                    )

    def _check_votes(self, sim: SimNode, replica: Replica) -> None:
        raft = replica.raft
        if any(first == raft.log.offset for _, first in self._world.earlier) and (
            raft.term == raft.log.offset_term
        ):
            return  # A split has appointed the leader.
        voted = []
        for name in raft.configuration.electorate:
            voter = self._world.nodes[name]
            # A node with a replaced disk cannot vote, so only its former disk counts.
            model = (voter.former or voter.durable).shard(replica.shard)
            # A node in a later term may have voted in this one.
            if model.term > raft.term or (model.term, model.vote) == (raft.term, sim.name):
                voted.append(name)
        if not is_majority(raft.configuration, voted) or sim.name not in voted:
            self._world.violate(
                "a leader has durable votes from a majority including itself",
                f"{sim.name} leads shard {replica.shard} in term {raft.term} by the votes of {voted}",
            )

    def check_vote(
        self,
        sim: SimNode,
        request: election_pb2.RequestVoteRequest,
        response: election_pb2.RequestVoteResponse,
        at_arrival: tuple[Term, Index],
    ) -> None:
        """Check that a vote goes only to a candidate whose log is at least as up to date (Raft, 5.4.1).

        The comparison is with this disk's entries of earlier terms. A pre-vote is not binding and may have
        waited for the disk, so it is compared with the log as it was when the request arrived.
        """
        model = sim.durable.shard(response.shard)
        mine = at_arrival if response.pre_vote else max(model.end, model.floor)
        theirs = request.last_log_term, request.last_log_index
        if response.granted and sim.lost:
            self._world.violate(
                "a node that lost its state does not vote", f"{sim.name}, shard {response.shard}"
            )
        if response.granted and 0 < mine[0] < request.term and mine > theirs:
            message = (
                f"{sim.name}, shard {response.shard}, to {request.message.from_node}: "
                f"own log {mine}, candidate's {theirs}"
            )
            self._world.violate("a vote requires an up-to-date log", message)

    def check_records(self, sim: SimNode, records: Sequence[Record]) -> None:
        """Check that written records never change a vote within its term or decrease the term."""
        for record in records:
            if type(record) is HardStateRecord:
                model = sim.durable.shard(record.shard)
                before = (model.term, model.vote)
                after = (record.term, record.vote)
                if record.term < model.term or (
                    record.term == model.term and model.vote not in ("", record.vote)
                ):
                    message = (
                        f"{sim.name}, shard {record.shard}: term and vote changed from {before} to {after}"
                    )
                    self._world.violate("a vote does not change within its term", message)

    # ---- Clocks ----

    def _check_clock(self, sim: SimNode) -> None:
        """Check that the HLC stays below the bound that is on the disk."""
        node = sim.node
        if node is not None and node.core.clock.hlc.last >= node.core.clock.hlc.bound > 0:
            self._world.violate(
                "the HLC stays below its durable bound",
                f"{sim.name}: {node.core.clock.hlc.last}, the bound is {node.core.clock.hlc.bound}",
            )

    def on_start(self, sim: SimNode, node: Node) -> None:
        """Check that the HLC of a restarted node has not gone backwards."""
        before = self._last_hlc.get(sim.name, 0)
        if not sim.lost and node.core.clock.hlc.last < before:
            self._world.violate(
                "the HLC is monotonic across restarts",
                f"{sim.name} starts at {node.core.clock.hlc.last}, it was at {before}",
            )

    def on_end(self, sim: SimNode) -> None:
        """Record the HLC of a process that is ending."""
        if sim.node is not None:
            self._last_hlc[sim.name] = sim.node.core.clock.hlc.last

    # ---- Acknowledgement counts ----

    def check_acks(self, sim: SimNode, operation: str, acks: int) -> None:
        """Check that an eventual write is sequenced, or durable on as many replicas as reported."""
        shard, origin, sequence = parse_operation_id(operation)
        holders = []
        for name, other in self._world.nodes.items():
            replica = other.node.replicas.get(shard) if other.node is not None else None
            if replica is not None and replica.machine.eventual.sequenced[origin] >= sequence:
                return
            if other.lost or sequence in other.durable.shard(shard).eventual.get(origin, {}):
                holders.append(name)
        if len(holders) < acks:
            self._world.violate(
                "the reported acks are durable",
                f"{operation} by {sim.name}: {acks} acks, but durable only on {holders}",
            )
