"""Hooks into every simulated node and checks internal invariants while the node runs.

The checker only observes, so it does not affect the run. It records each shard's states, writes and leaders,
and continuously checks these invariants of docs/guarantees.md:

- A response is sent only after its records are durable (1).
- An entry is applied only when it is durable on a majority (2).
- Each term has at most one leader.
- Replicas at the same applied index have the same state (13).
- A restart recovers everything that was durable (14).

It also installs the checks of the `*_invariants` modules, `staleness` and `lock_age`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from kvapi.v1 import election_pb2, kv_pb2, replication_pb2
from kvcommon.hashing import shard_of
from kvnode import rules
from kvnode.codec.messages import AppendResponse, ShardAppend
from kvnode.errors import Corrupt
from kvnode.protocol.eventual.write import Write
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.protocol.raft.role import Role
from kvnode.runtime.wal_replay import SNAPSHOT_MARK, SPLIT_MAP_ROW
from kvnode.shard.pending_rows import LOCAL
from kvnode.shard.row_layout import DATA, Position
from kvnode.shard.superseded import operation_id
from kvnode.shard.version import Version, decode_version
from kvnode.storage.live_records import NODE_ROWS
from kvnode.storage.records import EntryRecord
from kvnode.storage.wal_index import Block, Span, retained_name
from kvnode.types import Entry, Hlc, Index, NodeName, Origin, Shard, Term
from tests.support.snapshot_rows import checked

from .coroutine_hooks import watch_backups
from .durable import removed_shards
from .handler_hooks import on_each_load
from .history import AppliedWrite
from .leader_invariants import LeaderInvariants
from .limit_invariants import LimitInvariants
from .lock_age import LockAge
from .quorums import could_commit
from .raft_invariants import RaftInvariants
from .replica_invariants import ReplicaInvariants
from .staleness import Staleness
from .txn_invariants import TxnInvariants

if TYPE_CHECKING:
    from kvnode.node import Node
    from kvnode.protocol.raft.configuration import Configuration
    from kvnode.protocol.raft.log import RaftLog
    from kvnode.shard.replica import Replica

    from .machine import SimNode
    from .world import World


SKEW: Hlc = rules.CLOCK_SKEW_MS_MAX << 16
"""A timestamp that is further ahead than this is clamped."""


class Timestamps(NamedTuple):
    """An eventual write's timestamp, as submitted and after clamping."""

    submitted: Hlc
    counted: Hlc


class Written(NamedTuple):
    """A write as a watch must report it."""

    place: Index
    ordinal: int
    kind: str
    key: bytes
    value: bytes
    before: bytes | None
    is_eventual: bool
    revision: Index
    """The index of the vote for a transaction across shards, and otherwise `place`."""


