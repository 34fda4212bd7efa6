"""Accounts for disk space: decides which writes fit, and when to flush early (invariant 31, ADR 22).

A node is *full* when the bytes in use reach the limit, which is the capacity minus a reserve. It then rejects
writes that add data, but does everything else. Being *out of space* (`Driver.out_of_space`) is the last line
of defence: no entry can be written to the WAL.

`space_measurements` measures, and `space_admission` has the rule for writes. `Space` connects the two, and
counts what the node has accepted since the last measurement.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final

import structlog

from kvapi.v1.failure_detection_pb2 import SpaceReport
from kvnode.codec.messages import LogEntry
from kvnode.errors import ErrorKind, KvnodeError, NoSpace, Overloaded, Unavailable
from kvnode.protocol.eventual.pending import UNLIMITED
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.protocol.raft.progress import Mode
from kvnode.runtime.driver import Driver
from kvnode.runtime.space_admission import (
    STILL_WORKS,
    Admission,
    PeerHeadroom,
    admission_of,
    explain_full,
    mib,
)
from kvnode.runtime.space_measurements import FLUSH_SIZE_BYTES_MIN, SpaceMeasurements
from kvnode.shard.backlog import is_backlog_full
from kvnode.shard.growth import adds_data
from kvnode.shard.proposals import ProposalBytes
from kvnode.shard.replica import Replica
from kvnode.shard.space_budget import Growth
from kvnode.storage.capacity import LOG_SEGMENTS_MIN, capacity_of
from kvnode.storage.disk import BALLAST_NAME, Disk, OutOfSpace
from kvnode.storage.long_keys import LONG_KEY_FACTOR
from kvnode.storage.memtable import Table
from kvnode.storage.store import Store
from kvnode.storage.wal import Wal
from kvnode.types import Index, NodeName, Seconds, Shard

if TYPE_CHECKING:
    from kvnode.config.settings import Storage

logger = structlog.get_logger(__name__)

MEASURE_INTERVAL: Final[Seconds] = 0.25
SETTLE_TIME: Final[Seconds] = 2.0
"""Writes that were admitted before a node became full arrive within this time."""
REFUSAL_TIME: Final[Seconds] = 10.0
"""The time for which a node reports that it is stuck after an entry or a snapshot did not fit.

It ends early if the node gets more space.
"""
OVERRUN_TIME: Final[Seconds] = 1.0
"""The time for which a replica accepts no entries after one did not fit."""
ARCHIVE_SHARE: Final = 16
"""Archived tombstones take at most this fraction of the store's limit, so that deletes still free space."""
AMPLE_RESERVES: Final = 4
"""A node reports its headroom only while that is smaller than this multiple of its reserve."""
AMPLE_SEGMENTS: Final = 16
"""A WAL with room for this many segments keeps enough of it while the store grows by one burst of writes."""


def _copies(replica: Replica) -> int:
    """Return how often the replica may store a new value. The history of a keyspace has a second copy."""
    return 2 if replica.machine.keyspaces.by_name else 1


def _lag_bytes(leader: Replica, name: NodeName) -> int:
    """Return the space for the entries that a voter lacks, or `UNLIMITED` if some have been compacted."""
    log = leader.raft.log
    progress = leader.raft.progress.get(name)
    if progress is None:
        return 0
    # A new leader knows no match yet, but probes from where the follower's log probably ends.
    index = progress.next - 1 if progress.mode is Mode.PROBE else progress.match
    return log.size_bytes_after(index) * _copies(leader) if index >= log.offset else UNLIMITED


