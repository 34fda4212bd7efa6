"""Tests of the benchmark's runner: what it records, and that an open loop avoids coordinated omission."""

from __future__ import annotations

import asyncio
import math
from array import array
from typing import Any

import pytest

from kvclient.errors import Overloaded
from kvctl.bench.runner import Runner
from kvctl.bench.samples import INTERRUPTED, SampleBuffer
from kvctl.bench.schedule import ArrivalSchedule, ClosedLoop, OpenLoop, even
from tests.sim.loop import SimulatedLoop, run

SERVICE_S = 0.001
STALL_S = (2.0, 3.0)
RATE = 100.0


class StallingServer:
    """A fake server that responds in a millisecond, except during a stall of one second."""

    def __init__(self, loop: SimulatedLoop) -> None:
        self._loop = loop

    async def read(self, target: Any) -> bool:
        begin, end = STALL_S
        if begin <= self._loop.time() < end:
            await asyncio.sleep(end - self._loop.time())
        await asyncio.sleep(SERVICE_S)
        return False


def measured(make_schedule: Any, callers: int) -> tuple[SampleBuffer, ArrivalSchedule]:
    """Run concurrent callers against a stalling server, and return their samples and the schedule."""

    async def main(loop: SimulatedLoop) -> tuple[SampleBuffer, ArrivalSchedule]:
        samples = SampleBuffer(["read"])
        schedule = make_schedule(loop)
        runner = Runner([None] * callers, lambda: "read", {"read": StallingServer(loop).read})  # type: ignore[list-item]
        await runner.run(schedule, samples)
        return samples, schedule

    return run(main, 1)


def percentile_s(values: array[int], percent: float) -> float:
    """Return a percentile of microsecond values, in seconds."""
    return sorted(values)[int(len(values) * percent / 100)] / 1e6


def test_open_loop_reveals_a_server_stall() -> None:
    """The server stalls for one second in ten, so a tenth of the operations wait, for half a second on
    average.

    Measured from their actual start, only the four operations in flight see the stall, and the p99 hides it.
    """
    samples, schedule = measured(lambda loop: OpenLoop(loop, even(0.0, RATE), until=10.0), callers=4)
    latencies = samples.latencies["read"]
    services = samples.services["read"]
    assert len(latencies) == len(services) == 1_000
    assert percentile_s(latencies, 99) == pytest.approx(0.9, abs=0.03)
    assert percentile_s(latencies, 95) == pytest.approx(0.5, abs=0.03)
    assert percentile_s(latencies, 50) == pytest.approx(SERVICE_S, rel=0.01)
    assert sum(latency > 10 * SERVICE_S * 1e6 for latency in latencies) == pytest.approx(100, abs=3)
    assert percentile_s(services, 99) == pytest.approx(SERVICE_S, rel=0.01)
    assert sum(service > 10 * SERVICE_S * 1e6 for service in services) == 4
    assert isinstance(schedule, OpenLoop)
    assert list(schedule.unstarted()) == []


def test_closed_loop_hides_a_server_stall() -> None:
    """Each caller blocks during the stall, so only one operation per caller sees it.

    This is why `--rate` exists.
    """
    samples, _ = measured(lambda loop: ClosedLoop(loop, 10.0), callers=4)
    latencies = samples.latencies["read"]
    assert len(latencies) > 30_000
    assert percentile_s(latencies, 99.9) == pytest.approx(SERVICE_S, rel=0.01)
    assert sum(latency > 10 * SERVICE_S * 1e6 for latency in latencies) == 4
    assert not samples.services["read"]


def test_overloaded_open_loop_accounts_for_every_operation() -> None:
    """One caller completes 1,000 of 2,000 scheduled operations, and the rest are reported as unstarted."""
    samples, schedule = measured(lambda loop: OpenLoop(loop, even(0.0, 2_000.0), until=1.0), callers=1)
    assert isinstance(schedule, OpenLoop)
    left_over = list(schedule.unstarted())
    latencies = samples.latencies["read"]
    assert len(latencies) + len(left_over) == 2_000
    assert len(latencies) == pytest.approx(1_000, abs=2)
    assert max(latencies) / 1e6 == pytest.approx(0.5, abs=0.01)
    assert max(left_over) == pytest.approx(0.5, abs=0.01)


def test_runner_records_errors_by_reason_and_missing_keys() -> None:
    """The latency of a failed operation is recorded too."""

    async def main(loop: SimulatedLoop) -> SampleBuffer:
        kinds = iter(["read", "write", "read", "write"])

        async def read(target: Any) -> bool:
            await asyncio.sleep(0.5)
            return True

        async def write(target: Any) -> bool:
            await asyncio.sleep(0.25)
            raise Overloaded("full")

        samples = SampleBuffer(["read", "write"])
        runner = Runner([None], kinds.__next__, {"read": read, "write": write})  # type: ignore[list-item]
        await runner.run(ClosedLoop(loop, math.inf, 4), samples)
        return samples

    samples = run(main, 1)
    taken = samples.take()
    assert (taken["read"].not_found, taken["read"].errors) == (2, {})
    assert (taken["write"].not_found, taken["write"].errors) == (0, {"OVERLOADED": 2})
    assert list(array("Q", taken["write"].latencies_us)) == [250_000, 250_000]
    assert samples.take() == {}


def test_runner_stops_and_propagates_an_unexpected_exception() -> None:

    async def main(loop: SimulatedLoop) -> None:
        async def read(target: Any) -> bool:
            await asyncio.sleep(0.1)
            raise ZeroDivisionError

        runner = Runner([None] * 3, lambda: "read", {"read": read})  # type: ignore[list-item]
        with pytest.raises(ZeroDivisionError):
            await runner.run(ClosedLoop(loop, math.inf), SampleBuffer(["read"]))
        assert loop.time() == pytest.approx(0.1)

    run(main, 1)


def test_stopped_runner_interrupts_operations_after_a_grace_period() -> None:
    """After Ctrl-C, operations have one second to complete. The rest count with their latency so far."""

    async def main(loop: SimulatedLoop) -> SampleBuffer:
        seconds = iter([1.5, 100.0])

        async def read(target: Any) -> bool:
            await asyncio.sleep(next(seconds))
            return False

        samples = SampleBuffer(["read"])
        runner = Runner([None] * 2, lambda: "read", {"read": read})  # type: ignore[list-item]
        loop.call_later(1.0, runner.stop)
        await runner.run(ClosedLoop(loop, math.inf), samples)
        assert loop.time() == pytest.approx(2.0)
        return samples

    taken = run(main, 1).take()["read"]
    assert sorted(array("Q", taken.latencies_us)) == [1_500_000, 2_000_000]
    assert taken.errors == {INTERRUPTED: 1}
