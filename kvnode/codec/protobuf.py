"""The protobuf wire format, for the generated classes in `messages`.

When compiled, this code handles a field in a few machine instructions, whereas the protobuf library needs a
call through the interpreter (ADR 20). The format is described at
https://protobuf.dev/programming-guides/encoding/.

Invariant: a generated decoder returns the same values as the library, and fails if the library does. `Reader`
accepts only the encodings that libraries normally produce. For any other input, the decoder lets the library
parse it and encode it again. The only exception is `NESTING_MAX`, which is lower than the library's limit.

Invariant 15: the library never parses a client's message before its parts have been counted. A few bytes can
describe an object that takes fifty times as much memory.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import DecodeError
from google.protobuf.message import Message as LibraryMessage
from librt.strings import BytesWriter, read_i64_le, write_i64_le

from kvnode.codec.errors import TooManyParts

FIXED: Final = 1
SIZED: Final = 2
UINT32_MAX: Final = (1 << 32) - 1
UINT64_MAX: Final = (1 << 64) - 1
UNLIMITED: Final = 1 << 60
NESTING_MAX: Final = 32
"""The most times that a message may be nested in a message of its own type, counting the outermost."""
FIELDS_PER_PART: Final = 8
_FIELDS_MIN: Final = 1_024
"""A message may repeat a field that is not a list, or have unknown ones. These two constants bound that."""
_LIBRARY_NESTING_MAX: Final = 100
_GROUP_START: Final = 3
_GROUP_END: Final = 4
_FIXED32: Final = 5
_INT32_MAX: Final = (1 << 31) - 1
_SMALL: Final = 1 << 61
"""Smaller integers fit into a signed machine word."""


class UnusualEncoding(Exception):
    """The input is malformed, or uses a part of the format that only the library handles."""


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


type AnyMessage = Message | LibraryMessage
"""A message of a generated class or of the protobuf library."""


def parse[Library: LibraryMessage](library_class: type[Library], data: bytes, parts_max: int) -> Library:
    """Return a library message. Raise `DecodeError`, which includes `TooManyParts` (see `Reader`)."""
    check_parts(library_class.DESCRIPTOR, data, parts_max)
    return library_class.FromString(data)


def check_parts(descriptor: Any, data: bytes, parts_max: int) -> None:
    """Count the parts of a message in any encoding, without building it.

    Raises:
        DecodeError: The message has too many parts, or it is too malformed for them to be counted.
    """
    if len(data) > parts_max:  # Every part takes at least a byte.
        Reader(data, parts_max).skim(descriptor, len(data), 0)


def normalize(library_class: type[LibraryMessage], data: bytes, parts_max: int) -> bytes:
    """Return the usual encoding of a message, without unknown fields. Raise the errors of `parse`."""
    message = parse(library_class, data, parts_max)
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
    if field < 16 and value < 128:
        out.append(field << 3)
        out.append(value)
    else:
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
    if field < 16 and len(value) < 128:
        out.append(field << 3 | SIZED)
        out.append(len(value))
    else:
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


class _Layout:
    """The fields of a message type that count as parts, by their numbers."""

    def __init__(self, descriptor: Any) -> None:
        self.messages: dict[int, Any] = {}
        """The descriptors of the nested messages."""
        self.lists: dict[int, int] = {}
        """The wire types of the items of the other lists."""
        for field in descriptor.fields:
            if field.message_type is not None:
                self.messages[field.number] = field.message_type
            elif not field.is_repeated:
                continue
            elif field.type in (field.TYPE_BYTES, field.TYPE_STRING):
                self.lists[field.number] = SIZED
            else:
                self.lists[field.number] = FIXED if field.type == field.TYPE_FIXED64 else 0


_LAYOUTS: Final[dict[Any, _Layout]] = {}


class Reader:
    """Reads the values of an encoded message. Its methods raise `UnusualEncoding` for unexpected input.

    A generated `decode` raises the library's `DecodeError` for malformed input. It raises `TooManyParts`
    after `parts_max` nested messages and list items, or after about `FIELDS_PER_PART` times as many fields.
    That bounds the memory and the time that untrusted input can claim.
    """

    __slots__ = ("_data", "_depth", "_fields_left", "_parts_left", "at")

    def __init__(self, data: bytes, parts_max: int) -> None:
        self._data = data
        self._parts_left = parts_max
        self._fields_left = _FIELDS_MIN + FIELDS_PER_PART * min(parts_max, len(data))
        self._depth = 0
        self.at = 0
        """The offset of the next byte."""

    def tag(self) -> int:
        """Read the tag of the next field."""
        self._fields_left -= 1
        if self._fields_left < 0:
            raise TooManyParts
        return self.uint64()

    def uint64(self) -> int:
        """Read a uint64 value in its shortest form."""
        data = self._data
        at = self.at
        if at < len(data) and (value := data[at]) < 128:  # Most tags, sizes and numbers have one byte.
            self.at = at + 1
            return value
        value = 0
        shift = 0
        while at < len(data) and shift < 64:
            byte: int = data[at]
            at += 1
            value |= (byte & 127) << shift
            if byte < 128:
                if not byte or (shift == 63 and byte > 1):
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
        size = self.uint64()
        start = self.at
        self.at = start + size
        if self.at > len(self._data):
            raise UnusualEncoding
        return self._data[start : self.at]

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

    def _count_field(self) -> None:
        self._fields_left -= 1
        if self._fields_left < 0:
            raise TooManyParts

    def measure(self, descriptor: Any) -> int:
        """Return the work of decoding the message, in parts. Counting ends at a fault or the limit."""
        parts_left = self._parts_left
        fields_left = self._fields_left
        with suppress(DecodeError):  # The decoder reports it.
            self.skim(descriptor, len(self._data), 0)
        return max(parts_left - self._parts_left, (fields_left - self._fields_left) // FIELDS_PER_PART)

    def count_fields(self) -> int:
        """Return the number of top-level fields. Counting ends at a fault or the limit."""
        fields_left = self._fields_left
        try:
            self.skim(Empty.DESCRIPTOR, len(self._data), 0)
        except DecodeError:  # The decoder reports it.
            pass
        return fields_left - self._fields_left

    def skim(self, descriptor: Any, end: int, depth: int) -> None:
        """Count the parts of the message that extends to `end`, in any encoding that the library accepts."""
        if depth > _LIBRARY_NESTING_MAX:
            raise DecodeError(f"messages are nested more than {_LIBRARY_NESTING_MAX} deep")
        layout = _LAYOUTS.get(descriptor)
        if layout is None:
            layout = _Layout(descriptor)
            _LAYOUTS[descriptor] = layout
        groups = 0
        while self.at < end:
            self._count_field()
            tag = self._any_varint(end)
            wire_type = tag & 7
            number = 0 if groups else tag >> 3  # No known field is a group, so its content is unknown too.
            item_type = layout.lists.get(number, -1)
            if wire_type == item_type:
                self.count_part()
            if wire_type == SIZED:
                size = self._any_varint(end)
                field_end = self.at + size
                if field_end > end:
                    raise DecodeError("a field is longer than its message")
                if number in layout.messages:
                    self.count_part()
                    self.skim(layout.messages[number], field_end, depth + 1)
                elif item_type in (0, FIXED):
                    while self.at < field_end:
                        self.count_part()
                        self._skip_number(item_type, field_end)
                self.at = field_end
            elif wire_type == _GROUP_START:
                groups += 1
            elif wire_type == _GROUP_END and groups:
                groups -= 1
            else:
                self._skip_number(wire_type, end)

    def _skip_number(self, wire_type: int, end: int) -> None:
        if wire_type == 0:
            self._any_varint(end)
        elif wire_type in (FIXED, _FIXED32):
            self.at += 8 if wire_type == FIXED else 4
        else:
            raise DecodeError(f"a field has the unexpected wire type {wire_type}")

    def _any_varint(self, end: int) -> int:
        """Read a varint of up to ten bytes. Its value is exact if it can be a tag or a length."""
        value = 0
        shift = 0
        while self.at < end and shift < 70:
            byte: int = self._data[self.at]
            self.at += 1
            if shift < 42:
                value |= (byte & 127) << shift
            elif byte & (127 if shift < 63 else 1):  # protobuf 6.33 ignores the bits above the 64th.
                value |= 1 << 42
            if byte < 128:
                return value
            shift += 7
        raise DecodeError("a number is truncated or too long")
