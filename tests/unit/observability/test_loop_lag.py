"""Tests of the measurement of event loop lag and garbage collection pauses."""

from __future__ import annotations

import gc
from collections.abc import Callable
from typing import Any

import pytest

from kvnode.observability import loop_lag
from kvnode.observability.gc_pauses import GcPauses
from kvnode.observability.loop_lag import INTERVAL, RECENT, LoopLag


class FakeTimer:
    """A timer handle of `FakeLoop`."""

    def __init__(self, after: float, callback: Callable[[], None]) -> None:
        self.after = after
        self.callback = callback


class FakeLoop:
    """An event loop with a manual clock and timers that the test fires."""

    def __init__(self) -> None:
        self.now = 1_000.0
        self.timers: list[FakeTimer] = []

    def call_later(self, after: float, callback: Callable[[], None]) -> FakeTimer:
        self.timers.append(FakeTimer(after, callback))
        return self.timers[-1]

    def fire(self, after: float) -> None:
        """Advance the clock by `after` seconds and fire the latest timer."""
        self.now += after
        self.timers[-1].callback()


@pytest.fixture
def loop(monkeypatch: pytest.MonkeyPatch) -> FakeLoop:
    """Return a fake loop whose clock replaces `time.perf_counter`."""
    fake = FakeLoop()
    monkeypatch.setattr(loop_lag.time, "perf_counter", lambda: fake.now)
    return fake


@pytest.fixture
def lag(loop: FakeLoop) -> LoopLag:
    given: Any = loop
    return LoopLag(given)


def test_lag_is_the_lateness_of_the_timer(loop: FakeLoop, lag: LoopLag) -> None:
    """A timer that fires early counts as zero lag."""
    lag.start()
    loop.fire(INTERVAL)
    loop.fire(INTERVAL + 0.25)
    loop.fire(INTERVAL - 0.001)
    assert [timer.after for timer in loop.timers] == [INTERVAL] * 4
    assert lag.lags.count == 3
    assert lag.lags.max_us == pytest.approx(250_000, abs=1)
    assert lag.lags.min_us == 0


def test_recent_max_lag_includes_a_stall_in_progress(loop: FakeLoop, lag: LoopLag) -> None:
    lag.start()
    loop.now += INTERVAL + 3.0
    assert lag.recent_max == pytest.approx(3.0)


def test_recent_max_lag_expires_after_one_to_two_windows(lag: LoopLag) -> None:
    """The histogram keeps every sample."""
    lag.record(0.5, RECENT)
    assert lag.recent_max == 0.5
    lag.record(0.1, RECENT * 1.9)
    assert lag.recent_max == 0.5
    lag.record(0.2, RECENT * 2.1)
    assert lag.recent_max == 0.5
    lag.record(0.01, RECENT * 3.2)
    assert lag.recent_max == 0.2
    assert (lag.lags.count, lag.lags.max_us) == (4, 500_000)


def test_only_full_collections_are_measured() -> None:
    pauses = GcPauses()
    pauses.start()
    try:
        gc.collect(0)
        gc.collect(1)
        assert pauses.pauses.count == 0
        gc.collect()
        assert pauses.pauses.count == 1
    finally:
        gc.callbacks.remove(pauses.on_collection)
