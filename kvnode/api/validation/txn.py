"""Validates transactions and converts their text fields. The checks raise `InvalidRequest`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from kvapi.v1 import kv_pb2, two_phase_commit_pb2
from kvnode import limits
from kvnode.api.validation import kv
from kvnode.errors import InvalidRequest

TxnOrPart = kv_pb2.TxnRequest | two_phase_commit_pb2.TransactionPart
_FORBIDDEN_FIELDS = (
    "consistency",
    "if_revision",
    "acks",
    "session",
    "request",
    "max_staleness_ms",
    "start",
    "end",
    "page_token",
    "shard",
    "turn",
)
"""The fields of single operations that are not allowed inside a transaction."""


def check_txn(request: kv_pb2.TxnRequest) -> None:
    """Validate a transaction, and convert all its keys and values to bytes in place."""
    check_size(request)
    for _ in check_operations(request):
        pass
    kv.check_request_id(request, "request")
    kv.check_session(request)
    if request.turn:
        kv.check_turn(request.turn, "turn")


def check_size(request: kv_pb2.TxnRequest) -> None:
    """Check that the transaction is neither empty nor too large. Call this before iterating over it."""
    if not (request.compare or request.then or request.otherwise):
        raise InvalidRequest("then", "the transaction is empty; add a comparison or an operation")
    check_count(request)
    if request.ByteSize() > limits.REQUEST_SIZE_BYTES_MAX:
        raise InvalidRequest(
            "then",
            f"the transaction has {request.ByteSize()} bytes, "
            f"but the limit is {limits.REQUEST_SIZE_BYTES_MAX}",
        )


def check_count(request: TxnOrPart) -> None:
    """Check that there are not too many comparisons and operations."""
    count = len(request.compare) + len(request.then) + len(request.otherwise)
    if count > limits.TRANSACTION_OPERATIONS_MAX:
        raise InvalidRequest(
            "then",
            f"the transaction has {count} comparisons and operations, "
            f"but the limit is {limits.TRANSACTION_OPERATIONS_MAX}",
        )


def check_operations(request: TxnOrPart) -> Iterator[tuple[str, bytes]]:
    """Validate the comparisons and operations, and yield the field path and key of all except ranges."""
    for number, compare in enumerate(request.compare):
        _check_compare(f"compare[{number}]", compare)
        yield f"compare[{number}].key", compare.key
    for name, operations in (("then", request.then), ("else", request.otherwise)):
        written: dict[bytes, None] = {}
        for number, operation in enumerate(operations):
            path = f"{name}[{number}]"
            key = _check_operation(path, operation)
            if key is None:
                continue
            if operation.WhichOneof("operation") != "get":
                if key in written:
                    raise InvalidRequest(path, f"key {key!r} is written twice in one branch; write it once")
                written[key] = None
            yield f"{path}.key", key


def _check_compare(path: str, compare: kv_pb2.Compare) -> None:
    if compare.WhichOneof("operand") is None:
        raise InvalidRequest(path, "the comparison has no operand; set value, number, revision or exists")
    if compare.operator not in kv_pb2.CompareOperator.values():
        raise InvalidRequest(f"{path}.operator", f"{compare.operator} is not a valid comparison operator")
    with field_path(path):
        kv.decode_text_fields(compare, "key", "key_text")
        if compare.WhichOneof("operand") == "value_text":
            compare.value = compare.value_text.encode()
        kv.check_key(compare.key)
        kv.check_value(compare.value)
    ordered = compare.operator in (kv_pb2.COMPARE_OPERATOR_GREATER, kv_pb2.COMPARE_OPERATOR_LESS)
    if ordered and compare.WhichOneof("operand") == "exists":
        raise InvalidRequest(f"{path}.operator", "existence can only be compared with = and !=")


def _check_operation(path: str, operation: kv_pb2.BatchOperation) -> bytes | None:
    """Validate one operation, and return its key, or None for a range."""
    kind = operation.WhichOneof("operation")
    if kind is None:
        raise InvalidRequest(path, "the operation is empty; set put, get, delete, increment or range")
    request: Any = getattr(operation, kind)
    for name in _FORBIDDEN_FIELDS:
        field = request.DESCRIPTOR.fields_by_name.get(name)
        is_set = field is not None and (
            request.HasField(name) if field.has_presence else bool(getattr(request, name))
        )
        strong = name == "consistency" and request.consistency == kv_pb2.CONSISTENCY_STRONG
        if is_set and not strong:
            raise InvalidRequest(f"{path}.{kind}.{name}", "not allowed inside a transaction")
    with field_path(f"{path}.{kind}"):
        if kind == "range":
            _check_range(request)
            return None
        kv.decode_text_fields(request, "key", "key_text")
        kv.check_key(request.key)
        if kind == "increment":
            kv.check_bounds(request)
        if kind == "put":
            kv.decode_text_fields(request, "value", "value_text")
            kv.check_value(request.value)
    return bytes(request.key)


def _check_range(request: kv_pb2.RangeRequest) -> None:
    kv.decode_text_fields(request, "prefix", "prefix_text")
    if not request.prefix:
        raise InvalidRequest("prefix", "must not be empty for a range inside a transaction")
    for name in ("count_only", "reverse", "start_text", "end_text"):
        if getattr(request, name):
            raise InvalidRequest(
                name,
                "not allowed inside a transaction, where a range supports only prefix, limit and keys_only",
            )
    kv.check_range_limits(request)


class field_path:
    """A context manager that prefixes the field of an `InvalidRequest` with its parent's path."""

    def __init__(self, path: str) -> None:
        self._path = path

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, InvalidRequest):
            raise InvalidRequest(f"{self._path}.{error.field}", error.description) from None


def encode_text_results(request: kv_pb2.TxnRequest, response: kv_pb2.TxnResponse) -> None:
    """Set the text form of the keys and values in a transaction's read results."""
    for operation, result in zip(
        request.then if response.succeeded else request.otherwise, response.results, strict=False
    ):
        if result.WhichOneof("result") == "get":
            kv.encode_text_fields(result.get, operation.get.key)
        for item in result.range.items if result.WhichOneof("result") == "range" else ():
            kv.encode_text_fields(item, item.key)
