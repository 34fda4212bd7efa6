"""Describes which keys a request to a keyspace may read and write, without looking at stored data."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import Final

from kvcommon.keyspaces import prefix_of
from kvnode.codec.messages import EtcdCompare, EtcdRequestOp, EtcdTxnRequest, KeyspaceRequest
from kvnode.protocol.two_phase_commit.locks import Interval

NO_END: Final = b"\0"
"""The `range_end` of a range that extends to the end of the keyspace."""


def bounds_of(prefix: bytes, key: bytes, range_end: bytes) -> tuple[bytes, bytes]:
    """Return the native start and exclusive end of an etcd key range. An empty range has equal bounds."""
    start = prefix + (key or b"\0")
    if not len(range_end):
        return start, start + b"\0"
    return start, prefix[:-1] + b"~" if range_end == NO_END else max(start, prefix + range_end)


def operations_of(request: KeyspaceRequest) -> list[EtcdRequestOp]:
    """Return the request's reads, puts, deletes and transactions, of all branches and at any depth."""
    if request.txn is not None:
        found = [EtcdRequestOp(request_txn=request.txn)]
        _add_nested(request.txn, found)
        return found
    if request.range is None and request.put is None and request.delete_range is None:
        return []
    operation = EtcdRequestOp(
        request_range=request.range, request_put=request.put, request_delete_range=request.delete_range
    )
    return [operation]


def _add_nested(txn: EtcdTxnRequest, found: list[EtcdRequestOp]) -> None:
    for operation in txn.success + txn.failure:
        found.append(operation)
        if operation.request_txn is not None:
            _add_nested(operation.request_txn, found)


class KeyRanges:
    """A union of ranges of native keys."""

    def __init__(self) -> None:
        self._bounds: list[bytes] = []
        """The starts and ends of disjoint ranges, in ascending order."""

    def add(self, start: bytes, end: bytes) -> None:
        """Add the keys in [start, end)."""
        if start < end:
            first = bisect_left(self._bounds, start)
            last = bisect_right(self._bounds, end)
            self._bounds[first:last] = ([] if first % 2 else [start]) + ([] if last % 2 else [end])

    def holds(self, key: bytes) -> bool:
        """Return True if the key is in one of the ranges."""
        return bisect_right(self._bounds, key) % 2 == 1

    def ranges(self) -> list[tuple[bytes, bytes]]:
        """Return the start and the end of each disjoint range, in order."""
        return list(zip(self._bounds[::2], self._bounds[1::2], strict=True))

    def skip(self, key: bytes) -> bytes:
        """Return the first key from `key` on that is in none of the ranges."""
        at = bisect_right(self._bounds, key)
        return self._bounds[at] if at % 2 else key


class Footprint:
    """The native keys that a request's key operations may touch, whichever branches are taken."""

    def __init__(self, request: KeyspaceRequest) -> None:
        self.prefix = prefix_of(request.keyspace)
        self.reads: list[Interval] = []
        self.puts: list[bytes] = []
        self.deletes: list[Interval] = []
        self.attaches_keys = False
        for operation in operations_of(request):
            if (put := operation.request_put) is not None:
                self.puts.append(self.prefix + put.key)
                self.attaches_keys = self.attaches_keys or put.lease != 0
            elif (read := operation.request_range) is not None:
                self.reads.append(self._interval(read.key, read.range_end))
            elif (delete := operation.request_delete_range) is not None:
                self.deletes.append(self._interval(delete.key, delete.range_end))
            elif operation.request_txn is not None:
                compares: list[EtcdCompare] = operation.request_txn.compare
                self.reads.extend([self._interval(compare.key, compare.range_end) for compare in compares])
        if request.changes is not None:
            self.reads.append(self._interval(request.changes.key, request.changes.range_end))
        elif request.hash is not None:
            self.reads.append(self._interval(b"", NO_END))

    def _interval(self, key: bytes, range_end: bytes) -> Interval:
        start, end = bounds_of(self.prefix, key, range_end)
        return Interval(start, end)
