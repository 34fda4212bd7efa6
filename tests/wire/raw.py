"""A raw HTTP/2 client and server that send arbitrary bytes and record the frames they receive.

By default, a peer acknowledges SETTINGS and PING frames and refills flow-control windows. A test can disable
each of these. `frames.py` builds the frames to send.

Example:
    async with connect(address) as peer:
        await peer.send(request(1, "/service/method"), data(1, message(b"hello"), end=True))
        answer = await peer.answer(1)
        assert answer.status == 0
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Any

import hpack

from tests.wire import frames as h2
from tests.wire.clock import guard_s
from tests.wire.frames import Fields, Frame

Match = Callable[[Frame], bool]


class Ended(AssertionError):
    """The connection closed while the test was waiting for a frame."""


@dataclass
class Answer:
    """The header blocks, data and reset code received on one stream."""

    blocks: list[Fields] = field(default_factory=list)
    data: bytes = b""
    reset: int | None = None

    def get(self, name: str, default: str | None = None) -> str | None:
        """Return the last value of a header field, so that trailers take precedence over headers."""
        found = [value for fields in self.blocks for key, value in fields if key == name]
        return found[-1] if found else default

    @property
    def http_status(self) -> int:
        """The value of `:status`, or 0 if it is missing."""
        return int(self.get(":status") or 0)

    @property
    def status(self) -> int | None:
        """The value of `grpc-status`, or None if it is missing."""
        code = self.get("grpc-status")
        return None if code is None else int(code)

    @property
    def messages(self) -> list[bytes]:
        """The bodies of the complete messages."""
        rest = self.data
        found = []
        while len(rest) >= 5 and len(rest) - 5 >= (length := int.from_bytes(rest[1:5], "big")):
            found.append(rest[5 : 5 + length])
            rest = rest[5 + length :]
        return found


class Peer:
    """One end of a connection. `seen` holds all received frames, and `inbox` those not yet taken."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        self.inbox: list[Frame] = []
        self.seen: list[Frame] = []
        self.ended = False
        self.acks_settings = self.answers_pings = self.refills = True
        self._decoder = hpack.Decoder(max_header_list_size=1 << 24)
        self._block = b""
        self._headers_frame = Frame(0, 0, 0, b"")
        self._deferred: list[bytes] | None = None
        self._sent = b""
        self._settings_sent = 0
        self._settings_acked = 0
        self._owes_ack = False
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    # Sending.

    async def send(self, *parts: bytes) -> None:
        """Write `parts` in a single write and wait until the transport has drained."""
        whole = b"".join(parts)
        self._count_settings(whole)
        if self._owes_ack and self._settings_sent and self._deferred is None:
            self._owes_ack, whole = False, whole + h2.settings_ack()
        self.writer.write(whole)
        await self.writer.drain()

    async def send_in_chunks(self, whole: bytes, size: int | Callable[[], int] = 1) -> None:
        """Write `whole` in chunks of `size` bytes, each in its own TCP segment if the kernel allows."""
        self._deferred = []
        at = 0
        while at < len(whole):
            step = size if isinstance(size, int) else size()
            await self.send(whole[at : at + step])
            at += step
            await asyncio.sleep(0)
        deferred = self._deferred
        self._deferred = None
        await self.send(*deferred)

    async def call(
        self, stream: int, path: str, body: bytes = b"", extra: Fields = (), /, **changes: str | None
    ) -> Answer:
        """Make a unary call and return the response."""
        await self.send(
            h2.request(stream, path, extra, **changes), h2.data(stream, h2.message(body), end=True)
        )
        return await self.answer(stream)

    # Reading.

    def start(self) -> None:
        """Start the task that reads frames."""
        self._task = asyncio.ensure_future(self._read())

    async def stop_reading(self) -> None:
        """Stop reading from the socket, as a frozen process would."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
            self._task = None
        self.writer.transport.pause_reading()  # type: ignore[attr-defined]

    def resume_reading(self) -> None:
        self.writer.transport.resume_reading()  # type: ignore[attr-defined]
        self.start()

    async def take(self, match: Match | int, stream: int | None = None) -> Frame:
        """Remove and return the first frame in the inbox that matches a type or predicate, waiting if needed.

        Raises:
            Ended: The connection closed first.
            TimeoutError: No matching frame arrived within the guard timeout.
        """
        found = await self.until(
            lambda: next((frame for frame in self.inbox if self._matches(frame, match, stream)), None)
        )
        self.inbox.remove(found)
        return found

    async def until(self, ready: Callable[[], Any]) -> Any:
        """Call `ready` after each frame, and return its first result that is not None."""
        try:
            async with asyncio.timeout(guard_s()):
                while (found := ready()) is None:
                    if self.ended:
                        seen = ", ".join(map(str, self.seen[-12:])) or "nothing"
                        raise Ended(f"the connection closed; last frames received: {seen}")
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            seen = ", ".join(map(str, self.seen[-12:])) or "nothing"
            raise TimeoutError(f"timed out after {guard_s()} s; last frames received: {seen}") from None
        return found

    async def answer(self, stream: int) -> Answer:
        """Collect the frames of a stream until it ends or is reset."""
        answer = Answer()
        while True:
            frame = await self.take(lambda frame: frame.stream == stream and frame.type != h2.WINDOW_UPDATE)
            if frame.fields is not None:
                answer.blocks.append(frame.fields)
            if frame.type == h2.DATA:
                answer.data += frame.payload
            if frame.type == h2.RST_STREAM:
                answer.reset = frame.number
            if frame.ends_stream or frame.type == h2.RST_STREAM:
                return answer

    async def end(self) -> Frame | None:
        """Wait until the other side closes the connection. Return its last GOAWAY, if any."""
        await self.until(lambda: self.ended or None)
        return next((frame for frame in reversed(self.seen) if frame.type == h2.GOAWAY), None)

    async def settled(self) -> None:
        """Wait until the other side has processed everything sent so far.

        The barrier is a SETTINGS frame, which is acknowledged in order. A PING would count against the
        server's ping limit.
        """
        before = self._settings_sent
        await self.send(h2.settings())
        await self.until(lambda: self._settings_acked >= max(before + 1, self._settings_sent) or None)

    @staticmethod
    def _matches(frame: Frame, match: Match | int, stream: int | None) -> bool:
        kind = frame.type == match if isinstance(match, int) else match(frame)
        return kind and (stream is None or frame.stream == stream)

    async def _read(self) -> None:
        try:
            while True:
                head = await self.reader.readexactly(9)
                payload = await self.reader.readexactly(int.from_bytes(head[:3], "big"))
                frame = self._decode(
                    Frame(head[3], head[4], int.from_bytes(head[5:], "big") & 0x7FFFFFFF, payload)
                )
                self._auto_reply(frame)
                self.seen.append(frame)
                self.inbox.append(frame)
                self._changed.set()
        except asyncio.IncompleteReadError, OSError:
            self.ended = True
            self.writer.close()  # Close this side too, so that the other side does not wait.
        finally:
            self._changed.set()

    def _decode(self, frame: Frame) -> Frame:
        if frame.type in (h2.DATA, h2.HEADERS) and frame.flags & h2.PADDED:
            frame = frame._replace(payload=frame.payload[1 : len(frame.payload) - frame.payload[0]])
        if frame.type not in (h2.HEADERS, h2.CONTINUATION):
            return frame
        if frame.type == h2.HEADERS:
            skipped = 5 if frame.flags & h2.PRIORITISED else 0
            self._block = frame.payload[skipped:]
            self._headers_frame = frame
        else:
            self._block += frame.payload
        if not frame.flags & h2.END_HEADERS:
            return frame
        fields = self._decoder.decode(self._block, raw=True)
        text = [(bytes(name).decode("latin-1"), bytes(value).decode("latin-1")) for name, value in fields]
        # Report a block that spans several frames as one HEADERS frame.
        return self._headers_frame._replace(fields=text, payload=self._block)

    def _auto_reply(self, frame: Frame) -> None:
        if frame.type == h2.SETTINGS and not frame.flags & h2.ACK and self.acks_settings:
            if self._settings_sent:
                self._reply(h2.settings_ack())
            else:
                self._owes_ack = True  # Our own SETTINGS must be sent first.
        elif frame.type == h2.SETTINGS and frame.flags & h2.ACK:
            self._settings_acked += 1
        elif frame.type == h2.PING and not frame.flags & h2.ACK and self.answers_pings:
            self._reply(h2.ping(frame.payload, ack=True))
        elif frame.type == h2.DATA and frame.payload and self.refills:
            length = len(frame.payload)
            self._reply(h2.window_update(0, length) + h2.window_update(frame.stream, length))

    def _count_settings(self, sent: bytes) -> None:
        # `sent` may end in the middle of a frame. If it is not HTTP/2, the count is meaningless.
        self._sent = (self._sent + sent).removeprefix(h2.PREFACE)
        while len(self._sent) >= 9 and not h2.PREFACE.startswith(self._sent[:9]):
            length = 9 + int.from_bytes(self._sent[:3], "big")
            if len(self._sent) < length:
                break
            self._settings_sent += self._sent[3] == h2.SETTINGS and not self._sent[4] & h2.ACK
            self._sent = self._sent[length:]

    def _reply(self, whole: bytes) -> None:
        # Defer the reply while `send_in_chunks` may be in the middle of a frame.
        if self._deferred is None:
            self.writer.write(whole)
        else:
            self._deferred.append(whole)

    async def close(self) -> None:
        """Abort the connection, whatever its state."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        transport = self.writer.transport
        # abort() raises on a transport that has already closed.
        if not transport.is_closing() or transport.get_write_buffer_size():
            transport.abort()
        with contextlib.suppress(OSError, ssl.SSLError):
            await self.writer.wait_closed()


