"""Validates requests and translates their text fields; no other package sees a request that is out of bounds."""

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
WRITE_LEVELS: Final = (STRONG, EVENTUAL)
REQUEST_SESSION_SIZE_BYTES: Final = 16
"""Of a client's session, and of a transaction in a line."""
Write = kv_pb2.PutRequest | kv_pb2.DeleteRequest | kv_pb2.IncrementRequest
Read = kv_pb2.GetRequest | kv_pb2.RangeRequest | kv_pb2.WatchRequest
ONLY_STRONG_NAMED: Final = "only strong writes take a request id; leave it out of eventual writes"
READ_LEVELS: Final = (STRONG, EVENTUAL, kv_pb2.CONSISTENCY_SESSION, kv_pb2.CONSISTENCY_BOUNDED)


def check_put(request: kv_pb2.PutRequest) -> None:
    """Raises `InvalidRequest`; afterwards `key`, `value` and `consistency` are set."""
    decode_text_fields(request, "key", "key_text")
    decode_text_fields(request, "value", "value_text")
    check_key(request.key)
    check_value(request.value)
    _check_level(request, WRITE_LEVELS)
    _check_write(request)


def check_plain(request: kv.SimpleRequest) -> None:
    """The same of a plain put or get, but for its session, which `LocalReplicas.check_generation` reads."""
    check_key(request.key)
    check_value(request.value)
    if request.request is not None:
        _check_name(request.request, "request")
        if request.consistency == kv.EVENTUAL:
            raise InvalidRequest("request", ONLY_STRONG_NAMED)


def check_delete(request: kv_pb2.DeleteRequest) -> None:
    """As `check_put`."""
    decode_text_fields(request, "key", "key_text")
    check_key(request.key)
    _check_level(request, WRITE_LEVELS)
    _check_write(request)


def check_increment(request: kv_pb2.IncrementRequest) -> None:
    """As `check_put`."""
    decode_text_fields(request, "key", "key_text")
    check_key(request.key)
    _check_level(request, WRITE_LEVELS)
    _check_write(request)
    check_bounds(request)
    if request.consistency == EVENTUAL and (request.HasField("min") or request.HasField("max")):
        raise InvalidRequest(
            "min", "only a strong increment has bounds; an eventual one does not know what others add"
        )


def check_bounds(request: kv_pb2.IncrementRequest) -> None:
    """Raises `InvalidRequest` for bounds that no number keeps."""
    if request.HasField("min") and request.HasField("max") and request.min > request.max:
        raise InvalidRequest("min", f"{request.min} is above max, which is {request.max}")


def check_get(request: kv_pb2.GetRequest) -> None:
    """As `check_put`."""
    decode_text_fields(request, "key", "key_text")
    check_key(request.key)
    _check_level(request, READ_LEVELS)
    _check_staleness(request)
    if request.HasField("turn"):
        if request.consistency != STRONG:
            raise InvalidRequest("turn", "only strong reads take turns")
        check_turn(request.turn.transaction, "turn.transaction")


def check_turn(transaction: bytes, path: str) -> None:
    """Raises `InvalidRequest` for what names no transaction in a line."""
    if len(transaction) != REQUEST_SESSION_SIZE_BYTES:
        raise InvalidRequest(
            path, f"{len(transaction)} bytes; it is {REQUEST_SESSION_SIZE_BYTES} random ones"
        )


def check_range(request: kv_pb2.RangeRequest, shards: int) -> None:
    """As `check_put`, for a range."""
    for name in ("prefix", "start", "end"):
        decode_text_fields(request, name, f"{name}_text")
    check_range_limits(request)
    _check_place(request, shards)
    if len(request.page_token) > limits.KEY_SIZE_BYTES_MAX:
        raise InvalidRequest("page_token", "not a token of this server")
    _check_level(request, READ_LEVELS)
    _check_staleness(request)


def check_range_limits(request: kv_pb2.RangeRequest) -> None:
    """Raises `InvalidRequest` for bounds that no key has, or a page that is too large."""
    _check_lengths(request)
    if request.limit > limits.RANGE_LIMIT_MAX:
        raise InvalidRequest(
            "limit",
            f"{request.limit}, a page has at most {limits.RANGE_LIMIT_MAX} keys; ask for the next page with page_token",
        )


def check_watch(request: kv_pb2.WatchRequest, shards: int) -> None:
    """As `check_put`, for the beginning of a watch."""
    if request.shards not in (0, shards):
        raise SessionLost(
            f"the cluster was restored with {shards} shards instead of {request.shards}: begin the watch anew"
        )
    for name in ("key", "prefix", "start", "end"):
        decode_text_fields(request, name, f"{name}_text")
    _check_lengths(request)
    _check_place(request, shards)
    if request.key:
        check_key(request.key)
        if request.prefix or request.start or request.end:
            raise InvalidRequest("key", "a watch is of one key, or has a prefix and bounds; give one of them")
    _check_level(request, READ_LEVELS)
    if request.max_staleness_ms and request.consistency == EVENTUAL:
        raise InvalidRequest(
            "max_staleness_ms", "not for eventual watches, which go on where a replica is cut off"
        )
    for name, least in (
        ("max_staleness_ms", limits.WATCH_STALENESS_MS_MIN),
        ("mark_ms", limits.WATCH_MARK_MS_MIN),
    ):
        if 0 < getattr(request, name) < least:
            raise InvalidRequest(name, f"{getattr(request, name)}; for a watch it is at least {least}")
    if any(not kv_pb2.EVENT_KIND_PUT <= kind <= kv_pb2.EVENT_KIND_SUPERSEDED for kind in request.only):
        raise InvalidRequest("only", "it takes EVENT_KIND_PUT, EVENT_KIND_DELETE and EVENT_KIND_SUPERSEDED")
    try:
        session.decode(request.resume)
    except InvalidRequest:
        raise InvalidRequest(
            "resume", "these bytes are not a token of a watch; begin without, and with a snapshot"
        ) from None


