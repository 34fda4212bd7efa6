"""Starts one large request of a keyspace per loop iteration (invariant 15).

Whatever its limits, a keyspace's request is decoded, authorized and validated up to the ceilings. The other
large requests wait, because etcd's clients do not repeat a refused write. They are not decoded until their
turn, because the decoded form takes fifty times as much memory.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from kvapi.v1 import keyspaces_pb2
from kvnode.codec.protobuf import Reader
from kvnode.errors import KvnodeError
from kvnode.routing.operation import unexpected
from kvnode.runtime.call import Call

SMALL_REQUEST_PARTS_MAX: Final = 1_024
"""A keyspace's request with more parts is large. A transaction without nesting has fewer by default."""
WAITING_SIZE_BYTES_MAX = 64 * 1024 * 1024
"""Above this total, only a sender without a waiting request may add one."""
COUNTED_SIZE_BYTES_MIN: Final = 512 * 1024
"""A smaller request counts as this size, which bounds the length of the queue."""


class _Waiting(NamedTuple):
    call: Call
    size_bytes: int
    start: Callable[[], None]


class LargeRequests:
    """The large requests that wait on one node. Their senders take turns."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._by_sender: dict[str, deque[_Waiting]] = {}
        self._size_bytes = 0
        self.is_busy = False
        """True if a large request has had its turn in this loop iteration."""

    def may_start(self, message: bytes) -> bool:
        """Return True if a serialized `KeyspaceRequest` is small, or gets the turn of this iteration."""
        parts = Reader(message, SMALL_REQUEST_PARTS_MAX).measure(keyspaces_pb2.KeyspaceRequest.DESCRIPTOR)
        if parts <= SMALL_REQUEST_PARTS_MAX:
            return True
        if self.is_busy:
            return False
        self.is_busy = True
        self._loop.call_soon(self._start_next)
        return True

    def add(self, sender: str, call: Call, size_bytes: int, start: Callable[[], None]) -> bool:
        """Queue a request that may not start. Return False if there is no room for it."""
        size_bytes = max(size_bytes, COUNTED_SIZE_BYTES_MIN)
        if sender in self._by_sender and self._size_bytes + size_bytes > WAITING_SIZE_BYTES_MAX:
            return False
        self._size_bytes += size_bytes
        self._by_sender.setdefault(sender, deque()).append(_Waiting(call, size_bytes, start))
        return True

    def _start_next(self) -> None:
        while self._by_sender:
            sender = next(iter(self._by_sender))
            queue = self._by_sender.pop(sender)
            call, size_bytes, start = queue.popleft()
            self._size_bytes -= size_bytes
            if queue:
                self._by_sender[sender] = queue
            if call.is_done:
                continue
            self._loop.call_soon(self._start_next)
            try:
                start()
            except Exception as error:
                call.fail(error if isinstance(error, KvnodeError) else unexpected(error))
            return
        self.is_busy = False
