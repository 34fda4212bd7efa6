"""The concurrency primitives of the blocking client.

Operations run on their callers' threads, and RPC callbacks on the transport's. Only watches and lease
renewals have threads of their own.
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
from functools import partial
from typing import Any

import grpc

from kvclient._backend.channels import OPTIONS, ChannelClosed, Options, not_iterable, usable_transport
from kvclient._requests import invalid
from kvclient._tracing import Metadata
from kvclient.types import StrOrBytes
from kvcommon.auth_channel import authenticated
from kvcommon.credentials import Credentials
from kvcommon.status import never_connected
from kvcommon.transport import blocking_channel
from kvcommon.watch_stream import BlockingWatchStream

Channel = grpc.Channel
WatchStream = BlockingWatchStream
OnDone = Callable[[Any, Exception | None], None]
Pairs = Mapping[Any, Any] | Iterable[tuple[StrOrBytes, Any] | tuple[StrOrBytes, Any, Any]]
"""The items that `put_many` accepts."""

DEFERS_ADMISSION = False
"""False, because threads have no loop iteration to wait for."""
UNBATCHED_MAX = 8
"""Up to this many concurrent operations each get their own RPC, unless the URI sets `max_inflight`.

Their batches would have one or two operations, which does not repay the switches to the transport's thread.
"""
IS_INTERRUPTIBLE = True
"""True, because a signal handler can raise an exception between any two steps."""
WAKEUP_CHECK_S = 5.0
"""The interval at which waiters check for a wake-up that was lost because a signal handler raised."""
_GRPCIO_RECONNECTS = tuple(map(int, grpc.__version__.split(".")[:2])) >= (1, 81)
"""False if a blocking channel that has failed to connect may stay disconnected.

An older grpcio polls such a channel only every 5 s, and by then each attempt to connect has timed out. A new
channel is polled by its first RPC. See findings/grpcio_refused_once.sh.
"""
_STATES = {state.value[0]: state for state in grpc.ChannelConnectivity}


def Mutex() -> threading.Lock:
    """Return a new lock. The class is looked up each time, because gevent may patch it after this import."""
    return threading.Lock()


class LoopBinding:
    """The process that owns a client's connections and threads."""

    __slots__ = ("_pid",)

    def __init__(self) -> None:
        self._pid = os.getpid()

    def check(self) -> None:
        """Do nothing: any thread may use the client."""

    def is_inherited(self) -> bool:
        """Return True in a forked child of the owning process."""
        return self._pid != os.getpid()

    def is_gone(self) -> bool:
        """Return True if the client's threads will never run again, after a fork or at interpreter exit."""
        return self._pid != os.getpid() or sys.is_finalizing()

    is_stopped = is_gone


class TimerWheel:
    """A placeholder, because each thread waits with its own timeout."""

    __slots__ = ()


class Future:
    """A one-shot event for a single waiter. A bare lock costs a third as much as `threading.Event`."""

    __slots__ = ("_lock",)

    def __init__(self, timers: TimerWheel) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()

    def set(self) -> None:
        """Wake the waiter. This may be called only once."""
        self._lock.release()

    def wait(self, deadline: float) -> None:
        """Wait until `set` is called or the monotonic time `deadline` passes."""
        if deadline == math.inf:
            self._lock.acquire()
        else:
            self._lock.acquire(timeout=max(0.0, deadline - time.monotonic()))


class Condition:
    """A condition variable. Its mutex must be held for `wait` and for `notify_all`."""

    __slots__ = ("_condition",)

    def __init__(self, mutex: threading.Lock) -> None:
        self._condition = threading.Condition(mutex)

    def notify_all(self) -> None:
        """Wake all waiters."""
        self._condition.notify_all()

    def wait(self, deadline: float) -> None:
        """Wait for a notification, or until about the monotonic time `deadline`."""
        self._condition.wait(None if deadline == math.inf else max(0.0, deadline - time.monotonic()))


