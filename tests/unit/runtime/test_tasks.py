"""Tests of `BackgroundTasks`, which reports task errors and stops its tasks with their owner."""

from __future__ import annotations

import asyncio

from kvnode.runtime.tasks import BackgroundTasks


async def _fail() -> None:
    raise ValueError("oh")


async def test_task_failure_is_reported_but_cancellation_is_not() -> None:
    errors: list[BaseException] = []
    tasks = BackgroundTasks(asyncio.get_running_loop(), errors.append)
    tasks.start(_fail(), "fails")
    lasting = tasks.start(asyncio.sleep(60), "lasts")
    assert len(tasks) == 2
    await asyncio.sleep(0)
    await tasks.stop()
    assert [str(error) for error in errors] == ["oh"]
    assert lasting is not None
    assert lasting.cancelled()
    assert not tasks


async def test_no_task_starts_after_finish() -> None:
    """The rejected coroutine must not cause a "never awaited" warning."""
    tasks = BackgroundTasks(asyncio.get_running_loop())
    running = tasks.start(asyncio.sleep(0, "the end"), "ends by itself")
    await tasks.finish()
    assert running is not None
    assert running.result() == "the end"
    assert tasks.start(_fail(), "late") is None
