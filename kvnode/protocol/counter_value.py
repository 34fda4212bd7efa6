"""The values of counters, which hold a signed 64-bit integer in decimal. A missing key counts as 0."""

from __future__ import annotations

from typing import Final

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


def plus(value: bytes | None, amount: int) -> bytes | None:
    """Return the sum, or None if the value or the sum is not a valid counter."""
    number = 0 if value is None else parse(value)
    total = None if number is None else number + amount
    return b"%d" % total if total is not None and NUMBER_MIN <= total <= NUMBER_MAX else None
