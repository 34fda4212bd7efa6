"""What the documentation tells to type exists: every command and every option."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer

from kvctl.cli.usage_errors import Command
from tests.support.kvctl_runner import PROGRAM
from tests.support.source_files import ROOT

COMMAND_LINE = re.compile(r"^(?: {4}|)(?:\$ )?(kvctl .*)$", re.MULTILINE)
"""Of a block of code; text has none at the beginning of a line."""
END = re.compile(r"\s(?:#|[|<>&;]).*$")
"""Of the command: a remark, or another program."""


def typed(page: Path) -> Iterator[list[str]]:
    """The arguments of each command line in a page's blocks of code."""
    for match in COMMAND_LINE.finditer(page.read_text()):
        try:
            words = shlex.split(END.sub("", match[1]))
        except ValueError:
            continue  # goes on in the next line
        yield words[1:]


def parse(command: Any, arguments: list[str], parent: Any = None) -> None:
    """As the program would, without doing anything. Raises the parser's errors."""
    context = typer.Context(command, parent=parent)
    if isinstance(command, Command):
        arguments = command.escape_negative_numbers(arguments)
    _, rest, _ = command.make_parser(context).parse_args(list(arguments))
    if getattr(command, "commands", None) and rest:
        _, below, after = command.resolve_command(context, rest)
        parse(below, after, context)


PAGES = [page for page in (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))) if any(typed(page))]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_command_lines_of_the_documentation_are_understood(page: Path) -> None:
    """A renamed option is renamed where people read of it."""
    for arguments in typed(page):
        if "..." not in arguments and not any(word.isupper() for word in arguments[:1]):
            try:
                parse(PROGRAM, arguments)
            except Exception as error:
                pytest.fail(
                    f"kvctl {shlex.join(arguments)}: {getattr(error, 'message', error)}", pytrace=False
                )


def test_command_lines_of_the_documentation_are_found() -> None:
    """The page of the command line has more than a hundred, and an option that does not exist is noticed."""
    assert len(list(typed(ROOT / "docs" / "cli.md"))) > 100
    with pytest.raises(Exception, match="--no-such"):
        parse(PROGRAM, ["cluster", "up", "--no-such"])
