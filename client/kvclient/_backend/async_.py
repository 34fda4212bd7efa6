"""Primitives on asyncio: one event loop, no locks.

Owns nothing of the protocol. Invariant: cancelling whoever awaits one of these leaves it usable by the others.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import math
import os
import time
import weakref
from collections.abc import AsyncIterable, AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import grpc
import grpc.aio

from kvclient._auth_channel import authenticated
from kvclient._backend.channels import OPTIONS, ChannelClosed, not_iterable, usable_transport
from kvclient._tracing import Metadata
from kvclient.errors import InvalidArgument
from kvclient.types import StrOrBytes
from kvcommon.credentials import Credentials
from kvcommon.transport import async_channel
from kvcommon.watch_stream import AsyncWatchStream

Channel = grpc.aio.Channel
WatchStream = AsyncWatchStream
OnDone = Callable[[Any, Exception | None], None]
_Item = tuple[StrOrBytes, Any] | tuple[StrOrBytes, Any, Any]
Pairs = Mapping[Any, Any] | Iterable[_Item] | AsyncIterable[_Item]
"""Keys and values, one after the other."""

WAKEUP_CHECK_S = math.inf
"""How long to wait before looking whether a wake-up was lost; none is."""
SHORT_S = 0.25
"""A wait shorter than that gets a timer of its own: ten milliseconds would matter to it."""


class Mutex:
    """Nothing to exclude: code without `await` is never interrupted."""

    __slots__ = ()

    def __enter__(self) -> None:
        return None

    def __exit__(self, *_: object) -> None:
        return None

    def acquire(self, timeout: float) -> bool:
        """It is free."""
        return True

    def release(self) -> None:
        """And stays so."""


class LoopBinding:
    """The process that a client's connections belong to, and the event loop on which the client was first used there."""

    __slots__ = ("_loop", "_pid")

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pid = os.getpid()

    def check(self) -> None:
        """Raise `InvalidArgument` on another event loop."""
        loop = asyncio.get_running_loop()
        if self._loop is None:
            self._loop = loop
        elif self._loop is not loop:
            message = "this client belongs to another event loop; make one for each asyncio.run"
            raise InvalidArgument(message, metadata={"field": "client"})

    def is_inherited(self) -> bool:
        """Return True in a forked child of that process."""
        return self._pid != os.getpid()

    def is_gone(self) -> bool:
        """Return True if the client's tasks will never run again: in a forked child, or when the loop is closed."""
        return self._pid != os.getpid() or (self._loop is not None and self._loop.is_closed())

    def is_stopped(self) -> bool:
        """Return True if the client's tasks do not run at present."""
        return self._pid != os.getpid() or (self._loop is not None and not self._loop.is_running())

    def later(self, run: Callable[[], None]) -> None:
        """Have the loop run something, from any thread."""
        if self._loop is not None and not self.is_gone():
            with contextlib.suppress(RuntimeError):  # (It was closed just now.)
                self._loop.call_soon_threadsafe(run)


class TimerWheel:
    """Wakes those whose deadline passes, with one timer for all deadlines of the same hundredth of a second.

    A timer for each operation would be a fifth of its cost: almost none of them ever fires.
    """

    __slots__ = ("_slots",)

    def __init__(self) -> None:
        self._slots: dict[int, dict[Future, None]] = {}

    def slot(self, deadline: float, remaining: float) -> dict[Future, None]:
        """Who is put in here is woken at `deadline` or up to 10 ms later; take it out when it need not be."""
        number = int(deadline * 100.0) + 1
        slot = self._slots.get(number)
        if slot is None:
            slot = self._slots[number] = {}
            asyncio.get_running_loop().call_later(remaining + (number / 100.0 - deadline), self._ring, number)
        return slot

    def _ring(self, number: int) -> None:
        for outcome in list(self._slots.pop(number)):
            outcome.set()


class Future:
    """What one caller waits for, once."""

    __slots__ = ("_alarm", "_future")

    def __init__(self, alarm: TimerWheel) -> None:
        self._alarm = alarm
        self._future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def set(self) -> None:
        """It is here. Harmless when nobody waits any more."""
        if not self._future.done():
            self._future.set_result(None)

    async def wait(self, deadline: float) -> None:
        """Until it is here, or the monotonic time `deadline`."""
        if deadline == math.inf:
            await self._future
            return
        remaining = deadline - time.monotonic()
        if remaining > SHORT_S:
            slot = self._alarm.slot(deadline, remaining)
            slot[self] = None
            try:
                await self._future
            finally:
                slot.pop(self, None)
            return
        timer = self._future.get_loop().call_later(remaining, self.set)
        try:
            await self._future
        finally:
            timer.cancel()


