"""Protocol Buffers' encoding (https://protobuf.dev/programming-guides/encoding/), for the few messages of every request.

Compiled, a field is some machine instructions here, and a call through the interpreter in the library (ADR 20). All other
messages are the library's, and so are these when anything about them is unusual.
"""

from __future__ import annotations

from typing import Final

from librt.strings import BytesWriter, read_i64_le, write_i64_le

FIXED: Final = 1
SIZED: Final = 2
_SMALL: Final = 1 << 61
"""Numbers below it fit a machine word, sign and all."""


def varint(out: BytesWriter, value: int) -> None:
    """A number that is not negative, seven bits a byte."""
    while value > 127:
        out.append(value & 127 | 128)
        value >>= 7
    out.append(value)


def write_varint(out: BytesWriter, field: int, value: int, *, optional: bool = False) -> None:
    """An unsigned number, an enum or a bool. A zero is left out, unless the field is `optional`."""
    if value or optional:
        varint(out, field << 3)
        varint(out, value)


def fixed(out: BytesWriter, field: int, value: int) -> None:
    """A fixed64; a zero is left out."""
    if value:
        varint(out, field << 3 | FIXED)
        write_i64_le(out, signed(value))


def write_bytes(out: BytesWriter, field: int, value: bytes) -> None:
    """Bytes or an encoded string; empty ones are left out."""
    if len(value):
        write_message(out, field, value)


def write_message(out: BytesWriter, field: int, message: bytes) -> None:
    """An encoded message."""
    varint(out, field << 3 | SIZED)
    varint(out, len(message))
    out.write(message)


def signed(value: int) -> int:
    """The same 64 bits with a sign, which is what mypyc writes quickly."""
    return value if value < _SMALL or value >> 63 != 1 else value - (1 << 64)


def unsigned(value: int) -> int:
    """The reverse."""
    return value if value >= 0 else value + (1 << 64)


class Reader:
    """Ask it for fields in the order of their numbers; one that is not next has its default. It never raises, and what it
    answered counts only if it `is_done` afterwards: not with other fields, another order, or numbers that are longer than they
    need be."""

    __slots__ = ("_at", "_data")

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    @property
    def is_done(self) -> bool:
        """Whether exactly all was read."""
        return self._at == len(self._data)

    def number(self, field: int) -> int:
        """Of less than 64 bits."""
        return self._varint() if self._takes(field << 3) else 0

    def fixed(self, field: int) -> int:
        """A fixed64."""
        if not self._takes(field << 3 | FIXED):
            return 0
        self._at += 8
        return unsigned(read_i64_le(self._data, self._at - 8)) if self._at <= len(self._data) else 0

    def blob(self, field: int) -> bytes:
        """Bytes."""
        found = self.nested(field)
        return b"" if found is None else found

    def nested(self, field: int) -> bytes | None:
        """An encoded message; None: there is none."""
        if not self._takes(field << 3 | SIZED):
            return None
        size = self._varint()
        self._at += size
        return self._data[self._at - size : self._at]

    def _takes(self, tag: int) -> bool:
        data = self._data
        at = self._at
        if tag < 128:
            if at < len(data) and data[at] == tag:
                self._at = at + 1
                return True
        elif at + 1 < len(data) and data[at] == tag & 127 | 128 and data[at + 1] == tag >> 7:
            self._at = at + 2
            return True
        return False

    def _varint(self) -> int:
        data = self._data
        at = self._at
        value = 0
        shift = 0
        while at < len(data) and shift < 63:
            byte: int = data[at]
            at += 1
            value |= (byte & 127) << shift
            if byte < 128:
                self._at = at if byte or not shift else len(data) + 1
                return value
            shift += 7
        self._at = len(data) + 1
        return 0
