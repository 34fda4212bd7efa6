"""Applies the memory budget to a node's kvwire servers (invariants 15 and 21).

A client may send one stream window of each request without asking. The rest of a larger request needs credit,
which it gets when earlier large requests have ended. Flow control cannot hold back the first windows, so a
call is rejected if too many of those are in memory. Everything else that the servers buffer counts against
one quota, above which they close connections.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection
from functools import partial

import kvwire
from kvnode.api.admission import no_memory_for_request
from kvnode.errors import KvnodeError
from kvnode.memory_budget import MEMORY_ADVICE, MemoryBudget
from kvwire.core import limits
from kvwire.core.memory_quota import MemoryQuota

Reject = Callable[[kvwire.ServerCall, KvnodeError], None]


class _Pool:
    """Bytes that calls hold. Above the limit, a connection that holds nothing may use half as much again."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._total_bytes = 0
        self._calls_by_connection = Counter[object]()
        self.sizes: dict[kvwire.ServerCall, int] = {}

    def acquire(self, call: kvwire.ServerCall, size_bytes: int) -> bool:
        """Count the call if the limit is not reached yet. Its size does not matter, so no request starves."""
        reserve_bytes = 0 if call.connection in self._calls_by_connection else self._limit_bytes // 2
        if self._total_bytes >= self._limit_bytes + reserve_bytes:
            return False
        self.sizes[call] = size_bytes
        self._total_bytes += size_bytes
        self._calls_by_connection[call.connection] += 1
        return True

    def release(self, call: kvwire.ServerCall) -> None:
        """Stop counting the call, if it counts."""
        if call in self.sizes:
            self._total_bytes -= self.sizes.pop(call)
            self._calls_by_connection[call.connection] -= 1
            if not self._calls_by_connection[call.connection]:
                del self._calls_by_connection[call.connection]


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
        self._waiting: dict[kvwire.ServerCall, None] = {}

    def apply_to(self, server: kvwire.Server, paths: Collection[str], reject: Reject) -> None:
        """Limit a server that has not started. Only requests to `paths` wait, or are passed to `reject`."""
        server.connections_max = self._memory.connections_max
        if self._quota is not None:  # Otherwise the budget has room for the server's own quota.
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
        if self._credit.acquire(call, size_bytes - limits.STREAM_WINDOW_BYTES):
            self._waiting.pop(call, None)
            return True
        self._waiting[call] = None
        return False

    def _on_done(self, call: kvwire.ServerCall, _: object) -> None:
        self._waiting.pop(call, None)
        self._windows.release(call)
        if call in self._credit.sizes:
            self._credit.release(call)
            for waiting in list(self._waiting):
                waiting.replenish()
