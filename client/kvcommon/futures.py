"""Lets a caller wait for work that must continue when the caller is cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable


def shield[T](work: Awaitable[T]) -> asyncio.Future[T]:
    """Return a future with the outcome of `work`. Cancelling it neither cancels `work` nor logs its error.

    Since Python 3.14, `asyncio.shield` logs a traceback if the work fails after its caller was cancelled. In
    kvnode that is ordinary, for example when a client's deadline passes during an outage.
    """
    inner = asyncio.ensure_future(work)
    if inner.done():
        return inner
    outer: asyncio.Future[T] = inner.get_loop().create_future()

    def relay(_: object) -> None:
        if inner.cancelled():
            outer.cancel()
            return
        error = inner.exception()
        if outer.done():
            return
        if error is None:
            outer.set_result(inner.result())
        else:
            outer.set_exception(error)

    def detach(_: object) -> None:
        # Long work keeps one callback, however many of its callers have been cancelled.
        if not inner.done():
            inner.remove_done_callback(relay)
            inner.remove_done_callback(_retrieve_error)
            inner.add_done_callback(_retrieve_error)

    inner.add_done_callback(relay)
    outer.add_done_callback(detach)
    return outer


def _retrieve_error[T](future: asyncio.Future[T]) -> None:
    if not future.cancelled():
        future.exception()
