"""Tests of the benchmark's arrival processes and its open-loop and closed-loop schedules."""

from __future__ import annotations

import asyncio
import itertools
import math
import random
import statistics
from collections import Counter
from collections.abc import Iterator

import pytest

from kvctl.bench.schedule import ClosedLoop, OpenLoop, even, poisson
from tests.sim.loop import SimulatedLoop, run


def first(arrivals: Iterator[float], number: int) -> list[float]:
    """Return the first `number` arrivals."""
    return list(itertools.islice(arrivals, number))


def test_even_arrivals_of_several_processes_interleave_to_the_total_rate() -> None:
    parts = [first(even(5.0, 30.0, index, 3), 100) for index in range(3)]
    assert sorted(itertools.chain(*parts)) == pytest.approx(first(even(5.0, 30.0), 300))


def test_poisson_arrivals_have_the_expected_mean_and_variance() -> None:
    """The gaps' standard deviation equals their mean, and the variance of counts per window equals their
    mean.

    The counts are also checked for several processes combined.
    """
    alone = first(poisson(0.0, 1_000.0, random.Random(1)), 100_000)
    gaps = [later - earlier for earlier, later in itertools.pairwise(alone)]
    assert statistics.fmean(gaps) == pytest.approx(1e-3, rel=0.02)
    assert statistics.pstdev(gaps) == pytest.approx(1e-3, rel=0.02)
    together = sorted(
        itertools.chain(*(first(poisson(0.0, 250.0, random.Random(seed)), 25_000) for seed in range(4)))
    )
    for arrivals in (alone, together):
        counts = Counter(int(at / 0.05) for at in arrivals if at < 95.0)
        numbers = [counts[window] for window in range(1_900)]
        assert statistics.fmean(numbers) == pytest.approx(50.0, rel=0.02)
        assert statistics.pvariance(numbers) == pytest.approx(50.0, rel=0.1)


def test_open_loop_gives_each_arrival_on_time_to_the_longest_waiting_caller() -> None:

    async def main(loop: SimulatedLoop) -> list[tuple[str, float, float]]:
        schedule = OpenLoop(loop, iter([1.0, 1.5, 1.5, 4.0, 9.0]), until=9.0)
        taken = []

        async def caller(name: str) -> None:
            while (due := await schedule.take()) is not None:
                taken.append((name, due, loop.time()))

        await asyncio.gather(*(caller(name) for name in "abc"))
        assert loop.time() == 4.0  # No caller waits for an arrival at or after `until`.
        return taken

    taken = run(main, 1)
    assert [(name, due) for name, due, _ in taken] == [("a", 1.0), ("b", 1.5), ("c", 1.5), ("a", 4.0)]
    assert all(at == pytest.approx(due, abs=1e-6) for _, due, at in taken)


def test_open_loop_keeps_scheduled_start_times_when_callers_are_busy() -> None:
    """A caller that was busy receives the overdue arrivals in order, with their original times."""

    async def main(loop: SimulatedLoop) -> list[tuple[float, float]]:
        schedule = OpenLoop(loop, iter([0.1, 0.2, 0.3, 1.2]))
        taken = []
        while (due := await schedule.take()) is not None:
            taken.append((due, round(loop.time(), 3)))
            await asyncio.sleep(1.0 if due == 0.1 else 0.0)
        assert max(schedule.wakeup_delays_s) < 1e-6  # The caller was late, but the timers were not.
        return taken

    assert run(main, 1) == [(0.1, 0.1), (0.2, 1.1), (0.3, 1.1), (1.2, 1.2)]


def test_open_loop_reports_unstarted_arrivals_with_their_wait() -> None:

    async def main(loop: SimulatedLoop) -> None:
        schedule = OpenLoop(loop, even(0.0, 10.0), until=1.0)
        assert await schedule.take() == 0.0
        assert await schedule.take() == pytest.approx(0.1)
        await asyncio.sleep(2.0)
        assert await schedule.take() is None
        assert list(schedule.unstarted()) == pytest.approx([1.0 - number / 10 for number in range(2, 10)])

    run(main, 1)


def test_stopping_an_open_loop_releases_all_waiting_callers() -> None:
    """Arrivals that were not yet due do not count as unstarted."""

    async def main(loop: SimulatedLoop) -> None:
        schedule = OpenLoop(loop, iter([0.0, 50.0, 60.0]), until=100.0)
        callers = [asyncio.create_task(schedule.take()) for _ in range(3)]
        await asyncio.sleep(1.0)
        schedule.stop()
        assert await asyncio.gather(*callers) == [0.0, None, None]
        assert await schedule.take() is None
        assert list(schedule.unstarted()) == []
        assert loop.time() == pytest.approx(1.0)

    run(main, 1)


def test_open_loop_gives_a_cancelled_callers_arrival_to_another() -> None:

    async def main(loop: SimulatedLoop) -> None:
        schedule = OpenLoop(loop, iter([1.0]))
        gone, stays = (asyncio.create_task(schedule.take()) for _ in range(2))
        await asyncio.sleep(0.5)
        gone.cancel()
        assert await stays == 1.0

    run(main, 1)


def test_closed_loop_runs_until_its_deadline_or_operation_count() -> None:

    async def main(loop: SimulatedLoop) -> None:
        counted = ClosedLoop(loop, math.inf, 2)
        assert [await counted.take() for _ in range(3)] == [0.0, 0.0, None]
        timed = ClosedLoop(loop, 1.0)
        assert await timed.take() == 0.0
        await asyncio.sleep(1.0)
        assert await timed.take() is None
        endless = ClosedLoop(loop, math.inf)
        endless.stop()
        assert await endless.take() is None

    run(main, 1)
