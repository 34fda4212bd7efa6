"""An in-memory harness that connects kvwire's sans-I/O client and server cores.

`Flow` checks flow control independently of the cores. It compares the frames that a side sends with the
WINDOW_UPDATE and SETTINGS frames that were delivered to that side before.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from kvwire.client.connection import ClientConnection
from kvwire.client.stream import ClientStream, Status
from kvwire.core import frames
from kvwire.core.connection import Connection
from kvwire.core.headers import RequestHeaders, ResponseHeaders
from kvwire.core.hpack import HeadersTooLarge, encode
from kvwire.core.memory_quota import MemoryQuota
from kvwire.core.message_queue import MessageQueue
from kvwire.core.stream import MessageRejected, Stream
from kvwire.server.connection import ServerConnection

MEMORY_BYTES = 1 << 30
METADATA_BYTES = 16 * 1024
PING_INTERVAL_S = 300.0

REQUEST = b"".join(
    encode(name, value)
    for name, value in (
        (b":method", b"POST"),
        (b":scheme", b"http"),
        (b":path", b"/wire.test.Service/Method"),
        (b"content-type", b"application/grpc"),
    )
)
RESPONSE = encode(b":status", b"200") + encode(b"content-type", b"application/grpc")
TRAILERS = encode(b"grpc-status", b"0")


def message_of(received: tuple[int, bytes]) -> bytes:
    """Return the body of a received message, and assert that it is not compressed."""
    compressed, message = received
    assert not compressed
    return message


def take_output(connection: Connection[Any]) -> bytes:
    """Empty the output buffer of a connection and return its contents."""
    return b"".join(connection.take_parts())


def read_now(request_queue: MessageQueue) -> bytes | None:
    """Return the next queued message, or None if there is none, without an event loop.

    `MessageQueue.get()` may yield once for fairness, so its coroutine is stepped up to twice.
    """
    if request_queue.is_empty:
        return None
    reading = request_queue.get()
    for _ in range(2):
        try:
            reading.send(None)
        except StopIteration as result:
            return message_of(result.value)
    raise AssertionError("get() blocked although the queue is not empty")


class ServedStream(Stream):
    """A server-side stream that buffers received messages until the test reads them."""

    def __init__(self, connection: ServerConnection, stream_id: int, message_size_max: int) -> None:
        super().__init__(connection, stream_id, message_size_max)
        self.request_queue = MessageQueue(self)
        self.head: RequestHeaders | None = None
        self.ended = False
        self.refused: MessageRejected | None = None
        self.reset: tuple[int | None, str] | None = None

    def on_request(self, head: RequestHeaders, ended: bool) -> None:
        self.head = head
        self.remote_ended = ended
        self.ended = ended

    def on_request_too_large(self, error: HeadersTooLarge, ended: bool) -> None:
        """Reject the call with RESOURCE_EXHAUSTED, as the real server does."""
        self.remote_ended = ended
        self.send_trailers(b"8")

    def on_message(self, compressed: int, message: bytes) -> None:
        if not self.local_ended:
            self.request_queue.put(compressed, message)

    def on_end(self) -> None:
        assert not self.ended, "a stream ended twice"
        self.ended = True

    def on_rejected(self, refused: MessageRejected) -> None:
        """End the call with RESOURCE_EXHAUSTED, as the real server does."""
        self.refused = refused
        self.send_trailers(b"8")

    def on_reset(self, code: int | None, why: str) -> None:
        assert self.reset is None, "a stream was reset twice"
        self.reset = (code, why)
        self.close()

    def on_local_end(self) -> None:
        """Close the stream, and reset it if the client has not finished its request."""
        if not self.remote_ended:
            self.connection.put(frames.rst_stream(self.id, frames.NO_ERROR))
        self.close()

    def send_headers(self) -> None:
        """Send the response headers."""
        self.connection.put(self.connection.header_frames(self.id, RESPONSE, 0))

    def send_trailers(self, status: bytes = b"0") -> None:
        """Send trailers with the given status, unless the stream has already ended."""
        if not self.is_closed and not self.local_ended:
            block = encode(b"grpc-status", status)
            self.end(self.connection.header_frames(self.id, block, frames.END_STREAM))

    def close(self) -> None:
        """Close the stream and drop its unread messages."""
        was_closed = self.is_closed
        super().close()
        if not was_closed:
            self.request_queue.clear()


class FakeCall:
    """A fake client call that records the callbacks of its `ClientStream`."""

    is_cancelled_when_forgotten = False

    def __init__(self) -> None:
        self.stream: ClientStream | None = None
        self.request_queue: MessageQueue | None = None
        self.initial: ResponseHeaders | None = None
        self.status: Status | None = None
        self.unprocessed = False

    def begin(self, connection: ClientConnection, message_size_max: int = 4 << 20) -> ClientStream:
        """Open the stream and send the request headers."""
        stream = self.stream = ClientStream(connection, self, message_size_max)  # type: ignore[arg-type]
        self.request_queue = MessageQueue(stream)
        connection.put(connection.header_frames(stream.id, REQUEST, 0))
        return stream

    def time_remaining(self) -> None:
        """Return None, because the call has no deadline."""

    def on_initial(self, head: ResponseHeaders) -> None:
        assert self.initial is None
        self.initial = head

    def on_message(self, compressed: int, message: bytes) -> None:
        assert self.status is None, "a message arrived after the status"
        assert self.request_queue is not None
        self.request_queue.put(compressed, message)

    def on_status(self, status: Status) -> None:
        assert self.status is None, "a call ended twice"
        self.status = status

    def on_writable(self) -> None:
        """Do nothing, because no writer ever waits."""

    def on_unprocessed(self, status: Status) -> None:
        assert not self.unprocessed
        self.unprocessed = True


def server_core(
    message_size_max: int = 4 << 20,
    memory_bytes: int = MEMORY_BYTES,
    streams_max: int = 1024,
    accept: Callable[[ServerConnection, int], Any] | None = None,
) -> tuple[ServerConnection, MemoryQuota]:
    """Return a server connection and the memory quota that it alone uses."""
    users: list[Connection[Any]] = []
    memory = MemoryQuota(memory_bytes, users)
    made = accept or (lambda connection, stream_id: ServedStream(connection, stream_id, message_size_max))
    connection = ServerConnection(memory, METADATA_BYTES, streams_max, PING_INTERVAL_S, made)
    users.append(connection)
    return connection, memory


def client_core(on_change: Callable[[], None] = lambda: None) -> ClientConnection:
    """Return a client connection."""
    return ClientConnection(METADATA_BYTES, on_change)


def feed(core: Connection[Any], data: bytes, now: float) -> None:
    """Deliver `data` to a core and resume the core until it has processed all of it."""
    core.receive(data, now)
    while core.has_more:
        core.resume(now)


class FrameReader:
    """An incremental parser that splits bytes into (kind, flags, stream, payload) tuples."""

    def __init__(self, preface: bytes = b"") -> None:
        self._preface = len(preface)
        self._rest = b""

    def feed(self, data: bytes) -> Iterator[tuple[int, int, int, bytes]]:
        """Yield the frames that `data` completes."""
        skipped = min(self._preface, len(data))
        self._preface -= skipped
        self._rest += data[skipped:]
        while len(self._rest) >= 9:
            size = int.from_bytes(self._rest[:3], "big")
            if len(self._rest) < 9 + size:
                return
            kind = self._rest[3]
            flags = self._rest[4]
            stream = int.from_bytes(self._rest[5:9], "big")
            payload = self._rest[9 : 9 + size]
            self._rest = self._rest[9 + size :]
            yield kind, flags, stream, payload


class Flow:
    """A flow-control checker that tracks the send windows of one side from the frames on the wire."""

    def __init__(self, preface: bytes, peer_preface: bytes) -> None:
        self._sent = FrameReader(preface)
        self._received = FrameReader(peer_preface)
        self.connection = self.initial = frames.WINDOW_DEFAULT
        self.frame_size = 16_384
        self.streams: dict[int, int] = {}
        self._settings: list[bytes] = []
        """SETTINGS that are delivered but not yet acknowledged, and so may not apply yet (RFC 9113 §6.5.3).
        """

    def on_received(self, data: bytes) -> None:
        """Update the windows from bytes that were delivered to this side."""
        for kind, flags, stream, payload in self._received.feed(data):
            if kind == frames.WINDOW_UPDATE:
                increment = int.from_bytes(payload, "big")
                assert 0 < increment <= frames.WINDOW_MAX
                if stream:
                    self.streams[stream] = self.streams.get(stream, self.initial) + increment
                else:
                    self.connection += increment
            elif kind == frames.SETTINGS and not flags & frames.ACK:
                self._settings.append(payload)

    def _apply(self, settings: bytes) -> None:
        for key, value in frames.read_settings(settings):
            if key == frames.INITIAL_WINDOW_SIZE:
                self.streams = {
                    known: window + value - self.initial for known, window in self.streams.items()
                }
                self.initial = value
            elif key == frames.MAX_FRAME_SIZE:
                self.frame_size = value

    def on_sent(self, data: bytes) -> None:
        """Assert that the bytes that this side sent respect the windows and the frame size."""
        for kind, flags, stream, payload in self._sent.feed(data):
            if kind == frames.SETTINGS and flags & frames.ACK:
                self._apply(self._settings.pop(0))
            assert len(payload) <= self.frame_size, "a frame exceeds the peer's maximum frame size"
            if kind == frames.DATA:
                self.connection -= len(payload)
                self.streams[stream] = self.streams.get(stream, self.initial) - len(payload)
                assert self.connection >= 0, "DATA exceeds the connection window"
                assert not payload or self.streams[stream] >= 0, f"DATA exceeds the window of stream {stream}"


class Pair:
    """A client core and a server core, with the bytes in flight between them."""

    def __init__(self, message_size_max: int = 4 << 20) -> None:
        self.server, self.memory = server_core(message_size_max)
        self.client = client_core()
        self.now = 0.0
        self._in_flight = {"server": bytearray(), "client": bytearray()}
        self._flows = {"server": Flow(frames.PREFACE, b""), "client": Flow(b"", frames.PREFACE)}
        # These dictionaries are keyed by the receiver: "server" holds what the client sends.
        self._cores: dict[str, Connection[Any]] = {"server": self.server, "client": self.client}

    def collect(self) -> None:
        """Put the output of both cores in flight, and check it against the windows."""
        for receiver, sender in (("server", self.client), ("client", self.server)):
            data = take_output(sender)
            self._flows[receiver].on_sent(data)
            self._in_flight[receiver] += data

    def deliver(self, receiver: str, size: int) -> None:
        """Deliver up to `size` bytes to `receiver`."""
        self.collect()
        in_flight = self._in_flight[receiver]
        data = bytes(in_flight[:size])
        del in_flight[:size]
        other = "client" if receiver == "server" else "server"
        self._flows[other].on_received(data)
        self.now += 0.25
        if data:
            feed(self._cores[receiver], data, self.now)
        self.collect()

    def in_flight(self, receiver: str) -> int:
        """Return the number of bytes in flight to `receiver`."""
        self.collect()
        return len(self._in_flight[receiver])

    def settle(self) -> None:
        """Deliver bytes in both directions until none are in flight."""
        while self.in_flight("server") or self.in_flight("client"):
            self.deliver("server", 1 << 20)
            self.deliver("client", 1 << 20)
