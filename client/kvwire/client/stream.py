"""The client side of an HTTP/2 stream, which turns a response into metadata, messages and a status."""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING, Final, NamedTuple

from kvwire.core import compression, frames
from kvwire.core.codes import (
    CANCELLED,
    DEADLINE_EXCEEDED,
    INTERNAL,
    OK,
    PERMISSION_DENIED,
    RESOURCE_EXHAUSTED,
    UNAVAILABLE,
    UNKNOWN,
)
from kvwire.core.frames import DATA, END_HEADERS, END_STREAM, HEADERS
from kvwire.core.headers import HTTP_STATUS_CODES, ResponseHeaders, is_grpc
from kvwire.core.hpack import HeadersTooLarge
from kvwire.core.stream import PREFIX_SIZE, MessageRejected, Stream, framed

if TYPE_CHECKING:
    from kvwire.client.call import Call
    from kvwire.client.connection import ClientConnection
    from kvwire.client.direct import DirectCall


RESET_CODES: Final = {
    frames.REFUSED_STREAM: UNAVAILABLE,
    frames.CANCEL: CANCELLED,
    frames.ENHANCE_YOUR_CALM: RESOURCE_EXHAUSTED,
    frames.INADEQUATE_SECURITY: PERMISSION_DENIED,
}
"""The gRPC status for an RST_STREAM error code ("gRPC over HTTP2", "Errors"). The default is INTERNAL."""


class Status(NamedTuple):
    """The final status of a call."""

    code: int
    details: str
    trailers: ResponseHeaders | None = None


DEADLINE_PASSED: Final = Status(DEADLINE_EXCEEDED, "Deadline Exceeded")
CANCELLED_LOCALLY: Final = Status(CANCELLED, "Locally cancelled by application!")


