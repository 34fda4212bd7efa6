"""Validates single-key, range, watch and batch requests, and converts their text fields to bytes.

The checks raise `InvalidRequest` unless they say otherwise. Other packages rely on them and do not validate
requests again.
"""

from __future__ import annotations

from typing import Final

from kvapi.v1 import kv_pb2, two_phase_commit_pb2
from kvnode import limits
from kvnode.codec import kv
from kvnode.errors import InvalidRequest, SessionLost
from kvnode.routing import session
from kvnode.shard.client_sessions import RequestId

STRONG = kv_pb2.CONSISTENCY_STRONG
EVENTUAL = kv_pb2.CONSISTENCY_EVENTUAL
WRITE_CONSISTENCIES: Final = (STRONG, EVENTUAL)
REQUEST_SESSION_SIZE_BYTES: Final = 16
"""The size of the client id in a request id, and of the transaction id in a reservation."""
Write = kv_pb2.PutRequest | kv_pb2.DeleteRequest | kv_pb2.IncrementRequest
Read = kv_pb2.GetRequest | kv_pb2.RangeRequest | kv_pb2.WatchRequest
EVENTUAL_REQUEST_ID_MESSAGE: Final = "only strong writes can have a request id; omit it from eventual writes"
READ_CONSISTENCIES: Final = (STRONG, EVENTUAL, kv_pb2.CONSISTENCY_SESSION, kv_pb2.CONSISTENCY_BOUNDED)


def check_put(request: kv_pb2.PutRequest) -> None:
    """Validate a put, and normalize its `key`, `value` and `consistency` in place."""
    decode_text_fields(request, "key", "key_text")
    decode_text_fields(request, "value", "value_text")
    check_key(request.key)
    check_value(request.value)
    _check_write(request)


def check_simple(request: kv.SimpleRequest) -> None:
    """Validate a simple put or get. `LocalReplicas.check_generation` checks its session token."""
    check_key(request.key)
    check_value(request.value)
    if request.request is not None:
        _check_id_fields(request.request, "request")
        if request.consistency == kv.EVENTUAL:
            raise InvalidRequest("request", EVENTUAL_REQUEST_ID_MESSAGE)


def check_delete(request: kv_pb2.DeleteRequest) -> None:
    """Validate a delete, and normalize its `key` and `consistency` in place."""
    decode_text_fields(request, "key", "key_text")
    check_key(request.key)
    _check_write(request)


def check_increment(request: kv_pb2.IncrementRequest) -> None:
    """Validate an increment, and normalize its `key` and `consistency` in place."""
    decode_text_fields(request, "key", "key_text")
    check_key(request.key)
    _check_write(request)
    check_bounds(request)
    if request.consistency == EVENTUAL and (request.HasField("min") or request.HasField("max")):
        raise InvalidRequest(
            "min",
            "only strong increments can have bounds, "
            "because an eventual one cannot see concurrent increments",
        )


def check_bounds(request: kv_pb2.IncrementRequest) -> None:
    """Check that an increment's `min` does not exceed its `max`."""
    if request.HasField("min") and request.HasField("max") and request.min > request.max:
        raise InvalidRequest("min", f"{request.min} is greater than max, which is {request.max}")


def check_get(request: kv_pb2.GetRequest) -> None:
    """Validate a get, and normalize its `key` and `consistency` in place."""
    decode_text_fields(request, "key", "key_text")
    check_key(request.key)
    _check_consistency(request, READ_CONSISTENCIES)
    _check_staleness(request)
    if request.HasField("turn"):
        if request.consistency != STRONG:
            raise InvalidRequest("turn", "only strong reads can reserve a key")
        check_turn(request.turn.transaction, "turn.transaction")


def check_turn(transaction: bytes, path: str) -> None:
    """Check the size of the transaction id in a reservation. `path` is the field's name in errors."""
    if len(transaction) != REQUEST_SESSION_SIZE_BYTES:
        raise InvalidRequest(
            path, f"has {len(transaction)} bytes, but must be {REQUEST_SESSION_SIZE_BYTES} random bytes"
        )


def check_range(request: kv_pb2.RangeRequest, shards: int) -> None:
    """Validate a range request, and normalize its bounds and `consistency` in place."""
    for name in ("prefix", "start", "end"):
        decode_text_fields(request, name, f"{name}_text")
    check_range_limits(request)
    _check_bounds_and_shard(request, shards)
    if len(request.page_token) > limits.KEY_SIZE_BYTES_MAX:
        raise InvalidRequest(
            "page_token", "not a valid page token; pass the next_page_token of the previous page"
        )
    _check_consistency(request, READ_CONSISTENCIES)
    _check_staleness(request)


def check_range_limits(request: kv_pb2.RangeRequest) -> None:
    """Check the lengths of a range's bounds and its page size."""
    _check_lengths(request)
    if request.limit > limits.RANGE_LIMIT_MAX:
        raise InvalidRequest(
            "limit",
            f"{request.limit} exceeds the maximum of {limits.RANGE_LIMIT_MAX} keys per page; "
            "use page_token to read further pages",
        )


def check_watch(request: kv_pb2.WatchRequest, shards: int) -> None:
    """Validate the request that starts a watch, and normalize its keys and `consistency` in place.

    Raise `SessionLost` if the client expects another number of shards.
    """
    if request.shards not in (0, shards):
        raise SessionLost(
            f"the cluster was restored with {shards} shards instead of {request.shards}; start a new watch"
        )
    for name in ("key", "prefix", "start", "end"):
        decode_text_fields(request, name, f"{name}_text")
    _check_lengths(request)
    _check_bounds_and_shard(request, shards)
    if request.key:
        check_key(request.key)
        if request.prefix or request.start or request.end:
            raise InvalidRequest(
                "key", "cannot be combined with prefix, start or end; watch either a key or a range"
            )
    _check_consistency(request, READ_CONSISTENCIES)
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


