"""Operations on their way: what the caller asked, checked and encoded once, retried as often as needed.

Owns the checks that need no server (types, sizes, fields that contradict each other) and the encoding. Never sends.

Invariant: a `Call`'s request does not change between attempts. The id of a write that executes once is set when its operation
starts (`_request_ids`); only a renewal, after which no earlier attempt can take effect, changes it.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, TypeGuard

from kvapi.v1 import cluster_pb2, kv_pb2
from kvclient.errors import InvalidArgument
from kvclient.types import StrOrBytes, Consistency, ConsistencyLike, consistency_of
from kvcommon.hashing import anchor_key

if TYPE_CHECKING:
    from kvclient._request_ids import WriteSession
    from kvclient._tracing import OperationSpan

_STRONG = Consistency.STRONG  # Looking it up costs as much as reading a clock.

KEY_SIZE_BYTES_MAX = 400
VALUE_SIZE_BYTES_MAX = 1024 * 1024
REQUEST_SIZE_BYTES_MAX = 4 * 1024 * 1024
RANGE_LIMIT_MAX = 1_000
TXN_OPERATIONS_MAX = 128
"""Of both branches, and the comparisons."""
TIMEOUT_S_MAX = 86_400
"""A day: who waits longer wants to try again."""
STALENESS_S_MAX = 1_000_000_000
MISSING: Any = object()
"""An argument that was not given, where None is one."""


class Method(NamedTuple):
    """An RPC as routing and coalescing see it."""

    name: str
    service: str
    is_write: bool
    batched: str
    """Its field in `BatchOperation` and `BatchResult`; empty: always a call of its own."""


GET = Method("Get", "kvapi.v1.KV", False, "get")
GET_RESERVED = Method("Get", "kvapi.v1.KV", False, "")
"""By itself: it may wait, and others in a batch would wait with it."""
PUT = Method("Put", "kvapi.v1.KV", True, "put")
DELETE = Method("Delete", "kvapi.v1.KV", True, "delete")
INCREMENT = Method("Increment", "kvapi.v1.KV", True, "increment")
RANGE = Method("Range", "kvapi.v1.KV", False, "")
OPERATION = Method("Operation", "kvapi.v1.KV", False, "")
BATCH = Method("Batch", "kvapi.v1.KV", True, "")
TXN = Method("Txn", "kvapi.v1.KV", True, "")
TXN_READ_ONLY = Method("Txn", "kvapi.v1.KV", False, "")
TOPOLOGY = Method("Topology", "kvapi.v1.Cluster", False, "")
LOCATE = Method("Locate", "kvapi.v1.Cluster", False, "")


class Call:
    """One operation: its encoded request, and what routing and retrying need to know about it."""

    __slots__ = (
        *(
            "anchor",
            "attempt_deadline",
            "attempts",
            "consistency",
            "continues_txn",
            "deadline",
            "executes_once",
            "in_doubt",
        ),
        *(
            "is_repeatable",
            "key",
            "method",
            "queued_s",
            "span",
            "renewals",
            "request",
            "request_id",
            "size_bytes",
        ),
        *("sent", "started", "strong"),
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
        """None: not about one key."""
        self.anchor = key if anchor is None else anchor
        """The key whose shard takes it; None: any node will do."""
        self.consistency = consistency
        """None: it is about the cluster, not about data."""
        self.strong = consistency is _STRONG
        self.executes_once = self.strong and method.is_write
        """It carries a request id: however often it is sent, it takes effect once."""
        self.is_repeatable = self.executes_once or not method.is_write
        """Trying it again does no harm, also when an attempt is in doubt."""
        self.continues_txn = False
        """It belongs to a transaction that has begun: others may wait for its end."""
        self.request_id: tuple[WriteSession, int] | None = None
        """As `_request_ids` remembers it, while the operation runs."""
        self.in_doubt = False
        """An attempt ended without an answer, and may still take effect."""
        self.renewals = 0
        """How often it got another id."""
        self.deadline = math.inf
        """Monotonic seconds; set when the operation starts."""
        self.attempt_deadline = math.inf
        """The same for the present attempt."""
        self.size_bytes = size_bytes
        """About what it adds to a batch."""
        self.started = time.monotonic()
        """When its caller began to wait."""
        self.attempts = 0
        self.sent = 0.0
        """Of one that is never batched: `boot_time` before its latest attempt left."""
        self.queued_s = 0.0
        """How long it waited for a slot of a lane, in all attempts."""
        self.span: OperationSpan | None = None
        """Of its trace; None: it is not recorded."""

    @property
    def waits_for_reservation(self) -> bool:
        """It waits at the node until the key's turn has come."""
        return self.method is GET_RESERVED


