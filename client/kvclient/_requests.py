"""Validates the arguments of operations and encodes them as requests.

Invariant: the request of a `Call` does not change between attempts. The request id of a strong write is set
when the operation starts. It is replaced only when no earlier attempt can take effect any more.
"""

from __future__ import annotations

import json
import math
import os
import time
import warnings
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, NamedTuple, TypeGuard

from kvapi.v1 import cluster_pb2, kv_pb2
from kvclient._lanes import NO_GROUP, OPEN_TRANSACTION, kind_of
from kvclient.errors import InvalidArgument, KvError
from kvclient.types import Consistency, ConsistencyLike, Duration, KeyValue, StrOrBytes, Value, is_typed
from kvcommon.hashing import anchor_key

_STRONG = Consistency.STRONG  # Looking up an enum member costs as much as reading a clock.
_EVENTUAL = Consistency.EVENTUAL
_BOUNDED = Consistency.BOUNDED

KEY_SIZE_BYTES_MAX = 4096
"""The size limit of a key in bytes. A str counts with its size in UTF-8."""
VALUE_SIZE_BYTES_MAX = 1536 * 1024
"""The size limit of a value in bytes, which is 1.5 MiB."""
REQUEST_SIZE_BYTES_MAX = 4 * 1024 * 1024
RANGE_LIMIT_MAX = 1_000
TXN_OPERATIONS_MAX = 128
"""The limit on the comparisons and the operations of both branches together."""
TIMEOUT_S_MAX = 86_400
STALENESS_S_MAX = 1_000_000_000
_VALUE_ADVICE = "; put a number, a document or a model with json=, or with as_json=True in put_many"
_CONSISTENCIES_BY_NAME = {consistency.name.lower(): consistency for consistency in Consistency}


class _Missing:
    def __repr__(self) -> str:
        return "<not given>"


MISSING: Any = _Missing()
"""The default of an argument for which None is a meaningful value."""


class Method(NamedTuple):
    """The properties of an RPC that routing, batching and retries depend on."""

    name: str
    is_write: bool = False
    batched: str = ""
    """The method's field in `BatchOperation` and `BatchResult`. It is empty if the method is never batched.
    """
    service: str = "kvapi.v1.KV"


GET = Method("Get", batched="get")
GET_RESERVED = Method("Get")
"""A get that may wait for a reservation. It is never batched, because the whole batch would wait."""
PUT = Method("Put", is_write=True, batched="put")
DELETE = Method("Delete", is_write=True, batched="delete")
POP = Method("Delete", is_write=True)
"""A delete that returns the value. It is never batched, because a batch's response is limited in size."""
DELETE_PREFIX = Method("DeletePrefix", is_write=True)
INCREMENT = Method("Increment", is_write=True, batched="increment")
RANGE = Method("Range")
OPERATION = Method("Operation")
BATCH = Method("Batch", is_write=True)
TXN = Method("Txn", is_write=True)
TXN_READ_ONLY = Method("Txn")
TOPOLOGY = Method("Topology", service="kvapi.v1.Cluster")
LOCATE = Method("Locate", service="kvapi.v1.Cluster")


