"""Tests kvctl with unusual locales and with standard streams that are full, closed or no longer read."""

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
    """Run `command` in bash with pipefail, where `kvctl` starts the program in a subprocess."""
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
def test_unwritable_stdout_exits_with_9(cluster: AdminCluster, where: str, why: str) -> None:
    """The put has succeeded, so the exit code must not suggest a failure or an unknown outcome."""
    result = shell(f"kvctl put k v {where}")
    assert result.returncode == 9
    assert result.stderr == f"error: cannot write to standard output: {why}\n"
    assert shell("kvctl get k").stdout == "v\n"


@pytest.mark.slow
def test_broken_pipe_ends_program_quietly(cluster: AdminCluster) -> None:
    for command in ("kvctl status --watch --every 0.1 | head -n 1", "kvctl --help | head -n 1"):
        result = shell(command)
        assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.slow
def test_unwritable_stderr_does_not_change_exit_code() -> None:
    assert shell("kvctl get k -e 127.0.0.1:9 2> /dev/full").returncode == 4
    assert shell("kvctl nonsense 2>&-").returncode == 2


@pytest.mark.slow
def test_closed_stdin_is_not_read_as_empty_value(cluster: AdminCluster) -> None:
    result = shell("kvctl put k - <&-")
    assert (result.returncode, result.stderr) == (2, "error: standard input: bad file descriptor\n")
    assert shell("kvctl get k").returncode == 1


@pytest.mark.parametrize(
    ("encoding", "shown"), [("ascii", r"caf\u00e9"), ("latin-1", "café"), ("utf-8", "café")]
)
def test_output_adapts_to_locale_encoding(monkeypatch: pytest.MonkeyPatch, encoding: str, shown: str) -> None:
    """Data that cannot be encoded is escaped, kvctl's own symbols become ASCII, and columns stay aligned."""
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
def test_colours_require_capable_terminal_without_no_color(
    monkeypatch: pytest.MonkeyPatch, environment: dict[str, str], expected: bool
) -> None:
    monkeypatch.delenv("NO_COLOR", raising=False)
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    assert has_colours(Screen(is_terminal=True)) is expected
    assert not has_colours(Screen(is_terminal=False))


def test_kvctl_works_without_home_directory(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A container may have neither HOME nor a passwd entry. Only the playground then needs `--dir`."""

    def no_home() -> Path:
        raise RuntimeError("Could not determine home directory.")

    monkeypatch.setattr(Path, "home", no_home)
    monkeypatch.delenv("XDG_STATE_HOME")
    assert run("put", "k", "v").code == 0
    result = run("cluster", "up")
    assert (result.code, result.err.splitlines()[1]) == (8, "hint: specify a directory with --dir DIR")
    monkeypatch.delenv("KVCTL_ENDPOINTS")
    assert Context().endpoints == [DEFAULT_ENDPOINT]
