"""The program in odd surroundings: a locale without our characters, a standard output that is full, closed, or not read."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from kvctl.cli.options import DEFAULT_ENDPOINT, Context
from kvctl.cli.output import Output, Result, show
from kvctl.cli.stdio import has_colours
from kvctl.cli.table import Table
from tests.component.kvctl.admin_cluster import AdminCluster
from tests.support.kvctl_runner import Run, Screen

SHELL_TIMEOUT_S = 60.0


def shell(command: str, environment: Mapping[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    """`kvctl` stands for the program in a process of its own; the exit code is that of the whole command."""
    program = f'kvctl() {{ {sys.executable} -m kvctl "$@"; }}; set -o pipefail; {command}'
    return subprocess.run(
        ["bash", "-c", program],
        env={**os.environ, **(environment or {})},
        capture_output=True,
        text=True,
        timeout=SHELL_TIMEOUT_S,
        check=False,
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("where", "why"), [("> /dev/full", "no space left on device"), (">&-", "bad file descriptor")]
)
def test_answer_that_cannot_be_written_is_one_line_and_a_code_of_its_own(
    cluster: AdminCluster, where: str, why: str
) -> None:
    """The write itself is done: the code says neither that it failed nor that nobody knows."""
    result = shell(f"kvctl put k v {where}")
    assert result.returncode == 9
    assert result.stderr == f"error: cannot write to standard output: {why}\n"
    assert shell("kvctl get k").stdout == "v\n"


@pytest.mark.slow
def test_reader_that_goes_ends_the_program_quietly(cluster: AdminCluster) -> None:
    """Also a program that would never end by itself, and help."""
    for command in ("kvctl status --watch --every 0.1 | head -n 1", "kvctl --help | head -n 1"):
        result = shell(command)
        assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.slow
def test_errors_that_cannot_be_written_do_not_change_the_exit_code() -> None:
    """A script still learns what happened."""
    assert shell("kvctl get k -e 127.0.0.1:9 2> /dev/full").returncode == 4
    assert shell("kvctl nonsense 2>&-").returncode == 2


@pytest.mark.slow
def test_closed_standard_input_is_no_empty_value(cluster: AdminCluster) -> None:
    """Nothing is written that nobody gave."""
    result = shell("kvctl put k - <&-")
    assert (result.returncode, result.stderr) == (2, "error: standard input: bad file descriptor\n")
    assert shell("kvctl get k").returncode == 1


@pytest.mark.parametrize(
    ("encoding", "shown"), [("ascii", r"caf\u00e9"), ("latin-1", "café"), ("utf-8", "café")]
)
def test_any_locale_gets_an_answer(monkeypatch: pytest.MonkeyPatch, encoding: str, shown: str) -> None:
    """What it cannot say is escaped, signs of ours become similar ones, and columns stay columns."""
    screen = Screen(is_terminal=False)
    monkeypatch.setattr(sys, "stdout", screen)
    screen.reconfigure(encoding=encoding, errors="kvctl")
    show(
        Result(parts=[Table(["key", "revision"], [["café", 1], ["→ …", 2]], right="revision")]), Output.TABLE
    )
    lines = screen.shown.decode(encoding).splitlines()
    assert lines[1].split() == [shown, "1"]
    assert len({len(line) for line in lines}) == 1
    assert lines[2].split()[:2] == (["→", "…"] if encoding == "utf-8" else [">", "~"])


@pytest.mark.parametrize(
    ("environment", "expected"),
    [({"TERM": "xterm"}, True), ({"TERM": "dumb"}, False), ({"TERM": "xterm", "NO_COLOR": "1"}, False)],
)
def test_colours_are_for_terminals_that_have_them(
    monkeypatch: pytest.MonkeyPatch, environment: dict[str, str], expected: bool
) -> None:
    """And for people who want them; a pipe never gets any."""
    monkeypatch.delenv("NO_COLOR", raising=False)
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    assert has_colours(Screen(is_terminal=True)) is expected
    assert not has_colours(Screen(is_terminal=False))


def test_user_without_a_home_can_do_without(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither HOME nor an entry in passwd, as in a container: keys are read and written, and a playground needs a directory."""

    def nobody() -> Path:
        raise RuntimeError("Could not determine home directory.")

    monkeypatch.setattr(Path, "home", nobody)
    monkeypatch.delenv("XDG_STATE_HOME")
    assert run("put", "k", "v").code == 0
    result = run("cluster", "up")
    assert (result.code, result.err.splitlines()[1]) == (8, "hint: specify a directory with --dir DIR")
    monkeypatch.delenv("KVCTL_ENDPOINTS")
    assert Context().endpoints == [DEFAULT_ENDPOINT]
