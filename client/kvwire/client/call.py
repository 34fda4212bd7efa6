"""The client side of the four kinds of gRPC call, with the interfaces of `grpc.aio`.

A call starts when it is created and needs no task: its frames are written with the connection's next flush.
It ends exactly once, with a `Status`, and later events are ignored. A call that the server did not process is
sent once more (transparent retry).
"""

from __future__ import annotations

import asyncio
import logging
import weakref
from collections.abc import AsyncIterable, AsyncIterator, Callable, Generator
from typing import TYPE_CHECKING, Any

import grpc
import grpc.aio

from kvwire.client.stream import (
    CANCELLED_LOCALLY,
    DEADLINE_PASSED,
    ClientStream,
    Status,
    WeakCallStream,
    rejection_status,
)
from kvwire.core import compression, frames, limits
from kvwire.core.codes import CANCELLED, INTERNAL, OK, RESOURCE_EXHAUSTED, UNIMPLEMENTED
from kvwire.core.headers import ResponseHeaders
from kvwire.core.message_queue import MessageQueue
from kvwire.core.stream import MessageRejected

if TYPE_CHECKING:
    from kvwire.client.channel import Channel, Target
    from kvwire.client.connection import ClientConnection

logger = logging.getLogger(__name__)

CODES = {code.value[0]: code for code in grpc.StatusCode}
GARBAGE_COLLECTED = Status(CANCELLED, "Cancelled upon garbage collection!")
EXPIRED_UNSENT = Status(DEADLINE_PASSED.code, DEADLINE_PASSED.details)
"""The status of a call that timed out without a stream. Only `debug_error_string` shows the difference."""
FINISHED = "RPC already finished."
NO_RESPONSE = "the server sent no response"
HALF_CLOSED = 'RPC is half closed after calling "done_writing".'
MIXED_STYLES = "The iterator and read/write APIs may not be mixed on a single RPC."
RETRIES_MAX = 1
"""The number of transparent retries for a call that the server did not process."""


def metadata_of(head: ResponseHeaders | None) -> grpc.aio.Metadata:
    """Return the application metadata of a header list, which is empty for None."""
    if head is None:
        return grpc.aio.Metadata()
    return grpc.aio.Metadata(*((pair.key, pair.value) for pair in head.metadata))


