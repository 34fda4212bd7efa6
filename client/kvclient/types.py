"""The argument types, consistency levels and results of the SDK.

Results are immutable, and their fields are accessed by name. Durations are in seconds.

Invariant: a comparison of a result with plain data gives the answer that its author expects, or raises.
"""

from __future__ import annotations

import enum
import json
import operator
import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields, is_dataclass
from datetime import timedelta
from numbers import Number
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Literal, TypeVar, overload

from kvclient import _hints
from kvclient.errors import InvalidJson, OutcomeUnknown
from kvcommon.histogram import Histogram, merged

# pyright would infer that a type parameter is invariant. See findings/pyright_frozen_dataclass_variance.sh.
_Sum = TypeVar("_Sum", bound=int | None, default=int | None, covariant=True)

_DATA = (bytes, bytearray, memoryview, str, Number, Mapping, list, tuple, set, frozenset, enum.Enum)
_FALSE_DOCUMENTS = (b"false", b"null")


class _ProtocolEnum(enum.IntEnum):
    """An enum that has the numbers of the wire protocol and prints as its name."""

    def __str__(self) -> str:
        return self.name

    def __format__(self, spec: str) -> str:
        return format(self.name, spec)


class Consistency(_ProtocolEnum):
    """The consistency level of an operation."""

    EVENTUAL = 1
    """A write is durable on one replica and is replicated later. A read returns any replica's state."""
    STRONG = 2
    """The operation is linearizable."""
    SESSION = 3
    """A read sees the session's own writes, and is never older than the session's earlier reads."""
    BOUNDED = 4
    """A read lags the leader by at most `max_staleness`."""


class ReplicaRole(_ProtocolEnum):
    """The Raft role of a node in a shard."""

    UNSPECIFIED = 0
    FOLLOWER = 1
    CANDIDATE = 2
    LEADER = 3
    LEARNER = 4


class WriteState(_ProtocolEnum):
    """The progress of an eventual write towards its shard's log."""

    UNSPECIFIED = 0
    PENDING = 1
    """The write is durable on at least one replica, but is not in the log yet."""
    APPLIED = 2
    """The write took effect."""
    SUPERSEDED = 3
    """The write took no effect. `SupersededReason` lists the causes."""
    SETTLED = 4
    """The write is in the log, but too old for the node to know whether it was applied or superseded."""
    UNKNOWN = 5
    """The responding node has never seen the write."""


class SupersededReason(_ProtocolEnum):
    """The reason why an eventual write took no effect."""

    NONE = 0
    STRONG_WRITE = 1
    """The key had a strong write that neither the client nor the accepting replica had seen."""
    LATER_WRITE = 2
    """Another eventual write of the key had seen this one, or was concurrent and had a higher timestamp."""
    HORIZON = 3
    """The write was older than the deletions that the shard remembers. Its value is kept in quarantine."""
    NOT_A_NUMBER = 4
    """The write was an increment, and the value was not an integer or the sum was out of range."""


WriteConsistency = Consistency | Literal["strong", "eventual"]
"""A consistency level for writes, or its name."""
StrongConsistency = Literal[Consistency.STRONG, "strong"]
"""The strong consistency level, or its name."""
ConsistencyLike = Consistency | Literal["strong", "eventual", "session", "bounded"]
"""A consistency level for reads, or its name."""
StrOrBytes = bytes | str
"""A key or a value. A str is encoded as UTF-8."""
Duration = float | timedelta
"""A number of seconds, or a timedelta."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Served:
    """Describes the replica that served a request, and the state that it served."""

    node: str
    """The name of the node."""
    role: ReplicaRole
    """The node's role in the shard at that moment."""
    consistency: Consistency | None
    """The level that was provided, which is never weaker than the requested one."""
    shard: int
    """The number of the shard."""
    revision: int
    """The last log index that the replica had applied."""
    hlc: int
    """The node's hybrid logical clock: Unix milliseconds << 16 | counter."""
    staleness: float | None
    """An upper bound on the replica's lag behind the leader in seconds, or None if no bound is known."""


