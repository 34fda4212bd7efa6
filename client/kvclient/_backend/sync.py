"""Primitives on threads: the callers' own, and gRPC's, which runs the callbacks of calls that nobody waits for.

Owns nothing of the protocol. Only what goes on between operations, as a watch, has threads of its own.
"""

from __future__ import annotations

import inspect
import math
import os
import queue
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import grpc

from kvclient._auth_channel import authenticated
from kvclient._backend.channels import OPTIONS, ChannelClosed, not_iterable, usable_transport
from kvclient._tracing import Metadata
from kvclient.errors import InvalidArgument
from kvclient.types import StrOrBytes
from kvcommon.credentials import Credentials
from kvcommon.transport import blocking_channel
from kvcommon.watch_stream import BlockingWatchStream

Channel = grpc.Channel
WatchStream = BlockingWatchStream
OnDone = Callable[[Any, Exception | None], None]
Pairs = Mapping[Any, Any] | Iterable[tuple[StrOrBytes, Any] | tuple[StrOrBytes, Any, Any]]
"""Keys and values, one after the other."""

WAKEUP_CHECK_S = 5.0
"""How long to wait before looking whether a wake-up was lost: a signal handler may raise in the thread that gives it."""


def Mutex() -> threading.Lock:
    """Return a new lock. The class is looked up each time, because gevent may replace it after this module is imported."""
    return threading.Lock()


class LoopBinding:
    """The process that a client's connections and threads belong to."""

    __slots__ = ("_pid",)

    def __init__(self) -> None:
        self._pid = os.getpid()

    def check(self) -> None:
        """Do nothing: any thread may use the client."""

    def is_inherited(self) -> bool:
        """Return True in a forked child of that process."""
        return self._pid != os.getpid()

    def is_gone(self) -> bool:
        """Return True if the client's threads will never run again: in a forked child, or while the interpreter exits."""
        return self._pid != os.getpid() or sys.is_finalizing()

    is_stopped = is_gone


class TimerWheel:
    """Threads wait with a time-out of their own."""

    __slots__ = ()


class Future:
    """What one caller waits for, once. A bare lock: a third of the cost of `threading.Event`."""

    __slots__ = ("_lock",)

    def __init__(self, alarm: TimerWheel) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()

    def set(self) -> None:
        """It is here. Called once."""
        self._lock.release()

    def wait(self, deadline: float) -> None:
        """Until it is here, or the monotonic time `deadline`."""
        if deadline == math.inf:
            self._lock.acquire()
        else:
            self._lock.acquire(timeout=max(0.0, deadline - time.monotonic()))


class Condition:
    """Wakes those who wait for something to change; `mutex` guards it, and is held for both."""

    __slots__ = ("_condition",)

    def __init__(self, mutex: threading.Lock) -> None:
        self._condition = threading.Condition(mutex)

    def notify_all(self) -> None:
        """It has changed."""
        self._condition.notify_all()

    def wait(self, deadline: float) -> None:
        """Until then, or about the monotonic time `deadline`."""
        self._condition.wait(None if deadline == math.inf else max(0.0, deadline - time.monotonic()))


class Task:
    """Work that runs on a thread of its own and ends by itself."""

    def __init__(self, run: Callable[[], None], name: str) -> None:
        self._thread = threading.Thread(target=self._run, args=(run, os.getpid()), name=name, daemon=True)
        self._thread.start()

    @staticmethod
    def _run(run: Callable[[], None], pid: int) -> None:
        run()
        while (
            pid != os.getpid()
        ):  # A greenlet survives a fork, and `threading` logs an error if it ends in the child.
            threading.Event().wait()

    def is_running(self) -> bool:
        """Return True until the work has ended."""
        return self._thread.is_alive()

    def ended(self, deadline: float = math.inf) -> None:
        """Wait until the work has ended, or until the monotonic time `deadline`."""
        self._thread.join(None if deadline == math.inf else max(0.0, deadline - time.monotonic()))


