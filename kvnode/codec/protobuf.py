"""The protobuf wire format, for the generated classes in `messages`.

When compiled, this code handles a field in a few machine instructions, whereas the protobuf library needs a
call through the interpreter (ADR 20). The format is described at
https://protobuf.dev/programming-guides/encoding/.

Invariant: a generated decoder returns the same values as the library, and fails if the library does. `Reader`
accepts only the encodings that libraries normally produce. For any other input, the decoder lets the library
parse it and encode it again. The only exception is `NESTING_MAX`, which is lower than the library's limit.
"""

from __future__ import annotations

from typing import Any, Final

from google.protobuf.message import DecodeError
from librt.strings import BytesWriter, read_i64_le, write_i64_le

FIXED: Final = 1
SIZED: Final = 2
UINT32_MAX: Final = (1 << 32) - 1
UINT64_MAX: Final = (1 << 64) - 1
UNLIMITED: Final = 1 << 60
NESTING_MAX: Final = 32
"""The most times that a message may be nested in a message of its own type, counting the outermost."""
_INT32_MAX: Final = (1 << 31) - 1
_SMALL: Final = 1 << 61
"""Smaller integers fit into a signed machine word."""


class UnusualEncoding(Exception):
    """The input is malformed, or uses a part of the format that only the library handles."""


class TooManyParts(Exception):
    """The input has more nested messages and list items than the caller allows."""


class Message:
    """The base class of the generated messages. Two messages are equal if their fields are."""

    __slots__ = ()

    def encode(self) -> bytes:
        """Return the message in the protobuf wire format."""
        raise NotImplementedError

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Message) and type(other) is type(self) and other.encode() == self.encode()

    def __repr__(self) -> str:
        return f"{type(self).__name__}.decode({self.encode()!r})"


def normalize(library_class: Any, data: bytes) -> bytes:
    """Return the usual encoding of a message, without unknown fields. Raise `DecodeError` if that fails."""
    message = library_class.FromString(data)
    message.DiscardUnknownFields()
    usual: bytes = message.SerializeToString()
    return usual


def signed(value: int) -> int:
    """Reinterpret an unsigned 64-bit integer as signed, which mypyc can write quickly."""
    return value if value < _SMALL or value >> 63 != 1 else value - (1 << 64)


def unsigned(value: int) -> int:
    """Reinterpret a signed 64-bit integer as unsigned."""
    return value if value >= 0 else value + (1 << 64)


# ---- writing -----------------------------------------------------------------------------------------------
# These functions also write a default value. They do not check that a number is in its type's range.


def varint(out: BytesWriter, value: int) -> None:
    """Write a non-negative integer as a varint, without a tag."""
    while value > 127:
        out.append(value & 127 | 128)
        value >>= 7
    out.append(value)


def write_uint64(out: BytesWriter, field: int, value: int) -> None:
    """Write a uint64 field."""
    varint(out, field << 3)
    varint(out, value)


def write_uint32(out: BytesWriter, field: int, value: int) -> None:
    """Write a uint32 field."""
    write_uint64(out, field, value)


def write_int32(out: BytesWriter, field: int, value: int) -> None:
    """Write an int32 or enum field."""
    write_uint64(out, field, unsigned(value))


def write_int64(out: BytesWriter, field: int, value: int) -> None:
    """Write an int64 field."""
    write_uint64(out, field, unsigned(value))


def write_sint64(out: BytesWriter, field: int, value: int) -> None:
    """Write a sint64 field."""
    write_uint64(out, field, value << 1 if value >= 0 else (-value << 1) - 1)


def write_boolean(out: BytesWriter, field: int, value: bool) -> None:
    """Write a bool field."""
    write_uint64(out, field, 1 if value else 0)


def write_fixed64(out: BytesWriter, field: int, value: int) -> None:
    """Write a fixed64 field."""
    varint(out, field << 3 | FIXED)
    write_i64_le(out, signed(value))


def write_blob(out: BytesWriter, field: int, value: bytes) -> None:
    """Write a bytes field, or a message field whose message is already encoded."""
    varint(out, field << 3 | SIZED)
    varint(out, len(value))
    out.write(value)


def write_text(out: BytesWriter, field: int, value: str) -> None:
    """Write a string field."""
    write_blob(out, field, value.encode())


