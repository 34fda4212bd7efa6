"""Remembers when recent log entries were written, replicated, committed and applied.

The driver and the peer clients report these events once per batch, not once per request. When a request
completes, `Timeline.record_proposal` looks up its entry by shard and index. Only recent events are kept, and
a missing event merely makes a timeline coarser. Event objects are reused, so a caller must not keep one.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from kvcommon.histogram import Histogram
from kvnode.codec.messages import AppendTiming
from kvnode.observability.stages import Clock
from kvnode.types import Index, NodeName, Shard

EVENTS_KEPT: Final = 256
"""The events kept per kind and shard. A request looks up its entry within milliseconds of the apply."""


class WalWrite:
    """The timings of one WAL batch (a group commit)."""

    __slots__ = ("began", "done", "fsync_s", "number", "records", "submitted", "was_throttled", "write_s")

    def __init__(self, number: int, records: int, submitted: float) -> None:
        self.number = number
        self.records = records
        self.submitted = submitted
        self.was_throttled = False
        self.began = 0.0
        """The time when the WAL thread started the write, or 0 if it has not started."""
        self.write_s = 0.0
        """The duration of the write on the WAL thread, including the fsync."""
        self.fsync_s = 0.0
        self.done = 0.0
        """The time when the event loop learned that the batch is durable, or 0 until then."""


class _Event:
    """An event that concerns all log indexes, or all sequence numbers, up to `number`."""

    def __init__(self) -> None:
        self.number = 0


class _Submission(_Event):
    """The WAL batch in which the records up to a number were submitted."""

    def __init__(self) -> None:
        super().__init__()
        self.write: WalWrite | None = None


class IndexTimestamp(_Event):
    """The time when an index was committed or applied. For a commit, `by` completed the quorum."""

    def __init__(self) -> None:
        super().__init__()
        self.at = 0.0
        self.by: NodeName = ""


class FollowerAppend(_Event):
    """The timings of an append with which a follower acknowledged all entries up to an index."""

    def __init__(self) -> None:
        super().__init__()
        self.sent = 0.0
        self.answered = 0.0
        self.total_us = 0
        self.wal_queue_us = 0
        self.was_throttled = False
        self.wal_write_us = 0
        self.fsync_us = 0


class _Ring[E: _Event]:
    """A ring buffer of events with increasing numbers.

    It overwrites its oldest event in place, because freeing an object that has left the CPU's caches costs
    more than all the rest of recording an event.
    """

    def __init__(self, new_event: Callable[[], E]) -> None:
        self._new_event = new_event
        self._events: list[E] = []
        self._count = 0
        """The number of events added since the last reset."""
        self.last_number = 0

    def event_for(self, number: int) -> E:
        """Return the event for the caller to fill in: the last one if it has `number`, or else a new one."""
        if number < self.last_number:
            # A new leader's log may be shorter than the old one's, which invalidates the stored events.
            self._count = 0
        if number != self.last_number or self._count == 0:
            if self._count == len(self._events) and self._count < EVENTS_KEPT:
                self._events.append(self._new_event())
            self._count += 1
            self.last_number = number
        event = self._events[(self._count - 1) % EVENTS_KEPT]
        event.number = number
        return event

    def covering(self, number: int) -> E | None:
        """Return the first event at or above `number`, or None if it is evicted or missing."""
        if number > self.last_number:
            return None
        found: E | None = None
        for at in range(self._count - 1, max(self._count - EVENTS_KEPT, 0) - 1, -1):
            event = self._events[at % EVENTS_KEPT]
            if event.number < number:
                return found
            found = event
        # Once the ring is full, the covering event may be one that was evicted.
        return found if self._count < EVENTS_KEPT else None


class _ShardEvents:
    """The recent events of one shard."""

    def __init__(self) -> None:
        self.writes = _Ring(_Submission)
        self.eventual_writes = _Ring(_Submission)
        self.commits = _Ring(IndexTimestamp)
        self.applies = _Ring(IndexTimestamp)
        self.appends: dict[NodeName, _Ring[FollowerAppend]] = {}


class WalTimings:
    """The recent timings of a node's WAL and Raft logs, and statistics of its WAL writes."""

    def __init__(self, clock: Clock, process: str = "") -> None:
        self.clock = clock
        self.process = process
        """The node's name and incarnation, such as "n1/3"."""
        self._submitted = 0
        self._shards: dict[Shard, _ShardEvents] = {}
        self.writes = 0
        """The number of durable batches."""
        self.write_durations = Histogram()
        self.fsync_durations = Histogram()
        self.batch_sizes = Histogram()
        """The records per batch. The other two histograms are in microseconds."""

    def batch_id(self, write: WalWrite) -> str:
        """Return a batch id that is unique in the cluster: "node/incarnation/number"."""
        return f"{self.process}/{write.number}"

    def _events_of(self, shard: Shard) -> _ShardEvents:
        events = self._shards.get(shard)
        if events is None:
            events = self._shards[shard] = _ShardEvents()
        return events

    # ---- events --------------------------------------------------------------------------------------------

    def on_submit(self, records: int, ends: list[tuple[Shard, Index, int]]) -> WalWrite:
        """Record a submitted batch. `ends` has each shard's last index and last local eventual sequence."""
        self._submitted += 1
        write = WalWrite(self._submitted, records, self.clock())
        for shard, index, sequence in ends:
            events = self._events_of(shard)
            if index:
                events.writes.event_for(index).write = write
            if sequence:
                events.eventual_writes.event_for(sequence).write = write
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
        commits = self._events_of(shard).commits
        if index > commits.last_number:
            commit = commits.event_for(index)
            commit.at = self.clock()
            commit.by = by

    def on_apply(self, shard: Shard, index: Index) -> None:
        """Record that all entries up to `index` are applied."""
        applies = self._events_of(shard).applies
        if index != applies.last_number:
            applies.event_for(index).at = self.clock()

    def on_append(
        self, shard: Shard, peer: NodeName, index: Index, sent: float, timing: AppendTiming
    ) -> None:
        """Record that a follower has acknowledged all entries up to `index`."""
        appends = self._events_of(shard).appends
        ring = appends.get(peer)
        if ring is None:
            ring = appends[peer] = _Ring(FollowerAppend)
        if index != ring.last_number:
            append = ring.event_for(index)
            append.sent = sent
            append.answered = self.clock()
            append.total_us = timing.total_us
            append.wal_queue_us = timing.wal_queue_us
            append.was_throttled = timing.was_throttled
            append.wal_write_us = timing.wal_write_us
            append.fsync_us = timing.fsync_us

    def set_peers(self, peers: Collection[NodeName]) -> None:
        """Forget the appends of removed members."""
        for events in self._shards.values():
            events.appends = {peer: ring for peer, ring in events.appends.items() if peer in peers}

    # ---- lookups -------------------------------------------------------------------------------------------

    def write_of(self, shard: Shard, index: Index) -> WalWrite | None:
        """Return the WAL batch that contained an entry, if known."""
        found = self._events_of(shard).writes.covering(index)
        return None if found is None else found.write

    def eventual_write_of(self, shard: Shard, sequence: int) -> WalWrite | None:
        """Return the WAL batch that contained one of this node's eventual writes, if known."""
        found = self._events_of(shard).eventual_writes.covering(sequence)
        return None if found is None else found.write

    def commit_of(self, shard: Shard, index: Index) -> IndexTimestamp | None:
        """Return the commit of an entry, or None if it is uncommitted or no longer known."""
        return self._events_of(shard).commits.covering(index)

    def applied_at(self, shard: Shard, index: Index) -> float | None:
        """Return the time when an entry was applied on this node, if known."""
        found = self._events_of(shard).applies.covering(index)
        return None if found is None else found.at

    def appends_of(self, shard: Shard, index: Index) -> dict[NodeName, FollowerAppend]:
        """Return the known appends of an entry, by follower."""
        found = {}
        for peer, ring in self._events_of(shard).appends.items():
            append = ring.covering(index)
            if append is not None:
                found[peer] = append
        return found
