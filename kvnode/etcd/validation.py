"""Validates a `KeyspaceRequest` without looking at stored data. The checks and their order are etcd's."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import Final

from kvcommon.key_text import quote_key
from kvcommon.keyspaces import NAME_PATTERN, NAME_RULE, prefix_of
from kvnode import rules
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
from kvnode.shard.keyspace.request_limits import CEILINGS, check_operations, check_size
from kvnode.shard.keyspace.requests import bounds_of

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
        check_size(request, CEILINGS)
    elif request.range is not None:
        checker.check_range(request.range)
    elif request.delete_range is not None:
        checker.check_delete(request.delete_range)
    elif request.txn is not None:
        check_operations(request, CEILINGS)
        checker.check_txn(request.txn)
        _Writes(request.txn.success)
        _Writes(request.txn.failure)
        check_size(request, CEILINGS)
    elif request.changes is not None:
        checker.check_bounds(request.changes.key or b"\0", request.changes.range_end)
    elif request.copy is not None:
        checker.check_copy(request.copy)
    else:
        _check_settings(request)


def _check_settings(request: KeyspaceRequest) -> None:
    grant = request.lease_grant
    if grant is not None and grant.TTL > rules.KEYSPACE_LEASE_TTL_S_MAX:
        raise KeyspaceError(
            f"the TTL is {grant.TTL} s, but the limit is {rules.KEYSPACE_LEASE_TTL_S_MAX}",
            kind="ttl_too_large",
        )
    retention = request.retain if request.create is None else request.create.retention
    if retention is not None and 0 < retention.size_bytes_max < HISTORY_SIZE_BYTES_MIN:
        raise InvalidRequest(
            "size_bytes_max", f"is {retention.size_bytes_max}, but the history needs {HISTORY_SIZE_BYTES_MIN}"
        )
    wanted = request.set_limits if request.create is None else request.create.request_limits
    if wanted is not None:
        _check_ceiling("txn_operations_max", wanted.txn_operations_max, CEILINGS.txn_operations_max)
        _check_ceiling(
            "request_size_bytes_max", wanted.request_size_bytes_max, CEILINGS.request_size_bytes_max
        )
    endpoint = request.announce
    if endpoint is not None and len(endpoint.node + endpoint.url + endpoint.access) > URL_SIZE_MAX:
        raise InvalidRequest("announce", f"has more than {URL_SIZE_MAX} characters")


def _check_ceiling(field: str, value: int, ceiling: int) -> None:
    if value > ceiling:
        raise InvalidRequest(field, f"is {value}, but the highest possible limit is {ceiling}")


class _Checker:
    """Checks the operations of one request."""

    def __init__(self, keyspace: str) -> None:
        self._key_size_bytes_max = rules.KEY_SIZE_BYTES_MAX - len(prefix_of(keyspace))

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

    def check_delete(self, delete: EtcdDeleteRangeRequest) -> None:
        self.check_bounds(delete.key, delete.range_end)

    def check_txn(self, txn: EtcdTxnRequest) -> None:
        for compare in txn.compare:
            self.check_bounds(compare.key, compare.range_end)
        for operation in txn.success + txn.failure:
            if operation.request_put is not None:
                self.check_put(operation.request_put)
            elif operation.request_range is not None:
                self.check_range(operation.request_range)
            elif operation.request_delete_range is not None:
                self.check_delete(operation.request_delete_range)
            elif operation.request_txn is not None:
                self.check_txn(operation.request_txn)
            else:
                raise KeyspaceError("an operation of the transaction is empty", kind="key_not_found")

    def check_copy(self, copy: KeyspaceImport) -> None:
        for kv in copy.keys + [event.kv for event in copy.events if event.kv is not None]:
            self._check_key(kv.key, 0)
            if len(kv.value) > CEILINGS.request_size_bytes_max:
                raise KeyspaceError(
                    f"key {quote_key(kv.key)} has a value of {len(kv.value)} bytes, but the limit is "
                    f"{CEILINGS.request_size_bytes_max}",
                    kind="too_large",
                )


class _Writes:
    """The keys that a branch may put and the ranges that it may delete. It refuses to put a key twice.

    A put must also not lie in a range that the branch deletes.
    """

    def __init__(self, branch: list[EtcdRequestOp]) -> None:
        self.puts: list[bytes] = []
        self.deletes: list[tuple[bytes, bytes]] = []
        """Both lists are sorted, and the ranges are disjoint, so that a large check is quick."""
        for operation in branch:
            if (delete := operation.request_delete_range) is not None:
                self._add_deletes([bounds_of(b"}", delete.key, delete.range_end)])
        for operation in branch:
            if operation.request_txn is not None:
                # Only one of the two branches runs, so they may write the same keys.
                success = _Writes(operation.request_txn.success)
                failure = _Writes(operation.request_txn.failure)
                self._add_puts(_merged(success.puts, failure.puts, may_repeat=True))
                self._add_deletes(success.deletes)
                self._add_deletes(failure.deletes)
        for operation in branch:
            if operation.request_put is not None:
                self._add_puts([b"}" + operation.request_put.key])

    def _add_deletes(self, ranges: list[tuple[bytes, bytes]]) -> None:
        """Merge sorted and disjoint ranges. The longer list is reused, so that nesting adds little work."""
        is_longer = len(ranges) > len(self.deletes)
        added = self.deletes if is_longer else ranges
        deletes = ranges if is_longer else self.deletes
        self.deletes = deletes
        for start, end in added:
            low: int = bisect_left(deletes, (start, b""))
            if low and deletes[low - 1][1] >= start:
                low -= 1
            high = low
            while high < len(deletes) and deletes[high][0] <= end:
                high += 1
            if low == high:
                deletes.insert(low, (start, end))
            else:
                deletes[low:high] = [(min(start, deletes[low][0]), max(end, deletes[high - 1][1]))]

    def _add_puts(self, keys: list[bytes]) -> None:
        """Add sorted keys. The work depends on the shorter list, so that nesting adds little to it."""
        deletes = self.deletes
        if len(keys) > len(deletes):
            for start, end in deletes:
                first: int = bisect_left(keys, start)
                if first < len(keys) and keys[first] < end:
                    raise _written_twice(keys[first])
        else:
            for key in keys:
                before: int = bisect_right(deletes, (key, b"\xff"))
                if before > 0 and key < deletes[before - 1][1]:
                    raise _written_twice(key)
        self.puts = _merged(self.puts, keys, may_repeat=False)


def _merged(first: list[bytes], second: list[bytes], may_repeat: bool) -> list[bytes]:
    """Insert the shorter of two sorted lists of keys into the longer one, and return that."""
    is_longer = len(first) > len(second)
    keys = first if is_longer else second
    for key in second if is_longer else first:
        at: int = bisect_left(keys, key)
        if at == len(keys) or keys[at] != key:
            keys.insert(at, key)
        elif not may_repeat:
            raise _written_twice(key)
    return keys


def _written_twice(key: bytes) -> KeyspaceError:
    return KeyspaceError(
        f"one branch of the transaction writes key {quote_key(key[1:])} twice", kind="duplicate_key"
    )
