"""Validates and encodes the comparisons and operations of a transaction."""

from __future__ import annotations

from kvapi.v1 import kv_pb2
from kvclient._namespace import ROOT, Namespace
from kvclient._requests import increment_request, invalid
from kvclient.expressions import Compare, Delete, Expire, Get, Increment, Operation, Put, Range

_OPERATORS = {
    "==": kv_pb2.COMPARE_OPERATOR_EQUAL,
    "!=": kv_pb2.COMPARE_OPERATOR_NOT_EQUAL,
    ">": kv_pb2.COMPARE_OPERATOR_GREATER,
    "<": kv_pb2.COMPARE_OPERATOR_LESS,
}


def encode_compare(compare: Compare, namespace: Namespace = ROOT) -> kv_pb2.Compare:
    key = compare.key if compare.has_full_key else namespace.full_key(compare.key)
    encoded = kv_pb2.Compare(key=key, operator=_OPERATORS[compare.operator])
    setattr(encoded, compare.subject, compare.operand)
    return encoded


def encode_operation(operation: Operation, namespace: Namespace = ROOT) -> kv_pb2.BatchOperation:
    """Encode an operation. For a put with a lease object, the caller must fill in the lease's id."""
    if isinstance(operation, Range):
        page = kv_pb2.RangeRequest(
            prefix=namespace.prefix + operation.prefix, limit=operation.limit, keys_only=operation.keys_only
        )
        return kv_pb2.BatchOperation(range=page)
    key = namespace.full_key(operation.key)
    match operation:
        case Put():
            put = kv_pb2.PutRequest(
                key=key,
                value=operation.value,
                ttl_ms=operation.ttl_ms,
                lease=operation.lease if isinstance(operation.lease, int) else 0,
                sequential=operation.sequential,
                keep_ttl=operation.keep_ttl,
            )
            return kv_pb2.BatchOperation(put=put)
        case Get():
            return kv_pb2.BatchOperation(get=kv_pb2.GetRequest(key=key))
        case Delete():
            return kv_pb2.BatchOperation(delete=kv_pb2.DeleteRequest(key=key))
        case Expire():
            put = kv_pb2.PutRequest(key=key, ttl_ms=operation.ttl_ms, keep_value=True)
            return kv_pb2.BatchOperation(put=put)
        case Increment():
            increment = increment_request(key, operation.by, operation.min, operation.max)
            increment.ttl_ms = operation.ttl_ms
            if not operation.keep_ttl:
                increment.keep_ttl = False
            return kv_pb2.BatchOperation(increment=increment)


def checked_compares(compares: tuple[Compare, ...]) -> tuple[Compare, ...]:
    """Validate the arguments of `if_` and return them."""
    for compare in compares:
        if not isinstance(compare, Compare):
            raise invalid(
                "compare",
                f"expected a comparison such as Key('k').value == 'v' or Key('k').exists(), "
                f"got {type(compare).__name__}",
            )
    return compares


def checked_operations(branch: str, operations: tuple[Operation, ...]) -> tuple[Operation, ...]:
    """Validate the arguments of `then` or `else_` and return them."""
    for operation in operations:
        if not isinstance(operation, Operation):
            hint = "; pass them one by one, or with *" if isinstance(operation, (list, tuple)) else ""
            raise invalid(
                branch,
                f"expected kvclient.Put, Get, Delete, Expire, Increment or Range, "
                f"got {type(operation).__name__}{hint}",
            )
    return operations
