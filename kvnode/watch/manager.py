"""Manages a node's watches: opens their readers, schedules their streams, and evicts buffered events.

Invariant 40: watches are bounded in number and memory, and get a bounded share of each loop iteration.
"""

from __future__ import annotations

import asyncio
import contextvars
import random
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import structlog

from kvapi.v1 import kv_pb2
from kvcommon.hashing import shards_of_prefix
from kvcommon.histogram import Histogram
from kvcommon.watch_client import WatchMultiplexer
from kvnode import limits
from kvnode.errors import KvnodeError, Unavailable
from kvnode.memory_budget import MemoryBudget, fair_share
from kvnode.observability.outcomes import outcome_of
from kvnode.observability.recorder import Recorder
from kvnode.peer.transport import Transport
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.routing import session
from kvnode.routing.local_replicas import LocalReplicas
from kvnode.routing.proposer import Proposer
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.driver import Driver
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.prefetch import Prefetcher
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.response_memory import ResponseMemory, Sender
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.scheduling.scheduler import Scheduler
from kvnode.scheduling.shared_limit import SharedLimit
from kvnode.shard.event_buffer import last_complete_index
from kvnode.shard.replica import Replica
from kvnode.types import Index, NodeName, Seconds, Shard
from kvnode.watch.event_batch import Budget, EventBatch, Reader
from kvnode.watch.output import StreamOutput
from kvnode.watch.proxy import WatchProxy
from kvnode.watch.start import WatcherOpener
from kvnode.watch.stream import Stream, Subscription
from kvnode.watch.watcher import Watcher, no_replica_error
from kvnode.watch.watcher_group import WatcherGroup

logger = structlog.get_logger(__name__)

OPEN_TIMEOUT: Seconds = 2.5
"""The timeout for opening a watch.

It allows for an election, and lets the client receive the error before it considers the node dead.
"""
OPENING_MAX = 256
OPENING_PER_SHARD_MIN = 32
"""The watches that may be opening at once, since each may call the leader. The shards have equal shares."""
EVICTION_STEPS = 32
"""Events are evicted in steps of this fraction of the limit, because each eviction moves all the others."""