def get_call(key: StrOrBytes, consistency: Consistency, max_staleness: float | None) -> Call:
    """A read of one key. Raises `InvalidArgument`."""
    raw = key_bytes(key)
    request = kv_pb2.GetRequest(key=raw, consistency=int(consistency))  # type: ignore[arg-type]
    if max_staleness is not None or consistency is Consistency.BOUNDED:
        request.max_staleness_ms = staleness_ms(consistency, max_staleness)
    return Call(GET, request, raw, consistency, len(raw) + 64)


def reserved_get_call(key: bytes, turn: kv_pb2.Turn) -> Call:
    """A strong read by a transaction that will compare `key` at its commit."""
    request = kv_pb2.GetRequest(key=key, consistency=int(_STRONG), turn=turn)  # type: ignore[arg-type]
    call = Call(GET_RESERVED if turn.wait or turn.over else GET, request, key, _STRONG, len(key) + 96)
    call.continues_txn = call.waits_for_reservation
    return call


def put_call(
    key: StrOrBytes, value: StrOrBytes, consistency: Consistency, if_revision: int | None, acks: int | None
) -> Call:
    """A write of one key. Raises `InvalidArgument`."""
    raw = key_bytes(key)
    data = value_bytes(value)
    request = kv_pb2.PutRequest(key=raw, value=data, consistency=int(consistency))  # type: ignore[arg-type]
    _set_write_options(request, consistency, if_revision, acks)
    return Call(PUT, request, raw, consistency, len(raw) + len(data) + 64)


def delete_call(key: StrOrBytes, consistency: Consistency, if_revision: int | None, acks: int | None) -> Call:
    """A deletion of one key. Raises `InvalidArgument`."""
    raw = key_bytes(key)
    request = kv_pb2.DeleteRequest(key=raw, consistency=int(consistency))  # type: ignore[arg-type]
    _set_write_options(request, consistency, if_revision, acks)
    return Call(DELETE, request, raw, consistency, len(raw) + 64)


def increment_call(
    key: StrOrBytes, by: int, low: int | None, high: int | None, consistency: Consistency, acks: int | None
) -> Call:
    """An addition to the number of one key. Raises `InvalidArgument`."""
    request = increment_request(key, by, low, high)
    request.consistency = int(consistency)  # type: ignore[assignment]
    if consistency is not Consistency.STRONG and (low is not None or high is not None):
        raise invalid(
            "min", "only strong increments have bounds; an eventual one does not know what others add"
        )
    _set_write_options(request, consistency, None, acks)
    return Call(INCREMENT, request, request.key, consistency, len(request.key) + 96)


def increment_request(key: StrOrBytes, by: int, low: int | None, high: int | None) -> kv_pb2.IncrementRequest:
    """What is added to which number, and between which bounds. Raises `InvalidArgument`."""
    request = kv_pb2.IncrementRequest(key=key_bytes(key), by=number_of("by", by))
    if low is not None:
        request.min = number_of("min", low)
    if high is not None:
        request.max = number_of("max", high)
    if low is not None and high is not None and low > high:
        raise invalid("min", f"{low} is above max, which is {high}")
    return request


