"""What transactions are made of: comparisons, and the operations of their branches.

    Key("name").value == "x", Key("stock/1").number > 7, Key("a").revision == 12, Key("a").exists(), Key("a").absent()
    Put("name", "y"), Increment("stock/1", -1, min=0), Get("stock/1"), Delete("a"), Range(prefix="stock/")

Owns their checks, which are made when they are made, and their encoding. Never sends. All are immutable and can be used in any
number of transactions.

Invariant: a comparison is never taken for a truth value: what it says is known only inside its transaction.
"""

from __future__ import annotations

import copy
from dataclasses import dataclass
from typing import Any, Generic, NoReturn, TypeVar

from kvapi.v1 import kv_pb2
from kvclient._lease_requests import Duration, keep_ttl_of, lease_number, ttl_ms
from kvclient._requests import (
    MISSING,
    content,
    increment_request,
    invalid,
    key_bytes,
    number_of,
    range_call,
    revision_of,
    value_bytes,
)
from kvclient.types import StrOrBytes, Consistency

T = TypeVar("T")

_OPERATORS = {
    "==": kv_pb2.COMPARE_OPERATOR_EQUAL,
    "!=": kv_pb2.COMPARE_OPERATOR_NOT_EQUAL,
    ">": kv_pb2.COMPARE_OPERATOR_GREATER,
    "<": kv_pb2.COMPARE_OPERATOR_LESS,
}


@dataclass(frozen=True, slots=True)
class Compare:
    """A condition on one key. Made by `Key`."""

    key: bytes
    subject: str
    """ "value", "number", "revision" or "exists"."""
    operator: str
    """ "==", "!=", "<" or ">"."""
    operand: bytes | int

    def encoded(self) -> kv_pb2.Compare:
        """As the protocol has it."""
        compare = kv_pb2.Compare(key=self.key, operator=_OPERATORS[self.operator])
        setattr(compare, self.subject, self.operand)
        return compare

    def __bool__(self) -> NoReturn:
        raise invalid(
            "compare",
            "is neither true nor false before its transaction runs; give each comparison to if_() by itself, without and, or, "
            "not, in, or a chain as in a == b == c",
        )


class Key:
    """A key to compare: `Key("a").value == "x"`, `Key("a").number > 5`, `Key("a").revision == 7`, `Key("a").exists()`,
    `Key("a").absent()`.

    Values (bytes, or str, which is UTF-8) are compared byte by byte, where "10" is less than "5"; `number` compares what they
    stand for. An absent key's value is unequal to any, neither less nor greater; its number and its revision are 0. All of it
    raises `InvalidArgument` for what cannot be compared.
    """

    __slots__ = ("_key",)

    def __init__(self, key: StrOrBytes) -> None:
        self._key = key_bytes(key)

    @property
    def value(self) -> ValueOf:
        """What it holds."""
        return ValueOf(self._key)

    @property
    def number(self) -> NumberOf:
        """The whole number that it holds, in decimal digits. The transaction fails with `NotANumber` where it is none."""
        return NumberOf(self._key)

    @property
    def revision(self) -> RevisionOf:
        """The log index of its last write; 0: it does not exist."""
        return RevisionOf(self._key)

    def exists(self) -> Compare:
        """It has a value."""
        return Compare(self._key, "exists", "==", True)

    def absent(self) -> Compare:
        """It has none."""
        return Compare(self._key, "exists", "==", False)

    def __repr__(self) -> str:
        return f"Key({self._key!r})"


class _Operand(Generic[T]):
    """The left side of a comparison."""

    __slots__ = ("_key",)
    __hash__ = None  # type: ignore[assignment]

    def __init__(self, key: bytes) -> None:
        self._key = key

    def _compare(self, operator: str, operand: T) -> Compare:
        raise NotImplementedError

    def __eq__(self, other: T) -> Compare:  # type: ignore[override]
        return self._compare("==", other)

    def __ne__(self, other: T) -> Compare:  # type: ignore[override]
        return self._compare("!=", other)

    def __lt__(self, other: T) -> Compare:
        return self._compare("<", other)

    def __gt__(self, other: T) -> Compare:
        return self._compare(">", other)

    def __le__(self, other: object) -> NoReturn:
        raise invalid("compare", "knows ==, !=, < and >; neither <= nor >=")

    __ge__ = __le__

    def __bool__(self) -> NoReturn:
        raise invalid(
            "compare",
            "has no right side: write Key(...).value == ..., Key(...).exists(), or Key(...).absent()",
        )


class ValueOf(_Operand[StrOrBytes]):
    """A key's value, to be compared with bytes or str."""

    __slots__ = ()

    def _compare(self, operator: str, operand: StrOrBytes) -> Compare:
        return Compare(self._key, "value", operator, value_bytes(operand))


class NumberOf(_Operand[int]):
    """A key's number, to be compared with an int."""

    __slots__ = ()

    def _compare(self, operator: str, operand: int) -> Compare:
        return Compare(self._key, "number", operator, number_of("number", operand))


class RevisionOf(_Operand[int]):
    """A key's revision, to be compared with an int."""

    __slots__ = ()

    def _compare(self, operator: str, operand: int) -> Compare:
        return Compare(self._key, "revision", operator, revision_of("revision", operand))