class ClientStream(Stream["ClientConnection"]):
    """One attempt of a call. It forwards the stream's events to the call."""

    __slots__ = ("_call", "initial")

    def __init__(self, connection: ClientConnection, call: Call | DirectCall, message_size_max: int) -> None:
        super().__init__(connection, connection.next_id(), message_size_max)
        connection.streams[self.id] = self
        self._call: Call | DirectCall | None = call
        self.initial: ResponseHeaders | None = None

    @property
    def call(self) -> Call | DirectCall | None:
        """The call that this stream belongs to, or None if the call has been garbage collected."""
        # A subclass cannot override a plain attribute with a property under mypyc
        # (findings/mypyc_property_over_attribute.sh).
        return self._call

    def send_request(self, block: bytes, message: bytes, compressed: int) -> None:
        """Send the header block and the only request, in a single buffer if possible."""
        connection = self.connection
        size = len(message) + PREFIX_SIZE
        frame_size_max = connection.frame_size_max
        if (
            size <= connection.send_window
            and size <= self.send_window
            and size <= frame_size_max
            and len(block) <= frame_size_max
            and connection.is_writable
            and connection.table_size_sent
        ):
            self.send_window -= size
            connection.send_window -= size
            self.local_ended = True
            connection.put(
                frames.frame_header(HEADERS, END_HEADERS, self.id, len(block))
                + block
                + frames.frame_header(DATA, END_STREAM, self.id, size)
                + framed(message, compressed)
            )
        else:
            connection.put(connection.header_frames(self.id, block, 0))
            self.send(message, compressed, ends=True)

    def decompress(self, compressed: int, message: bytes) -> bytes:
        """Decompress a response message if it is compressed. Raises `MessageRejected`."""
        if not compressed:
            return message
        assert self.initial is not None
        return compression.decompress(compressed, message, self.initial.encoding, self.message_size_max)

    def on_headers(self, head: ResponseHeaders, ended: bool) -> None:
        """Handle initial metadata, trailers, or a Trailers-Only response."""
        if not ended:
            self._on_initial(head)
            return
        self.remote_ended = True
        if self.content_left:
            self.reset_for_content_length()
            return
        if head.ok_status is not None and self.initial is not None and self._partial is None:
            self._end(head.ok_status)
            return
        if self.initial is None:
            error_status = _non_grpc_status(head)
            if error_status is not None:
                self._end(error_status)
                return
            if head.content_length:
                self.reset_for_content_length()
                return
        if head.status is None:
            code = HTTP_STATUS_CODES.get(head.http_status or 0, UNKNOWN)
            self._end(Status(code, head.message or "the server sent no grpc-status", head))
        elif head.status == OK:
            head.ok_status = Status(OK, "", head)
            truncated = Status(INTERNAL, "the stream ended in the middle of a message", head)
            self._end(head.ok_status if self._partial is None else truncated)
        else:
            self._end(Status(head.status if head.status <= 16 else UNKNOWN, head.message, head))

    def _on_initial(self, head: ResponseHeaders) -> None:
        if self.initial is not None:
            self.reset(frames.PROTOCOL_ERROR)
            self._end(Status(INTERNAL, "unexpected HEADERS frame in the middle of a response"))
            return
        if not head.is_valid_initial:
            error_status = _non_grpc_status(head)
            if error_status is None and not compression.is_supported(head.encoding):
                encoding = head.encoding.decode("latin-1")
                error_status = Status(INTERNAL, f"the server uses the unsupported grpc-encoding {encoding!r}")
            if error_status is not None:
                self.reset(frames.CANCEL)
                self._end(error_status)
                return
            head.is_valid_initial = True
        self.initial = head
        self.content_left = head.content_length
        call = self.call
        if call is not None:
            call.on_initial(head)

    def on_headers_too_large(self, error: HeadersTooLarge) -> None:
        """Fail the call because the server's metadata exceeds the limit."""
        self.reset(frames.CANCEL)
        self._end(Status(RESOURCE_EXHAUSTED, str(error)))

    def on_message(self, compressed: int, message: bytes) -> None:
        """Pass a response message to the call."""
        if self.initial is None:
            raise MessageRejected(INTERNAL, "the server sent a message before the response headers")
        call = self.call
        if call is not None:
            call.on_message(compressed, message)

    def on_end(self) -> None:
        """Fail the call because the server ended the stream without trailers."""
        self._end(Status(UNKNOWN, "the server sent no trailers"))

    def on_rejected(self, error: MessageRejected) -> None:
        """Fail the call because a response message was rejected."""
        self.reset(frames.CANCEL)
        self._end(rejection_status(error))

    def on_reset(self, code: int | None, reason: str) -> None:
        """Fail the call because the stream was reset or the connection was lost."""
        status = Status(UNAVAILABLE if code is None else RESET_CODES.get(code, INTERNAL), reason)
        call = self.call
        if status.code == CANCELLED and call is not None and call.time_remaining() == 0:
            # A server may only reset the stream when the deadline expires, and our own timer fires late if
            # the event loop is busy.
            status = DEADLINE_PASSED
        self._end(status)

    def on_unprocessed(self, reason: str) -> None:
        """Close the stream and let the call retry, because the server did not process it."""
        call = self.call
        self.close()
        if call is not None:
            call.on_unprocessed(Status(UNAVAILABLE, reason))

    def on_writable(self) -> None:
        """Notify the call that the send queue has drained."""
        call = self.call
        if call is not None:
            call.on_writable()

    def reset(self, code: int) -> None:
        """Send RST_STREAM with `code` and close the stream."""
        if not self.is_closed:
            if self.connection.closed is None:
                self.connection.put(frames.rst_stream(self.id, code))
            self.close()

    def _end(self, status: Status) -> None:
        call = self.call
        if not self.is_closed:
            if not self.local_ended or self._unsent is not None:
                self.reset(frames.NO_ERROR if self.remote_ended else frames.CANCEL)
            else:
                self.close()
        if call is not None:
            call.on_status(status)


class WeakCallStream(ClientStream):
    """A stream that references its call weakly, so that an abandoned call can be garbage collected."""

    __slots__ = ("_reference",)

    def __init__(self, connection: ClientConnection, call: Call, message_size_max: int) -> None:
        super().__init__(connection, call, message_size_max)
        self._call = None
        self._reference = weakref.ref(call)

    @property
    def call(self) -> Call | None:
        """The call that this stream belongs to, or None if the call has been garbage collected."""
        return self._reference()


def rejection_status(error: MessageRejected) -> Status:
    """Return the status for a rejected response message, with grpcio's prefix for size errors."""
    details = error.details
    return Status(error.code, f"CLIENT: {details}" if error.code == RESOURCE_EXHAUSTED else details)


def _non_grpc_status(head: ResponseHeaders) -> Status | None:
    """Return an error status if the first header list is not a gRPC response, otherwise None."""
    if head.http_status != 200 and head.status is None:
        code = HTTP_STATUS_CODES.get(head.http_status or 0, UNKNOWN)
        return Status(code, f"Received http2 header with status: {head.http_status}", head)
    if head.content_type and not is_grpc(head.content_type) and head.status is None:
        return Status(
            UNKNOWN,
            f"unexpected content-type {head.content_type.decode('latin-1')!r}, expected application/grpc",
            head,
        )
    return None
