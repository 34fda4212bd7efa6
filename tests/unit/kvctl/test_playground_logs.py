"""Tests of how kvctl reads and shows the logs of a playground."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from kvctl.playground.logs import LogFile, merge_by_time
from tests.support.kvctl_runner import Screen


def test_terminal_gets_columns_without_control_characters(monkeypatch: pytest.MonkeyPatch) -> None:
    """A line that is not JSON comes first, and a logged value cannot inject an escape sequence."""
    monkeypatch.setattr(sys, "stdout", Screen(is_terminal=True))
    fields = {
        "timestamp": "2030-01-02T23:53:36.960123Z",
        "level": "info",
        "node": "n1",
        "event": "role",
        "key": "\x1b[2J",
    }
    first, second = (drawing.draw(80) for drawing in merge_by_time([json.dumps(fields), "Traceback"]))
    assert first == "Traceback"
    assert second.startswith("23:53:36.960  n1  info     role  key=")
    assert "\x1b" not in second


def test_log_that_appears_or_shrinks_is_read_from_its_start(tmp_path: Path) -> None:
    """A node creates its log when it starts, and a shorter file is a new log."""
    path = tmp_path / "n1.log"
    log = LogFile(path)
    assert list(log.read_new()) == []
    for line in ("the first log", "the next"):
        path.write_text(f"{line}\n")
        assert list(log.read_new()) == [line]
