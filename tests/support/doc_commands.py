"""Parses the shell commands in a documentation page, and compares their output with what the page shows.

A `sh` block names the host on which it runs and, optionally, its exit code, which defaults to 0. A `text`
block directly after it holds the complete expected output. Without one, the commands must print nothing.

    ```sh kv1 exit=3
    systemctl status kvnode@n1
    ```
    ```text
    × kvnode@n1.service - kvnode n1
    …
    ```

In the expected output, "…" matches any text within a line, and on a line of its own it matches any number of
lines. Differences in whitespace are ignored. The option `soon` marks read-only commands that may be retried
until their output matches. This module does not run any commands.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

COMMANDS = "sh"
OUTPUT = "text"
SHOWN = ("toml", "ini")
"""The languages of blocks that are not run. Other languages are rejected, since they could hide commands."""
ANYTHING = "…"
_FENCE = re.compile(r"```+(.*)")


class PageError(Exception):
    """The page is malformed. The message names the line."""


@dataclass(frozen=True)
class Block:
    """A block of shell commands and its expected result."""

    section: str
    """The second- or third-level heading that the block belongs to."""
    line: int
    """The line number of the opening fence."""
    place: str
    exit_code: int
    commands: str
    is_repeatable: bool
    """Whether the commands may be retried until their output matches."""
    expected: tuple[str, ...] = ()
    """The expected lines of output."""


def blocks(text: str) -> list[Block]:
    """Return the command blocks of a page in order. Raise `PageError` if the page is malformed."""
    found: list[Block] = []
    previous = -1
    for section, line, after, info, content in _fences(text):
        language, *words = info.split() or [""]
        if language == COMMANDS:
            found.append(_block(section, line, words, content))
        elif language == OUTPUT:
            if previous != line - 1 or not found or words:
                raise PageError(
                    f"line {line}: output belongs right below the block of commands that prints it"
                )
            found[-1] = replace(found[-1], expected=tuple(content))
        elif language not in SHOWN:
            raise PageError(
                f"line {line}: {language or 'no language'}: "
                f"it must be {COMMANDS}, {OUTPUT} or {', '.join(SHOWN)}"
            )
        previous = after if language == COMMANDS else -1
    return found


def _fences(text: str) -> Iterator[tuple[str, int, int, str, list[str]]]:
    """Yield the section, first line number, last line number, info string and lines of each fenced block."""
    section = ""
    begin = 0
    info = ""
    content = list[str]()
    for number, line in enumerate(text.splitlines(), 1):
        fence = _FENCE.fullmatch(line.strip())
        if begin and fence and not fence[1]:
            yield section, begin, number, info, content
            begin = 0
        elif begin:
            content.append(line)
        elif fence:
            begin = number
            info = fence[1]
            content = []
        elif line.startswith(("## ", "### ")):
            section = line.lstrip("# ")
    if begin:
        raise PageError(f"line {begin}: this block has no end")


def _block(section: str, line: int, words: Sequence[str], content: Sequence[str]) -> Block:
    if not words:
        raise PageError(
            f"line {line}: where do these commands run? Say it behind the language: ```{COMMANDS} workstation"
        )
    place = words[0]
    exit_code = 0
    is_repeatable = False
    for word in words[1:]:
        if word.startswith("exit="):
            exit_code = int(word.removeprefix("exit="))
        elif word == "soon":
            is_repeatable = True
        else:
            raise PageError(f"line {line}: {word!r} is none of: exit=CODE, soon")
    return Block(section, line, place, exit_code, "\n".join(content) + "\n", is_repeatable)


def difference(expected: Sequence[str], printed: str) -> str:
    """Describe the first mismatch between the expected and the actual output, or return "" if they match."""
    lines = [" ".join(line.split()) for line in printed.splitlines()]
    actual = "".join(f"{line}\n" for line in lines)
    patterns = [_pattern(line) for line in expected]
    if re.fullmatch("".join(patterns), actual):
        return ""
    for count in range(1, len(patterns) + 1):
        if not re.match("".join(patterns[:count]), actual):
            return f"not printed, or not there: {expected[count - 1]}"
    return "more was printed than is shown"


def _pattern(line: str) -> str:
    words = " ".join(line.split())
    if words == ANYTHING:
        return r"(?:.*\n)*?"
    return ".*?".join(map(re.escape, words.split(ANYTHING))) + r"\n"


def inline_commands(text: str, programs: Sequence[str]) -> Iterator[tuple[int, str]]:
    """Yield the line number and the program with its subcommands for each inline command of `programs`."""
    fenced = {number for _, begin, end, _, _ in _fences(text) for number in range(begin, end + 1)}
    for number, line in enumerate(text.splitlines(), 1):
        for program, words in (
            re.findall(rf"`({'|'.join(programs)}) ([^`]*)`", line) if number not in fenced else ()
        ):
            subcommands = itertools.takewhile(lambda word: re.fullmatch(r"[a-z]+", word), words.split())
            yield number, " ".join([program, *itertools.islice(subcommands, 2)])


def anchors(text: str) -> dict[str, str]:
    """Map the GitHub anchor of each heading to the text between that heading and the next one."""
    fenced = {number for _, begin, end, _, _ in _fences(text) for number in range(begin, end + 1)}
    found: dict[str, str] = {}
    anchor = ""
    for number, line in enumerate(text.splitlines(), 1):
        if line.startswith("#") and number not in fenced:
            anchor = re.sub(r"[^\w\- ]", "", line.lstrip("#").strip().lower()).replace(" ", "-")
            found[anchor] = ""
        elif anchor:
            found[anchor] += f"{line}\n"
    return found
