"""Tests for the doctor's measurement and assessment of fsync latency."""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence
from itertools import count
from pathlib import Path

import pytest

from kvnode.doctor import fsync_latency
from kvnode.doctor.finding import Severity
from kvnode.doctor.fsync_latency import (
    assess_latency,
    check_fsync_latency,
    check_fsync_latency_with_timeout,
    measure,
    percentile,
)
from tests.support.doctor_targets import make_target
from tests.support.harness import until


@pytest.mark.parametrize(
    ("durations", "severity"),
    [
        ([0.001] * 99 + [0.5], Severity.OK),
        ([0.001] * 98 + [0.011] * 2, Severity.WARNING),
        ([0.020] * 100, Severity.WARNING),
        ([0.001] * 98 + [0.2] * 2, Severity.PROBLEM),
        ([0.2] * 10, Severity.PROBLEM),
        ([0.050] * 19, Severity.PROBLEM),
        ([0.050] * 40, Severity.WARNING),
    ],
)
def test_99th_percentile_determines_severity(durations: Sequence[float], severity: Severity) -> None:
    """One outlier in a hundred is tolerated. Too few syncs within the time limit are a problem."""
    finding = assess_latency(durations)
    assert finding.severity == severity
    assert f"{len(durations)} writes of 4 KiB" in finding.found


def test_percentile_uses_the_nearest_rank() -> None:
    assert [percentile([3.0, 1.0, 2.0], percent) for percent in (10, 50, 99)] == [1.0, 2.0, 3.0]
    assert percentile(list(range(1, 101)), 99) == 99


def test_probe_leaves_no_file_behind(tmp_path: Path) -> None:
    """The data directory does not exist yet, so the probe measures its parent."""
    (found,) = check_fsync_latency(make_target(tmp_path / "n1"))
    assert "writes of 4 KiB: p50 " in found.found
    assert not list(tmp_path.iterdir())


def test_probe_that_is_interrupted_leaves_no_file_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The probe file has no name even while it is in use."""
    seen: list[list[str]] = []

    def interrupt(_: int) -> None:
        seen.append(os.listdir(tmp_path))
        raise KeyboardInterrupt

    monkeypatch.setattr(os, "fdatasync", interrupt)
    with pytest.raises(KeyboardInterrupt):
        measure(str(tmp_path))
    assert seen == [[]]
    assert os.listdir(tmp_path) == []


def test_probe_of_a_slow_disk_stops_at_its_time_limit(tmp_path: Path) -> None:
    ticks = count(0)
    durations = measure(str(tmp_path), lambda: next(ticks) * 0.3)
    assert len(durations) == 4
    assert durations == pytest.approx([0.3] * 4)


def test_probe_is_skipped_without_write_permission(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:

    def refuse(_: str) -> list[float]:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(fsync_latency, "measure", refuse)
    (found,) = check_fsync_latency(make_target(tmp_path))
    assert found.severity == Severity.SKIPPED
    assert f"cannot write a probe file in {tmp_path}: Permission denied" in found.found


async def test_probe_of_a_hung_disk_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The probe runs in a daemon thread, so it cannot keep the process from exiting."""
    hangs = threading.Event()
    seen = []

    def hang(_: str) -> list[float]:
        seen.append(threading.current_thread().daemon)
        hangs.wait()
        return [0.001]

    monkeypatch.setattr(fsync_latency, "measure", hang)
    monkeypatch.setattr(fsync_latency, "HANGS", 0.05)
    try:
        (found,) = await check_fsync_latency_with_timeout(make_target(tmp_path))
    finally:
        hangs.set()
    assert found.severity == Severity.PROBLEM
    assert "The disk hangs" in found.advice
    assert until(lambda: seen, what="the probe's thread") == [True]
