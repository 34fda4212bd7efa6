"""Tasks that nobody awaits: held while they run, as asyncio does not, and ended together."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any


class BackgroundTasks:
    """Of one owner, which stops them."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, on_error: Callable[[BaseException], None] | None = None
    ) -> None:
        """`on_error` is told what a task failed with; without it, asyncio logs that."""
        self._loop = loop
        self._on_error = on_error
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self.closed = False
        """Whether none is started any more."""

    def __len__(self) -> int:
        return len(self._tasks)

    def start(self, coroutine: Coroutine[Any, Any, Any], name: str) -> asyncio.Task[Any] | None:
        """Runs a coroutine; after the end of all, nothing."""
        if self.closed:
            coroutine.close()
            return None
        task = self._loop.create_task(coroutine, name=name)
        self._tasks[task] = None
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.pop(task, None)
        error = None if self._on_error is None or task.cancelled() else task.exception()
        if self._on_error is not None and error is not None:
            self._on_error(error)

    async def stop(self) -> None:
        """Cancels all, and waits until they have ended."""
        for task in self._tasks:
            task.cancel()
        await self.finish()

    async def finish(self) -> None:
        """Starts none any more, and waits for those that run."""
        self.closed = True
        await asyncio.gather(*self._tasks, return_exceptions=True)
