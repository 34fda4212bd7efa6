"""The server side of a gRPC call, from the request headers to the trailers.

A call is served by an inline handler or by a handler task. It ends with the first of these events: a
response, a handler error, the deadline, a reset, or the loss of the connection. Later events are ignored.

Invariants:
- A call ends exactly once. `done` is set before the trailers are sent, and no message follows them.
- The handler task is cancelled when the client goes away, even if it has not started yet.
- No request message is delivered after the call has been rejected.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from kvwire.core import compression, frames, limits
from kvwire.core.codes import (
    DEADLINE_EXCEEDED,
    INTERNAL,
    OK,
    RESOURCE_EXHAUSTED,
    UNAVAILABLE,
    UNIMPLEMENTED,
    UNKNOWN,
)
from kvwire.core.frames import END_STREAM
from kvwire.core.headers import RequestHeaders
from kvwire.core.hpack import HeadersTooLarge, encode
from kvwire.core.message_queue import MessageQueue
from kvwire.core.stream import PREFIX_SIZE, MessageRejected, Stream
from kvwire.server import handler
from kvwire.server.dispatcher import Dispatcher
from kvwire.server.request_validation import LIMIT_EXCEEDED, Rejection, validate_request
from kvwire.server.responses import RESPONSE, Shedding, rejection_details, trailers, unary_response_frames
from kvwire.server.servicer_context import ServicerContext

if TYPE_CHECKING:
    from kvwire.server.connection import ServerConnection
    from kvwire.server.server import Server

logger = logging.getLogger(__name__)

SMALL_REQUEST_BYTES: Final = 4 * limits.KIB
"""Requests up to this size are covered by `CALL_OVERHEAD_BYTES` and are not charged separately."""


class ServerCall(Stream["ServerConnection"]):
    """A server-side stream together with the state of its call and its handler task."""

    __slots__ = (
        "_dispatcher",
        "_is_settled",
        "_timer",
        "callbacks",
        "deadline",
        "decompressed_size",
        "done",
        "drained",
        "encoding",
        "head",
        "headers_sent",
        "initial_metadata",
        "is_admitted",
        "is_cancelled",
        "message",
        "method",
        "protocol",
        "request_queue",
        "server",
        "skip_next_compression",
        "task",
        "writes_since_yield",
    )

    def __init__(
        self,
        server: Server,
        dispatcher: Dispatcher,
        protocol: Any,
        connection: ServerConnection,
        stream_id: int,
    ) -> None:
        super().__init__(connection, stream_id, server.options.receive_size_max)
        self.server = server
        self._dispatcher = dispatcher
        self.protocol = protocol
        self.skip_next_compression = False
        self.writes_since_yield = self.decompressed_size = 0
        self.done = self.is_cancelled = self.headers_sent = self._is_settled = False
        self.is_admitted = False
        """True once the server's `request_filter` has let the request arrive."""
        self.request_queue: MessageQueue | None = None
        self.message: tuple[int, bytes] | None = None
        self.task: asyncio.Task[None] | None = None
        self.callbacks: list[Callable[[Any], None]] | None = None
        self.deadline: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.drained: asyncio.Future[None] | None = None
        self.initial_metadata = b""
        self.encoding = compression.IDENTITY
        dispatcher.open()

    # ---- stream events -------------------------------------------------------------------------------------

    def on_request(self, head: RequestHeaders, ended: bool) -> None:
        """Validate the request headers, start the deadline and look up the method."""
        self.head = head
        self.remote_ended = ended
        self.charge(limits.CALL_OVERHEAD_BYTES + 3 * head.size)
        server = self.server
        if self.done:
            return
        if not head.is_validated:
            head.rejection = validate_request(head)
            head.is_validated = True
        rejection = head.rejection or (LIMIT_EXCEEDED if self._dispatcher.is_full else None)
        if rejection is not None:
            if rejection is LIMIT_EXCEEDED:
                server.on_limit("calls")
            self._reject(rejection)
            return
        if server.header_filter is not None and not server.header_filter(self):
            return
        if head.timeout is not None:
            now = server.loop.time()
            self.deadline = now + head.timeout
            if not self.connection.sweeps_within(head.timeout, now, server.loop):
                self.start_deadline_timer(now)
        if server.default_compression is not None:
            server.compress(self, server.default_compression)
        try:
            method = self._dispatcher.find(head)
        except Exception as error:
            logger.exception("a generic handler failed while looking up method %s", self.path)
            self.finish(UNKNOWN, f"Unexpected {type(error)}: {error}")
            return
        if method is None:
            self.request_queue = MessageQueue(self)
            if ended:
                self._reject_unknown_method()
            else:
                self._set_timer(
                    server.loop.call_later(limits.UNKNOWN_METHOD_SECONDS, self._reject_unknown_method)
                )
            return
        self.method = method
        if method.request_streaming and method.inline_handler is None:
            self.request_queue = MessageQueue(self)
            if ended:
                self.request_queue.end()
            self.serve()
        elif ended:
            self._on_end_without_message()

    def start_deadline_timer(self, now: float) -> None:
        """Start a dedicated timer for the deadline, unless there is one already."""
        if self.deadline is not None and self._timer is None and not self._is_settled:
            self._timer = self.server.loop.call_later(
                min(self.deadline - now, limits.TIMER_SECONDS_MAX), self._on_deadline
            )

    def _reject_unknown_method(self) -> None:
        self.finish(UNIMPLEMENTED, "Method not found!")

    def _reject(self, rejection: Rejection) -> None:
        if not rejection.http_status:
            self.initial_metadata = rejection.fields
            self.finish(rejection.code, rejection.details)
            return
        self.done = True  # A request that is not gRPC gets a plain HTTP status.
        self.connection.rate_limits.on_control()
        self.end(
            self.connection.header_frames(self.id, encode(b":status", rejection.http_status), END_STREAM)
        )

    def on_request_too_large(self, error: HeadersTooLarge, ended: bool) -> None:
        """Reject a call whose metadata exceeds the limit."""
        self.remote_ended = ended
        self.finish(RESOURCE_EXHAUSTED, str(error))

    def on_message(self, compressed: int, message: bytes) -> None:
        """Queue a request message, pass it to the inline handler, or store it until the request ends."""
        if self.done:
            return
        if self.request_queue is not None:
            self.request_queue.put(compressed, message)
        elif self.method.request_streaming:
            self._run_inline(compressed, message)
            self.replenish()
        elif self.message is not None:
            self.finish(UNIMPLEMENTED, "More than one request message.")
        else:
            self.message = (compressed, message)
            if len(message) > SMALL_REQUEST_BYTES:
                self.charge(len(message))  # The handler keeps the message until the call ends.

    def replenish(self) -> None:
        """Grant credit, unless the server's `request_filter` withholds it from an incomplete request."""
        partial = self._partial
        if self.missing and partial is not None and not self.is_admitted and not self.is_closed:
            request_filter = self.server.request_filter
            if (
                request_filter is not None
                and self.request_queue is None
                and not self.method.request_streaming
            ):
                self.is_admitted = not self.done and request_filter(self, partial.size + self.missing)
                if self.done:
                    self._discard_partial()
                if not self.is_admitted:
                    return
        super().replenish()

    def on_end(self) -> None:
        """Handle the end of the request, and dispatch a unary request to its handler."""
        if self.discards:
            self.close()
            return
        if self.done:
            return
        if self.request_queue is not None:
            self.request_queue.end()
            if self.task is None:
                self._reject_unknown_method()
        elif self.message is None:
            self._on_end_without_message()
        elif (
            self.method.inline_handler is None or self.message[0] or not self._run_inline(0, self.message[1])
        ):
            # The handler starts only now, because the request could have been malformed or had a second
            # message.
            self.serve()

    def _on_end_without_message(self) -> None:
        """Handle a request that ends with no message left to dispatch."""
        if self.method.request_streaming:
            self.finish(OK)
        else:
            self.finish(UNIMPLEMENTED, "Missing request message.")

    def _run_inline(self, compressed: int, message: bytes) -> bool:
        """Run the inline handler. Return False if the async handler must serve the call instead."""
        prompt = self.method.inline_handler
        assert prompt is not None
        if compressed:
            self.finish(UNIMPLEMENTED, f"{self.path} does not accept compressed messages")
            return True
        try:
            return prompt(self, message)
        except Exception as error:
            logger.exception("Unexpected exception in %s", self.path)
            self.finish(UNKNOWN, f"Unexpected {type(error)}: {error}")
            return True

    def on_rejected(self, error: MessageRejected) -> None:
        """End the call because a request message was rejected."""
        if error.code == RESOURCE_EXHAUSTED:
            self.server.on_limit("message_size")
        self._abandon(error.code, rejection_details(error))

    def on_reset(self, code: int | None, reason: str) -> None:
        """Cancel the call because the stream was reset or the connection was lost."""
        self.done = self.is_cancelled = True
        self.close()
        self._cancel()

    def on_writable(self) -> None:
        """Wake the tasks that wait for the send queue to drain."""
        drained = self.drained
        self.drained = None
        if drained is not None and not drained.done():
            drained.set_result(None)

    def on_local_end(self) -> None:
        """Close the stream after the trailers, or linger if the client has not ended its side.

        grpcio's client reports an error if RST_STREAM immediately follows the trailers.
        """
        if self.remote_ended:
            self.close()
            return
        self._settle()
        self.discards = True
        self._set_timer(self.server.loop.call_later(limits.LINGER_SECONDS_MAX, self._end_request))

    def _end_request(self) -> None:
        self._timer = None
        if not self.is_closed:
            self.connection.put(frames.rst_stream(self.id, frames.NO_ERROR))
            self.close()

    def close(self) -> None:
        """Close the stream and release the call's resources."""
        if self.is_closed:
            return
        super().close()
        self._settle()

    def _set_timer(self, timer: asyncio.TimerHandle | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = timer

    def _settle(self) -> None:
        """Release the call's resources, once. The stream may stay open a little longer."""
        if self._timer is not None:
            self._set_timer(None)
        if self._is_settled:
            return
        self._is_settled = True
        if self.request_queue is not None:
            self.request_queue.clear()
            self.request_queue = None  # The queue refers to the call, which would be a reference cycle.
        if self.drained is not None:
            self.on_writable()
        if self.task is None and self.callbacks is not None:
            self.run_done_callbacks()
        self._dispatcher.close()

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        """Register `callback(None)` to run when the call has ended and no response is queued."""
        if self.callbacks is None:
            self.callbacks = []
        self.callbacks.append(callback)

    def run_done_callbacks(self) -> None:
        """Run the done callbacks, and drop them because they may refer to the call."""
        callbacks = self.callbacks or []
        self.callbacks = None
        for callback in callbacks:
            try:
                callback(None)
            except Exception:
                logger.exception("a done callback of %s failed", self.path)

    def _on_deadline(self) -> None:
        self._timer = None
        self.is_cancelled = True
        self._abandon(DEADLINE_EXCEEDED, "Deadline Exceeded")
        if not self.is_closed and self._ending is not None:  # The trailers are stuck behind queued data.
            self.connection.put(frames.rst_stream(self.id, frames.CANCEL))
        self.close()
        # The client's deadline expires too, so it may send a reset.
        self.connection.rate_limits.expect_late(0)

    def discard_response(self) -> None:
        """Reset the stream to free its queued data.

        The client sees INTERNAL. RESOURCE_EXHAUSTED would suggest that the call has had no effect.
        """
        if not self.is_closed:
            self.connection.put(frames.rst_stream(self.id, frames.INTERNAL_ERROR))
            self.connection.rate_limits.expect_late(0)
            self.on_reset(frames.INTERNAL_ERROR, "the client does not read the response")

    def shut_down(self, details: str) -> None:
        """Cancel the call with UNAVAILABLE because the server's grace period has ended."""
        self.is_cancelled = True
        self._abandon(UNAVAILABLE, details)

    def _abandon(self, code: int, details: str) -> None:
        """End the call with a status and cancel its handler."""
        self.finish(code, details)
        self._cancel()

    def _cancel(self) -> None:
        if self.task is not None and not self.task.done():
            self.server.cancel_handler(self.task)

    # ---- the handler ---------------------------------------------------------------------------------------

    @property
    def path(self) -> str:
        """The full method name, such as "/package.Service/Method"."""
        return self.head.path.decode("latin-1")

    def serve(self) -> None:
        """Start the async handler. An inline handler may call this for a call that it cannot complete."""
        if not self.done:
            self.task = self.server.loop.create_task(handler.run(self))

    def serialized(self, response: Any) -> bytes:
        """Serialize a response. None becomes an empty message.

        Raises `MessageRejected` if it is too large, TypeError if it is not bytes, and any error of the
        serializer.
        """
        serialize = self.method.serialize
        data = serialize(response) if serialize is not None and response is not None else response
        if data is None:
            return b""
        if not isinstance(data, bytes):
            raise TypeError(f"the response of {self.path} must serialize to bytes, not {type(data).__name__}")
        size_max = self.server.options.send_size_max
        if size_max is not None and len(data) > size_max:
            raise MessageRejected(
                RESOURCE_EXHAUSTED, f"SERVER: Sent message larger than max ({len(data)} vs. {size_max})"
            )
        return data

    # ---- the response --------------------------------------------------------------------------------------

    def finish_unary(self, response: Any, context: ServicerContext) -> None:
        """Finish a call with its single response and the status that the handler set on `context`."""
        if context.failed:
            self.finish_with(context)
            return
        data = self.serialized(response)
        if not context.trailing:
            self.respond(data)
            return
        self.send_headers()
        self.send_framed(data)
        self.finish_with(context)

    def respond(self, data: bytes) -> None:
        """Finish a call with one serialized response and status OK, in a single buffer if possible."""
        if self.done:
            return
        size = len(data) + PREFIX_SIZE
        connection = self.connection
        if (
            not self.headers_sent
            and not len(self.initial_metadata)
            and self.encoding == compression.IDENTITY
            and self._unsent is None
            and size <= self.send_window
            and size <= connection.send_window
            and size <= connection.frame_size_max
            and connection.is_writable
            and connection.table_size_sent
        ):
            connection.send_window -= size
            self.done = self.local_ended = True
            connection.has_sent = True
            connection.put(unary_response_frames(self.id, data))
            self.on_local_end()
            return
        self.post(data)
        self.finish(OK)

    def post(self, data: bytes) -> None:
        """Send one serialized response of a stream, without waiting for flow control."""
        if not self.done:
            self.send_headers()
            self.send_framed(data)

    def send_framed(self, data: bytes) -> bool:
        """Send a serialized response, compressed if that is enabled. Return False if it was queued."""
        if self.encoding == compression.IDENTITY or self.skip_next_compression:
            self.skip_next_compression = False
            return self.send(data)
        return self.send(compression.compress(data, self.encoding), 1)

    def send_headers(self) -> None:
        """Send the initial metadata, unless it has been sent already."""
        if not self.headers_sent:
            self.headers_sent = True
            block = RESPONSE + self.initial_metadata
            if self.encoding != compression.IDENTITY:
                block += encode(b"grpc-encoding", self.encoding)
            self.connection.put(self.connection.header_frames(self.id, block, 0))

    def shed_connection(self, trailer_block: bytes, should_shed: Callable[[float], bool]) -> None:
        """Shed further calls with this method, connection and `authorization`, to survive a flood of them.

        While `should_shed(now)` returns True, calls are rejected with `trailer_block` as soon as their
        headers arrive. That is very cheap, and neither the header filter nor a handler sees them. This does
        nothing if the current request is not small.
        """
        if self.message is not None and len(self.message[1]) <= SMALL_REQUEST_BYTES:
            self.connection.shedding[self.head.path] = Shedding(
                trailer_block, should_shed, self.connection.received_at, self.head.authorization
            )

    def finish_with(self, context: ServicerContext) -> None:
        """End the call with the status that the handler set on `context`."""
        code = context.status
        self.finish(code, context.message if code else "", context.trailing)

    def finish(self, code: int, details: str = "", metadata: Any = ()) -> None:
        """End the call with a status. The trailers are sent after any queued responses."""
        if self.done:
            return
        self.done = True
        try:
            block = trailers(code, details, metadata)
        except Exception as error:
            logger.exception("failed to encode the trailing metadata of %s", self.path)
            block = trailers(INTERNAL, f"failed to encode the trailing metadata: {error}", ())
        if not self.headers_sent:
            block = RESPONSE + self.initial_metadata + block
        self.end(self.connection.header_frames(self.id, block, END_STREAM))
