"""Applies the memory budget to a node's kvwire servers (invariants 15 and 39).

A client may send one stream window of each request without asking. The rest of a larger request needs credit,
which it gets when earlier large requests have ended. Flow control cannot hold back the first windows, so a
call is rejected if too many of those are in memory. Everything else that the servers buffer counts against
one quota, above which they close connections.

Credit cannot be taken back, and an upload over a slow link holds it for long. The first window shows the
speed of the link, and slow uploads have their own pool of credit, so that they cannot block the others.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection
from functools import partial
from typing import Final, NamedTuple

import kvwire
from kvnode.api.admission import no_memory_for_request
from kvnode.errors import KvnodeError
from kvnode.limits import REQUEST_WAIT_S_MAX
from kvnode.memory_budget import MEMORY_ADVICE, MemoryBudget
from kvnode.scheduling.shared_limit import SharedLimit
from kvwire.core import limits
from kvwire.core.memory_quota import MemoryQuota

Reject = Callable[[kvwire.ServerCall, KvnodeError], None]

SAMPLE_BYTES: Final = limits.STREAM_WINDOW_BYTES // 2
SLOW_SECONDS: Final = 0.1
"""An upload is slow if its first `SAMPLE_BYTES` take longer than this, which is about 10 Mbit/s."""
WAIT_SHARE: Final = 0.5
"""The share of its remaining time that a call waits for credit. Unlike a timeout, a rejection is definite."""


class _Pool:
    """Bytes that calls hold. Their users are not known yet, so each connection is a flow."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._held = SharedLimit("bytes of requests are arriving")
        self.sizes: dict[kvwire.ServerCall, int] = {}

    def acquire(self, call: kvwire.ServerCall, size_bytes: int) -> bool:
        """Count the call if the limit is not reached yet. Its size does not matter, so no request starves."""
        if not self._held.admits(call.protocol.peer, self._limit_bytes):
            return False
        self.sizes[call] = size_bytes
        self._held.add(call.protocol.peer, size_bytes)
        return True

    def release(self, call: kvwire.ServerCall) -> None:
        """Stop counting the call, if it counts."""
        if call in self.sizes:
            self._held.release(call.protocol.peer, self.sizes.pop(call))


class _Wait(NamedTuple):
    is_slow: bool
    timer: asyncio.TimerHandle


class WireLimits:
    """The limits that all kvwire servers of one node share."""

    def __init__(self, memory: MemoryBudget) -> None:
        self._memory = memory
        self._quota: MemoryQuota | None = None
        if memory.transport_bytes < limits.BUFFERED_BYTES_MAX:
            advice = f"; read the responses, make fewer calls at once, or {MEMORY_ADVICE}"
            self._quota = MemoryQuota(memory.transport_bytes, (), advice)
        self._windows = _Pool(memory.arriving_requests_bytes)
        self._credit = _Pool(memory.request_credit_bytes)
        self._slow_credit = _Pool(memory.slow_request_credit_bytes)
        self._waiting: dict[kvwire.ServerCall, _Wait] = {}

    def apply_to(self, server: kvwire.Server, paths: Collection[str], reject: Reject) -> None:
        """Limit a server that has not started. Only requests to `paths` wait, or are passed to `reject`."""
        server.connections_max = self._memory.connections_max
        if self._quota is not None:  # Otherwise the memory budget covers the server's own quota.
            server.use_quota(self._quota)
            server.request_filter = partial(self._admit, frozenset(paths), reject)

    def _admit(self, paths: frozenset[str], reject: Reject, call: kvwire.ServerCall, size_bytes: int) -> bool:
        if call not in self._windows.sizes:
            if call.path not in paths:
                return True
            if not self._windows.acquire(call, min(size_bytes, limits.STREAM_WINDOW_BYTES)):
                reject(call, no_memory_for_request())
                return False
            call.add_done_callback(partial(self._on_done, call))
        if size_bytes <= limits.STREAM_WINDOW_BYTES:
            return True
        if size_bytes - call.missing < SAMPLE_BYTES:
            return False
        if call in self._waiting:
            is_slow = self._waiting[call].is_slow
        else:
            is_slow = call.connection.received_at - call.began > SLOW_SECONDS
        pool = self._slow_credit if is_slow else self._credit
        if pool.acquire(call, size_bytes - limits.STREAM_WINDOW_BYTES):
            self._end_wait(call)
            return True
        if call not in self._waiting:
            loop = call.server.loop
            left_s = math.inf if call.deadline is None else call.deadline - loop.time()
            wait_s = min(left_s * WAIT_SHARE, REQUEST_WAIT_S_MAX)
            timer = loop.call_later(wait_s, reject, call, no_memory_for_request())
            self._waiting[call] = _Wait(is_slow, timer)
        return False

    def _end_wait(self, call: kvwire.ServerCall) -> None:
        if call in self._waiting:
            self._waiting.pop(call).timer.cancel()

    def _on_done(self, call: kvwire.ServerCall, _: object) -> None:
        self._end_wait(call)
        self._windows.release(call)
        for pool in (self._credit, self._slow_credit):
            if call in pool.sizes:
                pool.release(call)
                for waiting in list(self._waiting):
                    waiting.replenish()
