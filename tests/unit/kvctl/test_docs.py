"""Checks that every kvctl command and option used in the documentation exists."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.kvctl_runner import PROGRAM, parse
from tests.support.source_files import ROOT

COMMAND_LINE = re.compile(r"^(?: {4}|)(?:\$ )?(kvctl .*)$", re.MULTILINE)
"""Matches a kvctl command line in a code block. Prose never starts a line with "kvctl"."""
END = re.compile(r"\s(?:#|[|<>&;]).*$")
"""Matches what follows the command: a comment, a redirection or another program."""


def command_lines(page: Path) -> Iterator[list[str]]:
    """Yield the arguments of each kvctl command line in the page's code blocks."""
    for match in COMMAND_LINE.finditer(page.read_text()):
        try:
            words = shlex.split(END.sub("", match[1]))
        except ValueError:
            continue  # The command continues on the next line.
        yield words[1:]


PAGES = [
    page
    for page in (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")))
    if page != ROOT / "docs/reference/kvctl.md"  # This page is generated, and shows usage lines.
    if any(command_lines(page))
]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_documented_command_lines_parse(page: Path) -> None:
    for arguments in command_lines(page):
        if "..." not in arguments and not any(word.isupper() for word in arguments[:1]):
            try:
                parse(PROGRAM, arguments)
            except Exception as error:
                pytest.fail(
                    f"kvctl {shlex.join(arguments)}: {getattr(error, 'message', error)}", pytrace=False
                )


def test_commands_of_the_production_checklist_parse() -> None:
    commands = re.findall(r"`kvctl ([^`]*)`", (ROOT / "docs/operations/checklist.md").read_text())
    assert commands
    for command in commands:
        parse(PROGRAM, shlex.split(command))


def test_check_finds_command_lines_and_detects_unknown_options() -> None:
    assert len(list(command_lines(ROOT / "docs" / "cli.md"))) > 100
    with pytest.raises(Exception, match="--no-such"):
        parse(PROGRAM, ["cluster", "up", "--no-such"])
