"""The comparisons and operations from which `kv.txn()` transactions are built.

They are validated when they are created, are immutable, and can be used in any number of transactions.

Example:
    txn = kv.txn().if_(Key("name").value == "x", Key("stock/1").number > 7, Key("a").absent())
    txn.then(Put("name", "y"), Increment("stock/1", -1, min=0)).else_(Get("name"))
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NoReturn

from kvclient import _hints
from kvclient._lease_requests import LeaseHandle, keep_ttl_of, lease_number, ttl_ms
from kvclient._requests import (
    MISSING,
    TypedText,
    as_bytes,
    content,
    increment_request,
    invalid,
    key_bytes,
    number_of,
    range_call,
    revision_of,
    value_bytes,
)
from kvclient.types import Consistency, Duration, StrOrBytes


@dataclass(frozen=True, slots=True)
class Compare:
    """A condition on one key, for `if_`. Build it with `Key`.

    It has no truth value in Python, because only the cluster can evaluate it.
    """

    key: bytes
    subject: str
    """One of "value", "number", "revision" and "exists"."""
    operator: str
    """One of "==", "!=", "<" and ">"."""
    operand: bytes | int
    has_full_key: bool = False
    """True if a transaction does not add its namespace to `key`, as for a lock's `is_owner`."""

    def __bool__(self) -> NoReturn:
        raise invalid(
            "compare",
            "has no truth value before its transaction runs; pass each comparison to if_() separately, "
            "without and, or, not, in, or a chain such as a == b == c",
        )


@_hints.explains_mistakes(_hints.KEY)
class Key:
    """The starting point for comparisons on one key.

    `value`, `number` and `revision` support `==`, `!=`, `<` and `>`. An invalid operand raises
    `InvalidArgument`.

    Args:
        key: 1 to 4,096 bytes. A str is encoded as UTF-8.

    Example:
        kv.txn().if_(Key("a").value == "x", Key("b").number > 5, Key("c").exists())
    """

    __slots__ = ("_key",)

    def __init__(self, key: StrOrBytes) -> None:
        self._key = key_bytes(key)

    @property
    def value(self) -> _Operand[StrOrBytes]:
        """The key's value, compared byte by byte, so "10" is less than "5".

        The value of a missing key is unequal to every value, and neither less nor greater.
        """
        return _Operand(self._key, "value", _compared_value)

    @property
    def number(self) -> _Operand[int]:
        """The key's value as a decimal integer, which is 0 for a missing key.

        The transaction raises `NotANumber` if the key has any other value.
        """
        return _Operand(self._key, "number", partial(number_of, "number"))

    @property
    def revision(self) -> _Operand[int]:
        """The log index of the key's last write, which is 0 for a missing key."""
        return _Operand(self._key, "revision", partial(revision_of, "revision"))

    def exists(self) -> Compare:
        """Test that the key exists.

        Returns:
            The comparison.
        """
        return Compare(self._key, "exists", "==", True)

    def absent(self) -> Compare:
        """Test that the key does not exist.

        Returns:
            The comparison.
        """
        return Compare(self._key, "exists", "==", False)

    def __repr__(self) -> str:
        return f"Key({self._key!r})"


def _compared_value(value: StrOrBytes) -> bytes:
    return value_bytes(as_bytes("value", value, "; compare an integer with Key(...).number"))


class _Operand[T]:
    """The left side of a comparison. `validate` checks the right side and returns its encoded form."""

    __hash__ = None  # type: ignore[assignment]

    def __init__(self, key: bytes, subject: str, validate: Callable[[T], bytes | int]) -> None:  # noqa: DOC101, DOC103
        self._key = key
        self._subject = subject
        self._validate = validate

    def _compare(self, operator: str, operand: T) -> Compare:
        return Compare(self._key, self._subject, operator, self._validate(operand))

    def __eq__(self, other: T) -> Compare:  # type: ignore[override]
        return self._compare("==", other)

    def __ne__(self, other: T) -> Compare:  # type: ignore[override]
        return self._compare("!=", other)

    def __lt__(self, other: T) -> Compare:
        return self._compare("<", other)

    def __gt__(self, other: T) -> Compare:
        return self._compare(">", other)

    def __le__(self, other: object) -> NoReturn:
        raise invalid("compare", "supports ==, !=, < and >, but neither <= nor >=")

    __ge__ = __le__

    def __bool__(self) -> NoReturn:
        raise invalid(
            "compare",
            "is incomplete; write Key(...).value == ..., Key(...).exists(), or Key(...).absent()",
        )


