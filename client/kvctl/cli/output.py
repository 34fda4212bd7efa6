"""What commands print: text, tables, JSON.

A command returns what it has to show (`Result`): values for programs, tables and lines for people. This module prints it, and
nothing else does. Owns the forms of bytes (text, hex, base64) too; how a table looks is `kvctl.cli.table`'s. Invariant: what comes
from the store reaches a terminal, or a table, only with its control characters escaped.
"""

from __future__ import annotations

import base64
import binascii
import json
import shutil
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum, StrEnum
from typing import Any

from kvctl.cli.errors import ExitCode, printable, usage
from kvctl.cli.format import size_text
from kvctl.cli.stdio import as_shown, clear, has_colours, painted, wrapped
from kvctl.cli.table import ELLIPSIS, HEADER, Table, layout

LINE_PART_WIDTH_MAX = 60
"""Of a key or a value within a line of text on a terminal, in characters."""

everything: ContextVar[bool] = ContextVar("everything", default=False)
"""-o wide: tables are shown whole, with all their columns."""


class Output(StrEnum):
    """-o"""

    TABLE = "table"
    WIDE = "wide"
    JSON = "json"


class Encoding(Enum):
    """The form of keys and values, in arguments and in answers."""

    TEXT = ""
    HEX = "hex"
    BASE64 = "base64"

    def decode(self, text: str, what: str) -> bytes:
        """Bytes from an argument. Raises a usage failure that names `what`."""
        try:
            if self is Encoding.HEX:
                return bytes.fromhex(text)
            if self is Encoding.BASE64:
                return base64.b64decode(text, validate=True)
        except (ValueError, binascii.Error):
            form = (
                "pairs of 0-9 and a-f"
                if self is Encoding.HEX
                else "groups of four of A-Z, a-z, 0-9, + and /, padded with ="
            )
            raise usage(f"{what} is not {self.value}: {text!r}; expected {form}") from None
        return text.encode("utf-8", "surrogateescape")  # arguments that are not UTF-8 arrive that way

    def encode(self, data: bytes) -> str:
        """Bytes for a person, on one line: control characters and undecodable bytes of a text are shown as \\xNN."""
        if self is Encoding.HEX:
            return data.hex()
        if self is Encoding.BASE64:
            return base64.b64encode(data).decode()
        return printable(data.decode("utf-8", "backslashreplace"))

    def shorten(self, data: bytes) -> str:
        """Bytes for a line of text: on a terminal, what is long is cut, and its size told."""
        if everything.get() or not sys.stdout.isatty():
            return self.encode(data)
        text = self.encode(data[: 4 * (LINE_PART_WIDTH_MAX + 1)])  # a character has at most four bytes
        if len(text) <= LINE_PART_WIDTH_MAX:
            return text
        return f"{text[: LINE_PART_WIDTH_MAX - 12]}{ELLIPSIS} {size_text(len(data))}"

    def alone(self, data: bytes) -> bytes | Renderable:
        """A value with nothing beside it. A program gets the exact bytes and a newline; on a terminal, control characters
        other than newline and tab are escaped.
        """
        if self is not Encoding.TEXT:
            return as_it_is(self.encode(data))
        if not sys.stdout.isatty():
            return data + b"\n"
        return as_it_is(printable(data.decode("utf-8", "backslashreplace"), keep="\n\t"))

    def json_field(self, name: str, data: bytes) -> dict[str, str]:
        """Bytes for a program, never ambiguous: {name: text}, {name_hex: ...} or {name_base64: ...}; what is not text
        comes as base64.
        """
        if self is Encoding.TEXT:
            try:
                return {name: data.decode()}
            except UnicodeDecodeError:
                return {f"{name}_base64": base64.b64encode(data).decode()}
        return {f"{name}_{self.value}": self.encode(data)}


@dataclass(frozen=True)
class Notice:
    """Something for a person, on standard error: out of the way of programs that read the output."""

    text: str
    aside: bool = False
    """Dimmed, and only on a terminal."""


@dataclass(frozen=True)
class Renderable:
    """A text with its own lines and colours, made for a width in characters."""

    draw: Callable[[int], str]
    width: int = 80
    """Where there is no terminal."""


def as_it_is(text: str) -> Renderable:
    """A text whose lines stay as they are, however wide the terminal is."""
    return Renderable(lambda width: text)


Part = Table | str | bytes | Renderable | Notice
"""What people see: a table; sentences; bytes as they are; a drawing; a note."""


@dataclass(frozen=True)
class Result:
    """What a command has to show."""

    data: Any = None
    """For programs: JSON. None: they get what people get."""
    parts: Sequence[Part] = ()
    """For people, one below the other."""
    exit_code: ExitCode = ExitCode.OK
    refreshes: bool = False
    """It takes the place of the answer before: a line of JSON, or the whole screen."""


def show(answer: Result, output: Output) -> None:
    """Print an answer in the form that was asked for."""
    if answer.data is not None and output is Output.JSON:
        print(json.dumps(answer.data, indent=None if answer.refreshes else 2))
    else:
        if answer.refreshes:
            clear()
        for part in answer.parts:
            _print(part)
    sys.stdout.flush()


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
    elif not part.aside:
        note(part.text)
    elif sys.stderr.isatty():
        print(painted(printable(part.text), "dim", sys.stderr), file=sys.stderr)


def note(text: str) -> None:
    """Tell a person something at once, whatever becomes of the command, and in whatever form its answer is."""
    print(wrapped(printable(text, keep="\n"), sys.stderr), file=sys.stderr)


@contextmanager
def spinner(text: str, quiet: bool) -> Iterator[Callable[[str], None]]:
    """Something that turns while one waits, on a terminal. What it yields takes another text, as the work goes on."""
    if quiet or not sys.stderr.isatty():
        yield lambda _: None
        return
    from rich.console import Console

    console = Console(stderr=True)
    with console.status(text, spinner="dots" if console.encoding.startswith("utf") else "line") as shown:
        yield shown.update


def _print_table(table: Table) -> None:
    """On a terminal no wider than that, unless everything is asked for; elsewhere whole."""
    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else None
    paint = _paint if has_colours(sys.stdout) else lambda text, _: text
    lines, was_cut = layout(table, width, everything=everything.get(), paint=paint, clean=_as_seen)
    print("\n".join(lines))
    if was_cut:
        print(
            painted(f"{ELLIPSIS} is where something was cut to fit; whole: -o wide", "dim", sys.stderr),
            file=sys.stderr,
        )


def _as_seen(text: str) -> str:
    return as_shown(printable(text), sys.stdout)


def _paint(text: str, word: str) -> str:
    return painted(text, _STYLES.get(word, ""), sys.stdout)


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
"""Colours of words that a person looks for."""
