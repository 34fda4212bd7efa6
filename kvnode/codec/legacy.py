"""Minimal protobuf encoding and decoding for the messages on the hot path.

When compiled, this code handles a field in a few machine instructions, whereas the protobuf library needs a
call through the interpreter (ADR 20). The library handles all other messages, and any unusual encoding of
these. The format is described at https://protobuf.dev/programming-guides/encoding/.
"""

from __future__ import annotations

from typing import Final

from librt.strings import BytesWriter, read_i64_le, write_i64_le

FIXED: Final = 1
SIZED: Final = 2
_SMALL: Final = 1 << 61
"""Smaller integers fit into a signed machine word."""


def varint(out: BytesWriter, value: int) -> None:
    """Write a non-negative integer as a varint, without a tag."""
    while value > 127:
        out.append(value & 127 | 128)
        value >>= 7
    out.append(value)


def write_varint(out: BytesWriter, field: int, value: int, *, optional: bool = False) -> None:
    """Write an unsigned integer, enum or bool field. Zero is omitted unless the field is `optional`."""
    if value or optional:
        varint(out, field << 3)
        varint(out, value)


def write_fixed64(out: BytesWriter, field: int, value: int) -> None:
    """Write a fixed64 field. Zero is omitted."""
    if value:
        varint(out, field << 3 | FIXED)
        write_i64_le(out, signed(value))


def write_bytes(out: BytesWriter, field: int, value: bytes) -> None:
    """Write a bytes field or an encoded string field. An empty value is omitted."""
    if len(value):
        write_message(out, field, value)


def write_message(out: BytesWriter, field: int, message: bytes) -> None:
    """Write a field that holds an encoded message, even if it is empty."""
    varint(out, field << 3 | SIZED)
    varint(out, len(message))
    out.write(message)


def signed(value: int) -> int:
    """Reinterpret an unsigned 64-bit integer as signed, which mypyc can write quickly."""
    return value if value < _SMALL or value >> 63 != 1 else value - (1 << 64)


def unsigned(value: int) -> int:
    """Reinterpret a signed 64-bit integer as unsigned."""
    return value if value >= 0 else value + (1 << 64)


class Reader:
    """Reads the fields of a message in ascending order of field number.

    A field that is not next in the input yields its default value. The reader never raises. Its results are
    valid only if `is_done` is true afterwards, which is not the case with unknown fields, another field order
    or overlong varints.
    """

    __slots__ = ("_at", "_data")

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    @property
    def is_done(self) -> bool:
        """True if exactly the whole input has been read."""
        return self._at == len(self._data)

    def number(self, field: int) -> int:
        """Read a varint field of at most 63 bits."""
        return self._varint() if self._consume_tag(field << 3) else 0

    def fixed(self, field: int) -> int:
        """Read a fixed64 field."""
        if not self._consume_tag(field << 3 | FIXED):
            return 0
        self._at += 8
        return unsigned(read_i64_le(self._data, self._at - 8)) if self._at <= len(self._data) else 0

    def blob(self, field: int) -> bytes:
        """Read a bytes or string field."""
        found = self.nested(field)
        return b"" if found is None else found

    def nested(self, field: int) -> bytes | None:
        """Read a message field without decoding it. Return None if it is absent."""
        if not self._consume_tag(field << 3 | SIZED):
            return None
        size = self._varint()
        self._at += size
        return self._data[self._at - size : self._at]

    def _consume_tag(self, tag: int) -> bool:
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
