"""Prints the results of commands as text, tables or JSON.

A command returns a `Result`, which holds both the JSON data and the human-readable parts. This module also
defines the encodings of keys and values. `kvctl.cli.table` lays out tables.

Invariant: data from the store reaches a terminal or a table only with its control characters escaped.
"""

from __future__ import annotations

import base64
import json
import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from enum import Enum, StrEnum
from typing import Any

from kvcommon.member_names import with_node_names
from kvctl.cli.errors import ExitCode, printable, usage
from kvctl.cli.format import size_text
from kvctl.cli.stdio import as_encoded, clear, has_colours, styled, wrapped
from kvctl.cli.table import ELLIPSIS, HEADER, Table, layout

LINE_PART_WIDTH_MAX = 60
"""The maximum width in characters of a key or value inside a line of terminal output."""

wide_output: ContextVar[bool] = ContextVar("wide_output", default=False)
"""True with `-o wide`, which shows all columns and truncates nothing."""


class Output(StrEnum):
    """The values of --output."""

    TABLE = "table"
    WIDE = "wide"
    JSON = "json"


class Encoding(Enum):
    """The encoding of keys and values in arguments and output."""

    TEXT = ""
    HEX = "hex"
    BASE64 = "base64"

    def decode(self, text: str, what: str) -> bytes:
        """Decode an argument. Raise a usage error that names `what` if the argument is malformed."""
        try:
            if self is Encoding.HEX:
                return bytes.fromhex(text)
            if self is Encoding.BASE64:
                return base64.b64decode(text, validate=True)
        except ValueError:
            form = (
                "pairs of 0-9 and a-f"
                if self is Encoding.HEX
                else "groups of four of A-Z, a-z, 0-9, + and /, padded with ="
            )
            raise usage(f"{what} is not valid {self.value}: {text!r}; expected {form}") from None
        return text.encode("utf-8", "surrogateescape")  # This restores arguments that are not valid UTF-8.

    def encode(self, data: bytes) -> str:
        """Encode bytes for display on one line, escaping control characters and invalid UTF-8."""
        if self is Encoding.HEX:
            return data.hex()
        if self is Encoding.BASE64:
            return base64.b64encode(data).decode()
        return printable(data.decode("utf-8", "backslashreplace"))

    def shorten(self, data: bytes) -> str:
        """Encode bytes for display. On a terminal, truncate long data and append its size."""
        if wide_output.get() or not sys.stdout.isatty():
            return self.encode(data)
        text = self.encode(data[: 4 * (LINE_PART_WIDTH_MAX + 1)])  # A character has at most four bytes.
        if len(text) <= LINE_PART_WIDTH_MAX:
            return text
        return f"{text[: LINE_PART_WIDTH_MAX - 12]}{ELLIPSIS} {size_text(len(data))}"

    def format_value(self, data: bytes) -> bytes | Renderable:
        """Format a value that is printed on its own.

        A pipe or file receives the exact bytes and a newline. On a terminal, control characters other than
        newline and tab are escaped.
        """
        if self is not Encoding.TEXT:
            return verbatim(self.encode(data))
        if not sys.stdout.isatty():
            return data + b"\n"
        return verbatim(printable(data.decode("utf-8", "backslashreplace"), keep="\n\t"))

    def json_field(self, name: str, data: bytes) -> dict[str, str]:
        """Return a JSON field whose name identifies the encoding: `name`, `name_hex` or `name_base64`.

        In text mode, bytes that are not valid UTF-8 fall back to base64.
        """
        if self is Encoding.TEXT:
            try:
                return {name: data.decode()}
            except UnicodeDecodeError:
                return {f"{name}_base64": base64.b64encode(data).decode()}
        return {f"{name}_{self.value}": self.encode(data)}


@dataclass(frozen=True)
class Notice:
    """A message that is printed to standard error, so that it does not mix with the command's output."""

    text: str
    terminal_only: bool = False
    """If True, the message is dimmed, and is printed only on a terminal."""


@dataclass(frozen=True)
class Renderable:
    """Preformatted text, produced by a function that takes the available width in characters."""

    draw: Callable[[int], str]
    width: int = 80
    """The width to use when there is no terminal."""


