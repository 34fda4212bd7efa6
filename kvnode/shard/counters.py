"""Counter arithmetic on values that hold a signed 64-bit integer in decimal. A missing key counts as 0."""

from __future__ import annotations

from typing import Final

from kvcommon.key_text import quote_key
from kvnode.codec.messages import IncrementRequest
from kvnode.errors import NotANumber
from kvnode.shard.version import Version
from kvnode.types import Change

NUMBER_MIN: Final = -(1 << 63)
NUMBER_MAX: Final = (1 << 63) - 1
DIGITS_MAX: Final = 19


def parse(value: bytes) -> int | None:
    """Return the integer that the value holds, or None if it is not a valid counter."""
    digits = value[1:] if value[:1] == b"-" else value
    if not digits.isdigit() or len(digits) > DIGITS_MAX:
        return None
    number = int(value)
    return number if NUMBER_MIN <= number <= NUMBER_MAX else None


def number_of(key: bytes, version: Version | None) -> int:
    """Return the key's counter value. Raise `NotANumber` if the value is not a valid counter."""
    if version is None or version.value is None:
        return 0
    number = parse(version.value)
    if number is None:
        excerpt = version.value[:40].decode(errors="replace") + ("…" if len(version.value) > 40 else "")
        raise NotANumber(
            f"key {quote_key(key)} holds {excerpt!r}, which is not an integer from -2^63 to 2^63 - 1",
            key=quote_key(key),
        )
    return number


def added(request: IncrementRequest, number: int) -> int | None:
    """Return `number` plus the request's increment, or None if the sum is out of bounds."""
    total = number + (1 if request.by is None else request.by)
    low = NUMBER_MIN if request.min is None else request.min
    high = NUMBER_MAX if request.max is None else request.max
    return total if low <= total <= high else None


def changed(version: Version | None, change: Change) -> bytes | None:
    """Return the key's value after an eventual write.

    Return None for a delete, and for an increment if the old value or the sum is not a valid counter.
    """
    if not isinstance(change, int):
        return change
    number = 0 if version is None or version.value is None else parse(version.value)
    total = None if number is None else number + change
    return b"%d" % total if total is not None and NUMBER_MIN <= total <= NUMBER_MAX else None
