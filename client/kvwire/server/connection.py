"""The server's role: the peer's preface, streams that the peer opens, pings that come too often, going away."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from kvwire.core import frames, limits
from kvwire.core.connection import Connection
from kvwire.core.frames import PREFACE, ProtocolError
from kvwire.core.header_block import Field, HeadersTooLarge
from kvwire.core.headers import RequestHead
from kvwire.core.memory import Memory
from kvwire.core.output import nothing, released
from kvwire.core.stream import CONTENT_OF_WRONG_LENGTH
from kvwire.server.responses import Shedding

LOOK_SECONDS_MIN: Final = 0.1
LOOK_SECONDS_MAX: Final = 1.0
FLOOD_WORK: Final = 3 * limits.WORK_PER_TURN_MAX
"""More frames a turn, of a read of which calls were shed: those cost little, and a refusal should not have to queue."""
FOR_STRANGERS: Final = (
    b"This port speaks gRPC, which needs HTTP/2, without TLS unless it was set up.\n"
    b"Call it by a gRPC client, such as grpcurl; a load balancer may check it by TCP or by gRPC's health checks.\n"
)
NOT_HTTP2: Final = (
    b"HTTP/1.1 505 HTTP Version Not Supported\r\nContent-Type: text/plain\r\nContent-Length: %d\r\nConnection: close\r\n\r\n%s"
    % (
        len(FOR_STRANGERS),
        FOR_STRANGERS,
    )
)
"""For whoever speaks something else. HTTP/1 shows it to people; TLS clients say that this is not TLS."""

if TYPE_CHECKING:
    from kvwire.server.call import ServerCall


class ServerConnection(Connection["ServerCall"]):
    """One connection of a server."""

    def __init__(
        self,
        memory: Memory,
        metadata_size_max: int,
        streams_max: int,
        ping_interval_s_min: float,
        accept: Callable[[ServerConnection, int], ServerCall],
        ping_strikes_max: int = 2,
    ) -> None:
        """`accept(connection, stream id)` makes the stream of a call. A ping may come every `ping_interval_s_min` seconds while
        nothing else is answered; more than `ping_strikes_max` (0: any number) that come earlier end the connection."""
        self._preface = PREFACE
        self._look: asyncio.TimerHandle | None = None
        self._look_at = 0.0
        self._shed_at = -1.0
        self.shedding: dict[bytes, Shedding] = {}
        """By path; see `ServerCall.shed_alike`."""
        self._streams_max, self._accept = streams_max, accept
        self._ping_interval, self._pinged_at = ping_interval_s_min, float("-inf")
        self._ping_strikes, self._ping_strikes_max = 0, ping_strikes_max
        self.on_drained: Callable[[], None] = lambda: None
        self.on_limit: Callable[[str], None] = lambda limit: None
        """Told which of `limits.COUNTED` the peer ran into."""
        super().__init__(memory, metadata_size_max, ((frames.MAX_CONCURRENT_STREAMS, streams_max),))

    def _begin(self, announced: tuple[tuple[int, int], ...]) -> None:
        """Says nothing yet: whoever connects may speak something else, or nothing."""
        self._announced: tuple[tuple[int, int], ...] = announced

    def _greet(self) -> None:
        if self._announced:
            super()._begin(self._announced)
            self._announced = ()

    def receive(self, data: bytes, now: float) -> None:
        """Takes what came from the peer; see `Connection.receive`."""
        if self._preface and self.closed is None:
            awaited = self._preface
            part = data[: len(awaited)]
            if not awaited.startswith(part):
                self.put(NOT_HTTP2)
                self.lose("the client does not speak HTTP/2")
                return
            self._preface, data = awaited[len(part) :], data[len(part) :]
            if self._preface:
                return
            self._greet()
        super().receive(data, now)

    def _frames(self, data: bytes, position: int) -> None:
        if self._shed_at == self.received_at:
            self.work -= FLOOD_WORK
        super()._frames(data, position)

    def _read_fields(self, fields: list[Field], begun: RequestHead | None) -> RequestHead:
        return RequestHead(fields, begun)

    def _is_idle(self, stream_id: int) -> bool:
        return stream_id > self.last_stream or not stream_id & 1

    def _on_headers(self, stream_id: int, made: RequestHead, ended: bool) -> None:
        stream = self.streams.get(stream_id)
        if stream is not None:
            if not ended or stream.remote_ended:
                self.refuse(stream_id, frames.PROTOCOL_ERROR, "headers within a request")
            else:
                stream.receive(b"", 0, True)  # Trailers of a request say nothing in gRPC.
        elif self._opens(stream_id):
            if made.malformed or (ended and made.content_length):
                self.refuse(stream_id, frames.PROTOCOL_ERROR, made.malformed or CONTENT_OF_WRONG_LENGTH)
            elif not (self.shedding and self._sheds(stream_id, made.path)):
                stream = self.streams[stream_id] = self._accept(self, stream_id)
                stream.content_left = made.content_length
                stream.on_request(made, ended)

    def _sheds(self, stream_id: int, path: bytes) -> bool:
        """Whether the call is refused by its headers. It never has a stream: its request is dropped as one that comes late."""
        shedding = self.shedding.get(path)
        if shedding is None or not shedding.refuses(self.received_at):
            return False
        self._shed_at = self.received_at
        self.put(self.header_frames(stream_id, shedding.block, frames.END_STREAM))
        self.rate_limits.expect_late(limits.STREAM_WINDOW_BYTES)
        return True

    def _on_headers_too_large(self, stream_id: int, error: HeadersTooLarge, ended: bool) -> None:
        self.on_limit("metadata")
        stream = self.streams.get(stream_id)
        if stream is not None:
            self.refuse(stream_id, frames.ENHANCE_YOUR_CALM, str(error))
        elif self._opens(stream_id):
            stream = self.streams[stream_id] = self._accept(self, stream_id)
            stream.on_request_too_large(error, ended)

    def _opens(self, stream_id: int) -> bool:
        """Whether a stream begins here. Raises `ProtocolError` for ids that no client may use."""
        if not stream_id & 1:
            raise ProtocolError(frames.PROTOCOL_ERROR, f"a client's stream must not have the id {stream_id}")
        if stream_id <= self.last_stream:
            if not self.rate_limits.on_late():
                raise ProtocolError(frames.STREAM_CLOSED, f"headers on stream {stream_id}, which is closed")
            return False
        self.last_stream = stream_id
        if self.goaway_sent is not None:
            return False  # The client learns that it was not looked at.
        if len(self.streams) >= self._streams_max:
            self.on_limit("streams")
            self.refuse(stream_id, frames.REFUSED_STREAM, "too many streams")
            return False
        return True

    def looks_within(self, timeout: float, now: float, loop: asyncio.AbstractEventLoop) -> bool:
        """Whether a call's deadline needs no timer yet: most end long before it, and the others get theirs at the last
        look before it."""
        if self._look is None and timeout >= 2 * LOOK_SECONDS_MIN:
            pause = min(timeout / 2, LOOK_SECONDS_MAX)
            self._look, self._look_at = loop.call_later(pause, self._keep_deadlines, loop), now + pause
        return self._look is not None and self._look_at < now + timeout

    def _keep_deadlines(self, loop: asyncio.AbstractEventLoop) -> None:
        self._look, now = None, loop.time()
        for call in self.streams.values():
            if call.deadline is not None and not self.looks_within(call.deadline - now, now, loop):
                call.keep_deadline(now)

    def lose(self, why: str) -> None:
        """See `Connection.lose`."""
        if self._look is not None:
            self._look.cancel()
        super().lose(why)

    def release(self) -> None:
        """See `Connection.release`."""
        super().release()
        self._accept = released
        self.on_drained = nothing

    def _on_pinged(self) -> None:
        if self.has_sent:  # Who gets data may measure the connection by pings.
            self.has_sent, self._ping_strikes = False, 0
        elif self.received_at - self._pinged_at < self._ping_interval:
            self._ping_strikes += 1
            if 0 < self._ping_strikes_max < self._ping_strikes:
                raise ProtocolError(frames.ENHANCE_YOUR_CALM, "too_many_pings", "pings")
        self._pinged_at = self.received_at

    def _on_goaway(self, flags: int, stream_id: int, payload: bytes) -> None:
        self.rate_limits.on_control()  # A client that goes away closes its connection itself.
        frames.check_goaway(stream_id, payload)

    def fail(self, code: int, message: str, limit: str = "") -> None:
        """The client is told why, and the connection is over."""
        if limit and self.closed is None:
            self.on_limit(limit)
        super().fail(code, message, limit)

    def go_away(self) -> None:
        """Tells the client that the calls which we have looked at were the last ones; `on_drained` follows when they are over.
        (The others it may safely make elsewhere, RFC 9113 §6.8.)"""
        if self.closed is None and self.goaway_sent is None:
            self._greet()
            self.goaway_sent = self.last_stream
            self.put(frames.goaway(self.last_stream, frames.NO_ERROR))
            if not self.streams:
                self.on_drained()

    def forget(self, stream: Any) -> None:
        """A stream is closed."""
        super().forget(stream)
        if self.goaway_sent is not None and not self.streams:
            self.on_drained()
