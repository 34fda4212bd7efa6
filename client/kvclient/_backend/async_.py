"""The concurrency primitives of the asyncio client.

Invariant: cancelling a task that awaits one of these primitives leaves it usable by other tasks.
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
from typing import Any

import grpc
import grpc.aio

from kvclient._backend.channels import OPTIONS, ChannelClosed, Options, not_iterable, usable_transport
from kvclient._backend.null_mutex import NullMutex
from kvclient._backend.uninstrumented import UninstrumentedChannel
from kvclient._requests import invalid
from kvclient._tracing import Metadata
from kvclient.errors import InvalidArgument
from kvclient.types import StrOrBytes
from kvcommon.auth_channel import authenticated
from kvcommon.credentials import Credentials
from kvcommon.futures import shield
from kvcommon.transport import async_channel
from kvcommon.watch_stream import AsyncWatchStream

Channel = grpc.aio.Channel
Mutex = NullMutex
WatchStream = AsyncWatchStream
OnDone = Callable[[Any, Exception | None], None]
_Item = tuple[StrOrBytes, Any] | tuple[StrOrBytes, Any, Any]
Pairs = Mapping[Any, Any] | Iterable[_Item] | AsyncIterable[_Item]
"""The items that `put_many` accepts."""

DEFERS_ADMISSION = True
"""True, because every operation waits for a `Deferred` before its timeout starts."""
UNBATCHED_MAX = 0
"""Zero, because a batch needs no switch of threads, so even a small one is cheaper than separate RPCs."""
IS_INTERRUPTIBLE = False
"""False, because a task is cancelled only where it waits."""
WAKEUP_CHECK_S = math.inf
"""The interval at which waiters check for a lost wake-up. On asyncio none is ever lost."""
SHORT_S = 0.25
"""A shorter wait gets its own timer, because the 10 ms resolution of `TimerWheel` would be too coarse."""


class LoopBinding:
    """The process that owns a client's connections, and the event loop on which the client was first used."""

    __slots__ = ("_loop", "_pid")

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pid = os.getpid()

    def check(self) -> None:
        """Bind to the running event loop at the first call. Raise `InvalidArgument` on any other loop."""
        loop = asyncio.get_running_loop()
        if self._loop is None:
            self._loop = loop
        elif self._loop is not loop:
            message = "this client belongs to another event loop; create one for each asyncio.run"
            raise InvalidArgument(message, metadata={"field": "client"})

    def is_inherited(self) -> bool:
        """Return True in a forked child of the owning process."""
        return self._pid != os.getpid()

    def is_gone(self) -> bool:
        """Return True if the client's tasks will never run again: after a fork, or with a closed loop."""
        return self._pid != os.getpid() or (self._loop is not None and self._loop.is_closed())

    def is_stopped(self) -> bool:
        """Return True if the client's tasks do not run at present."""
        return self._pid != os.getpid() or (self._loop is not None and not self._loop.is_running())

    def later(self, run: Callable[[], None]) -> None:
        """Schedule `run` on the loop. Any thread may call this."""
        if self._loop is not None and not self.is_gone():
            with contextlib.suppress(RuntimeError):  # The loop may have been closed in the meantime.
                self._loop.call_soon_threadsafe(run)


class TimerWheel:
    """Wakes futures at their deadlines, with one timer for all deadlines within the same 10 ms.

    A timer for each operation would be a fifth of the operation's cost, and almost none of them ever fires.
    """

    __slots__ = ("_slots",)

    def __init__(self) -> None:
        self._slots: dict[int, dict[Future, None]] = {}

    def slot(self, deadline: float, remaining: float) -> dict[Future, None]:
        """Return the set of futures that are woken at `deadline` or up to 10 ms later."""
        number = int(deadline * 100.0) + 1
        slot = self._slots.get(number)
        if slot is None:
            slot = self._slots[number] = {}
            asyncio.get_running_loop().call_later(remaining + (number / 100.0 - deadline), self._fire, number)
        return slot

    def _fire(self, number: int) -> None:
        for result in list(self._slots.pop(number)):
            result.set()


