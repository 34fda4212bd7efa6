"""Sets up the standard streams to cope with limited encodings, missing colours, and full or closed files.

`prepare` is called once, before anything is printed. After that, any text can be printed in any locale, and a
failed write raises an error that names standard output.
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

from kvcommon import portable

STANDARD_INPUT = "standard input"
STANDARD_OUTPUT = "standard output"
"""The file names that errors on the standard streams report."""
WIDTH_MIN = 40
"""The minimum width in characters to wrap at. A narrower terminal breaks the lines itself."""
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
_ASCII_SUBSTITUTES = {
    **dict(zip("…→–±µ·Δ∥", "~>-~u.d|", strict=True)),
    **dict(zip("━┿░▒", "-+.:", strict=True)),
    **dict(zip("▁▂▃▄▅▆▇█", "_..-=+*#", strict=True)),
    **dict(zip("▉▊▋▌▍▎▏", "#######", strict=True)),
    **dict(zip("✓✗", "+x", strict=True)),
}
"""ASCII substitutes for the symbols that kvctl prints. They have the same width, so columns stay aligned."""


def _replace(error: UnicodeError) -> tuple[str, int]:
    """Handle an encoding error: replace kvctl's symbols with ASCII, and escape all other characters."""
    if not isinstance(error, UnicodeEncodeError):
        raise error
    return "".join(map(_replacement, error.object[error.start : error.end])), error.end


def _replacement(character: str) -> str:
    number = ord(character)
    if character in _ASCII_SUBSTITUTES:
        return _ASCII_SUBSTITUTES[character]
    if 0xDC80 <= number <= 0xDCFF:  # This is a surrogate-escaped byte of an argument that is not valid UTF-8.
        return f"\\x{number - 0xDC00:02x}"
    return f"\\u{number:04x}" if number < 0x10000 else f"\\U{number:08x}"


codecs.register_error("kvctl", _replace)


class _StandardOutput(io.FileIO):
    """Raw standard output. Write errors name the stream, and a broken pipe exits quietly."""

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
    """Raw standard error.

    Write errors cannot be reported and must not change the exit code, so they are ignored.
    """

    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except OSError:
            return len(data)


def prepare() -> None:
    """Replace standard output and standard error with streams that accept any text.

    A closed standard descriptor is reserved, so that no socket reuses its number. Reading a closed input or
    writing a closed output still fails with EBADF.
    """
    for fd, mode in ((INPUT_FD, os.O_WRONLY), (OUTPUT_FD, os.O_RDONLY), (ERROR_FD, os.O_WRONLY)):
        try:
            os.fstat(fd)
        except OSError:
            os.open(os.devnull, mode)  # The lowest free descriptor is `fd`.
    output = _StandardOutput(OUTPUT_FD, "wb", closefd=False)
    sys.stdout = _text(output, sys.stdout, line_buffering=output.isatty())
    sys.stderr = _text(_StandardError(ERROR_FD, "wb", closefd=False), sys.stderr, line_buffering=True)


def _text(raw: io.FileIO, original: TextIO | None, *, line_buffering: bool) -> io.TextIOWrapper:
    """Wrap `raw` in a text stream with the encoding of the stream that it replaces."""
    if isinstance(original, io.TextIOWrapper) and raw.isatty() and not portable.IS_POSIX:
        # Only Python's own stream can write Unicode to a console of Windows.
        original.reconfigure(errors="kvctl")
        return original
    encoding = "utf-8" if original is None else original.encoding
    return io.TextIOWrapper(io.BufferedWriter(raw), encoding, "kvctl", line_buffering=line_buffering)


def standard_input() -> BinaryIO:
    """Return binary standard input. Raise OSError if it is closed."""
    if sys.stdin is None:
        raise OSError(errno.EBADF, os.strerror(errno.EBADF), STANDARD_INPUT)
    return sys.stdin.buffer


def read_input() -> bytes:
    """Read all of standard input. An OSError names the stream."""
    try:
        return standard_input().read()
    except OSError as error:
        error.filename = STANDARD_INPUT
        raise


def discard_output() -> None:
    """Redirect standard output to the null device, including what the interpreter flushes at exit."""
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, OUTPUT_FD)
    os.close(null)


def as_encoded(text: str, stream: TextIO) -> str:
    """Return `text` as the stream will encode it, so that its width can be measured."""
    if text.isascii() or not stream.encoding or stream.errors != "kvctl":
        return text
    return text.encode(stream.encoding, "kvctl").decode(stream.encoding)


def has_colours(stream: TextIO) -> bool:
    """Return True if the stream is a colour terminal and NO_COLOR is not set (no-color.org)."""
    return (
        stream.isatty()
        and not os.environ.get("NO_COLOR")
        and os.environ.get("TERM") not in ("dumb", "unknown")
    )


def wrapped(text: str, stream: TextIO) -> str:
    """Wrap `text` at word boundaries if the stream is a terminal."""
    if not stream.isatty():
        return text
    width = max(WIDTH_MIN, shutil.get_terminal_size().columns)
    return "\n".join(
        textwrap.fill(line, width, break_long_words=False, break_on_hyphens=False, replace_whitespace=False)
        for line in text.split("\n")
    )


def styled(text: str, style: str, stream: TextIO) -> str:
    """Apply a style from `_STYLES` to `text` if the stream supports colours."""
    return f"\x1b[{_STYLES[style]}m{text}\x1b[0m" if style and text and has_colours(stream) else text


def clear() -> None:
    """Clear the screen if standard output is a capable terminal."""
    if sys.stdout.isatty() and os.environ.get("TERM") != "dumb":
        print("\x1b[H\x1b[2J", end="")  # Move the cursor home and erase the display.
