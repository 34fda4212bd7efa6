"""Accounts for disk space: decides which writes fit, and when to flush early (invariant 31, ADR 22).

A node is *full* when the bytes in use reach its *limit*. It then rejects writes that add data, but does
everything else. At its *floor*, it no longer takes such entries from its leaders, and is *stuck*. Being *out
of space* (`Driver.out_of_space`) is the last line of defence, for a disk that another program has filled.

`capacity` derives the thresholds, `measurements` measures, and `admission`, `log_budget` and `peers` have the
rules. `Space` connects them, and counts what the node has accepted since the last measurement.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, Protocol

import structlog

from kvapi.v1.failure_detection_pb2 import SpaceReport
from kvnode.codec.messages import LogEntry
from kvnode.errors import ErrorKind, KvnodeError, NoSpace, Overloaded, Unavailable
from kvnode.memory_budget import PENDING_WRITE_BYTES, MemoryBudget
from kvnode.protocol.eventual.pending import UNLIMITED
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.shard.growth import adds_data
from kvnode.shard.replica import Replica
from kvnode.shard.space_budget import ENTRY_OVERHEAD_BYTES, Growth
from kvnode.space.admission import STILL_WORKS, Admission, admission_of, explain_full
from kvnode.space.capacity import Layout, mib
from kvnode.space.log_budget import LogBudget, pending_totals, unapplied_bytes
from kvnode.space.measurements import FLUSH_SIZE_BYTES_MIN, SpaceMeasurements
from kvnode.space.peers import PeerSpace, copies
from kvnode.storage.disk import BALLAST_NAME, Disk, OutOfSpace
from kvnode.storage.long_keys import LONG_KEY_FACTOR
from kvnode.storage.memtable import Table
from kvnode.storage.store import Store
from kvnode.types import NodeName, Seconds, Shard, Term

logger = structlog.get_logger(__name__)

MEASURE_INTERVAL: Final[Seconds] = 0.25
SETTLE_TIME: Final[Seconds] = 2.0
"""Writes that were admitted before a node became full arrive within this time."""
REFUSAL_TIME: Final[Seconds] = 10.0
"""The time for which a node reports that it is stuck after an entry did not fit.

It ends early if the node gets more space.
"""
OVERRUN_TIME: Final[Seconds] = 1.0
"""The time for which a replica accepts no entries after one did not fit."""
ARCHIVE_SHARE: Final = 16
"""Archived tombstones take at most this fraction of the store's limit, so that deletes still free space."""
AMPLE_RESERVES: Final = 2
"""A node reports its free disk space only while that is smaller than this multiple of its reserve."""


class Driver(Protocol):
    """The part of `runtime.driver.Driver` that the accounting uses."""

    replicas: dict[Shard, Replica]
    time: Callable[[], Seconds]
    out_of_space: bool

    def wake(self, shard: Shard) -> None: ...