class Future:
    """A one-shot event for a single waiter."""

    __slots__ = ("_future", "_timers")

    def __init__(self, timers: TimerWheel) -> None:
        self._timers = timers
        self._future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def set(self) -> None:
        """Wake the waiter. This is harmless if it has stopped waiting."""
        if not self._future.done():
            self._future.set_result(None)

    async def wait(self, deadline: float) -> None:
        """Wait until `set` is called or the monotonic time `deadline` passes."""
        if deadline == math.inf:
            await self._future
            return
        remaining = deadline - time.monotonic()
        if remaining > SHORT_S:
            slot = self._timers.slot(deadline, remaining)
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
    """A condition variable. Its mutex must be held for `wait` and for `notify_all`."""

    __slots__ = ("_waiters",)

    def __init__(self, mutex: Mutex) -> None:
        self._waiters: list[asyncio.Future[None]] = []

    def notify_all(self) -> None:
        """Wake all waiters."""
        for waiter in self._waiters:
            _wake(waiter)

    async def wait(self, deadline: float) -> None:
        """Wait for a notification, or until about the monotonic time `deadline`."""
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


def _retain(future: asyncio.Future[Any], running: set[Any]) -> None:
    """Keep `future` in `running` until it is done."""
    running.add(future)
    future.add_done_callback(running.discard)


class Task:
    """Background work that ends by itself. Cancelling the task that started it does not affect it."""

    def __init__(self, run: Callable[[], Coroutine[Any, Any, None]], name: str) -> None:
        self.task = asyncio.get_running_loop().create_task(run(), name=name)

    def is_running(self) -> bool:
        """Return True until the work has ended."""
        return not self.task.done()

    async def ended(self) -> None:
        """Wait until the work has ended."""
        await asyncio.wait((self.task,))


class TaskGroup:
    """A group of background tasks that can be waited for."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, run: Callable[[], Coroutine[Any, Any, None]]) -> Task:
        """Start a task in the group."""
        started = Task(run, self._name)
        _retain(started.task, self._tasks)
        return started

    async def ended(self, deadline: float) -> None:
        """Wait until all tasks have ended, or until the monotonic time `deadline`."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=deadline - time.monotonic())


async def run_to_completion(run: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run cleanup work and wait for it. If the caller is cancelled, the work continues in the background."""
    task = asyncio.get_running_loop().create_task(run(), name="kvclient close")
    _retain(task, _closing)
    await shield(task)


def run_from_accessor(run: Callable[[], Any], error: Exception) -> None:
    """Raise `error`, because a method that is not a coroutine cannot wait for `run`."""
    raise error


class Deferred:
    """Runs a callback once in the next iteration of the event loop, however many callers request it.

    Starting thousands of operations can take seconds of one iteration. No response can be read meanwhile, so
    their admission, which starts their timeouts, is deferred to the next iteration.
    """

    __slots__ = ("_callback", "is_due")

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = callback
        self.is_due = False

    async def run(self) -> None:
        """Schedule the callback and wait until it has run."""
        if not self.is_due:
            self.is_due = True
            asyncio.get_running_loop().call_soon(self._end)
        await asyncio.sleep(0)

    def _end(self) -> None:
        self.is_due = False
        self._callback()


class Semaphore:
    """A semaphore whose `acquire` takes a deadline."""

    __slots__ = ("_semaphore",)

    def __init__(self, size: int) -> None:
        self._semaphore = asyncio.Semaphore(size)

    async def acquire(self, deadline: float) -> bool:
        """Wait for a permit until the monotonic time `deadline`. Return False if there was none."""
        if not self._semaphore.locked() or deadline == math.inf:
            return await self._semaphore.acquire()
        try:
            async with asyncio.timeout(deadline - time.monotonic()):
                return await self._semaphore.acquire()
        except TimeoutError:
            return False

    def release(self) -> None:
        """Return the permit."""
        self._semaphore.release()


class Background:
    """Runs RPCs that report their outcome to a callback."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def call(
        self, method: Any, request: Any, timeout: float | None, metadata: Metadata | None, on_done: OnDone
    ) -> None:
        """Start an RPC. `on_done(response, error)` is called exactly once."""

        async def run() -> None:
            try:
                response = await invoke(method, request, timeout, metadata)
            except Exception as error:
                on_done(None, error)
            except BaseException:
                on_done(None, ChannelClosed(sent=True))
                raise
            else:
                on_done(response, None)

        _retain(asyncio.create_task(run()), self._tasks)

    async def close(self) -> None:
        """Wait until all RPCs have ended. Their channels must already be closed."""
        await asyncio.gather(*self._tasks, return_exceptions=True)


