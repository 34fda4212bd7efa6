"""The client side of an HTTP/2 connection: stream ids, response headers and GOAWAY."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from kvwire.core import frames
from kvwire.core.callbacks import noop
from kvwire.core.connection import Connection
from kvwire.core.frames import PREFACE
from kvwire.core.headers import ResponseHeaders
from kvwire.core.hpack import Field, HeadersTooLarge
from kvwire.core.memory_quota import MemoryQuota
from kvwire.core.stream import Stream

if TYPE_CHECKING:
    from kvwire.client.stream import ClientStream  # noqa: F401  (The base class names it in a string.)


class ClientConnection(Connection["ClientStream"]):
    """An HTTP/2 connection that a client has opened."""

    def __init__(self, metadata_size_max: int, on_change: Callable[[], None]) -> None:
        """Create a connection. `on_change` is called when its ability to open streams may have changed."""
        self._next_id = 1
        self._on_change = on_change
        self.on_lost: Callable[[], None] = noop
        """Called when the connection ends without GOAWAY, before its calls fail."""
        self.is_going_away = False
        """True if no new streams may be opened, after GOAWAY or when the stream ids are used up."""
        self.goaway_reason = ""
        """A description of the server's GOAWAY frame, or "" if none has arrived."""
        self.has_responded = False
        """True once the server has sent response headers for any call."""
        super().__init__(MemoryQuota(1 << 62, ()), metadata_size_max, ((frames.ENABLE_PUSH, 0),))

    def _send_preface(self, role_settings: tuple[tuple[int, int], ...]) -> None:
        self.put(PREFACE)
        super()._send_preface(role_settings)

    def next_id(self) -> int:
        """Allocate the id for a new stream."""
        stream_id = self._next_id
        self._next_id = self._next_id + 2
        if self._next_id > frames.STREAM_ID_MAX:
            self.is_going_away = True
        return stream_id

    def _read_fields(self, fields: list[Field], prefix: ResponseHeaders | None) -> ResponseHeaders:
        return ResponseHeaders(fields if prefix is None else prefix.fields + fields)

    def _is_idle(self, stream_id: int) -> bool:
        return stream_id >= self._next_id or not stream_id & 1

    def _on_headers(self, stream_id: int, headers: ResponseHeaders, ended: bool) -> None:
        stream = self.streams.get(stream_id)
        if stream is None:
            self._on_frame_without_stream(stream_id, 0)
        elif headers.malformed:
            self.reset_stream(stream_id, frames.PROTOCOL_ERROR, headers.malformed)
        elif not headers.is_informational:
            self.has_responded = True
            stream.on_headers(headers, ended)
        elif ended:
            self.reset_stream(
                stream_id, frames.PROTOCOL_ERROR, "informational (1xx) response with END_STREAM"
            )
        else:
            self.rate_limits.on_control()

    def _on_headers_too_large(self, stream_id: int, error: HeadersTooLarge, ended: bool) -> None:
        stream = self.streams.get(stream_id)
        if stream is not None:
            stream.on_headers_too_large(error)

    def _on_settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        super()._on_settings(flags, stream_id, payload)
        self._on_change()

    def remove_stream(self, stream: Stream[Any]) -> None:
        """Remove a closed stream, and notify the owner if that frees a slot or drains the connection."""
        was_full = len(self.streams) >= self.peer_streams_max
        super().remove_stream(stream)
        if was_full or (self.is_going_away and not self.streams):
            self._on_change()

    def _on_goaway(self, flags: int, stream_id: int, payload: bytes) -> None:
        self.rate_limits.on_control()
        frames.check_goaway(stream_id, payload)
        last = frames.word_at(payload, 0) & frames.STREAM_ID_MAX
        code = frames.word_at(payload, 4)
        self.is_going_away = True
        text = payload[8:264].decode("utf-8", "replace")
        self.goaway_reason = (
            f"GOAWAY received; error code: {code}; debug text: {text}" if code or text else "GOAWAY received"
        )
        for stream in [stream for stream in self.streams.values() if stream.id > last]:
            stream.on_unprocessed(f"the server did not process the call ({self.goaway_reason})")
        self._on_change()

    def terminate(self, reason: str) -> None:
        """Close the connection, adding the server's GOAWAY message to the reason."""
        if self.closed is None and not self.is_going_away:
            self.on_lost()
        super().terminate(f"{reason} ({self.goaway_reason})" if self.goaway_reason else reason)

    def detach(self) -> None:
        """Drop the callbacks into the event loop, because another thread takes over the connection."""
        self._on_change = noop
        self.on_lost = noop
        self.on_output_ready = noop
        self.on_output_full = noop
        self.scheduler.on_yield = None

    def release(self) -> None:
        """Also drop the callbacks that refer to the channel."""
        super().release()
        self._on_change = noop
        self.on_lost = noop
