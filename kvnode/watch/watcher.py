"""Tracks the position of one watch in a local replica, and produces its batches of events.

A watcher has no queue, only a position in the shard's shared event buffer, so a slow client costs no more
than a fast one. If the buffer no longer reaches back to that position, the watcher can resync by reading a
snapshot of the rows (`watch.scan`).

Invariant 17: events are read once and in order, and no resume token is ahead of what has been read.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvapi.v1 import kv_pb2
from kvnode import limits
from kvnode.codec.messages import SessionPosition
from kvnode.errors import Compacted, KvnodeError, Overloaded, StaleShardMap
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
from kvnode.shard.replica import Replica
from kvnode.shard.state_machine import source_of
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
from kvnode.watch.watcher_group import BatchCache, WatcherGroup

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
        user: str,
    ) -> None:
        """Join the watcher group, which may raise `Overloaded`. `wake` is called when there is work."""
        self._watchers = watchers
        self._replica = watchers.replica
        self._driver = driver
        self._replicas = replicas
        self._map = shard_map
        self.wake = wake
        self._may_resync = request.resync
        self._consistency = request.consistency
        self.staleness_max = staleness_max(request)
        self._group = watchers.join(self, watch_filter, user)
        self._scan: Scan | None = None
        self._scans = 0
        self._opening: kv_pb2.WatchResponse | None = kv_pb2.WatchResponse(state=MARK)
        self._tentative_read: dict[Origin, int] = {}
        """The sequence number up to which each origin's tentative writes have been read."""
        self._has_pending = watch_filter.tentative
        self._error: KvnodeError | None = None
        self._move_to(position_after(watchers.applied))

    # ---- position ------------------------------------------------------------------------------------------

    def resume(self, token: SessionPosition) -> None:
        """Continue after a resume token, whose position the replica must have applied."""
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
            self._move_to(position_of(token))

    def reset(self, known: Index, is_resync: bool) -> None:
        """Send a snapshot next, to a client that already has the state as of index `known`."""
        self._scan = Scan(self._replica.machine, self._group.filter, known)
        self._scans += 1
        self._opening = kv_pb2.WatchResponse(state=RESET, again=is_resync)
        self._watchers.scanning[self] = None
        self._watchers.resyncs += is_resync
        self._move_to(position_after(self._scan.index))

    @property
    def position(self) -> Position:
        """The position up to which events have been read. During a scan, the position of its snapshot."""
        return position_after(self._watchers.applied) if self in self._group.synced else self._position

    @property
    def token(self) -> bytes:
        """The resume token for another replica, or empty while the opening response is unread."""
        return b"" if self._opening is not None else self._token(self.position)

    def _move_to(self, position: Position) -> None:
        self._position = position
        if position >= self._group.last and self._scan is None:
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
            return not self._replica.installing
        return self._has_pending or self not in self._group.synced

    def read(self, budget: Budget) -> EventBatch | None:
        """Return the next batch, or None if none is ready. Raise `KvnodeError` if the watch must end."""
        if self._error is not None:
            raise self._error
        if self._replicas.get(self._replica.shard) is not self._replica:
            # The replica has been removed, and its rows are being deleted.
            raise no_replica_error(self._replica.me.node, self._replica.shard)
        if self._watchers.applied != self._replica.applied:
            self._watchers.advance()
        if not self._watchers.events.reaches(self.position):
            self._on_events_evicted()
        if self._opening is not None:
            opening = self._opening
            self._opening = None
            return self._make_batch(opening, self.position)
        if self._scan is not None:
            return self._read_rows(self._scan, budget)
        return self._read_tentative(budget) if self in self._group.synced else self._read_events(budget)

    def progress(self) -> EventBatch | None:
        """Return a progress notification for the current position."""
        position = self.position
        pages = self._batch_cache()
        if (None, position) not in pages:
            pages[None, position] = self._make_batch(kv_pb2.WatchResponse(state=MARK), position), position
        return pages[None, position][0]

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
            self._move_to(position_after(scan.index))
            return self._make_batch(kv_pb2.WatchResponse(state=SYNCED), position_after(scan.index))
        response = kv_pb2.WatchResponse(state=ROWS)
        scan.fill(response, budget)
        return self._make_batch(response, self.position) if response.events else None

    def _read_events(self, budget: Budget) -> EventBatch | None:
        pages = self._batch_cache()
        key = (self._group, self._position)
        if key not in pages:
            events, following, position = self._select(budget)
            if not events:
                self._move_to(position)
                return None
            pages[key] = self._encode(events, following, position), position
            budget.left_us -= ENCODE_US * len(events)
        batch, position = pages[key]
        self._move_to(position)
        return batch

    def _select(self, budget: Budget) -> tuple[list[Event], Event | None, Position]:
        """Return the next batch's events, the matching event after them if seen, and the end position."""
        history = self._watchers.events
        group = self._group
        first = history.after(self._position)
        size = 0
        events: list[Event] = []
        for at in range(first, len(history.keys)):
            position = history.positions[at]
            if position > group.last:
                break
            if at - first >= EXAMINED_PER_BATCH_MAX and position & ORDINAL_MAX == 1:
                return events, None, position_after(last_complete_index(position))
            budget.left_us -= SKIP_US
            if not group.filter.has(history.keys[at]):
                continue
            event = history.event(at)
            budget.left_us -= VISIT_US
            if group.filter.matches(event):
                size += len(event.key) + len(event.row) + (len(event.old.value or b"") if event.old else 0)
                if is_full(len(events), size):
                    return events, event, _between(events[-1], event)
                events.append(event)
        return events, None, position_after(self._watchers.applied)

    def _encode(self, events: list[Event], following: Event | None, position: Position) -> EventBatch:
        replica = self._replica
        times = self._driver.times
        first = events[0]
        response = kv_pb2.WatchResponse(state=EVENTS)
        for event, after in zip(events, [*events[1:], following], strict=True):
            encoded = self._group.filter.add_event(response, replica.shard, event, self._map.operation_suffix)
            if after is not None:
                encoded.more = after.index == event.index
                encoded.token = self._token(_between(event, after))
        if (write := times.write_of(replica.shard, first.index)) is not None:
            response.commit_us = microseconds(first.at - write.submitted)
        if replica.is_leader and (commit := times.commit_of(replica.shard, first.index)) is not None:
            response.commit_node = commit.by
        batch = self._make_batch(response, position)
        batch.events = events
        return batch

    def _read_tentative(self, budget: Budget) -> EventBatch | None:
        """Return a batch of tentative writes, or None if there are none.

        Call this only when all applied events have been read, so that no write is sent after its own outcome.
        """
        replica = self._replica
        watch_filter = self._group.filter
        self._tentative_read = {
            origin: sequence
            for origin, sequence in self._tentative_read.items()
            if sequence > replica.machine.sequenced[origin]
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
                row = encode_version(
                    0, 0, 0, write.hlc, 0, "", 0, None if write.change is None else write.value
                )
                event = Event(0, write.key, row, None, source_of(write), None, 0.0)
                if watch_filter.matches(event):
                    encoded = watch_filter.add_event(
                        response, replica.shard, event, self._map.operation_suffix
                    )
                    encoded.token = self._token(self.position)
                    budget.left_us -= ENCODE_US
        return self._make_batch(response, self.position) if response.events else None

    def _batch_cache(self) -> BatchCache:
        """Return the shared batch cache, or a throwaway one if the tokens are specific to this watcher."""
        return {} if self._tentative_read or self._scan is not None else self._watchers.batch_cache

    def _make_batch(self, response: kv_pb2.WatchResponse, position: Position) -> EventBatch:
        replica = self._replica
        served = response.served
        served.node = replica.me.node
        served.shard = replica.shard
        served.hlc = replica.clock()
        served.revision = last_complete_index(position)
        served.session = self._token(position)
        return EventBatch(response.SerializeToString(), len(response.events))

    def _token(self, position: Position) -> bytes:
        replica = self._replica
        token = kv_pb2.SessionToken()
        at = token.positions.add(
            shard=replica.shard,
            revision=position >> ORDINAL_BITS,
            ordinal=(position & ORDINAL_MAX) % ORDINAL_MAX,
            history=replica.machine.generation,
            generation=self._map.generation,
        )
        if self._scan is not None:
            at.synced = self._scan.known
        for origin, sequence in self._tentative_read.items():
            at.origins.add(node=origin.node, incarnation=origin.incarnation, sequence=sequence)
        return token.SerializeToString()


def _between(event: Event, following: Event) -> Position:
    """Return the position after `event`, given that `following` is the next matching event."""
    return event.position if following.index == event.index else position_after(event.index)