def verbatim(text: str) -> Renderable:
    """Return a `Renderable` that prints `text` without wrapping it."""
    return Renderable(lambda width: text)


Part = Table | str | bytes | Renderable | Notice
"""One piece of human-readable output. Strings are wrapped, and bytes are written unchanged."""


@dataclass(frozen=True)
class Result:
    """The output and exit code of a command."""

    data: Any = None
    """The value to print with `-o json`. If it is None, `parts` is printed instead."""
    parts: Sequence[Part] = ()
    """The human-readable output, printed in order."""
    exit_code: ExitCode = ExitCode.OK
    refreshes: bool = False
    """If True, the result replaces the previous one: the screen is cleared, or JSON is printed on one line.
    """
    is_line: bool = False
    """If True, the result is one of many, and its JSON is printed on one line."""
    members: Sequence[str] = ()
    """The cluster's members. `parts` then show the names of their nodes instead, unless that is ambiguous."""


def show(result: Result, output: Output) -> None:
    """Print a result in the requested format."""
    if result.data is not None and output is Output.JSON:
        print(json.dumps(result.data, indent=None if result.refreshes or result.is_line else 2))
    else:
        if result.refreshes:
            clear()
        for part in result.parts:
            _print(_with_node_names(part, result.members) if result.members else part)
    sys.stdout.flush()


def _with_node_names(part: Part, members: Sequence[str]) -> Part:
    def shorten(cell: Any) -> Any:
        return with_node_names(cell, members) if isinstance(cell, str) else cell

    if isinstance(part, Table):
        return replace(part, rows=[[shorten(cell) for cell in row] for row in part.rows])
    shortened: Part = replace(part, text=shorten(part.text)) if isinstance(part, Notice) else shorten(part)
    return shortened


def _print(part: Part) -> None:
    if isinstance(part, Table):
        _print_table(part)
    elif isinstance(part, Renderable):
        print(part.draw(shutil.get_terminal_size((part.width, 0)).columns))
    elif isinstance(part, bytes):
        sys.stdout.flush()
        sys.stdout.buffer.write(part)
    elif isinstance(part, str):
        print(wrapped(printable(part, keep="\n"), sys.stdout))
    elif not part.terminal_only:
        note(part.text)
    elif sys.stderr.isatty():
        print(styled(printable(part.text), "dim", sys.stderr), file=sys.stderr)


def note(text: str) -> None:
    """Print a message to standard error immediately, regardless of the output format."""
    print(wrapped(printable(text, keep="\n"), sys.stderr), file=sys.stderr)


@contextmanager
def spinner(text: str, quiet: bool) -> Iterator[Callable[[str], None]]:
    """Show a spinner on a terminal while the block runs. Yield a function that updates its text."""
    if quiet or not sys.stderr.isatty():
        yield lambda _: None
        return
    from rich.console import Console

    console = Console(stderr=True)
    with console.status(text, spinner="dots" if console.encoding.startswith("utf") else "line") as shown:
        yield shown.update


def _print_table(table: Table) -> None:
    """Print a table. On a terminal, fit it to the width unless `-o wide` was given."""
    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else None
    paint = _paint if has_colours(sys.stdout) else lambda text, _: text
    lines, was_truncated = layout(table, width, is_wide=wide_output.get(), paint=paint, clean=_sanitize)
    print("\n".join(lines))
    if was_truncated:
        print(
            styled(f"{ELLIPSIS} marks truncated text; use -o wide to see all of it", "dim", sys.stderr),
            file=sys.stderr,
        )


def _sanitize(text: str) -> str:
    return as_encoded(printable(text), sys.stdout)


def _paint(text: str, word: str) -> str:
    return styled(text, _STYLES.get(word, ""), sys.stdout)


_STYLES = {
    HEADER: "bold",
    **dict.fromkeys(("ACTIVE", "running", "leader", "APPLIED", "COMMITTED"), "green"),
    **dict.fromkeys(("FAILED", "died", "no answer", "access denied", "TLS failed", "none"), "red"),
    **dict.fromkeys(
        ("INACTIVE", "RECOVERING", "paused", "PENDING", "SUPERSEDED", "PREPARED", "COMMITTING", "candidate"),
        "yellow",
    ),
    "stopped": "dim",
}
"""The styles of the words that are highlighted in tables."""