class Condition:
    """Wakes those who wait for something to change; `mutex` guards it, and is held for both."""

    __slots__ = ("_waiters",)

    def __init__(self, mutex: Mutex) -> None:
        self._waiters: list[asyncio.Future[None]] = []

    def notify_all(self) -> None:
        """It has changed."""
        for waiter in self._waiters:
            _wake(waiter)

    async def wait(self, deadline: float) -> None:
        """Until then, or about the monotonic time `deadline`."""
        loop = asyncio.get_running_loop()
        waiter = loop.create_future()
        timer = (
            None
            if deadline == math.inf
            else loop.call_later(max(0.001, deadline - time.monotonic()), _wake, waiter)
        )
        self._waiters.append(waiter)
        try:
            await waiter
        finally:
            self._waiters.remove(waiter)
            if timer is not None:
                timer.cancel()


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


class Task:
    """Work that runs in a task of its own and ends by itself. Cancelling the task that started it does not affect it."""

    def __init__(self, run: Callable[[], Coroutine[Any, Any, None]], name: str) -> None:
        self.task = asyncio.get_running_loop().create_task(run(), name=name)

    def is_running(self) -> bool:
        """Return True until the work has ended."""
        return not self.task.done()

    async def ended(self) -> None:
        """Wait until the work has ended."""
        await asyncio.wait((self.task,))


class TaskGroup:
    """A group of jobs that can be waited for."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, run: Callable[[], Coroutine[Any, Any, None]]) -> Task:
        """Start a job."""
        job = Task(run, self._name)
        self._tasks.add(job.task)
        job.task.add_done_callback(self._tasks.discard)
        return job

    async def ended(self, deadline: float) -> None:
        """Wait until all jobs have ended, or until the monotonic time `deadline`."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=deadline - time.monotonic())


async def run_to_completion(run: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run cleanup work and wait for it. If the caller is cancelled, the work continues in the background."""
    task = asyncio.get_running_loop().create_task(run(), name="kvclient close")
    _closing.add(task)
    task.add_done_callback(_closing.discard)
    await asyncio.shield(task)


def run_from_accessor(run: Callable[[], Any], error: Exception) -> None:
    """Raise `error`, because a method that is not a coroutine cannot wait for `run`."""
    raise error


class Deferred:
    """Operations begin in the turn of the event loop behind the one that starts them; `go_on` is called between the two.

    Thousands that are started together take seconds of one turn. No answer can be read meanwhile, so no time must run yet.
    """

    __slots__ = ("_go_on", "_is_due")

    def __init__(self, go_on: Callable[[], None]) -> None:
        self._go_on = go_on
        self._is_due = False

    async def run(self) -> None:
        """Wait for it."""
        if not self._is_due:
            self._is_due = True
            asyncio.get_running_loop().call_soon(self._end)
        await asyncio.sleep(0)

    def _end(self) -> None:
        self._is_due = False
        self._go_on()


class Semaphore:
    """At most so many at once."""

    __slots__ = ("_semaphore",)

    def __init__(self, size: int) -> None:
        self._semaphore = asyncio.Semaphore(size)

    async def acquire(self, deadline: float) -> bool:
        """Wait for a place until the monotonic time `deadline`; False: there was none."""
        if not self._semaphore.locked() or deadline == math.inf:
            return await self._semaphore.acquire()
        try:
            async with asyncio.timeout(deadline - time.monotonic()):
                return await self._semaphore.acquire()
        except TimeoutError:
            return False

    def release(self) -> None:
        """Give the place back."""
        self._semaphore.release()


class Background:
    """Calls that nobody awaits."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def call(
        self, method: Any, request: Any, timeout: float | None, metadata: Metadata | None, on_done: OnDone
    ) -> None:
        """Make a call; `on_done(response, error)` follows, exactly once."""
        task = asyncio.get_running_loop().create_task(self._call(method, request, timeout, metadata, on_done))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _call(
        self, method: Any, request: Any, timeout: float | None, metadata: Metadata | None, on_done: OnDone
    ) -> None:
        response = None
        error = None
        try:
            response = await invoke(method, request, timeout, metadata)
        except Exception as caught:
            error = caught
        except BaseException:
            on_done(None, ChannelClosed(sent=True))
            raise
        on_done(response, error)

    async def close(self) -> None:
        """Wait until all have ended. They end because their channels are closed, before this."""
        await asyncio.gather(*self._tasks, return_exceptions=True)


