"""Validates transactions and converts their text fields. The checks raise `InvalidRequest`."""

from __future__ import annotations

from typing import Final

from kvapi.v1 import kv_pb2
from kvcommon.key_text import quote_key
from kvnode import limits
from kvnode.api.validation import kv, lease
from kvnode.codec.messages import (
    BatchOperation,
    Compare,
    DeleteRequest,
    GetRequest,
    IncrementRequest,
    PutRequest,
    RangeRequest,
    TransactionPart,
    TxnRequest,
)
from kvnode.errors import InvalidRequest
from kvnode.routing.shard_map import ShardMap
from kvnode.shard.evaluate import new_leases
from kvnode.types import STRONG, Shard

TxnOrPart = TxnRequest | TransactionPart
Request = PutRequest | GetRequest | DeleteRequest | IncrementRequest | RangeRequest

OPERATORS: Final = frozenset(kv_pb2.CompareOperator.values())
ORDERING_OPERATORS: Final = frozenset((kv_pb2.COMPARE_OPERATOR_GREATER, kv_pb2.COMPARE_OPERATOR_LESS))


def request_of(operation: BatchOperation) -> tuple[str, Request | None]:
    """Return the kind and the request of an operation in a batch or a transaction, or "" and None."""
    if operation.put is not None:
        return "put", operation.put
    if operation.get is not None:
        return "get", operation.get
    if operation.delete is not None:
        return "delete", operation.delete
    if operation.increment is not None:
        return "increment", operation.increment
    return "" if operation.range is None else "range", operation.range


def check_txn(request: TxnRequest, shard_map: ShardMap) -> None:
    """Validate a transaction, and convert all its keys and values to bytes in place."""
    check_size(request)
    check_operations(request, shard_map)
    kv.check_request_id(request.request)
    kv.check_session(request.session)
    kv.check_awaited(request.seen)
    if len(request.turn):
        kv.check_turn(request.turn, "turn")


def check_size(request: TxnRequest) -> None:
    """Check that the transaction is neither empty nor too long. Call this before iterating over it."""
    if not (request.compare or request.then or request.otherwise):
        raise InvalidRequest("then", "the transaction is empty; add a comparison or an operation")
    check_count(request)


def check_count(request: TxnOrPart) -> None:
    """Check that there are not too many comparisons and operations."""
    count = len(request.compare) + len(request.then) + len(request.otherwise)
    if count > limits.TRANSACTION_OPERATIONS_MAX:
        raise InvalidRequest(
            "then",
            f"the transaction has {count} comparisons and operations, "
            f"but the limit is {limits.TRANSACTION_OPERATIONS_MAX}",
        )


def check_operations(request: TxnOrPart, shard_map: ShardMap, shard: Shard | None = None) -> None:
    """Validate the comparisons and operations. With `shard`, all keys must belong to that shard."""
    for number, compare in enumerate(request.compare):
        if not compare.which_operand:
            raise InvalidRequest(
                f"compare[{number}]", "the comparison has no operand; set value, number, revision or exists"
            )
        try:
            _check_compare(compare)
            _check_shard(compare.key, shard_map, shard)
        except InvalidRequest as error:
            raise within(f"compare[{number}]", error) from None
    _check_branch("then", request.then, shard_map, shard)
    _check_branch("else", request.otherwise, shard_map, shard)
    if new_leases(request.otherwise):
        raise lease.misplaced_new_lease("else")
    if wanted := new_leases(request.then):
        if shard is not None:  # Only two-phase commit and lock-free reads send a part.
            raise lease.misplaced_new_lease("then")
        if any(other.ttl_ms != wanted[0].ttl_ms for other in wanted):
            raise InvalidRequest(
                "then", "the puts share one new lease, so give them the same new_lease.ttl_ms"
            )