class Call:
    """One operation: its encoded request, and the state of its routing and retries."""

    __slots__ = (
        "anchor",
        "attempt_deadline",
        "attempts",
        "consistency",
        "continues_txn",
        "deadline",
        "executes_once",
        "group",
        "in_doubt",
        "is_blocked",
        "is_repeatable",
        "is_spread",
        "key",
        "kind",
        "last_error",
        "lock_keys",
        "method",
        "no_leader",
        "node",
        "queued_s",
        "renewals",
        "request",
        "request_id",
        "result",
        "sent",
        "size_bytes",
        "skips_queue",
        "span",
        "started",
        "strong",
    )

    def __init__(
        self,
        method: Method,
        request: Any,
        key: bytes | None,
        consistency: Consistency | None,
        size_bytes: int = 0,
        anchor: bytes | None = None,
    ) -> None:
        self.method = method
        self.request = request
        self.key = key
        """The key, or None if the operation is not about a single key."""
        self.anchor = key if anchor is None else anchor
        """The key by whose shard the operation is routed, or None if any node can serve it."""
        self.consistency = consistency
        """The requested level, or None for an operation on cluster metadata."""
        self.strong = consistency is _STRONG
        self.executes_once = self.strong and method.is_write
        """True if the executor gives the request an id, so that it takes effect at most once."""
        self.is_repeatable = self.executes_once or not method.is_write
        """True if a retry is safe even after an attempt with an unknown outcome."""
        acks = request.acks if method.is_write and consistency is _EVENTUAL else 0
        self.kind = kind_of(consistency or 0, method.is_write, method.batched != "", acks)
        self.group = NO_GROUP
        """The nodes of the operation's shard. Together with `kind`, they select its lane (see `_lanes`)."""
        self.is_blocked = False
        """True if a node has reported that the operation must wait for a lock or for a lagging replica."""
        self.is_spread = False
        """True if this attempt of a strong read may go to a follower, because the leader is busy."""
        self.lock_keys: tuple[bytes, ...] = ()
        """The keys for whose locks the operation may wait without a report from the node."""
        self.continues_txn = False
        """True if the operation belongs to an open transaction, for which others may be waiting."""
        self.skips_queue = False
        """True if the operation gets its own RPC, because the client has too few others to fill a batch."""
        self.request_id: Any = None
        """The `WriteSession` and the sequence number of a running strong write, or None."""
        self.in_doubt = False
        """True if an attempt got no response and may still take effect."""
        self.renewals = 0
        """The number of times that the operation got a new request id."""
        self.deadline = math.inf
        """The monotonic deadline of all attempts together."""
        self.attempt_deadline = math.inf
        """The monotonic deadline of the current attempt."""
        self.size_bytes = size_bytes
        """The approximate size of the operation in a batch."""
        self.started = time.monotonic()
        """The monotonic time at which the caller began to wait."""
        self.attempts = 0
        self.sent = 0.0
        """The `boot_time` just before the latest attempt was sent. Only unbatched methods set it."""
        self.queued_s = 0.0
        """The seconds spent in the client's queues, over all attempts."""
        self.span: Any = None
        """The `OperationSpan`, or None if the operation is not traced."""
        self.node = ""
        """The address to which the current attempt goes."""
        self.last_error: KvError | None = None
        """The error that caused the current attempt, if it is a retry."""
        self.no_leader: KvError | None = None
        """The latest NO_LEADER error of any attempt."""
        self.result: Any = None
        """The response message or the final `KvError`, once the operation has completed."""


def unite_kinds(calls: Sequence[Call]) -> int:
    """Give the calls of an explicit batch one kind, because their caller waits for all. Return that kind."""
    kind = 0
    for call in calls:
        kind |= call.kind
    for call in calls:
        call.kind = kind
    return kind


def get_call(key: StrOrBytes, consistency: Consistency, max_staleness: Duration | None) -> Call:
    raw = key_bytes(key)
    request = kv_pb2.GetRequest(key=raw, consistency=int(consistency))  # type: ignore[arg-type]
    if max_staleness is not None or consistency is _BOUNDED:
        request.max_staleness_ms = staleness_ms(consistency, max_staleness)
    return Call(GET, request, raw, consistency, len(raw) + 64)


def reserved_get_call(key: bytes, turn: kv_pb2.Turn) -> Call:
    """Build a strong read for a transaction that will compare `key` at its commit."""
    request = kv_pb2.GetRequest(key=key, consistency=int(_STRONG), turn=turn)  # type: ignore[arg-type]
    call = Call(GET_RESERVED if turn.wait or turn.over else GET, request, key, _STRONG, len(key) + 96)
    call.continues_txn = call.method is GET_RESERVED
    call.kind = OPEN_TRANSACTION
    return call


def put_call(
    key: StrOrBytes, value: StrOrBytes, consistency: Consistency, if_revision: int | None, acks: int | None
) -> Call:
    raw = key_bytes(key)
    data = value_bytes(value)
    request = kv_pb2.PutRequest(key=raw, value=data, consistency=int(consistency))  # type: ignore[arg-type]
    _set_write_options(request, consistency, if_revision, acks)
    if if_revision:
        warn_if_lossy(value)
    return Call(PUT, request, raw, consistency, len(raw) + len(data) + 64)


