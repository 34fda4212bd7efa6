"""Tracks the position of one watch in a local replica, and produces its batches of events.

A watcher has no queue, only a position in the shard's shared event buffer, so a slow client costs no more
than a fast one. If the buffer no longer reaches back to that position, the watcher can resync by reading a
snapshot of the rows (`watch.scan`).

Invariant 17: events are read once and in order, and no resume token is ahead of what has been read.

A transaction across shards is acknowledged when it has voted, but has its events only when it is resolved. A
write that follows the acknowledgement can come in between. The watcher therefore reads a transaction's events
at the position of its vote, and reads no later event while a vote that may write its keys is unresolved.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from kvapi.v1 import kv_pb2
from kvnode import limits
from kvnode.codec.messages import SessionPosition
from kvnode.errors import Compacted, KvnodeError, Overloaded, StaleShardMap, Unavailable
from kvnode.routing.responses import ROLES
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.driver import Driver
from kvnode.shard.event_buffer import (
    ORDINAL_BITS,
    ORDINAL_MAX,
    Event,
    Position,
    last_complete_index,
    position_after,
)
from kvnode.shard.eventual_writes import source_of
from kvnode.shard.replica import Replica
from kvnode.shard.version import encode_version
from kvnode.types import Index, NodeName, Origin, Seconds, Shard
from kvnode.watch.event_batch import (
    ENCODE_US,
    EXAMINED_PER_BATCH_MAX,
    SKIP_US,
    VISIT_US,
    Budget,
    EventBatch,
    is_full,
)
from kvnode.watch.filter import Filter
from kvnode.watch.scan import Scan
from kvnode.watch.watcher_group import BatchCache, Cursor, WatcherGroup

EVENTS = kv_pb2.WATCH_STATE_EVENTS
MARK = kv_pb2.WATCH_STATE_MARK
RESET = kv_pb2.WATCH_STATE_RESET
ROWS = kv_pb2.WATCH_STATE_ROWS
SYNCED = kv_pb2.WATCH_STATE_SYNCED
TOKEN_TRUSTED_SIZE_BYTES_MAX: Final = 512
"""The token size above which unknown origins are dropped, because each event repeats the token's origins."""
SCANS_IN_A_ROW_MAX: Final = 2
"""The number of consecutive scans that writes may overtake before the watch fails."""


def position_of(token: SessionPosition) -> Position:
    """Return the event buffer position that a resume token stands for."""
    return max(
        position_after(0), position_after(token.revision, min(token.ordinal, ORDINAL_MAX) or ORDINAL_MAX)
    )


def _voted_of(token: SessionPosition) -> Position:
    if not token.voted:
        return 0
    voted = position_after(token.voted, min(token.voted_ordinal, ORDINAL_MAX) or ORDINAL_MAX)
    return min(voted, position_of(token))


def staleness_max(request: kv_pb2.WatchRequest) -> Seconds:
    """Return the seconds by which the watch's replica may lag behind the leader."""
    if request.consistency == kv_pb2.CONSISTENCY_EVENTUAL:
        return float("inf")
    return (request.max_staleness_ms or limits.WATCH_STALENESS_MS_DEFAULT) / 1000


def no_replica_error(node: NodeName, shard: Shard) -> KvnodeError:
    """Return the error for a watch whose shard has no replica on this node."""
    return StaleShardMap(
        f"{node} has no replica of shard {shard}; resume the watch at a node that has one", shard=shard
    )


def microseconds(seconds: float) -> int:
    """Convert seconds to microseconds, clamped to the uint32 range of the response's fields."""
    return max(0, min(int(seconds * 1e6), (1 << 32) - 1))


