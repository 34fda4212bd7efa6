"""Fetches the cluster map from the nodes, and probes nodes that have failed.

Invariant: at most one refresh runs at a time, and no operation waits for it. Operations wait only for the
client's first map, and for one that replaces a map with a wrong number of shards.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from kvapi.v1 import cluster_pb2
from kvclient._async.pool import ConnectionPool
from kvclient._backend import async_ as _backend
from kvclient._discovery import SeedDiscovery
from kvclient._request_ids import RequestIds
from kvclient._routing import Router
from kvclient._tracing import OperationSpan
from kvclient.errors import ClientClosed, KvError, Unavailable, Unsupported
from kvcommon.status import CONNECT_FAILED, CONNECTION_LOST, REFUSAL_S_MAX

NO_RESPONSE_REASONS = (CONNECT_FAILED, CONNECTION_LOST, "DEADLINE_EXCEEDED")
REFRESH_S_MIN = 0.05
"""The minimum interval between two refreshes."""
FETCH_TIMEOUT_S = 1.0
"""The time that a node gets to return its map. It covers three intercontinental round trips."""
REFRESH_NODES_MAX = 3
"""The number of nodes that one refresh tries. If all fail, the next failed operation starts a new refresh."""


class TopologyFetcher:
    """Keeps a router's cluster map and node health up to date."""

    def __init__(self, router: Router, pool: ConnectionPool, request_ids: RequestIds) -> None:
        self._router = router
        self._pool = pool
        self._request_ids = request_ids
        self._mutex = _backend.Mutex()
        self._timers = _backend.TimerWheel()
        self._discovery = SeedDiscovery(router.endpoints, 2 * FETCH_TIMEOUT_S)
        self._waiters: dict[_backend.Future, None] = {}
        """The callers that wait for the first map."""
        self._refreshed_at = 0.0
        self._refreshing_until = 0.0
        self._is_stopped = False
        self.wrong_map: object = None
        """A map that has placed a key in another shard than the cluster does."""

    def stop(self) -> None:
        """Start no more refreshes. This method takes no lock, so a finalizer may call it."""
        self._is_stopped = True

    async def wait_for_map(
        self,
        deadline: float,
        span: OperationSpan | None = None,
        *,
        retry: bool = True,
        fail_fast: bool = False,
    ) -> None:
        """Wait for the first map until `deadline`.

        Without `retry`, fail when every seed has failed once during this call. A timeout counts as such a
        failure only with `fail_fast`. With both options, fail as soon as all seeds are known to be
        unreachable, and let the search continue in the background.
        """
        if span is not None:
            span.start_discovery()
        discovery = self._discovery
        rounds = discovery.rounds
        began = time.monotonic()
        while self._router.map is None:
            now = time.monotonic()
            is_exhausted = (
                not retry and discovery.rounds > rounds and (fail_fast or now - began < REFUSAL_S_MAX)
            )
            if discovery.permanent_error is not None or now >= deadline or is_exhausted:
                raise discovery.failure()
            waiter = _backend.Future(self._timers)
            with self._mutex:
                node = discovery.next(now)
                self._waiters[waiter] = None
                wake_at = discovery.next_at()
            if node is not None:
                self._fetch(node, self._on_seed_done)
            try:
                if retry and fail_fast and self._router.are_all_unreachable(now):
                    raise discovery.failure()
                await waiter.wait(min(deadline, wake_at))
            finally:
                with self._mutex:
                    self._waiters.pop(waiter, None)

    async def replace_wrong_map(self, deadline: float) -> None:
        """Fetch the map from one node. If that fails, the next misplaced key causes another attempt."""
        now = time.monotonic()
        fetched = _backend.Future(self._timers)
        self._fetch(self._router.nearest(now, None), lambda node, error: fetched.set())
        await fetched.wait(now + min(FETCH_TIMEOUT_S, (deadline - now) / 2))
        self.wrong_map = None

    async def count_shards(self, deadline: float) -> int:
        """Return the number of shards. Raise `Unsupported` if the client cannot compute a key's shard."""
        await self.wait_for_map(deadline)
        if self._router.map is None or not self._router.map.shards:
            raise Unsupported(
                "the cluster uses a key hash that this client does not know; upgrade the client"
            )
        return self._router.map.shards

    def refresh_soon(self) -> None:
        """Start to fetch a newer map in the background."""
        now = time.monotonic()
        with self._mutex:
            if self._is_stopped or now < self._refreshing_until or now - self._refreshed_at < REFRESH_S_MIN:
                return
            # The refresh expires by itself, because a signal handler may interrupt this thread right here.
            self._refreshing_until = now + REFRESH_NODES_MAX * (FETCH_TIMEOUT_S + 0.1)
        self._refresh(1, None)

    def probe_due(self, now: float) -> None:
        """Check in the background whether the failed nodes whose backoff has passed respond again."""
        for node in self._router.health.take_due(now, FETCH_TIMEOUT_S):
            self._fetch(node, lambda node, error: None)

    def probe(self, node: str, on_done: Callable[[str, KvError | None], None]) -> None:
        """Check in the background whether a node responds, and then call `on_done(node, error)`."""
        self._fetch(node, on_done)

    def _on_seed_done(self, node: str, error: KvError | None) -> None:
        with self._mutex:
            if error is not None:
                self._discovery.on_failure(node, error, time.monotonic())
            waiters = self._waiters
            self._waiters = {}
        for waiter in waiters:
            waiter.set()

    def _refresh(self, attempt: int, avoid: str | None) -> None:
        """Fetch the map from one node after another. A failure is harmless: an old map costs one more hop."""

        def on_done(node: str, error: KvError | None) -> None:
            if error is None or attempt == REFRESH_NODES_MAX or self._is_stopped:
                self._refreshed_at = time.monotonic()
                self._refreshing_until = 0.0
            else:
                self._refresh(attempt + 1, node)

        self._fetch(self._router.nearest(time.monotonic(), avoid), on_done)

    def _fetch(self, node: str, on_done: Callable[[str, KvError | None], None]) -> None:
        """Fetch a node's map in the background, update the router, and then call `on_done(node, error)`.

        A map that is older than the router's counts as an error.
        """

        def on_topology(topology: cluster_pb2.TopologyResponse | None, error: KvError | None) -> None:
            now = time.monotonic()
            if topology is not None and not self._router.accept_source(node, topology):
                self._router.health.on_probe_failed(node, now)
                error = Unavailable("the address belongs to another cluster", definite=True, node=node)
                self._router.health.of(node).on_unreachable(now, error)
            elif topology is not None:
                self._router.health.of(node).on_probe_succeeded()
                self._request_ids.on_clock(topology.hlc)
                if not self._router.load(topology, now):
                    error = Unavailable(
                        "the node's cluster map is missing or outdated", definite=True, node=node
                    )
            elif error is not None and not isinstance(error, ClientClosed):
                self._router.health.on_probe_failed(node, now)
                if error.reason in NO_RESPONSE_REASONS:
                    self._router.health.of(node).on_unreachable(now, error)
            on_done(node, error)

        try:
            self._pool.get(node).fetch_topology(FETCH_TIMEOUT_S, on_topology)
        except ClientClosed as closed:
            on_done(node, closed)
