"""Remembers when recent log entries were written, replicated, committed and applied.

The driver and the peer clients report these events once per batch, not once per request. When a request
completes, `Timeline.record_proposal` looks up its entry by shard and index. Only recent events are kept, and
a missing event merely makes a timeline coarser.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from kvcommon.histogram import Histogram
from kvnode.codec.messages import AppendTiming
from kvnode.observability.stages import Clock
from kvnode.types import Index, NodeName, Shard

EVENTS_KEPT: Final = 256
"""The events kept per kind and shard. A request looks up its entry within milliseconds of the apply."""


class WalWrite:
    """The timings of one WAL batch (a group commit)."""

    __slots__ = ("began", "done", "fsync_s", "number", "records", "submitted", "write_s")

    def __init__(self, number: int, records: int, submitted: float) -> None:
        self.number = number
        self.records = records
        self.submitted = submitted
        self.began = 0.0
        """The time when the WAL thread started the write, or 0 if it has not started."""
        self.write_s = 0.0
        """The duration of the write on the WAL thread, including the fsync."""
        self.fsync_s = 0.0
        self.done = 0.0
        """The time when the event loop learned that the batch is durable, or 0 until then."""


class IndexTimestamp:
    """The time when an index was committed or applied. For a commit, `by` completed the quorum."""

    def __init__(self, at: float, by: NodeName = "") -> None:
        self.at = at
        self.by = by


class FollowerAppend:
    """The timings of an append with which a follower acknowledged all entries up to an index."""

    def __init__(self, sent: float, answered: float, timing: AppendTiming) -> None:
        self.sent = sent
        self.answered = answered
        self.total_us = timing.total_us
        self.wal_queue_us = timing.wal_queue_us
        self.wal_write_us = timing.wal_write_us
        self.fsync_us = timing.fsync_us


class _Ring:
    """A ring buffer of values keyed by increasing numbers, which evicts the oldest."""

    __slots__ = ("_count", "_numbers", "_values")

    def __init__(self) -> None:
        self._numbers = [0] * EVENTS_KEPT
        self._values: list[object] = [None] * EVENTS_KEPT
        self._count = 0
        """The number of values added since the last reset."""

    def add(self, number: int, value: object, *, replace: bool = False) -> None:
        """Append a value. If `number` repeats the last key, the old value stays unless `replace` is set."""
        last = (self._count - 1) % EVENTS_KEPT
        if number == self._numbers[last]:
            if replace:
                self._values[last] = value
            return
        if number < self._numbers[last]:
            # A new leader's log may be shorter than the old one's, which invalidates the stored values.
            self._count = 0
        self._numbers[self._count % EVENTS_KEPT] = number
        self._values[self._count % EVENTS_KEPT] = value
        self._count += 1

    def covering(self, number: int) -> object | None:
        """Return the value of the smallest key at or above `number`, or None if it is evicted or missing."""
        found = None
        for at in range(self._count - 1, max(self._count - EVENTS_KEPT, 0) - 1, -1):
            if self._numbers[at % EVENTS_KEPT] < number:
                return found
            found = self._values[at % EVENTS_KEPT]
        # Once the ring is full, the covering key may be one that was evicted.
        return found if self._count < EVENTS_KEPT else None


class WalTimings:
    """The recent timings of a node's WAL and Raft logs, and statistics of its WAL writes."""

    def __init__(self, clock: Clock, process: str = "") -> None:
        self.clock = clock
        self.process = process
        """The node's name and incarnation, such as "n1/3"."""
        self._submitted = 0
        self._writes: dict[Shard, _Ring] = {}
        self._eventual_writes: dict[Shard, _Ring] = {}
        self._commits: dict[Shard, _Ring] = {}
        self._committed: dict[Shard, Index] = {}
        self._applies: dict[Shard, _Ring] = {}
        self._appends: dict[tuple[Shard, NodeName], _Ring] = {}
        self.writes = 0
        """The number of durable batches."""
        self.write_durations = Histogram()
        self.fsync_durations = Histogram()
        self.batch_sizes = Histogram()
        """The records per batch. The other two histograms are in microseconds."""

    def batch_id(self, write: WalWrite) -> str:
        """Return a batch id that is unique in the cluster: "node/incarnation/number"."""
        return f"{self.process}/{write.number}"

    # ---- events --------------------------------------------------------------------------------------------

    def on_submit(self, records: int, ends: list[tuple[Shard, Index, int]]) -> WalWrite:
        """Record a submitted batch. `ends` has each shard's last index and last local eventual sequence."""
        self._submitted += 1
        write = WalWrite(self._submitted, records, self.clock())
        for shard, index, sequence in ends:
            if index:
                _ring_for(self._writes, shard).add(index, write, replace=True)
            if sequence:
                _ring_for(self._eventual_writes, shard).add(sequence, write, replace=True)
        return write

    def on_written(self, write: WalWrite) -> None:
        """Record that a batch is durable."""
        write.done = self.clock()
        self.writes += 1
        self.write_durations.record(int(write.write_s * 1e6))
        self.fsync_durations.record(int(write.fsync_s * 1e6))
        self.batch_sizes.record(write.records)

    def on_commit(self, shard: Shard, index: Index, by: NodeName) -> None:
        """Record the commit index if it has advanced. `by` is the node that completed the quorum."""
        known = self._committed.get(shard, 0)
        if index > known:
            self._committed[shard] = index
            _ring_for(self._commits, shard).add(index, IndexTimestamp(self.clock(), by))

    def on_apply(self, shard: Shard, index: Index) -> None:
        """Record that all entries up to `index` are applied."""
        _ring_for(self._applies, shard).add(index, IndexTimestamp(self.clock()))

    def on_append(
        self, shard: Shard, peer: NodeName, index: Index, sent: float, timing: AppendTiming
    ) -> None:
        """Record that a follower has acknowledged all entries up to `index`."""
        ring = self._appends.get((shard, peer))
        if ring is None:
            ring = self._appends[shard, peer] = _Ring()
        ring.add(index, FollowerAppend(sent, self.clock(), timing))

    def set_peers(self, peers: Collection[NodeName]) -> None:
        """Forget the appends of removed members."""
        self._appends = {key: ring for key, ring in self._appends.items() if key[1] in peers}

    # ---- lookups -------------------------------------------------------------------------------------------

    def write_of(self, shard: Shard, index: Index) -> WalWrite | None:
        """Return the WAL batch that contained an entry, if known."""
        found = self._writes[shard].covering(index) if shard in self._writes else None
        return found if isinstance(found, WalWrite) else None

    def eventual_write_of(self, shard: Shard, sequence: int) -> WalWrite | None:
        """Return the WAL batch that contained one of this node's eventual writes, if known."""
        found = self._eventual_writes[shard].covering(sequence) if shard in self._eventual_writes else None
        return found if isinstance(found, WalWrite) else None

    def commit_of(self, shard: Shard, index: Index) -> IndexTimestamp | None:
        """Return the commit of an entry, or None if it is uncommitted or no longer known."""
        found = self._commits[shard].covering(index) if shard in self._commits else None
        return found if isinstance(found, IndexTimestamp) else None

    def applied_at(self, shard: Shard, index: Index) -> float | None:
        """Return the time when an entry was applied on this node, if known."""
        found = self._applies[shard].covering(index) if shard in self._applies else None
        return found.at if isinstance(found, IndexTimestamp) else None

    def appends_of(self, shard: Shard, index: Index) -> dict[NodeName, FollowerAppend]:
        """Return the known appends of an entry, by follower."""
        found = {}
        for (ring_shard, peer), ring in self._appends.items():
            append = ring.covering(index) if ring_shard == shard else None
            if isinstance(append, FollowerAppend):
                found[peer] = append
        return found


def _ring_for(rings: dict[Shard, _Ring], shard: Shard) -> _Ring:
    ring = rings.get(shard)
    if ring is None:
        ring = rings[shard] = _Ring()
    return ring