def delete_call(key: StrOrBytes, consistency: Consistency, if_revision: int | None, acks: int | None) -> Call:
    raw = key_bytes(key)
    request = kv_pb2.DeleteRequest(key=raw, consistency=int(consistency))  # type: ignore[arg-type]
    _set_write_options(request, consistency, if_revision, acks)
    return Call(DELETE, request, raw, consistency, len(raw) + 64)


def ttl_call(key: StrOrBytes, ttl_ms: int, *, extend_only: bool = False) -> Call:
    """Build a put that changes only the TTL of a key. A `ttl_ms` of 0 removes it."""
    raw = key_bytes(key)
    request = kv_pb2.PutRequest(key=raw, ttl_ms=ttl_ms, keep_value=True, extend_only=extend_only)
    return Call(PUT, request, raw, _STRONG, len(raw) + 64)


def pop_call(key: StrOrBytes) -> Call:
    raw = key_bytes(key)
    call = Call(POP, kv_pb2.DeleteRequest(key=raw, previous=True), raw, _STRONG)
    call.lock_keys = (raw,)
    return call


def delete_prefix_call(prefix: bytes, page_token: bytes) -> Call:
    """Build a request that deletes one page of keys. An empty prefix selects all keys."""
    request = kv_pb2.DeletePrefixRequest(
        prefix=prefix, all_keys=not prefix, paged=True, page_token=page_token
    )
    return Call(DELETE_PREFIX, request, None, _STRONG)


def increment_call(
    key: StrOrBytes, by: int, low: int | None, high: int | None, consistency: Consistency, acks: int | None
) -> Call:
    request = increment_request(key, by, low, high)
    request.consistency = int(consistency)  # type: ignore[assignment]
    if consistency is not Consistency.STRONG and (low is not None or high is not None):
        raise invalid(
            "min",
            "bounds require a strong increment, because an eventual one does not see concurrent increments",
        )
    _set_write_options(request, consistency, None, acks)
    return Call(INCREMENT, request, request.key, consistency, len(request.key) + 96)


def increment_request(key: StrOrBytes, by: int, low: int | None, high: int | None) -> kv_pb2.IncrementRequest:
    request = kv_pb2.IncrementRequest(key=key_bytes(key), by=number_of("by", by))
    if low is not None:
        request.min = number_of("min", low)
    if high is not None:
        request.max = number_of("max", high)
    if low is not None and high is not None and low > high:
        raise invalid("min", f"{low} is greater than max, which is {high}")
    return request


def range_call(
    prefix: StrOrBytes | None,
    start: StrOrBytes | None,
    end: StrOrBytes | None,
    consistency: Consistency,
    max_staleness: Duration | None,
    *,
    limit: int = 0,
    page_token: bytes = b"",
    keys_only: bool = False,
    count_only: bool = False,
    reverse: bool = False,
) -> Call:
    """Build a request for one page of a range, or for its count."""
    if not is_whole(limit) or not 0 <= limit <= RANGE_LIMIT_MAX:
        raise invalid("limit", f"{quoted(limit)} is not a whole number from 0 to {RANGE_LIMIT_MAX}")
    check_flag("keys_only", keys_only)
    check_flag("reverse", reverse)
    request = kv_pb2.RangeRequest(
        prefix=b"" if prefix is None else as_bytes("prefix", prefix),
        start=b"" if start is None else as_bytes("start", start),
        end=b"" if end is None else as_bytes("end", end),
        consistency=int(consistency),  # type: ignore[arg-type]
        limit=limit,
        page_token=token_bytes("page_token", page_token),
        keys_only=keys_only,
        count_only=count_only,
        reverse=reverse,
    )
    if max_staleness is not None or consistency is Consistency.BOUNDED:
        request.max_staleness_ms = staleness_ms(consistency, max_staleness)
    return Call(RANGE, request, None, consistency)