class InvariantChecker:
    """Observes all nodes of one run and reports violations to the world."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.hashes: dict[tuple[Shard, Index], tuple[int, NodeName]] = {}
        self.applied: dict[Shard, dict[Index, list[AppliedWrite]]] = {}
        self.written: dict[Shard, list[Written]] = {}
        self.on_written: list[Callable[[Written, int], None]] = []
        """Listeners that receive each write and its cause when the first replica applies it."""
        self.on_replica: Callable[[Replica], None] = lambda replica: None
        self.eventual_revisions: dict[bytes, Index] = {}
        """The revision of every eventual put that took effect, by its unique value."""
        self.eventual_indexes: dict[str, Index] = {}
        """The log index of every eventual write that took effect, by operation id."""
        self.lowered_revisions: dict[str, Index] = {}
        """The revisions of eventual writes that were replaced within their entry, by operation id."""
        self.coalesced: set[str] = set()
        """The eventual writes that the log has skipped. They also count as superseded."""
        self.superseded: dict[str, tuple[Index, int]] = {}
        self.quarantined: set[str] = set()
        """The superseded writes that have outlived the shard's memory of deletions."""
        self._first_rows: dict[tuple[Shard, Index], list[tuple[bytes, bytes]]] = {}
        self._ordinals: dict[tuple[Shard, Index], int] = {}
        self.operation_ids: dict[bytes, str] = {}
        """The operation id of every sequenced eventual write, by value."""
        self.stamps: dict[str, Timestamps] = {}
        """The timestamps of every sequenced eventual write, whether or not it took effect."""
        self.reported_watermarks: dict[tuple[Shard, Origin], int] = {}
        """The highest watermarks that peers have reported. They also cover writes that a lock blocks."""
        self.revisions: dict[bytes, Index] = {}
        """The last revision of each key."""
        self._operation_suffix = ""
        self._oversized: dict[tuple[Shard, Index], int] = {}
        self._marks: set[tuple[NodeName, Shard, Index]] = set()
        """The snapshots for which a node has logged a marker record."""
        self._clamped_tokens: dict[str, None] = {}
        self.leaders: dict[tuple[Shard, Term], tuple[NodeName, int]] = {}
        self.leading: dict[Shard, tuple[NodeName, Term]] = {}
        self.raft_invariants = RaftInvariants(world)
        self.txn_invariants = TxnInvariants(world)
        self.bounds = LimitInvariants(world)
        self.staleness = Staleness(world)
        self.lock_age = LockAge(world)
        self.leader_invariants = LeaderInvariants(world)
        self.replica_invariants = ReplicaInvariants(world)

    def on_restored(
        self, index: Index, values: Mapping[bytes, bytes], lost_revisions: Mapping[bytes, Index]
    ) -> None:
        """Start from restored keys and logs that continue at `index`.

        No revision of the lost cluster may recur.
        """
        self.revisions.update(lost_revisions)
        self.staleness.first_index = index
        for key, value in values.items():
            written = self.written.setdefault(shard_of(key, self._world.final_shards), [])
            written.append(Written(index, len(written) + 1, "put", key, value, None, False, index))

    def operation_id(self, shard: Shard, origin: Origin, sequence: int) -> str:
        """Return the id of an eventual write as clients see it. After a restore it names the generation."""
        return operation_id(shard, origin, sequence) + self._operation_suffix

    def on_switched(self, sim: SimNode, shards: Collection[Shard]) -> None:
        """Check the shards to which a store has just switched, and compare them with their other replicas."""
        world = self._world
        split = ClusterMap.FromString(sim.store.get(NODE_ROWS, SPLIT_MAP_ROW) or b"").splits[-1]
        if split.shards_after > world.shards:
            world.earlier.append((split.shards_before, split.first_index))
            world.shards = split.shards_after
            world.counts["splits"] += 1
        for shard in shards:
            sim.durable.on_replaced(shard)
            rows = [row for row in sim.store.scan(shard, b"", None) if not row[0].startswith(LOCAL)]
            try:
                checked(rows, Position(split.first_index, split.first_term))
            except Corrupt as error:
                world.violate("a split creates whole shards", f"{sim.name}, shard {shard}: {error}")
            if any(key[:1] == DATA and shard_of(key[1:], split.shards_after) != shard for key, _ in rows):
                world.violate("a key has one owner", f"{sim.name}, shard {shard}")
            first = self._first_rows.setdefault((shard, split.first_index), rows)
            if different := sorted({*first} ^ {*rows}):
                world.violate(
                    "the replicas of a new shard are equal", f"{sim.name}, {shard}: {different[:2]}"
                )

    def watch(self, sim: SimNode, node: Node) -> None:
        """Install the checks in a node that has just been constructed."""
        self._operation_suffix = node.core.shard_map.operation_suffix
        write = node.core.wal.write

        def write_and_note(records: Any) -> None:
            for shard in removed_shards(records):
                self.raft_invariants.check_replica_removed(sim, shard)
            sim.durable.on_write(records)
            write(records)
            if records and sim.disk._failed is not None:
                self._world.violate("a log write fails if its sync fails", f"{sim.name}: {sim.disk._failed}")
            self._check_wal_size(node, records)
            self.raft_invariants.check_records(sim, records)
            sim.durable.on_written(records)
            self._marks.update(
                (sim.name, item.shard, item.index)
                for item in records
                if type(item) is EntryRecord and item.kind == SNAPSHOT_MARK
            )

        node.core.wal.write = write_and_note  # type: ignore[method-assign]
        self._world.crash_points.watch_log(sim, node)
        self.raft_invariants.on_start(sim, node)
        self.raft_invariants.watch_follower_reads(sim, node)
        watch_backups(self._world, sim, node)
        self.txn_invariants.watch_pushes(sim, node)
        for replica in node.replicas.values():
            for missing in sim.durable.check_incarnation(replica):
                self._world.violate(
                    "a restart recovers all durable state", f"{sim.name}, shard {replica.shard}: {missing}"
                )
            self._check_hash(sim, replica)
            self._watch_replica(sim, node, replica)
        self._watch_added_replicas(sim, node)
        self._count_catch_up(sim, node)

    def _check_wal_size(self, node: Node, records: Any) -> None:
        """Allow the WAL to borrow only two copies of each entry that is larger than the whole log."""
        layout = node.core.layout
        for item in records:
            if type(item) is EntryRecord and len(item.data) > layout.log_bytes:
                self._oversized[item.shard, item.index] = len(item.data) + layout.segment_bytes
        wal = node.core.wal
        if wal.allocated_bytes > layout.wal_bytes + 2 * sum(self._oversized.values()):
            found = f"{node.me.node}: {wal.allocated_bytes} bytes, {wal.live_bytes} live"
            self._world.violate("the WAL has a fixed size", found)

    def _count_catch_up(self, sim: SimNode, node: Node) -> None:
        """Count the windows that the node reads from its WAL. The state hashes check their contents."""
        read = node.storage.catch_up._read
        counts = self._world.counts

        def read_and_count(block: Block, spans: list[Span]) -> list[RaftLog | None]:
            windows = read(block, spans)
            is_retained = retained_name(block.segment) in sim.disk.names()
            for span, window in zip(spans, windows, strict=True):
                if window is not None:
                    counts[f"windows from {'retained' if is_retained else 'live'} segments"] += 1
                    if is_retained and self.leaders.get((span.shard, span.term), (sim.name,))[0] != sim.name:
                        counts["retained windows of another leader"] += 1
                    if is_retained and sim.life > 1:
                        counts["retained windows after a restart"] += 1
            return windows

        node.storage.catch_up._read = read_and_count  # type: ignore[method-assign]

    def _watch_added_replicas(self, sim: SimNode, node: Node) -> None:
        """Install the checks in the replicas that are added while the node runs."""
        open_replica = node.core.replica_set.open

        def open_and_watch(shard: Shard, voters: Any, recovery: Any, former: Replica | None = None) -> None:
            open_replica(shard, voters, recovery, former)
            replica = node.replicas[shard]
            is_child = replica.applied > 0
            if is_child:
                self._check_hash(sim, replica)
            for forgotten in [] if is_child else sim.durable.on_replica_added(replica):
                self._world.violate(
                    "hard state outlives a removed replica", f"{sim.name}, shard {shard}: {forgotten}"
                )
            self._world.counts["replicas taken"] += not is_child
            self._watch_replica(sim, node, replica)

        node.core.replica_set.open = open_and_watch  # type: ignore[method-assign]

    def _watch_replica(self, sim: SimNode, node: Node, replica: Replica) -> None:
        on_each_load(replica.machine, partial(self._watch_writes, replica))
        self._watch_tokens(node, replica)
        machine = replica.machine
        ready = replica.ready
        installed = replica.on_snapshot_installed
        apply = machine.apply
        configure = replica.configure

        def configure_and_check(configuration: Configuration, now: float) -> None:
            configure(configuration, now)
            self.raft_invariants.check_configured(sim, replica)
            self._world.counts["changes of replicas"] += 1
            self._world.on_configured(sim, replica)

        def apply_and_check(entry: Entry) -> Any:
            self._check_committed(sim, replica, entry)
            first_event = len(machine.events.keys)
            result = apply(entry)
            self._world.counts["applied"] += 1
            if self._check_hash(sim, replica):
                self._check_revisions(replica, first_event)
            return result

        def ready_and_check(now: float) -> Any:
            due = ready(now)
            self._check_role(sim, replica)
            return due

        def on_snapshot_installed(index: Index, term: Term) -> None:
            if replica.raft.log.term(index) != term and (sim.name, replica.shard, index) not in self._marks:
                # A restart would mistake the log's older entries for the snapshot's history (ADR 5).
                self._world.violate(
                    "a snapshot discards a conflicting log", f"{sim.name}, shard {replica.shard}"
                )
            installed(index, term)
            if (found := replica.raft.log.term(index)) != term:
                message = (
                    f"{sim.name}, shard {replica.shard}: entry {index} has term {found}, "
                    f"the snapshot has {term}"
                )
                self._world.violate("the log continues an installed snapshot", message)
            self._world.counts["snapshots installed"] += 1
            self._check_hash(sim, replica)

        machine.apply, replica.configure = apply_and_check, configure_and_check  # type: ignore[method-assign]
        replica.ready = ready_and_check  # type: ignore[method-assign]
        replica.on_snapshot_installed = on_snapshot_installed  # type: ignore[method-assign]
        self.raft_invariants.watch(sim, replica)
        self.leader_invariants.watch_replica(sim, replica)
        self.replica_invariants.watch_replica(sim, replica)
        self.txn_invariants.watch(sim, replica)
        self.bounds.watch(sim, node, replica)
        self.staleness.watch(replica)
        self.lock_age.watch(sim, replica)
        self.on_replica(replica)
        self._world.crash_points.watch_replica(sim, replica)

    def _watch_tokens(self, node: Node, replica: Replica) -> None:
        """Record the eventual writes whose session timestamp was clamped."""
        accept = replica.accept

        def accept_and_note(
            key: bytes, value: bytes | int | None, above: Hlc, token: object, now: float, *more: Any
        ) -> None:
            is_clamped = above == node.core.clock.hlc.last + SKEW
            accept(key, value, above, token, now, *more)
            if is_clamped:
                write: Any = replica._accepted[-1].result
                origin = write.origin
                self._clamped_tokens[self.operation_id(replica.shard, origin, write.sequence)] = None

        replica.accept = accept_and_note  # type: ignore[method-assign]

    def was_clamped(self, operation: str) -> bool:
        """Return True if an eventual write's timestamp, or its session's, was clamped."""
        stamped = self.stamps.get(operation)
        return operation in self._clamped_tokens or (
            stamped is not None and stamped.counted < stamped.submitted
        )

    def _check_committed(self, sim: SimNode, replica: Replica, entry: Entry) -> None:
        shard = replica.shard
        if not sim.durable.holds(shard, entry.index, entry.term):
            self._world.violate(
                "a replica applies only locally durable entries",
                f"{sim.name}, shard {shard}, entry {entry.index}",
            )
        if (shard, entry.index) in self.hashes:
            return
        nodes = self._world.nodes
        # Former disks count, because a disk may be lost while its acknowledgement is in flight.
        holders = [
            name
            for name, other in nodes.items()
            if any(item.holds(shard, entry.index, entry.term) for item in other.all_durable)
        ]
        if not could_commit(replica.raft, entry.index, holders):
            message = (
                f"{sim.name} applies entry {entry.index} of shard {shard}, term {entry.term}; "
                f"durable only on {holders}"
            )
            self._world.violate("a committed entry is durable on a majority", message)

    def _check_revisions(self, replica: Replica, first_event: int) -> None:
        """Check that each write of the last entry has a higher revision than the key had before (invariant
        30).
        """
        events = replica.machine.events
        for event in map(events.event, range(first_event, len(events.keys))):
            if event.superseded is None:
                revision = decode_version(event.row).revision
                if revision <= self.revisions.get(event.key, 0):
                    self._world.violate(
                        "one value per revision", f"key {event.key!r} has revision {revision} again"
                    )
                self.revisions[event.key] = revision
                if revision != event.index and event.source.cause == kv_pb2.EVENT_CAUSE_EVENTUAL:
                    self.lowered_revisions[f"{replica.shard}.{event.source.name}{self._operation_suffix}"] = (
                        revision
                    )

    def _check_hash(self, sim: SimNode, replica: Replica) -> bool:
        """Compare the state hash with other replicas'.

        Return True if this is the first one at its applied index.
        """
        machine = replica.machine
        key = (replica.shard, machine.applied)
        known = self.hashes.get(key)
        if known is None:
            self.hashes[key] = (machine.state_hash, sim.name)
            self._world.note(
                sim.name, f"shard {replica.shard} applied {machine.applied} hash {machine.state_hash:016x}"
            )
            return True
        if known[0] != machine.state_hash:
            message = f"shard {replica.shard} at {machine.applied}: {known[1]} has {known[0]:016x}, "
            self._world.violate(
                "equal state at equal applied index", f"{message}{sim.name} has {machine.state_hash:016x}"
            )
        return False

    def _watch_writes(self, replica: Replica) -> None:
        """Record which writes take effect or are superseded, when the first replica applies their entry."""
        machine = replica.machine
        shard = replica.shard
        write = machine._writer.write
        place_eventual = machine.eventual._apply
        placed: list[Write] = []
        """The eventual write that is being applied, if any."""

        def is_first() -> bool:
            return (shard, machine.applied + 1) not in self.hashes

        def note(
            kind: str,
            key: bytes,
            value: bytes | None,
            old: Version | None,
            is_eventual: bool,
            revision: Index = 0,
        ) -> None:
            written = self.written.setdefault(shard_of(key, self._world.final_shards), [])
            place = machine.applied + 1
            ordinal = self._ordinals[shard, place] = self._ordinals.get((shard, place), 0) + 1
            before = old.value if old else None
            written.append(
                Written(place, ordinal, kind, key, value or b"", before, is_eventual, revision or place)
            )
            for listener in self.on_written:
                listener(written[-1], machine.events.source.cause)

        def write_and_note(key: bytes, value: bytes | None, old: Version | None, **fields: Any) -> None:
            write(key, value, old, **fields)
            if shard_of(key, self._world.shards_at(machine.applied)) != shard:
                self._world.violate("a key has one owner", f"shard {shard} writes {key!r}")
            revision = fields["revision"]
            if is_first():
                note("delete" if value is None else "put", key, value, old, bool(placed), revision)
            # Increments, expiring keys and keyspaces are checked by their own workloads.
            has_own_check = key.startswith((b"ttl/", b"owned/", b"ordered/", b"etcd/"))
            if is_first() and not (placed and placed[0].adds) and not has_own_check:
                applied = AppliedWrite(
                    key, revision, fields["hlc"], not placed, forgotten=old is None, place=machine.applied + 1
                )
                if placed:
                    applied = self._note_eventual(shard, revision, placed[0], applied)
                    self.eventual_indexes[applied.operation_id] = machine.applied + 1
                self.applied.setdefault(shard_of(key, self._world.final_shards), {}).setdefault(
                    machine.applied + 1, []
                ).append(applied)

        def place_and_note(index: Index, now: int, eventual: Write) -> None:
            placed.append(eventual)
            place_eventual(index, now, eventual)
            placed.clear()
            origin = eventual.origin
            self.operation_ids[eventual.value] = self.operation_id(shard, origin, eventual.sequence)
            self.stamps[self.operation_id(shard, origin, eventual.sequence)] = Timestamps(
                eventual.hlc, min(eventual.hlc, now + SKEW)
            )
            self._note_coalesced(replica, index, eventual)
            lost = machine.eventual.superseded.find(origin, eventual.sequence)
            if lost is not None and lost.revision == index and is_first():
                self.superseded[self.operation_id(shard, origin, eventual.sequence)] = (
                    index,
                    lost.outcome.by,
                )
                if lost.outcome.reason == kv_pb2.SUPERSEDED_REASON_HORIZON:
                    self.quarantined.add(self.operation_id(shard, origin, eventual.sequence))
                self._world.counts["superseded"] += 1
                note("superseded", eventual.key, eventual.value, None, True)

        machine._writer.write = write_and_note  # type: ignore[method-assign]
        machine.eventual._apply = place_and_note  # type: ignore[method-assign]

    def _note_coalesced(self, replica: Replica, index: Index, write: Write) -> None:
        for sequence in range(write.sequence - write.skipped, write.sequence):
            name = self.operation_id(replica.shard, write.origin, sequence)
            if name not in self.stamps and not replica.machine.eventual.blocked.key_of(
                write.origin, sequence
            ):
                self._world.counts["eventual writes coalesced"] += name not in self.coalesced
                self.coalesced.add(name)
                self.superseded[name] = (index, 0)

    def _note_eventual(
        self, shard: Shard, revision: Index, write: Write, applied: AppliedWrite
    ) -> AppliedWrite:
        self._world.counts["eventual applied"] += 1
        if write.change is not None:
            self.eventual_revisions[write.value] = revision
        name = self.operation_id(shard, write.origin, write.sequence)
        tie = f"{write.origin.node}\0{write.origin.incarnation:020d}"
        after = tuple(latest.node for latest in write.seen.after)
        return replace(
            applied,
            base=max(write.base, write.seen.committed),
            after=after,
            origin=tie,
            operation_id=name,
            place=0,
        )

    def _check_role(self, sim: SimNode, replica: Replica) -> None:
        raft = replica.raft
        if raft.role is not Role.LEADER:
            if self.leading.get(raft.shard, ("", 0))[0] == sim.name:
                del self.leading[raft.shard]
            return
        key = (raft.shard, raft.term)
        me = (sim.name, sim.life)
        known = self.leaders.setdefault(key, me)
        if known != me:
            self._world.violate(
                "at most one leader per term",
                f"shard {raft.shard}, term {raft.term}: {known[0]} and {sim.name}",
            )
        if self.leading.get(raft.shard) != (sim.name, raft.term):
            self.leading[raft.shard] = (sim.name, raft.term)
            self._world.counts["elections"] += 1
            self._world.note(sim.name, f"leads shard {raft.shard} in term {raft.term}")

    def forget_leader(self, name: NodeName) -> None:
        """Forget the leaderships of a node that has died."""
        for shard in [shard for shard, (leader, _) in self.leading.items() if leader == name]:
            del self.leading[shard]

    def log_at_arrival(self, sim: SimNode, request: Any) -> tuple[Term, Index]:
        """Return the durable end of the shard's log when a vote request arrives, and (0, 0) for other
        requests.
        """
        if not isinstance(request, election_pb2.RequestVoteRequest):
            return 0, 0
        model = sim.durable.shard(request.shard)
        return max(model.end, model.floor)

    def check_peer_response(
        self, sim: SimNode, request: Any, response: Any, at_arrival: tuple[Term, Index]
    ) -> None:
        """Check that everything a response to a peer acknowledges is durable."""
        durable = sim.durable
        if isinstance(response, election_pb2.RequestVoteResponse):
            model = durable.shard(response.shard)
            self.raft_invariants.check_vote(sim, request, response, at_arrival)
            if response.granted and not response.pre_vote:
                vote = request.message.from_node
                if (model.term, model.vote) != (response.term, vote) and model.term <= response.term:
                    self._world.violate(
                        "a vote is durable before it is sent",
                        f"{sim.name} -> {vote}: {response}, durable {model.term}",
                    )
        elif isinstance(response, AppendResponse):
            appends = {append.shard: append for append in request.appends}
            for result in response.results:
                if not result.success:
                    continue
                self._world.counts["append responses checked against the disk"] += 1
                term = durable.shard(result.shard).term
                if term < result.term:
                    self._world.violate(
                        "the term is durable before an append is acknowledged", f"{sim.name}: {result}"
                    )
                # In a later term, the node may have other entries at this index.
                expected_term = (
                    _last_term(appends.get(result.shard), result.index) if term == result.term else None
                )
                if result.index and not durable.holds(result.shard, result.index, expected_term):
                    self._world.violate(
                        "entries are durable before an append is acknowledged", f"{sim.name}: {result}"
                    )
        elif isinstance(response, replication_pb2.ReplicateEventualResponse) and sim.node is not None:
            for held in response.held:
                origin = Origin(held.node, held.incarnation)
                reported = self.reported_watermarks.get((held.shard, origin), 0)
                self.reported_watermarks[held.shard, origin] = max(reported, held.sequenced)
                replica = sim.node.replicas.get(held.shard)
                if replica is None:  # The replica has been removed in the meantime.
                    continue
                placed = replica.machine.eventual.sequenced[origin]
                known = durable.shard(held.shard).eventual.get(origin, {})
                if any(sequence not in known for sequence in range(placed + 1, held.held + 1)):
                    self._world.violate(
                        "a replicated eventual write is durable before it is acknowledged",
                        f"{sim.name}: {held}, durable {list(known)[-3:]}, placed {placed}",
                    )


def _last_term(append: ShardAppend | None, index: Index) -> Term | None:
    """Return the term of the append's last entry if that is at `index`, and otherwise None."""
    if append is None or not append.entries or append.previous_index + len(append.entries) != index:
        return None
    return append.entries[-1].term
