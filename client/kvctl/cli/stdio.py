"""The standard streams, as odd as they may be: without our characters, without colours, full, closed.

Owns what a program's surroundings make of its output. `prepare` is called once, before anything is printed; from then on all
code prints what it has to say, whatever the locale, and a failure to write names standard output.
"""

from __future__ import annotations

import codecs
import errno
import io
import os
import shutil
import sys
import textwrap
from collections.abc import Mapping
from typing import Any, BinaryIO, TextIO

STANDARD_INPUT = "standard input"
STANDARD_OUTPUT = "standard output"
"""File names in errors of reading and writing there."""
WIDTH_MIN = 40
"""Of a terminal, in characters: on a narrower one, lines are broken by the terminal."""
INPUT_FD = 0
OUTPUT_FD = 1
ERROR_FD = 2

_STYLES: Mapping[str, str] = {
    "bold": "1",
    "dim": "2",
    "green": "32",
    "yellow": "33",
    "blue": "34",
    "cyan": "36",
    "red": "1;31",
}
_LIKE = {
    **dict(zip("…→–±µ·Δ∥", "~>-~u.d|", strict=True)),
    **dict(zip("━┿░▒", "-+.:", strict=True)),
    **dict(zip("▁▂▃▄▅▆▇█", "_..-=+*#", strict=True)),
    **dict(zip("▉▊▋▌▍▎▏", "#######", strict=True)),
    **dict(zip("✓✗", "+x", strict=True)),
}
"""Our own signs in ASCII, each as wide as it was, so that columns stay columns."""


def _replace(error: UnicodeError) -> tuple[str, int]:
    """What the stream's encoding cannot say: a sign of ours as one that is like it, anything else as an escape."""
    if not isinstance(error, UnicodeEncodeError):
        raise error
    return "".join(map(_replacement, error.object[error.start : error.end])), error.end


def _replacement(character: str) -> str:
    number = ord(character)
    if character in _LIKE:
        return _LIKE[character]
    if 0xDC80 <= number <= 0xDCFF:  # a byte of an argument that is not UTF-8
        return f"\\x{number - 0xDC00:02x}"
    return f"\\u{number:04x}" if number < 0x10000 else f"\\U{number:08x}"


codecs.register_error("kvctl", _replace)


class _StandardOutput(io.FileIO):
    """Standard output's bytes. An error of writing says where it was; a reader that has gone ends the program quietly."""

    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except BrokenPipeError:
            discard_output()
            raise SystemExit(0) from None
        except OSError as error:
            error.filename = STANDARD_OUTPUT
            raise


class _StandardError(io.FileIO):
    """Standard error's bytes. Where they cannot be written there is nobody to tell, and the exit code says what matters."""

    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except OSError:
            return len(data)


def prepare() -> None:
    """Make the standard streams fit for whatever is printed. Where one was closed, its number is taken, so that no connection
    gets it; to read or write there is the error that it is for a closed file.
    """
    for fd, mode in ((INPUT_FD, os.O_WRONLY), (OUTPUT_FD, os.O_RDONLY), (ERROR_FD, os.O_WRONLY)):
        try:
            os.fstat(fd)
        except OSError:
            os.open(os.devnull, mode)  # the lowest free number is this one
    output = _StandardOutput(OUTPUT_FD, "wb", closefd=False)
    sys.stdout = _text(output, sys.stdout, line_buffering=output.isatty())
    sys.stderr = _text(_StandardError(ERROR_FD, "wb", closefd=False), sys.stderr, line_buffering=True)


def _text(raw: io.FileIO, before: TextIO | None, *, line_buffering: bool) -> io.TextIOWrapper:
    """A stream for text, in the encoding that the interpreter has found for it."""
    encoding = "utf-8" if before is None else before.encoding
    return io.TextIOWrapper(io.BufferedWriter(raw), encoding, "kvctl", line_buffering=line_buffering)


def standard_input() -> BinaryIO:
    """Its bytes. Raises OSError where it is closed."""
    if sys.stdin is None:
        raise OSError(errno.EBADF, os.strerror(errno.EBADF), STANDARD_INPUT)
    return sys.stdin.buffer


def read_input() -> bytes:
    """Standard input, to its end. Raises OSError, which names it."""
    try:
        return standard_input().read()
    except OSError as error:
        error.filename = STANDARD_INPUT
        raise


def discard_output() -> None:
    """What is still to be written, also by the interpreter at its end, goes nowhere."""
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, OUTPUT_FD)
    os.close(null)


def as_shown(text: str, stream: TextIO) -> str:
    """A text as the stream's encoding will have it, so that its width can be known."""
    if text.isascii() or not stream.encoding or stream.errors != "kvctl":
        return text
    return text.encode(stream.encoding, "kvctl").decode(stream.encoding)


def has_colours(stream: TextIO) -> bool:
    """Whether a person sees it, on a terminal that has colours, and wants them (no-color.org)."""
    return (
        stream.isatty()
        and not os.environ.get("NO_COLOR")
        and os.environ.get("TERM") not in ("dumb", "unknown")
    )


def wrapped(text: str, stream: TextIO) -> str:
    """Sentences with lines that a terminal does not break within words; as they are where no person looks."""
    if not stream.isatty():
        return text
    width = max(WIDTH_MIN, shutil.get_terminal_size().columns)
    return "\n".join(
        textwrap.fill(line, width, break_long_words=False, break_on_hyphens=False, replace_whitespace=False)
        for line in text.split("\n")
    )


def painted(text: str, style: str, stream: TextIO) -> str:
    """A text in a style, where there are colours: one of `_STYLES`."""
    return f"\x1b[{_STYLES[style]}m{text}\x1b[0m" if style and text and has_colours(stream) else text


def clear() -> None:
    """An empty screen, where there is one."""
    if sys.stdout.isatty() and os.environ.get("TERM") != "dumb":
        print("\x1b[H\x1b[2J", end="")  # to the top, and nothing below
