"""Evaluates etcd's reads, puts, deletes and transactions on a keyspace, without changing the shard.

A transaction takes three passes, as in etcd:

1. All comparisons, also the nested ones, see the state before the transaction and select the operations.
2. The selected operations are checked.
3. They run in order, and each sees the writes of the earlier ones.

The writes are only collected, so an error in any pass writes nothing. The passes are generators that yield
after each slice of work. A read lets other work run there. Applying an entry cannot, so its work is limited.

A delete that is too large for the entry is deferred to the steps of `keyspace.deletion`, and so are all later
deletes. Later reads skip the deferred ranges. Validation ensures that no later put lies in one.
"""

from __future__ import annotations

import zlib
from bisect import bisect_left, insort
from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from kvcommon.key_text import quote_key
from kvnode import rules
from kvnode.codec.messages import (
    EtcdCompare,
    EtcdDeleteRangeRequest,
    EtcdDeleteRangeResponse,
    EtcdHashResponse,
    EtcdKeyValue,
    EtcdPutRequest,
    EtcdPutResponse,
    EtcdRangeRequest,
    EtcdRangeResponse,
    EtcdRequestOp,
    EtcdResponseHeader,
    EtcdResponseOp,
    EtcdTxnRequest,
    EtcdTxnResponse,
    KeyspaceDeletedRange,
    KeyspaceRequest,
    KeyspaceResponse,
)
from kvnode.codec.protobuf import UNLIMITED
from kvnode.errors import ErrorKind, KeyspaceError
from kvnode.shard.budget import Budget, copy_cost, delete_space, too_much_work, write_cost
from kvnode.shard.evaluate import Write
from kvnode.shard.keyspace.deletion import executed_deletes, outer_header
from kvnode.shard.keyspace.history import Keyspace, history_space
from kvnode.shard.keyspace.leases import check_migrated_lease, usable_lease
from kvnode.shard.keyspace.requests import NO_END, KeyRanges, bounds_of
from kvnode.shard.keyspace.view import Item, Overlay, View, live
from kvnode.shard.row_layout import RowSet
from kvnode.shard.rows import Rows
from kvnode.shard.version import Version

EQUAL: Final = 0
GREATER: Final = 1
LESS: Final = 2
NOT_EQUAL: Final = 3
"""The values of `EtcdCompare.CompareResult`."""
COMPARE_VERSION: Final = 0
COMPARE_CREATE: Final = 1
COMPARE_MOD: Final = 2
COMPARE_VALUE: Final = 3
COMPARE_LEASE: Final = 4
"""The values of `EtcdCompare.CompareTarget`."""
SORT_KEY: Final = 0
SORT_VERSION: Final = 1
SORT_CREATE: Final = 2
SORT_MOD: Final = 3
SORT_VALUE: Final = 4
"""The values of `EtcdRangeRequest.SortTarget`."""
DESCEND: Final = 2
HASH_SEED: Final = 1
"""The hash of an empty keyspace. It is not 0, which clients take for a missing field."""
COUNTS_CACHED_MAX: Final = 256

Slices = Iterator[None]


