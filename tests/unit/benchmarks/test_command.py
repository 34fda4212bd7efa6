"""Tests that `python -m benchmarks` accepts every benchmark and every documented command."""

from __future__ import annotations

import re
import shlex

import pytest

from benchmarks.__main__ import BENCHMARKS, parse
from tests.support.source_files import ROOT

COMMAND = re.compile(r'make bench ARGS="([^"]*)"|python -m benchmarks ([a-z-][^`#\n]*)')


def exit_code(arguments: list[str]) -> object:
    try:
        parse(arguments)
    except SystemExit as stopped:
        return stopped.code
    return 0


@pytest.mark.parametrize("name", BENCHMARKS)
def test_benchmark_has_defaults_and_help(name: str) -> None:
    assert callable(parse([name]).main)
    assert exit_code([name, "--help"]) == 0


@pytest.mark.parametrize("arguments", [[], ["--help"]])
def test_command_lists_every_module_with_a_main_function(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert exit_code(arguments) == 0
    listed = re.findall(r"^  ([a-z-]+)", capsys.readouterr().out.partition("benchmarks:")[2], re.MULTILINE)
    modules = [file for file in ROOT.glob("benchmarks/*.py") if b"\ndef main(" in file.read_bytes()]
    assert set(listed) == {file.stem.replace("_", "-") for file in modules}


def test_interpreter_after_the_name_overrides_the_one_before_it() -> None:
    assert parse(["--python", "/first", "idle"]).python[0] == "/first"
    assert parse(["--python", "/first", "idle", "--python", "/second"]).python[0] == "/second"


def test_documented_commands_parse() -> None:
    commands = {
        make or direct
        for pattern in ("*.md", "tests/README.md", "docs/**/*.md", "benchmarks/*.py")
        for file in ROOT.glob(pattern)
        for make, direct in COMMAND.findall(file.read_text(encoding="utf-8"))
        if not make.startswith("NAME")
    }
    assert commands
    assert [command for command in commands if exit_code(shlex.split(command))] == []
