"""The HTTP/1.1 server of etcd's JSON gateway and of the metrics port, with its limits on memory and time.

One task serves each connection, and is cancelled when the client disconnects. A client that exceeds a time
limit loses its connection, and so does the one that uses the most memory when the port's quota is exceeded.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import Any, Final, NamedTuple, cast

import h11

from kvcommon import portable
from kvnode.memory_budget import MemoryBudget
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.types import Seconds

logger = logging.getLogger(__name__)

CONNECTIONS_MAX: Final = 4_096
"""The connections of one port. A further one replaces an unauthenticated or idle one, or is closed."""
BUFFERED_BYTES_MAX: Final = 512 * 1024 * 1024
"""The memory quota for the requests and responses of one port."""
HEAD_SIZE_BYTES_MAX: Final = 16 * 1024
"""The size of an unfinished request head. It is also the size of the pieces in which input is parsed."""
HEADER_FIELDS_MAX: Final = 100
UNREAD_BYTES_MAX: Final = 64 * 1024
"""The unparsed input above which a connection stops reading."""
WRITE_SIZE_BYTES: Final = 64 * 1024
EVENTS_PER_TURN: Final = 8
"""The pieces of input that a connection parses before other tasks run."""

IDLE_TIMEOUT: Final[Seconds] = 300.0
HEAD_TIMEOUT: Final[Seconds] = 10.0
"""The time for a request's head, from its first byte."""
WRITE_TIMEOUT: Final[Seconds] = 60.0
"""The time for which a client may leave its socket full."""
LINGER: Final[Seconds] = 2.0
"""The time for which a closing connection discards input. Unread input would reset the connection."""
TCP_KEEPALIVE: Final = {"idle_s": 60, "interval_s": 10, "probes": 3}
"""HTTP/1.1 has no pings. With these options, a client that vanishes is noticed after a minute and a half."""

Headers = Sequence[tuple[str, str]]
AuthContext = Mapping[str, list[bytes]]
PLAIN_TEXT: Final[Headers] = (("Content-Type", "text/plain; charset=utf-8"),)


class Request(NamedTuple):
    """The head of a request. The names of the headers are in lower case."""

    method: str
    path: str
    query: str
    headers: Headers


Handler = Callable[["HttpConnection", Request], Awaitable[None]]


class ProtocolViolation(Exception):
    """The client has sent something that is not HTTP/1.1."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class HttpServer:
    """The HTTP/1.1 connections of one port. `serve` must send one response to each request."""

    malformed_message = "this port serves gRPC and HTTP/1.1, but the request is malformed or too large"

    def __init__(self, loop: asyncio.AbstractEventLoop, serve: Handler, memory: MemoryBudget) -> None:
        self._memory = memory
        self.loop = loop
        self.serve = serve
        self.tasks = BackgroundTasks(loop)
        self.connections: dict[HttpConnection, int] = {}
        """The memory of each open connection in bytes, oldest connection first."""
        self.buffered_bytes = 0

    def connect(self, peer: str, auth_context: AuthContext) -> HttpConnection:
        """Return the protocol for a new connection. This is the `kvwire.Server.fallback`."""
        return HttpConnection(self, peer, auth_context)

    def admit(self, connection: HttpConnection) -> bool:
        """Register a connection, and return False if the connection limit rejects it."""
        if len(self.connections) >= min(CONNECTIONS_MAX, self._memory.connections_max):
            replaced = min(self.connections, key=lambda other: (other.is_authenticated, not other.is_idle))
            if replaced.is_authenticated and not replaced.is_idle:
                return False
            replaced.abort("the connection limit was reached")
        self.connections[connection] = 0
        return True

    def charge(self, connection: HttpConnection, size_bytes: int) -> None:
        """Record a connection's memory, and close the largest connections while the quota is exceeded."""
        if connection in self.connections:
            self.buffered_bytes += size_bytes - self.connections[connection]
            self.connections[connection] = size_bytes
        while self.buffered_bytes > min(BUFFERED_BYTES_MAX, self._memory.gateway_bytes):
            max(self.connections, key=self.connections.__getitem__).abort("the memory quota was exceeded")

    def remove(self, connection: HttpConnection) -> None:
        """Forget a closed connection."""
        self.buffered_bytes -= self.connections.pop(connection, 0)

    def evict(self, is_unwanted: Callable[[AuthContext], bool], grace: Seconds) -> None:
        """Close the matching connections after their current responses, or at the latest after `grace`."""
        for connection in list(self.connections):
            if is_unwanted(connection.auth_context):
                connection.shut_down(grace)

    async def stop(self, grace: Seconds) -> None:
        """Close all connections, and wait up to `grace` seconds for the requests in flight."""
        self.evict(lambda _: True, grace)
        await self.tasks.finish()