def _check_branch(name: str, branch: list[BatchOperation], shard_map: ShardMap, shard: Shard | None) -> None:
    written: dict[bytes, None] = {}
    for number, operation in enumerate(branch):
        kind, request = request_of(operation)
        if request is None:
            raise InvalidRequest(
                f"{name}[{number}]", "the operation is empty; set put, get, delete, increment or range"
            )
        try:
            _check_operation(request, shard_map)
        except InvalidRequest as error:
            raise within(f"{name}[{number}].{kind}", error) from None
        if isinstance(request, RangeRequest):
            continue
        key = request.key
        if not isinstance(request, GetRequest):
            if key in written:
                raise InvalidRequest(
                    f"{name}[{number}]", f"key {quote_key(key)} is written twice in one branch; write it once"
                )
            written[key] = None
        try:
            _check_shard(key, shard_map, shard)
        except InvalidRequest as error:
            raise within(f"{name}[{number}]", error) from None


def _check_shard(key: bytes, shard_map: ShardMap, shard: Shard | None) -> None:
    if shard is not None and shard_map.shard_of(key) != shard:
        raise InvalidRequest(
            "key", f"key {quote_key(key)} belongs to shard {shard_map.shard_of(key)}, not to shard {shard}"
        )


def _check_compare(compare: Compare) -> None:
    if compare.operator not in OPERATORS:
        raise InvalidRequest("operator", f"{compare.operator} is not a valid comparison operator")
    compare.key = kv.either("key", compare.key, compare.key_text)
    compare.key_text = ""
    if compare.value_text is not None:
        compare.value = compare.value_text.encode()
        compare.value_text = None
    kv.check_key(compare.key)
    kv.check_value(compare.value or b"")
    if compare.exists is not None and compare.operator in ORDERING_OPERATORS:
        raise InvalidRequest("operator", "existence can only be compared with = and !=")


def _check_operation(request: Request, shard_map: ShardMap) -> None:
    _forbid("consistency", request.consistency not in (0, STRONG))
    _forbid("session", len(request.session) > 0)
    if isinstance(request, RangeRequest):
        _check_range(request)
        return
    if isinstance(request, GetRequest):
        _forbid("max_staleness_ms", request.max_staleness_ms > 0)
        _forbid("turn", request.turn is not None)
        _forbid("seen", request.seen is not None)
        kv.check_key_field(request)
        return
    _forbid("if_revision", not isinstance(request, IncrementRequest) and request.if_revision is not None)
    _forbid("previous", isinstance(request, DeleteRequest) and request.previous)
    _forbid("seen", request.seen is not None)
    _forbid("acks", request.acks > 0)
    _forbid("request", request.request is not None)
    if isinstance(request, PutRequest):
        kv.check_put_data(request)
        lease.check_put(request, shard_map)
        return
    kv.check_key_field(request)
    if isinstance(request, IncrementRequest):
        kv.check_bounds(request)
        lease.check_ttl(request.ttl_ms)


def _forbid(field: str, is_set: bool) -> None:
    if is_set:
        raise InvalidRequest(field, "not allowed inside a transaction")


def _check_range(request: RangeRequest) -> None:
    _forbid("max_staleness_ms", request.max_staleness_ms > 0)
    _forbid("seen", len(request.seen) > 0)
    _forbid("start", len(request.start) > 0)
    _forbid("end", len(request.end) > 0)
    _forbid("page_token", len(request.page_token) > 0)
    _forbid("shard", request.shard is not None)
    request.prefix = kv.either("prefix", request.prefix, request.prefix_text)
    request.prefix_text = ""
    if not request.prefix:
        raise InvalidRequest("prefix", "must not be empty for a range inside a transaction")
    for name in ("count_only", "reverse", "start_text", "end_text"):
        if getattr(request, name):
            raise InvalidRequest(
                name,
                "not allowed inside a transaction, where a range supports only prefix, limit and keys_only",
            )
    kv.check_range_limits(request)


def within(path: str, error: InvalidRequest) -> InvalidRequest:
    """Return the error for a field, with the path of the field's parent as a prefix."""
    return InvalidRequest(f"{path}.{error.field}", error.description)