def watch_request(
    key: StrOrBytes | None,
    prefix: StrOrBytes | None,
    start: StrOrBytes | None,
    end: StrOrBytes | None,
    consistency: Consistency,
    max_staleness: Duration | None,
) -> kv_pb2.WatchRequest:
    """Build a watch request with its keys and its consistency level."""
    bounds = {"prefix": prefix, "start": start, "end": end}
    given: dict[str, Any] = {
        name: as_bytes(name, bound) for name, bound in bounds.items() if bound is not None
    }
    if (key is None) == (not given):
        raise invalid("key", 'give either a key, or prefix, start or end; prefix="" selects all keys')
    request = kv_pb2.WatchRequest(key=b"" if key is None else key_bytes(key), **given)
    request.consistency = int(consistency)  # type: ignore[assignment]
    if max_staleness is not None or consistency is Consistency.BOUNDED:
        request.max_staleness_ms = staleness_ms(Consistency.BOUNDED, max_staleness)
    return request


def txn_call(
    compares: Sequence[kv_pb2.Compare],
    then: Sequence[kv_pb2.BatchOperation],
    otherwise: Sequence[kv_pb2.BatchOperation],
    turn: bytes = b"",
) -> Call:
    """Build a transaction from validated parts. Its commit releases the reservations of the id `turn`."""
    size = len(compares) + len(then) + len(otherwise)
    if size > TXN_OPERATIONS_MAX:
        raise invalid(
            "txn", f"has {size} comparisons and operations; a transaction has at most {TXN_OPERATIONS_MAX}"
        )
    written = [_written_once("then", then), _written_once("else", otherwise)]
    request = kv_pb2.TxnRequest(compare=compares, then=then, otherwise=otherwise, turn=turn)
    if request.ByteSize() > REQUEST_SIZE_BYTES_MAX:
        raise invalid(
            "txn",
            f"has {request.ByteSize()} bytes; a transaction has at most {REQUEST_SIZE_BYTES_MAX}: split it",
        )
    call = Call(
        TXN if any(written) else TXN_READ_ONLY,
        request,
        None,
        Consistency.STRONG,
        request.ByteSize(),
        anchor=anchor_key(request),
    )
    read = [operation.get.key for operation in (*then, *otherwise) if operation.HasField("get")]
    call.lock_keys = tuple(written[0].union(written[1], read, [compare.key for compare in compares]))
    call.continues_txn = bool(turn)
    if turn:
        call.kind = OPEN_TRANSACTION
    return call


def _written_once(branch: str, operations: Sequence[kv_pb2.BatchOperation]) -> set[bytes]:
    """Return the keys that a branch writes. Raise `InvalidArgument` if it writes one twice."""
    written: set[bytes] = set()
    for operation in operations:
        kind = operation.WhichOneof("operation")
        if kind in ("put", "delete", "increment"):
            key = getattr(operation, kind).key
            if key in written:
                raise invalid(
                    branch, f"writes key {quoted(key)} twice; a branch writes each key at most once"
                )
            written.add(key)
    return written


def write_status_call(operation_id: str) -> Call:
    if not isinstance(operation_id, str):
        raise invalid(
            "operation_id",
            f"expected the operation_id of an eventual write's result, got {type(operation_id).__name__}",
        )
    as_bytes("operation_id", operation_id)
    if not operation_id:
        raise invalid("operation_id", "is empty; only eventual writes have an operation id")
    return Call(OPERATION, kv_pb2.OperationRequest(operation_id=operation_id), None, None)


def locate_call(key: StrOrBytes) -> Call:
    return Call(LOCATE, cluster_pb2.LocateRequest(key=key_bytes(key)), None, None)


def topology_call() -> Call:
    return Call(TOPOLOGY, cluster_pb2.TopologyRequest(), None, None)


def key_bytes(key: StrOrBytes) -> bytes:
    """Validate a key and return it as bytes."""
    raw = as_bytes("key", key)
    if not 0 < len(raw) <= KEY_SIZE_BYTES_MAX:
        raise invalid("key", f"has {len(raw)} bytes; keys have 1 to {KEY_SIZE_BYTES_MAX}")
    return raw


def value_bytes(value: StrOrBytes) -> bytes:
    """Validate a value and return it as bytes."""
    raw = as_bytes("value", value, _VALUE_ADVICE)
    if len(raw) > VALUE_SIZE_BYTES_MAX:
        raise invalid("value", f"has {len(raw)} bytes; values have at most {VALUE_SIZE_BYTES_MAX}")
    return raw


class TypedText(str):
    """The JSON text of a document that is or contains a typed value."""

    lossy_class: str
    """The name of a class in it that drops unknown fields without being configured to, or ""."""