class Timer:
    """A time limit that aborts a connection."""

    def __init__(self, loop: asyncio.AbstractEventLoop, abort: Callable[[str], None]) -> None:
        self._loop = loop
        self._abort = abort
        self._handle: asyncio.TimerHandle | None = None

    def start(self, timeout: Seconds, awaited: str) -> None:
        """Start the timer, unless it is running."""
        if self._handle is None:
            self._handle = self._loop.call_later(timeout, self._abort, f"timed out waiting for {awaited}")

    def stop(self) -> None:
        """Stop the timer if it is running."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None


class HttpConnection(asyncio.Protocol):
    """One client's connection. The body of a request can be read while the response is being sent."""

    def __init__(self, server: HttpServer, peer: str, auth_context: AuthContext) -> None:
        self._server = server
        self.peer = peer
        self.auth_context = auth_context
        self.is_authenticated = False
        self.is_idle = False
        self.read_timer = Timer(server.loop, self.abort)
        self._write_timer = Timer(server.loop, self.abort)
        self._close_timer = Timer(server.loop, self.abort)
        self._http = h11.Connection(h11.SERVER, HEAD_SIZE_BYTES_MAX)
        self._task: asyncio.Task[None] | None = None
        self._unread = bytearray()
        self._held: dict[str, int] = {}
        self._readable = asyncio.Event()
        self._writable = asyncio.Event()
        self._writable.set()
        self._written_bytes = 0
        self._done_callbacks: list[Callable[[Any], None]] = []
        self._events = 0
        self._is_head_request = False
        self._is_last_request = False
        self._discards_input = False
        self._has_input_ended = False

    # ---- `asyncio.Protocol` --------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start serving, if the connection limit allows it."""
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(WRITE_SIZE_BYTES)
        portable.enable_tcp_keepalive(transport.get_extra_info("socket"), **TCP_KEEPALIVE)
        if self._server.admit(self):
            self._task = self._server.tasks.start(self._run(), "serve an HTTP connection")
        if self._task is None:
            self.abort("the server is full or stopping")

    def data_received(self, data: bytes) -> None:
        """Queue input for the task."""
        if not self._discards_input:
            self._unread += data
            self._readable.set()
            self._limit_input()

    def connection_lost(self, error: Exception | None) -> None:
        """Cancel the request in flight. A half-close also leads here, as in etcd."""
        self._release()

    def eof_received(self) -> bool:
        """Cancel the request in flight, without waiting until the client has read the pending output."""
        if self._task is not None:
            self._task.cancel()
        self._close_timer.start(LINGER, "the client to read the rest")
        return False

    def pause_writing(self) -> None:
        """Make the task wait before its next write."""
        self._writable.clear()
        self._write_timer.start(WRITE_TIMEOUT, "the client to read")

    def resume_writing(self) -> None:
        """Let the task write again."""
        self._writable.set()
        self._write_timer.stop()
        self._charge()

    # ---- closing -------------------------------------------------------------------------------------------

    def abort(self, reason: str) -> None:
        """Close the connection immediately, and cancel the request in flight."""
        logger.debug("closed the HTTP connection from %s: %s", self.peer, reason)
        self._release()
        self._transport.abort()

    def shut_down(self, grace: Seconds) -> None:
        """Close the connection after the current response, or at the latest after `grace` seconds."""
        self._is_last_request = True
        self._close_timer.start(grace, "the last response")
        if self.is_idle:
            self.eof_received()
            self._transport.close()

    def _release(self) -> None:
        self._discards_input = True
        self._unread.clear()
        self._server.remove(self)
        for timer in (self.read_timer, self._write_timer, self._close_timer):
            timer.stop()
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def _discard_input(self) -> None:
        self._is_last_request = True
        self._discards_input = True
        self._unread.clear()
        self._transport.resume_reading()
        self._charge()

    # ---- memory --------------------------------------------------------------------------------------------

    def hold(self, purpose: str, size_bytes: int) -> None:
        """Charge memory to the connection until the response ends, in place of the purpose's last charge."""
        self._held[purpose] = size_bytes
        self._charge()

    def _charge(self) -> None:
        if self._task is not None:
            buffered = len(self._unread) + self._transport.get_write_buffer_size()
            self._server.charge(self, buffered + sum(self._held.values()))

    # ---- `response_memory.Sender` --------------------------------------------------------------------------

    @property
    def is_blocked(self) -> bool:
        """True while the socket is full."""
        return not self._writable.is_set()

    @property
    def connection_progress_bytes(self) -> int:
        """The bytes that the socket has accepted so far."""
        return self._written_bytes - self._transport.get_write_buffer_size()

    def discard_response(self) -> None:
        """Close the connection, because HTTP/1.1 has no other way to end a response early."""
        self.abort("the client does not read the response")

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        """Call `callback(None)` when the current request ends."""
        self._done_callbacks.append(callback)

    # ---- input ---------------------------------------------------------------------------------------------

    def _limit_input(self) -> None:
        if len(self._unread) > UNREAD_BYTES_MAX:
            if self._http.their_state in (h11.IDLE, h11.SEND_BODY):
                self._transport.pause_reading()
            else:
                # The input consists of pipelined requests. A connection that stopped reading would not
                # notice that the client has left, and a lock's waiter would keep its place.
                self._discard_input()
        self._charge()

    # ---- requests ------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        try:
            while await self._serve_next():
                self._http.start_next_cycle()
            self._discard_input()
            await self._writable.wait()
            self._close_timer.start(LINGER, "the client to close the connection")
            with suppress(OSError):  # The client has disconnected, and `connection_lost` follows.
                if not self._transport.is_closing():
                    self._transport.write_eof()
        except Exception:
            logger.exception("failed to serve an HTTP request from %s", self.peer)
            self.abort("an internal error")

    async def _serve_next(self) -> bool:
        """Serve one request, and return True if the connection can take another."""
        self._is_head_request = False
        refusal = None
        try:
            await self._server.serve(self, await self._read_head())
        except ProtocolViolation as violation:
            refusal = violation.status, PLAIN_TEXT, f"{violation}\n".encode()
        finally:
            while self._done_callbacks:
                self._done_callbacks.pop()(None)
        if refusal is not None and self._http.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            self._discard_input()
            await self.respond(*refusal)
        self.read_timer.stop()
        self._held.clear()
        self._charge()
        return self._http.our_state is self._http.their_state is h11.DONE and not self._is_last_request

    async def _read_head(self) -> Request:
        if not self._unread and not self._http.trailing_data[0]:
            await self._writable.wait()
            self.is_idle = True
            self.read_timer.start(IDLE_TIMEOUT, "a request")
            await self._wait_for_input()
            self.read_timer.stop()
            self.is_idle = False
        self.read_timer.start(HEAD_TIMEOUT, "the head of a request")
        head = await self._next_event()
        self.read_timer.stop()
        self._is_head_request = head.method == b"HEAD"
        if not head.http_version.startswith(b"1."):
            raise ProtocolViolation(400, self._server.malformed_message)
        if len(head.headers) > HEADER_FIELDS_MAX:
            raise ProtocolViolation(431, f"the request has more than {HEADER_FIELDS_MAX} headers")
        headers = [(name.decode(), value.decode("latin-1")) for name, value in head.headers]
        framing = {name: value for name, value in headers if name in ("content-length", "transfer-encoding")}
        if len(framing) > 1:  # A proxy could disagree about where the request ends.
            raise ProtocolViolation(400, "the request has both Content-Length and Transfer-Encoding")
        if framing in ({}, {"content-length": "0"}):
            await self.read_body()  # The connection stays usable even if the handler ignores the body.
        path, _, query = head.target.decode("latin-1").partition("?")
        return Request(head.method.decode(), path, query, headers)

    async def read_body(self) -> bytes | bytearray:
        """Return the next piece of the body, or b"" at its end. Raise `ProtocolViolation`."""
        if self._http.they_are_waiting_for_100_continue:
            await self._send(h11.InformationalResponse(status_code=100, headers=[], reason="Continue"))
        while self._http.their_state is h11.SEND_BODY:
            event = await self._next_event()
            if isinstance(event, h11.Data):
                return event.data
            self._transport.resume_reading()
            self._limit_input()
        return b""

    async def _next_event(self) -> Any:
        while True:
            self._events += 1
            if self._events % EVENTS_PER_TURN == 0:
                await asyncio.sleep(0)
            try:
                event = self._http.next_event()
            except (h11.RemoteProtocolError, ValueError) as error:
                # The library's message may quote a header, and therefore a token.
                status = getattr(error, "error_status_hint", 400)
                raise ProtocolViolation(status, self._server.malformed_message) from None
            if event is not h11.NEED_DATA:
                return event
            await self._wait_for_input()
            self._http.receive_data(bytes(self._unread[:HEAD_SIZE_BYTES_MAX]))
            del self._unread[:HEAD_SIZE_BYTES_MAX]
            self._charge()

    async def _wait_for_input(self) -> None:
        while not self._unread:
            if self._has_input_ended:
                self.abort("the client has not completed a request")
            self._transport.resume_reading()
            self._readable.clear()
            await self._readable.wait()

    # ---- responses -----------------------------------------------------------------------------------------

    @property
    def has_responded(self) -> bool:
        """True once the head of the current response has been sent."""
        return self._http.our_state is not h11.SEND_RESPONSE

    async def respond(self, status: int, headers: Headers, body: bytes | bytearray) -> None:
        """Send a whole response. The connection closes afterwards if the request's body is unread."""
        if self._http.their_state is h11.SEND_BODY:
            self._discard_input()
        head = self._head(status, (*headers, ("Content-Length", str(len(body)))))
        await self._send(head, _data(b"" if self._is_head_request else body), h11.EndOfMessage())

    async def send_chunk(self, status: int, headers: Headers, chunk: bytes | bytearray) -> None:
        """Send one chunk of a streamed response. `status` and `headers` matter only for the first."""
        head = () if self.has_responded else (self._head(status, headers),)
        await self._send(*head, _data(chunk))

    async def end_chunks(self) -> None:
        """End a streamed response."""
        await self._send(h11.EndOfMessage())

    def _head(self, status: int, headers: Headers) -> h11.Response:
        closing = [("Connection", "close")] if self._is_last_request else []
        return h11.Response(
            status_code=status, headers=[*headers, *closing], reason=HTTPStatus(status).phrase
        )

    async def _send(self, *events: h11.Event) -> None:
        """Write events. Small ones share a write, and large ones wait for the client piece by piece."""
        parts = [part for event in events for part in self._http.send_with_data_passthrough(event) or ()]
        output = bytearray()
        for part in parts:
            for start in range(0, len(part), WRITE_SIZE_BYTES):
                if len(output) >= WRITE_SIZE_BYTES:
                    await self._write(output)
                    await asyncio.sleep(0)
                    output = bytearray()
                output += part[start : start + WRITE_SIZE_BYTES]
        await self._write(output)

    async def _write(self, data: bytearray) -> None:
        await self._writable.wait()
        if data and not self._transport.is_closing():
            self._written_bytes += len(data)
            self._transport.write(data)
            self._charge()


