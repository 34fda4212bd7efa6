"""A blocking channel for threaded code, which runs an asyncio `Channel` on a background thread.

It implements the part of `grpc.Channel` that generated stubs need for unary and bidirectional calls.

Invariants:
- A caller's thread never touches a connection, so an exception from a signal handler cannot leave one in a
  broken state.
- A caller waits at most `DEADLINE_SLACK_S` past its deadline, whatever the channel's thread does.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import threading
import time
import weakref
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from typing import Any, Self

import grpc
import grpc.aio

from kvwire.client.channel import Channel
from kvwire.client.loop_thread import LoopThread

DEADLINE_SLACK_S = 1.0


def _error(code: grpc.StatusCode, details: str) -> grpc.RpcError:
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), details)


class BlockingChannel:
    """Makes the calls of an asyncio channel available to any number of threads.

    A failed call raises `grpc.RpcError`. A call on a closed channel, or in a forked child process, raises
    `ValueError`.

    Args:
        channel: An unused channel from `kvwire.insecure_channel` or `kvwire.secure_channel`. This object
            closes it.
    """

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self.thread = LoopThread(on_stop=channel.close)
        weakref.finalize(self, self.thread.stop).atexit = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def unary_unary(self, method: str, **codecs: Any) -> UnaryMethod:
        """Return a callable for a method with one request and one response."""
        return UnaryMethod(self, self._channel.unary_unary(method, **codecs))

    def stream_stream(self, method: str, **codecs: Any) -> Callable[..., ResponseStream]:
        """Return a callable that takes an iterator of requests and returns an iterator of responses."""
        return partial(ResponseStream, self, self._channel.stream_stream(method, **codecs))

    def close(self) -> None:
        """Cancel the calls in flight, close the connection and end the channel's thread."""
        self.thread.stop()
        self.thread.join(DEADLINE_SLACK_S)


grpc.Channel.register(BlockingChannel)


class UnaryMethod:
    """Makes unary calls, like `grpc.UnaryUnaryMultiCallable`."""

    def __init__(self, channel: BlockingChannel, method: Any) -> None:
        self._channel = channel
        self._method = method

    def __call__(self, request: Any, timeout: float | None = None, **options: Any) -> Any:
        """Make a call and return its response. `timeout` is in seconds."""
        future = self.future(request, timeout, **options)
        try:
            return future.result()
        finally:
            future.cancel()

    def future(self, request: Any, timeout: float | None = None, **options: Any) -> CallFuture:
        """Start a call without waiting for it. `timeout` is in seconds."""
        future = CallFuture(self._channel, None if timeout is None else time.monotonic() + timeout)
        self._channel.thread.call_soon(future.start, self._method, request, options)
        return future


class CallFuture:
    """The outcome of a unary call, like `grpc.Future`.

    Its callbacks run on the channel's thread and must not block.
    """

    __slots__ = ("_call", "_callbacks", "_channel", "_deadline", "_outcome", "_pending")

    def __init__(self, channel: BlockingChannel, deadline: float | None) -> None:
        self._channel = channel
        self._deadline = deadline
        self._call: Any = None
        self._outcome: tuple[Any, Exception | None] | None = None
        self._callbacks: list[Callable[[CallFuture], None]] = []
        # A bare lock costs a third of a `threading.Event`, and has no state that a signal handler could
        # interrupt.
        self._pending = threading.Lock()
        self._pending.acquire()

    def result(self) -> Any:
        """Wait for the call and return its response, or raise its error."""
        response, error = self._wait()
        if error is not None:
            raise error
        return response

    def exception(self) -> Exception | None:
        """Wait for the call and return its error, or None if it succeeded."""
        return self._wait()[1]

    def add_done_callback(self, callback: Callable[[CallFuture], None]) -> None:
        """Call `callback(self)` once when the call has ended, or now if it already has."""
        self._callbacks.append(callback)
        if self._outcome is not None:
            self._run_callbacks()

    def cancel(self) -> None:
        """Cancel the call unless it has ended."""
        if self._outcome is None:
            with contextlib.suppress(ValueError):
                self._channel.thread.call_soon(self._cancel)

    def start(self, method: Any, request: Any, options: dict[str, Any]) -> None:
        """Send the request. Only the channel's thread calls this."""
        timeout = None if self._deadline is None else self._deadline - time.monotonic()
        try:
            self._call = method(request, timeout=timeout, **options)
        except Exception as error:
            self._finish(None, error)
        else:
            self._call.add_done_callback(self._on_done)

    def _wait(self) -> tuple[Any, Exception | None]:
        if self._outcome is None:
            timeout = -1.0
            if self._deadline is not None:
                timeout = max(0.0, self._deadline - time.monotonic()) + DEADLINE_SLACK_S
            if self._pending.acquire(timeout=timeout):
                self._pending.release()
        return self._outcome or (None, _error(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded"))

    def _cancel(self) -> None:
        if self._call is not None:
            self._call.cancel()

    def _on_done(self, call: Any) -> None:
        self._call = None
        self._finish(call.response, call.failure)

    def _finish(self, response: Any, error: Exception | None) -> None:
        self._outcome = (response, error)
        self._pending.release()
        self._run_callbacks()

    def _run_callbacks(self) -> None:
        # Both threads may get here. `pop` is atomic, so each callback runs once.
        while self._callbacks:
            try:
                callback = self._callbacks.pop()
            except IndexError:
                return
            self._channel.thread.run_callback(callback, self)


class ResponseStream:
    """A bidirectional call. Iterate over it to get the responses. A separate thread sends the requests."""

    def __init__(
        self, channel: BlockingChannel, method: Any, requests: Iterator[Any], **options: Any
    ) -> None:
        async def start() -> Any:
            return method(**options)

        self._channel = channel
        self._call = channel.thread.submit(start())
        threading.Thread(target=self._send_all, args=(requests,), name="kvwire requests", daemon=True).start()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        response = self._run(lambda call: call.read())
        if response is grpc.aio.EOF:
            raise StopIteration
        return response

    def cancel(self) -> None:
        """Cancel the call unless it has ended."""
        with contextlib.suppress(ValueError):
            self._channel.thread.submit(self._cancel())

    async def _cancel(self) -> None:
        (await asyncio.wrap_future(self._call)).cancel()

    def _send_all(self, requests: Iterator[Any]) -> None:
        # If the call has ended, its reader gets the reason.
        with contextlib.suppress(
            grpc.RpcError, asyncio.InvalidStateError, concurrent.futures.InvalidStateError
        ):
            for request in requests:
                self._run(lambda call, request=request: call.write(request))  # type: ignore[misc]
            self._run(lambda call: call.done_writing())

    def _run(self, step: Callable[[Any], Coroutine[Any, Any, Any]]) -> Any:
        try:
            return self._channel.thread.submit(step(self._call.result())).result()
        except (ValueError, concurrent.futures.CancelledError, asyncio.CancelledError):
            details = "the call was cancelled, or its channel was closed"
            raise _error(grpc.StatusCode.CANCELLED, details) from None