def warn_if_lossy(text: StrOrBytes | None) -> None:
    """Warn about a read-modify-write that would drop the fields of a newer model, before there is one.

    A put cannot know which type its caller has read, so it cannot tell such a field from one that the caller
    has removed.
    """
    if isinstance(text, TypedText) and (name := text.lossy_class):
        warnings.warn(
            f"This put replaces the whole value, so it would drop any field that a newer {name} has stored. "
            "To keep such fields, use update(key, Model, change), or read with .json(Model) in a "
            f'transaction. To accept their loss, give {name} pydantic\'s configuration extra="ignore".',
            RuntimeWarning,
            skip_file_prefixes=(os.path.dirname(__file__) + os.sep,),
        )


def content(value: StrOrBytes, document: Any) -> StrOrBytes:
    """Return `value`, or `document` encoded as JSON. Exactly one of them must be `MISSING`."""
    if document is MISSING:
        if value is MISSING:
            raise invalid("value", "is missing; give a value, or json=...")
        return value
    if value is not MISSING:
        raise invalid("value", "cannot be given together with json=")
    try:
        return _encode(document)
    except (TypeError, ValueError, RecursionError) as error:
        problem = error.message if isinstance(error, InvalidArgument) else error
        raise invalid("json", f"cannot be encoded as JSON: {problem}") from None


def _encode(document: Any) -> str:
    try:
        return _PLAIN_ENCODER.encode(document)
    except TypeError:
        pass
    text = TypedText(_TYPED_ENCODER.encode(document))
    from kvclient import _models

    text.lossy_class = _models.lossy_class(document)
    return text


def _typed_document(value: object) -> Any:
    if not is_typed(value) or isinstance(value, Value | KeyValue):
        raise TypeError(f"{type(value).__name__} is neither JSON data, a pydantic model nor a dataclass")
    from kvclient import _models

    return _models.document_of(value, type(value))


_PLAIN_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))
_TYPED_ENCODER = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_typed_document
)


def staleness_ms(consistency: Consistency, max_staleness: Duration | None) -> int:
    """Validate `max_staleness` and return it in milliseconds, rounded down to keep the bound."""
    if consistency is not Consistency.BOUNDED:
        raise invalid("max_staleness", f"requires consistency bounded, not {consistency.name.lower()}")
    if max_staleness is None:
        raise invalid("max_staleness", "is missing; bounded reads need it")
    return int(seconds("max_staleness", max_staleness, (0.001, STALENESS_S_MAX)) * 1e3 + 1e-6)


def consistency_of(consistency: ConsistencyLike) -> Consistency:
    """Return the consistency level for a member of the enum or its name."""
    if isinstance(consistency, Consistency):
        return consistency
    found = _CONSISTENCIES_BY_NAME.get(consistency.lower()) if isinstance(consistency, str) else None
    if found is None:
        message = f"{consistency!r} is not a consistency level; expected strong, eventual, session or bounded"
        raise invalid("consistency", message)
    return found


def read_consistency(
    requested: ConsistencyLike | None, max_staleness: Duration | None, default: Consistency
) -> Consistency:
    """Return the level of a read: the requested one, bounded if only a staleness is given, or `default`.

    Only a session has the default level "session", and only a session may request that level.
    """
    if requested is None:
        return default if max_staleness is None else Consistency.BOUNDED
    consistency = consistency_of(requested)
    if consistency is Consistency.SESSION and default is not Consistency.SESSION:
        raise invalid(
            "consistency",
            "session consistency requires a session; create one with kv.session() and read through it",
        )
    return consistency


def seconds(field: str, duration: Duration, bounds: tuple[float, float]) -> float:
    """Validate a duration against inclusive bounds and return it in seconds."""
    number = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not _is_number(number) or not bounds[0] <= number <= bounds[1]:
        raise invalid(
            field, f"{quoted(duration)} is not a number of seconds from {bounds[0]} to {bounds[1]:,}"
        )
    return number


def timeout_seconds(timeout: Duration) -> float:
    """Validate a `timeout` argument and return it in seconds."""
    number = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
    if not _is_number(number) or not 0 < number <= TIMEOUT_S_MAX:
        raise invalid(
            "timeout", f"{quoted(timeout)} is not a number of seconds above 0, at most {TIMEOUT_S_MAX}"
        )
    return number