class TaskGroup:
    """A group of jobs that can be waited for."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._jobs: weakref.WeakValueDictionary[int, threading.Thread] = weakref.WeakValueDictionary()

    def start(self, run: Callable[[], None]) -> Task:
        """Start a job."""
        job = Task(run, self._name)
        self._jobs[id(job._thread)] = job._thread
        return job

    def ended(self, deadline: float) -> None:
        """Wait until all jobs have ended, or until the monotonic time `deadline`."""
        for reference in self._jobs.valuerefs():
            if (thread := reference()) is not None:
                thread.join(max(0.0, deadline - time.monotonic()))


def run_to_completion(run: Callable[[], None]) -> None:
    """Run cleanup work. A thread cannot be cancelled, so it needs no protection."""
    run()


def run_from_accessor(run: Callable[[], None], error: Exception) -> None:
    """Run blocking work from a method that is not a coroutine in the asyncio client either."""
    run()


class Deferred:
    """Threads begin at once."""

    __slots__ = ("_go_on",)

    def __init__(self, go_on: Callable[[], None]) -> None:
        self._go_on = go_on

    def run(self) -> None:
        """Nothing to wait for."""
        self._go_on()


class Semaphore:
    """At most so many at once."""

    __slots__ = ("_permits",)

    def __init__(self, size: int) -> None:
        # A signal handler can interrupt `threading.Semaphore` while that holds its inner lock. This queue is written in C.
        self._permits: queue.SimpleQueue[None] = queue.SimpleQueue()
        for _ in range(size):
            self._permits.put(None)

    def acquire(self, deadline: float) -> bool:
        """Wait for a permit until the monotonic time `deadline`. Return False if there was none."""
        try:
            self._permits.get(timeout=None if deadline == math.inf else max(0.0, deadline - time.monotonic()))
        except queue.Empty:
            return False
        return True

    def release(self) -> None:
        """Return the permit."""
        self._permits.put(None)


class Background:
    """Calls that nobody waits for."""

    def call(
        self, method: Any, request: Any, timeout: float | None, metadata: Metadata | None, on_done: OnDone
    ) -> None:
        """Make a call; `on_done(response, error)` follows, exactly once, as a rule on a thread of gRPC's."""
        try:
            future = method.future(request, timeout=timeout, metadata=metadata)
        except ValueError:
            on_done(None, ChannelClosed(sent=False))
            return
        future.add_done_callback(lambda done: on_done(*_result_of(done)))

    def close(self) -> None:
        """Nothing to wait for: calls end with their channels."""


def open_channel(target: str, transport: str, credentials: Credentials) -> Channel:
    """Return a channel to "host:port" that uses `transport`. It connects with its first call."""
    transport = usable_transport(transport)

    def open_with(current: Credentials) -> Any:
        inner = blocking_channel(target, OPTIONS, current, transport)
        return _GrpcioChannel(inner) if transport == "grpcio" else inner

    channel: Channel = authenticated(open_with, target, credentials)
    return channel


@grpc.Channel.register
class _GrpcioChannel:
    """Runs the codecs of unary calls outside grpcio, which would swallow an exception that a signal handler raises in them."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def unary_unary(
        self, path: str, request_serializer: Any, response_deserializer: Any, **options: Any
    ) -> Any:
        raw = self._inner.unary_unary(path, **options)
        decoding = self._inner.unary_unary(path, response_deserializer=response_deserializer, **options)

        def call(request: Any, **arguments: Any) -> Any:
            return response_deserializer(raw(request_serializer(request), **arguments))

        # A future's response is decoded on a thread of grpcio's, where no signal handler runs.
        call.future = lambda request, **arguments: decoding.future(request_serializer(request), **arguments)  # type: ignore[attr-defined]
        return call


def invoke(method: Any, request: Any, timeout: float | None, metadata: Metadata | None) -> Any:
    """One call. Raises `grpc.RpcError`, or `ChannelClosed`."""
    try:
        return method(request, timeout=timeout, metadata=metadata)
    except ValueError:
        raise ChannelClosed(sent=False) from None


def run_body(body: Callable[[Any], Any], transaction: Any) -> Any:
    """What the body of a transaction returns. Raises `InvalidArgument` for what is not a plain function."""
    outcome = body(transaction) if callable(body) else None
    if not callable(body) or inspect.isawaitable(outcome):
        if inspect.iscoroutine(outcome):
            outcome.close()
        message = (
            "body: is not a plain function; give one that takes the transaction, as `def transfer(t): ...`"
        )
        raise InvalidArgument(message, metadata={"field": "body"})
    return outcome


def each(items: Any) -> Iterator[Any]:
    """One after the other, from an iterable. Raises `InvalidArgument` for anything else."""
    if not isinstance(items, Iterable):
        raise not_iterable(items)
    yield from items


def sleep(seconds: float) -> None:
    """Wait."""
    time.sleep(seconds)


def close_channel(channel: Channel) -> None:
    """Close; calls under way are cancelled."""
    channel.close()


def abandon(home: LoopBinding, channels: Sequence[Channel]) -> None:
    """Close what a client left open that nobody has any more."""
    if not home.is_gone():
        for channel in channels:
            channel.close()


def _result_of(done: Any) -> tuple[Any, Exception | None]:
    try:
        return done.result(), None
    except grpc.FutureCancelledError:
        return None, ChannelClosed(sent=True)
    except Exception as error:
        return None, error


def current_caller() -> object:
    """Return a value that is equal for calls from the same thread, and that does not keep the thread alive."""
    return weakref.ref(threading.current_thread())


class CancelScope:
    """The `with` block that a thread has entered. Unlike a task, a thread cannot be interrupted."""

    def interrupt(self) -> None:
        """Do nothing: the block must call `lock.check()`."""

    def leave(self, error: BaseException | None) -> bool:
        """Return False, because no error can be an interruption."""
        return False
