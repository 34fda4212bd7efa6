"""Validates single-key, range, watch and batch requests, and converts their text fields to bytes.

The checks raise `InvalidRequest` unless they say otherwise. Other packages rely on them and do not validate
requests again.
"""

from __future__ import annotations

from typing import Any, Final

from kvapi.v1 import kv_pb2
from kvcommon.lease_ids import OWNER_MAX
from kvnode import limits, rules
from kvnode.codec.messages import (
    BatchRequest,
    DeletePrefixRequest,
    DeleteRequest,
    GetRequest,
    IncrementRequest,
    PutRequest,
    RangeRequest,
    RequestId,
)
from kvnode.errors import InvalidRequest, SessionLost, watch_outdated_by_split
from kvnode.routing import session
from kvnode.routing.shard_map import ShardMap
from kvnode.types import BOUNDED, EVENTUAL, SESSION, STRONG

WRITE_CONSISTENCIES: Final[tuple[int, ...]] = (STRONG, EVENTUAL)
REQUEST_SESSION_SIZE_BYTES: Final = 16
"""The size of the client id in a request id, and of the transaction id in a reservation."""
Write = PutRequest | DeleteRequest | IncrementRequest
READ_CONSISTENCIES: Final[tuple[int, ...]] = (STRONG, EVENTUAL, SESSION, BOUNDED)


def check_put(request: PutRequest) -> None:
    """Validate a put, and normalize its `key`, `value` and `consistency` in place."""
    check_put_data(request)
    _check_write(request)


def check_put_data(request: PutRequest) -> None:
    """Validate and normalize the key and the value of a put."""
    request.key = either("key", request.key, request.key_text)
    request.value = either("value", request.value, request.value_text)
    request.key_text = ""
    request.value_text = ""
    check_key(request.key)
    check_value(request.value)
    if request.keep_value:
        _check_keep_value(request)
    if request.extend_only and not (request.keep_value and request.ttl_ms):
        raise InvalidRequest("extend_only", "allowed only together with keep_value and ttl_ms")


def _check_keep_value(request: PutRequest) -> None:
    if request.consistency == EVENTUAL:
        raise InvalidRequest("keep_value", "allowed only for strong writes")
    if request.if_revision is not None:
        raise InvalidRequest(
            "if_revision", "cannot be combined with keep_value; compare the revision in a transaction"
        )
    if len(request.value) or request.sequential or request.keep_ttl:
        raise InvalidRequest("keep_value", "cannot be combined with a value, sequential or keep_ttl")


def check_key_field(request: GetRequest | DeleteRequest | IncrementRequest) -> None:
    """Validate and normalize the key of a request."""
    request.key = either("key", request.key, request.key_text)
    request.key_text = ""
    check_key(request.key)


def check_delete(request: DeleteRequest) -> None:
    """Validate a delete, and normalize its `key` and `consistency` in place."""
    check_key_field(request)
    _check_write(request)
    if request.previous and (request.consistency == EVENTUAL or request.if_revision is not None):
        raise InvalidRequest("previous", "allowed only for strong deletes without if_revision")


def check_delete_prefix(request: DeletePrefixRequest) -> None:
    """Validate the deletion of a prefix, and normalize its `prefix` in place."""
    request.prefix = either("prefix", request.prefix, request.prefix_text)
    request.prefix_text = ""
    _check_lengths(request.prefix, b"", b"")
    if not request.prefix and not request.all_keys:
        raise InvalidRequest("prefix", "is empty, which selects every key; set all_keys if that is intended")
    if request.prefix and request.all_keys:
        raise InvalidRequest("prefix", "must be empty with all_keys")
    check_session(request.session)
    check_awaited(request.seen)
    check_request_id(request.request)
    if request.request is not None and not request.paged:
        raise InvalidRequest("request", "only a paged deletion can have a request id")


def check_increment(request: IncrementRequest) -> None:
    """Validate an increment, and normalize its `key` and `consistency` in place."""
    check_key_field(request)
    _check_write(request)
    check_bounds(request)
    if request.consistency == EVENTUAL and (request.min is not None or request.max is not None):
        raise InvalidRequest(
            "min",
            "only strong increments can have bounds, "
            "because an eventual one cannot see concurrent increments",
        )


def check_bounds(request: IncrementRequest) -> None:
    """Check that an increment's `min` does not exceed its `max`."""
    if request.min is not None and request.max is not None and request.min > request.max:
        raise InvalidRequest("min", f"{request.min} is greater than max, which is {request.max}")


def check_get(request: GetRequest) -> None:
    """Validate a get, and normalize its `key` and `consistency` in place."""
    check_key_field(request)
    request.consistency = _consistency(request.consistency, READ_CONSISTENCIES)
    check_session(request.session)
    _check_staleness(request.consistency, request.max_staleness_ms)
    if request.turn is not None:
        if request.consistency != STRONG:
            raise InvalidRequest("turn", "only strong reads can reserve a key")
        check_turn(request.turn.transaction, "turn.transaction")