def write_packed(out: BytesWriter, field: int, values: list[int]) -> None:
    """Write a repeated field of unsigned integers, unless it is empty."""
    if values:
        packed = BytesWriter()
        for value in values:
            varint(packed, value)
        write_blob(out, field, packed.getvalue())


def write_packed_fixed64(out: BytesWriter, field: int, values: list[int]) -> None:
    """Write a repeated fixed64 field, unless it is empty."""
    if values:
        varint(out, field << 3 | SIZED)
        varint(out, 8 * len(values))
        for value in values:
            write_i64_le(out, signed(value))


# ---- reading -----------------------------------------------------------------------------------------------


class Reader:
    """Reads the values of an encoded message. Its methods raise `UnusualEncoding` for unexpected input.

    A generated `decode` raises the library's `DecodeError` for malformed input. It raises `TooManyParts`
    after `parts_max` nested messages and list items, which bounds the memory that untrusted input can claim.
    """

    __slots__ = ("_data", "_depth", "_parts_left", "at")

    def __init__(self, data: bytes, parts_max: int) -> None:
        self._data = data
        self._parts_left = parts_max
        self._depth = 0
        self.at = 0
        """The offset of the next byte."""

    def uint64(self) -> int:
        """Read a tag or a uint64 value in its shortest form."""
        data = self._data
        at = self.at
        value = 0
        shift = 0
        while at < len(data) and shift < 64:
            byte: int = data[at]
            at += 1
            value |= (byte & 127) << shift
            if byte < 128:
                if (shift and not byte) or (shift == 63 and byte > 1):
                    break
                self.at = at
                return value
            shift += 7
        raise UnusualEncoding

    def uint32(self) -> int:
        """Read a uint32 value."""
        value = self.uint64()
        if value > UINT32_MAX:
            raise UnusualEncoding
        return value

    def int32(self) -> int:
        """Read an int32 or enum value."""
        value = signed(self.uint64())
        if not -_INT32_MAX - 1 <= value <= _INT32_MAX:
            raise UnusualEncoding
        return value

    def int64(self) -> int:
        """Read an int64 value."""
        return signed(self.uint64())

    def sint64(self) -> int:
        """Read a sint64 value."""
        value = self.uint64()
        return -(value >> 1) - 1 if value & 1 else value >> 1

    def boolean(self) -> bool:
        """Read a bool value."""
        value = self.uint64()
        if value > 1:
            raise UnusualEncoding
        return value == 1

    def fixed64(self) -> int:
        """Read a fixed64 value."""
        at = self.at
        if at + 8 > len(self._data):
            raise UnusualEncoding
        self.at = at + 8
        return unsigned(read_i64_le(self._data, at))

    def blob(self) -> bytes:
        """Read a bytes value."""
        end = self._end()
        value = self._data[self.at : end]
        self.at = end
        return value

    def text(self) -> str:
        """Read a string value."""
        try:
            return self.blob().decode()
        except UnicodeDecodeError:
            raise UnusualEncoding from None

    def packed(self, values: list[int], value_max: int) -> None:
        """Read packed unsigned integers, and append them to `values`."""
        end = self._end()
        while self.at < end:
            self.count_part()
            value = self.uint64()
            if value > value_max:
                raise UnusualEncoding
            values.append(value)
        self.leave(end)

    def packed_fixed64(self, values: list[int]) -> None:
        """Read packed fixed64 values, and append them to `values`."""
        end = self._end()
        while self.at < end:
            self.count_part()
            values.append(self.fixed64())
        self.leave(end)

    def enter(self) -> int:
        """Read the length of a nested message, and return the offset of its end."""
        self.count_part()
        return self._end()

    def nest(self, levels: int) -> None:
        """Count the start (1) or end (-1) of a recursive message. Raise `DecodeError` if it is too deep."""
        self._depth += levels
        if self._depth > NESTING_MAX:
            raise DecodeError(f"transactions are nested more than {NESTING_MAX} deep")

    def leave(self, end: int) -> None:
        """Check that the last field of a message has ended exactly at the offset `end`."""
        if self.at != end:
            raise UnusualEncoding

    def _end(self) -> int:
        size = self.uint64()
        if size > len(self._data) - self.at:
            raise UnusualEncoding
        return self.at + size

    def count_part(self) -> None:
        """Count a nested message or a list item towards `parts_max`."""
        self._parts_left -= 1
        if self._parts_left < 0:
            raise TooManyParts