def range_call(
    prefix: StrOrBytes | None,
    start: StrOrBytes | None,
    end: StrOrBytes | None,
    consistency: Consistency,
    max_staleness: float | None,
    *,
    limit: int = 0,
    page_token: bytes = b"",
    keys_only: bool = False,
    count_only: bool = False,
    reverse: bool = False,
) -> Call:
    """One page of a range, or its count. Raises `InvalidArgument`."""
    if not _is_whole(limit) or not 0 <= limit <= RANGE_LIMIT_MAX:
        raise invalid("limit", f"{quoted(limit)} is not a whole number from 0 to {RANGE_LIMIT_MAX}")
    for name, flag in (("keys_only", keys_only), ("reverse", reverse)):
        if not isinstance(flag, bool):
            raise invalid(name, f"{quoted(flag)} is neither True nor False")
    request = kv_pb2.RangeRequest(
        prefix=b"" if prefix is None else _bytes("prefix", prefix),
        start=b"" if start is None else _bytes("start", start),
        end=b"" if end is None else _bytes("end", end),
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
    level: Consistency,
    max_staleness: float | None,
) -> kv_pb2.WatchRequest:
    """Which keys are watched, and how. Raises `InvalidArgument`."""
    bounds = {"prefix": prefix, "start": start, "end": end}
    given: dict[str, Any] = {name: _bytes(name, bound) for name, bound in bounds.items() if bound is not None}
    if (key is None) == (not given):
        raise invalid("key", 'give either a key, or prefix, start or end; every key has prefix=""')
    request = kv_pb2.WatchRequest(key=b"" if key is None else key_bytes(key), consistency=int(level), **given)  # type: ignore[arg-type]
    if max_staleness is not None or level is Consistency.BOUNDED:
        request.max_staleness_ms = staleness_ms(Consistency.BOUNDED, max_staleness)
    return request


def txn_call(
    compares: Sequence[kv_pb2.Compare],
    then: Sequence[kv_pb2.BatchOperation],
    otherwise: Sequence[kv_pb2.BatchOperation],
    turn: bytes = b"",
) -> Call:
    """A transaction; its parts are checked already. `turn`: with it that transaction's turns end. Raises `InvalidArgument`."""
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
        TXN if any(written) else TXN_READ_ONLY, request, None, Consistency.STRONG, anchor=anchor_key(request)
    )
    call.continues_txn = bool(turn)
    return call


def _written_once(branch: str, operations: Sequence[kv_pb2.BatchOperation]) -> set[bytes]:
    """The keys that a branch writes, each once. Raises `InvalidArgument`."""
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
    """A question about an eventual write. Raises `InvalidArgument`."""
    if not isinstance(operation_id, str):
        raise invalid(
            "operation_id",
            f"is {type(operation_id).__name__}; give the operation_id of an eventual write's result",
        )
    _bytes("operation_id", operation_id)
    if not operation_id:
        raise invalid("operation_id", "is empty; only eventual writes have one")
    return Call(OPERATION, kv_pb2.OperationRequest(operation_id=operation_id), None, None)


def locate_call(key: StrOrBytes) -> Call:
    """A question about a key's place. Raises `InvalidArgument`."""
    return Call(LOCATE, cluster_pb2.LocateRequest(key=key_bytes(key)), None, None)


def topology_call() -> Call:
    """A question about the cluster's map."""
    return Call(TOPOLOGY, cluster_pb2.TopologyRequest(), None, None)


def key_bytes(key: StrOrBytes) -> bytes:
    """A key, checked. Raises `InvalidArgument`."""
    raw = _bytes("key", key)
    if not 0 < len(raw) <= KEY_SIZE_BYTES_MAX:
        raise invalid("key", f"has {len(raw)} bytes; keys have 1 to {KEY_SIZE_BYTES_MAX}")
    return raw


def value_bytes(value: StrOrBytes) -> bytes:
    """A value, checked. Raises `InvalidArgument`."""
    raw = _bytes("value", value)
    if len(raw) > VALUE_SIZE_BYTES_MAX:
        raise invalid("value", f"has {len(raw)} bytes; values have at most {VALUE_SIZE_BYTES_MAX}")
    return raw