@contextlib.asynccontextmanager
async def connect(
    address: str,
    *,
    settings: dict[int, int] | None = None,
    preface: bytes | None = None,
    tls: ssl.SSLContext | None = None,
    name: str | None = None,
) -> AsyncIterator[Peer]:
    """Connect to "host:port" or "unix:path" and send the preface. `preface=b""` sends nothing."""
    if address.startswith("unix:"):
        reader, writer = await asyncio.open_unix_connection(address.removeprefix("unix:"))
    else:
        host, _, port = address.rpartition(":")
        reader, writer = await asyncio.open_connection(
            host.strip("[]"), int(port), ssl=tls, server_hostname=name
        )
    peer = Peer(reader, writer)
    try:
        peer.start()
        await peer.send(h2.PREFACE + h2.settings(settings) if preface is None else preface)
        yield peer
    finally:
        await peer.close()


class Listener:
    """A raw server that accepts connections and returns each as a `Peer`."""

    def __init__(self, settings: dict[int, int], greets: bool) -> None:
        self.settings = settings
        self.greets = greets
        self.port = 0
        self.peers: list[Peer] = []
        self._arrived: asyncio.Queue[Peer] = asyncio.Queue()
        self._server: asyncio.Server | None = None

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    async def accept(self) -> Peer:
        """Accept the next connection, read its preface, and send SETTINGS if `greets` is set."""
        async with asyncio.timeout(guard_s()):
            peer = await self._arrived.get()
            assert await peer.reader.readexactly(len(h2.PREFACE)) == h2.PREFACE
        peer.start()
        if self.greets:
            await peer.send(h2.settings(self.settings))
        return peer

    async def request(self, peer: Peer) -> Frame:
        """Return the HEADERS frame of the next call on a connection."""
        return await peer.take(lambda frame: frame.type == h2.HEADERS and frame.fields is not None)

    def _on_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = Peer(reader, writer)
        self.peers.append(peer)
        self._arrived.put_nowait(peer)

    async def open(self, port: int = 0, tls: ssl.SSLContext | None = None) -> None:
        self._server = await asyncio.start_server(self._on_connection, "127.0.0.1", port, ssl=tls)
        self.port = self._server.sockets[0].getsockname()[1]

    async def close(self) -> None:
        """Stop listening and close all connections."""
        if self._server is not None:
            self._server.close()
        for peer in self.peers:
            await peer.close()


@contextlib.asynccontextmanager
async def listen(
    settings: dict[int, int] | None = None,
    *,
    greets: bool = True,
    port: int = 0,
    tls: ssl.SSLContext | None = None,
) -> AsyncIterator[Listener]:
    """Run a raw server on 127.0.0.1. With `greets=False`, it does not send the initial SETTINGS."""
    listener = Listener(settings or {}, greets)
    await listener.open(port, tls)
    try:
        yield listener
    finally:
        await listener.close()
