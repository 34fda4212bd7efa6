"""Worker threads for blocking I/O. `kvnode.environment.Environment` lists those of a node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from threading import Thread
from typing import Any, Protocol


class Worker(Protocol):
    """Runs functions one at a time, off the event loop. The simulator has its own implementation."""

    def submit[**P, R](
        self, function: Callable[P, R], *args: P.args, **kwargs: P.kwargs
    ) -> asyncio.Future[R]:
        """Queue a function and return a future for its result. Functions run in submission order."""
        ...

    def close(self) -> None:
        """Wait for the submitted functions, and stop the worker."""
        ...


class ThreadWorker:
    """A `Worker` with one thread.

    Every WAL write makes a round trip to this thread, which takes four times as long with
    `ThreadPoolExecutor`.
    """

    def __init__(self, name: str, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._jobs: SimpleQueue[tuple[asyncio.Future[Any], Callable[[], Any]] | None] = SimpleQueue()
        self._thread = Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit[**P, R](
        self, function: Callable[P, R], *args: P.args, **kwargs: P.kwargs
    ) -> asyncio.Future[R]:
        """Queue a function for the thread, and return a future for its result."""
        future: asyncio.Future[R] = self._loop.create_future()
        self._jobs.put((future, partial(function, *args, **kwargs)))
        return future

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            future, function = job
            result = None
            error = None
            try:
                result = function()
            except BaseException as raised:
                error = raised
            with contextlib.suppress(RuntimeError):  # The loop is closed, so nothing awaits the result.
                self._loop.call_soon_threadsafe(_complete, future, result, error)
            del job, future, function, result, error  # Do not retain these while waiting for the next job.

    def close(self) -> None:
        """Wait for the submitted functions, and join the thread."""
        self._jobs.put(None)
        self._thread.join()


def _complete(future: asyncio.Future[Any], result: Any, error: BaseException | None) -> None:
    if future.cancelled():
        return
    if error is not None:
        future.set_exception(error)
    else:
        future.set_result(result)
