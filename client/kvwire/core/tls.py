"""A TLS layer between a socket transport and an `H2Protocol`, built on OpenSSL's memory BIOs.

The TLS layers of asyncio and uvloop run the handshake on the event loop, which blocks it for milliseconds,
and keep a 256 KiB buffer per connection. This layer can run the handshake in a thread and has no such buffer.

Invariant: the application protocol neither receives nor sends data before the handshake has succeeded.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import suppress
from typing import Any, cast

RECORD_SIZE_BYTES_MAX = 16_384
"""The largest TLS record (RFC 8446 §5.1). A read of this size always consumes a whole record."""
ALERT_SECONDS_MAX = 1.0
"""The time that a server waits for a rejected client to read the alert and close the connection."""


class Tls(asyncio.Protocol, asyncio.Transport):
    """Acts as the protocol of a socket and as the transport of an application protocol.

    Connect it to a socket, await `handshake`, and then `attach` the application protocol.
    """

    def __init__(self, context: ssl.SSLContext, server_name: str | None = None) -> None:
        """Create the layer. A client passes the `server_name` to verify, and a server passes None."""
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_name is None, server_name)
        self._protocol: asyncio.Protocol | None = None
        self._early = bytearray()
        """Bytes received during the handshake, whose thread may be using the BIOs."""
        self._socket_event = asyncio.Event()
        self._has_ended = False
        self._error: Exception | None = None
        self.handshake_s = 0.0
        """The CPU time that the handshake took, in seconds."""

    async def handshake(
        self, executor: Executor | None = None, check: Callable[[ssl.SSLObject], None] | None = None
    ) -> None:
        """Perform the handshake, in `executor` if one is given.

        `check` may then reject the peer by raising OSError. If the handshake fails, this closes the socket
        and raises OSError, for example `ssl.SSLError`.
        """
        loop = asyncio.get_running_loop()
        try:
            if self._tls.server_side:
                await self._receive()
            while not (await loop.run_in_executor(executor, self._step) if executor else self._step()):
                self._send()
                await self._receive()
            if check is not None:
                check(self._tls)
            self._send()
            self._check_open()
        except ssl.SSLError:
            await self._close_with_alert()
            raise
        except BaseException:
            self._socket.close()
            raise

    async def _close_with_alert(self) -> None:
        """Send the alert that says why the handshake failed, and close the socket.

        In TLS 1.3 a client sends data before the server has checked its certificate. Closing a socket with
        unread data resets the connection, and the client may lose the alert. A server therefore discards
        incoming data until the client closes.
        """
        try:
            self._send()
            if self._tls.server_side and not self._socket.is_closing():
                self._has_ended = True
                self._socket_event.clear()
                self._socket.resume_reading()
                with suppress(OSError):  # This includes the TimeoutError.
                    self._socket.write_eof()
                    async with asyncio.timeout(ALERT_SECONDS_MAX):
                        await self._socket_event.wait()
        finally:
            self._socket.close()

    def _step(self) -> bool:
        began = time.thread_time()
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        finally:
            self.handshake_s += time.thread_time() - began
        return True

    async def _receive(self) -> None:
        await self._socket_event.wait()
        self._socket_event.clear()
        self._check_open()
        self._incoming.write(self._early)
        self._early.clear()
        self._socket.resume_reading()

    def _check_open(self) -> None:
        if self._socket.is_closing():
            raise ConnectionResetError("the connection was closed during the TLS handshake")

    def attach(self, protocol: asyncio.Protocol) -> None:
        """Attach the application protocol. Call this in the loop iteration in which the handshake ends."""
        self._protocol = protocol
        self._socket.resume_reading()
        protocol.connection_made(self)
        self.data_received(bytes(self._early))
        self._early.clear()

    def _send(self) -> None:
        data = self._outgoing.read()
        if data and not self._socket.is_closing():
            self._socket.write(data)

    # ---- records, without I/O ------------------------------------------------------------------------------

    def decrypt(self, data: bytes) -> tuple[bytes, bool]:
        """Return the plaintext of the complete records, and False after close_notify. Raises `SSLError`."""
        incoming = self._incoming
        incoming.write(data)
        parts = []
        is_open = True
        try:
            while incoming.pending and is_open:
                parts.append(part := self._tls.read(RECORD_SIZE_BYTES_MAX))
                is_open = bool(part)
        except ssl.SSLWantReadError:
            pass
        return b"".join(parts), is_open

    def encrypt(self, data: bytes | bytearray | memoryview) -> bytes:
        """Return the records for `data`, after any TLS-level replies that are due. Raises `SSLError`."""
        written = self._tls.write(data)
        while written < len(data):
            written += self._tls.write(memoryview(data)[written:])
        return self._outgoing.read()

    def detach(self) -> asyncio.Transport:
        """Return the socket's transport. Only `encrypt` and `decrypt` may be used afterwards."""
        self._protocol = None
        return self._socket

    # ---- `asyncio.Protocol` --------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the socket's transport."""
        self._socket = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        """Decrypt the complete records and pass them on. An invalid record aborts the connection."""
        protocol = self._protocol
        if self._has_ended:
            return
        if protocol is None:
            self._early += data
            self._socket.pause_reading()
            self._socket_event.set()
            return
        try:
            plaintext, is_open = self.decrypt(data)
        except ssl.SSLError as error:
            self._error = error
            self.abort()
            return
        # TLS-level replies are sent with the next write. A normal peer causes only a few of them.
        if self._outgoing.pending > RECORD_SIZE_BYTES_MAX:
            self.abort()
            return
        if plaintext:
            protocol.data_received(plaintext)
        if not is_open:
            self.eof_received()
            self.close()

    def eof_received(self) -> None:
        """Pass on the EOF. No close_notify is required, because HTTP/2 detects truncation itself."""
        if self._protocol is not None:
            self._protocol.eof_received()

    def connection_lost(self, error: Exception | None) -> None:
        """Wake a pending handshake, and notify the application protocol."""
        protocol = self._protocol
        self._protocol = None
        self._has_ended = True
        self._socket_event.set()
        if protocol is not None:
            protocol.connection_lost(self._error or error)

    def pause_writing(self) -> None:
        """Ask the application protocol to stop writing."""
        if self._protocol is not None:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        """Let the application protocol write again."""
        if self._protocol is not None:
            self._protocol.resume_writing()

    # ---- the part of `asyncio.Transport` that `H2Protocol` uses --------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt `data` and write it to the socket. This layer buffers no output."""
        try:
            encrypted = self.encrypt(data)
        except ssl.SSLError as error:
            self._error = error
            self.abort()
            return
        if not self._socket.is_closing():
            self._socket.write(encrypted)

    def _send_close_notify(self) -> None:
        if not self._has_ended:
            self._has_ended = True
            with suppress(ssl.SSLError):  # `unwrap` raises because the peer's close_notify has not arrived.
                self._tls.unwrap()
            self._send()

    def write_eof(self) -> None:
        """Send close_notify and half-close the socket. Data received afterwards is discarded."""
        self._send_close_notify()
        self._socket.write_eof()

    def close(self) -> None:
        """Send close_notify, and close the socket once its output is written."""
        self._send_close_notify()
        self._socket.close()

    def abort(self) -> None:
        """Close the socket immediately."""
        self._has_ended = True
        self._socket.abort()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return the TLS object for "ssl_object", and the socket's information for other names."""
        return self._tls if name == "ssl_object" else self._socket.get_extra_info(name, default)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Replace the application protocol."""
        self._protocol = cast(asyncio.Protocol, protocol)

    def is_closing(self) -> bool:
        """Return True if the socket is closing or closed."""
        return self._socket.is_closing()

    def can_write_eof(self) -> bool:
        """Return True if the socket supports half-closing."""
        return self._socket.can_write_eof()

    def pause_reading(self) -> None:
        """Pause reading from the socket."""
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        """Resume reading from the socket."""
        self._socket.resume_reading()

    def get_write_buffer_size(self) -> int:
        """Return the size of the socket's write buffer in bytes."""
        return self._socket.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the high- and low-water marks of the socket's write buffer."""
        self._socket.set_write_buffer_limits(high, low)
