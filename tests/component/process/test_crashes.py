"""Tests the advice that follows a crash in a library."""

from __future__ import annotations

import faulthandler
import os
import resource
import signal
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from kvnode.process import restore
from kvnode.process.crashes import RunMarker, crash_of
from kvnode.process.exit_codes import UNUSABLE_DATA
from kvnode.storage.directory import has_only_own_files


@pytest.mark.parametrize("has_exited", [False, True])
def test_start_advises_only_after_a_run_that_did_not_exit(tmp_path: Path, has_exited: bool) -> None:
    with capture_logs() as logs:
        marker = RunMarker(tmp_path)
        if has_exited:
            marker.remove()
        RunMarker(tmp_path)
    assert ["kvnode salvage" in entry["event"] for entry in logs] == ([] if has_exited else [True])
    assert has_only_own_files(tmp_path)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_salvage_names_the_directory_that_crashes_it(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    parent = os.getpid()

    def open_data_dir(path: str, _: object) -> None:
        assert os.getpid() != parent
        if path == "/n2":
            faulthandler.disable()
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            os.abort()

    monkeypatch.setattr(restore, "_open_data_dir", open_data_dir)
    assert restore.salvage(["/n1", "/n2", "/n3"], "", {}) == UNUSABLE_DATA
    assert "reading /n2 crashed with SIGABRT" in capsys.readouterr().err


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_child_whose_status_is_unavailable_counts_as_no_crash() -> None:
    """A process inherits an ignored SIGCHLD from its parent, and the kernel then discards the status."""
    previous = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    try:
        assert not crash_of(int)
    finally:
        signal.signal(signal.SIGCHLD, previous)
