"""A blocking channel for threaded code.

It implements the part of `grpc.Channel` that generated stubs need for unary and bidirectional calls. An
asyncio `Channel` on a background thread opens the connections, and runs the streams and the futures. A thread
that waits for a unary call makes the call itself if `kvwire.client.direct` has an idle connection.

Invariants:
- A caller's thread never touches a connection that carries other calls, so an exception from a signal handler
  affects only the interrupted call.
- A caller waits at most `DEADLINE_SLACK_S` past its deadline, whatever the channel's thread does.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import math
import select
import threading
import time
import weakref
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from typing import Any, Self

import grpc
import grpc.aio

from kvwire.client.call import NO_RESPONSE, decoding_failed, rpc_error
from kvwire.client.channel import Channel, Target
from kvwire.client.direct import IDLE_CHECK_S, DirectCall, DirectConnection, DirectPool
from kvwire.client.loop_thread import LoopThread, Stopped, is_gevent_active
from kvwire.client.stream import Status
from kvwire.core.codes import OK, UNIMPLEMENTED
from kvwire.core.compression import IDENTITY

DEADLINE_SLACK_S = 1.0


def _error(code: grpc.StatusCode, details: str) -> grpc.RpcError:
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), details)


class _Shared:
    """The state that the callers share with the channel's thread.

    It does not refer to the `BlockingChannel`, so the thread does not keep that from being garbage collected.
    """

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.pool = DirectPool(self._on_ended)
        channel.on_connection_lost = self.pool.close_idle
        # Under gevent the channel's thread is a greenlet, so a direct call would save no switch of threads.
        self._allows_direct = (
            hasattr(select, "poll") and not is_gevent_active() and channel.default_encoding == IDENTITY
        )
        self._timer: asyncio.TimerHandle | None = None
        self.thread = LoopThread(on_stop=self._close)

    def maybe_hand_over(self) -> None:
        """Move the loop's connection to the pool if it is unused and the pool needs one. Runs on the loop."""
        if self._allows_direct and self.pool.wants_connection() and (detached := self.channel.detach()):
            self.pool.add(DirectConnection(detached, self.channel.options))
            if self._timer is None:
                self._timer = self.channel.loop.call_later(IDLE_CHECK_S, self._check_idle)

    def _check_idle(self) -> None:
        self._timer = (
            self.channel.loop.call_later(IDLE_CHECK_S, self._check_idle) if self.pool.count() else None
        )
        self.pool.check_idle()

    def _on_ended(self, direct: DirectConnection) -> None:
        with contextlib.suppress(Stopped):
            self.thread.call_soon(
                self.channel.on_detached_ended, direct.connection, direct.keepalive_interval
            )

    async def _close(self) -> None:
        self.pool.close()
        await self.channel.close()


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
        self.shared = _Shared(channel)
        self.thread = self.shared.thread
        weakref.finalize(self, self.thread.stop).atexit = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def get_state(self) -> grpc.ChannelConnectivity:
        """Return the state of the connection that futures and streams use."""
        return self._channel.get_state()

    def unary_unary(self, method: str, **codecs: Any) -> UnaryMethod:
        """Return a callable for a method with one request and one response."""
        return UnaryMethod(self, self._channel.unary_unary(method, **codecs))

    def stream_stream(self, method: str, **codecs: Any) -> Callable[..., ResponseStream]:
        """Return a callable that takes an iterator of requests and returns an iterator of responses."""
        return partial(ResponseStream, self, self._channel.stream_stream(method, **codecs))

    def close(self) -> None:
        """Cancel the calls in flight, close the connections and end the channel's thread."""
        self.thread.stop()
        self.thread.join(DEADLINE_SLACK_S)


grpc.Channel.register(BlockingChannel)


