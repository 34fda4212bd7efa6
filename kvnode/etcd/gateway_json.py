"""Converts between etcd's messages and the JSON of its gateway, in bounded steps.

protobuf's `json_format` does not fit. If it ignores unknown members, it also ignores unknown enum names, so
`"target": "mod"` would compare the version. It also converts a response of any size in one step.
"""

from __future__ import annotations

import binascii
import json
import re
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor

from kvnode.errors import ErrorKind, KeyspaceError

DEPTH_MAX: Final = 96
"""The nesting of objects and arrays in a request. A nested transaction takes three levels."""
TOKENS_MAX: Final = 131_072
"""The strings, brackets and commas in a request. They determine the time and the memory of parsing it."""
NUMBER_SIZE_MAX: Final = 32
"""The characters of a number. Converting a longer one takes disproportionate time."""

_TOKEN: Final = re.compile(rb'["{}\[\],]')
_STRING_CONTENT: Final = re.compile(rb'[^"\\]*+(?:\\.[^"\\]*+)*+', re.DOTALL)
"""The quantifiers are possessive, so the match needs no memory for each escape."""
_NOT_WHITESPACE: Final = re.compile(rb"[^ \t\r\n]")
_INTEGER: Final = re.compile(r"-?[0-9]{1,20}")
_BASE64_DIGITS: Final = re.compile(r"[A-Za-z0-9+/]*")
_QUOTED_TYPES: Final = (FieldDescriptor.TYPE_INT64, FieldDescriptor.TYPE_UINT64)


def malformed(message: str) -> KeyspaceError:
    """Return the error for a request that cannot be parsed."""
    return KeyspaceError(message, kind=ErrorKind.MALFORMED)


def too_large(size_bytes_max: int) -> KeyspaceError:
    """Return the error for a request that exceeds the size limit."""
    return KeyspaceError(
        f"the request has more than {size_bytes_max} bytes of JSON", kind=ErrorKind.TOO_LARGE
    )


class Splitter:
    """Finds the JSON objects in a body that arrives in pieces, and enforces the limits before parsing."""

    def __init__(self, size_bytes_max: int) -> None:
        self._size_bytes_max = size_bytes_max
        self._buffer = bytearray()
        self._position = 0
        self._depth = 0
        self._tokens = 0
        self._is_in_string = False

    def __len__(self) -> int:
        """Return the number of bytes that belong to no finished object."""
        return len(self._buffer)

    def feed(self, data: bytes | bytearray) -> None:
        """Append the next piece of the body."""
        self._buffer += data

    def next_object(self) -> bytes | None:
        """Return the next object, or None if it is incomplete. Raise `KeyspaceError`."""
        buffer = self._buffer
        if not self._depth:
            start = _NOT_WHITESPACE.search(buffer)
            del buffer[: start.start() if start else len(buffer)]
            if not buffer:
                return None
            if not buffer.startswith(b"{"):
                raise malformed("the request must be a JSON object")
        is_complete = self._scan()
        if self._position > self._size_bytes_max:
            raise too_large(self._size_bytes_max)
        if not is_complete:
            return None
        found = bytes(buffer[: self._position])
        del buffer[: self._position]
        self._position = 0
        self._tokens = 0
        return found

    def _scan(self) -> bool:
        """Advance to the end of the object or of the buffer. Return True in the first case."""
        buffer = self._buffer
        while True:
            if self._is_in_string:
                content = _STRING_CONTENT.match(buffer, self._position)
                assert content is not None
                self._position = content.end()
                if not buffer.startswith(b'"', self._position):
                    return False
                self._position += 1
                self._is_in_string = False
            token = _TOKEN.search(buffer, self._position)
            if token is None:
                self._position = len(buffer)
                return False
            self._position = token.end()
            self._tokens += 1
            self._is_in_string = token[0] == b'"'
            self._depth += (token[0] in b"{[") - (token[0] in b"}]")
            if self._depth > DEPTH_MAX:
                raise malformed(f"the request is nested more than {DEPTH_MAX} levels deep")
            if self._tokens > TOKENS_MAX:
                raise malformed(f"the request has more than {TOKENS_MAX} strings, brackets and commas")
            if not self._depth:
                return True


