"""One watch in one replica: where it is, and its next page.

A cursor has no queue, only a position in the history that all share: a slow watcher costs no more than a quick one. Where the
history does not reach back to it, it reads the rows (`scan`), as for a snapshot.

Invariant 17: events are read once and in order, and no token is ahead of what has been read.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvapi.v1 import kv_pb2
from kvnode import limits
from kvnode.errors import Compacted, KvnodeError, Overloaded, StaleShardMap
from kvnode.routing.local_replicas import LocalReplicas
from kvnode.routing.responses import ROLES
from kvnode.shard.event_buffer import ORDINAL_BITS, WHOLE, Event, Position, behind, complete
from kvnode.shard.state_machine import source_of
from kvnode.shard.version import encode_version
from kvnode.types import Index, NodeName, Origin, Seconds, Shard
from kvnode.watch.event_batch import ENCODE_US, LOOK_US, LOOKS_MAX, VISIT_US, Budget, EventBatch, is_full
from kvnode.watch.filter import Filter
from kvnode.watch.scan import Scan
from kvnode.watch.watcher_group import Pages, WatcherGroup

EVENTS = kv_pb2.WATCH_STATE_EVENTS
MARK = kv_pb2.WATCH_STATE_MARK
RESET = kv_pb2.WATCH_STATE_RESET
ROWS = kv_pb2.WATCH_STATE_ROWS
SYNCED = kv_pb2.WATCH_STATE_SYNCED
TOKEN_TRUSTED_SIZE_BYTES_MAX: Final = 512
"""Each event repeats a token's origins: of a larger one only those count that the replica knows."""
SCANS_IN_A_ROW_MAX: Final = 2
"""Who is overtaken by the writes so often before it has read the rows will not get through."""


def position_of(token: kv_pb2.SessionPosition) -> Position:
    """Behind which event a token is."""
    return max(behind(0), behind(token.revision, min(token.ordinal, WHOLE) or WHOLE))


def staleness_max(request: kv_pb2.WatchRequest) -> Seconds:
    """How far behind the leader a watch may be."""
    if request.consistency == kv_pb2.CONSISTENCY_EVENTUAL:
        return float("inf")
    return (request.max_staleness_ms or limits.WATCH_STALENESS_MS_DEFAULT) / 1000


def not_here(node: NodeName, shard: Shard) -> KvnodeError:
    """What a watch ends with where its shard has moved away."""
    return StaleShardMap(f"{node} holds no replica of shard {shard}; resume the watch at one", shard=shard)


def microseconds(seconds: float) -> int:
    """As a response has room for."""
    return max(0, min(int(seconds * 1e6), (1 << 32) - 1))