@_hints.explains_mistakes({})
class _Result:
    """The base of the results that programs tend to compare with plain data."""

    __slots__ = ()
    _advice: ClassVar[str] = "test its truth value, or compare one of its fields"

    def _equals_data(self, other: object) -> bool:
        raise TypeError(
            f"{type(self).__name__} cannot be compared with {type(other).__name__}; {self._advice}"
        )

    def __eq__(self, other: object) -> bool:
        if type(other) is type(self):
            compared = [found.name for found in fields(self) if found.compare]  # type: ignore[arg-type]
            return all(getattr(self, name) == getattr(other, name) for name in compared)
        if isinstance(other, _DATA) or is_typed(other):
            return self._equals_data(other)
        return NotImplemented

    def __hash__(self) -> int:
        # A set or a dict compares only objects with equal hashes, so a lookup would fail silently.
        raise TypeError(f"{type(self).__name__} cannot be looked up in a set or a dict; {self._advice}")


def is_typed(value: object) -> bool:
    """Recognize a typed value without importing pydantic.

    Args:
        value: Any object.

    Returns:
        True for an instance of a pydantic model or a dataclass.
    """
    return hasattr(type(value), "__pydantic_core_schema__") or is_dataclass(type(value))


@_hints.explains_mistakes(_hints.VALUE)
class _Content(_Result):
    """The base of the results that contain a key's value. As text, they show only that value."""

    __slots__ = ()
    _advice = "use .key, .value for bytes, .text for a str, or .json() for a number or a document"
    key: bytes
    value: bytes

    @property
    def text(self) -> str:
        """The value decoded as UTF-8. Raises `UnicodeDecodeError` for other bytes."""
        return self.value.decode()

    @overload
    def json(self) -> Any: ...

    @overload
    def json[Model](self, model: type[Model]) -> Model: ...

    @overload
    def json(self, model: object) -> Any: ...

    def json(self, model: object = None) -> Any:
        """Decode the value as JSON. Each call returns a new object.

        Args:
            model: A pydantic model, a dataclass, or any other type that pydantic validates, such as
                `list[User]`. This needs pydantic. Without a model, the result consists of dicts and lists.

        Returns:
            The decoded document.

        Raises:
            InvalidJson: The value is not valid JSON, or does not fit the model. The error names the key and
                the field.
        """
        if model is not None:
            from kvclient import _models

            return _models.decode(self.key, self.value, model)
        try:
            return json.loads(self.value)
        except ValueError as error:  # This includes UnicodeDecodeError.
            raise InvalidJson(f"the value is not valid JSON: {error}", key=self.key or None) from None

    def __str__(self) -> str:
        return self.value.decode(errors="backslashreplace")

    def __format__(self, specification: str) -> str:
        return format(str(self), specification)

    def __bool__(self) -> bool:
        if self.value.strip() in _FALSE_DOCUMENTS:
            warnings.warn(
                f"The result for the key {self.key!r} is true because the key exists, although its value is "
                f"{self.text.strip()}. Test `.json()` for the value, or `is not None` for its existence.",
                RuntimeWarning,
                stacklevel=2,
            )
        return True

    if not TYPE_CHECKING:
        _refuse = _hints.refusal(f"{{}} is a value with its metadata; {_advice}")
        __int__ = __float__ = __bytes__ = __getitem__ = __contains__ = _refuse
        __add__ = __radd__ = __sub__ = __lt__ = __le__ = __gt__ = __ge__ = _refuse


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class KeyValue(_Content):
    """A key with its value and metadata, as ranges, watches and mirrors return it."""

    key: bytes
    """The key."""
    value: bytes
    """The value. It is empty if the request had `keys_only=True`."""
    revision: int
    """The log index of the key's last write. Compare-and-set compares this number."""
    create_revision: int
    """The log index of the write that created the key."""
    version: int
    """The number of writes since the key was created, starting at 1."""
    hlc: int
    """The hybrid logical clock timestamp of the last write."""
    tentative: bool
    """True if the value comes from an eventual write that is not in the log yet and may be superseded."""
    ttl_remaining: float | None = field(default=None, compare=False)
    """The seconds until the key or its lease expires. None if it does not expire, and in watch events."""
    lease: int = 0
    """The id of the key's lease, or 0."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Value(_Content):
    """The result of `get`: a key with its value and metadata, and the replica that served it.

    It is true if the key exists, and it equals its value as bytes, as str or in another `Value`.
    """

    key: bytes
    """The key."""
    value: bytes
    """The value."""
    revision: int
    """The log index of the key's last write. Compare-and-set compares this number."""
    create_revision: int
    """The log index of the write that created the key."""
    version: int
    """The number of writes since the key was created, starting at 1."""
    hlc: int
    """The hybrid logical clock timestamp of the last write."""
    tentative: bool
    """True if the value comes from an eventual write that is not in the log yet and may be superseded."""
    ttl_remaining: float | None = None
    """The seconds until the key or its lease expires, or None if it does not expire."""
    lease: int = 0
    """The id of the key's lease, or 0."""
    served: Served
    """The replica that served the read."""

    def __eq__(self, other: object) -> bool:
        if isinstance(other, str):
            return self.value == other.encode(errors="surrogatepass")
        if isinstance(other, bytes | bytearray | memoryview | Value):
            return self.value == (other.value if isinstance(other, Value) else other)
        return _Result.__eq__(self, other)

    __hash__ = _Result.__hash__


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class GetResult(_Result):
    """The result of `get_result`. It is true if the key exists."""

    value: Value | None
    """The key's value, or None if the key does not exist."""
    served: Served
    """The replica that served the read."""

    def __bool__(self) -> bool:
        return self.value is not None


