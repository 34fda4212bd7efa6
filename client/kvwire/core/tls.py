"""Between a socket and its `Link`: hands bytes to OpenSSL, and takes them back. All of the protocol is OpenSSL's.

The event loops' own layers compute a handshake on the loop, some milliseconds in which nobody is served, and keep a buffer of
256 KiB for each connection.

Invariant: the link hears nothing, and can say nothing, before the handshake has succeeded.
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
"""RFC 8446, section 5.1. A read of so many leaves nothing of a record behind."""
ALERT_SECONDS_MAX = 1.0
"""The time that a server waits for a rejected client to read the alert and close the connection."""


class Tls(asyncio.Protocol, asyncio.Transport):
    """The socket's protocol, and the link's transport. Connect it, `shake_hands`, then have it `carry` a link."""

    def __init__(self, context: ssl.SSLContext, server_name: str | None = None) -> None:
        """`server_name`: what the other side's certificate must say; None: this is the server."""
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_name is None, server_name)
        self._link: asyncio.Protocol | None = None
        self._early = bytearray()
        self._has_news = asyncio.Event()
        """What comes during the handshake, whose thread may be at the other buffers."""
        self._has_ended = False
        self._error: Exception | None = None
        self.handshake_s = 0.0
        """Processor time."""

    async def shake_hands(
        self, executor: Executor | None = None, check: Callable[[ssl.SSLObject], None] | None = None
    ) -> None:
        """Perform the handshake, in `executor` if one is given. `check` may then reject the peer by raising OSError.

        Raises OSError, such as `ssl.SSLError`; the socket is closed then.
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

        In TLS 1.3 a client sends data before the server has checked its certificate. Closing a socket with unread data resets
        the connection, and the client may lose the alert. So a server discards what arrives until the client closes.
        """
        try:
            self._send()
            if self._tls.server_side and not self._socket.is_closing():
                self._has_ended = True
                self._has_news.clear()
                self._socket.resume_reading()
                with suppress(OSError):  # This includes the TimeoutError.
                    self._socket.write_eof()
                    async with asyncio.timeout(ALERT_SECONDS_MAX):
                        await self._has_news.wait()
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
        await self._has_news.wait()
        self._has_news.clear()
        self._check_open()
        self._incoming.write(self._early)
        self._early.clear()
        self._socket.resume_reading()

    def _check_open(self) -> None:
        if self._socket.is_closing():
            raise ConnectionResetError("the connection was closed during the TLS handshake")

    def carry(self, link: asyncio.Protocol) -> None:
        """From now on; in the same turn of the event loop as the handshake's end."""
        self._link = link
        self._socket.resume_reading()
        link.connection_made(self)
        self.data_received(bytes(self._early))
        self._early.clear()

    def _send(self) -> None:
        data = self._outgoing.read()
        if data and not self._socket.is_closing():
            self._socket.write(data)

    # ---- `asyncio.Protocol` ------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """The socket is open."""
        self._socket = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        """The link gets what whole records say. One that is not authentic ends the connection."""
        link = self._link
        incoming = self._incoming
        if self._has_ended:
            return
        if link is None:
            self._early += data
            self._socket.pause_reading()
            self._has_news.set()
            return
        incoming.write(data)
        parts = []
        is_open = True
        try:
            while incoming.pending and is_open:
                parts.append(part := self._tls.read(RECORD_SIZE_BYTES_MAX))
                is_open = bool(part)
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            self._error = error
            self.abort()
            return
        if (
            self._outgoing.pending > RECORD_SIZE_BYTES_MAX
        ):  # TLS's own answers leave with the next write, and are few.
            self.abort()
            return
        if said := b"".join(parts):
            link.data_received(said)
        if not is_open:
            link.eof_received()
            self.close()

    def eof_received(self) -> None:
        """With or without a goodbye: HTTP/2 knows by itself what was cut short."""
        if self._link is not None:
            self._link.eof_received()

    def connection_lost(self, error: Exception | None) -> None:
        """The socket is closed."""
        link = self._link
        self._link = None
        self._has_ended = True
        self._has_news.set()
        if link is not None:
            link.connection_lost(self._error or error)

    def pause_writing(self) -> None:
        """The peer reads too slowly."""
        if self._link is not None:
            self._link.pause_writing()

    def resume_writing(self) -> None:
        """It has read."""
        if self._link is not None:
            self._link.resume_writing()

    # ---- `asyncio.Transport`, as far as a link uses it ---------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Nothing waits here: all is in the socket's buffer afterwards."""
        try:
            written = self._tls.write(data)
            while written < len(data):
                written += self._tls.write(memoryview(data)[written:])
        except ssl.SSLError as error:
            self._error = error
            self.abort()
        self._send()

    def _say_goodbye(self) -> None:
        if not self._has_ended:
            self._has_ended = True
            with suppress(ssl.SSLError):  # (It would like to hear the peer's.)
                self._tls.unwrap()
            self._send()

    def write_eof(self) -> None:
        """What comes afterwards is dropped."""
        self._say_goodbye()
        self._socket.write_eof()

    def close(self) -> None:
        """Once all is written."""
        self._say_goodbye()
        self._socket.close()

    def abort(self) -> None:
        """At once."""
        self._has_ended = True
        self._socket.abort()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """The socket's, and "ssl_object"."""
        return self._tls if name == "ssl_object" else self._socket.get_extra_info(name, default)

    def is_closing(self) -> bool:
        """The socket's."""
        return self._socket.is_closing()

    def can_write_eof(self) -> bool:
        """The socket's."""
        return self._socket.can_write_eof()

    def pause_reading(self) -> None:
        """The socket's."""
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        """The socket's."""
        self._socket.resume_reading()

    def get_write_buffer_size(self) -> int:
        """The socket's."""
        return self._socket.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """The socket's."""
        self._socket.set_write_buffer_limits(high, low)