class Call(grpc.aio.Call):
    """The base of all call types. It handles the deadline, the status, cancellation and metadata."""

    cancels_on_gc = False
    """True if the call is cancelled when it is garbage collected, so a reader can abandon a stream."""

    def __init__(
        self,
        channel: Channel,
        target: Target,
        block: bytes,
        timeout: float | None,
        wait_for_ready: bool,
        encoding: bytes,
    ) -> None:
        self._channel = channel
        self._target = target
        self._block = block
        self._encoding = encoding
        self.wait_for_ready = wait_for_ready
        self._loop = channel.loop
        self._stream: ClientStream | None = None
        self._status: Status | None = None
        self._initial: ResponseHeaders | None = None
        self._callbacks: list[Callable[[Any], None]] | None = None
        self._waiters: list[asyncio.Future[None]] | None = None
        self._attempts = 0
        self._deadline: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        if timeout is not None:
            self._deadline = self._loop.time() + timeout
            reference: Any = weakref.ref(self) if self.cancels_on_gc else self
            self._timer = self._loop.call_later(max(0.0, timeout), _expire, reference)

    # ---- events --------------------------------------------------------------------------------------------

    def begin(self, connection: ClientConnection) -> None:
        """Open the call's stream on a connection that is below its stream limit."""
        raise NotImplementedError

    def on_initial(self, head: ResponseHeaders) -> None:
        """Store the initial metadata and wake the tasks that wait for it."""
        self._initial = head
        if self._waiters is not None:
            self._wake()

    def on_message(self, compressed: int, message: bytes) -> None:
        """Handle a response message."""
        raise NotImplementedError

    def on_status(self, status: Status) -> None:
        """Handle the final status of the current attempt."""
        raise NotImplementedError

    def on_writable(self) -> None:
        """Wake the writers, because the send queue has drained."""
        self._wake()

    def on_deadline(self) -> None:
        """End the call, because its deadline has passed."""
        self.end(EXPIRED_UNSENT if self._stream is None else DEADLINE_PASSED)

    def on_unprocessed(self, status: Status) -> None:
        """Retry a call that the server did not process, or end it with `status` if it cannot be retried."""
        if self._status is not None:
            return
        self._stream = None
        self._attempts += 1
        if self._attempts > RETRIES_MAX or not self._is_repeatable:
            self.end(status)
        else:
            self._channel.start(self)

    @property
    def _is_repeatable(self) -> bool:
        return True

    def end(self, status: Status) -> None:
        """End the call with `status`, unless it has ended already. An open stream is reset."""
        if self._status is not None:
            return
        self._status = status
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        stream = self._stream
        self._stream = None
        if stream is None:
            self._channel.withdraw(self)
        elif not stream.is_closed:
            stream.reset(frames.CANCEL)
        self._on_end()
        if self._waiters is not None:
            self._wake()
        if self._callbacks is not None:
            callbacks = self._callbacks
            self._callbacks = None
            for callback in callbacks:
                try:
                    callback(self)
                except Exception:
                    logger.exception("a done callback of a call to %s failed", self._target.path)

    def _on_end(self) -> None:
        """Release a subclass's resources when the call ends."""

    def _wake(self) -> None:
        if self._waiters is not None:
            waiters = self._waiters
            self._waiters = None
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)

    async def _event(self) -> None:
        """Wait for the next change in the call's state."""
        waiter = self._loop.create_future()
        if self._waiters is None:
            self._waiters = []
        self._waiters.append(waiter)
        try:
            await waiter
        finally:
            if self._waiters is not None and waiter in self._waiters:
                self._waiters.remove(waiter)

    def _open(self, connection: ClientConnection) -> ClientStream:
        kind = WeakCallStream if self.cancels_on_gc else ClientStream
        stream = self._stream = kind(connection, self, self._channel.options.receive_size_max)
        return stream

    # ---- grpc.aio.Call -------------------------------------------------------------------------------------

    def cancelled(self) -> bool:
        """Return True if the call ended with CANCELLED."""
        return self._status is not None and self._status.code == CANCELLED

    def done(self) -> bool:
        """Return True if the call has ended."""
        return self._status is not None

    def time_remaining(self) -> float | None:
        """Return the seconds until the deadline, or None if there is no deadline."""
        return None if self._deadline is None else max(0.0, self._deadline - self._loop.time())

    def cancel(self) -> bool:
        """Cancel the call on both sides. Return False if it had already ended."""
        if self._status is not None:
            return False
        self.end(CANCELLED_LOCALLY)
        return True

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        """Run `callback(call)` when the call ends, or now if it has ended."""
        if self._status is not None:
            callback(self)
            return
        if self._callbacks is None:
            self._callbacks = []
        self._callbacks.append(callback)

    async def initial_metadata(self) -> grpc.aio.Metadata:
        """Wait for the server's initial metadata and return it."""
        while self._initial is None and self._status is None:
            await self._event()
        return metadata_of(self._initial)

    async def _ended(self) -> Status:
        if self._status is not None:
            await asyncio.sleep(0)  # Yield, so that a caller that polls in a loop cannot starve other tasks.
        while self._status is None:
            await self._event()
        return self._status

    async def trailing_metadata(self) -> grpc.aio.Metadata:
        """Wait for the call to end and return its trailing metadata."""
        return metadata_of((await self._ended()).trailers)

    async def code(self) -> grpc.StatusCode:
        """Wait for the call to end and return its status code."""
        return CODES[(await self._ended()).code]

    async def details(self) -> str:
        """Wait for the call to end and return its status details."""
        return (await self._ended()).details

    async def debug_error_string(self) -> str:
        """Wait for the call to end and return its code and details as text, or "" if it succeeded."""
        status = await self._ended()
        return _describe(status) if status.code else ""

    async def wait_for_connection(self) -> None:
        """Wait until the call has a stream on a connection. Raises AioRpcError if the call has failed."""
        while self._stream is None and self._status is None:
            await self._event()
        if self._status is not None:
            self._raise_for_status(self._status)

    @property
    def failure(self) -> grpc.aio.AioRpcError | None:
        """The error of a failed call, or None if the call is in flight or has succeeded."""
        return None if self._status is None or self._status.code == OK else self._error(self._status)

    def _raise_for_status(self, status: Status) -> None:
        if status is CANCELLED_LOCALLY:
            raise asyncio.CancelledError
        if status.code != OK:
            raise self._error(status)

    def _error(self, status: Status) -> grpc.aio.AioRpcError:
        return rpc_error(status, self._initial)

    def __repr__(self) -> str:
        state = "in flight" if self._status is None else f"ended with {_describe(self._status)}"
        return f"<{type(self).__name__} to {self._target.path}, {state}>"


