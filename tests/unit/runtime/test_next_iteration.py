"""Tests of the callback that runs once in the next iteration of the event loop."""

from __future__ import annotations

import asyncio

from kvnode.runtime.next_iteration import NextIteration


async def test_callback_runs_once_per_iteration_and_may_schedule_itself() -> None:
    runs = []

    def run() -> None:
        runs.append(1)
        if len(runs) == 1:
            step.schedule()

    step = NextIteration(asyncio.get_running_loop(), run)
    step.schedule()
    step.schedule()
    counts = []
    for _ in range(4):
        counts.append(len(runs))
        await asyncio.sleep(0)
    assert counts == [0, 1, 2, 2]


async def test_closed_callback_does_not_run() -> None:
    runs = []
    step = NextIteration(asyncio.get_running_loop(), lambda: runs.append(1))
    step.schedule()
    step.close()
    await asyncio.sleep(0)
    assert runs == []