class Space:
    """Tracks this node's disk space and the space reports of its peers. The node calls `tick`."""

    def __init__(
        self,
        me: NodeName,
        layout: Layout,
        memory: MemoryBudget,
        disk: Disk,
        store: Store,
        driver: Driver,
        tables: Mapping[Shard, Table],
        detector: FailureDetector,
    ) -> None:
        self._me = me
        self.layout = layout
        self._memory = memory
        self._disk = disk
        self._store = store
        self._driver = driver
        self._replicas = driver.replicas
        self._detector = detector
        self.measured = SpaceMeasurements(layout, disk, store, tables)
        self.log = LogBudget(layout, driver.replicas)
        self.peers = PeerSpace(self._is_reachable, layout.proposed_bytes)
        self.has_flush_failed = False
        self.is_compacting = False
        self.is_full = False
        self.is_restricted = False
        """False if `admit` would accept any write within the headroom, so the proposer can skip it."""
        self.headroom_bytes = 0
        """The bytes that writes may add before the next tick."""
        self._flush_slack_left_bytes = 0
        """The bytes that writes may add before the next tick without making the next flush too large."""
        self._free_pending_memory_bytes = 0
        """The memory that pending eventual writes may still take before the next tick."""
        self._floor_headroom_bytes = 0
        """The bytes that entries may add before the next tick without reaching the floor."""
        self._in_flight_bytes = layout.proposed_bytes
        """The size of the uncommitted entries that the node still takes beyond its floor."""
        self.reported_bytes = 0
        self.flush_budget_bytes = 0
        self.free_applied_log_bytes = 0
        self.page_bytes = 0
        """See `shard.space_budget.SpaceBudget` for these four."""
        self.report = SpaceReport()
        """The report that heartbeats carry to the peers."""
        self._measured_at = self._driver.time()
        self._full_since: Seconds = 0.0
        self._full_until: Seconds = 0.0
        self._overrun_until: dict[Shard, Seconds] = {}
        self._used_when_settled = 0
        self._stuck_until: Seconds = 0.0
        self._wants_gc_until: Seconds = 0.0
        for replica in self._replicas.values():
            replica.space_budget = self
        self.tick()

    # ---- accounting ----------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Measure, and update everything that follows from the measurements."""
        measured = self.measured
        now = self._driver.time()
        if now >= self._measured_at + MEASURE_INTERVAL:
            self._measure(now)
        capacity = measured.capacity
        measured.measure_store(self._replicas.values())
        self.log.measure()
        taken_bytes = measured.used_bytes + sum(
            unapplied_bytes(r) * copies(r) for r in self._replicas.values()
        )
        self.headroom_bytes = capacity.limit_bytes - taken_bytes
        hysteresis_bytes = capacity.reserve_bytes // 8 if self.is_full else 0
        is_short = self.headroom_bytes <= hysteresis_bytes or now < self._full_until
        self._set_full(is_short or measured.has_unusable_pages or self.has_flush_failed)
        if now <= self._full_since + SETTLE_TIME:
            self._used_when_settled = measured.used_bytes
        self._flush_slack_left_bytes = max(0, measured.flush_slack_bytes())
        for shard, replica in self._replicas.items():
            replica.raft.on_disk_full(self._driver.out_of_space or now < self._overrun_until.get(shard, now))
            if replica.is_leader and replica.pending_writes.size and replica.pending_writes.has_unproposed:
                self._driver.wake(shard)  # Its writes may have been waiting for disk space.
        self._free_pending_memory_bytes = self._memory.free_pending_memory_bytes(
            *pending_totals(self._replicas.values())
        )
        self._floor_headroom_bytes = capacity.floor_bytes - taken_bytes
        if taken_bytes < capacity.promised_bytes:
            self._in_flight_bytes = self.layout.proposed_bytes
        self._in_flight_bytes = min(
            self._in_flight_bytes, max(capacity.reserve_bytes // 4, FLUSH_SIZE_BYTES_MIN)
        )
        self._grant_allowances()
        self._grant_apply_budgets()
        self._update_report(capacity.promised_bytes - taken_bytes, now)
        self.is_restricted = self._is_any_node_full() or self.is_flush_behind()

    def _update_report(self, free_store_bytes: int, now: Seconds) -> None:
        measured = self.measured
        is_stuck = self._driver.out_of_space or now < self._stuck_until
        if is_stuck or not self._can_grow:
            free_store_bytes = 0
        is_ample = free_store_bytes > AMPLE_RESERVES * measured.capacity.reserve_bytes
        self.reported_bytes = 0 if is_ample else 1 + max(0, free_store_bytes)
        self.report = SpaceReport(
            room_bytes=self.reported_bytes,
            used_bytes=measured.used_bytes,
            is_full=self.is_full or is_stuck,
            is_stuck=is_stuck,
            allowance_bytes=2 * measured.flush_size_bytes_max(),
            archive_bytes_max=max(
                1, measured.capacity.limit_bytes // ARCHIVE_SHARE // max(1, len(self._replicas))
            ),
        )

    @property
    def _can_grow(self) -> bool:
        return not (self.has_flush_failed or self.measured.has_unusable_pages)

    def _grant_allowances(self) -> None:
        """Divide the next flush's space among the shards, for what their entries store beyond their size.

        Some space remains when admission stops, so that the entries in flight keep their history. Half of the
        space is for the shards with keyspaces, which need far more than the others.
        """
        allowance_bytes = max(
            0, self.measured.flush_slack_bytes() + self.measured.flush_size_bytes_max() // 2
        )
        for peer in self.peers.reports.values():
            allowance_bytes = min(allowance_bytes, peer.allowance_bytes or allowance_bytes)
        replicas = self._replicas.values()
        with_keyspaces = sum(1 for replica in replicas if replica.machine.keyspaces.by_name)
        for replica in replicas:
            share_bytes = allowance_bytes // (2 * len(replicas))
            if replica.machine.keyspaces.by_name:
                share_bytes += allowance_bytes // (2 * with_keyspaces)
            replica.space_allowance = replica.machine.rows.space.total + max(1, share_bytes)

    def _grant_apply_budgets(self) -> None:
        """Let entries be applied until the next flush would be too large. The others wait for that flush."""
        measured = self.measured
        was_exhausted = min(self.flush_budget_bytes, self.free_applied_log_bytes) <= 0
        self.page_bytes = measured.usage.page_bytes
        self.flush_budget_bytes = measured.flush_slack_bytes() + measured.flush_size_bytes_max() // 2
        self.free_applied_log_bytes = self.layout.applied_bytes - self.log.applied_bytes()
        if self.has_flush_failed:  # Only the entries that delete can free disk space for the next one.
            self.flush_budget_bytes = UNLIMITED
            self.free_applied_log_bytes += self.layout.proposed_bytes + self.layout.committed_bytes
        if was_exhausted and min(self.flush_budget_bytes, self.free_applied_log_bytes) > 0:
            for shard, replica in self._replicas.items():
                if replica.applied < replica.raft.applicable:
                    self._driver.wake(shard)

    def has_too_many_responses(self, replica: Replica) -> bool:
        """Return True if the responses stored for retries keep the shard full, or a snapshot too large."""
        if not self.is_restricted:
            return False
        voters = [name for name in replica.raft.voters if not self._detector.is_silent(name)]
        stuck = [self.peers.reports[name].allowance_bytes for name in voters if self.peers.is_stuck(name)]
        if not stuck and self.majority_has_disk_space(replica):
            return False
        share_bytes = min([self.measured.capacity.reserve_bytes // 8, *stuck]) // len(self._replicas)
        return replica.machine.clients.response_bytes > max(share_bytes, FLUSH_SIZE_BYTES_MIN)

    def _is_any_node_full(self) -> bool:
        return self.is_full or any(peer.is_full for peer in self.peers.reports.values())

    def _measure(self, now: Seconds) -> None:
        self._measured_at = now
        before = self.measured.capacity
        self.measured.measure_disk()
        if self.measured.capacity.size_bytes > before.size_bytes + before.reserve_bytes:
            self._stuck_until = 0.0  # What did not fit may fit now. If it does not, the node is stuck again.
        if self._wants_ballast():
            self._disk.restore_ballast()
        self.peers.keep_only(
            {name for r in self._replicas.values() for name in r.raft.configuration.replicas}
        )

    def _set_full(self, is_full: bool) -> None:
        if is_full and not self.is_full:
            self._full_since = self._driver.time()
            self._used_when_settled = self.measured.used_bytes
            self.is_restricted = True
            logger.error("the store is full", error=self.explain())
        elif self.is_full and not is_full:
            logger.info(
                "the store has room again",
                used_bytes=self.measured.used_bytes,
                limit_bytes=self.measured.capacity.limit_bytes,
            )
        self.is_full = is_full

    def _on_too_large(self) -> None:
        """Count as full for long enough to transfer the leaderships, even if smaller writes would fit."""
        self._full_until = self._driver.time() + SETTLE_TIME
        self._set_full(True)

    # ---- peers ---------------------------------------------------------------------------------------------

    def on_peer_disk_space(self, peer: NodeName, reported_bytes: int) -> None:
        """Record the free disk space in a follower's append response."""
        self.peers.on_disk_space(peer, reported_bytes)

    def has_disk_space(self, name: NodeName) -> bool:
        """Return False if this node, or that peer, is full or cannot take entries."""
        if name == self._me:
            return not (self.is_full or self.report.is_full or self._driver.out_of_space)
        return not self.peers.is_full(name)

    def majority_has_disk_space(self, replica: Replica) -> bool:
        """Return True if no voter is full, or if the reachable voters with disk space form a majority."""
        votes = {name: self.has_disk_space(name) for name in replica.raft.voters}
        if all(votes.values()):
            return True
        votes = {name: has_disk_space and self._is_reachable(name) for name, has_disk_space in votes.items()}
        return replica.raft.configuration.has_won(votes)

    def should_transfer_leadership(self, replica: Replica) -> bool:
        """Return True if another leader could accept writes that this one must reject."""
        if self._driver.out_of_space:
            return True
        # Replicas with equal disks fill up together, and their reports take a moment to arrive.
        has_reports = self._driver.time() > self._full_since + 2 * MEASURE_INTERVAL
        return has_reports and self.majority_has_disk_space(replica)

    def rows_per_shard_max(self, count: int) -> int:
        """Return `count`, or less if a flush could not copy a page for that many rows in every shard.

        A follower applies an entry as a whole, so the node with the least disk space decides (invariant 31).
        """
        flush_bytes = self.measured.flush_size_bytes_max()
        for peer in self.peers.reports.values():
            flush_bytes = min(flush_bytes, peer.allowance_bytes // 2 or flush_bytes)
        row_bytes = self.measured.usage.page_bytes * len(self._replicas)
        return min(count, max(1, flush_bytes // row_bytes)) if row_bytes else count

    @property
    def is_ample(self) -> bool:
        """True if neither this node nor a peer is near its limit."""
        return not (self.is_restricted or self.reported_bytes or self.peers.free_store_bytes)

    def archive_bytes_max(self, replica: Replica) -> int:
        """Return the space for archived tombstones that the shard's smallest replica has."""
        reports = [self.peers.reports[name] for name in replica.raft.voters if name in self.peers.reports]
        return min(report.archive_bytes_max or UNLIMITED for report in [self.report, *reports])

    # ---- entries from other leaders (`shard.space_budget.SpaceBudget`) -------------------------------------

    def entries_to_take(self, shard: Shard, entries: list[LogEntry], committed: int, term: Term) -> int:
        """Return how many new entries of the leader of `term` fit. The first `committed` are committed."""
        replica = self._replicas[shard]
        # The repair of a damaged replica may need a majority that includes it.
        is_needed = replica.is_damaged and committed <= 0 and self._is_needed_for_majority(replica)
        if not (is_needed or self.log.fits_share(replica, entries)):
            entries = entries[: self.log.entries_to_take(replica, entries, committed, term)]
        for count, entry in enumerate(entries):
            size_bytes = len(entry.data)
            if size_bytes * copies(replica) > self._floor_headroom_bytes and adds_data(entry.data):
                # The floor can drop at any time. A write that was in flight would then block all deletes.
                if count < committed or size_bytes > self._in_flight_bytes:
                    self._on_overrun(replica)
                    return count
                self._in_flight_bytes -= size_bytes
            self.headroom_bytes -= size_bytes * copies(replica)
            self.on_appended(replica, size_bytes)
        return len(entries)

    def on_appended(self, replica: Replica, size_bytes: int) -> None:
        """Record that a replica has appended an entry with `size_bytes` of data."""
        self.log.on_appended(size_bytes)
        size_bytes *= copies(replica)
        self._floor_headroom_bytes -= size_bytes
        if self.reported_bytes:
            self.reported_bytes = max(1, self.reported_bytes - size_bytes)
            self.report.room_bytes = self.reported_bytes

    def _is_needed_for_majority(self, replica: Replica) -> bool:
        voters = replica.raft.voters
        return not replica.raft.configuration.has_won(
            {name: name != self._me and self._detector.routable(name) for name in voters}
        )

    def _on_overrun(self, replica: Replica) -> None:
        now = self._driver.time()
        self._overrun_until[replica.shard] = now + OVERRUN_TIME
        self._stuck_until = now + REFUSAL_TIME
        self._on_too_large()
        replica.raft.on_disk_full(True)

    # ---- pending eventual writes (`shard.space_budget.SpaceBudget`) ----------------------------------------

    def bytes_to_hold(self, shard: Shard) -> int:
        """Return how many bytes of its peers' eventual writes the shard's replica may store now.

        A leader may use an eighth of the reserve for writes that it can sequence at once, and its followers a
        quarter. Otherwise nodes that are full of pending writes would wait for each other, and clients would
        find no key to delete. For the same reason, such a leader may exceed the memory for pending writes.
        """
        replica = self._replicas[shard]
        growth_bytes_max = self.headroom_bytes
        if not replica.is_leader or replica.pending_writes.has_unproposed:
            growth_bytes_max = min(growth_bytes_max, self._free_pending_memory_bytes)
        elif self.is_restricted:
            growth_bytes_max = max(
                growth_bytes_max,
                min(
                    growth_bytes_max + self.measured.capacity.reserve_bytes // 8,
                    self.bytes_to_sequence(shard),
                ),
            )
        return (
            min(growth_bytes_max, self._flush_slack_left_bytes, self.log.free_eventual_log_bytes())
            if self._can_grow
            else 0
        )

    def on_recorded(self, size_bytes: int) -> None:
        """Count an eventual write that the node has stored, and its WAL record."""
        self.log.eventual_bytes += size_bytes + ENTRY_OVERHEAD_BYTES
        self._free_pending_memory_bytes -= size_bytes + PENDING_WRITE_BYTES

    def bytes_to_sequence(self, shard: Shard) -> int:
        """Return how many bytes of the leader's pending writes a majority of the shard has disk space for."""
        replica = self._replicas[shard]
        return self.peers.growth_bytes_max(replica) // copies(replica) if self._can_grow else 0

    def bytes_to_propose(self) -> int:
        """Return the size of the entries that fit into the log budget."""
        return self.log.free_proposal_log_bytes()

    def on_sequenced(self, shard: Shard, size_bytes: int) -> None:
        """Record that the shard's leader has put `size_bytes` of eventual writes into the log."""
        self.on_appended(self._replicas[shard], size_bytes)

    # ---- admission -----------------------------------------------------------------------------------------

    def admit(self, replica: Replica, growth: Growth, size_bytes: int) -> None:
        """Check that there is disk space for a write of `size_bytes`.

        Raises:
            NoSpace: This node, or a majority of the shard, has no disk space for it.
            Unavailable: This node is full, but another replica can take the write or the leadership.
            Overloaded: The write must wait for a flush.
        """
        measured = self.measured
        if growth is Growth.ADDS and not self.is_full and size_bytes > self.headroom_bytes:
            self._on_too_large()
        admission = admission_of(
            growth,
            is_full=self.is_full,
            majority_has_disk_space=self.majority_has_disk_space(replica),
            residue_bytes=measured.used_bytes - self._used_when_settled,
            reserve_bytes=measured.capacity.reserve_bytes,
            is_flush_behind=self.is_flush_behind(),
        )
        if admission is not Admission.ACCEPT:
            raise self._error_for(admission, replica)

    def _error_for(self, admission: Admission, replica: Replica) -> KvnodeError:
        measured = self.measured
        if admission is Admission.TRY_ELSEWHERE:
            return Unavailable(
                f"{self._me} is full, but the other replicas of shard {replica.shard} are not; try again"
            )
        if admission is Admission.NODE_FULL:
            return NoSpace(
                self.explain(), used_bytes=measured.used_bytes, limit_bytes=measured.capacity.limit_bytes
            )
        if admission is Admission.MAJORITY_FULL:
            full = ", ".join(name for name in sorted(replica.raft.voters) if not self.has_disk_space(name))
            return NoSpace(
                f"shard {replica.shard}: no majority of its replicas has room (full: {full}). {STILL_WORKS}. "
                "Free or add space on those nodes; kvctl health shows what limits them",
                shard=replica.shard,
            )
        if admission is Admission.RESERVE_USED:
            return NoSpace(
                f"{self._me} is full and has used half of its reserve: "
                "it only accepts deletes of existing keys"
            )
        return self._flush_error()

    def admit_entry(self, replica: Replica, growth_bytes: int) -> None:
        """Check that the log and a majority have space for an entry that adds `growth_bytes` to the store.

        Raises:
            NoSpace: The entry is too large for a majority of the shard.
            Overloaded: The write must wait for the entries in flight.
        """
        shard = replica.shard
        if self.log.free_proposal_log_bytes() <= 0:
            raise Overloaded(
                f"node {self._me}: {self.layout.proposed_bytes} bytes of writes are waiting, which is the "
                "maximum; try again, or raise storage.log_size_bytes",
                node=self._me,
            )
        if growth_bytes <= self.peers.growth_bytes_max(replica):
            return
        if too_small := self.peers.too_small_for(replica, growth_bytes):
            raise NoSpace(
                f"shard {shard}: no majority of its replicas has room for a write of {mib(growth_bytes)} "
                f"(nearly full: {', '.join(too_small)}). Delete keys, or give those nodes more space",
                shard=shard,
            )
        raise Overloaded(
            f"shard {shard}: some nodes are nearly full ({', '.join(sorted(self.peers.free_store_bytes))}), "
            "so it accepts more writes only when its followers have caught up; try again",
            shard=shard,
            kind=ErrorKind.FLUSH,
        )

    def admit_eventual(self) -> None:
        """Raise `Overloaded` if the WAL has no space for an eventual write until a flush has ended."""
        if self.log.free_eventual_log_bytes() <= 0:
            raise self._flush_error()

    def _is_reachable(self, name: NodeName) -> bool:
        return name == self._me or self._detector.routable(name)

    def _flush_error(self) -> Overloaded:
        return Overloaded(
            f"{self._me} must flush before it has space for more writes; try again",
            kind=ErrorKind.FLUSH,
        )

    def on_admitted(self, size_bytes: int) -> None:
        """Record that the node has accepted writes that add `size_bytes`."""
        self.headroom_bytes -= size_bytes
        # A burst must not wait for the next tick, because deletes cannot shrink a flush of pending writes.
        self._flush_slack_left_bytes -= size_bytes
        if self._flush_slack_left_bytes < 0:
            self.is_restricted = True

    def admit_long_tombstone(self, replica: Replica, key_size_bytes: int) -> None:
        """Raise `Overloaded` if the delete of a long key must wait for garbage collection.

        Such a delete stores the key a second time, and a burst of them would use up the reserve. A shard
        without tombstones or writes in flight always accepts one.
        """
        keys_bytes = (replica.machine.rows.tombstones + replica.pending_writes.size) * key_size_bytes
        size_bytes = LONG_KEY_FACTOR * (keys_bytes + unapplied_bytes(replica))
        if self.needs_gc_for(size_bytes):
            raise Overloaded(
                f"{self._me} is short of space, and must collect the tombstones of shard {replica.shard} "
                "before it deletes more long keys; try again"
            )

    def needs_gc_for(self, size_bytes: int) -> bool:
        """Return True, and hasten garbage collection, if a shard's tombstones take too much space."""
        size_bytes_max = max(0, self.headroom_bytes) + self.measured.capacity.reserve_bytes // 4
        if size_bytes * len(self._replicas) <= size_bytes_max:
            return False
        self._wants_gc_until = self._driver.time() + SETTLE_TIME
        return True

    @property
    def wants_gc(self) -> bool:
        """True if deletes are waiting for garbage collection."""
        return self._driver.time() < self._wants_gc_until

    def explain(self) -> str:
        """Return why this node is full, and what the operator can do. It applies only while `is_full`."""
        return explain_full(self._me, self.measured, self.layout, has_flush_failed=self.has_flush_failed)

    def check_snapshot(self, shard: Shard, size_bytes: int, file_bytes: int) -> None:
        """Raise `OutOfSpace` unless `size_bytes` more of a snapshot leave half of the reserve (invariant 31).

        `file_bytes` is the size of the store's file when the snapshot began.
        """
        measured = self.measured
        usage = self._store.usage()
        unflushed_bytes = measured.used_bytes - (measured.usage.used_bytes - measured.usage.inactive_bytes)
        used_bytes = usage.used_bytes + unflushed_bytes
        # A file that grows has no free pages, or a backup still needs them.
        if usage.file_bytes > file_bytes + measured.capacity.reserve_bytes // 32:
            used_bytes = max(used_bytes, usage.file_bytes)
        if used_bytes + size_bytes > self._snapshot_bytes_max():
            raise OutOfSpace(
                f"{self._me} uses {mib(used_bytes)} of at most {mib(self._snapshot_bytes_max())}, "
                f"which leaves no room for the rest of a snapshot of shard {shard}"
            )

    def snapshot_space_bytes(self, sender: NodeName) -> int:
        """Return a size that rises if this node gets more disk space, or if the sender's data shrinks."""
        sender_bytes = self.peers.reports[sender].used_bytes if sender in self.peers.reports else 0
        return self.measured.capacity.size_bytes - self.measured.used_bytes - sender_bytes

    @property
    def wants_inactive_bytes(self) -> bool:
        """True if the inactive rows take space of the reserve."""
        return self.measured.usage.inactive_bytes > max(0, self.headroom_bytes)

    @property
    def is_short_for_snapshots(self) -> bool:
        """True if snapshots must be received one at a time."""
        return self.is_full or self._driver.time() < self._stuck_until

    def _snapshot_bytes_max(self) -> int:
        return self.measured.capacity.size_bytes - self.measured.capacity.reserve_bytes // 2

    def may_fit_after_discarding(self, sender: NodeName) -> bool:
        """Return False if the node is full and the sender has more data than it could hold even if empty."""
        report = self.peers.reports.get(sender)
        return not self.is_full or (report is not None and report.used_bytes <= self._snapshot_bytes_max())

    def on_snapshot_refused(self) -> None:
        """Record that a snapshot did not fit, so that the leaders stop counting on this node."""
        self._stuck_until = self._driver.time() + REFUSAL_TIME

    # ---- flushes and the ballast ---------------------------------------------------------------------------

    def on_flush_failed(self) -> None:
        """Reject writes that add data from now on, because each would make the next attempt larger."""
        self.has_flush_failed = True
        self._set_full(True)

    def wants_flush(self) -> bool:
        """Return True if a flush should start early, before writes have to wait for it."""
        return (
            self.is_log_half_full() or self.measured.flush_cost_bytes() > self.measured.flush_size_bytes_max()
        )

    def is_log_half_full(self) -> bool:
        """Return True if the records that wait for a flush have taken half of their log budget."""
        return (
            2 * self.log.applied_bytes() >= self.layout.applied_bytes
            or 2 * self.log.eventual_bytes >= self.layout.eventual_bytes
        )

    def is_flush_behind(self) -> bool:
        """Return True if more writes could make the next flush too large for the space that is left."""
        return (
            not self.has_flush_failed
            and min(self._flush_slack_left_bytes, self.measured.flush_slack_bytes()) < 0
        )

    def _wants_ballast(self) -> bool:
        """Return True if the ballast is released and can be restored without starving a flush."""
        usage = self.measured.disk_usage
        is_needed = self.report.is_stuck or self.has_flush_failed or self.is_compacting
        if is_needed or BALLAST_NAME in usage.sizes or not self.layout.ballast_bytes:
            return False
        return usage.free_bytes > self.layout.ballast_bytes + self.measured.capacity.reserve_bytes // 2
