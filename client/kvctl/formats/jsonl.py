"""Reads and writes the JSON Lines format of `kvctl export` and `kvctl import`.

Example:
    {"key": "greeting", "value": "hello"}
    {"key": "photo", "value_base64": "/9j/4AAQ", "ttl": 59.5}
    {"key": "user/7", "json": {"name": "Ada"}}

The third form is only read, never written. Each line must define exactly one key and one value. Unknown or
duplicate fields are errors, so that no data is silently ignored.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator, Sequence
from typing import Any, BinaryIO, NamedTuple, NoReturn

from kvctl.cli.format import size_text
from kvctl.cli.output import Encoding

KEYS = ("key", "key_base64")
VALUES = ("value", "value_base64", "json")
LINE_SIZE_BYTES_MAX = 10 * 1024 * 1024
"""The limit on a line. A value has at most 1.5 MiB, and JSON may escape each byte as six characters."""
_COORDINATION_KEY = re.compile(rb"((?s:.*)[^A-Za-z0-9])?(lock|barrier)/\{[^{}]+\}(/[0-9a-f]{16})?")


def is_coordination_key(key: bytes) -> bool:
    """Return True for a lock or barrier key, which depends on the revisions and leases of its cluster.

    The key may be in any namespace, so an application's own key can match too.
    """
    return b"/{" in key and _COORDINATION_KEY.fullmatch(key) is not None


class Item(NamedTuple):
    """The key, value and TTL in seconds of one line."""

    key: bytes
    value: bytes
    ttl: float | None = None


class InvalidLine(Exception):
    """A malformed line. The message continues a sentence that starts with "line N", as in "is not UTF-8"."""


class Lines:
    """Reads items lazily from a JSON Lines file, and tracks line numbers so that an import can resume."""

    def __init__(self, file: BinaryIO) -> None:
        self.number = 0
        """The number of the line that was read last."""
        self.settled = 0
        """The number of the last line that the caller has finished processing."""
        self.skipped = 0
        """The number of lock and barrier keys that were skipped."""
        self._file = file
        self._pending: list[int] = []
        """The line numbers of the items that were read after line `settled`."""

    def skip(self, count: int) -> None:
        """Skip the first `count` lines, or all lines if there are fewer."""
        while self.number < count and (part := self._file.readline(LINE_SIZE_BYTES_MAX)):
            self.number += 1
            while _is_partial(part):
                part = self._file.readline(LINE_SIZE_BYTES_MAX)
        self.settle()

    def settle(self) -> None:
        """Record that the caller has processed all lines read so far."""
        self.settled = self.number
        self._pending.clear()

    def line_of(self, position: int) -> int:
        """Return the line number of the item at `position` among those read since the last `settle`."""
        return self._pending[position] if position < len(self._pending) else self.settled + 1

    def __iter__(self) -> Iterator[Item]:
        """Yield the items. Raise `InvalidLine` at a malformed line."""
        while line := self._file.readline(LINE_SIZE_BYTES_MAX):
            self.number += 1
            if _is_partial(line):
                raise InvalidLine(f"is longer than {size_text(LINE_SIZE_BYTES_MAX)}")
            if line.isspace():
                continue
            item = decode_line(line)
            if is_coordination_key(item.key):
                self.skipped += 1
            else:
                self._pending.append(self.number)
                yield item


def encode_line(key: bytes, value: bytes, ttl: float | None = None) -> bytes:
    """Return the line for a key, including the newline. Bytes that are not UTF-8 are encoded as base64."""
    encode = Encoding.TEXT.json_field
    fields = encode("key", key) | encode("value", value) | ({} if ttl is None else {"ttl": ttl})
    return json.dumps(fields).encode() + b"\n"


def decode_line(line: bytes) -> Item:
    """Parse one line. Raise `InvalidLine` if it is malformed."""
    try:
        fields = _DECODER.decode(line.decode("utf-8-sig"))
    except UnicodeDecodeError:
        raise InvalidLine("is not UTF-8") from None
    except json.JSONDecodeError as error:
        raise InvalidLine(
            f"is not JSON: {error.msg[:1].lower()}{error.msg[1:]}, at character {error.pos + 1}"
        ) from None
    except (ValueError, RecursionError) as error:
        raise InvalidLine(f"cannot be parsed: {error}") from None
    if not isinstance(fields, dict):
        raise InvalidLine("is not a JSON object")
    if "header" in fields:
        raise InvalidLine("looks like etcdctl output: pass --etcd")
    ttl = fields.pop("ttl", None)
    if ttl is not None and (type(ttl) not in (int, float) or not 0 <= ttl < 1e10):
        raise InvalidLine("has an invalid ttl: expected a number of seconds")
    if unknown := fields.keys() - {*KEYS, *VALUES}:
        raise InvalidLine(
            f"has the unknown field {min(unknown)}; valid fields are {', '.join((*KEYS, *VALUES))}, ttl"
        )
    return Item(_decode_one_of(fields, KEYS), _decode_one_of(fields, VALUES), ttl)


def _is_partial(part: bytes) -> bool:
    """Return True if `part` is only the beginning of an overlong line."""
    return len(part) == LINE_SIZE_BYTES_MAX and not part.endswith(b"\n")


def _decode_one_of(fields: dict[str, Any], names: Sequence[str]) -> bytes:
    """Return the decoded content of the one field in `names` that is present."""
    given = [name for name in names if name in fields]
    if len(given) != 1:
        raise InvalidLine(
            f"must have exactly one of {', '.join(names)}, but has {' and '.join(given) or 'none'}"
        )
    (name,) = given
    content = fields[name]
    if name != "json" and not isinstance(content, str):
        raise InvalidLine(f"has a {name} that is not a string; use the field json for other values")
    try:
        if name == "json":
            return json.dumps(content, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()
        return base64.b64decode(content, validate=True) if name.endswith("_base64") else content.encode()
    except UnicodeEncodeError:
        raise InvalidLine(f"has a lone surrogate in {name}") from None
    except ValueError as error:
        raise InvalidLine(f"has an invalid {name}: {error}") from None


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build a JSON object. Raise ValueError for a duplicate field, which `json` would silently overwrite."""
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise ValueError("duplicate field")
    return fields


def _reject_constant(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not JSON")


_DECODER = json.JSONDecoder(object_pairs_hook=_unique, parse_constant=_reject_constant)