@dataclass(frozen=True, slots=True, init=False)
class Put:
    """A write of a key in a transaction.

    Args:
        key: 1 to 4,096 bytes. A str is encoded as UTF-8.
        value: Up to 1.5 MiB. Give either this or `json`.
        json: A document, a pydantic model or a dataclass to store as JSON instead of `value`.
        ttl: Seconds after which the key is deleted.
        lease: A lease or its id. The key is deleted when the lease ends.
        keep_ttl: If True, a key that has a TTL or a lease keeps it. The default is False, even if the
            transaction compares the key.
        sequential: If True, 16 unique digits are appended to the key, as in the client's `put`.
    """

    key: bytes
    value: bytes
    ttl_ms: int
    lease: LeaseHandle | int
    sequential: bool
    keep_ttl: bool
    _typed: TypedText | None = field(repr=False, compare=False)

    def __init__(
        self,
        key: StrOrBytes,
        value: StrOrBytes = MISSING,
        *,
        json: Any = MISSING,
        ttl: Duration | None = None,
        lease: LeaseHandle | int | None = None,
        keep_ttl: bool | None = None,
        sequential: bool = False,
    ) -> None:
        raw = key_bytes(key)
        text = content(value, json)
        _set(self, key=raw, value=value_bytes(text), _typed=text if isinstance(text, TypedText) else None)
        _set(self, ttl_ms=ttl_ms(ttl), sequential=bool(sequential))
        _set(self, lease=lease if isinstance(lease, LeaseHandle) else lease_number(lease))
        _set(self, keep_ttl=keep_ttl_of(keep_ttl, False))


@dataclass(frozen=True, slots=True, init=False)
class Get:
    """A read of a key in a transaction. It sees the state before the transaction's writes.

    Args:
        key: 1 to 4,096 bytes. A str is encoded as UTF-8.
    """

    key: bytes

    def __init__(self, key: StrOrBytes) -> None:
        _set(self, key=key_bytes(key))


@dataclass(frozen=True, slots=True, init=False)
class Delete:
    """A delete of a key in a transaction. The key need not exist.

    Args:
        key: 1 to 4,096 bytes. A str is encoded as UTF-8.
    """

    key: bytes

    def __init__(self, key: StrOrBytes) -> None:
        _set(self, key=key_bytes(key))


@dataclass(frozen=True, slots=True, init=False)
class Expire:
    """A change of a key's TTL in a transaction. The key keeps its value, and a missing key is not created.

    Args:
        key: 1 to 4,096 bytes. A str is encoded as UTF-8.
        ttl: Seconds after which the key is deleted. With None, the key no longer expires.
    """

    key: bytes
    ttl_ms: int

    def __init__(self, key: StrOrBytes, ttl: Duration | None) -> None:
        _set(self, key=key_bytes(key), ttl_ms=ttl_ms(ttl))


@dataclass(frozen=True, slots=True, init=False)
class Increment:
    """An addition to the integer that a key holds, in a transaction. A missing key counts as 0.

    In the `then` branch the bounds act as comparisons: if the sum would violate one, the `else_` branch runs
    instead. In the `else_` branch, such an increment adds nothing.

    Args:
        key: 1 to 4,096 bytes. A str is encoded as UTF-8.
        by: The amount to add, which may be negative.
        min: The lowest allowed sum.
        max: The highest allowed sum.
        ttl: Seconds after which the key is deleted. It applies only if the key has no TTL or lease yet.
        keep_ttl: If False, `ttl` replaces the key's TTL or lease.
    """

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
        _set(self, key=request.key, by=by, min=min, max=max)
        _set(self, ttl_ms=ttl_ms(ttl), keep_ttl=keep_ttl_of(keep_ttl, True))


@dataclass(frozen=True, slots=True, init=False)
class Range:
    """A read of one page of keys in a transaction. It sees the state before the transaction's writes.

    Args:
        prefix: The prefix of the keys. The empty prefix selects all keys.
        limit: The maximum number of keys, up to 1,000. 0 means 100.
        keys_only: If True, values are left out.
    """

    prefix: bytes
    limit: int
    keys_only: bool

    def __init__(self, *, prefix: StrOrBytes, limit: int = 0, keys_only: bool = False) -> None:
        if prefix is None:
            raise invalid("prefix", "is missing; use b'' to select all keys")
        request = range_call(
            prefix, None, None, Consistency.STRONG, None, limit=limit, keys_only=keys_only
        ).request
        _set(self, prefix=request.prefix, limit=limit, keys_only=keys_only)


Operation = Put | Get | Delete | Expire | Increment | Range
"""Any operation of a transaction's branch."""


def _set(target: object, **fields: object) -> None:
    """Set fields of a frozen dataclass during its construction."""
    for name, value in fields.items():
        object.__setattr__(target, name, value)
