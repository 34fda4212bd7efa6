"""Combines the requests for a callback into one call in the next iteration of the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context


class NextIteration:
    """A callback that runs once, however often it was scheduled. It may schedule itself again."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, callback: Callable[[], None], context: Context | None = None
    ) -> None:
        """Bind the callback. Without `context`, it runs in the context of the first call of `schedule`."""
        self._loop = loop
        self._callback: Callable[[], None] | None = callback
        self._context = context
        self.is_scheduled = False

    def schedule(self) -> None:
        """Run the callback after the callbacks that are ready now, unless it is scheduled already."""
        if not self.is_scheduled:
            self.is_scheduled = True
            self._loop.call_soon(self._run, context=self._context)

    def close(self) -> None:
        """Drop the callback. A short-lived owner calls this, because the two form a reference cycle."""
        self._callback = None

    def _run(self) -> None:
        self.is_scheduled = False
        callback = self._callback
        if callback is not None:
            callback()
