"""All watches of a node: who feeds each, whose turn it is, and how much history is kept.

Invariant 21: watches are bounded in number and memory, and get a bounded share of each turn of the event loop.
"""

from __future__ import annotations

import asyncio
import contextvars
import random
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Sequence

import structlog

from kvapi.v1 import kv_pb2
from kvcommon.hashing import shards_of_prefix
from kvcommon.histogram import Histogram
from kvcommon.watch_client import WatchMultiplexer
from kvnode import limits
from kvnode.errors import KvnodeError, Unavailable
from kvnode.observability.outcomes import outcome_of
from kvnode.observability.recorder import Recorder
from kvnode.peer.transport import Transport
from kvnode.routing.router import Router
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.shard.event_buffer import complete
from kvnode.types import Index, NodeName, Seconds, Shard
from kvnode.watch.event_batch import Budget, EventBatch, Reader
from kvnode.watch.proxy import WatchProxy
from kvnode.watch.start import open_cursor
from kvnode.watch.stream import Stream, Subscription
from kvnode.watch.watcher import Watcher, not_here
from kvnode.watch.watcher_group import WatcherGroup

logger = structlog.get_logger(__name__)

OPEN_WITHIN: Seconds = 2.5
"""An election fits in, and the caller hears why it failed before it takes the silence for a dead node."""
OPENING_PER_SHARD_MAX = 32
"""Watches that ask a shard's leader at once; the others wait for them."""


