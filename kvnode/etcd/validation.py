"""Validates a `KeyspaceRequest` without looking at stored data. The checks and their order are etcd's."""

from __future__ import annotations

from bisect import bisect_right
from typing import Final

from kvcommon.key_text import quote_key
from kvcommon.keyspaces import NAME_PATTERN, NAME_RULE, prefix_of
from kvnode import limits
from kvnode.codec.messages import (
    EtcdDeleteRangeRequest,
    EtcdPutRequest,
    EtcdRangeRequest,
    EtcdRequestOp,
    EtcdTxnRequest,
    KeyspaceImport,
    KeyspaceRequest,
)
from kvnode.errors import InvalidRequest, KeyspaceError
from kvnode.shard.keyspace.evaluate import DESCEND, SORT_VALUE
from kvnode.shard.keyspace.kinds import is_logged
from kvnode.shard.keyspace.requests import bounds_of, operations_of

BRANCH_OPERATIONS_MAX: Final = 128
"""etcd's default for a branch or a list of comparisons. A nested transaction gets the remainder."""
OPERATION_OVERHEAD_BYTES: Final = 24
"""The size that etcd's encoding adds to a put. It counts towards the size of the request."""
HISTORY_SIZE_BYTES_MIN = 1024 * 1024
URL_SIZE_MAX: Final = 512


def check_request(request: KeyspaceRequest, shards: int) -> None:
    """Raise `KeyspaceError` or `InvalidRequest` if the request is invalid."""
    if request.list_shard is not None:
        if request.list_shard >= shards:
            raise InvalidRequest("list_shard", f"there is no such shard; the cluster has {shards}")
        return
    if not NAME_PATTERN.fullmatch(request.keyspace):
        raise InvalidRequest("keyspace", f"{request.keyspace[:80]!r} is not a valid name; {NAME_RULE}")
    if not request.which_operation:
        raise InvalidRequest("operation", "is missing")
    checker = _Checker(request.keyspace)
    if request.put is not None:
        checker.check_put(request.put)
    elif request.range is not None:
        checker.check_range(request.range)
    elif request.delete_range is not None:
        checker.check_delete(request.delete_range)
    elif request.txn is not None:
        _check_txn(checker, request, request.txn)
    elif request.changes is not None:
        checker.check_bounds(request.changes.key or b"\0", request.changes.range_end)
    elif request.copy is not None:
        checker.check_copy(request.copy)
    else:
        _check_settings(request)
    if checker.size_bytes > limits.VALUE_SIZE_BYTES_MAX and is_logged(request):
        raise KeyspaceError(
            f"the request has about {checker.size_bytes} bytes, but the limit is "
            f"{limits.VALUE_SIZE_BYTES_MAX}",
            kind="too_large",
        )


def _check_txn(checker: _Checker, request: KeyspaceRequest, txn: EtcdTxnRequest) -> None:
    checker.check_txn(txn, BRANCH_OPERATIONS_MAX)
    if len(operations_of(request)) > limits.KEYSPACE_OPERATIONS_MAX:
        raise KeyspaceError(
            f"the transaction has more than {limits.KEYSPACE_OPERATIONS_MAX} operations in all its branches",
            kind="too_many_operations",
        )
    _Writes(txn.success)
    _Writes(txn.failure)


def _check_settings(request: KeyspaceRequest) -> None:
    grant = request.lease_grant
    if grant is not None and grant.TTL > limits.KEYSPACE_LEASE_TTL_S_MAX:
        raise KeyspaceError(
            f"the TTL is {grant.TTL} s, but the limit is {limits.KEYSPACE_LEASE_TTL_S_MAX}",
            kind="ttl_too_large",
        )
    retention = request.retain if request.create is None else request.create.retention
    if retention is not None and 0 < retention.size_bytes_max < HISTORY_SIZE_BYTES_MIN:
        raise InvalidRequest(
            "size_bytes_max", f"is {retention.size_bytes_max}, but the history needs {HISTORY_SIZE_BYTES_MIN}"
        )
    endpoint = request.announce
    if endpoint is not None and len(endpoint.node + endpoint.url + endpoint.access) > URL_SIZE_MAX:
        raise InvalidRequest("announce", f"has more than {URL_SIZE_MAX} characters")