@dataclass(frozen=True, slots=True, kw_only=True)
class RangePage:
    """One page of a range. It is false if it is empty and no page follows.

    An empty page need not be the last one, because a page can consist of deleted keys.
    """

    items: tuple[KeyValue, ...]
    """The keys, in the order of the range."""
    next_page_token: bytes
    """The `page_token` for the next page. It is empty on the last page."""
    served: tuple[Served, ...]
    """The serving replica of each shard that was read."""

    def __bool__(self) -> bool:
        return bool(self.items or self.next_page_token)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class PutResult(_Result):
    """The result of a put."""

    revision: int
    """The key's new revision. It is 0 for an eventual write, which has no log index yet."""
    operation_id: str
    """The id of an eventual write, for `write_status`. It is empty for a strong write."""
    acks: int
    """The number of replicas that have stored an eventual write durably."""
    served: Served
    """The replica that accepted the write."""
    key: bytes = b""
    """The generated key of a put with `sequential=True`."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class DeleteResult(_Result):
    """The result of a delete.

    The truth value of a strong delete's result is `found`, and raises `OutcomeUnknown` if that is None. The
    result of an eventual delete is always true.
    """

    found: bool | None
    """True if the key existed, or None if the delete cannot know that.

    An eventual delete never knows it. A strong delete does not know it if an eventual write of the key
    by the same client or session is still pending, for example on a failed node.
    A session's token cannot name keys, so while it has such writes, this may affect other keys too.
    Like a strong read, a strong delete does not find the tentative values of other clients.
    """
    revision: int
    """The log index of the delete. It is 0 for an eventual delete."""
    operation_id: str
    """The id of an eventual delete, for `write_status`. It is empty for a strong delete."""
    acks: int
    """The number of replicas that have stored an eventual delete durably."""
    served: Served
    """The replica that accepted the delete."""

    def __bool__(self) -> bool:
        if self.found is None and not self.operation_id:
            raise _unknown_result(
                "the key was deleted, but it is unknown whether it existed",
                "Ignore the result, or test its field `found`, which is None.",
            )
        return self.found is not False


class UnknownCount:
    """The result of `delete_many` or `delete_prefix` if it cannot know how many keys existed.

    The keys are deleted. The count is unknown in the same situations as `DeleteResult.found`. It can be
    printed, but any use as a number or as a truth value raises `OutcomeUnknown`.

    Args:
        estimate: The number of keys that a strong deletion has removed from the log, or for which an eventual
            deletion has sent a delete. The true number may be larger or smaller. It is also an attribute.
    """

    __slots__ = ("estimate",)

    def __init__(self, estimate: int) -> None:
        self.estimate = estimate

    def __repr__(self) -> str:
        return f"UnknownCount(estimate={self.estimate})"

    def __format__(self, specification: str) -> str:
        return f"about {self.estimate:{specification}}"

    def __str__(self) -> str:
        return format(self)

    def _refuse(self, *_: object) -> Any:
        raise _unknown_result(
            "the keys were deleted, but the number of those that existed is unknown",
            "Ignore the count, or test `isinstance(count, UnknownCount)` and use its `estimate`.",
        )

    __bool__ = __int__ = __index__ = __float__ = __hash__ = _refuse
    __eq__ = __ne__ = __lt__ = __le__ = __gt__ = __ge__ = _refuse
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __neg__ = __abs__ = __round__ = _refuse
    __truediv__ = __rtruediv__ = __floordiv__ = __rfloordiv__ = __mod__ = __rmod__ = _refuse


def _unknown_result(message: str, advice: str) -> OutcomeUnknown:
    error = OutcomeUnknown(f"{message}, because eventual writes had not reached the log")
    error.advice = advice
    return error


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class IncrementResult(_Result, Generic[_Sum]):
    """The result of an increment. It is true if the increment was applied, and it compares like its `value`.

    The optional type argument is the type of `value`. A strong increment returns an `IncrementResult[int]`.
    """

    value: _Sum
    """The key's number after the operation. It is None for an eventual increment."""
    out_of_bounds: bool
    """True if nothing was added, because the sum would have violated `min` or `max`."""
    revision: int
    """The key's revision. It is 0 for an eventual increment."""
    operation_id: str
    """The id of an eventual increment, for `write_status`. It is empty for a strong increment."""
    acks: int
    """The number of replicas that have stored an eventual increment durably."""
    served: Served
    """The replica that accepted the increment."""
    ttl_remaining: float | None = None
    """The seconds until the key expires. It is None without a TTL, and for an eventual increment."""

    def __bool__(self) -> bool:
        return not self.out_of_bounds

    def __int__(self) -> int:
        if self.value is None:
            raise TypeError("an eventual increment does not know the sum; use a strong one, or get the key")
        return self.value

    def __str__(self) -> str:
        return repr(self) if self.value is None or self.out_of_bounds else str(self.value)

    def _compare(self, relation: Callable[[Any, Any], bool], other: object) -> bool:
        if isinstance(other, bool) or not isinstance(other, Number):
            return _Result._equals_data(self, other)
        if self.out_of_bounds:
            raise TypeError("the increment was out of bounds and added nothing; test its truth value first")
        return relation(int(self), other)

    def _equals_data(self, other: object) -> bool:
        return self._compare(operator.eq, other)

    def __lt__(self, other: float) -> bool:
        return self._compare(operator.lt, other)

    def __le__(self, other: float) -> bool:
        return self._compare(operator.le, other)

    def __gt__(self, other: float) -> bool:
        return self._compare(operator.gt, other)

    def __ge__(self, other: float) -> bool:
        return self._compare(operator.ge, other)

    if not TYPE_CHECKING:
        _refuse = _hints.refusal("{} is not a number; use its .value")
        __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = _refuse
        __mod__ = __truediv__ = __floordiv__ = _refuse


