"""Tests for the endurance run's growth detection, on synthetic samples."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvnode import limits, rules

from .endurance import LIMITS, RULES
from .growth import MIB, Sample, failures, table, trends


def hour_of(
    name: str, value: Callable[[float], float], pid: Callable[[float], int] = lambda minute: 1
) -> list[Sample]:
    """Return an hour of samples of n1, in which one resource and the pid are functions of the minute."""
    return [Sample(at_s, "n1", pid(at_s / 60), {name: value(at_s / 60)}) for at_s in range(0, 3600, 10)]


@pytest.mark.parametrize(
    ("name", "start", "per_minute"),
    [
        ("memory_bytes", 80 * MIB, 0.1 * MIB),
        ("threads", 7, 0.1),
        ("descriptors", 50, 0.2),
        ("disk_bytes", 4 * MIB, 0.05 * MIB),
        ("metric_series", 2500, 5),
    ],
)
def test_slow_steady_growth_of_any_resource_fails(name: str, start: float, per_minute: float) -> None:
    """Growth just above the allowance is reported, with the name of the process."""
    (failure,) = failures(trends(hour_of(name, lambda minute: start + per_minute * minute)), ["n1"])
    assert failure.startswith("n1 (pid 1)")
    assert "grew from" in failure


def test_cache_that_fills_during_the_warm_up_passes() -> None:
    """Memory may double in the first 15 minutes if it then stays level."""
    samples = hour_of("memory_bytes", lambda minute: (45 + 3 * min(minute, 15)) * MIB)
    assert failures(trends(samples), ["n1"]) == []


def test_short_peak_at_the_end_passes_and_is_shown() -> None:
    """The space that a backup needs for two minutes is not growth."""
    found = trends(hour_of("disk_bytes", lambda minute: (40 if minute > 58 else 4) * MIB))
    assert failures(found, ["n1"]) == []
    assert table(found).splitlines()[-1] == "| n1 | – | – | – | 4.0 → 4.0 (40.0) | – |"


@pytest.mark.parametrize(("early_share", "late_share", "leaked"), [(0.4, 0.6, 0), (0.6, 0.4, 2)])
def test_short_lived_threads_neither_count_as_a_leak_nor_hide_one(
    early_share: float, late_share: float, leaked: int
) -> None:
    """Three threads exist during a share of every five minutes."""

    def threads(minute: float) -> float:
        share, permanent = (early_share, 22) if minute < 40 else (late_share, 22 + leaked)
        return permanent + 3 * (minute % 5 < 5 * share)

    assert bool(failures(trends(hour_of("threads", threads)), ["n1"])) == bool(leaked)


def test_restart_does_not_hide_a_leak() -> None:
    """Each process is evaluated separately, so the lower memory use after the restart does not matter."""
    samples = hour_of(
        "memory_bytes", lambda minute: (50 + minute % 40) * MIB, pid=lambda minute: 1 if minute < 40 else 2
    )
    assert failures(trends(samples), ["n1"]) == ["n1 (pid 1): memory (MiB) grew from 69.1 to 85.8"]


def test_run_without_a_long_lived_process_fails() -> None:
    """A node that restarts every 20 minutes gives no evidence, and that does not count as a pass."""
    samples = hour_of("memory_bytes", lambda minute: 50 * MIB, pid=lambda minute: int(minute // 20))
    assert failures(trends(samples), ["n1"]) == ["n1 was not evaluated: that needs 25 minutes of samples"]


def test_lowered_limits_exist_in_the_server() -> None:
    """After a limit is renamed, the endurance run would otherwise set a name that nothing reads."""
    assert all(getattr(limits, name) > value for name, value in LIMITS.items())
    assert all(getattr(rules, name) > value for name, value in RULES.items())
