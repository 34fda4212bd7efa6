"""Numbers as values: decimal digits, so that a person can read them, from -2^63 to 2^63 - 1. An absent key's number is 0."""

from __future__ import annotations

from typing import Final

from kvapi.v1 import kv_pb2
from kvnode.errors import NotANumber
from kvnode.shard.version import Version
from kvnode.types import Change

NUMBER_MIN: Final = -(1 << 63)
NUMBER_MAX: Final = (1 << 63) - 1
DIGITS_MAX: Final = 19


def parse(value: bytes) -> int | None:
    """The number that the value is; None: it is none."""
    digits = value[1:] if value[:1] == b"-" else value
    if not digits.isdigit() or len(digits) > DIGITS_MAX:
        return None
    number = int(value)
    return number if NUMBER_MIN <= number <= NUMBER_MAX else None


def number_of(key: bytes, version: Version | None) -> int:
    """What the key holds. Raises `NotANumber`."""
    if version is None or version.value is None:
        return 0
    number = parse(version.value)
    if number is None:
        shown = version.value[:40].decode(errors="replace") + ("…" if len(version.value) > 40 else "")
        raise NotANumber(
            f"key {key!r} holds {shown!r}, which is no whole number from -2^63 to 2^63 - 1", key=key
        )
    return number


def added(request: kv_pb2.IncrementRequest, number: int) -> int | None:
    """The sum; None: it would be out of bounds."""
    total = number + (request.by if request.HasField("by") else 1)
    low = request.min if request.HasField("min") else NUMBER_MIN
    high = request.max if request.HasField("max") else NUMBER_MAX
    return total if low <= total <= high else None


def changed(version: Version | None, change: Change) -> bytes | None:
    """What an eventual write makes of what the key holds. None of an increment: that, or the sum, is no number."""
    if not isinstance(change, int):
        return change
    number = 0 if version is None or version.value is None else parse(version.value)
    total = None if number is None else number + change
    return b"%d" % total if total is not None and NUMBER_MIN <= total <= NUMBER_MAX else None
