"""Deletes more keys than one log entry can, in steps that form one revision.

Invariant 36: a deletion in steps is one atomic change.

- The first entry decides everything that can refuse the request, and writes its puts. Every leader then
  proposes steps until the deletion has finished. A step needs no space, so it cannot be refused.
- From the first entry to the last step, the keyspace is locked. Nothing else changes its keys, and no read
  that waits for locks sees them.
- The keyspace's revision rises only with the last step. The changes are stored under the next revision, which
  no watcher reads before then. A read of etcd's API that needs one of the changed keys waits.
- The last step records the response, so a retry either waits for the lock or gets that response.
"""

from __future__ import annotations

from collections.abc import Iterator

from kvnode import rules
from kvnode.codec.messages import (
    EtcdDeleteRangeRequest,
    EtcdDeleteRangeResponse,
    EtcdRequestOp,
    EtcdResponseHeader,
    EtcdResponseOp,
    EtcdTxnRequest,
    EtcdTxnResponse,
    KeyspaceDeletedRange,
    KeyspaceDeletion,
    KeyspaceRequest,
    KeyspaceResponse,
)
from kvnode.invariant import invariant
from kvnode.shard.budget import Budget, SpaceAllowance, delete_space, write_cost
from kvnode.shard.keyspace.history import Keyspace, history_space
from kvnode.shard.keyspace.requests import Footprint, operations_of
from kvnode.shard.keyspace.view import Item
from kvnode.shard.rows import Rows
from kvnode.shard.version import Version


def next_step(rows: Rows, space: SpaceAllowance, deletion: KeyspaceDeletion) -> list[Item]:
    """Return the keys that the next step deletes, and advance the deletion past them."""
    budget = Budget(rows.meter, rules.KEYSPACE_DELETE_WORK_MAX)
    found: dict[bytes, Version] = {}
    history_bytes = 0
    is_first = True
    while deletion.finished_ranges < len(deletion.ranges) and budget.left >= 0:
        current = deletion.ranges[deletion.finished_ranges]
        count_before = len(found)
        for key, version in _rows_of(rows, deletion.lease, current):
            is_live = version.value is not None and key not in found  # The ranges may overlap.
            if is_live:
                history_bytes += history_space(key, version)
            space_bytes = delete_space(key, len(found) > count_before and not deletion.lease)
            has_space = len(found) < rules.DELETES_WITHOUT_SPACE or space.fits(space_bytes + history_bytes)
            if (budget.left < 0 and not is_first) or not has_space:
                current.start = key
                return list(found.items())
            is_first = False
            if is_live:
                budget.reserve(write_cost(key, 0, version))
                space.total += space_bytes
                found[key] = version
                current.deleted += 1
        current.start = current.end
        deletion.finished_ranges += 1
        rows.meter.total += rules.KEYSPACE_RANGE_COST
    return list(found.items())


def verify_next_step(rows: Rows, deletion: KeyspaceDeletion) -> None:
    """Read the rows that the next step may read. Raise `CorruptRow` if one of them is corrupt."""
    ranges = [KeyspaceDeletedRange(start=each.start, end=each.end) for each in ranges_of_next_step(deletion)]
    next_step(rows, SpaceAllowance(0), KeyspaceDeletion(ranges=ranges, lease=deletion.lease))