class Watcher:
    """A `Reader` of a local replica.

    It starts after the applied index, unless `resume` or `reset` is called right after construction.
    """

    def __init__(
        self,
        watchers: WatcherGroup,
        request: kv_pb2.WatchRequest,
        watch_filter: Filter,
        driver: Driver,
        replicas: dict[Shard, Replica],
        shard_map: ShardMap,
        wake: Callable[[], None],
        flow: str,
    ) -> None:
        """Join the watcher group, which may raise `Overloaded`. `wake` is called when there is work."""
        self._watchers = watchers
        self._replica = watchers.replica
        self._driver = driver
        self._replicas = replicas
        self._map = shard_map
        self._shards = shard_map.shards if shard_map.splits else 0
        self.wake = wake
        self._may_resync = request.resync
        self._consistency = request.consistency
        self.staleness_max = staleness_max(request)
        self._group = watchers.join(self, watch_filter, flow)
        self._scan: Scan | None = None
        self._scans = 0
        self._opening: kv_pb2.WatchResponse | None = kv_pb2.WatchResponse(state=MARK)
        self._tentative_read: dict[Origin, int] = {}
        """The sequence number up to which each origin's tentative writes have been read."""
        self._has_pending = watch_filter.tentative
        self._error: KvnodeError | None = None
        self._move_to((position_after(watchers.applied), 0))

    # ---- position ------------------------------------------------------------------------------------------

    def resume(self, token: SessionPosition) -> None:
        """Continue after a resume token.

        The replica must have applied its position, and resolved the votes up to `token.voted`.
        """
        if self._group.filter.tentative:
            self._tentative_read = {Origin(at.node, at.incarnation): at.sequence for at in token.origins}
            if len(token.encode()) > TOKEN_TRUSTED_SIZE_BYTES_MAX:
                known = self._replica.pending_writes.positions()
                self._tentative_read = {
                    origin: sequence for origin, sequence in self._tentative_read.items() if origin in known
                }
        if token.synced is not None:
            self.reset(token.synced, is_resync=True)
        else:
            self._move_to((position_of(token), _voted_of(token)))

    def reset(self, known: Index, is_resync: bool) -> None:
        """Send a snapshot next, to a client that already has the state as of index `known`.

        The snapshot is the state before the first unresolved vote, so that it contains no later write. Raise
        `Unavailable` if the event buffer does not reach back to that vote.
        """
        replica = self._replica
        vote = 0 if self._group.filter.tentative else self._watchers.first_vote(self._group, Budget())
        if 0 < vote <= self._watchers.events.floor:
            raise Unavailable(
                f"shard {replica.shard}: the watch needs a snapshot, but the transaction that voted at index "
                f"{vote} is not resolved yet; try again",
                shard=replica.shard,
            )
        self._scan = Scan(replica.machine, self._group.filter, known, vote)
        self._scans += 1
        self._opening = kv_pb2.WatchResponse(state=RESET, again=is_resync)
        self._watchers.scanning[self] = None
        self._watchers.resyncs += is_resync
        self._move_to(self._scan.cursor)

    @property
    def position(self) -> Position:
        """The position up to which events have been read. During a scan, the position of its snapshot."""
        return position_after(self._watchers.applied) if self in self._group.synced else self._position

    @property
    def _cursor(self) -> Cursor:
        return self.position, self._voted

    @property
    def token(self) -> bytes:
        """The resume token for another replica, or empty while the opening response is unread."""
        return b"" if self._opening is not None else self._token(self._cursor)

    def _move_to(self, cursor: Cursor) -> None:
        self._position = cursor[0]
        self._voted = cursor[1]
        self._watchers.held.pop(self, None)
        if self._position >= self._group.last and self._scan is None:
            self._voted = 0
            self._group.synced[self] = None
            self._watchers.scanning.pop(self, None)
        else:
            self._group.synced.pop(self, None)

    def notify(self, since: Position) -> None:
        """Leave the synced state, because there may be matching events after `since`."""
        self._position = since
        self.wake()

    def notify_pending(self) -> None:
        """Wake the watcher, because the replica has new pending eventual writes."""
        self._has_pending = True
        self.wake()

    def end(self, error: KvnodeError) -> None:
        """Make the next `read` raise `error`."""
        self._error = error
        self.wake()

    # ---- the `Reader` interface ----------------------------------------------------------------------------

    @property
    def is_readable(self) -> bool:
        """True if `read` has work to do."""
        if self._error is not None or self._opening is not None:
            return True
        if self._scan is not None:
            # During an installation, the rows are not one consistent state.
            return not (self._replica.installing or self._watchers.is_waiting_for_disk(self))
        return self._has_pending or not self._is_idle

    @property
    def _is_idle(self) -> bool:
        """True if no applied event can be read now."""
        return self in self._group.synced or self in self._watchers.held

    def read(self, budget: Budget) -> EventBatch | None:
        """Return the next batch, or None if none is ready. Raise `KvnodeError` if the watch must end."""
        if self._error is not None:
            raise self._error
        if self._replicas.get(self._replica.shard) is not self._replica:
            # The replica has been removed, and its rows are being deleted.
            raise no_replica_error(self._replica.me.node, self._replica.shard)
        if self._watchers.applied != self._replica.applied:
            self._watchers.advance()
        scan = self._scan
        if scan is not None and self._group.last <= self._position and scan.index < self._watchers.applied:
            # Like a synced watcher, a scan of keys that do not change needs none of the events.
            scan.move_to(self._watchers.applied)
            self._move_to(scan.cursor)
        if not self._watchers.events.reaches(self.position):
            self._on_events_evicted()
        if self._opening is not None:
            opening = self._opening
            self._opening = None
            return self._make_batch(opening, self._cursor)
        if self._scan is not None:
            return self._read_rows(self._scan, budget)
        return self._read_tentative(budget) if self._is_idle else self._read_events(budget)

    def progress(self) -> EventBatch | None:
        """Return a progress notification for the current position."""
        cursor = self._cursor
        pages = self._batch_cache()
        if (None, cursor) not in pages:
            pages[None, cursor] = self._make_batch(kv_pb2.WatchResponse(state=MARK), cursor), cursor
        return pages[None, cursor][0]

    def describe(self, batch: EventBatch, header: kv_pb2.WatchResponse) -> None:
        """Add the role, the consistency and, for a synced watch, the staleness to `header`."""
        served = header.served
        served.role = ROLES[self._replica.raft.role]
        served.consistency = self._consistency
        if self in self._group.synced:
            staleness = self._watchers.staleness(self._driver.loop.time())
            if staleness < float("inf"):
                served.staleness_ms = int(staleness * 1000) + 1

    def close(self) -> None:
        """Leave the watcher group."""
        self._watchers.leave(self, self._group)

    # ---- batches -------------------------------------------------------------------------------------------

    def _on_events_evicted(self) -> None:
        replica = self._replica
        floor = self._watchers.events.floor
        where = f"shard {replica.shard} on {replica.me.node}"
        if self._scan is not None and self._scans >= SCANS_IN_A_ROW_MAX:
            raise Overloaded(
                f"{where}: writes overflowed the event buffer while the watch was reading its snapshot; "
                "read faster, or raise watch.history_size_bytes",
                shard=replica.shard,
            )
        if self._scan is None and not self._may_resync:
            raise Compacted(
                f"{where}: the watch is at index {last_complete_index(self.position)}, "
                "but the event buffer starts at "
                f"index {floor + 1}; resume the watch at another replica, or with resync",
                shard=replica.shard,
            )
        self.reset(
            last_complete_index(self.position) if self._scan is None else self._scan.known, is_resync=True
        )

    def _read_rows(self, scan: Scan, budget: Budget) -> EventBatch | None:
        if scan.is_done:
            self._scan = None
            self._scans = 0
            self._move_to(scan.cursor)
            return self._make_batch(kv_pb2.WatchResponse(state=SYNCED), scan.cursor)
        if self._watchers.waits_for_disk(self, scan.next_rows(), budget):
            return None
        response = kv_pb2.WatchResponse(state=ROWS)
        scan.fill(response, budget)
        return self._make_batch(response, self._cursor) if response.events else None

    def _read_events(self, budget: Budget) -> EventBatch | None:
        pages = self._batch_cache()
        key = (self._group, self._cursor)
        if key not in pages:
            selection = self._select(budget)
            if not selection.events:
                self._move_to(selection.end)
                if selection.is_held:
                    self._watchers.held[self] = None
                return None
            pages[key] = self._encode(selection), selection.end
            budget.left_us -= ENCODE_US * len(selection.events)
        batch, end = pages[key]
        self._move_to(end)
        return batch

    def _select(self, budget: Budget) -> _Selection:
        """Return the next matching events, with those of transactions at the position of their votes."""
        history = self._watchers.events
        watch_filter = self._group.filter
        first = history.after(self._position)
        stop = history.after(self._group.last)
        applied = position_after(self._watchers.applied)
        end = applied
        if stop - first > EXAMINED_PER_BATCH_MAX:
            end = history.positions[first + EXAMINED_PER_BATCH_MAX - 1] | ORDINAL_MAX
            stop = history.after(end)
        commits = history.commits_between(self._position, self._group.last | ORDINAL_MAX)
        budget.left_us -= SKIP_US * len(commits)
        moved = history.vote_positions(commits, first, end)
        offsets: Sequence[int] = range(first, stop)
        if moved:
            positions = {at: history.positions[at] for at in range(first, stop)} | moved
            offsets = sorted(positions, key=positions.__getitem__)
            budget.left_us -= SKIP_US * len(positions)
        vote = self._watchers.first_vote(self._group, budget)
        before_vote = position_after(vote - 1) if vote else applied
        selection = _Selection(self._position, len(moved) > 0)
        size = 0
        for at in offsets:
            budget.left_us -= SKIP_US
            position = moved.get(at, history.positions[at])
            if position <= self._voted or not watch_filter.has(history.keys[at]):
                continue
            event = history.event(at)
            budget.left_us -= VISIT_US
            if not watch_filter.matches(event):
                continue
            if position > before_vote:
                selection.is_held = True
                selection.end = selection.cursor_at(before_vote)
                return selection
            selection.first_applied = selection.first_applied or event.index
            event.position = position
            size += len(event.key) + len(event.row) + (len(event.old.value or b"") if event.old else 0)
            if is_full(len(selection.events), size):
                selection.following = event
                selection.end = selection.cursor_at(_between(selection.events[-1], event))
                return selection
            selection.events.append(event)
        selection.end = (end, min(end, before_vote) if moved and end < applied else 0)
        return selection

    def _encode(self, selection: _Selection) -> EventBatch:
        replica = self._replica
        times = self._driver.times
        events = selection.events
        response = kv_pb2.WatchResponse(state=EVENTS)
        for event, after in zip(events, [*events[1:], selection.following], strict=True):
            encoded = self._group.filter.add_event(response, replica.shard, event, self._map.operation_suffix)
            if after is not None:
                encoded.more = after.index == event.index
                encoded.token = self._token(selection.cursor_at(_between(event, after)))
        if (write := times.write_of(replica.shard, selection.first_applied)) is not None:
            response.commit_us = microseconds(events[0].at - write.submitted)
        if (
            replica.is_leader
            and (commit := times.commit_of(replica.shard, selection.first_applied)) is not None
        ):
            response.commit_node = commit.by
        batch = self._make_batch(response, selection.end)
        batch.events = events
        return batch

    def _read_tentative(self, budget: Budget) -> EventBatch | None:
        """Return a batch of tentative writes, or None if there are none.

        Call this only when no applied event can be read, so that no write is sent after its own outcome.
        """
        replica = self._replica
        watch_filter = self._group.filter
        if self in self._group.synced:  # A held watcher has not read the outcomes of all sequenced writes.
            self._tentative_read = {
                origin: sequence
                for origin, sequence in self._tentative_read.items()
                if sequence > replica.machine.eventual.sequenced[origin]
            }
        response = kv_pb2.WatchResponse(state=EVENTS)
        size = 0
        writes = replica.pending_writes.visible_after(self._tentative_read)
        budget.left_us -= len(writes)
        self._has_pending = False
        for write in writes:
            # An increment's result is unknown until it is sequenced.
            is_wanted = watch_filter.has(write.key) and not write.adds
            size += len(write.key) + len(write.value) if is_wanted else 0
            if is_full(len(response.events), size):
                self._has_pending = True
                break
            self._tentative_read[write.origin] = write.sequence
            if is_wanted:
                row = encode_version(None if write.change is None else write.value, hlc=write.hlc)
                event = Event(0, write.key, row, None, source_of(write), None, 0.0)
                if watch_filter.matches(event):
                    encoded = watch_filter.add_event(
                        response, replica.shard, event, self._map.operation_suffix
                    )
                    encoded.token = self._token(self._cursor)
                    budget.left_us -= ENCODE_US
        return self._make_batch(response, self._cursor) if response.events else None

    def _batch_cache(self) -> BatchCache:
        """Return the shared batch cache, or a throwaway one if the tokens are specific to this watcher."""
        return {} if self._tentative_read or self._scan is not None else self._watchers.batch_cache

    def _make_batch(self, response: kv_pb2.WatchResponse, cursor: Cursor) -> EventBatch:
        replica = self._replica
        served = response.served
        served.node = replica.me.node
        served.shard = replica.shard
        served.hlc = replica.clock()
        served.revision = last_complete_index(cursor[0])
        served.session = self._token(cursor)
        return EventBatch(response.SerializeToString(), len(response.events))

    def _token(self, cursor: Cursor) -> bytes:
        position, voted = cursor
        replica = self._replica
        token = kv_pb2.SessionToken()
        at = token.positions.add(
            shard=replica.shard,
            revision=position >> ORDINAL_BITS,
            ordinal=(position & ORDINAL_MAX) % ORDINAL_MAX,
            history=replica.machine.generation,
            generation=self._map.generation,
            shards=self._shards,
            voted=voted >> ORDINAL_BITS,
            voted_ordinal=(voted & ORDINAL_MAX) % ORDINAL_MAX,
        )
        if self._scan is not None:
            at.synced = self._scan.known
        for origin, sequence in self._tentative_read.items():
            at.origins.add(node=origin.node, incarnation=origin.incarnation, sequence=sequence)
        return token.SerializeToString()


class _Selection:
    """The events of one batch. The position of a transaction's event is that within its vote."""

    def __init__(self, start: Position, has_transactions: bool) -> None:
        self._start = start
        self._has_transactions = has_transactions
        self.events: list[Event] = []
        self.following: Event | None = None
        """The matching event after the batch, if it did not fit."""
        self.first_applied: Index = 0
        """The index of the entry that applied the first event."""
        self.end: Cursor = (start, 0)
        self.is_held = False
        """True if the next matching event must wait for a transaction."""

    def cursor_at(self, position: Position) -> Cursor:
        """Return the cursor of a watcher that has read the events up to `position`."""
        return max(self._start, position), position if self._has_transactions else 0


def _between(event: Event, following: Event) -> Position:
    """Return the position after `event`, given that `following` is the next matching event."""
    return event.position if following.index == event.index else position_after(event.index)
