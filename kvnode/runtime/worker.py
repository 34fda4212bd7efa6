"""Threads for what blocks: one for the log, one for the store. The simulator has a worker of its own."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from threading import Thread
from typing import Any, ParamSpec, Protocol, TypeVar

P = ParamSpec("P")
R = TypeVar("R")


class Worker(Protocol):
    """Runs functions one after the other, away from the event loop."""

    def submit(self, function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> asyncio.Future[R]:
        """The future of its result; functions run in the order of submission."""
        ...

    def close(self) -> None:
        """Waits for what was submitted."""
        ...


class ThreadWorker:
    """One thread. (`ThreadPoolExecutor` takes four times as long to hand a function over and its result back, which each write
    of the log does.)"""

    def __init__(self, name: str, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._jobs: SimpleQueue[tuple[asyncio.Future[Any], Callable[[], Any]] | None] = SimpleQueue()
        self._thread = Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit(self, function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> asyncio.Future[R]:
        """See `Worker.submit`."""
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
            with contextlib.suppress(RuntimeError):  # The loop is closed: nobody waits.
                self._loop.call_soon_threadsafe(_tell, future, result, error)
            del job, future, function, result, error  # (Not until the next one comes.)

    def close(self) -> None:
        """See `Worker.close`."""
        self._jobs.put(None)
        self._thread.join()


def _tell(future: asyncio.Future[Any], result: Any, error: BaseException | None) -> None:
    if future.cancelled():
        return
    if error is not None:
        future.set_exception(error)
    else:
        future.set_result(result)
