"""A group of background tasks that are stopped together, and a bridge from coroutines to callbacks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Protocol

from kvnode.invariant import InvariantViolated


class Step(Protocol):
    """Work in progress that its owner may stop, such as a task, a timer or a call to a peer."""

    def cancel(self) -> object: ...


class BackgroundTasks:
    """Keeps strong references to running tasks, which asyncio does not do, until their owner stops them."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, on_error: Callable[[BaseException], None] | None = None
    ) -> None:
        """Create an empty group. `on_error` receives a task's exception. Without it, asyncio logs it."""
        self._loop = loop
        self._on_error = on_error
        self._tasks: dict[asyncio.Task[object], None] = {}
        self.closed = False
        """True once the group accepts no new tasks."""

    def __len__(self) -> int:
        return len(self._tasks)

    def start[T](self, coroutine: Coroutine[object, None, T], name: str) -> asyncio.Task[T] | None:
        """Run a coroutine in a new task. If the group is closed, discard the coroutine and return None."""
        if self.closed:
            coroutine.close()
            return None
        task = self._loop.create_task(coroutine, name=name)
        self._tasks[task] = None
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[object]) -> None:
        self._tasks.pop(task, None)
        if self._on_error is not None and not task.cancelled() and (error := task.exception()) is not None:
            self._on_error(error)

    def cancel(self) -> None:
        """Cancel the running tasks. The group still accepts new ones."""
        for task in self._tasks:
            task.cancel()

    async def stop(self) -> None:
        """Close the group, cancel all tasks and wait for them."""
        self.cancel()
        await self.finish()

    async def finish(self) -> None:
        """Close the group and wait for the running tasks."""
        self.closed = True
        await asyncio.gather(*self._tasks, return_exceptions=True)


async def deliver[T](wait: Callable[[], Awaitable[T]], callback: Callable[[T | BaseException], None]) -> None:
    """Await `wait()`, and pass its result or exception to `callback` before any other code runs.

    If the task is cancelled, `callback` is not called.
    """
    outcome: T | BaseException
    try:
        outcome = await wait()
    except (Exception, InvariantViolated) as error:
        outcome = error
    callback(outcome)
    del outcome  # An error's traceback refers to this frame, which would be a reference cycle.