@dataclass(frozen=True, slots=True, init=False)
class Put:
    """A write of a key. The options are those of the client's `put`, with `lease` given by its id.

    It removes the key's TTL or lease unless `keep_ttl` is True, also if the transaction compares the key.
    """

    key: bytes
    value: bytes
    ttl_ms: int
    lease: int
    sequential: bool
    keep_ttl: bool

    def __init__(
        self,
        key: StrOrBytes,
        value: StrOrBytes = MISSING,
        *,
        json: Any = MISSING,
        ttl: Duration | None = None,
        lease: int | None = None,
        keep_ttl: bool | None = None,
        sequential: bool = False,
    ) -> None:
        _set(self, key=key_bytes(key), value=value_bytes(content(value, json)))
        _set(self, ttl_ms=ttl_ms(ttl), lease=lease_number(lease), sequential=bool(sequential))
        _set(self, keep_ttl=keep_ttl_of(keep_ttl, False))

    def encoded(self) -> kv_pb2.BatchOperation:
        """As the protocol has it."""
        put = kv_pb2.PutRequest(
            key=self.key,
            value=self.value,
            ttl_ms=self.ttl_ms,
            lease=self.lease,
            sequential=self.sequential,
            keep_ttl=self.keep_ttl,
        )
        return kv_pb2.BatchOperation(put=put)


@dataclass(frozen=True, slots=True, init=False)
class Get:
    """Read a key, as it is before the transaction's writes."""

    key: bytes

    def __init__(self, key: StrOrBytes) -> None:
        _set(self, key=key_bytes(key))

    def encoded(self) -> kv_pb2.BatchOperation:
        """As the protocol has it."""
        return kv_pb2.BatchOperation(get=kv_pb2.GetRequest(key=self.key))


@dataclass(frozen=True, slots=True, init=False)
class Delete:
    """Delete a key; that it does not exist is not an error."""

    key: bytes

    def __init__(self, key: StrOrBytes) -> None:
        _set(self, key=key_bytes(key))

    def encoded(self) -> kv_pb2.BatchOperation:
        """As the protocol has it."""
        return kv_pb2.BatchOperation(delete=kv_pb2.DeleteRequest(key=self.key))


@dataclass(frozen=True, slots=True, init=False)
class Increment:
    """Add to the number that a key holds, 0 where it does not exist. In `then` bounds are comparisons: if the sum would be
    below `min` or above `max`, `else_` is taken. In `else_` nothing is added then. `ttl` and `keep_ttl` are those of the
    client's `increment`."""

    key: bytes
    by: int
    min: int | None
    max: int | None
    ttl_ms: int
    keep_ttl: bool

    def __init__(
        self,
        key: StrOrBytes,
        by: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: Duration | None = None,
        keep_ttl: bool | None = None,
    ) -> None:
        request = increment_request(key, by, min, max)
        _set(
            self,
            key=request.key,
            by=by,
            min=min,
            max=max,
            ttl_ms=ttl_ms(ttl),
            keep_ttl=keep_ttl_of(keep_ttl, True),
        )

    def encoded(self) -> kv_pb2.BatchOperation:
        """As the protocol has it."""
        request = increment_request(self.key, self.by, self.min, self.max)
        request.ttl_ms = self.ttl_ms
        if not self.keep_ttl:
            request.keep_ttl = False
        return kv_pb2.BatchOperation(increment=request)


@dataclass(frozen=True, slots=True, init=False)
class Range:
    """Read the first keys with `prefix`, as they are before the transaction's writes: one page, at most `limit` (to 1,000)."""

    prefix: bytes
    limit: int
    """0: 100."""
    keys_only: bool

    def __init__(self, *, prefix: StrOrBytes, limit: int = 0, keys_only: bool = False) -> None:
        if prefix is None:
            raise invalid("prefix", "is missing; all keys have the prefix b''")
        request = range_call(
            prefix, None, None, Consistency.STRONG, None, limit=limit, keys_only=keys_only
        ).request
        _set(self, prefix=request.prefix, limit=limit, keys_only=keys_only)

    def encoded(self) -> kv_pb2.BatchOperation:
        """As the protocol has it."""
        request = kv_pb2.RangeRequest(prefix=self.prefix, limit=self.limit, keys_only=self.keys_only)
        return kv_pb2.BatchOperation(range=request)


Operation = Put | Get | Delete | Increment | Range


def replacing(earlier: Put | Delete | Increment | None, later: Put | Increment) -> Put | Increment:
    """Return `later` with the expiry that the key would have if `earlier` were applied first.

    A transaction sends only its last write of a key, so `keep_ttl` must be resolved against the write that is dropped.
    """
    if earlier is None or not later.keep_ttl:
        return later
    merged = copy.copy(later)
    _set(merged, keep_ttl=not isinstance(earlier, Delete) and earlier.keep_ttl)
    lease = earlier.lease if isinstance(earlier, Put) else 0
    if not isinstance(earlier, Delete) and (earlier.ttl_ms or lease):
        _set(merged, ttl_ms=earlier.ttl_ms)
        if isinstance(merged, Put):
            _set(merged, lease=lease)
    return merged


def checked_compares(compares: tuple[Compare, ...]) -> tuple[Compare, ...]:
    """What was given to `if_`. Raises `InvalidArgument`."""
    for compare in compares:
        if not isinstance(compare, Compare):
            raise invalid(
                "compare",
                f"is {type(compare).__name__}; give comparisons, as Key('k').value == 'v' or Key('k').exists()",
            )
    return compares


def checked_operations(branch: str, operations: tuple[Operation, ...]) -> tuple[Operation, ...]:
    """What was given to `then` or `else_`. Raises `InvalidArgument`."""
    for operation in operations:
        if not isinstance(operation, (Put, Get, Delete, Increment, Range)):
            hint = " one by one, or with *" if isinstance(operation, (list, tuple)) else ""
            raise invalid(
                branch,
                f"has a {type(operation).__name__}; give kvclient.Put, Get, Delete, Increment or Range{hint}",
            )
    return operations


def _set(target: object, **fields: object) -> None:
    """Set the fields of something frozen that is being made."""
    for name, value in fields.items():
        object.__setattr__(target, name, value)
