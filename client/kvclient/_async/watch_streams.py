"""Runs the gRPC streams and the background task that a client's watches and mirrors share."""

from __future__ import annotations

import copy
import logging
import math
import random
import time
from collections.abc import Callable, Iterable

from kvapi.v1 import kv_pb2
from kvclient._async.topology import TopologyFetcher
from kvclient._backend import async_ as _backend
from kvclient._backend.channels import WATCH_OPTIONS
from kvclient._routing import REFRESH_REASONS, Router
from kvclient.errors import ClientClosed, KvError, Overloaded, Unavailable
from kvclient.uri import ClusterUri
from kvcommon.status import CONNECT_FAILED
from kvcommon.watch_client import STEP_S, OnEnd, OnResponse, ShardWatch, WatchMultiplexer

logger = logging.getLogger("kvclient")

WARNING_INTERVAL_S = 60.0


class WatchStreams:
    """Provides a `WatchMultiplexer` with streams and a timer. `mutex` guards it and all of its sinks."""

    def __init__(
        self,
        uri: ClusterUri,
        router: Router,
        topology: TopologyFetcher,
        binding: _backend.LoopBinding,
        rng: random.Random,
    ) -> None:
        self.binding = binding
        self.mutex = _backend.Mutex()
        self.multiplexer = WatchMultiplexer(
            self._connect, self._nodes_of, time.monotonic, rng, self._on_failure
        )
        self._uri = uri
        self._router = router
        self._topology = topology
        self._open: dict[_backend.WatchStream, None] = {}
        self._deferred: list[Callable[[], None]] = []
        self._task: _backend.Task | None = None
        self._wakeup = _backend.Condition(self.mutex)
        self._is_closed = False
        self._warned_at = -math.inf

    def ensure_running(self) -> None:
        """Start the background task before watches are added. The mutex must be held."""
        if self._is_closed:
            raise ClientClosed("the client is closed", definite=True)
        if self._task is None:
            self._task = _backend.Task(self._run, "kvclient watches")

    def defer(self, work: Callable[[], None]) -> None:
        """Run `work` under the mutex in the next step. This takes no lock, so a finalizer may call it."""
        self._deferred.append(work)

    def run_soon(self, work: Callable[[], None]) -> None:
        """Run `work` under the mutex now, or defer it if the mutex is busy.

        The garbage collector can close a watch's iterator on the very thread that holds the mutex.
        """
        if not self.mutex.acquire(timeout=STEP_S):
            self.defer(work)
            return
        try:
            work()
        finally:
            self.mutex.release()

    def remove(self, watches: Iterable[ShardWatch]) -> None:
        """Cancel watches, also at their nodes. The mutex must be held."""
        for watch in watches:
            self.multiplexer.remove(watch)

    async def close(self) -> None:
        """End all watches, and wait for their streams and the background task."""
        with self.mutex:
            self._is_closed = True
            self.multiplexer.close()
            self._wakeup.notify_all()
            streams = list(self._open)
            task = self._task
        for stream in streams:
            await stream.wait_closed()
        if task is not None:
            await task.ended()

    async def _run(self) -> None:
        with self.mutex:
            try:
                while not self.multiplexer.is_idle:
                    await self._wakeup.wait(time.monotonic() + self.multiplexer.pause_s())
                    if self.binding.is_gone():
                        # Greenlets survive a fork, and the child must not continue its parent's watches.
                        return
                    while self._deferred:
                        self._deferred.pop()()
                    self.multiplexer.step()
            except BaseException:
                # Without this task a watch cannot survive a failure, so it must not appear to be alive.
                if not self.binding.is_gone():
                    self.multiplexer.close("the client's background task was cancelled")
                raise
            finally:
                self._task = None

    def _connect(self, node: str, on_response: OnResponse, on_end: OnEnd) -> _backend.WatchStream:
        """Open a stream on a connection of its own, unless the node has just accepted no connection.

        The client's main channel to such a node keeps trying with its backoff, and a probe shows when it has
        succeeded. Watches therefore add no connection attempts during an outage.
        """
        health = self._router.health
        record = health.of(node)
        now = time.monotonic()
        known = record.unreachable_error
        if now < record.unreachable_until and known is not None and known.reason == CONNECT_FAILED:
            self._topology.probe_due(now)
            raise copy.copy(known)
        if self._router.may_be_foreign(node):
            self._topology.probe_due(now)
            raise copy.copy(known) or Unavailable("the node has not responded yet", definite=True, node=node)

        def responded(response: kv_pb2.WatchResponse) -> None:
            with self.mutex:
                on_response(response)

        def ended(error: KvError) -> None:
            if error.reason == CONNECT_FAILED:
                health.on_failure(node, time.monotonic())
                record.on_unreachable(time.monotonic(), error)
                self._topology.refresh_soon()
            with self.mutex:
                del self._open[stream]
                on_end(error)

        channel = _backend.open_channel(node, self._uri.transport, self._uri.credentials, WATCH_OPTIONS)
        stream = _backend.WatchStream(channel, node, responded, ended)
        self._open[stream] = None
        return stream

    def _nodes_of(self, shard: int) -> dict[str, bool]:
        """Return the nodes at which to watch a shard, the best first, with True for each replica.

        The leader learns of a change first, so it precedes the other replicas. The seed addresses follow,
        because they may be the only reachable ones. Healthy nodes precede all unhealthy ones.
        """
        router = self._router
        now = time.monotonic()
        nodes: dict[str, bool] = {}
        if router.map is not None and shard < router.map.shards:
            leader = router.map.leaders[shard]
            nodes = dict.fromkeys(sorted(router.map.replicas[shard], key=lambda node: node != leader), True)
        nodes |= {node: False for node in router.endpoints if node not in nodes}
        ranked = sorted(
            nodes, key=lambda node: (not router.health.is_usable(node, now), router.is_dead_end(node))
        )
        return {node: nodes[node] for node in ranked}

    def _on_failure(self, error: KvError) -> None:
        self._wakeup.notify_all()
        if isinstance(error, Overloaded) and time.monotonic() >= self._warned_at + WARNING_INTERVAL_S:
            self._warned_at = time.monotonic()
            logger.warning("a watch or mirror receives no changes until a node accepts it: %s", error)
        if error.reason in REFRESH_REASONS and error.reason != CONNECT_FAILED:
            self._topology.refresh_soon()