@dataclass(eq=False, repr=False)
class WatchManager(Subsystem):
    """Opens the watches of this node's clients, and schedules the sending of their events."""

    me: NodeName
    local: LocalReplicas
    driver: Driver
    replicas: Mapping[Shard, Replica]
    shard_map: ShardMap
    proposer: Proposer
    opener: WatcherOpener
    transport: Transport
    recorder: Recorder
    history_size_bytes_max: int
    rng: random.Random
    on_traced: Callable[[Shard, str, float, int], None]
    prefetcher: Prefetcher
    scheduler: Scheduler
    memory: MemoryBudget

    def __post_init__(self) -> None:
        self.loop = self.driver.loop
        self.clock = self.driver.times.clock
        self.streams: dict[StreamOutput[Any], None] = {}
        self.responses = ResponseMemory(self.loop, self.memory, for_watches=True)
        """The responses that the streams' clients have not read yet."""
        self.events_sent = 0
        """The total number of events and rows sent."""
        self.resyncs = 0
        """The number of times that a watch was sent a snapshot because its events were unavailable."""
        self.ended = Counter[str]()
        self.delays = Histogram()
        """The microseconds from applying an event to sending it, without delays that the client caused."""
        self._watcher_groups: dict[Shard, WatcherGroup] = {}
        self._ready: OrderedDict[StreamOutput[Any], None] = OrderedDict()
        what = "watches fit into node.memory_bytes, counting each once per shard"
        self._counts = SharedLimit(what, node=self.me)
        self._request_sizes = SharedLimit("bytes of watch requests fit into node.memory_bytes", node=self.me)
        self._is_scheduled = False
        self._splits = self.shard_map.splits
        self._subscriptions: dict[Subscription, None] = {}
        self._context = contextvars.copy_context()
        self._tasks = BackgroundTasks(self.loop, self.driver.fatal)
        self._open_slots: dict[Shard, asyncio.Semaphore] = defaultdict(
            lambda: asyncio.Semaphore(max(OPENING_PER_SHARD_MIN, OPENING_MAX // self.shard_map.shards))
        )
        self._feeds = WatchMultiplexer(self.transport.watch, self._other_replicas, self.loop.time, self.rng)

    def stream(self, user: str, connection: str, sender: Sender) -> Stream:
        """Create the stream for a `Watch` call. Raise `Unavailable` if this node is not serving."""
        stream = Stream(self, user, connection, sender)
        self.add_stream(stream.output)
        return stream

    def add_stream(self, stream: StreamOutput[Any]) -> None:
        """Register a stream until it closes. Raise `Unavailable` if this node is not serving."""
        self.proposer.check_serving()
        self.streams[stream] = None

    def end_streams(self) -> None:
        """End all streams with `Unavailable`, because this node is stopping."""
        for stream in list(self.streams):
            stream.close(Unavailable(f"{self.me} is stopping; resume the watch at another node"))
        self._feeds.close()

    def on_cluster_map(self, cluster_map: ClusterMap) -> None:
        """After a split, continue the watches in the new shards."""
        if self._splits != len(cluster_map.splits):
            self._splits = len(cluster_map.splits)
            for stream in dict.fromkeys(each.stream for each in self._subscriptions):
                stream.on_split(len(cluster_map.shards))

    async def stop(self) -> None:
        """End all streams, and cancel the watches that are still opening."""
        self.end_streams()
        await self._tasks.stop()

    # ---- subscriptions -------------------------------------------------------------------------------------

    def admit(self, request: kv_pb2.WatchRequest, flow: str) -> Sequence[Shard]:
        """Check a new watch against the limits and return its shards. Raise `Overloaded` or `Unavailable`."""
        self.proposer.check_serving()
        if request.HasField("shard"):
            shards = [request.shard]
        elif request.key:
            shards = [self.shard_map.shard_of(request.key)]
        else:
            shards = shards_of_prefix(request.prefix, self.shard_map.shards)
        self.check_limits(len(shards), request.ByteSize(), flow, is_resumed=bool(request.resume))
        return shards

    async def wait_to_parse(self, request: kv_pb2.WatchRequest, flow: str) -> None:
        """Wait for a turn in the work queue if the request has large tokens."""
        if work := session.work_of(request.session) + session.work_of(request.resume):
            await self.scheduler.reserve(flow, "session token", work)

    def check_limits(self, count: int, size_bytes: int, flow: str, *, is_resumed: bool) -> None:
        """Raise `Overloaded` unless `count` more shard watches with requests of this size fit.

        The refusal of a new watch reaches its application, but that of a resumed one only makes it stale.
        Resumed watches therefore have a reserve.
        """
        count_max = self.memory.watches_max
        size_max = self.memory.watch_requests_bytes
        if is_resumed:
            count_max = self.memory.with_resumed_watches(count_max)
            size_max = self.memory.with_resumed_watches(size_max)
        self._counts.check(flow, count_max, count)
        self._request_sizes.check(flow, size_max, size_bytes)

    @property
    def count(self) -> int:
        """The number of watches, counting each once per shard."""
        return self._counts.total

    def count_watches(self, count: int, size_bytes: int, flow: str) -> None:
        """Count shard watches against the limits. Negative numbers release them."""
        self._counts.add(flow, count)
        self._request_sizes.add(flow, size_bytes)

    def open(self, subscription: Subscription) -> None:
        """Open the subscription's reader in the background. If that fails, its watch ends with the error."""
        self.count_watches(1, subscription.size_bytes, subscription.stream.flow)
        self._subscriptions[subscription] = None
        subscription.opening = self._tasks.start(self._open(subscription), "open a watch")

    def close(self, subscription: Subscription) -> None:
        """Close the subscription's reader, and release its share of the limits."""
        self.count_watches(-1, -subscription.size_bytes, subscription.stream.flow)
        self._subscriptions.pop(subscription, None)
        if subscription.opening is not None:
            subscription.opening.cancel()
        if subscription.reader is not None:
            subscription.reader.close()
        subscription.opening = None
        subscription.reader = None

    def reopen(self, subscription: Subscription) -> bool:
        """Resume a subscription whose replica has moved to another node.

        Return False if it is already proxied, or if the client asked for a direct watch and will reconnect.
        """
        if subscription.request.direct or not isinstance(subscription.reader, Watcher):
            return False
        request = kv_pb2.WatchRequest()
        request.CopyFrom(subscription.request)
        request.resume = subscription.resume_token
        subscription.request = request
        self.close(subscription)
        self.open(subscription)
        return True

    async def _open(self, subscription: Subscription) -> None:
        request = subscription.request
        try:
            # These waits concern only one client, so they do not occupy a slot.
            await self.wait_to_parse(request, subscription.stream.flow)
            if self.shard_map.is_frozen:
                await self.opener.services.router.after_handover(self.loop.time() + OPEN_TIMEOUT / 2)
            await self.opener.wait_for_own_writes(
                request, subscription.shard, self.loop.time() + OPEN_TIMEOUT
            )
            async with self._open_slots[subscription.shard]:
                subscription.reader = await self._reader(subscription)
                subscription.opening = None
            subscription.wake()
        except KvnodeError as error:
            subscription.opening = None
            subscription.stream.end(subscription.watch_id, error)
        except Exception as error:
            subscription.opening = None
            _abort_stream(subscription.stream.output, error)

    async def _reader(self, subscription: Subscription) -> Reader:
        request = subscription.request
        group = self.watcher_group(subscription.shard)
        if group is None:
            if request.direct:
                raise no_replica_error(self.me, subscription.shard)
            return WatchProxy(
                self._feeds, request, subscription.shard, self.shard_map.shards, subscription.wake
            )
        timeline = self.recorder.begin("watch", request.consistency, None)
        stream = subscription.stream
        context = RequestContext(
            self.loop.time() + OPEN_TIMEOUT, timeline=timeline, user=stream.user, flow=stream.flow
        )
        try:
            watcher = await self.opener.open(group, request, subscription.wake, context)
        except KvnodeError as error:
            self.recorder.end(timeline, *outcome_of(error))
            raise
        self.recorder.end(timeline)
        return watcher

    def watcher_group(self, shard: Shard) -> WatcherGroup | None:
        """Return the watcher group of the shard's replica, or None. End the watches of a removed replica."""
        replica = self.replicas.get(shard)
        group = self._watcher_groups.get(shard)
        if group is not None and group.replica is not replica:
            for watcher in self._watcher_groups.pop(shard).watchers():
                watcher.end(no_replica_error(self.me, shard))
        if replica is not None and shard not in self._watcher_groups:
            self._watcher_groups[shard] = WatcherGroup(replica, self.prefetcher, self.memory)
        return self._watcher_groups.get(shard)

    def _other_replicas(self, shard: Shard) -> dict[NodeName, bool]:
        others = [name for name in self.shard_map.replicas[shard] if name != self.me]
        return dict.fromkeys(sorted(others, key=lambda name: not self.local.is_responsive(name)), True)

    # ---- scheduling ----------------------------------------------------------------------------------------

    def on_watched(self, shard: Shard) -> None:
        """Wake the watchers of a shard that may have new events."""
        if (group := self._watcher_groups.get(shard)) is not None:
            group.advance()

    def on_ready(self, stream: StreamOutput[Any]) -> None:
        """Schedule a stream that has something to send and whose client is ready for it."""
        self._ready[stream] = None
        self._schedule()

    def on_response_memory(self, stream: StreamOutput[Any]) -> None:
        """Schedule a stream that has been granted memory for its responses, ahead of all other streams.

        The grants fill the pool until their streams are served, so any stream before them would have to wait.
        """
        self.on_ready(stream)
        self._ready.move_to_end(stream, last=False)

    def _schedule(self) -> None:
        if self._ready and not self._is_scheduled:
            self._is_scheduled = True
            self.loop.call_soon(self.driver.run, self._serve_streams, context=self._context)

    def _serve_streams(self) -> None:
        budget = Budget()
        while self._ready and budget.left_us > 0:
            stream, _ = self._ready.popitem(last=False)
            try:
                stream.serve(budget)
            except Exception as error:
                _abort_stream(stream, error)
        self._is_scheduled = False
        self._schedule()

    def on_sent(self, shard: Shard, batch: EventBatch, header: kv_pb2.WatchResponse) -> None:
        """Record the delivery delay of a batch, and trace its events the first time that it is sent."""
        self.delays.record(max(0, header.waited_us - header.blocked_us))
        if not batch.was_sent:
            batch.was_sent = True
            for event in batch.events:
                if event.source.traceparent:
                    self.on_traced(shard, event.source.traceparent, event.at, header.blocked_us)

    # ---- housekeeping --------------------------------------------------------------------------------------

    def tick(self) -> None:
        """End the watches that this node can no longer serve, and evict old events."""
        self._feeds.step()
        for shard in list(self._watcher_groups):
            if (group := self.watcher_group(shard)) is not None:
                group.advance()
                group.batch_cache.clear()
                self.resyncs += group.resyncs
                group.resyncs = 0
                self._end_stale(group)
                # Scans pause while a snapshot is installed, so they need to be woken again.
                waiting = [*group.scanning, *group.paused]
                group.paused.clear()
                for watcher in waiting:
                    watcher.wake()
        if self.history_size_bytes > self.history_size_bytes_max:
            self._evict(self.history_size_bytes_max, self._evictable_index)
            self._evict(
                2 * self.history_size_bytes_max - self._evict_changed_keys(),
                lambda shard: self.driver.replicas[shard].applied,
            )

    def _end_stale(self, group: WatcherGroup) -> None:
        replica = group.replica
        staleness = group.staleness(self.loop.time()) if group.events.is_watched else 0.0
        if staleness * 1000 > limits.WATCH_STALENESS_MS_MIN:
            error = Unavailable(
                f"shard {replica.shard}: {self.me} may be {staleness:.1f} s behind its leader"
                f"{self.local.describe_unreachable(replica)}; resume the watch at another node",
                shard=replica.shard,
            )
            for watcher in group.watchers():
                if staleness > watcher.staleness_max:
                    watcher.end(error)

    @property
    def history_size_bytes(self) -> int:
        """The total size of the event buffers of all shards."""
        return sum(replica.machine.events.size_bytes for replica in self.driver.replicas.values())

    def _evictable_index(self, shard: Shard) -> Index:
        scanning = self._watcher_groups[shard].scanning if shard in self._watcher_groups else ()
        replica = self.driver.replicas[shard]
        positions = (
            watcher.position for watcher in scanning if replica.machine.events.reaches(watcher.position)
        )
        return min(map(last_complete_index, positions), default=replica.applied)

    def _evict_changed_keys(self) -> int:
        """Limit the keys of evicted events to a quarter of the history's size, and return their size."""
        lists = [replica.machine.events.evicted for replica in self.driver.replicas.values()]
        share = fair_share([keys.size_bytes for keys in lists], self.history_size_bytes_max // 4)
        for keys in lists:
            keys.evict(share)
        return sum(keys.size_bytes for keys in lists)

    def _evict(self, size_bytes_max: int, up_to: Callable[[Shard], Index]) -> None:
        """Evict events to a step below `size_bytes_max`, largest buffer first. Each shard keeps its share."""
        replicas = self.driver.replicas
        excess = self.history_size_bytes - size_bytes_max
        if excess > 0:
            step_bytes = size_bytes_max // EVICTION_STEPS
            excess += step_bytes
            for replica in sorted(replicas.values(), key=lambda replica: -replica.machine.events.size_bytes):
                events = replica.machine.events
                spare = events.size_bytes - (size_bytes_max - step_bytes) // len(replicas)
                excess -= events.evict(min(excess, spare), up_to(replica.shard))


def _abort_stream(stream: StreamOutput[Any], error: Exception) -> None:
    """End a stream after an unexpected exception. Watches only read, so the node can keep running."""
    logger.error("unexpected exception in a watch", exc_info=error)
    stream.close(KvnodeError(f"Unexpected {type(error)}: {error}"))