def _check_lengths(request: kv_pb2.RangeRequest | kv_pb2.WatchRequest) -> None:
    for name in ("prefix", "start", "end"):
        if len(getattr(request, name)) > limits.KEY_SIZE_BYTES_MAX + 1:
            raise InvalidRequest(
                name, f"longer than any key, which has at most {limits.KEY_SIZE_BYTES_MAX} bytes"
            )


def _check_place(request: kv_pb2.RangeRequest | kv_pb2.WatchRequest, shards: int) -> None:
    if request.end and request.start >= request.end:
        raise InvalidRequest("end", "must be above start; leave it empty for no bound")
    check_shard(request.shard, shards)


def check_shard(shard: int, shards: int) -> None:
    """Raises `InvalidRequest` for one that there is not."""
    if shard >= shards:
        raise InvalidRequest("shard", f"there is no shard {shard}, the cluster has {shards}")


def check_batch(request: kv_pb2.BatchRequest) -> None:
    """Only what concerns the batch as a whole; each operation is checked, and fails, by itself."""
    if len(request.operations) > limits.BATCH_OPERATIONS_MAX:
        raise InvalidRequest(
            "operations", f"{len(request.operations)}, a batch has at most {limits.BATCH_OPERATIONS_MAX}"
        )
    if request.ByteSize() > limits.REQUEST_SIZE_BYTES_MAX:
        raise InvalidRequest(
            "operations", f"{request.ByteSize()} bytes, a request has at most {limits.REQUEST_SIZE_BYTES_MAX}"
        )


def encode_text_fields(response: kv_pb2.GetResponse | kv_pb2.KeyValue, key: bytes) -> None:
    """Adds key and value as text, bytes that are not UTF-8 replaced."""
    response.key_text = key.decode(errors="replace")
    response.value_text = response.value.decode(errors="replace")


def decode_text_fields(request: object, name: str, text_name: str) -> None:
    """Moves a text field into its bytes field."""
    text = getattr(request, text_name)
    if text:
        if getattr(request, name):
            raise InvalidRequest(text_name, f"{name} is set too; give one of them")
        setattr(request, name, text.encode())
        setattr(request, text_name, "")


def check_key(key: bytes) -> None:
    """Raises `InvalidRequest` for what is not a key."""
    if not key:
        raise InvalidRequest("key", "empty; a key has 1 to 400 bytes")
    if len(key) > limits.KEY_SIZE_BYTES_MAX:
        raise InvalidRequest("key", f"{len(key)} bytes, a key has at most {limits.KEY_SIZE_BYTES_MAX}")


def check_value(value: bytes) -> None:
    """Raises `InvalidRequest` for a value that is too large."""
    if len(value) > limits.VALUE_SIZE_BYTES_MAX:
        raise InvalidRequest(
            "value", f"{len(value)} bytes, a value has at most {limits.VALUE_SIZE_BYTES_MAX}"
        )


def _check_level(request: Write | Read, allowed: tuple[int, ...]) -> None:
    if request.consistency == kv_pb2.CONSISTENCY_UNSPECIFIED:
        request.consistency = STRONG
    elif request.consistency not in allowed:
        names = ", ".join(kv_pb2.Consistency.Name(level) for level in allowed)
        raise InvalidRequest(
            "consistency", f"{request.consistency} is not for this operation; it takes {names}"
        )
    check_session(request)


def check_session(request: Write | Read | kv_pb2.TxnRequest) -> None:
    """Raises `InvalidRequest` for bytes that are not a session token."""
    if request.session:
        # Here, and not when the answer's token is made: by then a write has taken effect.
        session.decode(request.session)


def check_request_id(
    request: Write | kv_pb2.TxnRequest | two_phase_commit_pb2.DecideRequest, path: str
) -> None:
    """Raises `InvalidRequest` for a request id that names nothing."""
    if request.HasField("request"):
        _check_name(request.request, path)


def _check_name(name: RequestId, path: str) -> None:
    if len(name.session) != REQUEST_SESSION_SIZE_BYTES:
        raise InvalidRequest(
            f"{path}.session", f"{len(name.session)} bytes; it is {REQUEST_SESSION_SIZE_BYTES} random ones"
        )
    if not name.acknowledged < name.sequence:
        raise InvalidRequest(
            f"{path}.acknowledged", f"{name.acknowledged} is not below sequence, which is {name.sequence}"
        )


def _check_write(request: Write) -> None:
    check_request_id(request, "request")
    if request.consistency == EVENTUAL:
        if request.HasField("request"):
            raise InvalidRequest("request", ONLY_STRONG_NAMED)
        if not isinstance(request, kv_pb2.IncrementRequest) and request.HasField("if_revision"):
            raise InvalidRequest(
                "if_revision", "only a strong write can compare; an eventual write has no revision yet"
            )
        if request.acks > limits.ACKS_MAX:
            raise InvalidRequest("acks", f"{request.acks}, a shard has at most {limits.ACKS_MAX} replicas")
    elif request.acks:
        raise InvalidRequest("acks", "only for eventual writes; a strong write always waits for a majority")


def _check_staleness(request: kv_pb2.GetRequest | kv_pb2.RangeRequest) -> None:
    bounded = request.consistency == kv_pb2.CONSISTENCY_BOUNDED
    if bounded and not request.max_staleness_ms:
        raise InvalidRequest("max_staleness_ms", "required for a bounded read, in milliseconds")
    if not bounded and request.max_staleness_ms:
        raise InvalidRequest("max_staleness_ms", "only for bounded reads")