def check_turn(transaction: bytes, path: str) -> None:
    """Check the size of the transaction id in a reservation. `path` is the field's name in errors."""
    if len(transaction) != REQUEST_SESSION_SIZE_BYTES:
        raise InvalidRequest(
            path, f"has {len(transaction)} bytes, but must be {REQUEST_SESSION_SIZE_BYTES} random bytes"
        )


def check_range(request: RangeRequest, shard_map: ShardMap) -> None:
    """Validate a range request, and normalize its bounds and `consistency` in place."""
    request.prefix = either("prefix", request.prefix, request.prefix_text)
    request.start = either("start", request.start, request.start_text)
    request.end = either("end", request.end, request.end_text)
    request.prefix_text = ""
    request.start_text = ""
    request.end_text = ""
    check_range_limits(request)
    _check_order(request.start, request.end)
    check_shard(request.shard or 0, shard_map)
    if len(request.page_token) > rules.KEY_SIZE_BYTES_MAX:
        raise InvalidRequest(
            "page_token", "not a valid page token; pass the next_page_token of the previous page"
        )
    request.consistency = _consistency(request.consistency, READ_CONSISTENCIES)
    check_session(request.session)
    _check_staleness(request.consistency, request.max_staleness_ms)
    check_awaited(request.seen)


def check_awaited(positions: Any) -> None:
    """Limit the eventual writes that a request names, because each of them may cost the read of a row."""
    if len(positions) > limits.SHARDS_MAX:
        raise InvalidRequest("seen", f"has {len(positions)} positions; send at most one for each shard")
    count = sum([len(position.awaited) for position in positions])
    if count > limits.AWAITED_WRITES_MAX:
        raise InvalidRequest(
            "seen",
            f"awaits {count} writes, but the limit is {limits.AWAITED_WRITES_MAX}; "
            "name only the latest write of each node, without its key",
        )
    for position in positions:
        if any(len(write.key) > rules.KEY_SIZE_BYTES_MAX for write in position.awaited):
            raise InvalidRequest("seen", f"awaits a key of more than {rules.KEY_SIZE_BYTES_MAX} bytes")


def check_range_limits(request: RangeRequest) -> None:
    """Check the lengths of a range's bounds and its page size."""
    _check_lengths(request.prefix, request.start, request.end)
    if request.limit > limits.RANGE_LIMIT_MAX:
        raise InvalidRequest(
            "limit",
            f"{request.limit} exceeds the maximum of {limits.RANGE_LIMIT_MAX} keys per page; "
            "use page_token to read further pages",
        )


def check_watch(request: kv_pb2.WatchRequest, shard_map: ShardMap) -> None:
    """Validate the request that starts a watch, and normalize its keys and `consistency` in place.

    Raise `StaleShardMap` or `SessionLost` if the client expects another number of shards.
    """
    shards = shard_map.shards
    if request.shards in shard_map.counts[:-1]:
        raise watch_outdated_by_split(shards)
    shard_map.check_not_missed(request.shards - 1)
    if request.shards not in (0, shards):
        raise SessionLost(
            f"the cluster was restored with {shards} shards instead of {request.shards}; start a new watch"
        )
    for name in ("key", "prefix", "start", "end"):
        move_text_field(request, name)
    _check_lengths(request.prefix, request.start, request.end)
    _check_order(request.start, request.end)
    check_shard(request.shard, shard_map)
    if request.key:
        check_key(request.key)
        if request.prefix or request.start or request.end:
            raise InvalidRequest(
                "key", "cannot be combined with prefix, start or end; watch either a key or a range"
            )
    consistency: Any = _consistency(request.consistency, READ_CONSISTENCIES)
    request.consistency = consistency
    check_session(request.session)
    check_awaited(request.seen)
    if request.max_staleness_ms and request.consistency == EVENTUAL:
        raise InvalidRequest(
            "max_staleness_ms",
            "not allowed for eventual watches, which continue even on a partitioned replica",
        )
    for name, minimum in (
        ("max_staleness_ms", limits.WATCH_STALENESS_MS_MIN),
        ("mark_ms", limits.WATCH_PROGRESS_INTERVAL_MS_MIN),
    ):
        if 0 < getattr(request, name) < minimum:
            raise InvalidRequest(
                name, f"{getattr(request, name)} is too small; the minimum for a watch is {minimum}"
            )
    if any(not kv_pb2.EVENT_KIND_PUT <= kind <= kv_pb2.EVENT_KIND_SUPERSEDED for kind in request.only):
        raise InvalidRequest(
            "only", "may contain only EVENT_KIND_PUT, EVENT_KIND_DELETE and EVENT_KIND_SUPERSEDED"
        )
    try:
        session.decode(request.resume)
    except InvalidRequest:
        raise InvalidRequest(
            "resume", "not a valid resume token; start a new watch with a snapshot and without the token"
        ) from None


