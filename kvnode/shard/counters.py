"""Counter arithmetic on values that hold a signed 64-bit integer in decimal. A missing key counts as 0."""

from __future__ import annotations

from kvcommon.key_text import quote_key
from kvnode.codec.messages import IncrementRequest
from kvnode.errors import NotANumber
from kvnode.protocol.counter_value import NUMBER_MAX, NUMBER_MIN, parse
from kvnode.shard.version import Version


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
