"""The lines of `kvctl export` and `kvctl import`: a key and its value as JSON.

    {"key": "greeting", "value": "hello"}
    {"key": "photo", "value_base64": "/9j/4AAQ", "ttl": 59.5}
    {"key": "user/7", "json": {"name": "Ada"}}

Owns the form, of which the third is only read, and the numbers of the lines. Knows no cluster. Invariant: a line means one key
and one value, or it is wrong; nothing that it says is left out.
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
LINE_SIZE_BYTES_MAX = 8 * 1024 * 1024
"""The largest value has 1 MiB, of which JSON may escape every byte with six."""
_COORDINATION_KEY = re.compile(rb"(lock|barrier)/\{[^{}]+\}(/[0-9a-f]{16})?")


def is_coordination_key(key: bytes) -> bool:
    """Return True for a key of a lock or barrier. Its meaning rests on revisions and leases of the cluster that wrote it."""
    return _COORDINATION_KEY.fullmatch(key) is not None


class Item(NamedTuple):
    """What a line says; `ttl` in seconds."""

    key: bytes
    value: bytes
    ttl: float | None = None


class InvalidLine(Exception):
    """What is wrong with it, as the end of a sentence: "is not UTF-8"."""


class Lines:
    """The keys and values of a file, read as they are asked for."""

    def __init__(self, file: BinaryIO) -> None:
        self.number = 0
        """Of the line that was read last."""
        self.settled = 0
        """The caller is done with all lines up to this one."""
        self.left_out = 0
        """The number of lines with keys of locks or barriers, which are not yielded."""
        self._file = file
        self._pending: list[int] = []
        """Lines of the items that were read since."""

    def skip(self, count: int) -> None:
        """Leave out so many lines, or all if there are fewer."""
        while self.number < count and (part := self._file.readline(LINE_SIZE_BYTES_MAX)):
            self.number += 1
            while _is_cut(part):
                part = self._file.readline(LINE_SIZE_BYTES_MAX)
        self.settle()

    def settle(self) -> None:
        """The caller is done with all that was read."""
        self.settled = self.number
        self._pending.clear()

    def line_of(self, position: int) -> int:
        """The line of one of the items that were read since the caller was done with all."""
        return self._pending[position] if position < len(self._pending) else self.settled + 1

    def __iter__(self) -> Iterator[Item]:
        """Raises WrongLine."""
        while line := self._file.readline(LINE_SIZE_BYTES_MAX):
            self.number += 1
            if _is_cut(line):
                raise InvalidLine(f"is longer than {size_text(LINE_SIZE_BYTES_MAX)}")
            if line.isspace():
                continue
            item = decoded(line)
            if is_coordination_key(item.key):
                self.left_out += 1
            else:
                self._pending.append(self.number)
                yield item


def encoded(key: bytes, value: bytes, ttl: float | None = None) -> bytes:
    """The line, with its end. What is no text is base64."""
    encode = Encoding.TEXT.json_field
    return (
        json.dumps(
            encode("key", key) | encode("value", value) | ({} if ttl is None else {"ttl": ttl})
        ).encode()
        + b"\n"
    )


def decoded(line: bytes) -> Item:
    """What it says. Raises WrongLine."""
    try:
        fields = _DECODER.decode(line.decode("utf-8-sig"))
    except UnicodeDecodeError:
        raise InvalidLine("is not UTF-8") from None
    except json.JSONDecodeError as error:
        raise InvalidLine(
            f"is not JSON: {error.msg[:1].lower()}{error.msg[1:]}, at character {error.pos + 1}"
        ) from None
    except (ValueError, RecursionError) as error:
        raise InvalidLine(f"cannot be read: {error}") from None
    if not isinstance(fields, dict):
        raise InvalidLine("is not an object")
    if "header" in fields:
        raise InvalidLine("looks like etcdctl's: give --etcd")
    ttl = fields.pop("ttl", None)
    if ttl is not None and (type(ttl) not in (int, float) or not 0 <= ttl < 1e10):
        raise InvalidLine("has something else than seconds as ttl")
    if unknown := fields.keys() - {*KEYS, *VALUES}:
        raise InvalidLine(f"has a field that is none of {', '.join((*KEYS, *VALUES))}, ttl: {min(unknown)}")
    return Item(_only(fields, KEYS), _only(fields, VALUES), ttl)


def _is_cut(part: bytes) -> bool:
    """Whether it is the beginning of a longer line."""
    return len(part) == LINE_SIZE_BYTES_MAX and not part.endswith(b"\n")


def _only(fields: dict[str, Any], names: Sequence[str]) -> bytes:
    """The one of these fields that is there."""
    given = [name for name in names if name in fields]
    if len(given) != 1:
        raise InvalidLine(f"has {' and '.join(given) or 'none'} of {', '.join(names)}; it needs one")
    (name,) = given
    content = fields[name]
    if name != "json" and not isinstance(content, str):
        raise InvalidLine(f"has something else than text as {name}; other values go into the field json")
    try:
        if name == "json":
            return json.dumps(content, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()
        return base64.b64decode(content, validate=True) if name.endswith("_base64") else content.encode()
    except UnicodeEncodeError:
        raise InvalidLine(f"has half a character (a lone surrogate) in {name}") from None
    except ValueError as error:
        raise InvalidLine(f"has a wrong {name}: {error}") from None


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """An object. Raises ValueError for one that has a field twice, of which Python would take the last."""
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise ValueError("a field is there twice")
    return fields


def _refuse(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not JSON")


_DECODER = json.JSONDecoder(object_pairs_hook=_unique, parse_constant=_refuse)