class _Checker:
    """Checks the operations of one request, and adds up their size."""

    def __init__(self, keyspace: str) -> None:
        self._key_size_bytes_max = limits.KEY_SIZE_BYTES_MAX - len(prefix_of(keyspace))
        self.size_bytes = 0

    def check_bounds(self, key: bytes, range_end: bytes) -> None:
        """Check a range. Its bounds may be one byte longer than a key, to start or end right after one."""
        self._check_key(key, 1)
        self._check_key(range_end or b"\0", 1)

    def _check_key(self, key: bytes, extra_bytes: int) -> None:
        if not len(key):
            raise KeyspaceError("the key is empty", kind="empty_key")
        if len(key) > self._key_size_bytes_max + extra_bytes:
            raise KeyspaceError(
                f"key {quote_key(key)} is too long; the limit in this keyspace is "
                f"{self._key_size_bytes_max} bytes",
                kind="too_large",
            )
        self.size_bytes += len(key)

    def check_range(self, request: EtcdRangeRequest) -> None:
        self.check_bounds(request.key, request.range_end)
        if not 0 <= request.sort_order <= DESCEND or not 0 <= request.sort_target <= SORT_VALUE:
            raise KeyspaceError("the sort order or the sort target is unknown", kind="invalid_sort")

    def check_put(self, put: EtcdPutRequest) -> None:
        self._check_key(put.key, 0)
        if put.ignore_value and len(put.value):
            raise KeyspaceError("a put with ignore_value must not have a value", kind="value_provided")
        if put.ignore_lease and put.lease:
            raise KeyspaceError("a put with ignore_lease must not have a lease", kind="lease_provided")
        self.size_bytes += OPERATION_OVERHEAD_BYTES + len(put.value)

    def check_delete(self, delete: EtcdDeleteRangeRequest) -> None:
        self.check_bounds(delete.key, delete.range_end)

    def check_txn(self, txn: EtcdTxnRequest, count_max: int) -> None:
        count = max(len(txn.compare), len(txn.success), len(txn.failure))
        if count > count_max:
            raise KeyspaceError(
                f"a transaction has a list of {count} operations or comparisons, but at most {count_max} fit",
                kind="too_many_operations",
            )
        for compare in txn.compare:
            self.check_bounds(compare.key, compare.range_end)
            self.size_bytes += len(compare.value or b"")
        for operation in txn.success + txn.failure:
            if operation.request_put is not None:
                self.check_put(operation.request_put)
            elif operation.request_range is not None:
                self.check_range(operation.request_range)
            elif operation.request_delete_range is not None:
                self.check_delete(operation.request_delete_range)
            elif operation.request_txn is not None:
                self.check_txn(operation.request_txn, count_max - count)
            else:
                raise KeyspaceError("an operation of the transaction is empty", kind="key_not_found")

    def check_copy(self, copy: KeyspaceImport) -> None:
        for kv in copy.keys + [event.kv for event in copy.events if event.kv is not None]:
            self._check_key(kv.key, 0)
            if len(kv.value) > limits.VALUE_SIZE_BYTES_MAX:
                raise KeyspaceError(
                    f"key {quote_key(kv.key)} has a value of {len(kv.value)} bytes, but the limit is "
                    f"{limits.VALUE_SIZE_BYTES_MAX}",
                    kind="too_large",
                )
        self.size_bytes = 0  # A copy is limited only by the size of a request.


class _Writes:
    """The keys that a branch may put and the ranges that it may delete. It refuses to put a key twice.

    A put must also not lie in a range that the branch deletes.
    """

    def __init__(self, branch: list[EtcdRequestOp]) -> None:
        self.puts: dict[bytes, None] = {}
        self.deletes: list[tuple[bytes, bytes]] = []
        """The ranges are sorted and disjoint, so that a large transaction is checked quickly."""
        deletes = [operation.request_delete_range for operation in branch]
        self._add_deletes([bounds_of(b"}", one.key, one.range_end) for one in deletes if one is not None])
        for operation in branch:
            if operation.request_txn is not None:
                # Only one of the two branches runs, so they may write the same keys.
                success = _Writes(operation.request_txn.success)
                failure = _Writes(operation.request_txn.failure)
                for key in {**success.puts, **failure.puts}:
                    self._add_put(key)
                self._add_deletes(success.deletes + failure.deletes)
        for operation in branch:
            if operation.request_put is not None:
                self._add_put(operation.request_put.key)

    def _add_deletes(self, ranges: list[tuple[bytes, bytes]]) -> None:
        if not ranges:
            return
        merged: list[tuple[bytes, bytes]] = []
        for start, end in sorted(self.deletes + ranges):
            if merged and start <= merged[-1][1]:
                merged[-1] = (merged[-1][0], max(end, merged[-1][1]))
            else:
                merged.append((start, end))
        self.deletes = merged

    def _add_put(self, key: bytes) -> None:
        bounded = b"}" + key
        before = bisect_right(self.deletes, (bounded, b"\xff"))
        if key in self.puts or (before > 0 and bounded < self.deletes[before - 1][1]):
            raise KeyspaceError(
                f"one branch of the transaction writes key {quote_key(key)} twice", kind="duplicate_key"
            )
        self.puts[key] = None