class UnaryMethod:
    """Makes unary calls, like `grpc.UnaryUnaryMultiCallable`."""

    def __init__(self, channel: BlockingChannel, method: Target) -> None:
        self._channel = channel
        self._shared = channel.shared
        self._method = method
        self._size_max = channel.shared.channel.options.send_size_max or math.inf

    def __call__(
        self, request: Any, timeout: float | None = None, metadata: Any = None, **options: Any
    ) -> Any:
        """Make a call and return its response. `timeout` is in seconds."""
        shared = self._shared
        deadline = None if timeout is None else time.monotonic() + timeout
        if shared.pool.has_idle and not options and shared.thread.is_serving():
            data = self._method.serialized(request)
            metadata = metadata and tuple(metadata)  # The fallback below would find an iterator exhausted.
            call = DirectCall(math.inf if deadline is None else deadline)
            if (
                len(data) <= self._size_max
                and shared.pool.run(call, self._method.headers(timeout, metadata), data)
                and not call.is_unprocessed
            ):
                return self._response_of(call)
        future = CallFuture(self._channel, deadline, hands_over=True)
        try:
            shared.thread.call_soon(future.start, self._method, request, {"metadata": metadata, **options})
            return future.result()
        finally:
            future.cancel()

    def future(self, request: Any, timeout: float | None = None, **options: Any) -> CallFuture:
        """Start a call without waiting for it. `timeout` is in seconds."""
        future = CallFuture(self._channel, None if timeout is None else time.monotonic() + timeout)
        self._channel.thread.call_soon(future.start, self._method, request, options)
        return future

    def _response_of(self, call: DirectCall) -> Any:
        """Return the response of a direct call that has ended, or raise its error."""
        status = call.status
        stream = call.stream
        assert status is not None
        assert stream is not None
        call.stream = None  # The stream refers to the call, which would be a reference cycle.
        if status.code != OK:
            raise rpc_error(status, call.initial)
        if call.response is None:
            raise rpc_error(Status(UNIMPLEMENTED, NO_RESPONSE, status.trailers), call.initial)
        try:
            return self._method.deserialized(stream.decompress(*call.response))
        except Exception:
            # Only a second attempt shows whether the response or a signal handler has caused the exception.
            try:
                self._method.deserialized(stream.decompress(*call.response))
            except Exception as error:
                raise rpc_error(decoding_failed(error), call.initial) from None
            raise


class CallFuture:
    """The outcome of a unary call, like `grpc.Future`.

    Its callbacks run on the channel's thread and must not block. With `hands_over`, the connection moves to
    the pool of direct connections after a successful call.
    """

    __slots__ = ("_call", "_callbacks", "_channel", "_deadline", "_hands_over", "_outcome", "_pending")

    def __init__(self, channel: BlockingChannel, deadline: float | None, hands_over: bool = False) -> None:
        self._channel = channel
        self._hands_over = hands_over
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
            with contextlib.suppress(Stopped):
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
        if self._hands_over and call.failure is None:
            # The connection is still parsing the response, so it cannot move yet.
            asyncio.get_running_loop().call_soon(self._hand_over, call.response)
        else:
            self._finish(call.response, call.failure)

    def _hand_over(self, response: Any) -> None:
        """Wake the caller only after the move, or its next call would open a second connection."""
        try:
            self._channel.shared.maybe_hand_over()
        finally:
            self._finish(response, None)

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
        with contextlib.suppress(Stopped):
            self._channel.thread.submit(self._cancel())

    async def _cancel(self) -> None:
        (await asyncio.wrap_future(self._call)).cancel()

    def _send_all(self, requests: Iterator[Any]) -> None:
        # If the call has not started or has ended, its reader gets the reason.
        if self._call.exception() is not None:
            return
        with contextlib.suppress(
            grpc.RpcError, asyncio.InvalidStateError, concurrent.futures.InvalidStateError
        ):
            for request in requests:
                self._run(lambda call, request=request: call.write(request))  # type: ignore[misc]
            self._run(lambda call: call.done_writing())

    def _run(self, step: Callable[[Any], Coroutine[Any, Any, Any]]) -> Any:
        try:
            return self._channel.thread.submit(step(self._call.result())).result()
        except Stopped, concurrent.futures.CancelledError, asyncio.CancelledError:
            details = "the call was cancelled, or its channel was closed"
            raise _error(grpc.StatusCode.CANCELLED, details) from None
