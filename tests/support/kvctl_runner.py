"""Runs kvctl inside the test's process and captures its output."""

from __future__ import annotations

import io
import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import typer
from typer.main import get_command

from kvctl.app import program
from kvctl.cli.parser import Command, GroupWithDefault

PROGRAM = get_command(program)
"""The kvctl command, shared by all tests so that each subcommand is built only once."""


def parse(command: Any, arguments: list[str], parent: Any = None) -> None:
    """Parse the arguments without running the command, and raise the parser's errors."""
    context = typer.Context(command, parent=parent)
    if isinstance(command, Command):
        arguments = command.separate_arguments(arguments)
    if isinstance(command, GroupWithDefault):
        arguments = command.with_command(arguments)
    _, rest, _ = command.make_parser(context).parse_args(list(arguments))
    if getattr(command, "commands", None) and rest:
        _, below, after = command.resolve_command(context, rest)
        parse(below, after, context)


@dataclass
class Result:
    """The exit code and the output of a command."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        """The standard output, parsed as JSON."""
        return json.loads(self.out)

    @property
    def error(self) -> Any:
        """The error object, parsed from the JSON on standard error."""
        return json.loads(self.err)["error"]


Run = Callable[..., Result]


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Run:
    """Provide a function that runs `kvctl` with a temporary state directory."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.delenv("KVCTL_ENDPOINTS", raising=False)
    # kvctl skips a node that uses up its share of the timeout. A busy machine must not trigger that.
    monkeypatch.setattr("kvctl.cli.options.TIMEOUT_S", 60.0)

    def command(*arguments: str) -> Result:
        try:
            PROGRAM(list(arguments))
            code: object = 0
        except SystemExit as end:
            code = end.code
        captured = capsys.readouterr()
        return Result(code if isinstance(code, int) else 0, captured.out, captured.err)

    return command


class Screen(io.TextIOWrapper):
    """A replacement for stdout that records the bytes written and can pretend to be a terminal."""

    def __init__(self, *, is_terminal: bool) -> None:
        self.raw_bytes = io.BytesIO()
        self.is_terminal = is_terminal
        super().__init__(self.raw_bytes, encoding="utf-8", write_through=True)

    def isatty(self) -> bool:
        return self.is_terminal

    @property
    def shown(self) -> bytes:
        """The bytes that were written."""
        return self.raw_bytes.getvalue()
