"""Samples the keys that requests use and contend for, while a client has recently asked for the result.

Accesses and failed comparisons count on the node that a client has called, so that a forwarded request counts
once. Lock waits and conflicts count on the node where they happen. Contention has a sample of its own,
because it is usually too rare to appear among the accesses. `api.activity` evaluates the samples.
Contended keys are also counted while sampling is off, for the history.

Invariant 27: the accesses of a request do not depend on its outcome. A failed transaction may have failed
because of any of its keys, so its events record the prefix that all these keys share.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from typing import Final

from kvcommon.key_text import abbreviate
from kvcommon.keyspaces import prefix_of
from kvnode import rules
from kvnode.codec.messages import (
    BatchOperation,
    BatchRequest,
    Compare,
    DeletePrefixRequest,
    DeleteRequest,
    EtcdCompare,
    EtcdDeleteRangeRequest,
    EtcdPutRequest,
    EtcdRangeRequest,
    EtcdTxnRequest,
    GetRequest,
    IncrementRequest,
    KeyspaceRequest,
    PutRequest,
    RangeRequest,
    TxnRequest,
)
from kvnode.codec.protobuf import UNLIMITED, AnyMessage, Message, Reader
from kvnode.errors import CompareFailed, KvnodeError
from kvnode.observability.key_sample import Event, KeySample
from kvnode.observability.tally import Tally
from kvnode.protocol.two_phase_commit.locks import Interval
from kvnode.shard.keyspace.requests import bounds_of

READ: Final = 0
WRITE: Final = 1
LOCK_WAIT: Final = 2
CONFLICT: Final = 3
FAILED_COMPARE: Final = 4
"""The kinds of events."""
SAMPLED_FOR_S: Final = 60
"""The number of seconds for which sampling continues after the last call of `keep_sampling`."""

Target = tuple[bytes, bool]
"""A key, or a prefix if the flag is set."""


class Activity:
    """The samples of one node."""

    def __init__(self, loop: asyncio.AbstractEventLoop, rng: random.Random) -> None:
        self._loop = loop
        self._rng = rng
        self._seconds_left = 0
        self.is_on = False
        self.contended_keys = Tally()
        self.accesses = KeySample(rng, 0.0)
        self.contention = KeySample(rng, 0.0)

    def keep_sampling(self) -> None:
        """Start to sample if necessary, and continue for `SAMPLED_FOR_S` seconds."""
        self._seconds_left = SAMPLED_FOR_S
        if not self.is_on:
            self.is_on = True
            self._clear()
            self._loop.call_later(1.0, self._on_second)

    def _on_second(self) -> None:
        self._seconds_left -= 1
        if not self._seconds_left:
            self.is_on = False
            self._clear()
            return
        now = self._loop.time()
        self.accesses.begin_second(now)
        self.contention.begin_second(now)
        self._loop.call_later(1.0, self._on_second)

    def _clear(self) -> None:
        now = self._loop.time()
        self.accesses = KeySample(self._rng, now)
        self.contention = KeySample(self._rng, now)

    # ---- accesses ------------------------------------------------------------------------------------------

    def on_request(self, request: AnyMessage, user: str) -> None:
        """Count the keys of a client's request, which is authorized but not validated yet.

        A transaction counts its comparisons as reads, and the operations of both branches.
        """
        if not self.is_on:
            return
        if isinstance(request, BatchRequest):
            self._count_operations(request.operations, user)
        elif isinstance(request, TxnRequest):
            for compare in request.compare:
                if self.accesses.is_due():
                    self._add_access(compare, "", user)
            self._count_operations(request.then, user)
            self._count_operations(request.otherwise, user)
        elif isinstance(request, KeyspaceRequest):
            if request.txn is not None:
                self._count_etcd_txn(request.txn, request.keyspace, user)
            elif self.accesses.is_due():
                self._add_access(request.put or request.range or request.delete_range, request.keyspace, user)
        elif self.accesses.is_due():
            self._add_access(request, "", user)

    def _count_operations(self, operations: list[BatchOperation], user: str) -> None:
        accesses = self.accesses
        for operation in operations:
            if accesses.is_due():
                self._add_access(_request_of(operation), "", user)

    def _count_etcd_txn(self, txn: EtcdTxnRequest, keyspace: str, user: str) -> None:
        for compare in txn.compare:
            if self.accesses.is_due():
                self._add_access(compare, keyspace, user)
        for item in txn.success + txn.failure:
            if item.request_txn is not None:
                self._count_etcd_txn(item.request_txn, keyspace, user)
            elif self.accesses.is_due():
                request = item.request_put or item.request_range or item.request_delete_range
                self._add_access(request, keyspace, user)

    def _add_access(self, request: AnyMessage | None, keyspace: str, user: str) -> None:
        target = _target_of(request, keyspace)
        if target is not None:
            key, is_prefix = target
            is_read = isinstance(request, (GetRequest, RangeRequest, Compare, EtcdRangeRequest, EtcdCompare))
            self.accesses.add(Event(READ if is_read else WRITE, key, is_prefix, user, len(key)))

    # ---- contention ----------------------------------------------------------------------------------------

    def on_response(self, request: AnyMessage, response: bytes, user: str) -> None:
        """Count a failed comparison for each compared key of a transaction that has not succeeded."""
        if isinstance(request, TxnRequest):
            if not _has_succeeded(response):
                self._count_together(FAILED_COMPARE, _conditions_of(request), "", user)
        elif isinstance(request, KeyspaceRequest) and request.txn is not None:
            if not _has_succeeded_in_keyspace(response):
                self._count_together(FAILED_COMPARE, request.txn.compare, request.keyspace, user)

    def on_error(self, request: AnyMessage | None, error: KvnodeError, user: str) -> None:
        """Count a failed comparison if that is why a client's put or delete has failed."""
        if error.reason == CompareFailed.reason:
            self._count_together(FAILED_COMPARE, [request], "", user)

    def on_abort(self, txn: TxnRequest, user: str | None) -> None:
        """Count a conflict for each key of a transaction whose attempt another transaction has aborted."""
        requests: list[Message | None] = [_request_of(operation) for operation in txn.then + txn.otherwise]
        requests.extend(txn.compare)
        self._count_together(CONFLICT, requests, "", user)

    def on_conflict(self, key: bytes, user: str | None) -> None:
        """Count a read that was rejected because another transaction has reserved its key."""
        if self._is_contention_due(key, False):
            self.contention.add(Event(CONFLICT, key, False, user, len(key)))

    def on_lock_wait(self, keys: bytes | Interval, user: str | None) -> None:
        """Count a wait for a lock or a reservation."""
        key = keys if isinstance(keys, bytes) else covering_prefix(keys.start, keys.end or b"")
        is_prefix = not isinstance(keys, bytes)
        if self._is_contention_due(key, is_prefix):
            self.contention.add(Event(LOCK_WAIT, key, is_prefix, user, len(key)))

    def _is_contention_due(self, key: bytes, is_prefix: bool) -> bool:
        """Count a contended key, and return True if the sample takes this event."""
        if not is_prefix:  # A range may meet another key each time.
            self.count_contention(key)
        return self.is_on and self.contention.is_due()

    def count_contention(self, key: bytes) -> None:
        """Count a wait or a failed attempt on a key for the history."""
        self.contended_keys.add(abbreviate(key).decode(errors="backslashreplace"), 1)

    def _count_together(
        self, kind: int, requests: Sequence[AnyMessage | None], keyspace: str, user: str | None
    ) -> None:
        """Count one event for each distinct key of the requests, any of which may have caused it."""
        targets: dict[Target, None] = {}
        for request in requests:
            target = _target_of(request, keyspace)
            if target is not None:
                targets[target] = None
        shared_size = -1
        for key, is_prefix in targets:
            if self._is_contention_due(key, is_prefix):
                if shared_size < 0:
                    keys = [other for other, _ in targets]
                    shared_size = _shared_size(min(keys), max(keys))
                self.contention.add(Event(kind, key, is_prefix, user, shared_size))


