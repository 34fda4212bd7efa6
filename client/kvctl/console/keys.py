"""The view models of the key browser. The cost of a page does not depend on the number of keys."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from kvclient import Client, KeyValue, KvError
from kvctl.cli.errors import CODES_BY_REASON, ExitCode, printable
from kvctl.cli.output import Encoding
from kvctl.console import json_text

Consistency = Literal["strong", "eventual"]

ROWS_MAX = 50
CALLS_MAX = 25
"""The most range reads for one page. Each large folder needs one or two."""
READ_SIZE_BYTES_MAX = 4 * 1024 * 1024
"""A page ends once it has read values of this size, because it is read again every few seconds."""
SEPARATOR = b"/"
SHOWN_SIZE_BYTES_MAX = 64 * 1024
DUMP_SIZE_BYTES_MAX = 4096
PREVIEW_SIZE_BYTES_MAX = 160


class Entry(NamedTuple):
    """A key, or a folder, which stands for all keys that start with `key`."""

    key: bytes
    item: KeyValue | None
    """None for a folder."""


@dataclass(frozen=True, slots=True)
class Listing:
    """One page of the keys and folders below a prefix."""

    entries: Sequence[Entry]
    next_start: bytes | None
    """The start of the next page, or None on the last page."""
    next_token: bytes = b""
    """The page token with which the next page skips the deleted keys that this one has scanned."""


class Shown(NamedTuple):
    """A value as the page shows it."""

    kind: Literal["text", "JSON", "binary"]
    text: str
    is_cut: bool


def read_best[Result](read: Callable[[Consistency], Result], has_leaders: bool) -> tuple[Result, bool]:
    """Read with strong consistency, or else from any replica. Return the result and whether it is stale."""
    if has_leaders:
        try:
            return read("strong"), False
        except KvError as error:
            if CODES_BY_REASON.get(error.reason) is not ExitCode.UNAVAILABLE:
                raise
    return read("eventual"), True


def browse(
    client: Client, prefix: bytes, start: bytes, consistency: Consistency, token: bytes = b""
) -> Listing:
    """List the keys and folders below `prefix` from `start` on, and skip the keys within each folder."""
    entries: list[Entry] = []
    limit = ROWS_MAX + 1
    size_bytes = 0
    for _ in range(CALLS_MAX):
        page = client.range_page(
            prefix=prefix, start=start, limit=limit, page_token=token, consistency=consistency
        )
        known = len(entries)
        for item in page.items:
            name, separator, _ = item.key[len(prefix) :].partition(SEPARATOR)
            entry = Entry(prefix + name + separator, None if separator else item)
            if not entries or entries[-1].key != entry.key:
                entries.append(entry)
        if len(entries) > ROWS_MAX:
            return Listing(entries[:ROWS_MAX], entries[ROWS_MAX].key)
        if not page.next_page_token:
            return Listing(entries, None)
        token = b"" if page.items else page.next_page_token  # A page may consist of deleted keys.
        if page.items:
            last = entries[-1]
            start = last.key + b"\0" if last.item is not None else last.key[:-1] + bytes([SEPARATOR[0] + 1])
            # Large folders make most of a page useless, so the next one is smaller.
            limit = min(ROWS_MAX + 1, 4 * (len(entries) - known))
        size_bytes += sum(len(item.value) for item in page.items)
        if size_bytes >= READ_SIZE_BYTES_MAX:
            break
    return Listing(entries, start, token)


def breadcrumbs(key: bytes) -> list[tuple[bytes, bytes]]:
    """Return the name and the prefix of each folder that leads to `key`."""
    names = [name + SEPARATOR for name in key.split(SEPARATOR, 32)[:-1]]
    return [(name, b"".join(names[: depth + 1])) for depth, name in enumerate(names)]


def plain_text(value: bytes) -> str | None:
    """Return a value as text, or None if a browser's text field would not preserve it."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return None
    return text if printable(text, keep="\n\t") == text else None


def is_shown_exactly(key: bytes) -> bool:
    """Return True if a page shows a key without escapes, so that a form would send back the same bytes."""
    return Encoding.TEXT.encode(key).encode() == key


def draft_of(value: bytes) -> tuple[str, bool]:
    """Return the content of a text field that preserves a value, and whether that content is hex."""
    text = plain_text(value)
    return (value.hex(" "), True) if text is None else (text, False)


def preview(value: bytes) -> str:
    """Return the start of a value on one line."""
    return Encoding.TEXT.encode(value[:PREVIEW_SIZE_BYTES_MAX]) + "…" * (len(value) > PREVIEW_SIZE_BYTES_MAX)


def shown(value: bytes) -> Shown:
    """Format a value as indented JSON, as text, or as a hex dump."""
    try:
        text = value.decode()
    except UnicodeDecodeError:
        text = "\0"
    if "\0" in text:
        lines = [_dump_line(value, at) for at in range(0, min(len(value), DUMP_SIZE_BYTES_MAX), 16)]
        return Shown("binary", "\n".join(lines), len(value) > DUMP_SIZE_BYTES_MAX)
    if (
        len(text) <= SHOWN_SIZE_BYTES_MAX
        and json_text.looks_like_document(value)
        and not json_text.syntax_error(value)
    ):
        return Shown(
            "JSON", json_text.indented(text, SHOWN_SIZE_BYTES_MAX, json_text.unescaped) or text, False
        )
    return Shown("text", text[:SHOWN_SIZE_BYTES_MAX], len(text) > SHOWN_SIZE_BYTES_MAX)


def _dump_line(value: bytes, offset: int) -> str:
    part = value[offset : offset + 16]
    letters = "".join(chr(byte) if 32 <= byte < 127 else "." for byte in part)
    return f"{offset:08x}  {part.hex(' '):47}  {letters}"