def parse(message_class: Any, text: bytes) -> bytes:
    """Return the serialized message for an object from a `Splitter`. Raise `KeyspaceError`."""
    try:
        members = json.loads(
            text.decode(), parse_int=partial(_number, int), parse_float=partial(_number, float)
        )
    except ValueError as error:
        raise malformed(f"the request is not valid JSON: {error}") from None
    message = message_class()
    _fill(message, members)
    serialized: bytes = message.SerializeToString()
    return serialized


def _number(convert: Callable[[str], float], literal: str) -> float:
    if len(literal) > NUMBER_SIZE_MAX:
        raise malformed(f"a number has more than {NUMBER_SIZE_MAX} characters")
    return convert(literal)


@cache
def _fields_of(descriptor: Any) -> dict[str, Any]:
    return {name: field for field in descriptor.fields for name in (field.name, field.json_name)}


def _fill(message: Any, members: Any) -> None:
    if not isinstance(members, dict):
        raise malformed(f"a {message.DESCRIPTOR.name.removeprefix('Etcd')} must be a JSON object")
    message.SetInParent()
    fields = _fields_of(message.DESCRIPTOR)
    for name, value in members.items():
        field = fields.get(name)
        if field is None or value is None:
            continue
        if field.containing_oneof and (other := message.WhichOneof(field.containing_oneof.name)):
            raise malformed(f"the members {other} and {name} exclude each other")
        try:
            _set(message, field, value)
        except ValueError:  # The library rejects numbers that are out of range, and unpaired surrogates.
            raise malformed(f"the value of {name} is out of range") from None


def _set(message: Any, field: Any, value: Any) -> None:
    if not field.is_repeated:
        if field.message_type:
            _fill(getattr(message, field.name), value)
        else:
            setattr(message, field.name, _scalar(field, value))
        return
    if not isinstance(value, list):
        raise malformed(f"{field.name} must be an array")
    items = getattr(message, field.name)
    for item in value:
        if field.message_type:
            _fill(items.add(), item)
        else:
            items.append(_scalar(field, item))


def _scalar(field: Any, value: Any) -> Any:
    if field.type == field.TYPE_BOOL:
        if not isinstance(value, bool):
            raise malformed(f"{field.name} must be true or false")
        return value
    if field.type in (field.TYPE_BYTES, field.TYPE_STRING):
        if not isinstance(value, str):
            raise malformed(f"{field.name} must be a string")
        return value if field.type == field.TYPE_STRING else _from_base64(value)
    if field.enum_type and isinstance(value, str):
        return _enum_number(field.enum_type, value)
    if (
        type(value) is int
        or (isinstance(value, str) and _INTEGER.fullmatch(value))
        or (isinstance(value, float) and value.is_integer() and abs(value) < 2**53)
    ):
        return int(value)
    raise malformed(f"{field.name} must be an integer")


def _enum_number(enum: Any, name: str) -> int:
    for known in enum.values:
        if known.name == name:
            return int(known.number)
    etcd_name = enum.full_name.replace("kvapi.v1.Etcd", "etcdserverpb.")
    raise malformed(f"unknown value {json.dumps(json.dumps(name[:64]))} for enum {etcd_name}")


def _from_base64(text: str) -> bytes:
    text = text.replace("\n", "").replace("\r", "")  # The command base64 wraps its lines.
    try:
        return binascii.a2b_base64(text, strict_mode=True)
    except ValueError:
        digits = _BASE64_DIGITS.match(text)
        assert digits is not None
        position = digits.end() if digits.end() < len(text) else len(text) // 4 * 4
        raise malformed(f"illegal base64 data at input byte {position}") from None


def render(message: Any) -> Iterator[bytes]:
    """Yield a message's JSON in small pieces. Fields with default values are left out."""
    separator = b"{"
    for field, value in message.ListFields():
        yield b'%b"%b":' % (separator, field.name.encode())
        separator = b","
        if not field.is_repeated:
            yield from _render_value(field, value)
            continue
        for number, item in enumerate(value):
            yield b"," if number else b"["
            yield from _render_value(field, item)
        yield b"]"
    yield b"}" if separator == b"," else b"{}"


def _render_value(field: Any, value: Any) -> Iterator[bytes]:
    if field.message_type:
        yield from render(value)
    elif field.type == field.TYPE_BYTES:
        yield b'"%b"' % binascii.b2a_base64(value, newline=False)
    elif field.type in _QUOTED_TYPES:
        yield b'"%d"' % value
    elif field.enum_type and value in field.enum_type.values_by_number:
        yield b'"%b"' % field.enum_type.values_by_number[value].name.encode()
    else:
        yield json.dumps(value).encode()