def rpc_error(status: Status, initial: ResponseHeaders | None = None) -> grpc.aio.AioRpcError:
    """Return the exception for a call that has failed with `status`, after the response headers `initial`."""
    trailing = metadata_of(status.trailers)
    return grpc.aio.AioRpcError(
        CODES[status.code], metadata_of(initial), trailing, status.details, _describe(status)
    )


def _describe(status: Status) -> str:
    prefix = "not sent: " if status is EXPIRED_UNSENT else ""
    return f"{prefix}{CODES[status.code].name}: {status.details}"


def _expire(reference: Call | weakref.ref[Call]) -> None:
    call = reference() if isinstance(reference, weakref.ref) else reference
    if call is not None:
        call.on_deadline()


def _too_large(size: int, size_max: int) -> Status:
    return Status(RESOURCE_EXHAUSTED, f"CLIENT: Sent message larger than max ({size} vs. {size_max})")


def decoding_failed(error: Exception) -> Status:
    """Return the status for a response that could not be decompressed or deserialized."""
    if isinstance(error, MessageRejected):
        return rejection_status(error)
    return Status(INTERNAL, f"Failed to deserialize response: {error}")


class _OneRequest(Call):
    """A call with a single request, which is sent together with the headers."""

    _message: bytes = b""
    _compressed = 0

    def __init__(self, request: Any, *shared: Any) -> None:
        """Serialize and compress the request. Errors of the serializer propagate."""
        super().__init__(*shared)
        data = self._target.serialized(request)
        size_max = self._channel.options.send_size_max
        if size_max is not None and len(data) > size_max:
            self.end(_too_large(len(data), size_max))
        elif self._encoding == compression.IDENTITY:
            self._message = data
        else:
            self._message = compression.compress(data, self._encoding)
            self._compressed = 1

    def begin(self, connection: ClientConnection) -> None:
        """Open the stream and send the headers and the request."""
        self._open(connection).send_request(self._block, self._message, self._compressed)
        if self._waiters is not None:
            self._wake()


class _ManyRequests(Call):
    """A call with a stream of requests, which come from `write` or from an iterator."""

    _poller: asyncio.Task[None] | None = None
    _is_done_writing = False

    def __init__(self, requests: Any, *shared: Any) -> None:
        super().__init__(*shared)
        self._retry_buffer: list[tuple[bytes, int]] | None = []
        self._retry_buffer_size = 0
        self._uses_write = requests is None
        if requests is not None:
            self._poller = self._loop.create_task(self._consume(requests))

    @property
    def _is_repeatable(self) -> bool:
        return self._retry_buffer is not None

    def begin(self, connection: ClientConnection) -> None:
        """Open the stream, and send the headers and the requests in the retry buffer."""
        stream = self._open(connection)
        connection.put(connection.header_frames(stream.id, self._block, 0))
        for message, compressed in self._retry_buffer or ():
            stream.send(message, compressed)
        if self._is_done_writing:
            stream.end(b"")
        self._wake()

    def on_initial(self, head: ResponseHeaders) -> None:
        """Drop the retry buffer, because the server has started to process the call."""
        self._retry_buffer = None
        super().on_initial(head)

    def _buffer_for_retry(self, message: bytes, compressed: int) -> None:
        self._retry_buffer_size += len(message) + limits.MESSAGE_OVERHEAD_BYTES
        # Without a stream nothing has been sent yet, so the buffer holds the only copy.
        if self._retry_buffer_size > limits.RETRY_BUFFER_BYTES_MAX and self._stream is not None:
            self._retry_buffer = None
        if self._retry_buffer is not None:
            self._retry_buffer.append((message, compressed))

    def _on_end(self) -> None:
        super()._on_end()
        if self._poller is not None and self._poller is not asyncio.current_task():
            self._poller.cancel()

    async def _consume(self, requests: Any) -> None:
        try:
            if isinstance(requests, AsyncIterable):
                async for request in requests:
                    await self._write(request)
            else:
                for request in requests:
                    await self._write(request)
            await self._finish_writing()
        except grpc.aio.AioRpcError, asyncio.InvalidStateError:
            return  # The call has ended, and its reader gets the status.
        except asyncio.CancelledError:
            self.cancel()
            raise
        except Exception:
            logger.exception(
                "cancelling the call to %s because its request iterator failed", self._target.path
            )
            self.cancel()

    async def _opened(self) -> ClientStream:
        """Wait for the call's stream. Raises AioRpcError or InvalidStateError if the call ends first."""
        while self._stream is None:
            if self._status is not None:
                self._raise_for_status(self._status)
                raise asyncio.InvalidStateError(FINISHED)
            await self._event()
        return self._stream

    async def _write(self, request: Any) -> None:
        if self._status is not None:
            raise asyncio.InvalidStateError(FINISHED)
        if self._is_done_writing:
            raise asyncio.InvalidStateError(HALF_CLOSED)
        data = self._target.serialized(request)
        size_max = self._channel.options.send_size_max
        try:
            stream = await self._opened()
            if size_max is not None and len(data) > size_max:
                self.end(_too_large(len(data), size_max))
                await self._opened()
            if stream.is_closed and self._status is None:
                # The server has ended the call, but the reader has not reached the status yet.
                raise asyncio.InvalidStateError(FINISHED)
            if stream.local_ended:
                raise asyncio.InvalidStateError(HALF_CLOSED)
            is_plain = self._encoding == compression.IDENTITY
            message, compressed = (data, 0) if is_plain else (compression.compress(data, self._encoding), 1)
            self._buffer_for_retry(message, compressed)
            is_sent = stream.send(message, compressed)
            while not is_sent and stream.is_blocked and self._status is None:
                await self._event()
            if not is_sent and stream.is_closed and self._stream is stream and self._status is None:
                raise asyncio.InvalidStateError(FINISHED)  # The server ended the call during the wait.
        except asyncio.CancelledError:
            self.cancel()
            raise

    async def _finish_writing(self) -> None:
        if self._status is not None or self._is_done_writing:
            return
        self._is_done_writing = True
        try:
            stream = await self._opened()
        except asyncio.CancelledError:
            self.cancel()
            raise
        if not stream.local_ended:
            stream.end(b"")

    def post(self, request: Any) -> None:
        """Send a request without waiting for a connection or for flow control.

        There is no backpressure, so the caller must limit the requests in flight.
        """
        data = self._target.serialized(request)
        stream = self._stream
        if self._status is None:
            if self._retry_buffer is not None:
                self._buffer_for_retry(data, 0)
            if stream is not None:
                stream.send(data)

    async def write(self, request: Any) -> None:
        """Send a request, and wait while flow control or backpressure blocks it.

        Args:
            request: The request message.

        Raises:
            asyncio.InvalidStateError: The call has ended, or `done_writing` was called.
            grpc.aio.AioRpcError: The call failed before the request could be sent.
            grpc.aio.UsageError: The call takes its requests from an iterator.
        """
        if not self._uses_write:
            raise grpc.aio.UsageError(MIXED_STYLES)
        await self._write(request)

    async def done_writing(self) -> None:
        """End the request stream. Calling this again has no effect."""
        if not self._uses_write:
            raise grpc.aio.UsageError(MIXED_STYLES)
        await self._finish_writing()


