"""The server side of an HTTP/2 connection: the client preface, new streams, ping policy and GOAWAY."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from kvwire.core import frames, limits
from kvwire.core.callbacks import noop, released
from kvwire.core.connection import Connection
from kvwire.core.frames import PREFACE, ProtocolError
from kvwire.core.headers import RequestHeaders
from kvwire.core.hpack import Field, HeadersTooLarge
from kvwire.core.memory_quota import MemoryQuota
from kvwire.core.stream import CONTENT_LENGTH_MISMATCH, Stream
from kvwire.server.responses import Shedding

SWEEP_SECONDS_MIN: Final = 0.1
SWEEP_SECONDS_MAX: Final = 1.0
NOT_HTTP2_BODY: Final = (
    b"This port serves gRPC, which requires HTTP/2 (plaintext unless TLS is configured).\n"
    b"Use a gRPC client such as grpcurl. Load balancers can use TCP or gRPC health checks.\n"
)
NOT_HTTP2: Final = (
    b"HTTP/1.1 505 HTTP Version Not Supported\r\n"
    b"Content-Type: text/plain\r\n"
    b"Content-Length: %d\r\n"
    b"Connection: close\r\n\r\n%s"
) % (len(NOT_HTTP2_BODY), NOT_HTTP2_BODY)
"""The reply to an invalid preface. HTTP/1 clients display it, and TLS clients report that it is not TLS."""

if TYPE_CHECKING:
    from kvwire.server.call import ServerCall


class ServerConnection(Connection["ServerCall"]):
    """An HTTP/2 connection that a server has accepted."""

    def __init__(
        self,
        memory: MemoryQuota,
        metadata_size_max: int,
        streams_max: int,
        ping_interval_s_min: float,
        accept: Callable[[ServerConnection, int], ServerCall],
        ping_strikes_max: int = 2,
    ) -> None:
        """Create a connection. `accept(connection, stream_id)` creates the call for a new stream.

        While the server sends no headers or data, a PING within `ping_interval_s_min` seconds of the previous
        one is a strike. More than `ping_strikes_max` strikes close the connection, and 0 allows any number.
        """
        self._preface = PREFACE
        self._sweep_timer: asyncio.TimerHandle | None = None
        self._sweep_at = 0.0
        self.shedding: dict[bytes, Shedding] = {}
        """The active load shedding by method path. See `ServerCall.shed_connection`."""
        self._streams_max = streams_max
        self.accept = accept
        self._ping_interval = ping_interval_s_min
        self._pinged_at = float("-inf")
        self._ping_strikes = 0
        self._ping_strikes_max = ping_strikes_max
        self.on_drained: Callable[[], None] = noop
        self.on_limit: Callable[[str], None] = noop
        """Called with a name from `limits.LIMIT_NAMES` when the peer exceeds that limit."""
        super().__init__(memory, metadata_size_max, ((frames.MAX_CONCURRENT_STREAMS, streams_max),))

    def _send_preface(self, role_settings: tuple[tuple[int, int], ...]) -> None:
        """Defer the server preface until the client's arrives, because the client may not speak HTTP/2."""
        self._deferred_settings: tuple[tuple[int, int], ...] = role_settings

    def _send_deferred_preface(self) -> None:
        if self._deferred_settings:
            super()._send_preface(self._deferred_settings)
            self._deferred_settings = ()

    def receive(self, data: bytes, now: float) -> None:
        """Check the client preface, and process the bytes that follow it."""
        if self._preface and self.closed is None:
            awaited = self._preface
            part = data[: len(awaited)]
            if not awaited.startswith(part):
                self.put(NOT_HTTP2)
                self.terminate("the client did not send the HTTP/2 connection preface")
                return
            self._preface = awaited[len(part) :]
            data = data[len(part) :]
            if self._preface:
                return
            self._send_deferred_preface()
        super().receive(data, now)

    def _read_fields(self, fields: list[Field], prefix: RequestHeaders | None) -> RequestHeaders:
        return RequestHeaders(fields, prefix)

    def _is_idle(self, stream_id: int) -> bool:
        return stream_id > self.last_stream or not stream_id & 1

    def _on_headers(self, stream_id: int, headers: RequestHeaders, ended: bool) -> None:
        stream = self.streams.get(stream_id)
        if stream is not None:
            if not ended or stream.remote_ended:
                self.reset_stream(stream_id, frames.PROTOCOL_ERROR, "unexpected HEADERS frame in a request")
            else:
                stream.receive(b"", 0, True)  # gRPC ignores request trailers.
        elif self._admit_stream(stream_id):
            if headers.malformed or (ended and headers.content_length):
                self.reset_stream(
                    stream_id, frames.PROTOCOL_ERROR, headers.malformed or CONTENT_LENGTH_MISMATCH
                )
            elif not (self.shedding and self._maybe_shed(stream_id, headers)):
                stream = self.streams[stream_id] = self.accept(self, stream_id)
                stream.content_left = headers.content_length
                stream.on_request(headers, ended)

    def _maybe_shed(self, stream_id: int, headers: RequestHeaders) -> bool:
        """Reject the call if its method is being shed, and return True in that case.

        No stream object is created, so the request's DATA frames are dropped as late frames.
        """
        shedding = self.shedding.get(headers.path)
        if shedding is None or shedding.credentials != headers.authorization:
            return False
        if not shedding.should_reject(self.received_at):
            return False
        self.put(self.header_frames(stream_id, shedding.block, frames.END_STREAM))
        self.rate_limits.expect_late(limits.STREAM_WINDOW_BYTES)
        return True

    def _on_headers_too_large(self, stream_id: int, error: HeadersTooLarge, ended: bool) -> None:
        self.on_limit("metadata")
        stream = self.streams.get(stream_id)
        if stream is not None:
            self.reset_stream(stream_id, frames.ENHANCE_YOUR_CALM, str(error))
        elif self._admit_stream(stream_id):
            stream = self.streams[stream_id] = self.accept(self, stream_id)
            stream.on_request_too_large(error, ended)

    def _admit_stream(self, stream_id: int) -> bool:
        """Return True if a new stream may be opened. Raises `ProtocolError` for an invalid stream id."""
        if not stream_id & 1:
            raise ProtocolError(
                frames.PROTOCOL_ERROR, f"invalid client stream id {stream_id}: it must be odd"
            )
        if stream_id <= self.last_stream:
            if not self.rate_limits.on_late():
                raise ProtocolError(frames.STREAM_CLOSED, f"HEADERS frame on closed stream {stream_id}")
            return False
        self.last_stream = stream_id
        if self.goaway_sent is not None:
            return False  # The GOAWAY frame tells the client that this stream was not processed.
        if len(self.streams) >= self._streams_max:
            self.on_limit("streams")
            self.reset_stream(stream_id, frames.REFUSED_STREAM, "too many concurrent streams")
            return False
        return True

    def sweeps_within(self, timeout: float, now: float, loop: asyncio.AbstractEventLoop) -> bool:
        """Return True if a deadline sweep runs within `timeout` seconds, scheduling one if worthwhile.

        Most calls end long before their deadline and never need a timer. The others get one in the last sweep
        before it.
        """
        if self._sweep_timer is None and timeout >= 2 * SWEEP_SECONDS_MIN:
            pause = min(timeout / 2, SWEEP_SECONDS_MAX)
            self._sweep_timer = loop.call_later(pause, self._sweep_deadlines, loop)
            self._sweep_at = now + pause
        return self._sweep_timer is not None and self._sweep_at < now + timeout

    def _sweep_deadlines(self, loop: asyncio.AbstractEventLoop) -> None:
        self._sweep_timer, now = None, loop.time()
        for call in self.streams.values():
            if call.deadline is not None and not self.sweeps_within(call.deadline - now, now, loop):
                call.start_deadline_timer(now)

    def terminate(self, reason: str) -> None:
        """Cancel the deadline sweep and close the connection."""
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        super().terminate(reason)

    def release(self) -> None:
        """Also drop the callbacks that refer to the server."""
        super().release()
        self.accept = released
        self.on_drained = noop

    def _on_ping_request(self) -> None:
        if self.has_sent:  # A client that receives data may use pings to measure the connection.
            self.has_sent = False
            self._ping_strikes = 0
        elif self.received_at - self._pinged_at < self._ping_interval:
            self._ping_strikes += 1
            if 0 < self._ping_strikes_max < self._ping_strikes:
                raise ProtocolError(frames.ENHANCE_YOUR_CALM, "too_many_pings", "pings")
        self._pinged_at = self.received_at

    def _on_goaway(self, flags: int, stream_id: int, payload: bytes) -> None:
        self.rate_limits.on_control()  # A client that sends GOAWAY closes the connection itself.
        frames.check_goaway(stream_id, payload)

    def fail(self, code: int, message: str, limit: str = "") -> None:
        """Count the exceeded limit, if any, then send GOAWAY and close the connection."""
        if limit and self.closed is None:
            self.on_limit(limit)
        super().fail(code, message, limit)

    def go_away(self) -> None:
        """Start a graceful shutdown with GOAWAY. `on_drained` is called when the accepted calls have ended.

        The client can safely retry all later calls on another connection (RFC 9113 §6.8).
        """
        if self.closed is None and self.goaway_sent is None:
            self._send_deferred_preface()
            self.goaway_sent = self.last_stream
            self.put(frames.goaway(self.last_stream, frames.NO_ERROR))
            if not self.streams:
                self.on_drained()

    def remove_stream(self, stream: Stream[Any]) -> None:
        """Remove a closed stream, and call `on_drained` if it was the last one after GOAWAY."""
        super().remove_stream(stream)
        if self.goaway_sent is not None and not self.streams:
            self.on_drained()