def _check_lengths(request: kv_pb2.RangeRequest | kv_pb2.WatchRequest) -> None:
    for name in ("prefix", "start", "end"):
        if len(getattr(request, name)) > limits.KEY_SIZE_BYTES_MAX + 1:
            raise InvalidRequest(
                name,
                f"has {len(getattr(request, name))} bytes, but a key has at most {limits.KEY_SIZE_BYTES_MAX}",
            )


def _check_bounds_and_shard(request: kv_pb2.RangeRequest | kv_pb2.WatchRequest, shards: int) -> None:
    if request.end and request.start >= request.end:
        raise InvalidRequest("end", "must be greater than start; leave it empty for no upper bound")
    check_shard(request.shard, shards)


def check_shard(shard: int, shards: int) -> None:
    """Check that the shard exists in a cluster with `shards` shards."""
    if shard >= shards:
        raise InvalidRequest("shard", f"there is no shard {shard}; the cluster has {shards} shards")


def check_batch(request: kv_pb2.BatchRequest) -> None:
    """Check the size of a batch. Each of its operations is validated, and can fail, separately."""
    if len(request.operations) > limits.BATCH_OPERATIONS_MAX:
        raise InvalidRequest(
            "operations",
            f"the batch has {len(request.operations)} operations, "
            f"but the limit is {limits.BATCH_OPERATIONS_MAX}; split it",
        )
    if request.ByteSize() > limits.REQUEST_SIZE_BYTES_MAX:
        raise InvalidRequest(
            "operations",
            f"the batch has {request.ByteSize()} bytes, but the limit is {limits.REQUEST_SIZE_BYTES_MAX}; "
            "split it",
        )


def encode_text_fields(response: kv_pb2.GetResponse | kv_pb2.KeyValue, key: bytes) -> None:
    """Set `key_text` and `value_text` in a response, replacing bytes that are not valid UTF-8."""
    response.key_text = key.decode(errors="replace")
    response.value_text = response.value.decode(errors="replace")


def decode_text_fields(request: object, name: str, text_name: str) -> None:
    """Move the text field `text_name`, if it is set, into the bytes field `name`."""
    text = getattr(request, text_name)
    if text:
        if getattr(request, name):
            raise InvalidRequest(text_name, f"{name} is also set; set only one of the two")
        setattr(request, name, text.encode())
        setattr(request, text_name, "")


def check_key(key: bytes) -> None:
    """Check that a key is neither empty nor too long."""
    if not key:
        raise InvalidRequest("key", f"must not be empty; a key has 1 to {limits.KEY_SIZE_BYTES_MAX} bytes")
    if len(key) > limits.KEY_SIZE_BYTES_MAX:
        raise InvalidRequest("key", f"has {len(key)} bytes, but the limit is {limits.KEY_SIZE_BYTES_MAX}")


def check_value(value: bytes) -> None:
    """Check that a value is not too large."""
    if len(value) > limits.VALUE_SIZE_BYTES_MAX:
        raise InvalidRequest(
            "value", f"has {len(value)} bytes, but the limit is {limits.VALUE_SIZE_BYTES_MAX}"
        )


def _check_consistency(request: Write | Read, allowed: tuple[int, ...]) -> None:
    if request.consistency == kv_pb2.CONSISTENCY_UNSPECIFIED:
        request.consistency = STRONG
    elif request.consistency not in allowed:
        names = ", ".join(kv_pb2.Consistency.Name(consistency) for consistency in allowed)
        raise InvalidRequest(
            "consistency", f"{request.consistency} is not valid for this operation; use one of {names}"
        )
    check_session(request)


def check_session(request: Write | Read | kv_pb2.TxnRequest) -> None:
    """Check that the request's session token, if it has one, is well-formed."""
    if request.session:
        # Decode it now. When the response's token is built, a write has already taken effect.
        session.decode(request.session)


def check_request_id(
    request: Write | kv_pb2.TxnRequest | two_phase_commit_pb2.DecideRequest, path: str
) -> None:
    """Check that the request id, if there is one, is well-formed. `path` is the field's name in errors."""
    if request.HasField("request"):
        _check_id_fields(request.request, path)


def _check_id_fields(name: RequestId, path: str) -> None:
    if len(name.session) != REQUEST_SESSION_SIZE_BYTES:
        raise InvalidRequest(
            f"{path}.session",
            f"has {len(name.session)} bytes, but must be {REQUEST_SESSION_SIZE_BYTES} random bytes",
        )
    if not name.acknowledged < name.sequence:
        raise InvalidRequest(
            f"{path}.acknowledged",
            f"{name.acknowledged} must be less than sequence, which is {name.sequence}",
        )


def _check_write(request: Write) -> None:
    _check_consistency(request, WRITE_CONSISTENCIES)
    check_request_id(request, "request")
    if request.consistency == EVENTUAL:
        if request.HasField("request"):
            raise InvalidRequest("request", EVENTUAL_REQUEST_ID_MESSAGE)
        if not isinstance(request, kv_pb2.IncrementRequest) and request.HasField("if_revision"):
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


def _check_staleness(request: kv_pb2.GetRequest | kv_pb2.RangeRequest) -> None:
    bounded = request.consistency == kv_pb2.CONSISTENCY_BOUNDED
    if bounded and not request.max_staleness_ms:
        raise InvalidRequest("max_staleness_ms", "must be set for a bounded read")
    if not bounded and request.max_staleness_ms:
        raise InvalidRequest("max_staleness_ms", "allowed only for bounded reads")