class Space:
    """Tracks this node's disk space and the space reports of its peers. The node calls `tick`."""

    def __init__(
        self,
        me: NodeName,
        storage: Storage,
        disk: Disk,
        store: Store,
        log: Wal,
        driver: Driver,
        tables: Mapping[Shard, Table],
        detector: FailureDetector,
        proposal_bytes: ProposalBytes,
    ) -> None:
        self._me = me
        self.storage = storage
        """The storage settings. A configuration reload replaces them."""
        self._disk = disk
        self._store = store
        self._log = log
        self._driver = driver
        self._tables = tables
        self._detector = detector
        self._proposal_bytes = proposal_bytes
        self.has_flush_failed = False
        self.is_compacting = False
        self.is_log_pinned = False
        """True if a stalled shard prevents WAL truncation, and its entries are too large to rewrite."""
        self.is_full = False
        self.headroom_bytes = 0
        """The bytes that writes may add before the next tick."""
        self._burst_room_bytes = 0
        """The bytes that writes may add before the next tick without making the next flush too large."""
        self.apply_room_bytes = 0
        self.page_bytes = 0
        """See `shard.space_budget.Room` for these two."""
        self.is_restricted = False
        """False if `admit` would accept any write within the headroom, so the proposer can skip it."""
        self.measured = SpaceMeasurements(storage, disk, store, tables)
        self._measured_at = self._driver.time()
        self._pinned_log_bytes = 0
        self._sequencing_bytes = 0
        self._step_room_bytes = 0
        """The bytes of eventual writes that may be stored or sequenced before the next tick."""
        self._peer_room_bytes: dict[NodeName, int] = {}
        """The bytes that this node may sequence for each peer before that peer's next report."""
        self.nearly_full_peers: dict[NodeName, PeerHeadroom] = {}
        """The peers whose recent report has a headroom."""
        self.report = SpaceReport()
        """The report that heartbeats carry to the peers."""
        self._peers: dict[NodeName, SpaceReport] = {}
        self._reported_at: dict[NodeName, Seconds] = {}
        self._full_since: Seconds = 0.0
        self._full_until: Seconds = 0.0
        self._growth_room_bytes = 0
        """The bytes that entries from other leaders may add before the next tick."""
        self._backlog_room_bytes = 0
        """The bytes of committed entries that the WAL and the next flush can take before the next tick."""
        self._overrun_until: dict[Shard, Seconds] = {}
        self._refused: dict[Shard, tuple[Index, Seconds]] = {}
        """The uncommitted entry for which each shard last had no room, and when it was first refused."""
        self._needed_bytes: dict[Shard, int] = {}
        """The bytes that each shard may still take without room, after an entry that blocked its log."""
        self._used_when_settled = 0
        self._stuck_until: Seconds = 0.0
        self._wants_gc_until: Seconds = 0.0
        self.tick()

    # ---- accounting ----------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Measure, and update everything that follows from the measurements."""
        measured = self.measured
        now = self._driver.time()
        if now >= self._measured_at + MEASURE_INTERVAL:
            self._measure(now)
        limit_bytes = measured.capacity.limit_bytes
        reserve_bytes = measured.capacity.reserve_bytes
        replicas = self._driver.replicas.values()
        measured.measure_store(replicas)
        self._pinned_log_bytes = self._log.size_bytes if self.is_log_pinned else 0
        self.headroom_bytes = (
            limit_bytes - measured.used_bytes - self._proposal_bytes.total - self._pinned_log_bytes
        )
        hysteresis_bytes = reserve_bytes // 8 if self.is_full else 0
        is_short = self.headroom_bytes <= hysteresis_bytes or now < self._full_until
        self._set_full(is_short or measured.has_unusable_pages or self.has_flush_failed)
        if now <= self._full_since + SETTLE_TIME:
            self._used_when_settled = measured.used_bytes
        self._burst_room_bytes = max(0, measured.flush_slack_bytes())
        unapplied_bytes = sum(replica.raft.log.size_bytes_after(replica.applied) for replica in replicas)
        # Writes in flight may exceed the limit by half of the reserve, and their flush must still fit.
        growth_bytes = max(0, min(self._burst_room_bytes, self.headroom_bytes)) + reserve_bytes // 2
        growth_bytes += unapplied_bytes + measured.copied_bytes() + measured.usage.inactive_bytes
        store_bytes = max(measured.usage.file_bytes, measured.used_bytes + growth_bytes)
        self._log.allowance_bytes = measured.capacity.directory_bytes - store_bytes
        least_store_bytes = max(measured.usage.file_bytes, measured.used_bytes + reserve_bytes // 2)
        self._log.pinned_allowance_bytes = measured.capacity.directory_bytes - least_store_bytes
        is_stuck = self._driver.out_of_space or now < self._stuck_until
        for replica in replicas:
            replica.raft.on_disk_full(
                self._driver.out_of_space or now < self._overrun_until.get(replica.shard, now)
            )
        self._step_eventual()
        self._grant_allowances()
        self._grant_apply_room()
        promised_bytes = sum(
            replica.raft.log.size_bytes_after(replica.applied) * _copies(replica) for replica in replicas
        )
        self._growth_room_bytes = limit_bytes + 3 * reserve_bytes // 8 - measured.used_bytes - promised_bytes
        self._backlog_room_bytes = max(1, self._step_room_bytes - unapplied_bytes)
        room_bytes = min(self.headroom_bytes + reserve_bytes // 4, self._step_room_bytes)
        is_ample = self.headroom_bytes >= AMPLE_RESERVES * reserve_bytes
        self.report = SpaceReport(
            headroom_bytes=0 if is_ample else max(1, self.headroom_bytes - promised_bytes),
            used_bytes=measured.used_bytes,
            is_full=self.is_full or is_stuck,
            is_stuck=is_stuck,
            allowance_bytes=2 * measured.flush_size_bytes_max(),
            eventual_room_bytes=0 if is_stuck else max(0, room_bytes),
            archive_bytes_max=max(1, limit_bytes // ARCHIVE_SHARE // max(1, len(replicas))),
        )
        self.is_restricted = self._is_any_node_full() or self.is_flush_behind()

    def _grant_allowances(self) -> None:
        """Divide the room of the next flush among the shards, for what their entries store beyond their size.

        Some room remains when admission stops, so that the entries in flight keep their history. Half of the
        room is for the shards with keyspaces, which need far more than the others.
        """
        room_bytes = max(0, self.measured.flush_slack_bytes() + self.measured.flush_size_bytes_max() // 2)
        for peer in self._peers.values():
            room_bytes = min(room_bytes, peer.allowance_bytes or room_bytes)
        replicas = self._driver.replicas.values()
        with_keyspaces = sum(1 for replica in replicas if replica.machine.keyspaces.by_name)
        for replica in replicas:
            share_bytes = room_bytes // (2 * len(replicas))
            if replica.machine.keyspaces.by_name:
                share_bytes += room_bytes // (2 * with_keyspaces)
            replica.space_allowance = replica.machine.rows.space.total + max(1, share_bytes)

    def _grant_apply_room(self) -> None:
        """Let entries be applied until the next flush would be too large. The others wait for that flush."""
        measured = self.measured
        was_exhausted = self.apply_room_bytes <= 0
        self.page_bytes = measured.usage.page_bytes
        self.apply_room_bytes = measured.flush_slack_bytes() + measured.flush_size_bytes_max() // 2
        if self.has_flush_failed:  # Only the entries that delete can make room for the next one.
            self.apply_room_bytes = UNLIMITED
        if was_exhausted and self.apply_room_bytes > 0:
            for shard, replica in self._driver.replicas.items():
                if replica.applied < replica.raft.applicable:
                    self._driver.wake(shard)

    def has_too_many_responses(self, replica: Replica) -> bool:
        """Return True if the responses stored for retries keep the shard full, or a snapshot too large."""
        if not self.is_restricted:
            return False
        voters = [name for name in replica.raft.voters if name in self._reported_at]
        stuck = [self._peers[name].allowance_bytes for name in voters if self.is_stuck(name)]
        if not stuck and self.majority_has_room(replica):
            return False
        share_bytes = min([self.measured.capacity.reserve_bytes // 8, *stuck]) // len(self._driver.replicas)
        return replica.machine.clients.response_bytes > max(share_bytes, FLUSH_SIZE_BYTES_MIN)

    def _is_any_node_full(self) -> bool:
        return self.is_full or any(peer.is_full for peer in self._peers.values())

    def _measure(self, now: Seconds) -> None:
        self._measured_at = now
        before = self.measured.capacity
        self.measured.measure_disk(self.storage)
        if self.measured.capacity.size_bytes > before.size_bytes + before.reserve_bytes:
            self._stuck_until = 0.0  # What did not fit may fit now. If it does not, the node is stuck again.
        if self._wants_ballast():
            self._disk.restore_ballast()
        replicas = self._driver.replicas.values()
        self._peers = {
            name: report
            for name, report in self._peers.items()
            if any(name in replica.raft.configuration.replicas for replica in replicas)
        }
        self._peer_room_bytes = {
            name: size for name, size in self._peer_room_bytes.items() if name in self._peers
        }
        # A peer that has stopped reporting must not block writes. It may be unable to call this node.
        self._reported_at = {
            name: at
            for name, at in self._reported_at.items()
            if name in self._peers and now < at + SETTLE_TIME
        }
        self.nearly_full_peers = {
            name: peer for name, peer in self.nearly_full_peers.items() if name in self._reported_at
        }

    def _set_full(self, is_full: bool) -> None:
        if is_full and not self.is_full:
            self._full_since = self._driver.time()
            self._used_when_settled = self.measured.used_bytes
            self.is_restricted = True
            logger.error("the store is full", error=self._explain())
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

    def on_report(self, peer: NodeName, report: SpaceReport) -> None:
        """Record a peer's space report. A peer that has not sent one counts as having room."""
        self._peers[peer] = report
        self._reported_at[peer] = self._driver.time()
        # Use only half, because other leaders get the same report, and it omits the entries in flight.
        self._peer_room_bytes[peer] = report.eventual_room_bytes // 2
        if report.headroom_bytes:
            self.nearly_full_peers[peer] = PeerHeadroom(report)
        else:
            self.nearly_full_peers.pop(peer, None)

    def has_room(self, name: NodeName) -> bool:
        """Return False if this node, or that peer, is full or cannot take entries."""
        if name == self._me:
            return not (self.is_full or self.report.is_full or self._driver.out_of_space)
        return name not in self._peers or not self._peers[name].is_full

    def is_stuck(self, peer: NodeName) -> bool:
        """Return True if the peer cannot even take deletes."""
        return peer in self._peers and self._peers[peer].is_stuck

    def majority_has_room(self, replica: Replica) -> bool:
        """Return True if no voter is full, or if the reachable voters with room form a majority."""
        votes = {name: self.has_room(name) for name in replica.raft.voters}
        if all(votes.values()):
            return True
        votes = {name: has_room and self._is_reachable(name) for name, has_room in votes.items()}
        return replica.raft.configuration.has_won(votes)

    def should_transfer_leadership(self, replica: Replica) -> bool:
        """Return True if another leader could accept writes that this one must reject."""
        if self._driver.out_of_space:
            return True
        # Replicas with equal disks fill up together, and their reports take a moment to arrive.
        has_reports = self._driver.time() > self._full_since + 2 * MEASURE_INTERVAL
        return has_reports and self.majority_has_room(replica)

    def archive_bytes_max(self, replica: Replica) -> int:
        """Return the space for archived tombstones that the shard's smallest replica has."""
        reports = [self._peers[name] for name in replica.raft.voters if name in self._peers]
        return min(report.archive_bytes_max or UNLIMITED for report in [self.report, *reports])

    # ---- entries from other leaders (`shard.space_budget.Room`) --------------------------------------------

    def blocks_wal(self, shard: Shard) -> bool:
        """Return True if the WAL is full, and cannot be truncated because this shard applies nothing."""
        return self._driver.out_of_space and self.is_log_pinned and shard in self._log.pinned_by

    def entries_to_take(self, shard: Shard, entries: list[LogEntry], committed: int) -> int:
        """Return how many of a leader's new entries fit. The first `committed` are already committed.

        A backlog was admitted without regard to this node's space. The node therefore accepts it in steps,
        and only while a part of its reserve remains for deletes.
        """
        replica = self._driver.replicas[shard]
        if is_backlog_full(replica, self._driver.replicas):
            # The repair of a damaged replica may need a majority that includes it.
            if committed > 0 or not (replica.is_damaged and self._is_needed_for_majority(replica)):
                return 0
        # A backlog whose end is not in sight must leave room for the short backlogs of other shards.
        excess_bytes_max = self.measured.capacity.reserve_bytes // (4 if committed <= len(entries) else 8)
        for count, entry in enumerate(entries):
            size_bytes = len(entry.data) * _copies(replica)
            is_committed = count < committed
            if is_committed and self._backlog_room_bytes <= 0:
                return count
            excess_bytes = size_bytes - self._growth_room_bytes
            if excess_bytes > 0 and adds_data(entry.data):
                if is_committed:
                    may_exceed = excess_bytes <= excess_bytes_max and self._is_needed_for_majority(replica)
                else:
                    may_exceed = self._must_take(
                        shard, replica.raft.log.last_index + 1 + count, len(entry.data)
                    )
                if not may_exceed:
                    self._on_overrun(replica)
                    return count
            self._growth_room_bytes -= size_bytes
            if self.report.headroom_bytes:
                # A leader stops counting an entry when it is acknowledged, which may be before the next tick.
                self.report.headroom_bytes = max(1, self.report.headroom_bytes - size_bytes)
            if is_committed:
                self._backlog_room_bytes -= size_bytes + self.measured.usage.page_bytes
        return len(entries)

    def _must_take(self, shard: Shard, index: Index, size_bytes: int) -> bool:
        """Return True if an uncommitted entry without room blocks the log, including the deletes after it.

        The proof is that the others have not committed the entry since this node refused it. Reports prove
        nothing, because they are late, and the leader may reach other nodes than this one does.
        """
        if size_bytes <= self._needed_bytes.get(shard, 0):
            self._needed_bytes[shard] -= size_bytes
            return True
        now = self._driver.time()
        refused_index, refused_at = self._refused.get(shard, (0, now))
        if refused_index != index:
            self._refused[shard] = (index, now)
            return False
        reserve_bytes = self.measured.capacity.reserve_bytes
        excess_bytes = size_bytes - self._growth_room_bytes
        if excess_bytes > 5 * reserve_bytes // 8 and size_bytes > self.report.allowance_bytes:
            return False  # No flush could store the entry, even after the deletes that one flush can take.
        if excess_bytes > reserve_bytes // 4 and now < refused_at + REFUSAL_TIME:
            return False  # The last part of the reserve is not spent on a short outage.
        # The entries that follow must not wait one by one.
        self._needed_bytes[shard] = self.report.allowance_bytes // 4
        return True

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

    # ---- pending eventual writes (`shard.space_budget.Room`) -----------------------------------------------

    def _step_eventual(self) -> None:
        measured = self.measured
        self._sequencing_bytes = 0
        for shard, replica in self._driver.replicas.items():
            replica.room = self
            if replica.is_leader and replica.pending_writes.size:
                self._sequencing_bytes += replica.sequencing_bytes * _copies(replica)
                if replica.pending_writes.has_unproposed:
                    self._driver.wake(shard)  # Its writes may have been waiting for room.
        can_flush = not (self.has_flush_failed or measured.has_unusable_pages)
        flush_bytes = 2 * measured.flush_size_bytes_max() - measured.flush_cost_bytes() if can_flush else 0
        # A write is logged twice: when it becomes pending, and in its entry. A WAL that is full of
        # uncommitted entries cannot be truncated.
        log_bytes = (self._log.room_bytes - self.storage.segment_size_bytes // 2) // 4
        self._step_room_bytes = min(flush_bytes, log_bytes)

    def bytes_to_hold(self, shard: Shard) -> int:
        """Return how many bytes of its peers' eventual writes the shard's replica may store now.

        A leader may use an eighth of the reserve for writes that it can sequence at once, and its followers a
        quarter. Otherwise nodes that are full of pending writes would wait for each other, and clients would
        find no key to delete.
        """
        replica = self._driver.replicas[shard]
        room_bytes = self.headroom_bytes
        if self.is_restricted and replica.is_leader and not replica.pending_writes.has_unproposed:
            room_bytes = max(
                room_bytes,
                min(room_bytes + self.measured.capacity.reserve_bytes // 8, self.bytes_to_sequence(shard)),
            )
        return min(room_bytes, self._step_room_bytes)

    def on_held(self, size_bytes: int) -> None:
        """Record that a replica has stored `size_bytes` of its peers' eventual writes."""
        self.on_admitted(size_bytes)
        self._step_room_bytes -= size_bytes

    def bytes_to_sequence(self, shard: Shard) -> int:
        """Return how many bytes of the leader's pending writes a majority of the shard has room for."""
        replica = self._driver.replicas[shard]
        raft = replica.raft
        rooms = {name: self._peer_room_bytes.get(name, UNLIMITED) for name in raft.voters}
        room_bytes = min(rooms.values())
        # If a follower with room falls behind, the followers without room must take the entries.
        lag_bytes_max = self._lag_bytes_max(replica, raft.voters)
        reachable = {
            name: size
            for name, size in rooms.items()
            if self._is_reachable(name) and _lag_bytes(replica, name) <= lag_bytes_max
        }
        for size_bytes in reachable.values():
            if size_bytes > room_bytes and raft.configuration.has_won(
                {n: reachable.get(n, -1) >= size_bytes for n in rooms}
            ):
                room_bytes = size_bytes
        return min(room_bytes, self._step_room_bytes) - self._sequencing_bytes

    def on_sequenced(self, shard: Shard, size_bytes: int) -> None:
        """Record that the shard's leader has put `size_bytes` of eventual writes into the log."""
        replica = self._driver.replicas[shard]
        size_bytes *= _copies(replica)
        self._step_room_bytes -= size_bytes
        for name in replica.raft.voters:
            if name in self._peer_room_bytes:
                self._peer_room_bytes[name] -= size_bytes

    # ---- admission -----------------------------------------------------------------------------------------

    def admit(self, replica: Replica, growth: Growth, size_bytes: int) -> None:
        """Check that there is room for a write of `size_bytes`.

        Raises:
            NoSpace: This node, or a majority of the shard, has no room for it.
            Unavailable: This node is full, but another replica can take the write or the leadership.
            Overloaded: The write must wait for a flush.
        """
        measured = self.measured
        if growth is Growth.ADDS and not self.is_full and size_bytes > self.headroom_bytes:
            self._on_too_large()
        admission = admission_of(
            growth,
            is_full=self.is_full,
            majority_has_room=self.majority_has_room(replica),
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
                self._explain(), used_bytes=measured.used_bytes, limit_bytes=measured.capacity.limit_bytes
            )
        if admission is Admission.MAJORITY_FULL:
            full = ", ".join(name for name in sorted(replica.raft.voters) if not self.has_room(name))
            return NoSpace(
                f"shard {replica.shard}: no majority of its replicas has room (full: {full}). {STILL_WORKS}. "
                "Delete keys, or give those nodes more space; kvctl status shows their limits",
                shard=replica.shard,
            )
        if admission is Admission.RESERVE_USED:
            return NoSpace(
                f"{self._me} is full and has used half of its reserve: "
                "it only accepts deletes of existing keys"
            )
        return self._flush_error()

    def admit_for_peers(self, replica: Replica, size_bytes: int) -> None:
        """Count an entry that adds `size_bytes` against the headroom of the voters that are nearly full.

        A follower must accept an entry that the shard cannot commit without it. A leader with a larger disk
        could therefore use up the follower's reserve between two reports.

        Raises:
            NoSpace: The entry is too large for a majority of the shard.
            Overloaded: The write must wait for the next reports.
        """
        shard = replica.shard
        peers = {name: peer for name, peer in self.nearly_full_peers.items() if name in replica.raft.voters}
        too_small = [name for name, peer in peers.items() if size_bytes > peer.write_bytes_max]
        if self._needs_any(replica, too_small, UNLIMITED):
            raise NoSpace(
                f"shard {shard}: no majority of its replicas has room for a write of {mib(size_bytes)} "
                f"(nearly full: {', '.join(sorted(too_small))}). Delete keys, or give those nodes more space",
                shard=shard,
            )
        waiting = [
            name for name, peer in peers.items() if not peer.has_room(size_bytes, _lag_bytes(replica, name))
        ]
        if self._needs_any(replica, waiting, self._lag_bytes_max(replica, waiting)):
            raise Overloaded(
                f"shard {shard}: some replicas are nearly full ({', '.join(sorted(waiting))}), "
                "so it accepts more writes only when its followers have caught up and reported their space; "
                "try again",
                shard=shard,
                kind=ErrorKind.FLUSH,
            )
        for peer in peers.values():
            peer.admitted_bytes += size_bytes

    def _needs_any(self, replica: Replica, names: list[NodeName], lag_bytes_max: int) -> bool:
        """Return True if there are such voters, and the others that keep up and have room are no majority."""
        return bool(names) and not replica.raft.configuration.has_won(
            {
                name: name not in names
                and self._is_reachable(name)
                and self.has_room(name)
                and _lag_bytes(replica, name) <= lag_bytes_max
                for name in replica.raft.voters
            }
        )

    def _lag_bytes_max(self, leader: Replica, names: Iterable[NodeName]) -> int:
        """Return the size of the uncommitted entries that each of these voters could take if it had to."""
        size_bytes = UNLIMITED
        for name in names:
            peer = self.nearly_full_peers.get(name)
            progress = leader.raft.progress.get(name)
            if peer is None or progress is None:
                continue
            # A stuck follower that has fallen behind takes no uncommitted entries, so it must not slow the
            # shard down. Another program may have filled its disk.
            if progress.match >= leader.raft.commit or not self.is_stuck(name):
                size_bytes = min(size_bytes, peer.lag_bytes_max)
        return size_bytes

    def _is_reachable(self, name: NodeName) -> bool:
        return name == self._me or self._detector.routable(name)

    def _flush_error(self) -> Overloaded:
        return Overloaded(
            f"{self._me} is short of space, and must flush before it accepts more writes; try again",
            kind=ErrorKind.FLUSH,
        )

    def on_admitted(self, size_bytes: int) -> None:
        """Record that the node has accepted writes that add `size_bytes`."""
        self.headroom_bytes -= size_bytes
        # The writes occupy both the WAL and the store during their flush, so a burst must not wait for the
        # next tick to be noticed. Deletes could not shrink a flush of pending eventual writes.
        self._burst_room_bytes -= size_bytes
        if self._burst_room_bytes < 0:
            self.is_restricted = True

    def log_excess_bytes(self, entry_size_bytes: int) -> int:
        """Return the store's space that the WAL may take for an entry that is larger than a segment.

        Such an entry enlarges its segment, which stays until the segment of the next one has been written.
        """
        return LOG_SEGMENTS_MIN * max(0, entry_size_bytes - self.storage.segment_size_bytes)

    def admit_long_keys(self, size_bytes: int) -> None:
        """Raise `Overloaded` if a write of `size_bytes` with long keys may find no room in the WAL.

        Long keys make the store's file grow so fast that the WAL can lose its allowance while they are in
        flight. A node that is short of space therefore relies only on the segments that it already has.
        """
        log = self._log
        in_flight_bytes = self._proposal_bytes.total
        if in_flight_bytes + size_bytes <= log.preallocated_room_bytes:
            return
        # Waiting is useless if no write is in flight and no flush can free a segment.
        may_get_room = in_flight_bytes > 0 or log.needs_truncation
        if may_get_room and log.room_bytes < AMPLE_SEGMENTS * self.storage.segment_size_bytes:
            raise self._flush_error()

    def admit_long_tombstone(self, replica: Replica, key_size_bytes: int) -> None:
        """Raise `Overloaded` if the delete of a long key must wait for garbage collection.

        Such a delete stores the key a second time, and a burst of them would use up the reserve. A shard
        without tombstones or writes in flight always accepts one.
        """
        keys_bytes = (replica.machine.rows.tombstones + replica.pending_writes.size) * key_size_bytes
        size_bytes = LONG_KEY_FACTOR * (keys_bytes + replica.proposals.size_bytes)
        if self.needs_gc_for(size_bytes):
            raise Overloaded(
                f"{self._me} is short of space, and must collect the tombstones of shard {replica.shard} "
                "before it deletes more long keys; try again"
            )

    def needs_gc_for(self, size_bytes: int) -> bool:
        """Return True, and hasten garbage collection, if a shard's tombstones take too much space."""
        room_bytes = max(0, self.headroom_bytes) + self.measured.capacity.reserve_bytes // 4
        if size_bytes * len(self._tables) <= room_bytes:
            return False
        self._wants_gc_until = self._driver.time() + SETTLE_TIME
        return True

    @property
    def wants_gc(self) -> bool:
        """True if deletes are waiting for garbage collection."""
        return self._driver.time() < self._wants_gc_until

    def _explain(self) -> str:
        return explain_full(
            self._me,
            self.measured,
            self.storage,
            has_flush_failed=self.has_flush_failed,
            pinned_log_bytes=self._pinned_log_bytes,
        )

    def check_snapshot(self, replica: Replica, sender: NodeName, size_bytes: int, file_bytes: int) -> None:
        """Raise `OutOfSpace` unless there is room for `size_bytes` more of a snapshot.

        A snapshot must leave half of the reserve, or an eighth if the old rows will make up for it. The
        store's file, which had `file_bytes` when the snapshot began, does not shrink by itself. This check
        must therefore stop a snapshot before it takes the space of the WAL (invariant 31).
        """
        measured = self.measured
        usage = self._store.usage()
        unflushed_bytes = measured.used_bytes - (measured.usage.used_bytes - measured.usage.inactive_bytes)
        used_bytes = usage.used_bytes + unflushed_bytes
        size_bytes_max = self._snapshot_bytes_max()
        if self._will_fit(replica, sender):
            margin_bytes = measured.capacity.reserve_bytes // 8
            if usage.inactive_bytes + size_bytes <= max(margin_bytes, FLUSH_SIZE_BYTES_MIN):
                return  # A small snapshot is the only way to empty a node that is beyond its capacity.
            used_bytes = usage.used_bytes
            # A quota must not keep a node from catching up whose data will be within that quota.
            capacity = capacity_of(measured.disk_usage._replace(quota_bytes=0), self.storage)
            size_bytes_max = capacity.size_bytes - margin_bytes
        # A file that grows has no free pages, or they are too scattered, or a backup still needs them.
        if usage.file_bytes > file_bytes + measured.capacity.reserve_bytes // 32:
            used_bytes = max(used_bytes, usage.file_bytes)
        if used_bytes + size_bytes > size_bytes_max:
            raise OutOfSpace(
                f"{self._me} uses {mib(used_bytes)} of at most {mib(size_bytes_max)}, "
                f"which leaves no room for the rest of a snapshot of shard {replica.shard}"
            )

    def snapshot_room_bytes(self, sender: NodeName) -> int:
        """Return a size that rises if this node gets more room, or if the sender's data shrinks."""
        sender_bytes = self._peers[sender].used_bytes if sender in self._peers else 0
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

    def _will_fit(self, replica: Replica, sender: NodeName) -> bool:
        """Return True if a snapshot replaces rows, whose size is unknown, and all its sender's data fits."""
        return (
            replica.applied > 0
            and sender in self._peers
            and self._peers[sender].used_bytes <= self._snapshot_bytes_max()
        )

    def on_snapshot_refused(self, replica: Replica, sender: NodeName) -> None:
        """Record that a snapshot did not fit, so that the leaders stop counting on this node."""
        if self._will_fit(replica, sender):
            self._disk.release_ballast()
        self._stuck_until = self._driver.time() + REFUSAL_TIME

    # ---- flushes and the ballast ---------------------------------------------------------------------------

    def on_flush_failed(self) -> None:
        """Reject writes that add data from now on, because each would make the next attempt larger."""
        self.has_flush_failed = True
        self._set_full(True)

    def wants_flush(self, logged_bytes: int) -> bool:
        """Return True if a flush should start early. `logged_bytes` is the WAL's growth since the last."""
        if logged_bytes > 0 and self._log.needs_truncation:
            return True
        return max(self.measured.flush_cost_bytes(), logged_bytes) > self.measured.flush_size_bytes_max()

    def is_flush_behind(self) -> bool:
        """Return True if more writes could make the next flush too large for the space that is left."""
        return (
            not self.has_flush_failed and min(self._burst_room_bytes, self.measured.flush_slack_bytes()) < 0
        )

    def _wants_ballast(self) -> bool:
        """Return True if the ballast is released and can be restored without starving the WAL or a flush."""
        usage = self.measured.disk_usage
        is_needed = (
            self.report.is_stuck or self.has_flush_failed or self.is_compacting or self._log.needs_truncation
        )
        if is_needed or BALLAST_NAME in usage.sizes or not self.storage.ballast_size_bytes:
            return False
        return usage.free_bytes > self.storage.ballast_size_bytes + self.measured.capacity.reserve_bytes // 2