class _OneResponse(Call):
    """A call that is awaited for its single response."""

    _raw_response: tuple[int, bytes] | None = None
    _response: Any = None

    def __init__(self, *shared: Any) -> None:
        super().__init__(*shared)
        self._future: asyncio.Future[None] = self._loop.create_future()

    def on_message(self, compressed: int, message: bytes) -> None:
        """Store the response. A second one fails the call."""
        if self._raw_response is not None:
            self.end(Status(UNIMPLEMENTED, "the server sent more than one response"))
        self._raw_response = (compressed, message)

    def on_status(self, status: Status) -> None:
        """End the call, and deserialize the response if the status is OK."""
        if status.code == OK:
            if self._raw_response is None:
                status = Status(UNIMPLEMENTED, NO_RESPONSE, status.trailers)
            else:
                stream = self._stream
                (compressed, message) = self._raw_response
                try:
                    if compressed and stream is not None:
                        message = stream.decompress(compressed, message)
                    self._response = self._target.deserialized(message)
                except Exception as error:
                    status = decoding_failed(error)
        self.end(status)

    def _on_end(self) -> None:
        if not self._future.done():
            self._future.set_result(None)

    @property
    def response(self) -> Any:
        """The response of a successful call, otherwise None."""
        return self._response

    def __await__(self) -> Generator[Any, None, Any]:
        """Wait for the response. Raises AioRpcError, or CancelledError after a local cancellation."""
        status = self._status
        if status is None:
            try:
                yield from self._future
            except asyncio.CancelledError:
                self.cancel()
                raise
            status = self._status
            assert status is not None
        else:
            yield  # Yield, so that a caller that retries in a loop cannot starve other tasks.
        if status.code == OK:
            return self._response
        self._raise_for_status(status)


