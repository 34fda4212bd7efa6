"""Runs the gRPC streams and the background task that a client's watches and mirrors share."""

from __future__ import annotations

import copy
import logging
import math
import random
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from kvapi.v1 import kv_pb2
from kvclient._async.topology import TopologyFetcher
from kvclient._backend import async_ as _backend
from kvclient._backend.channels import RECOVERY_WATCH_OPTIONS, WATCH_OPTIONS
from kvclient._outage import Outage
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
        self._outage = Outage(router, rng, uses_tls=bool(uri.credentials.ca_certs))
        self._open: dict[_backend.WatchStream, None] = {}
        self._deferred: list[Callable[[], None]] = []
        self._task: _backend.Task | None = None
        self._wakeup = _backend.Condition(self.mutex)
        self._opening = 0
        self._is_closed = False
        self._warned_at = -math.inf

    @contextmanager
    def opening(self) -> Iterator[None]:
        """Run the background task, and try every node while a caller waits. The mutex must be held."""
        if self._is_closed:
            raise ClientClosed("the client is closed", definite=True)
        if self._task is None:
            self._task = _backend.Task(self._run, "kvclient watches")
        self._opening += 1
        try:
            self._wakeup.notify_all()
            yield
        finally:
            self._opening -= 1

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
                    wake_at = time.monotonic() + self.multiplexer.pause_s()
                    was_cut_off = self._is_cut_off()
                    await self._wakeup.wait(max(wake_at, self._outage.probe_at) if was_cut_off else wake_at)
                    if self.binding.is_gone():
                        # Greenlets survive a fork, and the child must not continue its parent's watches.
                        return
                    while self._deferred:
                        self._deferred.pop()()
                    if self._is_cut_off():
                        self._maybe_probe()
                        continue
                    if was_cut_off:
                        self.multiplexer.retry_now()
                    self.multiplexer.step()
            except BaseException:
                # Without this task a watch cannot survive a failure, so it must not appear to be alive.
                if not self.binding.is_gone():
                    self.multiplexer.close("the client's background task was cancelled")
                raise
            finally:
                self._task = None

    def _is_cut_off(self) -> bool:
        """Return True if no watch can find a node until a probe has succeeded."""
        return not (self._opening or self.multiplexer.has_streams) and self._outage.is_total

    def _maybe_probe(self) -> None:
        node = self._outage.next_probe(time.monotonic())
        if node is not None:
            self._topology.probe(node, self._on_probe_done)

    def _on_probe_done(self, node: str, error: KvError | None) -> None:
        self._outage.on_probe_done(node, error)
        if not self._outage.is_total:
            # This thread may hold the mutex already. The task then continues when the next probe is due.
            if self.mutex.acquire(timeout=STEP_S):
                self._wakeup.notify_all()
                self.mutex.release()

    def _connect(self, node: str, on_response: OnResponse, on_end: OnEnd) -> _backend.WatchStream:
        """Open a stream on a connection of its own, unless the node has just accepted no connection.

        The client's main channel to such a node keeps trying with its backoff, and a probe shows when it has
        succeeded. Watches therefore add no connection attempts during an outage, unless a caller waits for a
        new watch and no node is known to work.
        """
        health = self._router.health
        record = health.of(node)
        now = time.monotonic()
        known = record.unreachable_error
        if known is not None and self._is_cut_off():
            raise copy.copy(known)
        is_refused = now < record.unreachable_until and known is not None and known.reason == CONNECT_FAILED
        if known is not None and is_refused and not (self._opening and self._outage.is_total):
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
                if not self._outage.is_total:
                    self._topology.refresh_soon()
            with self.mutex:
                del self._open[stream]
                on_end(error)

        options = RECOVERY_WATCH_OPTIONS if self._outage.has_just_ended_at(node, now) else WATCH_OPTIONS
        channel = _backend.open_channel(node, self._uri.transport, self._uri.credentials, options)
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

        def rank(node: str) -> tuple[bool, bool, bool]:
            has_failed_to_connect = router.health.of(node).unreachable_until > 0
            return not router.health.is_usable(node, now), router.is_dead_end(node), has_failed_to_connect

        return {node: nodes[node] for node in sorted(nodes, key=rank)}

    def _on_failure(self, error: KvError) -> None:
        self._wakeup.notify_all()
        if isinstance(error, Overloaded) and time.monotonic() >= self._warned_at + WARNING_INTERVAL_S:
            self._warned_at = time.monotonic()
            logger.warning("a watch or mirror receives no changes until a node accepts it: %s", error)
        if error.reason in REFRESH_REASONS and error.reason != CONNECT_FAILED:
            self._topology.refresh_soon()