class Watcher:
    """A `Reader`. It begins behind what is applied, unless `resume` or `reset` follow at once."""

    def __init__(
        self,
        audience: WatcherGroup,
        request: kv_pb2.WatchRequest,
        wanted: Filter,
        local: LocalReplicas,
        wake: Callable[[], None],
        user: str,
    ) -> None:
        """`wake` is told when it has news. Raises `Overloaded`."""
        self._audience = audience
        self._local = local
        self.wake = wake
        self._resyncs = request.resync
        self._consistency = request.consistency
        self.staleness_max = staleness_max(request)
        self._group = audience.join(self, wanted, user)
        self._scan: Scan | None = None
        self._scans = 0
        self._opening: kv_pb2.WatchResponse | None = kv_pb2.WatchResponse(state=MARK)
        self._told: dict[Origin, int] = {}
        """Tentative writes up to these have been read."""
        self._has_held = wanted.tentative
        self._error: KvnodeError | None = None
        self._move_to(behind(audience.applied))

    # ---- where it is ------------------------------------------------------------------------------------------------

    def resume(self, token: kv_pb2.SessionPosition) -> None:
        """Goes on behind a token, which the replica has applied."""
        if self._group.filter.tentative:
            self._told = {Origin(one.node, one.incarnation): one.sequence for one in token.origins}
            if token.ByteSize() > TOKEN_TRUSTED_SIZE_BYTES_MAX:
                known = self._audience.replica.holder.positions()
                self._told = {origin: told for origin, told in self._told.items() if origin in known}
        if token.HasField("synced"):
            self.reset(token.synced, again=True)
        else:
            self._move_to(position_of(token))

    def reset(self, known: Index, again: bool) -> None:
        """Reads the rows next, for a caller that has the state of `known`."""
        self._scan = Scan(self._audience.replica.machine, self._group.filter, known)
        self._scans += 1
        self._opening = kv_pb2.WatchResponse(state=RESET, again=again)
        self._audience.scanning[self] = None
        self._audience.resyncs += again
        self._move_to(behind(self._scan.index))

    @property
    def position(self) -> Position:
        """Everything up to it has been read; or the rows that are being read stand for that."""
        return behind(self._audience.applied) if self in self._group.idle else self._position

    @property
    def token(self) -> bytes:
        """With which another replica goes on; empty: nothing was read yet."""
        return b"" if self._opening is not None else self._token(self.position)

    def _move_to(self, position: Position) -> None:
        self._position = position
        if position >= self._group.last and self._scan is None:
            self._group.idle[self] = None
            self._audience.scanning.pop(self, None)
        else:
            self._group.idle.pop(self, None)

    def on_news(self, since: Position) -> None:
        """It was idle, and is so no more."""
        self._position = since
        self.wake()

    def on_held(self) -> None:
        """The replica holds more eventual writes."""
        self._has_held = True
        self.wake()

    def end(self, error: KvnodeError) -> None:
        """The next `read` raises it."""
        self._error = error
        self.wake()

    # ---- a reader ---------------------------------------------------------------------------------------------------

    @property
    def has_news(self) -> bool:
        """See `Reader`."""
        if self._error is not None or self._opening is not None:
            return True
        if self._scan is not None:
            return not self._audience.replica.installing  # (Meanwhile its rows are of no one state.)
        return self._has_held or self not in self._group.idle

    def read(self, budget: Budget) -> EventBatch | None:
        """See `Reader`."""
        if self._error is not None:
            raise self._error
        if self._local.replicas.get(self._audience.replica.shard) is not self._audience.replica:
            raise not_here(
                self._audience.replica.me.node, self._audience.replica.shard
            )  # Its rows are being deleted.
        if self._audience.applied != self._audience.replica.applied:
            self._audience.advance()
        if not self._audience.events.reaches(self.position):
            self._on_history_gone()
        if self._opening is not None:
            opening = self._opening
            self._opening = None
            return self._page(opening, self.position)
        if self._scan is not None:
            return self._rows(self._scan, budget)
        return self._held(budget) if self in self._group.idle else self._events(budget)

    def mark(self) -> EventBatch | None:
        """See `Reader`."""
        position = self.position
        pages = self._shared_pages()
        if (None, position) not in pages:
            pages[None, position] = self._page(kv_pb2.WatchResponse(state=MARK), position), position
        return pages[None, position][0]

    def describe(self, page: EventBatch, head: kv_pb2.WatchResponse) -> None:
        """See `Reader`."""
        replica = self._audience.replica
        driver = self._local.driver
        served = head.served
        served.role = ROLES[replica.raft.role]
        served.consistency = self._consistency
        if self in self._group.idle and (staleness := self._audience.staleness(driver.loop.time())) < float(
            "inf"
        ):
            served.staleness_ms = int(staleness * 1000) + 1

    def close(self) -> None:
        """See `Reader`."""
        self._audience.leave(self, self._group)

    # ---- pages ------------------------------------------------------------------------------------------------------

    def _on_history_gone(self) -> None:
        replica = self._audience.replica
        floor = self._audience.events.floor
        where = f"shard {replica.shard} on {replica.me.node}"
        if self._scan is not None and self._scans >= SCANS_IN_A_ROW_MAX:
            raise Overloaded(
                f"{where}: more was written while the watch read the rows than is remembered; read them faster, or raise "
                "watch.history_size_bytes",
                shard=replica.shard,
            )
        if self._scan is None and not self._resyncs:
            raise Compacted(
                f"{where}: the watch is at entry {complete(self.position)}, and changes are remembered from {floor + 1} on; "
                "resume it at another replica, or with resync",
                shard=replica.shard,
            )
        self.reset(complete(self.position) if self._scan is None else self._scan.known, again=True)

    def _rows(self, scan: Scan, budget: Budget) -> EventBatch | None:
        if scan.is_done:
            self._scan = None
            self._scans = 0
            self._move_to(behind(scan.index))
            return self._page(kv_pb2.WatchResponse(state=SYNCED), behind(scan.index))
        response = kv_pb2.WatchResponse(state=ROWS)
        scan.fill(response, budget)
        return self._page(response, self.position) if response.events else None

    def _events(self, budget: Budget) -> EventBatch | None:
        pages = self._shared_pages()
        key = (self._group, self._position)
        if key not in pages:
            events, following, position = self._select(budget)
            if not events:
                self._move_to(position)
                return None
            pages[key] = self._encode(events, following, position), position
            budget.left_us -= ENCODE_US * len(events)
        page, position = pages[key]
        self._move_to(position)
        return page

    def _select(self, budget: Budget) -> tuple[list[Event], Event | None, Position]:
        """The events of the next page, the one behind them if that was seen, and the position between."""
        history = self._audience.events
        group = self._group
        first = history.after(self._position)
        size = 0
        events: list[Event] = []
        for at in range(first, len(history.keys)):
            position = history.positions[at]
            if position > group.last:
                break
            if at - first >= LOOKS_MAX and position & WHOLE == 1:
                return events, None, behind(complete(position))
            budget.left_us -= LOOK_US
            if not group.filter.has(history.keys[at]):
                continue
            event = history.event(at)
            budget.left_us -= VISIT_US
            if group.filter.wants(event):
                size += len(event.key) + len(event.row) + (len(event.old.value or b"") if event.old else 0)
                if is_full(len(events), size):
                    return events, event, _between(events[-1], event)
                events.append(event)
        return events, None, behind(self._audience.applied)

    def _encode(self, events: list[Event], following: Event | None, position: Position) -> EventBatch:
        replica = self._audience.replica
        times = self._local.driver.times
        first = events[0]
        response = kv_pb2.WatchResponse(state=EVENTS)
        for event, after in zip(events, [*events[1:], following], strict=True):
            shown = self._group.filter.show_event(
                response, replica.shard, event, self._local.map.operation_suffix
            )
            if after is not None:
                shown.more, shown.token = after.place == event.place, self._token(_between(event, after))
        if (write := times.write_of(replica.shard, first.place)) is not None:
            response.commit_us = microseconds(first.at - write.submitted)
        if replica.is_leader and (commit := times.commit_of(replica.shard, first.place)) is not None:
            response.commit_node = commit.by
        page = self._page(response, position)
        page.events = events
        return page

    def _held(self, budget: Budget) -> EventBatch | None:
        """Tentative writes; only when all that is applied has been read, so that none comes behind its own fate."""
        replica = self._audience.replica
        wanted = self._group.filter
        self._told = {
            origin: told for origin, told in self._told.items() if told > replica.machine.sequenced[origin]
        }
        response = kv_pb2.WatchResponse(state=EVENTS)
        size = 0
        writes = replica.holder.shown_after(self._told)
        budget.left_us -= len(writes)
        self._has_held = False
        for write in writes:
            is_wanted = wanted.has(write.key) and not write.adds  # (No sum is known before its place.)
            size += len(write.key) + len(write.value) if is_wanted else 0
            if is_full(len(response.events), size):
                self._has_held = True
                break
            self._told[write.origin] = write.sequence
            if is_wanted:
                row = encode_version(
                    0, 0, 0, write.hlc, 0, "", 0, None if write.change is None else write.value
                )
                event = Event(0, write.key, row, None, source_of(write), None, 0.0)
                if wanted.wants(event):
                    shown = wanted.show_event(
                        response, replica.shard, event, self._local.map.operation_suffix
                    )
                    shown.token = self._token(self.position)
                    budget.left_us -= ENCODE_US
        return self._page(response, self.position) if response.events else None

    def _shared_pages(self) -> Pages:
        """Pages are shared unless their tokens say something of this cursor alone."""
        return {} if self._told or self._scan is not None else self._audience.pages

    def _page(self, response: kv_pb2.WatchResponse, position: Position) -> EventBatch:
        replica = self._audience.replica
        served = response.served
        served.node, served.shard, served.hlc = replica.me.node, replica.shard, replica.clock()
        served.revision, served.session = complete(position), self._token(position)
        return EventBatch(response.SerializeToString(), len(response.events))

    def _token(self, position: Position) -> bytes:
        replica = self._audience.replica
        token = kv_pb2.SessionToken()
        at = token.positions.add(
            shard=replica.shard,
            revision=position >> ORDINAL_BITS,
            ordinal=(position & WHOLE) % WHOLE,
            history=replica.machine.history,
            generation=self._local.map.generation,
        )
        if self._scan is not None:
            at.synced = self._scan.known
        for origin, sequence in self._told.items():
            at.origins.add(node=origin.node, incarnation=origin.incarnation, sequence=sequence)
        return token.SerializeToString()


def _between(event: Event, following: Event) -> Position:
    """Where a watch is that was told one event, and wants nothing before the other."""
    return event.position if following.place == event.place else behind(event.place)