def content(value: StrOrBytes, document: Any) -> StrOrBytes:
    """What to write: `value`, or `document` as JSON; the other one is `MISSING`. Raises `InvalidArgument`."""
    if (value is MISSING) == (document is MISSING):
        raise invalid(
            "value",
            "is missing; give a value, or json=..."
            if value is MISSING
            else "is given, and json= too; give one",
        )
    if document is MISSING:
        return value
    try:
        return json.dumps(document, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    except (TypeError, ValueError, RecursionError) as error:
        raise invalid("json", f"cannot be written as JSON: {error}") from None


def staleness_ms(consistency: Consistency, max_staleness: float | None) -> int:
    """Whole milliseconds, rounded down: never weaker than asked. Raises `InvalidArgument`."""
    if consistency is not Consistency.BOUNDED:
        raise invalid("max_staleness", f"is for consistency bounded, not {consistency.name.lower()}")
    if not _is_number(max_staleness) or not 0.001 <= max_staleness <= STALENESS_S_MAX:
        message = f"{quoted(max_staleness)} is not a number of seconds from 0.001 to {STALENESS_S_MAX}; bounded reads need it"
        raise invalid("max_staleness", message)
    return int(max_staleness * 1e3 + 1e-6)


def read_consistency(
    asked: ConsistencyLike | None, max_staleness: float | None, default: Consistency
) -> Consistency:
    """The level of a read: as asked; bounded where only a staleness is given; else the default.

    Raises `InvalidArgument`, also for session consistency without a session, which is where `default` is another.
    """
    if asked is None:
        return default if max_staleness is None else Consistency.BOUNDED
    level = consistency_of(asked)
    if level is Consistency.SESSION and default is not Consistency.SESSION:
        raise invalid(
            "consistency",
            "session is for the reads of a session; make one with kv.session() and read with it",
        )
    return level


def timeout_seconds(timeout: float) -> float:
    """A time-out, checked. Raises `InvalidArgument`."""
    if not _is_number(timeout) or not 0 < timeout <= TIMEOUT_S_MAX:
        raise invalid(
            "timeout", f"{quoted(timeout)} is not a number of seconds above 0, at most {TIMEOUT_S_MAX}"
        )
    return timeout


def revision_of(field: str, revision: int) -> int:
    """A revision to compare with, checked. Raises `InvalidArgument`."""
    if not _is_whole(revision) or not 0 <= revision < 1 << 64:
        message = f"{quoted(revision)} is not a whole number from 0 to 2**64 - 1; 0 means that the key must not exist"
        raise invalid(field, message)
    return revision


def number_of(field: str, number: int) -> int:
    """A number as keys hold them, checked. Raises `InvalidArgument`."""
    if not _is_whole(number) or not -(1 << 63) <= number < 1 << 63:
        raise invalid(field, f"{quoted(number)} is not a whole number from -2**63 to 2**63 - 1")
    return number


def token_bytes(field: str, token: bytes) -> bytes:
    """Something opaque that an earlier result held, checked. Raises `InvalidArgument`."""
    if not isinstance(token, (bytes, bytearray, memoryview)):
        raise invalid(field, f"is {type(token).__name__}; give the bytes that the SDK gave")
    return bytes(token)


def invalid(field: str, message: str) -> InvalidArgument:
    """An error about the caller's field `field`."""
    return InvalidArgument(f"{field}: {message}", metadata={"field": field})


def quoted(value: object) -> str:
    """Anything in a message: at most 64 characters of it."""
    try:
        text = repr(value)
    except Exception:  # An int of thousands of digits, or an object whose own repr fails.
        text = f"this {type(value).__name__}"
    return text if len(text) <= 64 else text[:64] + "..."


def _is_number(value: object) -> TypeGuard[float]:
    return isinstance(value, (int, float)) and not isinstance(value, bool)


def _is_whole(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool)


def _bytes(field: str, data: StrOrBytes) -> bytes:
    if isinstance(data, bytes):
        return data
    if isinstance(data, str):
        try:
            return data.encode()
        except UnicodeEncodeError:
            raise invalid(field, "is text that UTF-8 cannot hold (a lone surrogate); give bytes") from None
    if isinstance(data, (bytearray, memoryview)):
        return bytes(data)
    raise invalid(field, f"is {type(data).__name__}; give bytes or str")


def _set_write_options(
    request: Any, consistency: Consistency, if_revision: int | None, acks: int | None
) -> None:
    if consistency not in (Consistency.STRONG, Consistency.EVENTUAL):
        raise invalid(
            "consistency", f"{consistency.name.lower()} is for reads; writes are strong or eventual"
        )
    if if_revision is not None:
        if consistency is not Consistency.STRONG:
            raise invalid("if_revision", "only strong writes compare; an eventual write has no revision yet")
        request.if_revision = revision_of("if_revision", if_revision)
    if acks is not None:
        if consistency is not Consistency.EVENTUAL:
            raise invalid("acks", "only eventual writes choose; strong writes wait for a majority")
        if not _is_whole(acks) or not 1 <= acks < 1 << 32:
            raise invalid("acks", f"{quoted(acks)} is not a whole number of replicas, 1 or more")
        request.acks = acks