def wait_seconds(wait_timeout: Duration | None) -> float | None:
    """Validate a `wait_timeout` argument and return it in seconds. None means no limit."""
    return None if wait_timeout is None else seconds("wait_timeout", wait_timeout, (0, TIMEOUT_S_MAX))


def deadline_after(wait_s: float | None) -> float:
    """Return the monotonic time at which a wait of `wait_s` seconds ends, which is infinite for None."""
    return math.inf if wait_s is None else time.monotonic() + wait_s


def check_flag(field: str, flag: bool) -> None:
    """Raise `InvalidArgument` unless `flag` is a bool."""
    if not isinstance(flag, bool):
        raise invalid(field, f"{quoted(flag)} is neither True nor False")


def revision_of(field: str, revision: int) -> int:
    """Validate an expected revision and return it."""
    if not is_whole(revision) or not 0 <= revision < 1 << 64:
        message = f"{quoted(revision)} is not a whole number from 0 to 2**64 - 1"
        raise invalid(field, f"{message}; 0 means that the key must not exist")
    return revision


def number_of(field: str, number: int) -> int:
    """Validate a signed 64-bit integer and return it."""
    if not is_whole(number) or not -(1 << 63) <= number < 1 << 63:
        raise invalid(field, f"{quoted(number)} is not a whole number from -2**63 to 2**63 - 1")
    return number


def token_bytes(field: str, token: bytes) -> bytes:
    """Validate the type of a session, page or resume token and return it as bytes."""
    if not isinstance(token, (bytes, bytearray, memoryview)):
        raise invalid(field, f"expected the bytes that the SDK returned, got {type(token).__name__}")
    return bytes(token)


def invalid(field: str, message: str) -> InvalidArgument:
    """Return an `InvalidArgument` error about the argument `field`."""
    return InvalidArgument(f"{field}: {message}", metadata={"field": field})


def quoted(value: object) -> str:
    """Return the repr of a value for an error message, truncated to 64 characters."""
    try:
        text = repr(value)
    except Exception:  # This is an int with thousands of digits, or an object with a broken repr.
        text = f"this {type(value).__name__}"
    return text if len(text) <= 64 else text[:64] + "..."


def _is_number(value: object) -> TypeGuard[float]:
    return isinstance(value, (int, float)) and not isinstance(value, bool)


def is_whole(value: object) -> bool:
    """Return True for an int that is not a bool."""
    return isinstance(value, int) and not isinstance(value, bool)


def as_bytes(field: str, data: StrOrBytes, advice: str = "") -> bytes:
    """Validate the type of the argument `field` and return it as bytes."""
    if isinstance(data, bytes):
        return data
    if isinstance(data, str):
        try:
            return data.encode()
        except UnicodeEncodeError:
            raise invalid(field, "contains a lone surrogate, which UTF-8 cannot encode; pass bytes") from None
    if isinstance(data, (bytearray, memoryview)):
        return bytes(data)
    if isinstance(data, Value | KeyValue):
        advice = "; use its .key or .value"
    elif field == "key" and isinstance(data, list | tuple | set | dict):
        advice = "; get_many, put_many and delete_many take several keys"
    raise invalid(field, f"expected bytes or str, got {type(data).__name__}{advice}")


def _set_write_options(
    request: Any, consistency: Consistency, if_revision: int | None, acks: int | None
) -> None:
    if consistency is not _STRONG and consistency is not _EVENTUAL:
        raise invalid(
            "consistency", f"{consistency.name.lower()} is for reads; writes are strong or eventual"
        )
    if if_revision is not None:
        if consistency is not Consistency.STRONG:
            raise invalid("if_revision", "requires a strong write, because an eventual write cannot compare")
        request.if_revision = revision_of("if_revision", if_revision)
    if acks is not None:
        if consistency is not Consistency.EVENTUAL:
            raise invalid("acks", "requires an eventual write; a strong write always waits for a majority")
        if not is_whole(acks) or not 1 <= acks < 1 << 32:
            raise invalid("acks", f"{quoted(acks)} is not a whole number of replicas, 1 or more")
        request.acks = acks
