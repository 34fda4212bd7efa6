"""Tests that background work rests only while it delays the WAL."""

from __future__ import annotations

import pytest

from kvnode.storage.io_budget import DECAY, IDLE_AFTER, REST_RATIO_MAX, IoBudget


class Disk:
    """A clock and a budget, with a WAL that has synced a hundred times in `usual` seconds each."""

    def __init__(self, usual: float) -> None:
        self.now = 0.0
        self.budget = IoBudget(lambda: self.now)
        self.sync(usual, 100)

    def sync(self, duration: float, times: int = 1) -> None:
        for _ in range(times):
            self.now += duration
            self.budget.on_wal_sync(duration)


@pytest.mark.parametrize("usual", [0.0002, 0.05])
def test_nothing_rests_while_the_syncs_take_their_usual_time(usual: float) -> None:
    assert Disk(usual).budget.rest_after(1.0) == 0


def test_large_batch_may_take_longer() -> None:
    budget = Disk(0.001).budget
    budget.on_wal_sync(0.035, 4 << 20)
    assert budget.rest_ratio == 0


def test_late_syncs_make_the_rest_a_bounded_multiple_of_the_average_slice() -> None:
    disk = Disk(0.001)
    disk.sync(0.05, 20)
    rests = [disk.budget.rest_after(0.032 if number % 8 == 0 else 0.0) for number in range(800)]
    assert rests[-8:] == pytest.approx([REST_RATIO_MAX * 0.004] * 8, rel=0.15)


def test_rest_decays_when_the_syncs_are_punctual_again() -> None:
    disk = Disk(0.001)
    disk.sync(0.05, 20)
    disk.sync(0.001, int(5 * DECAY * 1000))
    assert disk.budget.rest_ratio < 0.1


def test_nothing_rests_while_the_wal_is_idle() -> None:
    disk = Disk(0.001)
    disk.sync(0.05, 20)
    assert disk.budget.rest_after(1.0) > 0
    disk.now += 2 * IDLE_AFTER
    assert disk.budget.rest_after(1.0) == 0