class Task:
    """Work that runs on a thread of its own and ends by itself."""

    def __init__(self, run: Callable[[], None], name: str) -> None:
        self.thread = threading.Thread(target=self._run, args=(run, os.getpid()), name=name, daemon=True)
        self.thread.start()

    @staticmethod
    def _run(run: Callable[[], None], pid: int) -> None:
        run()
        # A greenlet survives a fork, and `threading` logs an error if it ends in the child.
        while pid != os.getpid():
            threading.Event().wait()

    def is_running(self) -> bool:
        """Return True until the work has ended."""
        return self.thread.is_alive()

    def ended(self, deadline: float = math.inf) -> None:
        """Wait until the work has ended, or until the monotonic time `deadline`."""
        self.thread.join(None if deadline == math.inf else max(0.0, deadline - time.monotonic()))


class TaskGroup:
    """A group of background tasks that can be waited for."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._threads: weakref.WeakValueDictionary[int, threading.Thread] = weakref.WeakValueDictionary()

    def start(self, run: Callable[[], None]) -> Task:
        """Start a task in the group."""
        task = Task(run, self._name)
        self._threads[id(task.thread)] = task.thread
        return task

    def ended(self, deadline: float) -> None:
        """Wait until all tasks have ended, or until the monotonic time `deadline`."""
        for reference in self._threads.valuerefs():
            if (thread := reference()) is not None:
                thread.join(max(0.0, deadline - time.monotonic()))


def run_to_completion(run: Callable[[], None]) -> None:
    """Run cleanup work. A thread cannot be cancelled, so it needs no protection."""
    run()


def run_from_accessor(run: Callable[[], None], error: Exception) -> None:
    """Run blocking work from a method that is not a coroutine in the asyncio client either."""
    run()


class Deferred:
    """Runs a callback at once, because threads have no loop iteration to wait for."""

    __slots__ = ("_callback",)
    is_due = False

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = callback

    def run(self) -> None:
        """Run the callback."""
        self._callback()


class Semaphore:
    """A semaphore whose `acquire` takes a deadline."""

    __slots__ = ("_permits",)

    def __init__(self, size: int) -> None:
        # A signal handler can interrupt `threading.Semaphore` while it holds its inner lock. This queue is in
        # C.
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
    """Runs RPCs that report their outcome to a callback."""

    def call(
        self, method: Any, request: Any, timeout: float | None, metadata: Metadata | None, on_done: OnDone
    ) -> None:
        """Start an RPC. `on_done(response, error)` is called exactly once, usually on a transport thread."""
        try:
            future = method.future(request, timeout=timeout, metadata=metadata)
        except ValueError as error:
            if not _is_closed_channel(error):
                raise
            on_done(None, ChannelClosed(sent=False))
            return
        future.add_done_callback(lambda done: on_done(*_result_of(done)))

    def close(self) -> None:
        """Do nothing, because RPCs end with their channels."""


def open_channel(
    target: str, transport: str, credentials: Credentials, options: Options = OPTIONS
) -> Channel:
    """Return a channel to "host:port" that uses `transport`. It connects with its first call."""
    transport = usable_transport(transport)

    def open_with(current: Credentials) -> Any:
        open_inner = partial(blocking_channel, target, options, current, transport)
        if transport == "grpcio":
            from kvclient._backend.uninstrumented import UninstrumentedChannel  # It imports OpenTelemetry.

            return _GrpcioChannel(lambda: UninstrumentedChannel(open_inner()), target)
        return open_inner()

    channel: Channel = authenticated(open_with, target, credentials)
    return channel


@grpc.Channel.register
class _GrpcioChannel:
    """A blocking grpcio channel that works around two faults in unary RPCs.

    It runs the codecs outside grpcio, which would swallow a signal handler's exception. With an old grpcio,
    it also replaces an inner channel that has failed to connect.
    """

    def __init__(self, open_inner: Callable[[], Any], target: str) -> None:
        self._open_inner = open_inner
        self._target = target
        self._inner = open_inner()
        self._core = _core_of(self._inner)
        self._is_closed = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def close(self) -> None:
        self._is_closed = True
        self._inner.close()

    def get_state(self) -> grpc.ChannelConnectivity | None:
        """Return the connectivity state, or None if this version of grpcio hides it."""
        try:
            return None if self._core is None else _STATES[self._core.check_connectivity_state(False)]
        except ValueError as error:
            if not _is_closed_channel(error):
                raise
            return grpc.ChannelConnectivity.SHUTDOWN

    def unary_unary(
        self, path: str, request_serializer: Any, response_deserializer: Any, _registered_method: bool = False
    ) -> Any:
        def call(request: Any, **arguments: Any) -> Any:
            inner = self._inner
            try:
                response = inner.unary_unary(path)(request_serializer(request), **arguments)
            except grpc.RpcError as error:
                self._maybe_replace(inner, error)
                raise
            return response_deserializer(response)

        # A future's response is decoded on a grpcio thread, where no signal handler runs.
        def future(request: Any, **arguments: Any) -> Any:
            inner = self._inner
            method = inner.unary_unary(path, response_deserializer=response_deserializer)
            started = method.future(request_serializer(request), **arguments)
            started.add_done_callback(partial(self._maybe_replace, inner))
            return started

        call.future = future  # type: ignore[attr-defined]
        return call

    def _maybe_replace(self, inner: Any, ended: Any) -> None:
        """Replace `inner` if its RPC `ended` found no connection. It closes by itself after its last RPC."""
        if _GRPCIO_RECONNECTS or inner is not self._inner or ended.code() is not grpc.StatusCode.UNAVAILABLE:
            return
        if never_connected(ended.details() or "", self._target):
            self._inner = self._open_inner()
            self._core = _core_of(self._inner)
            if self._is_closed:  # This check comes last, because another thread may be in `close`.
                self._inner.close()


def _core_of(channel: Any) -> Any:
    """Return the private object that knows the state of a blocking grpcio channel, or None.

    The only public way to the state is `subscribe`, which needs a polling thread and reports changes late.
    """
    while channel is not None and not hasattr(channel, "check_connectivity_state"):
        channel = getattr(channel, "_channel", None)  # Each interceptor adds a layer.
    return channel


def invoke(method: Any, request: Any, timeout: float | None, metadata: Metadata | None) -> Any:
    """Make one RPC. Raise `grpc.RpcError` or `ChannelClosed` if it fails."""
    try:
        return method(request, timeout=timeout, metadata=metadata)
    except ValueError as error:
        if not _is_closed_channel(error):
            raise
        raise ChannelClosed(sent=False) from None


def _is_closed_channel(error: ValueError) -> bool:
    """Return True if a transport has refused to start an RPC. grpcio has no exception class for that.

    Any other `ValueError` may come from a signal handler, after the request was sent.
    """
    return str(error).startswith("Cannot invoke RPC")


def run_body(body: Callable[[Any], Any], transaction: Any) -> Any:
    """Run the body of a transaction. Raise `InvalidArgument` if it is not a regular function."""
    result = body(transaction) if callable(body) else None
    if not callable(body) or inspect.isawaitable(result):
        if inspect.iscoroutine(result):
            result.close()
        raise invalid(
            "body", "expected a regular function that takes the transaction, such as `def f(t): ...`"
        )
    return result


def each(items: Any) -> Iterator[Any]:
    """Iterate over an iterable. Raise `InvalidArgument` for anything else."""
    if not isinstance(items, Iterable):
        raise not_iterable(items)
    yield from items


def sleep(seconds: float) -> None:
    time.sleep(seconds)


def abandon(binding: LoopBinding, channels: Sequence[Channel]) -> None:
    """Close the channels of a garbage-collected client."""
    if not binding.is_gone():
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
    """Return a value that identifies the current thread without keeping it alive."""
    return weakref.ref(threading.current_thread())


class CancelScope:
    """The `with` block that a thread has entered. Unlike a task, a thread cannot be interrupted."""

    def interrupt(self) -> None:
        """Do nothing: the block must call `lock.check()`."""

    def leave(self, error: BaseException | None) -> bool:
        """Return False, because no error can be an interruption."""
        return False