def _check_lengths(prefix: bytes, start: bytes, end: bytes) -> None:
    for name, bound in (("prefix", prefix), ("start", start), ("end", end)):
        if len(bound) > rules.KEY_SIZE_BYTES_MAX + 1:
            raise InvalidRequest(
                name, f"has {len(bound)} bytes, but a key has at most {rules.KEY_SIZE_BYTES_MAX}"
            )


def _check_order(start: bytes, end: bytes) -> None:
    if end and start >= end:
        raise InvalidRequest("end", "must be greater than start; leave it empty for no upper bound")


def check_shard(shard: int, shard_map: ShardMap) -> None:
    """Check that the shard exists. Raise `StaleShardMap` if this node cannot know."""
    shard_map.check_not_missed(shard)
    shards = shard_map.shards
    if shard >= shards:
        raise InvalidRequest("shard", f"there is no shard {shard}; the cluster has {shards} shards")


def check_batch(request: BatchRequest) -> None:
    """Check the number of a batch's operations. Each of them is validated, and can fail, separately."""
    if len(request.operations) > limits.BATCH_OPERATIONS_MAX:
        raise InvalidRequest(
            "operations",
            f"the batch has {len(request.operations)} operations, "
            f"but the limit is {limits.BATCH_OPERATIONS_MAX}; split it",
        )


def either(name: str, value: bytes, text: str) -> bytes:
    """Return the value of the field `name`, which a request may set either as bytes or as text."""
    if not len(text):
        return value
    if len(value):
        raise InvalidRequest(f"{name}_text", f"{name} is also set; set only one of the two")
    return text.encode()


def move_text_field(request: Any, name: str) -> None:
    """Move the text form of a library message's field, if it is set, into the bytes field `name`."""
    setattr(request, name, either(name, getattr(request, name), getattr(request, f"{name}_text")))
    setattr(request, f"{name}_text", "")


def check_key(key: bytes) -> None:
    """Check that a key is neither empty nor too long."""
    if not key:
        raise InvalidRequest("key", f"must not be empty; a key has 1 to {rules.KEY_SIZE_BYTES_MAX} bytes")
    if len(key) > rules.KEY_SIZE_BYTES_MAX:
        raise InvalidRequest("key", f"has {len(key)} bytes, but the limit is {rules.KEY_SIZE_BYTES_MAX}")


def check_value(value: bytes) -> None:
    """Check that a value is not too large."""
    if len(value) > limits.VALUE_SIZE_BYTES_MAX:
        raise InvalidRequest(
            "value", f"has {len(value)} bytes, but the limit is {limits.VALUE_SIZE_BYTES_MAX}"
        )


def _consistency(consistency: int, allowed: tuple[int, ...]) -> int:
    """Return the consistency to use for the one that a request states."""
    if consistency and consistency not in allowed:
        names = ", ".join(kv_pb2.Consistency.Name(item) for item in allowed)
        raise InvalidRequest(
            "consistency", f"{consistency} is not valid for this operation; use one of {names}"
        )
    return consistency or STRONG


def check_session(token: bytes) -> None:
    """Check that a session token, if there is one, is well-formed."""
    if len(token):
        # Decode it now. When the response's token is built, a write has already taken effect.
        session.parsed(token)


def check_request_id(name: RequestId | None) -> None:
    """Check that the field `request`, if it is set, is a well-formed request id."""
    if name is None:
        return
    if len(name.session) != REQUEST_SESSION_SIZE_BYTES:
        raise InvalidRequest(
            "request.session",
            f"has {len(name.session)} bytes, but must be {REQUEST_SESSION_SIZE_BYTES} random bytes",
        )
    if name.owner > OWNER_MAX:
        raise InvalidRequest("request.owner", f"is {name.owner}, but the node sets this field; leave it out")
    if not name.acknowledged < name.sequence:
        raise InvalidRequest(
            "request.acknowledged",
            f"{name.acknowledged} must be less than sequence, which is {name.sequence}",
        )


def _check_write(request: Write) -> None:
    request.consistency = _consistency(request.consistency, WRITE_CONSISTENCIES)
    check_session(request.session)
    check_request_id(request.request)
    if request.consistency == EVENTUAL:
        if request.request is not None:
            raise InvalidRequest(
                "request", "only strong writes can have a request id; omit it from eventual writes"
            )
        if not isinstance(request, IncrementRequest) and request.if_revision is not None:
            raise InvalidRequest(
                "if_revision",
                "only strong writes can be conditional, "
                "because an eventual write is accepted before it has a revision",
            )
        if request.acks > limits.ACKS_MAX:
            raise InvalidRequest(
                "acks", f"{request.acks} is too many; a shard has at most {limits.ACKS_MAX} replicas"
            )
    elif request.acks:
        raise InvalidRequest(
            "acks", "allowed only for eventual writes; a strong write always waits for a majority"
        )


def _check_staleness(consistency: int, max_staleness_ms: int) -> None:
    if consistency == BOUNDED and not max_staleness_ms:
        raise InvalidRequest("max_staleness_ms", "must be set for a bounded read")
    if consistency != BOUNDED and max_staleness_ms:
        raise InvalidRequest("max_staleness_ms", "allowed only for bounded reads")
