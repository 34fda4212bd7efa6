"""A sans-I/O HTTP/2 connection for gRPC (RFC 9113).

`Connection` parses and buffers frames, and handles settings, connection-level flow control and rate limits.
It uses no socket, event loop or clock: the caller passes received bytes and the time to `receive`, and writes
what `take_parts` returns. The subclasses `ServerConnection` and `ClientConnection` define how streams are
opened.

A connection error sends GOAWAY with the reason and resets every stream.

Invariants:
- No byte is parsed twice. After a frame is processed, only the stream's partial message remains of it.
- Sent data never exceeds the peer's flow-control windows. Received data is checked per stream. The connection
  window is replenished as data arrives, so it does not bound memory.
- After `closed` is set, nothing is delivered and only the output that is already buffered is sent.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvwire.core import frames, limits
from kvwire.core.callbacks import noop
from kvwire.core.frames import (
    ACK,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    HEADER_SIZE,
    HEADERS,
    PADDED,
    PING,
    PRIORITY_FLAG,
    PUSH_PROMISE,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    ProtocolError,
    read_frame_header,
)
from kvwire.core.hpack import BLOCK_WORK_SHIFT, Field, HeaderDecoder, HeadersTooLarge
from kvwire.core.large_messages import LargeMessages
from kvwire.core.memory_quota import MemoryQuota
from kvwire.core.rate_limits import RateLimits
from kvwire.core.scheduler import Scheduler
from kvwire.core.stream import Stream

PRIORITY_SIZE: Final = 5
SETTINGS_WORK_SHIFT: Final = 9
"""Every 2**9 bytes of a SETTINGS payload count as one more unit of work."""
ZERO_COPY_BYTES_MIN: Final = 4 * limits.KIB
"""Smaller DATA payloads are copied, which is cheaper than writing them as a separate buffer."""


class Connection[AnyStream: Stream[Any]]:
    """The state of an HTTP/2 connection that is common to the client and the server."""

    def __init__(
        self, memory: MemoryQuota, metadata_size_max: int, role_settings: tuple[tuple[int, int], ...]
    ) -> None:
        """Create a connection. `role_settings` follow the common ones in the first SETTINGS frame."""
        self.on_output_ready: Callable[[], object] = noop
        """Called when the output buffer stops being empty."""
        self.on_output_full: Callable[[], None] = noop
        """Called when the output buffer is so large that it must be written immediately."""
        self.is_writable = True
        """False while the transport applies backpressure. No DATA frames are sent then."""
        self.sent_bytes = 0
        """The data that `Stream.send` has sent on all streams, at once or from their queues."""
        self.has_sent = False
        """True if HEADERS or DATA were sent since the server last received a PING."""
        self.frame_size_max = limits.FRAME_SIZE_BYTES_MAX
        """The largest frame payload to send to the peer, in bytes."""
        self._out: list[bytes | memoryview] = []
        self.output_size = 0
        """The size of the output buffer in bytes."""
        self._has_views = False
        self.table_size_sent = False
        """True once the dynamic table size update was sent, so that blocks may bypass `header_frames`."""
        self.streams: dict[int, AnyStream] = {}
        self.closed: str | None = None
        """The reason why the connection was closed, or None while it is open."""
        self.violation: str | None = None
        """The peer's protocol or limit violation, if one closed the connection."""
        self.settings_received = False
        """True once the peer's first SETTINGS frame has arrived."""
        self.buffered_bytes = 0
        self.is_protected = False
        """True if the memory quota should close other connections first."""
        self.quota_released = False
        self.memory = memory
        self._metadata_size_max = metadata_size_max
        self._decoder = HeaderDecoder(metadata_size_max, self._read_fields)
        self._block_size_max = max(4 * metadata_size_max, limits.HEADER_BLOCK_SIZE_BYTES_MAX)
        self._tail = b""
        self._block: tuple[int, bytearray, bool] | None = None
        self._frame_began: float | None = None
        self._block_began = 0.0
        self.work = 0
        """The number of frames and messages processed in this loop iteration."""
        self.has_more = False
        """True if input is left over. The caller must call `resume` in a later loop iteration."""
        self.send_window = frames.WINDOW_DEFAULT
        self.peer_stream_window = frames.WINDOW_DEFAULT
        self.peer_streams_max = frames.STREAM_ID_MAX
        self.last_stream = 0
        """The highest stream id that the peer has opened."""
        self.goaway_sent: int | None = None
        self._consumed_window = 0
        self._progress_due = 0.0
        """The time from which bulk data is acknowledged with a WINDOW_UPDATE."""
        self.large_messages = LargeMessages()
        self.scheduler = Scheduler(self)
        self.postponed: dict[Stream[Any], None] = {}
        """The streams whose received messages were deferred to a later loop iteration."""
        self.rate_limits = RateLimits()
        self.received_at = 0.0
        """The monotonic time at which bytes were last received, in seconds."""
        self._handlers: dict[int, Callable[[int, int, bytes], None]] = {
            frames.PRIORITY: self._on_priority,
            RST_STREAM: self._on_reset,
            SETTINGS: self._on_settings,
            PUSH_PROMISE: self._on_push_promise,
            PING: self._on_ping,
            GOAWAY: self._on_goaway,
            WINDOW_UPDATE: self._on_window_update,
            CONTINUATION: self._on_continuation,
        }
        self._send_preface(role_settings)

    def _send_preface(self, role_settings: tuple[tuple[int, int], ...]) -> None:
        first = (
            (frames.HEADER_TABLE_SIZE, 0),
            (frames.INITIAL_WINDOW_SIZE, limits.STREAM_WINDOW_BYTES),
            (frames.MAX_HEADER_LIST_SIZE, self._metadata_size_max),
            *role_settings,
        )
        credit = limits.CONNECTION_WINDOW_BYTES - frames.WINDOW_DEFAULT
        self.put(frames.settings(first) + frames.window_update(0, credit))

    # ---- hooks for the client and server subclasses --------------------------------------------------------

    def _read_fields(self, fields: list[Field], prefix: Any) -> Any:
        """Parse a header list. If `prefix` is given, `fields` continue that already parsed list."""
        raise NotImplementedError

    def _on_headers(self, stream_id: int, headers: Any, ended: bool) -> None:
        raise NotImplementedError

    def _on_headers_too_large(self, stream_id: int, error: HeadersTooLarge, ended: bool) -> None:
        raise NotImplementedError

    def _on_goaway(self, flags: int, stream_id: int, payload: bytes) -> None:
        raise NotImplementedError

    def _is_idle(self, stream_id: int) -> bool:
        """Return True if the stream is in the idle state, that is, not yet opened (§5.1)."""
        raise NotImplementedError

    def set_writable(self, is_writable: bool) -> None:
        """Pause or resume the sending of DATA frames, following the transport's backpressure."""
        self.is_writable = is_writable
        self.scheduler.pump()

    # ---- output --------------------------------------------------------------------------------------------

    def put(self, data: bytes) -> None:
        """Append encoded frames to the output buffer."""
        out = self._out
        out.append(data)
        self.output_size += len(data)
        if len(out) == 1:
            self.on_output_ready()
        elif self.output_size > limits.OUTPUT_BATCH_BYTES_MAX:
            self.on_output_full()

    def put_data(self, head: bytes, payload: memoryview) -> None:
        """Append a frame header and its payload to the output buffer, without copying a large payload."""
        if len(payload) < ZERO_COPY_BYTES_MIN:
            self.put(head + payload)
            return
        self._has_views = True
        is_first = not self._out
        self._out += (head, payload)
        self.output_size += len(head) + len(payload)
        if is_first:
            self.on_output_ready()
        if self.output_size > limits.OUTPUT_BATCH_BYTES_MAX:
            self.on_output_full()

    def take_parts(self) -> list[bytes | memoryview]:
        """Empty the output buffer and return its contents, in several parts if that avoids copying."""
        out = self._out
        has_views = self._has_views
        self._out = []
        self.output_size = 0
        self._has_views = False
        return out if has_views or len(out) < 2 else [b"".join(out)]

    def header_frames(self, stream_id: int, block: bytes, flags: int) -> bytes:
        """Encode a header block as frames. It must be the next block that is sent.

        The first block of a connection starts with a dynamic table size update to 0 (RFC 7541 §4.2).
        """
        if not self.table_size_sent:
            self.table_size_sent = True
            block = b"\x20" + block
        self.has_sent = True
        return frames.headers(stream_id, block, flags, self.frame_size_max)

    # ---- input ---------------------------------------------------------------------------------------------

    def receive(self, data: bytes, now: float) -> None:
        """Process bytes received at the monotonic time `now`.

        A protocol error closes the connection and is not raised.
        """
        if self.closed is not None:
            return
        self.received_at = now
        self.rate_limits.tick(now)
        tail = self._tail
        if len(tail) >= HEADER_SIZE and not self.has_more:
            missing = HEADER_SIZE + (read_frame_header(tail, 0)[0] >> 8) - len(tail)
            if 0 < missing < len(data):  # Join only the incomplete frame, to avoid copying all of `data`.
                self._parse(tail + data[:missing], now)
                if self.closed is None:
                    self._parse(data, now, missing)
                return
        self._parse(tail + data if tail else data, now)

    def resume(self, now: float) -> None:
        """Continue processing the input that `receive` left over."""
        if self.closed is None:
            self._parse(self._tail, now)

    def _parse(self, data: bytes, now: float, position: int = 0) -> None:
        self.work = 0
        self.has_more = False
        try:
            for stream in list(self.postponed) if self.postponed else []:
                stream.resume()
            if self.closed is None:
                self._frames(data, position)
        except ProtocolError as error:
            self.fail(error.code, error.message, error.limit)
            return
        if not self._tail or self.has_more:
            self._frame_began = None
        elif self._frame_began is None or len(self._tail) < len(data):
            self._frame_began = now  # A frame was completed, so the timeout restarts.

    def partial_frame_age(self, now: float) -> float:
        """Return the seconds since the incomplete frame or header block began, or 0 if there is none."""
        began = now if self._frame_began is None else self._frame_began
        return now - min(began, self._block_began if self._block is not None else now)

    def _frames(self, data: bytes, position: int) -> None:  # noqa: C901 - One loop parses all frames.
        end = len(data)
        streams = self.streams
        blocks = self._decoder.blocks
        while end - position >= HEADER_SIZE:
            if self.work >= limits.WORK_PER_ITERATION_MAX:
                self.has_more = True
                break
            self.work += 1
            word, flags, stream_id = read_frame_header(data, position)
            size = word >> 8
            kind = word & 0xFF
            start = position + HEADER_SIZE
            if size > limits.FRAME_SIZE_BYTES_MAX:
                raise ProtocolError(
                    frames.FRAME_SIZE_ERROR,
                    f"frame of {size} bytes exceeds SETTINGS_MAX_FRAME_SIZE ({limits.FRAME_SIZE_BYTES_MAX})",
                )
            if end - start < size:
                break
            stream_id &= frames.STREAM_ID_MAX
            position = start + size
            payload = data[start:position]
            if self._block is not None and (kind != CONTINUATION or stream_id != self._block[0]):
                raise ProtocolError(frames.PROTOCOL_ERROR, "expected a CONTINUATION frame of the same stream")
            if kind == DATA:
                self._consumed_window += size
                if self._consumed_window >= limits.CONNECTION_WINDOW_BYTES // 4 or (
                    size >= limits.BULK_FRAME_SIZE_BYTES and self.received_at >= self._progress_due
                ):
                    self._progress_due = self.received_at + limits.PROGRESS_INTERVAL_SECONDS
                    self.put(frames.window_update(0, self._consumed_window))
                    self._consumed_window = 0
                if flags & PADDED:
                    payload = frames.without_padding(payload)
                stream = streams.get(stream_id)
                if stream is None:
                    self._on_frame_without_stream(stream_id, size)
                else:
                    if not payload and not flags & END_STREAM:
                        self.rate_limits.on_control()
                    stream.receive(payload, size, flags & END_STREAM != 0)
                    if flags & PADDED:
                        stream.replenish()
            elif kind == HEADERS:
                if flags & (PADDED | PRIORITY_FLAG):
                    payload = self._header_block_fragment(payload, flags, stream_id)
                if flags & END_HEADERS:
                    headers = blocks.get(payload)
                    if headers is not None:
                        self._on_headers(stream_id, headers, flags & END_STREAM != 0)
                    else:
                        self._on_block(stream_id, payload, flags & END_STREAM != 0)
                else:
                    self._block = (stream_id, bytearray(payload), flags & END_STREAM != 0)
                    self._block_began = self.received_at
                    self.charge(len(payload))
            else:
                handler = self._handlers.get(kind)
                if handler is None:
                    self.rate_limits.on_control()  # Unknown frame types are ignored (§4.1).
                elif not self.settings_received and kind != SETTINGS:
                    raise ProtocolError(frames.PROTOCOL_ERROR, "the first frame is not SETTINGS")
                else:
                    handler(flags, stream_id, payload)
            if self.closed is not None:
                return
        self._tail = data[position:]

    def _on_frame_without_stream(self, stream_id: int, size: int) -> None:
        if self._is_idle(stream_id):
            raise ProtocolError(frames.PROTOCOL_ERROR, f"DATA or HEADERS frame on idle stream {stream_id}")
        self.rate_limits.on_late(size)

    def _header_block_fragment(self, payload: bytes, flags: int, stream_id: int) -> bytes:
        if flags & PADDED:
            payload = frames.without_padding(payload)
        if flags & PRIORITY_FLAG:
            if len(payload) < PRIORITY_SIZE:
                raise ProtocolError(frames.FRAME_SIZE_ERROR, "HEADERS frame with truncated priority fields")
            if frames.word_at(payload, 0) & frames.STREAM_ID_MAX == stream_id:
                raise ProtocolError(frames.PROTOCOL_ERROR, f"stream {stream_id} depends on itself")
            payload = payload[PRIORITY_SIZE:]
        return payload

    def _on_block(self, stream_id: int, block: bytes, ended: bool) -> None:
        if not self.settings_received:
            raise ProtocolError(frames.PROTOCOL_ERROR, "the first frame is not SETTINGS")
        try:
            headers, cost = self._decoder.read(block)
        except HeadersTooLarge as error:
            self.work += len(block) >> BLOCK_WORK_SHIFT
            self._on_headers_too_large(stream_id, error, ended)
            return
        self.work += cost
        self._on_headers(stream_id, headers, ended)

    # ---- control frames ------------------------------------------------------------------------------------

    def _on_continuation(self, flags: int, stream_id: int, payload: bytes) -> None:
        self.rate_limits.on_control()
        if self._block is None:
            raise ProtocolError(frames.PROTOCOL_ERROR, "CONTINUATION frame without a preceding HEADERS frame")
        block = self._block[1]
        block += payload
        self.charge(len(payload))
        if self._block is None:
            return
        if len(block) > self._block_size_max:
            raise ProtocolError(
                frames.ENHANCE_YOUR_CALM, f"header block exceeds {self._block_size_max} bytes", "metadata"
            )
        if flags & END_HEADERS:
            _, _, ended = self._block
            self._block = None
            self.charge(-len(block))
            self._on_block(stream_id, bytes(block), ended)

    def _on_priority(self, flags: int, stream_id: int, payload: bytes) -> None:
        self.rate_limits.on_control()
        if not stream_id:
            raise ProtocolError(frames.PROTOCOL_ERROR, "PRIORITY frame on stream 0")
        if len(payload) != PRIORITY_SIZE:
            raise ProtocolError(frames.FRAME_SIZE_ERROR, f"PRIORITY frame with invalid length {len(payload)}")

    def _on_push_promise(self, flags: int, stream_id: int, payload: bytes) -> None:
        raise ProtocolError(frames.PROTOCOL_ERROR, "PUSH_PROMISE frame, but server push is disabled")

    def _on_reset(self, flags: int, stream_id: int, payload: bytes) -> None:
        if len(payload) != 4:
            raise ProtocolError(
                frames.FRAME_SIZE_ERROR, f"RST_STREAM frame with invalid length {len(payload)}"
            )
        if self._is_idle(stream_id):
            raise ProtocolError(frames.PROTOCOL_ERROR, f"RST_STREAM frame on idle stream {stream_id}")
        stream = self.streams.get(stream_id)
        if stream is None:
            self.rate_limits.on_late()
            return
        if not stream.discards and self.received_at - stream.began < limits.RESET_SECONDS_MIN:
            self.rate_limits.on_reset()
        stream.on_reset(code := frames.word_at(payload, 0), f"Received RST_STREAM with error code {code}")

    def _on_settings(self, flags: int, stream_id: int, payload: bytes) -> None:
        self.rate_limits.on_settings()
        if stream_id:
            raise ProtocolError(
                frames.PROTOCOL_ERROR, f"SETTINGS frame on stream {stream_id}, expected stream 0"
            )
        if flags & ACK:
            if payload:
                raise ProtocolError(frames.FRAME_SIZE_ERROR, "SETTINGS acknowledgment with a payload")
            self._decoder.disable_dynamic_table()
            return
        if len(payload) % 6:
            raise ProtocolError(frames.FRAME_SIZE_ERROR, f"SETTINGS frame with invalid length {len(payload)}")
        for key, value in dict(frames.read_settings(payload)).items():  # The last value of a setting wins.
            if key == frames.INITIAL_WINDOW_SIZE:
                self._set_stream_window(value)
            elif key == frames.MAX_FRAME_SIZE:
                if not 16_384 <= value <= 16_777_215:
                    raise ProtocolError(frames.PROTOCOL_ERROR, f"invalid SETTINGS_MAX_FRAME_SIZE {value}")
                self.frame_size_max = min(value, limits.SENT_FRAME_SIZE_BYTES_MAX)
            elif key == frames.MAX_CONCURRENT_STREAMS:
                self.peer_streams_max = value
            elif key == frames.ENABLE_PUSH and value > 1:
                raise ProtocolError(frames.PROTOCOL_ERROR, f"invalid SETTINGS_ENABLE_PUSH {value}")
        self.settings_received = True
        self.put(frames.frame(SETTINGS, ACK, 0))
        self.work += len(payload) >> SETTINGS_WORK_SHIFT
        self.scheduler.pump()

    def _set_stream_window(self, size: int) -> None:
        if size > frames.WINDOW_MAX:
            raise ProtocolError(frames.FLOW_CONTROL_ERROR, f"invalid SETTINGS_INITIAL_WINDOW_SIZE {size}")
        self.work += len(self.streams)
        change = size - self.peer_stream_window
        self.peer_stream_window = size
        for stream in self.streams.values():
            stream.send_window += change  # The window may become negative (§6.9.2).
            if stream.send_window > frames.WINDOW_MAX:
                raise ProtocolError(
                    frames.FLOW_CONTROL_ERROR, f"flow-control window of stream {stream.id} overflows"
                )
            if stream.is_blocked:
                self.scheduler.add(stream)

    def _on_ping(self, flags: int, stream_id: int, payload: bytes) -> None:
        self.rate_limits.on_control()
        if stream_id:
            raise ProtocolError(frames.PROTOCOL_ERROR, f"PING frame on stream {stream_id}, expected stream 0")
        if len(payload) != 8:
            raise ProtocolError(frames.FRAME_SIZE_ERROR, f"PING frame with invalid length {len(payload)}")
        if not flags & ACK:  # An ACK needs no handling, because any received byte satisfies the keepalive.
            self._on_ping_request()
            self.put(frames.frame(PING, ACK, 0, payload))

    def _on_ping_request(self) -> None:
        """Handle a PING from the peer. The server overrides this to enforce its keepalive policy."""

    def ping(self, payload: bytes) -> None:
        """Send a PING frame with an 8-byte `payload`."""
        self.put(frames.frame(PING, 0, 0, payload))

    # ---- flow control --------------------------------------------------------------------------------------

    def _on_window_update(self, flags: int, stream_id: int, payload: bytes) -> None:
        self.rate_limits.on_window_update()
        if len(payload) != 4:
            raise ProtocolError(
                frames.FRAME_SIZE_ERROR, f"WINDOW_UPDATE frame with invalid length {len(payload)}"
            )
        increment = frames.word_at(payload, 0) & frames.WINDOW_MAX
        if not stream_id:
            self.send_window += increment
            if not increment:
                raise ProtocolError(frames.PROTOCOL_ERROR, "WINDOW_UPDATE frame with an increment of 0")
            if self.send_window > frames.WINDOW_MAX:
                raise ProtocolError(
                    frames.FLOW_CONTROL_ERROR, "flow-control window of the connection overflows"
                )
            self.scheduler.pump()
            return
        stream = self.streams.get(stream_id)
        if stream is None:
            if self._is_idle(stream_id):
                raise ProtocolError(frames.PROTOCOL_ERROR, f"WINDOW_UPDATE frame on idle stream {stream_id}")
            return
        stream.send_window += increment
        if not increment or stream.send_window > frames.WINDOW_MAX:
            code = frames.FLOW_CONTROL_ERROR if increment else frames.PROTOCOL_ERROR
            self.reset_stream(
                stream_id, code, f"the peer sent a WINDOW_UPDATE with invalid increment {increment}"
            )
        elif stream.is_blocked:
            self.pump(stream)

    def pump(self, stream: Stream[Any]) -> None:
        """Schedule a stream's queued data, and send as much as flow control allows."""
        self.scheduler.add(stream)
        self.scheduler.pump()

    def charge(self, size: int) -> None:
        """Charge `size` buffered bytes to this connection's memory quota. A negative size releases them."""
        if self.quota_released:
            return
        self.buffered_bytes += size
        self.memory.add(size)

    # ---- closing -------------------------------------------------------------------------------------------

    def remove_stream(self, stream: Stream[Any]) -> None:
        """Remove a closed stream, and tolerate the frames that the peer may still have in flight for it."""
        if stream.id in self.streams:
            del self.streams[stream.id]
        if stream.remote_ended and stream.local_ended:
            return  # Both sides have ended the stream, so no frames are in flight.
        self.rate_limits.expect_late(0 if stream.remote_ended else stream.receive_window)

    def reset_stream(self, stream_id: int, code: int, reason: str) -> None:
        """Reset a stream because of a stream error by the peer (§5.4.2).

        Raises `ProtocolError` if the peer causes too many resets.
        """
        self.put(frames.rst_stream(stream_id, code))
        stream = self.streams.get(stream_id)
        if stream is not None:
            stream.on_reset(code, reason)
        else:
            self.rate_limits.expect_late(limits.STREAM_WINDOW_BYTES)
        self.rate_limits.on_reset()

    def fail(self, code: int, message: str, limit: str = "") -> None:
        """Send GOAWAY and close the connection. `limit` names the exceeded limit, if there is one."""
        if self.closed is None:
            self.violation = message
            # The last stream id must not increase from one GOAWAY to the next (§6.8).
            last = self.last_stream if self.goaway_sent is None else self.goaway_sent
            self.put(frames.goaway(last, code, message.encode()[:256]))
            self.terminate(message)

    def abort(self, reason: str) -> None:
        """Close the connection because it uses too much of the memory quota."""
        self.fail(frames.ENHANCE_YOUR_CALM, reason, "memory")

    def terminate(self, reason: str) -> None:
        """Mark the connection as closed, reset every stream and release the buffers."""
        if self.closed is not None:
            return
        self.closed = reason
        for stream in list(self.streams.values()):
            stream.on_reset(None, reason)
        self._tail = b""
        self._block = None
        self.has_more = False
        self._decoder.clear_caches()
        self.charge(-self.buffered_bytes)
        self.quota_released = True
        self.on_output_ready()

    def release(self) -> None:
        """Break a closed connection's reference cycles, so that it is freed without a garbage collection.

        This is not part of `terminate`, which may be called while a frame is being parsed.
        """
        self.on_output_ready = noop
        self.on_output_full = noop
        self._handlers.clear()
        self._decoder.release()
        self.scheduler.release()
