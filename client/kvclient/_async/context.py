"""The state that a client shares with its sessions, leases, locks and watches, and its handling of forks.

Invariants:
- A client stays on the event loop on which it was first used, because connections cannot move.
- A forked child neither uses nor finalizes the connections, queues, leases and watches that it inherits.
"""

from __future__ import annotations

import math
import random
import sys
import time
import warnings
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from kvclient._async.executor import Executor
from kvclient._async.keepalive import LeaseKeepAlive
from kvclient._async.pool import ConnectionPool
from kvclient._async.watch_streams import WatchStreams
from kvclient._backend import async_ as _backend
from kvclient._backend.channels import process_lock
from kvclient._metrics import DurationMetric
from kvclient._requests import Call, timeout_seconds, unite_kinds
from kvclient._routing import Router
from kvclient._session import ClientSeen
from kvclient._tracing import Tracing
from kvclient.errors import KvError
from kvclient.types import Duration
from kvclient.uri import ClusterUri

_inherited: list[dict[str, Any]] = []
"""The state of clients inherited by a fork. Finalizing it could close sockets that the parent uses."""


class ClientContext:
    """Holds a client's settings and its components for the current process."""

    def __init__(
        self, uri: ClusterUri, tracing: Tracing, durations: DurationMetric, rng: random.Random
    ) -> None:
        self.uri = uri
        self.rng = rng
        self.router = Router(uri.endpoints, rng)
        self.is_closed = False
        self._tracing = tracing
        self._durations = durations
        self.seen = ClientSeen(_backend.Mutex())
        self._reset()

    def _reset(self) -> None:
        """Create the state that belongs to one process."""
        binding = _backend.LoopBinding()
        self.mutex = _backend.Mutex()
        """Guards the local state of the client's lock objects."""
        self.timers = _backend.TimerWheel()
        self.executor = Executor(self.uri, self.router, self.seen, self._tracing, self._durations, self.rng)
        self.streams = WatchStreams(self.uri, self.router, self.executor.topology, binding, self.rng)
        new_pool = partial(ConnectionPool, self.uri, self.router.health)
        self.keepalive = LeaseKeepAlive(self.uri, binding, new_pool, self.rng)
        # This comes last, because other threads use the new state as soon as they see it.
        self.binding = binding

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        # At the interpreter's exit, a module's globals may be gone already, unlike a default argument.
        if is_finalizing() or not hasattr(self, "binding"):
            return
        if self.binding.is_inherited():
            _inherited.append(dict(vars(self)))
        elif (self.executor.pool.connections or self.executor.pool.retired) and not self.binding.is_gone():
            self.executor.topology.stop()
            message = (
                f"a client of {', '.join(self.uri.endpoints)} was not closed: use `with`, or call close()"
            )
            warnings.warn(message, ResourceWarning, source=self, stacklevel=1)
            pools = (self.executor.pool, self.keepalive.pool)
            channels = [
                connection.channel
                for pool in pools
                for connection in (*pool.connections.values(), *pool.retired)
            ]
            _backend.abandon(self.binding, channels)

    def enter_process(self) -> None:
        """Replace the inherited state if this process is a forked child. The cluster map is kept."""
        if self.binding.is_inherited() and not self.is_closed:
            with process_lock():
                if self.binding.is_inherited():
                    _inherited.append(dict(vars(self)))
                    # All children would otherwise choose the same transaction ids and backoffs.
                    self.rng.seed()
                    self.seen = ClientSeen(_backend.Mutex(), self.seen)
                    self._reset()

    def until(self, timeout: Duration | None) -> float:
        """Prepare for an operation and return its monotonic deadline, which is infinite without a `timeout`.

        Call this before reading `executor`, which it replaces in a forked child. It raises `InvalidArgument`
        for an invalid timeout and on the wrong event loop.
        """
        self.enter_process()
        self.binding.check()
        return math.inf if timeout is None else time.monotonic() + timeout_seconds(timeout)

    def deadline(self, timeout: Duration | None) -> float:
        """Work like `until`, but apply the client's default timeout from now on if `timeout` is None."""
        until = self.until(timeout)
        return time.monotonic() + self.uri.timeout if until == math.inf else until

    def execute(self, call: Call, timeout: Duration | None) -> Awaitable[Any]:
        """Execute one operation and return its response message."""
        until = self.until(timeout)
        return self.executor.execute(call, until)

    def execute_unqueued(self, call: Call, timeout: float | None, pool: ConnectionPool) -> Awaitable[Any]:
        """Execute one operation on `pool`, without waiting behind the application's operations."""
        deadline = self.deadline(timeout)
        return self.executor.execute_unqueued(call, deadline, pool)

    async def execute_many(self, calls: list[Call], timeout: Duration | None) -> list[Any | KvError]:
        """Execute operations in chunks that fit the concurrency limit. Return each response or error."""
        until = self.until(timeout)
        results: list[Any | KvError] = []
        kind = unite_kinds(calls)
        while len(results) < len(calls):
            chunk = calls[len(results) : len(results) + self.executor.limiter.size_max(kind)]
            results += await self.executor.execute_batch(chunk, until)
        return results

    async def close(self) -> None:
        """End the watches, close the connections and revoke the leases."""
        self.enter_process()
        is_gone = self.binding.is_gone()
        if not is_gone:
            self.binding.check()
        self.is_closed = True
        self.executor.topology.stop()
        if is_gone:
            self.executor.pool.detach()
        else:
            await _backend.run_to_completion(self._close)

    async def _close(self) -> None:
        await self.streams.close()
        await self.executor.pool.close()
        await self.keepalive.close()
