"""Waits with deadlines. Each one removes its timer and registrations however it ends."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress

from kvnode.errors import KvnodeError
from kvnode.protocol.waiter import Waiter
from kvnode.runtime.waiters import resolve
from kvnode.shard.waiters import ShardWaiters
from kvnode.types import Seconds


class Timer:
    """A context manager that runs a callback at `when`, unless the block has exited by then.

    Example:
        with Timer(loop, when, event.set):
            await event.wait()
    """

    __slots__ = ("_handle",)

    def __init__(
        self, loop: asyncio.AbstractEventLoop, when: Seconds, callback: Callable[..., object], *args: object
    ) -> None:
        self._handle = loop.call_at(when, callback, *args)

    def __enter__(self) -> None:
        """Do nothing, because the constructor has already started the timer."""

    def __exit__(self, *error: object) -> None:
        self._handle.cancel()


async def wait_for_outcome[T](
    future: asyncio.Future[T], until: Seconds, on_timeout: Callable[[], T | KvnodeError]
) -> T:
    """Await `future`. At `until`, resolve it with the result or `KvnodeError` that `on_timeout` returns."""
    with Timer(future.get_loop(), until, _resolve_on_timeout, future, on_timeout):
        return await future


def _resolve_on_timeout[T](future: asyncio.Future[T], on_timeout: Callable[[], T | KvnodeError]) -> None:
    if not future.done():
        resolve(future, on_timeout())


async def wait_for_change(
    future: asyncio.Future[None],
    until: Seconds,
    shards: Sequence[ShardWaiters],
    *kinds: Callable[[ShardWaiters, Waiter[None]], None],
) -> None:
    """Wait until one of the shards signals a change, or until the deadline.

    Args:
        future: A new future to wait on.
        until: The deadline, in event loop time.
        shards: The waiter lists of the shards.
        kinds: The methods that register for each kind of change, such as `ShardWaiters.for_change`.

    Raises:
        NoLeader: One of the shards has moved away from this node.
        Unavailable: This node is stopping.
    """
    for waiters in shards:
        for register in kinds:
            register(waiters, future)
    try:
        with Timer(future.get_loop(), until, resolve, future, None):
            await future
    finally:
        for waiters in shards:
            waiters.forget(future)


async def wait_for_event(event: asyncio.Event, until: Seconds) -> None:
    """Wait until the event is set or the deadline passes. A timeout is not an error."""
    with suppress(TimeoutError):
        async with asyncio.timeout_at(until):
            await event.wait()