def _request_of(operation: BatchOperation) -> Message | None:
    return operation.put or operation.get or operation.delete or operation.increment or operation.range


def _conditions_of(txn: TxnRequest) -> list[Message]:
    """Return the comparisons of a transaction, and the increments whose bounds act as comparisons."""
    conditions: list[Message] = list(txn.compare)
    for operation in txn.then:
        increment = operation.increment
        if increment is not None and (increment.min is not None or increment.max is not None):
            conditions.append(increment)
    return conditions


def _target_of(request: AnyMessage | None, keyspace: str) -> Target | None:
    """Return the native key or prefix of an operation or a comparison, or None if it has none."""
    if isinstance(request, (PutRequest, GetRequest, DeleteRequest, IncrementRequest, Compare)):
        return request.key or request.key_text.encode(), False
    if isinstance(request, DeletePrefixRequest):
        return request.prefix or request.prefix_text.encode(), True
    if isinstance(request, RangeRequest):
        prefix = request.prefix or request.prefix_text.encode()
        start = request.start or request.start_text.encode()
        return prefix or covering_prefix(start, request.end or request.end_text.encode()), True
    if len(keyspace) > rules.KEY_SIZE_BYTES_MAX:  # Do not copy an invalid name for every operation.
        return None
    if isinstance(request, EtcdPutRequest):
        return prefix_of(keyspace) + request.key, False
    if isinstance(request, (EtcdRangeRequest, EtcdDeleteRangeRequest, EtcdCompare)):
        start, end = bounds_of(prefix_of(keyspace), request.key, request.range_end)
        return (covering_prefix(start, end), True) if len(request.range_end) else (start, False)
    return None


def covering_prefix(start: bytes, end: bytes) -> bytes:
    """Return a prefix of all keys in [start, end), so that the pages of one scan count together.

    An empty `end` is unbounded.
    """
    size = _shared_size(start, end)
    ends_with_prefix = len(end) == size + 1 and len(start) > size and end[size] == start[size] + 1
    return start[: size + 1 if ends_with_prefix else size]


def _shared_size(first: bytes, second: bytes) -> int:
    """Return the length of the common prefix of two keys, without a loop over their bytes."""
    size = min(len(first), len(second))
    difference = int.from_bytes(first[:size], "big") ^ int.from_bytes(second[:size], "big")
    return size - (difference.bit_length() + 7) // 8


def _has_succeeded(response: bytes) -> bool:
    """Return the field `succeeded` of a serialized `TxnResponse`. It comes first, and only if it is true."""
    return response.startswith(b"\x08\x01")


def _has_succeeded_in_keyspace(response: bytes) -> bool:
    """Return `txn.succeeded` of a serialized `KeyspaceResponse`. It follows the header if it is true."""
    reader = Reader(response, UNLIMITED)
    reader.uint64()
    reader.enter()
    reader.uint64()
    reader.blob()
    return response[reader.at : reader.at + 2] == b"\x10\x01"