TxnOpResult = PutResult | DeleteResult | IncrementResult | Value | None | RangePage | bool
"""The result of one operation of a transaction.

A `Get` of a missing key yields None. An `Expire` yields True if the key exists.
"""

if TYPE_CHECKING:

    class _Unchecked(Any):  # type: ignore[misc]
        """A value that fits every type. Unlike `Any`, it may be returned under `mypy --strict`."""

    class _ResultFields(_Unchecked):
        """The fields of all results. Those whose type is the same in every result are declared."""

        key: bytes
        text: str
        revision: int
        create_revision: int
        version: int
        ttl_remaining: float | None
        found: bool
        out_of_bounds: bool
        items: tuple[KeyValue, ...]
        next_page_token: bytes

        @overload
        def json(self) -> _Unchecked: ...
        @overload
        def json[Model](self, model: type[Model]) -> Model: ...
        @overload
        def json(self, model: object) -> Any: ...
        def json(self, model: object = None) -> Any: ...

        def __getattr__(self, name: str) -> _Unchecked: ...

else:
    _ResultFields = Any

type PositionalResult = _ResultFields | Any
"""The static type of a result in a transaction or a batch, whose class depends on the operation at its index.

A type checker cannot know that operation, so it accepts the fields of every result.
"""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class TxnResult(_Result):
    """The result of a committed transaction. It is true if all comparisons held."""

    succeeded: bool
    """True if all comparisons held and the `then` branch ran, False if the `else_` branch ran."""
    results: tuple[PositionalResult, ...]
    """The results of the branch that ran, in the order of its operations. Each is a `TxnOpResult`."""
    transaction_id: str
    """The id of a transaction that spans several shards. It is empty otherwise."""
    served: tuple[Served, ...]
    """The serving replica of each participating shard. `served` of the single results is usually blank."""

    def __bool__(self) -> bool:
        return self.succeeded


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteStatus:
    """The status of an eventual write. It is false if the write was superseded or is unknown."""

    state: WriteState
    """The progress of the write."""
    revision: int
    """The log index of a write that was applied or superseded."""
    reason: SupersededReason
    """The reason why a superseded write took no effect."""
    superseded_by: int
    """The log index of the write that superseded this one, or 0 if that is no longer known."""
    key: bytes
    """The key of the write, if the node knows it."""
    served: Served
    """The replica that reported the status."""

    def __bool__(self) -> bool:
        return self.state in (WriteState.PENDING, WriteState.APPLIED, WriteState.SETTLED)


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseStatus:
    """A live lease in one shard."""

    id: int
    """The id of the lease, for `revoke_lease`."""
    ttl: float
    """The seconds for which the lease lives after each renewal."""
    ttl_remaining: float
    """The seconds until the lease expires unless it is renewed."""
    keys: tuple[bytes, ...]
    """The first four keys that are attached to the lease."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Location:
    """The shard and the replicas that store a key."""

    shard: int
    """The number of the shard."""
    leader: str
    """The leader's "host:port". It is empty while the shard has no leader."""
    replicas: tuple[str, ...]
    """The "host:port" of each replica, including the leader."""
    epoch: int
    """The epoch of the cluster map that this information comes from."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OperationStatistics:
    """The counts and latencies of one kind of operation at one consistency level, in microseconds."""

    operation: str
    """The name of the operation, such as "put". Range pages and counts are both named "range"."""
    consistency: Consistency | None
    """The requested level, or None if the operation has none."""
    outcomes: Mapping[str, Histogram]
    """The latencies, including retries, by outcome.

    An outcome is "OK", the reason of an error such as "COMPARE_FAILED", or the name of the exception that
    interrupted the caller, such as "CancelledError".
    """
    attempts: int
    """The total number of attempts. It exceeds `count` if operations were retried."""
    queue: Histogram
    """The time spent in the client's queues by the operations that could not be sent at once."""

    @property
    def count(self) -> int:
        """The number of completed operations."""
        return sum(histogram.count for histogram in self.outcomes.values())

    @property
    def durations(self) -> Histogram:
        """The latencies of all outcomes together."""
        return merged(self.outcomes.values())


@dataclass(frozen=True, slots=True, kw_only=True)
class Statistics:
    """The statistics of one client. They cover every operation and are not sampled."""

    since: float
    """The time at which the client was created, in Unix seconds."""
    at: float
    """The time at which the statistics were read, in Unix seconds."""
    operations: tuple[OperationStatistics, ...]
    """One entry for each combination of operation and consistency level that was used, sorted by name."""