def open_channel(target: str, transport: str, credentials: Credentials) -> Channel:
    """A channel to "host:port", carried by `transport`; it connects with its first call."""
    channel: Channel = authenticated(
        partial(async_channel, usable_transport(transport), target, OPTIONS), target, credentials
    )
    return channel


async def invoke(method: Any, request: Any, timeout: float | None, metadata: Metadata | None) -> Any:
    """One call. Raises `grpc.RpcError`, or `ChannelClosed`."""
    try:
        call = method(request, timeout=timeout, metadata=metadata)
    except grpc.aio.UsageError:
        raise ChannelClosed(sent=False) from None
    try:
        if type(call).__module__.startswith("grpc."):
            await _wait_for_grpcio(call)
        return await call
    except asyncio.CancelledError:
        task = asyncio.current_task()
        if call.cancelled() and task is not None and not task.cancelling():
            raise ChannelClosed(sent=True) from None
        raise
    except grpc.aio.UsageError:
        raise ChannelClosed(sent=True) from None


async def _wait_for_grpcio(call: Any) -> None:
    """Wait until a call has ended. Awaiting it directly would replace a cancellation by one that anyio does not recognize."""
    ended = asyncio.get_running_loop().create_future()
    call.add_done_callback(lambda _: _wake(ended))
    try:
        await ended
    except asyncio.CancelledError:
        call.cancel()
        raise


async def run_body(body: Callable[[Any], Any], transaction: Any) -> Any:
    """What the body of a transaction returns. Raises `InvalidArgument` for what is not an async function."""
    outcome = body(transaction) if callable(body) else body
    if not (callable(body) and inspect.isawaitable(outcome)):
        if inspect.iscoroutine(outcome):
            outcome.close()
        message = "body: is not an async function; give one that takes the transaction, as `async def transfer(t): ...`"
        raise InvalidArgument(message, metadata={"field": "body"})
    return await outcome


async def each(items: Any) -> AsyncIterator[Any]:
    """One after the other, from an iterable or an async iterable. Raises `InvalidArgument` for anything else."""
    if isinstance(items, AsyncIterable):
        async for item in items:
            yield item
    elif isinstance(items, Iterable):
        for item in items:
            yield item
    else:
        raise not_iterable(items)


async def sleep(seconds: float) -> None:
    """Wait."""
    await asyncio.sleep(seconds)


async def close_channel(channel: Channel) -> None:
    """Close; calls under way are cancelled."""
    await channel.close()


def abandon(home: LoopBinding, channels: Sequence[Channel]) -> None:
    """Close what a client left open that nobody has any more, on its loop."""

    def close() -> None:
        closing = asyncio.gather(*(channel.close() for channel in channels), return_exceptions=True)
        _closing.add(closing)
        closing.add_done_callback(_closing.discard)

    home.later(close)


_closing: set[asyncio.Future[Any]] = set()
"""(A loop keeps no task alive.)"""


def current_caller() -> object:
    """Return a value that is equal for calls from the same task, and that does not keep the task alive."""
    task = asyncio.current_task()
    return None if task is None else weakref.ref(task)


class CancelScope:
    """The `async with` block that the current task has entered. It can be interrupted by cancelling that task.

    The task may end before the block does, and another task may leave the block.
    """

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        # A finished task keeps its result, which may be the lock. A strong reference would keep that from being collected.
        self._task = weakref.ref(task)
        self._cancelling = task.cancelling()
        self._is_inside = True
        self._is_cancelled = False

    def interrupt(self) -> None:
        """Cancel the task in the next iteration of the loop, unless the block is left first."""
        asyncio.get_running_loop().call_soon(self._cancel)

    def _cancel(self) -> None:
        if self._is_inside and (task := self._task()) is not None:
            self._is_cancelled = task.cancel()

    def leave(self, error: BaseException | None) -> bool:
        """End the block. Return True if `error` is the interruption, and the task has no other cancellation pending."""
        was_cancelled = self._is_cancelled
        self._is_inside = False
        self._is_cancelled = False
        task = asyncio.current_task()
        if not was_cancelled or task is None or task is not self._task():
            return False
        return task.uncancel() <= self._cancelling and isinstance(error, asyncio.CancelledError)
