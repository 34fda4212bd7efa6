"""The asyncio protocol that connects a sans-I/O `Connection` to a transport.

It feeds received bytes to the connection, batches the output of each loop iteration into one write, and
implements timeouts, keepalive and graceful close.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from kvwire.core import limits
from kvwire.core.callbacks import noop
from kvwire.core.connection import Connection
from kvwire.core.keepalive import KEEPALIVE_TIMED_OUT, Keepalive

GOAWAY_LINGER_SECONDS = 1.0
"""The time that a peer has to read the GOAWAY frame after a connection error."""


class H2Protocol(asyncio.Protocol):
    """Drives one HTTP/2 connection over an asyncio transport."""

    drains_input_on_close = True
    """True if deferred input is still processed after the peer disconnects.

    A client needs the remaining responses. A server has no use for the requests of a departed client.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        connection: Connection[Any],
        on_made: Callable[[H2Protocol], None],
        on_lost: Callable[[H2Protocol], None],
    ) -> None:
        self.connection = connection
        self._loop = loop
        self._on_made = on_made
        self._on_lost = on_lost
        self.transport: asyncio.Transport | None = None
        self._receive = connection.receive
        self._time = loop.time
        self.made_at = loop.time()
        self._closing: asyncio.TimerHandle | None = None
        self._is_reading_paused = False
        self._is_half_closed = False
        self._write_buffer_size = 0
        self.keepalive = Keepalive(connection, self.made_at)
        connection.on_output_ready = partial(loop.call_soon, self.flush)
        connection.on_output_full = self.flush
        connection.scheduler.on_yield = self._schedule_send

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Take over the transport and write the pending output."""
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(limits.WRITE_BUFFER_BYTES_MAX)
        self._on_made(self)
        self.flush()

    def data_received(self, data: bytes) -> None:
        """Process received bytes, and yield to other connections if there is too much work."""
        connection = self.connection
        self._receive(data, self._time())
        if (
            connection.has_more or len(data) > limits.READ_PER_ITERATION_BYTES_MAX
        ) and not self._is_reading_paused:
            self._defer_input()
        if connection.closed is not None:
            self.half_close(GOAWAY_LINGER_SECONDS)

    def _defer_input(self) -> None:
        """Pause reading, so that other connections run before the remaining input is processed."""
        self._is_reading_paused = True
        if self.transport is not None:
            self.transport.pause_reading()
        self._loop.call_soon(self._resume_input)

    def _drain_input(self) -> None:
        """Process all deferred input now, because the connection is about to close."""
        connection = self.connection
        if not self.drains_input_on_close:
            return
        while connection.has_more and connection.closed is None:
            connection.resume(self._time())

    def _resume_input(self) -> None:
        connection = self.connection
        transport = self.transport
        connection.resume(self._time())
        if connection.has_more:
            self._loop.call_soon(self._resume_input)
            return
        self._is_reading_paused = False
        if transport is not None and not transport.is_closing():
            transport.resume_reading()
            if connection.closed is not None:
                self.half_close(GOAWAY_LINGER_SECONDS)

    def eof_received(self) -> None:
        """Process the remaining input and close the connection."""
        self._drain_input()
        self.connection.terminate("the peer closed the connection")

    def connection_lost(self, error: Exception | None) -> None:
        """Close the connection and notify the owner."""
        if self._closing is not None:
            self._closing.cancel()
        self._drain_input()
        self.connection.terminate(f"the connection is lost: {error}" if error else "the connection is closed")
        self._on_lost(self)
        self.release()

    def on_setup_failed(self) -> None:
        """Clean up after the event loop's method that connects this protocol has raised.

        If that is cancelled after `connection_made`, uvloop closes the socket without `connection_lost`.
        `is_closing` then still returns False, but every write raises.
        """
        if self.transport is not None:
            self.transport = None
            self.connection_lost(None)
        self.release()

    def release(self) -> None:
        """Break the reference cycles once the socket is gone, so that no garbage collection is needed."""
        self.connection.release()
        self._on_made = noop
        self._on_lost = noop
        self.transport = None

    def pause_writing(self) -> None:
        """Stop sending DATA frames, because the transport's write buffer is full."""
        self.connection.set_writable(False)

    def resume_writing(self) -> None:
        """Resume sending DATA frames, because the transport's write buffer has drained."""
        self._charge_write_buffer(0)
        self.connection.set_writable(True)

    def _charge_write_buffer(self, size: int) -> None:
        """Charge the size of the transport's write buffer to the connection's memory quota."""
        change = size - self._write_buffer_size
        self._write_buffer_size = size
        self.connection.charge(change)

    def _schedule_send(self) -> None:
        self._loop.call_soon(self.connection.scheduler.resume)

    def flush(self) -> None:
        """Write all buffered output to the transport."""
        connection = self.connection
        transport = self.transport
        if transport is None or not connection.output_size:
            return
        parts = connection.take_parts()
        if transport.is_closing() or self._is_half_closed:
            return
        if len(parts) == 1:
            transport.write(parts[0])
        else:
            transport.writelines(parts)
        if connection.closed is not None:
            self.half_close(GOAWAY_LINGER_SECONDS)
        elif not connection.is_writable:
            self._charge_write_buffer(transport.get_write_buffer_size())
            if self._write_buffer_size > limits.CONTROL_OUTPUT_BYTES_MAX:
                self.abort("write buffer limit exceeded: the peer is not reading", "unread_output")

    def close(self) -> None:
        """Close the transport once its output is written, or abort it after `CLOSE_SECONDS_MAX`."""
        transport = self.transport
        if transport is None or transport.is_closing():
            return
        if self._closing is None:
            self._closing = self._loop.call_later(limits.CLOSE_SECONDS_MAX, transport.abort)
        self.flush()
        transport.close()

    def half_close(self, timeout: float = limits.CLOSE_SECONDS_MAX) -> None:
        """Half-close the socket, and keep reading until the peer closes or `timeout` seconds pass.

        Data that arrives at a closed socket triggers a TCP reset, which could destroy our final frames.
        """
        transport = self.transport
        if transport is None or self._closing is not None:
            return
        if not transport.can_write_eof():
            self.close()
            return
        self._closing = self._loop.call_later(timeout, transport.abort)
        self.flush()
        self._is_half_closed = True
        if not transport.is_closing():
            with contextlib.suppress(OSError):  # The peer has disconnected, and `connection_lost` follows.
                transport.write_eof()

    def abort(self, reason: str, limit: str = "") -> None:
        """Close the transport immediately.

        `limit` names the exceeded limit, if there is one. Only the server's subclass uses it, for statistics.
        """
        self.connection.terminate(reason)
        if self.transport is not None:
            self.transport.abort()

    # ---- timeouts and keepalive ----------------------------------------------------------------------------

    def check(self, now: float) -> None:
        """Abort the connection if its preface or a frame has timed out. Call this about once a second."""
        connection = self.connection
        if not connection.settings_received:
            if now - self.made_at > limits.HANDSHAKE_SECONDS_MAX:
                self.abort("timed out waiting for the HTTP/2 connection preface", "handshake_time")
        elif connection.partial_frame_age(now) > limits.FRAME_SECONDS_MAX:
            self.abort("timed out waiting for the rest of a frame", "frame_time")

    def keep_alive(self, now: float, interval: float, timeout: float) -> float:
        """Ping an idle peer, and abort the connection if it does not respond within `timeout` seconds.

        Return the seconds until the next call.
        """
        if not self.connection.settings_received:
            return interval  # The handshake has its own timeout.
        after = self.keepalive.check(now, interval, timeout)
        if after is None:
            self.abort(KEEPALIVE_TIMED_OUT)
            return interval
        return after