class Evaluation:
    """One run of a request. After `run` is exhausted, `response` and `writes` hold its outcome."""

    def __init__(self, rows: Rows, keyspace: Keyspace, request: KeyspaceRequest, is_applying: bool) -> None:
        """Pin the keyspace's current revision. `is_applying` means that all replicas must decide alike."""
        self._rows = rows
        self._expiry = rows.expiry
        self._keyspace = keyspace
        self._request = request
        self._is_applying = is_applying
        self.revision = keyspace.info.revision
        self.response = KeyspaceResponse()
        self.writes: list[Write] = []
        self.header = EtcdResponseHeader()
        """The outermost header, for the caller to fill in."""
        self.size_bytes = 0
        """The size of the keys and values in the response."""
        self._overlay: Overlay = {}
        self._overlay_keys: list[bytes] = []
        self.space_bytes = 0
        """The space that the tombstones of the writes need."""
        self._deletes = 0
        self._delete_work = 0
        self._seen_space_bytes = 0
        """The space for the tombstones and the history of the keys that the deletes have seen."""
        self.deferred: list[KeyspaceDeletedRange] = []
        """The ranges of the deletes that are not in `writes`. Their results are empty."""
        self._deferred_keys: KeyRanges | None = None
        self._budget = Budget(rows.meter, rules.ENTRY_WORK_MAX if is_applying else rules.KEYSPACE_SLICE_COST)
        """The work of the entry, or for a read, that of the current slice."""
        self._selected: list[tuple[EtcdRequestOp, EtcdResponseOp]] = []
        self.pauses_before_scans = False
        """True if a read ends its slice before each scan, so that the caller can load `next_rows`."""
        self._scanned: View | None = None
        self._scanned_max = 0
        """The most keys that are read from that view, or 0 if they are counted."""

    def run(self) -> Slices:
        """Evaluate the request. Raise `KeyspaceError` or `PermissionDenied` if it is refused."""
        request = self._request
        if request.range is not None:
            self._check_revision(request.range.revision)
            self.response.range = EtcdRangeResponse(header=self.header)
            return self._range(request.range, self.response.range)
        if request.put is not None:
            if request.put.lease:  # Outside a transaction, etcd reports a missing lease before a missing key.
                usable_lease(self._expiry, self._keyspace, request.put.lease, request)
            self._check_put(request.put)
            self.response.put = EtcdPutResponse(header=self.header)
            self._put(request.put, self.response.put)
            return iter(())
        if request.delete_range is not None:
            self.response.delete_range = EtcdDeleteRangeResponse(header=self.header)
            self._delete(request.delete_range, self.response.delete_range)
            return iter(())
        if request.hash is not None:
            self._check_revision(request.hash.revision)
            self.response.hash = EtcdHashResponse(header=self.header)
            return self._hash(request.hash.revision, self.response.hash)
        self.response.txn = EtcdTxnResponse(header=self.header)
        return self._txn(request.txn or EtcdTxnRequest(), self.response.txn)

    def add_deleted_keys(self, response: KeyspaceResponse) -> Slices:
        """Complete the response to a deletion in steps with the `prev_kvs` from the history of its revision.

        Use this instead of `run`. Raise `KeyspaceError` if that history is compacted.
        """
        self.response = response
        header = outer_header(response)
        self.revision = header.revision - 1
        return self._read_deleted_keys(header.revision)

    def _read_deleted_keys(self, revision: int) -> Slices:
        keyspace = self._keyspace
        ordinal = 0
        for delete, result in executed_deletes(self._request, self.response):
            start, end = bounds_of(keyspace.prefix, delete.key, delete.range_end)
            result.prev_kvs = []
            left = result.deleted
            while left:
                change = keyspace.change(revision, ordinal)
                if change is None:
                    raise keyspace.compacted_error(revision)
                ordinal += 1
                old = change.old()
                if old is not None and change.new().value is None:
                    left -= 1
                    # Only this range is authorized, and a reused request id may have deleted another one.
                    if delete.prev_kv and start <= change.key < end:
                        result.prev_kvs.append(self._returned(change.key, old, False))
                if self._budget.left < 0:
                    yield from self._on_budget_spent()

    def next_rows(self) -> RowSet:
        """Return the stored rows that the next slice will probably read."""
        view = self._scanned
        if view is None or view.is_done:
            return []
        return view.next_rows(self._scanned_max, is_counting=not self._scanned_max)

    def _should_pause(self, view: View, count_max: int) -> bool:
        """Record the scan that begins now. Return True if the slice must end first."""
        self._scanned = view
        self._scanned_max = count_max
        return self.pauses_before_scans and not view.is_lookup

    # ---- transactions --------------------------------------------------------------------------------------

    def _txn(self, txn: EtcdTxnRequest, response: EtcdTxnResponse) -> Slices:
        yield from self._select(txn, response)
        for operation, _ in self._selected:
            if operation.request_put is not None:
                self._check_put(operation.request_put)
                if self._budget.left < 0:
                    yield from self._on_budget_spent()
        for operation, _ in self._selected:
            if operation.request_range is not None:
                self._check_revision(operation.request_range.revision)
        largest_bytes = 0
        for operation, result in self._selected:
            header = EtcdResponseHeader()
            bytes_before = self.size_bytes
            if operation.request_put is not None:
                result.response_put = EtcdPutResponse(header=header)
                self._put(operation.request_put, result.response_put)
            elif operation.request_range is not None:
                result.response_range = EtcdRangeResponse(header=header)
                yield from self._range(operation.request_range, result.response_range)
            elif operation.request_delete_range is not None:
                result.response_delete_range = EtcdDeleteRangeResponse(header=header)
                self._delete(operation.request_delete_range, result.response_delete_range)
            header.revision = self.revision + (1 if self.writes else 0)
            largest_bytes = max(largest_bytes, self.size_bytes - bytes_before)
            if self.size_bytes - largest_bytes > rules.KEYSPACE_FURTHER_RANGES_SIZE_BYTES_MAX:
                raise KeyspaceError(
                    "the results of the transaction, apart from the largest, exceed "
                    f"{rules.KEYSPACE_FURTHER_RANGES_SIZE_BYTES_MAX} bytes; nothing was written. Read the "
                    "ranges in separate requests at one revision",
                    kind=ErrorKind.TOO_MUCH_WORK,
                )
            self._rows.meter.total += rules.KEYSPACE_OPERATION_COST
            if self._budget.left < 0:
                yield from self._on_budget_spent()

    def _select(self, txn: EtcdTxnRequest, response: EtcdTxnResponse) -> Slices:
        response.succeeded = True
        for compare in txn.compare:
            view = self._view(compare.key, compare.range_end, 0)
            if self._should_pause(view, UNLIMITED):
                yield from self._on_budget_spent()
            has_keys = False
            while response.succeeded and not view.is_done:
                for _, version in view.read(UNLIMITED):
                    has_keys = True
                    response.succeeded = response.succeeded and _holds(compare, version)
                if self._budget.left < 0:
                    yield from self._on_budget_spent()
            if not has_keys and not _holds(compare, None):
                response.succeeded = False
        for operation in txn.success if response.succeeded else txn.failure:
            result = EtcdResponseOp()
            response.responses.append(result)
            if operation.request_txn is None:
                self._selected.append((operation, result))
            else:
                result.response_txn = EtcdTxnResponse(header=EtcdResponseHeader())
                yield from self._select(operation.request_txn, result.response_txn)

    # ---- writes --------------------------------------------------------------------------------------------

    def _check_put(self, put: EtcdPutRequest) -> None:
        keyspace = self._keyspace
        if (put.ignore_value or put.ignore_lease) and not live(self._rows.version(keyspace.prefix + put.key)):
            raise KeyspaceError(
                f"key {quote_key(put.key)} does not exist, so it has no value or lease to keep",
                kind=ErrorKind.KEY_NOT_FOUND,
            )
        if put.lease:
            lease = usable_lease(self._expiry, keyspace, put.lease, self._request)
            lookups = check_migrated_lease(self._expiry, lease, self._request)
            self._rows.meter.total += lookups * rules.KEYSPACE_OPERATION_COST

    def _put(self, put: EtcdPutRequest, response: EtcdPutResponse) -> None:
        keyspace = self._keyspace
        key = keyspace.prefix + put.key
        stored = self._rows.version(key)
        old = self._overlay[key] if key in self._overlay else live(stored)
        value = put.value
        lease = put.lease
        lifetime = (0, usable_lease(self._expiry, keyspace, lease, self._request) if lease else 0)
        new = Version(None, version=1)
        new.keyspace_revision = new.keyspace_create_revision = self.revision + 1
        if old is not None:
            new.version = old.version + 1
            new.keyspace_create_revision = old.keyspace_create_revision
            if put.ignore_value:
                value = old.value or b""
            if put.ignore_lease:
                lease = old.keyspace_lease
                lifetime = (old.expires, old.lease)
            if put.prev_kv:
                response.prev_kv = self._returned(key, old, False)
        new.value = value
        new.keyspace_lease = lease
        new.expires, new.lease = lifetime
        self._set_overlay(key, new)
        self.writes.append(Write(key, value, stored, lifetime))
        self._budget.reserve(write_cost(key, len(value), old))

    def _delete(self, delete: EtcdDeleteRangeRequest, response: EtcdDeleteRangeResponse) -> None:
        left = self._budget.left
        items = None if self.deferred else self._keys_to_delete(delete)
        if items is None:
            if delete.prev_kv and not self._rows.space.fits(self._seen_space_bytes):
                raise KeyspaceError(
                    "the store is too full to keep the deleted keys of a large range; nothing was written. "
                    "Leave out prev_kv, or split the range",
                    kind=ErrorKind.TOO_MUCH_WORK,
                )
            start, end = bounds_of(self._keyspace.prefix, delete.key, delete.range_end)
            self.deferred.append(KeyspaceDeletedRange(start=start, end=end))
            self._deferred_keys = self._deferred_keys or KeyRanges()
            self._deferred_keys.add(start, end)
            return
        for key, old in items:
            self._budget.reserve(write_cost(key, 0, old))
            self.space_bytes += delete_space(key, response.deleted > 0)
            response.deleted += 1
            if delete.prev_kv:
                response.prev_kvs.append(self._returned(key, old, False))
            self._set_overlay(key, None)
            self.writes.append(Write(key, None, old, (0, 0)))
        self._deletes += len(items)
        self._delete_work += left - self._budget.left

    def _keys_to_delete(self, delete: EtcdDeleteRangeRequest) -> list[Item] | None:
        """Return the keys of the range, or None if their work, space or response exceeds the entry."""
        work_max = min(rules.KEYSPACE_DELETE_WORK_MAX - self._delete_work, self._budget.left // 2)
        budget = Budget(self._rows.meter, work_max)
        view = self._view(delete.key, delete.range_end, 0)
        items: list[Item] = []
        space_bytes = self.space_bytes
        size_bytes = self.size_bytes
        while not view.is_done:
            for key, old in view.read(UNLIMITED):
                budget.reserve(write_cost(key, 0, old))
                tombstone_bytes = delete_space(key, len(items) > 0)
                space_bytes += tombstone_bytes
                self._seen_space_bytes += tombstone_bytes + history_space(key, old)
                items.append((key, old))
                if delete.prev_kv:
                    size_bytes += rules.KEYSPACE_ITEM_OVERHEAD_BYTES + len(key) + len(old.value or b"")
                count = self._deletes + len(items)
                if count > rules.DELETES_WITHOUT_SPACE and not self._rows.space.fits(space_bytes):
                    # The steps would have no disk space for the history that supplies them.
                    if delete.prev_kv:
                        raise KeyspaceError(
                            f"the store is too full to return more than {count - 1} deleted keys; nothing "
                            "was written. Leave out prev_kv, or split the range",
                            kind=ErrorKind.TOO_MUCH_WORK,
                        )
                    return None
            if budget.left < 0 or size_bytes > self._keyspace.write_response_size_bytes_max:
                return None
        return items

    def _set_overlay(self, key: bytes, version: Version | None) -> None:
        if key not in self._overlay:
            insort(self._overlay_keys, key)
        self._overlay[key] = version

    # ---- reads ---------------------------------------------------------------------------------------------

    def _check_revision(self, revision: int) -> None:
        self._keyspace.check_readable(revision, self.revision)

    def _range(self, request: EtcdRangeRequest, response: EtcdRangeResponse) -> Slices:
        view = self._view(request.key, request.range_end, request.revision)
        if request.count_only:
            if not view.is_done:
                yield from self._count_rest(view, request, response)
            return
        limit = request.limit if 0 < request.limit < UNLIMITED else UNLIMITED
        is_sorted = request.sort_target != SORT_KEY or request.sort_order == DESCEND
        has_filter = _has_filter(request)
        # A sort or a filter has to look beyond the limit. Otherwise the count tells if there are more keys.
        looks_beyond = is_sorted or has_filter
        kvs = response.kvs
        if self._should_pause(view, UNLIMITED if looks_beyond else limit):
            yield from self._on_budget_spent()
        while not view.is_done and (is_sorted or len(kvs) < limit + has_filter):
            items = self._read(view, request, UNLIMITED if looks_beyond else limit - len(kvs))
            self._add_items(items, request, response, has_filter)
            if is_sorted and len(kvs) > 2 * limit:
                self._truncate(request, response, limit)
            if self._budget.left < 0:
                yield from self._on_budget_spent()
        if looks_beyond:
            self._truncate(request, response, limit)
        if not view.is_done:
            read = response.count
            yield from self._count_rest(view, request, response)
            response.more = response.more or response.count > read
        if request.keys_only and request.sort_target == SORT_VALUE:
            for kv in kvs:
                kv.value = b""

    def _add_items(
        self, items: list[Item], request: EtcdRangeRequest, response: EtcdRangeResponse, has_filter: bool
    ) -> None:
        """Count the keys, and add those that pass the filter. A sort by value needs the values for now."""
        keys_only = request.keys_only and request.sort_target != SORT_VALUE
        response.count += len(items)
        for key, version in items:
            if not has_filter or _passes(request, version):
                response.kvs.append(self._returned(key, version, keys_only))

    def _read(self, view: View, request: EtcdRangeRequest, count_max: int) -> list[Item]:
        """Return the next keys of a range's view, without those that a deferred delete has removed."""
        deleted = self._deferred_keys
        if deleted is None or request.revision > 0:
            return view.read(count_max)
        view.next = deleted.skip(view.next)
        return [item for item in view.read(count_max) if not deleted.holds(item[0])]

    def _truncate(self, request: EtcdRangeRequest, response: EtcdRangeResponse, limit: int) -> None:
        """Sort the result, and cut it at the limit. Keys with equal sort fields stay in ascending order."""
        kvs = response.kvs
        self._rows.meter.total += len(kvs)
        kvs.sort(key=partial(_sort_field, request.sort_target), reverse=request.sort_order == DESCEND)
        if len(kvs) > limit:
            response.more = True
            self.size_bytes -= sum([size_of(kv) for kv in kvs[limit:]])
            del kvs[limit:]

    def _count_rest(self, view: View, request: EtcdRangeRequest, response: EtcdRangeResponse) -> Slices:
        if self._is_applying:  # The work of `View.count` depends on the replica's memtable.
            while not view.is_done:
                response.count += len(self._read(view, request, UNLIMITED))
                if self._budget.left < 0:
                    yield from self._on_budget_spent()
            return
        revision = request.revision if request.revision > 0 else self.revision
        counts = self._keyspace.counts
        kvs = response.kvs
        has_all_read = len(kvs) == response.count
        total = counts.get((revision, request.key, view.end))
        if total is None and self._should_pause(view, 0):
            yield from self._on_budget_spent()
        while total is None and not view.is_done:
            response.count += view.count()
            if self._budget.left < 0:
                yield from self._on_budget_spent()
        if total is not None:
            response.count = total
        counts[revision, request.key, view.end] = response.count
        if kvs and has_all_read:  # The client's next page starts directly after the last key.
            counts[revision, kvs[-1].key + b"\0", view.end] = response.count - len(kvs)
        while len(counts) > COUNTS_CACHED_MAX:
            del counts[next(iter(counts))]

    def _hash(self, revision: int, response: EtcdHashResponse) -> Slices:
        response.hash_revision = revision if revision > 0 else self.revision
        response.compact_revision = self._keyspace.info.compacted
        response.hash = HASH_SEED
        view = self._view(b"", NO_END, revision)
        if self._should_pause(view, UNLIMITED):
            yield from self._on_budget_spent()
        while not view.is_done:
            for key, version in view.read(UNLIMITED):
                response.hash = zlib.crc32(self._keyspace.key_value(key, version).encode(), response.hash)
            if self._budget.left < 0:
                yield from self._on_budget_spent()

    def _view(self, key: bytes, range_end: bytes, revision: int) -> View:
        start, end = bounds_of(self._keyspace.prefix, key, range_end)
        if revision > 0:
            return View(self._rows, self._keyspace, revision, start, end, {}, self._is_applying)
        keys = self._overlay_keys
        overlay = {own: self._overlay[own] for own in keys[bisect_left(keys, start) : bisect_left(keys, end)]}
        return View(self._rows, self._keyspace, self.revision, start, end, overlay, self._is_applying)

    # ---- limits --------------------------------------------------------------------------------------------

    def _on_budget_spent(self) -> Slices:
        """Refuse an entry, or let other work run before the next slice of a read."""
        if self._is_applying:
            raise KeyspaceError(too_much_work(), kind=ErrorKind.TOO_MUCH_WORK)
        yield None
        self._budget = Budget(self._rows.meter, rules.KEYSPACE_SLICE_COST)

    def _returned(self, key: bytes, version: Version, keys_only: bool) -> EtcdKeyValue:
        kv = self._keyspace.key_value(key, version, keys_only)
        size_bytes = size_of(kv)
        self.size_bytes += size_bytes
        self._rows.meter.total += 1 + copy_cost(size_bytes)
        return kv


def size_of(kv: EtcdKeyValue) -> int:
    """Return the bytes that a key counts for in the limits of a response."""
    return rules.KEYSPACE_ITEM_OVERHEAD_BYTES + len(kv.key) + len(kv.value)


def _has_filter(request: EtcdRangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _passes(request: EtcdRangeRequest, version: Version) -> bool:
    modified = version.keyspace_revision
    created = version.keyspace_create_revision
    return (
        modified >= request.min_mod_revision
        and created >= request.min_create_revision
        and (not request.max_mod_revision or modified <= request.max_mod_revision)
        and (not request.max_create_revision or created <= request.max_create_revision)
    )


def _sort_field(target: int, kv: EtcdKeyValue) -> Any:
    if target == SORT_VERSION:
        return kv.version
    if target == SORT_CREATE:
        return kv.create_revision
    if target == SORT_MOD:
        return kv.mod_revision
    return kv.value if target == SORT_VALUE else kv.key


def _holds(compare: EtcdCompare, version: Version | None) -> bool:
    """Return True if the comparison holds for a version, or for a missing key."""
    target = compare.target
    difference = 0
    if target == COMPARE_VALUE:
        if version is None:
            return False
        actual = version.value or b""
        expected = compare.value or b""
        difference = 0 if actual == expected else 1 if actual > expected else -1
    elif target == COMPARE_VERSION:
        difference = (version.version if version else 0) - (compare.version or 0)
    elif target == COMPARE_CREATE:
        difference = (version.keyspace_create_revision if version else 0) - (compare.create_revision or 0)
    elif target == COMPARE_MOD:
        difference = (version.keyspace_revision if version else 0) - (compare.mod_revision or 0)
    elif target == COMPARE_LEASE:
        difference = (version.keyspace_lease if version else 0) - (compare.lease or 0)
    if compare.result == EQUAL:
        return difference == 0
    if compare.result == NOT_EQUAL:
        return difference != 0
    return difference > 0 if compare.result == GREATER else difference < 0
