"""Spreads large requests over the iterations of the event loop (invariant 15).

A batch or a transaction starts all its operations at once. A keyspace's request is decoded, authorized and
validated up to the ceilings, whatever its own limits. Requests beyond an iteration's share wait, because
etcd's clients do not repeat a refused write. They are not decoded until their turn, because the decoded form
takes fifty times as much memory.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from kvapi.v1 import keyspaces_pb2
from kvnode.api.methods import KEYSPACES_SERVICE, Method
from kvnode.codec.protobuf import Reader
from kvnode.errors import KvnodeError
from kvnode.routing.operation import unexpected
from kvnode.runtime.call import Call
from kvnode.runtime.next_iteration import NextIteration

SMALL_REQUEST_PARTS_MAX: Final = 1_024
"""A keyspace's request with more parts is large. A transaction without nesting has fewer by default."""
SMALL_REQUEST_FIELDS_MAX: Final = 32
"""A batch or a transaction with more top-level fields is large. Each operation or comparison is one field."""
WEIGHT_MAX: Final = 512
"""The weight of the started requests after which further ones wait for the next iteration."""
WAITING_SIZE_BYTES_MAX = 64 * 1024 * 1024
"""Above this total, only a sender without a waiting request may add one."""
COUNTED_SIZE_BYTES_MIN: Final = 512 * 1024
"""A request counts as at least this size per `WEIGHT_MAX`, which bounds the length of the queue."""


def may_be_large(method: Method, size_bytes: int) -> bool:
    """Return False if a request is certainly small. Each part or field has at least one byte."""
    if method.has_operations:
        return size_bytes > SMALL_REQUEST_FIELDS_MAX
    return size_bytes > SMALL_REQUEST_PARTS_MAX and method.service == KEYSPACES_SERVICE


def weight_of(method: Method, message: bytes) -> int:
    """Return the weight of a serialized request that may be large, in operations, or 0 if it is small."""
    reader = Reader(message, SMALL_REQUEST_PARTS_MAX)
    if method.has_operations:
        fields = reader.count_fields()
        return fields if fields > SMALL_REQUEST_FIELDS_MAX else 0
    parts = reader.measure(keyspaces_pb2.KeyspaceRequest.DESCRIPTOR)
    return WEIGHT_MAX if parts > SMALL_REQUEST_PARTS_MAX else 0


class _Waiting(NamedTuple):
    call: Call
    weight: int
    size_bytes: int
    start: Callable[[], None]


class LargeRequests:
    """The large requests that wait on one node. Their senders take turns."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._by_sender: dict[str, deque[_Waiting]] = {}
        self._size_bytes = 0
        self._next_turn = NextIteration(loop, self._start_next)
        self._started_weight = 0
        self.is_turn = False
        """True if the request that is being started is large, and so has had its turn here."""

    def may_start(self, weight: int) -> bool:
        """Return True if a request is small, or gets a turn in this iteration."""
        self.is_turn = False
        if not weight:
            return True
        if self._started_weight >= WEIGHT_MAX:
            return False
        self._begin_turn(weight)
        return True

    def add(self, sender: str, call: Call, weight: int, size_bytes: int, start: Callable[[], None]) -> bool:
        """Queue a request that may not start. Return False if there is no room for it."""
        size_bytes = max(size_bytes, COUNTED_SIZE_BYTES_MIN * weight // WEIGHT_MAX)
        if sender in self._by_sender and self._size_bytes + size_bytes > WAITING_SIZE_BYTES_MAX:
            return False
        self._size_bytes += size_bytes
        self._by_sender.setdefault(sender, deque()).append(_Waiting(call, weight, size_bytes, start))
        return True

    def _begin_turn(self, weight: int) -> None:
        self.is_turn = True
        self._started_weight += weight
        self._next_turn.schedule()

    def _start_next(self) -> None:
        self._started_weight = 0
        while self._by_sender and self._started_weight < WEIGHT_MAX:
            sender = next(iter(self._by_sender))
            queue = self._by_sender.pop(sender)
            call, weight, size_bytes, start = queue.popleft()
            self._size_bytes -= size_bytes
            if queue:
                self._by_sender[sender] = queue
            if call.is_done:
                continue
            self._begin_turn(weight)
            try:
                start()
            except Exception as error:
                call.fail(error if isinstance(error, KvnodeError) else unexpected(error))