class _ManyResponses(Call):
    """A call with a stream of responses, which are consumed with `read` or by iteration."""

    cancels_on_gc = True
    _queue: MessageQueue | None = None
    _deferred_status: Status | None = None
    """The server's status, deferred until the queued responses have been read."""
    _iterator: AsyncIterator[Any] | None = None
    _uses_read = False
    _listener: Callable[[Any], None] | None = None

    def listen(self, listener: Callable[[Any], None]) -> None:
        """Pass each further response to `listener` as it arrives, instead of queueing it.

        Use `add_done_callback` to learn when the call ends.
        """
        self._listener = listener

    def __del__(self) -> None:
        if getattr(self, "_status", self) is not None or self._loop.is_closed():
            return
        try:
            is_on_loop = asyncio.get_running_loop() is self._loop
        except RuntimeError:
            is_on_loop = False
        if is_on_loop:
            self.end(GARBAGE_COLLECTED)
        elif self._stream is not None:
            self._loop.call_soon_threadsafe(self._stream.reset, frames.CANCEL)

    def _open(self, connection: ClientConnection) -> ClientStream:
        stream = super()._open(connection)
        self._queue = MessageQueue(stream)
        return stream

    def on_message(self, compressed: int, message: bytes) -> None:
        """Pass a response to the listener, or queue it if there is none."""
        stream = self._stream
        if self._listener is None or stream is None:
            assert self._queue is not None
            self._queue.put(compressed, message)
            return
        try:
            response = self._deserialized(stream, compressed, message)
        except grpc.aio.AioRpcError:
            return  # The call has already ended with this error.
        self._listener(response)
        stream.replenish()

    def on_status(self, status: Status) -> None:
        """End the call, or defer that until the queued responses have been read."""
        if self._queue is not None and not self._queue.is_empty:
            self._deferred_status = status
            self._queue.end()
            self._wake()  # Blocked writers must learn that the stream is closed.
        else:
            self.end(status)

    def on_unprocessed(self, status: Status) -> None:
        """End this attempt's queue before the retry, so that a waiting reader moves to the next one."""
        if self._queue is not None:
            self._queue.end()
            self._queue = None
        super().on_unprocessed(status)

    def _on_end(self) -> None:
        self._listener = None  # Its owner usually refers to the call, which would be a reference cycle.
        if self._queue is not None:
            self._queue.clear()

    async def _read(self) -> Any:
        try:
            while self._status is None:
                queue = self._queue
                stream = self._stream
                if queue is None:
                    await self._event()
                    continue
                received = await queue.get()
                if self._deferred_status is not None and queue.is_empty:
                    self.end(self._deferred_status)
                if received is not None and stream is not None:
                    return self._deserialized(stream, *received)
        except asyncio.CancelledError:
            self.cancel()
            raise
        return grpc.aio.EOF

    def _deserialized(self, stream: ClientStream, compressed: int, message: bytes) -> Any:
        try:
            return self._target.deserialized(stream.decompress(compressed, message))
        except Exception as error:
            status = decoding_failed(error)
            self.end(status)
            raise self._error(status) from error

    async def read(self) -> Any:
        """Return the next response, or `grpc.aio.EOF` at the end. Raises AioRpcError if the call fails."""
        if self._status is not None:
            await asyncio.sleep(0)
            self._raise_for_status(self._status)
            return grpc.aio.EOF
        if self._iterator is not None:
            raise grpc.aio.UsageError(MIXED_STYLES)
        self._uses_read = True
        response = await self._read()
        if response is grpc.aio.EOF and self._status is not None:
            self._raise_for_status(self._status)
        return response

    def __aiter__(self) -> AsyncIterator[Any]:
        """Iterate over the responses. The iterator raises AioRpcError if the call fails."""
        if self._uses_read:
            raise grpc.aio.UsageError(MIXED_STYLES)
        if self._iterator is None:
            self._iterator = self._responses()
        return self._iterator

    async def _responses(self) -> AsyncIterator[Any]:
        while (response := await self._read()) is not grpc.aio.EOF:
            yield response
        if self._status is not None:
            self._raise_for_status(self._status)


class UnaryUnaryCall(_OneRequest, _OneResponse, grpc.aio.UnaryUnaryCall[Any, Any]):
    """A call with one request and one response."""


class UnaryStreamCall(_OneRequest, _ManyResponses, grpc.aio.UnaryStreamCall[Any, Any]):
    """A call with one request and a stream of responses."""


class StreamUnaryCall(_ManyRequests, _OneResponse, grpc.aio.StreamUnaryCall[Any, Any]):
    """A call with a stream of requests and one response."""


class StreamStreamCall(_ManyRequests, _ManyResponses, grpc.aio.StreamStreamCall[Any, Any]):
    """A call with a stream of requests and a stream of responses."""
