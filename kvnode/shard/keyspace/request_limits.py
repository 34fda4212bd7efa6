"""The limits that each keyspace sets on requests, like etcd's `--max-txn-ops` and `--max-request-bytes`.

The node that receives a request may not know its keyspace, so it checks only the ceilings. The leader checks
a write against the keyspace's limits before it proposes it, and a replica checks a read before it serves it.
"""

from __future__ import annotations

from typing import Final

from kvcommon import keyspaces
from kvnode import rules
from kvnode.codec.messages import EtcdTxnRequest, KeyspaceLimits, KeyspaceRequest
from kvnode.errors import KeyspaceError
from kvnode.shard.keyspace.kinds import is_logged
from kvnode.shard.keyspace.requests import operations_of

DEFAULTS: Final = KeyspaceLimits(
    txn_operations_max=128, request_size_bytes_max=rules.KEYSPACE_REQUEST_SIZE_BYTES_DEFAULT
)
"""etcd's defaults."""
CEILINGS: Final = KeyspaceLimits(
    txn_operations_max=keyspaces.TXN_OPERATIONS_CEILING,
    request_size_bytes_max=rules.KEYSPACE_REQUEST_SIZE_BYTES_CEILING,
)
_ALL_OPERATIONS_MIN: Final = 4_096
"""A transaction may have this many operations in all its branches, or two full branches if that is more."""
_REQUEST_OVERHEAD_BYTES: Final = 16
_OPERATION_OVERHEAD_BYTES: Final = 8
"""The sizes that etcd's encoding adds to a request and to each of its operations."""
_TRANSPORT_SLACK_BYTES: Final = 512 * 1024
"""etcd's transport rejects a message that exceeds the limit by more than this, with another error."""


def check_operations(request: KeyspaceRequest, allowed: KeyspaceLimits) -> None:
    """Raise `KeyspaceError` if the request is a transaction with too many operations."""
    if request.txn is None:
        return
    all_max = max(_ALL_OPERATIONS_MIN, 2 * allowed.txn_operations_max)
    problem = ""
    if (count := _operations_needed(request.txn)) > allowed.txn_operations_max:
        problem = f"{count} operations or comparisons, but the limit is {allowed.txn_operations_max}"
    elif len(operations_of(request)) - 1 > all_max:
        problem = f"more than {all_max} operations in all its branches"
    if problem:
        advice = _advice(request, "--max-txn-ops", allowed.txn_operations_max, CEILINGS.txn_operations_max)
        raise KeyspaceError(f"the transaction has {problem}; {advice}", kind="too_many_operations")


def check_size(request: KeyspaceRequest, allowed: KeyspaceLimits) -> None:
    """Raise `KeyspaceError` if a put, a delete or a transaction is too large."""
    size_bytes = _size_of(request)
    size_max = allowed.request_size_bytes_max
    if size_bytes <= size_max:
        return
    message_max = size_max + _TRANSPORT_SLACK_BYTES
    if size_bytes > message_max and (message_bytes := len(_message_of(request))) > message_max:
        raise KeyspaceError(
            f"grpc: received message larger than max ({message_bytes} vs. {message_max})",
            kind="too_much_work",
        )
    if is_logged(request):
        advice = _advice(request, "--max-request-bytes", size_max, CEILINGS.request_size_bytes_max)
        raise KeyspaceError(
            f"the request has about {size_bytes} bytes, but the limit is {size_max}; {advice}",
            kind="too_large",
        )


def check_limits(request: KeyspaceRequest, allowed: KeyspaceLimits) -> None:
    """Raise `KeyspaceError` if the request exceeds either limit."""
    check_operations(request, allowed)
    check_size(request, allowed)


def _operations_needed(txn: EtcdTxnRequest) -> int:
    """Return the lowest limit that permits the transaction. A nested one gets what its parent leaves."""
    nested = 0
    for operation in txn.success + txn.failure:
        if operation.request_txn is not None:
            nested = max(nested, _operations_needed(operation.request_txn))
    return nested + max(len(txn.compare), len(txn.success), len(txn.failure))


def _size_of(request: KeyspaceRequest) -> int:
    if request.put is not None:
        return (
            _REQUEST_OVERHEAD_BYTES
            + _OPERATION_OVERHEAD_BYTES
            + len(request.put.key)
            + len(request.put.value)
        )
    operations = operations_of(request)
    size_bytes = _REQUEST_OVERHEAD_BYTES if operations else 0
    for operation in operations:
        size_bytes += _OPERATION_OVERHEAD_BYTES
        if (put := operation.request_put) is not None:
            size_bytes += len(put.key) + len(put.value)
        elif (read := operation.request_range) is not None:
            size_bytes += len(read.key) + len(read.range_end)
        elif (delete := operation.request_delete_range) is not None:
            size_bytes += len(delete.key) + len(delete.range_end)
        elif operation.request_txn is not None:
            for compare in operation.request_txn.compare:
                size_bytes += len(compare.key) + len(compare.range_end) + len(compare.value or b"")
    return size_bytes


def _message_of(request: KeyspaceRequest) -> bytes:
    if request.put is not None:
        return request.put.encode()
    return b"" if request.txn is None else request.txn.encode()


def _advice(request: KeyspaceRequest, option: str, limit: int, ceiling: int) -> str:
    command = f", or raise the limit with: kvctl etcd set {request.keyspace} {option} {ceiling}"
    return "split it" + (command if limit < ceiling else "")
