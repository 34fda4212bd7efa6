"""Waiting on the event loop: always until a time at the latest, and with everything undone afterwards, however it ends."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TypeVar

from kvnode.runtime.waiters import resolve
from kvnode.shard.waiters import ShardWaiters
from kvnode.types import Seconds

T = TypeVar("T")


class Timer:
    """Calls back at `when`, unless the block has ended by then: `with Timer(loop, when, event.set): await event.wait()`."""

    __slots__ = ("_handle",)

    def __init__(
        self, loop: asyncio.AbstractEventLoop, when: Seconds, callback: Callable[..., object], *args: object
    ) -> None:
        self._handle = loop.call_at(when, callback, *args)

    def __enter__(self) -> None:
        """The timer runs since it was made."""

    def __exit__(self, *error: object) -> None:
        self._handle.cancel()


async def wait_for_outcome(future: asyncio.Future[T], until: Seconds, late: Callable[[], object]) -> T:
    """What is delivered to the future; at `until` that is what `late` makes: an error to raise, or a result."""
    with Timer(future.get_loop(), until, _deliver_late, future, late):
        return await future


def _deliver_late(future: asyncio.Future[T], late: Callable[[], object]) -> None:
    if not future.done():
        resolve(future, late())


async def wait_for_change(
    future: asyncio.Future[None],
    until: Seconds,
    shards: Sequence[ShardWaiters],
    *kinds: Callable[[ShardWaiters, object], None],
) -> None:
    """Waits until one of the shards has news of these kinds (`ShardWaiters.for_change`, …), or until the time has come; raises
    `Unavailable` when this node stops."""
    for waits in shards:
        for register in kinds:
            register(waits, future)
    try:
        with Timer(future.get_loop(), until, resolve, future, None):
            await future
    finally:
        for waits in shards:
            waits.forget(future)


async def wait_for_event(event: asyncio.Event, until: Seconds) -> None:
    """Or until the time has come."""
    with suppress(TimeoutError):
        async with asyncio.timeout_at(until):
            await event.wait()
