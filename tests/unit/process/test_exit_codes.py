"""Tests of the exit codes of `kvnode run`."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from kvnode.errors import Corrupt, NoLeader, WrongCluster
from kvnode.process import exit_codes
from kvnode.process.command import main
from kvnode.storage.disk import DiskFailed, OutOfSpace


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (Corrupt("a bad record"), 65),
        (WrongCluster("another cluster's"), 65),
        (DiskFailed("cannot sync"), 74),
        (OutOfSpace("full"), 1),
        (OSError("address in use"), 1),
        (NoLeader("a bug"), 1),
        (AssertionError("a bug"), 1),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, BaseException) else str(value),
)
def test_exit_code_shows_whether_a_restart_can_help(error: BaseException, code: int) -> None:
    """Code 1 means that a restart may help. The other codes need an operator."""
    assert exit_codes.exit_code(error) == code


def test_run_with_invalid_configuration_exits_with_ex_config(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A restart cannot fix the file. `config check` exits with 1 for the same file."""
    file = tmp_path / "n1.toml"
    file.write_text("[node]\nname = 'n1'\n")
    assert main(["run", "--config", str(file)]) == exit_codes.UNUSABLE_CONFIG == 78
    assert main(["config", "check", "--config", str(file)]) == 1
    assert "cluster.id: required" in capsys.readouterr().err


def test_configuration_error_has_error_priority_in_the_journal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """`journalctl -p err` must show why the node did not start."""
    file = tmp_path / "n1.toml"
    file.write_text("[node]\nname = 'n1'\n")
    status = os.fstat(sys.stderr.fileno())
    monkeypatch.setenv("JOURNAL_STREAM", f"{status.st_dev}:{status.st_ino}")
    main(["run", "--config", str(file)])
    lines = capfd.readouterr().err.splitlines()
    assert lines
    assert all(line.startswith("<3>kvnode: ") for line in lines)
