"""A sans-I/O HTTP/2 stream that carries length-prefixed gRPC messages under flow control.

Incoming DATA frames are reassembled into messages. The size limit is checked at the length prefix, before the
message is buffered. The peer may send `STREAM_WINDOW_BYTES` of unread data, plus the rest of one larger
message if the connection grants credit for it (RFC 9113 §5.2):

    window = STREAM_WINDOW_BYTES + granted - unread - partial

Outgoing data that flow control or backpressure blocks is queued in order, followed by the end of the stream.
Subclasses handle events by overriding the `on_*` methods.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, Final, cast

from kvwire.core import frames, limits
from kvwire.core.codes import INTERNAL, RESOURCE_EXHAUSTED
from kvwire.core.frames import DATA, END_STREAM
from kvwire.core.receive_buffer import ReceiveBuffer

if TYPE_CHECKING:
    from kvwire.core.connection import Connection


PREFIX_SIZE: Final = 5
"""The size of a message prefix: a 1-byte Compressed-Flag and a 4-byte length."""
HALF_WINDOW: Final = limits.STREAM_WINDOW_BYTES // 2
CONTENT_LENGTH_MISMATCH: Final = "the length of the DATA frames does not match content-length"


class MessageRejected(Exception):
    """A message is too large, truncated or cannot be decoded. The call ends with `code`."""

    def __init__(self, code: int, details: str) -> None:
        super().__init__(details)
        self.code = code
        self.details = details


def _prefix(compressed: int, size: int) -> bytes:
    return (compressed << 32 | size).to_bytes(PREFIX_SIZE, "big")


def framed(message: bytes, compressed: int = 0) -> bytes:
    """Return a message with its length prefix."""
    return _prefix(compressed, len(message)) + message


class Stream[AnyConnection: "Connection[Any]"]:
    """The state of an HTTP/2 stream that is common to the client and the server."""

    __slots__ = (
        "_ending",
        "_partial",
        "_unsent",
        "began",
        "buffered_bytes",
        "connection",
        "content_left",
        "discards",
        "granted",
        "id",
        "is_closed",
        "local_ended",
        "message_size_max",
        "missing",
        "receive_window",
        "remote_ended",
        "send_window",
        "unread",
    )

    def __init__(self, connection: AnyConnection, stream_id: int, message_size_max: int) -> None:
        self.connection = connection
        self.id = stream_id
        self.message_size_max = message_size_max
        self.send_window = connection.peer_stream_window
        self.receive_window = limits.STREAM_WINDOW_BYTES
        self.began = connection.received_at
        self.unread = 0
        """The bytes of delivered messages that are not read yet. `MessageQueue` maintains this."""
        self.missing = 0
        """The bytes of the current message that have not arrived yet."""
        self.granted = 0
        """The credit beyond the normal window that was granted for the current message, in bytes."""
        self.buffered_bytes = 0
        """The bytes that this stream has charged to the memory quota."""
        self.remote_ended = self.local_ended = self.is_closed = False
        self.discards = False
        """True if further incoming data is discarded."""
        self.content_left: int | None = None
        """The DATA bytes still expected according to `content-length`, or None without that header."""
        self._partial: ReceiveBuffer | None = None
        self._unsent: deque[memoryview] | None = None
        self._ending: bytes | None = None

    # ---- event hooks ---------------------------------------------------------------------------------------

    def on_message(self, compressed: int, message: bytes) -> None:
        """Handle a complete message. May raise `MessageRejected`."""
        raise NotImplementedError

    def on_end(self) -> None:
        """Handle the peer's END_STREAM, after all its messages have been delivered."""
        raise NotImplementedError

    def on_rejected(self, error: MessageRejected) -> None:
        """Handle a rejected message. No further messages are delivered."""
        raise NotImplementedError

    def on_reset(self, code: int | None, reason: str) -> None:
        """Handle a reset with an HTTP/2 error code, or the loss of the connection if `code` is None."""
        raise NotImplementedError

    def on_writable(self) -> None:
        """Handle the send queue becoming empty."""

    def on_local_end(self) -> None:
        """Handle our END_STREAM having been added to the connection's output."""

    def charge(self, size: int) -> None:
        """Charge `size` bytes to the memory quota, or release them if negative.

        Exceeding the quota may close this stream's connection before the method returns.
        """
        if self.is_closed:
            return
        self.buffered_bytes += size
        connection = self.connection
        if connection.quota_released:
            return
        # `Connection.charge` is inlined here, because this runs for every call.
        connection.buffered_bytes += size
        memory = connection.memory
        memory.buffered_bytes += size
        if size > 0 and memory.buffered_bytes > memory.limit:
            memory.make_room()

    # ---- receiving -----------------------------------------------------------------------------------------

    def receive(self, payload: bytes, size: int, ended: bool) -> None:
        """Process the payload of a DATA frame. `size` includes the padding.

        Raises `ProtocolError` if the frame exceeds the flow-control window or follows END_STREAM.
        """
        self.receive_window -= size
        if self.receive_window < 0:
            raise frames.ProtocolError(
                frames.FLOW_CONTROL_ERROR, f"DATA frame exceeds the flow-control window of stream {self.id}"
            )
        if self.remote_ended:
            raise frames.ProtocolError(
                frames.STREAM_CLOSED, f"DATA frame after END_STREAM on stream {self.id}"
            )
        if ended:
            self.remote_ended = True
        if self.discards:
            if ended:
                self.on_end()
            return
        if self.content_left is not None:
            self.content_left -= len(payload)
            if self.content_left < 0 or (ended and self.content_left):
                self.reset_for_content_length()
                return
        try:
            length = len(payload) - PREFIX_SIZE
            if (
                self._partial is None
                and length >= 0
                and frames.word_at(payload, 1) == length
                and length <= self.message_size_max
            ):
                self.on_message(payload[0], payload[PREFIX_SIZE:])
            elif payload:
                self._assemble(payload)
            if ended:
                self._end_receiving()
        except MessageRejected as error:
            self._discard_partial()
            self.on_rejected(error)

    def reset_for_content_length(self) -> None:
        """Reset the stream because its DATA does not match `content-length` (RFC 9113 §8.1.1)."""
        self.connection.reset_stream(self.id, frames.PROTOCOL_ERROR, CONTENT_LENGTH_MISMATCH)

    def _end_receiving(self) -> None:
        if self.is_closed or self in self.connection.postponed:
            return
        if self._partial is not None:
            raise MessageRejected(INTERNAL, "the stream ended in the middle of a message")
        self.on_end()

    def resume(self) -> None:
        """Deliver the messages that were deferred when the connection used up its work budget."""
        self.connection.postponed.pop(self, None)
        if self.is_closed:
            return
        try:
            if self._partial is not None:
                self._deliver(self._partial)
            if self.remote_ended:
                self._end_receiving()
            else:
                self.replenish()
        except MessageRejected as error:
            self._discard_partial()
            self.on_rejected(error)

    def _assemble(self, payload: bytes) -> None:
        size = len(payload)
        partial = self._partial
        if partial is None:
            partial = self._partial = ReceiveBuffer(payload)
        else:
            partial.add(payload)
        self.charge(size)
        if self.is_closed:
            return
        if self.missing > size:
            self.missing -= size
        else:
            self.missing = 0
            self._deliver(partial)
        # Replenish after a complete message too, because a peer with an empty window may be unable to end the
        # stream. Node.js sends an empty DATA frame before its trailers, and waits for credit even for that.
        self.replenish()

    def _deliver(self, partial: ReceiveBuffer) -> None:
        """Deliver the complete messages in the buffer, within the connection's work budget."""
        connection = self.connection
        while (head := partial.prefix(PREFIX_SIZE)) is not None:
            if connection.work >= limits.WORK_PER_ITERATION_MAX:
                connection.postponed[self] = None
                connection.has_more = True
                return
            size = int.from_bytes(head[1:], "big")
            if size > self.message_size_max:
                raise MessageRejected(
                    RESOURCE_EXHAUSTED,
                    f"Received message larger than max ({size} vs. {self.message_size_max})",
                )
            end = PREFIX_SIZE + size
            if partial.size < end:
                self.missing = end - partial.size
                return
            message = partial.take(PREFIX_SIZE, end)
            self.charge(-end)
            self.release_grant()
            connection.work += 1
            self.on_message(head[0], message)
            if self.is_closed or self._partial is None:
                return
        if not partial.size:
            self._partial = None

    def _discard_partial(self) -> None:
        if self._partial is not None:
            self.charge(-self._partial.size)
            self._partial = None
        self.release_grant()

    def release_grant(self) -> None:
        """Release the extra credit for a large message that has arrived or was abandoned."""
        if self.granted:
            granted = self.granted
            self.granted = 0
            self.connection.large_messages.release(granted)

    def replenish(self) -> None:
        """Send WINDOW_UPDATE for consumed data, and request extra credit for a large message if needed."""
        if self.remote_ended or self.is_closed or self.connection.closed is not None:
            return
        if (
            self.missing > self.receive_window
            and not self.granted
            and not self.connection.large_messages.grant(self)
        ):
            return
        partial = 0 if self._partial is None else self._partial.size
        credit = limits.STREAM_WINDOW_BYTES + self.granted - self.unread - partial - self.receive_window
        if credit >= HALF_WINDOW or (credit > 0 and self.missing > self.receive_window):
            self.receive_window += credit
            self.connection.put(frames.window_update(self.id, credit))

    # ---- sending -------------------------------------------------------------------------------------------

    @property
    def is_blocked(self) -> bool:
        """True if data is queued because of flow control or backpressure."""
        return self._unsent is not None

    @property
    def connection_progress_bytes(self) -> int:
        """The data that this stream's connection has sent so far, on any stream."""
        return self.connection.sent_bytes

    def send(self, message: bytes, compressed: int = 0, ends: bool = False) -> bool:
        """Send a message, and end the stream if `ends` is set.

        Return False if the message was queued. `on_writable` is called when the queue has drained.
        """
        if self.is_closed or self.local_ended:
            return True
        connection = self.connection
        size = len(message) + PREFIX_SIZE
        if (
            self._unsent is None
            and size <= self.send_window
            and size <= connection.send_window
            and size <= connection.frame_size_max
            and connection.is_writable
        ):
            self.send_window -= size
            connection.send_window -= size
            connection.sent_bytes += size
            connection.has_sent = True
            head = frames.frame_header(DATA, END_STREAM if ends else 0, self.id, size)
            connection.put(b"".join([head, _prefix(compressed, len(message)), message]))
            if ends:
                self.local_ended = True
                self.on_local_end()
            return True
        if self._unsent is None:
            self._unsent = deque()
        # Only the first frame is copied, to join it with the prefix.
        first = _prefix(compressed, len(message)) + message[: connection.frame_size_max - PREFIX_SIZE]
        for part in (memoryview(first), memoryview(message)[connection.frame_size_max - PREFIX_SIZE :]):
            if part:
                self._unsent.append(part)
                self.charge(len(cast(bytes, part.obj)))
                if self._unsent is None:
                    return True  # The memory quota was exceeded, and the connection is closed.
        if ends:
            self.end(b"")
        if not self.is_closed:
            connection.pump(self)
        return self._unsent is None

    def end(self, last: bytes) -> None:
        """End our side of the stream, after any queued data.

        `last` is the encoded frame that carries END_STREAM, or b"" for an empty DATA frame.
        """
        if self.is_closed:
            return
        self.local_ended = True
        if self._unsent is not None:
            self._ending = last or frames.frame(DATA, END_STREAM, self.id)
            return
        self.connection.put(last or frames.frame(DATA, END_STREAM, self.id))
        self.on_local_end()

    def pump(self) -> bool:
        """Send one round of queued data. Return True if more is queued and the stream's window allows it."""
        connection = self.connection
        unsent = self._unsent
        if unsent is None:
            return False
        budget = limits.SENT_FRAME_SIZE_BYTES_MAX
        while unsent:
            chunk = unsent[0]
            size = min(len(chunk), self.send_window, connection.send_window, connection.frame_size_max)
            if size <= 0 or not connection.is_writable or budget <= 0:
                return self.send_window > 0
            self.send_window -= size
            connection.send_window -= size
            connection.sent_bytes += size
            budget -= size
            connection.has_sent = True
            if size == len(chunk):
                unsent.popleft()
                self.charge(-len(cast(bytes, chunk.obj)))  # A memoryview keeps its whole buffer alive.
            else:
                unsent[0] = chunk[size:]
            connection.put_data(frames.frame_header(DATA, 0, self.id, size), chunk[:size])
        self._unsent = None
        if self._ending is not None:
            connection.put(self._ending)
            self._ending = None
            self.on_local_end()
        self.on_writable()
        return False

    def close(self) -> None:
        """Close the stream and release its buffers. Nothing is sent or delivered afterwards."""
        if self.is_closed:
            return
        if self.buffered_bytes:
            self.charge(-self.buffered_bytes)
        self.is_closed = True
        if self._partial is not None or self._unsent is not None:
            self._partial = self._unsent = self._ending = None
            self.connection.postponed.pop(self, None)
            self.connection.scheduler.remove(self)
            self.connection.large_messages.remove(self)
        if self.granted:
            self.release_grant()
        self.connection.remove_stream(self)