def ranges_of_next_step(deletion: KeyspaceDeletion) -> list[KeyspaceDeletedRange]:
    """Return the ranges that the next step can reach."""
    first = deletion.finished_ranges
    return deletion.ranges[first : first + 1 + rules.KEYSPACE_DELETE_WORK_MAX // rules.KEYSPACE_RANGE_COST]


def _rows_of(rows: Rows, lease: int, left: KeyspaceDeletedRange) -> Iterator[Item]:
    return _leased_rows(rows, lease, left) if lease else rows.scan(left.start, left.end)


def _leased_rows(rows: Rows, lease: int, left: KeyspaceDeletedRange) -> Iterator[Item]:
    for key in rows.expiry.keys_of(lease, left.start):
        if key >= left.end:
            return
        version = rows.version(key)
        invariant(version is not None and version.value is not None, "a key of a lease does not exist")
        assert version is not None
        yield key, version


def conflicts_with(keyspace: Keyspace, request: KeyspaceRequest) -> bool:
    """Return True if a read needs keys that an unfinished deletion may have changed."""
    deletion = keyspace.deletion
    if deletion is None:
        return False
    for start, end in Footprint(request).reads:
        if start < deletion.end and (end is None or deletion.start < end):
            return True
    return False


# ---- responses ---------------------------------------------------------------------------------------------


def final_response(deletion: KeyspaceDeletion, revision: int) -> bytes:
    """Add the counts to the response of the first entry. `revision` is the one after the last step."""
    response = KeyspaceResponse.decode(deletion.response)
    outer_header(response).revision = revision
    if deletion.lease:
        return response.encode()
    results: list[EtcdResponseOp] = []
    if response.txn is None:
        results.append(EtcdResponseOp(response_delete_range=response.delete_range))
    else:
        _add_results(response.txn, results)
    deletes = [result.response_delete_range for result in results if result.response_delete_range is not None]
    for delete, deferred in zip(deletes[-len(deletion.ranges) :], deletion.ranges, strict=True):
        delete.deleted = deferred.deleted
    has_deleted = False
    for result in results:  # As in etcd, the results from the first write on have the new revision.
        if result.response_delete_range is not None:
            has_deleted = has_deleted or result.response_delete_range.deleted > 0
            if has_deleted:
                _header(result.response_delete_range.header).revision = revision
        elif result.response_range is not None and has_deleted:
            _header(result.response_range.header).revision = revision
    return response.encode()


def outer_header(response: KeyspaceResponse) -> EtcdResponseHeader:
    """Return the header of the response to a delete, a transaction or a revocation."""
    if response.txn is not None:
        return _header(response.txn.header)
    if response.delete_range is not None:
        return _header(response.delete_range.header)
    assert response.done is not None
    return _header(response.done.header)


def _header(header: EtcdResponseHeader | None) -> EtcdResponseHeader:
    assert header is not None
    return header


def _add_results(txn: EtcdTxnResponse, results: list[EtcdResponseOp]) -> None:
    for result in txn.responses:
        if result.response_txn is None:
            results.append(result)
        else:
            _add_results(result.response_txn, results)


Executed = list[tuple[EtcdDeleteRangeRequest, EtcdDeleteRangeResponse]]
"""The deletes that a request has executed, in order, with their results."""


def asks_for_deleted_keys(request: KeyspaceRequest) -> bool:
    """Return True if the request has a delete with `prev_kv`."""
    for operation in operations_of(request):
        if operation.request_delete_range is not None and operation.request_delete_range.prev_kv:
            return True
    return False


def lacks_deleted_keys(request: KeyspaceRequest, response: KeyspaceResponse) -> bool:
    """Return True if `prev_kvs` is missing in the response, because the keys were deleted in steps."""
    for delete, result in executed_deletes(request, response):
        if delete.prev_kv and result.deleted > len(result.prev_kvs):
            return True
    return False


def executed_deletes(request: KeyspaceRequest, response: KeyspaceResponse) -> Executed:
    """Pair the deletes of a request with their results.

    The response need not fit the request, because a client may have reused a request id.
    """
    found: Executed = []
    if request.delete_range is not None and response.delete_range is not None:
        found.append((request.delete_range, response.delete_range))
    elif request.txn is not None and response.txn is not None:
        _add_deletes(request.txn, response.txn, found)
    return found


def _add_deletes(txn: EtcdTxnRequest, response: EtcdTxnResponse, found: Executed) -> None:
    branch: list[EtcdRequestOp] = txn.success if response.succeeded else txn.failure
    for operation, result in zip(branch, response.responses, strict=False):
        if operation.request_delete_range is not None and result.response_delete_range is not None:
            found.append((operation.request_delete_range, result.response_delete_range))
        elif operation.request_txn is not None and result.response_txn is not None:
            _add_deletes(operation.request_txn, result.response_txn, found)