def open_channel(
    target: str, transport: str, credentials: Credentials, options: Options = OPTIONS
) -> Channel:
    """Return a channel to "host:port" that uses `transport`. It connects at its first RPC."""
    transport = usable_transport(transport)

    def open_with(current: Credentials) -> Any:
        inner = async_channel(transport, target, options, current)
        return UninstrumentedChannel(inner) if transport == "grpcio" else inner

    channel: Channel = authenticated(open_with, target, credentials)
    return channel


async def invoke(method: Any, request: Any, timeout: float | None, metadata: Metadata | None) -> Any:
    """Make one RPC. Raise `grpc.RpcError` or `ChannelClosed` if it fails."""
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
    """Wait for an RPC. Awaiting it directly would replace a cancellation by one that anyio does not know."""
    ended = asyncio.get_running_loop().create_future()
    call.add_done_callback(lambda _: _wake(ended))
    try:
        await ended
    except asyncio.CancelledError:
        call.cancel()
        raise


async def run_body(body: Callable[[Any], Any], transaction: Any) -> Any:
    """Run the body of a transaction. Raise `InvalidArgument` if it is not an async function."""
    result = body(transaction) if callable(body) else body
    if not (callable(body) and inspect.isawaitable(result)):
        if inspect.iscoroutine(result):
            result.close()
        raise invalid(
            "body", "expected an async function that takes the transaction, such as `async def f(t): ...`"
        )
    return await result


async def each(items: Any) -> AsyncIterator[Any]:
    """Iterate over an iterable or an async iterable. Raise `InvalidArgument` for anything else."""
    if isinstance(items, AsyncIterable):
        async for item in items:
            yield item
    elif isinstance(items, Iterable):
        for item in items:
            yield item
    else:
        raise not_iterable(items)


async def sleep(seconds: float) -> None:
    await asyncio.sleep(seconds)


def abandon(binding: LoopBinding, channels: Sequence[Channel]) -> None:
    """Close the channels of a garbage-collected client on its event loop."""

    def close() -> None:
        closing = asyncio.gather(*(channel.close() for channel in channels), return_exceptions=True)
        _retain(closing, _closing)

    binding.later(close)


_closing: set[asyncio.Future[Any]] = set()
"""Strong references to cleanup tasks, because the event loop keeps only weak ones."""


def current_caller() -> object:
    """Return a value that identifies the current task without keeping it alive."""
    task = asyncio.current_task()
    return None if task is None else weakref.ref(task)


class CancelScope:
    """An `async with` block of the current task, which can be interrupted by cancelling that task.

    The task may end before the block does, and another task may leave the block.
    """

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        # A finished task keeps its result, which may be the lock. A strong reference would keep that alive.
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
        """End the block. Return True if `error` is the interruption and no other cancellation is pending."""
        was_cancelled = self._is_cancelled
        self._is_inside = False
        self._is_cancelled = False
        task = asyncio.current_task()
        if not was_cancelled or task is None or task is not self._task():
            return False
        return task.uncancel() <= self._cancelling and isinstance(error, asyncio.CancelledError)