class SingleRequestServer(HttpServer):
    """A server without keep-alive, for a port on which no client is authenticated.

    A request keeps its connection's place until the handler returns, even if the client disconnects, and a
    full server refuses new connections. `connections_max` therefore also limits the work that clients start.
    """

    malformed_message = "malformed HTTP/1.x request, too large a request, or no Host header"

    def __init__(
        self, loop: asyncio.AbstractEventLoop, serve: Handler, connections_max: int, duration_max: Seconds
    ) -> None:
        """Create a server that closes each connection after `duration_max`, whatever its state."""
        super().__init__(loop, serve, MemoryBudget())
        self._connections_max = connections_max
        self._duration_max = duration_max

    def connect(self, peer: str, auth_context: AuthContext) -> HttpConnection:
        """Return the protocol for a new connection."""
        return _SingleRequestConnection(self, peer, self._duration_max)

    def admit(self, connection: HttpConnection) -> bool:
        """Register a connection, and return False if the connection limit rejects it."""
        return len(self.connections) < self._connections_max and super().admit(connection)


class _SingleRequestConnection(HttpConnection):
    def __init__(self, server: HttpServer, peer: str, duration_max: Seconds) -> None:
        super().__init__(server, peer, {})
        self._is_last_request = True
        self._duration_max = duration_max
        self._duration_timer = Timer(server.loop, self.abort)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._duration_timer.start(self._duration_max, "the end of the connection")
        super().connection_made(transport)

    def eof_received(self) -> bool:
        self._end_input(self._transport.close)
        return True  # A client that half-closes the connection still gets its response.

    def connection_lost(self, error: Exception | None) -> None:
        self._writable.set()
        self._end_input(self._release)

    def _end_input(self, after_request: Callable[[], None]) -> None:
        self._has_input_ended = True
        self._readable.set()
        if self._task is not None:
            self._task.add_done_callback(lambda _: after_request())

    def _release(self) -> None:
        self._duration_timer.stop()
        super()._release()


def _data(body: bytes | bytearray) -> h11.Data:
    return h11.Data(cast(bytes, body))  # h11 passes any buffer through, so a large body needs no copy.