class WatchManager(Subsystem):
    """Opens the watches of this node's clients, and schedules the sending of their events."""

    def __init__(
        self,
        router: Router,
        transport: Transport,
        recorder: Recorder,
        history_size_bytes: int,
        rng: random.Random,
        on_traced: Callable[[Shard, str, float, int], None],
    ) -> None:
        self._router = router
        self._local = router.local
        self._driver = router.local.driver
        self._recorder = recorder
        self.loop = self._driver.loop
        self.clock = self._driver.times.clock
        self.history_size_bytes_max = history_size_bytes
        self.streams: dict[Stream, None] = {}
        self.count = self.events_sent = self.resyncs = 0
        """Subscriptions now; events and rows ever sent; how often a watch got the rows for want of history."""
        self.ended = Counter[str]()
        self.delays = Histogram()
        """From apply to sending, without what callers are to blame for."""
        self._on_traced = on_traced
        self._audiences: dict[Shard, WatcherGroup] = {}
        self._ready: OrderedDict[Stream, None] = OrderedDict()
        self._requests_size_bytes = 0
        self._count_by_user = Counter[str]()
        self._is_scheduled = False
        self._context = contextvars.copy_context()
        self._tasks = BackgroundTasks(self.loop, self._driver.fatal)
        self._gates: dict[Shard, asyncio.Semaphore] = defaultdict(
            lambda: asyncio.Semaphore(OPENING_PER_SHARD_MAX)
        )
        self._feeds = WatchMultiplexer(transport.watch, self._other_replicas, self.loop.time, rng)

    def stream(self, user: str = "") -> Stream:
        """For a call. Raises `Unavailable`."""
        self._local.intake.check_serving()
        stream = Stream(self, user)
        self.streams[stream] = None
        return stream

    def end_streams(self) -> None:
        """This node stops."""
        for stream in list(self.streams):
            stream.close(Unavailable(f"{self._router.me} is stopping; resume the watch at another node"))
        self._feeds.close()

    async def stop(self) -> None:
        """The same, and waits for its tasks."""
        self.end_streams()
        await self._tasks.stop()

    # ---- who feeds a watch ------------------------------------------------------------------------------------------

    def admit(self, request: kv_pb2.WatchRequest, user: str) -> Sequence[Shard]:
        """The shards of a watch. Raises `Overloaded`, `Unavailable`."""
        self._local.intake.check_serving()
        shard_map = self._router.map
        if request.HasField("shard"):
            shards = [request.shard]
        else:
            shards = (
                [shard_map.shard_of(request.key)]
                if request.key
                else shards_of_prefix(request.prefix, shard_map.shards)
            )
        count_max = limits.WATCHES_MAX
        size_max = limits.WATCH_REQUESTS_SIZE_BYTES_MAX
        if user and self._count_by_user[user] < limits.WATCHES_RESERVED_PER_USER:
            count_max += count_max // 10
            size_max += size_max // 10
        limits.admit(self.count + len(shards), count_max, "watches of shards run", node=self._router.me)
        size = self._requests_size_bytes + request.ByteSize()
        limits.admit(size, size_max, "bytes are in the requests of watches", node=self._router.me)
        return shards

    def open(self, part: Subscription) -> None:
        """Finds it a reader, or ends its watch."""
        self.count += 1
        self._count_by_user[part.stream.user] += 1
        self._requests_size_bytes += part.size_bytes
        part.opening = self._tasks.start(self._open(part), "open a watch")

    def close(self, part: Subscription) -> None:
        """The reverse."""
        self.count -= 1
        self._count_by_user[part.stream.user] -= 1
        self._requests_size_bytes -= part.size_bytes
        if part.opening is not None:
            part.opening.cancel()
        if part.reader is not None:
            part.reader.close()
        part.opening = part.reader = None

    def reopen(self, part: Subscription) -> bool:
        """Its shard has moved away: it goes on from another node, unless its caller would rather go there itself."""
        if part.request.direct or not isinstance(part.reader, Watcher):
            return False
        request = kv_pb2.WatchRequest()
        request.CopyFrom(part.request)
        request.resume = part.reader.token or request.resume
        part.request = request
        self.close(part)
        self.open(part)
        return True

    async def _open(self, part: Subscription) -> None:
        try:
            async with self._gates[part.shard]:
                part.reader = await self._reader(part)
                part.opening = None
            part.wake()
        except KvnodeError as error:
            part.opening = None
            part.stream.end(part.number, error)
        except Exception as error:
            part.opening = None
            _give_up(part.stream, error)

    async def _reader(self, part: Subscription) -> Reader:
        audience = self._audience(part.shard)
        request = part.request
        if audience is None:
            if request.direct:
                raise not_here(self._router.me, part.shard)
            return WatchProxy(self._feeds, request, part.shard, part.wake)
        timeline = self._recorder.begin("watch", request.consistency, None)
        context = RequestContext(self.loop.time() + OPEN_WITHIN, timeline=timeline, user=part.stream.user)
        try:
            cursor = await open_cursor(self._router, audience, request, part.wake, context)
        except KvnodeError as error:
            self._recorder.end(timeline, *outcome_of(error))
            raise
        self._recorder.end(timeline)
        return cursor

    def _audience(self, shard: Shard) -> WatcherGroup | None:
        """Of the replica that serves the shard here now. That of one which was given up is sent away."""
        replica = self._local.replicas.get(shard)
        audience = self._audiences.get(shard)
        if audience is not None and audience.replica is not replica:
            for cursor in self._audiences.pop(shard).cursors():
                cursor.end(not_here(self._router.me, shard))
        if replica is not None and shard not in self._audiences:
            self._audiences[shard] = WatcherGroup(replica)
        return self._audiences.get(shard)

    def _other_replicas(self, shard: Shard) -> dict[NodeName, bool]:
        others = [name for name in self._router.map.replicas[shard] if name != self._router.me]
        return dict.fromkeys(sorted(others, key=lambda name: not self._local.answers(name)), True)

    # ---- turns ------------------------------------------------------------------------------------------------------

    def on_watched(self, shard: Shard) -> None:
        """Wake the watchers of a shard that may have new events."""
        if (audience := self._audiences.get(shard)) is not None:
            audience.advance()

    def on_ready(self, stream: Stream) -> None:
        """It has something to send, and its caller takes it."""
        self._ready[stream] = None
        self._schedule()

    def _schedule(self) -> None:
        if self._ready and not self._is_scheduled:
            self._is_scheduled = True
            self.loop.call_soon(self._driver.run, self._turn, context=self._context)

    def _turn(self) -> None:
        budget = Budget()
        while self._ready and budget.left_us > 0:
            stream, _ = self._ready.popitem(last=False)
            try:
                stream.take_turn(budget)
            except Exception as error:
                _give_up(stream, error)
        self._is_scheduled = False
        self._schedule()

    def on_sent(self, shard: Shard, page: EventBatch, head: kv_pb2.WatchResponse) -> None:
        """A page of events leaves."""
        self.delays.record(max(0, head.waited_us - head.blocked_us))
        if not page.was_sent:
            page.was_sent = True
            for event in page.events:
                if event.source.traceparent:
                    self._on_traced(shard, event.source.traceparent, event.at, head.blocked_us)

    # ---- housekeeping -----------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Ends the watches that this node can serve no more, and forgets history."""
        self._feeds.step()
        for shard in list(self._audiences):
            if (audience := self._audience(shard)) is not None:
                audience.advance()
                audience.pages.clear()
                self.resyncs = self.resyncs + audience.resyncs
                audience.resyncs = 0
                self._end_stale(audience)
                for cursor in audience.scanning:  # (They wait while a snapshot is installed.)
                    cursor.wake()
        self._forget(self.history_size_bytes_max, self._not_needed)
        self._forget(2 * self.history_size_bytes_max, lambda shard: self._driver.replicas[shard].applied)

    def _end_stale(self, audience: WatcherGroup) -> None:
        replica = audience.replica
        staleness = audience.staleness(self.loop.time()) if audience.events.is_watched else 0.0
        if staleness * 1000 > limits.WATCH_STALENESS_MS_MIN:
            error = Unavailable(
                f"shard {replica.shard}: {self._router.me} may be {staleness:.1f} s behind its leader"
                f"{self._local.who_is_silent(replica)}; resume the watch at another node",
                shard=replica.shard,
            )
            for cursor in audience.cursors():
                if staleness > cursor.staleness_max:
                    cursor.end(error)

    @property
    def history_size_bytes(self) -> int:
        """Of all shards."""
        return sum(replica.machine.events.size_bytes for replica in self._driver.replicas.values())

    def _not_needed(self, shard: Shard) -> Index:
        scanning = self._audiences[shard].scanning if shard in self._audiences else ()
        replica = self._driver.replicas[shard]
        positions = (
            cursor.position for cursor in scanning if replica.machine.events.reaches(cursor.position)
        )
        return min(map(complete, positions), default=replica.applied)

    def _forget(self, size_bytes_max: int, up_to: Callable[[Shard], Index]) -> None:
        """The shard that has most gives first, and none of its equal share."""
        replicas = self._driver.replicas
        excess = self.history_size_bytes - size_bytes_max
        if excess > 0:
            for replica in sorted(replicas.values(), key=lambda replica: -replica.machine.events.size_bytes):
                events = replica.machine.events
                spare = events.size_bytes - size_bytes_max // len(replicas)
                excess -= events.forget(min(excess, spare), up_to(replica.shard))


def _give_up(stream: Stream, error: Exception) -> None:
    """Watches only read: a defect that one caller's request brings out ends its stream, and not the node."""
    logger.error("unexpected exception in a watch", exc_info=error)
    stream.close(KvnodeError(f"Unexpected {type(error)}: {error}"))
