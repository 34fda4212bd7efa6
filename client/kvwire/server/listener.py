"""Accepts connections on a listening socket, and survives running out of file descriptors.

A connection that cannot be accepted stays in the backlog and keeps the socket readable, so asyncio and uvloop
spin, and asyncio also floods the log. This listener frees a reserve descriptor to accept and close such a
connection, so that the client can try another server immediately. If that fails too, it pauses accepting.
Established connections are not affected.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import socket
import ssl
from collections import defaultdict
from collections.abc import Callable
from concurrent import futures

from kvwire.core import limits
from kvwire.core.credentials import ServerCredentials
from kvwire.core.protocol import H2Protocol
from kvwire.core.tls import Tls
from kvwire.server.handshakes import Handshakes
from kvwire.server.throttled_log import ThrottledLog

logger = logging.getLogger(__name__)

BACKLOG = 4_096
PAUSE_SECONDS = 1.0


class Listener:
    """Owns one listening socket and sets up its connections, including the TLS handshake."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        sock: socket.socket,
        factory: Callable[[], asyncio.Protocol],
        credentials: ServerCredentials | None = None,
        served: Callable[[], int] | None = None,
    ) -> None:
        """Start listening on `sock`, which must be bound and non-blocking.

        `factory` creates the protocol of each connection. `credentials` enable TLS. `served` is
        `Server.requests_served`.
        """
        self._loop = loop
        self._sock = sock
        self._factory = factory
        self._credentials = credentials or ServerCredentials(None)
        self._handshaker = futures.ThreadPoolExecutor(1, "kvwire-handshakes")
        self._handshakes = Handshakes(loop, self._credentials, self._begin, served, self._handshaker)
        self._setup_tasks: set[asyncio.Task[None]] = set()
        self._accept_failures = ThrottledLog()
        self._handshake_failures: defaultdict[str, ThrottledLog] = defaultdict(ThrottledLog)
        """One log for each of OpenSSL's reasons, so that a frequent reason does not hide the others."""
        self._pause: asyncio.TimerHandle | None = None
        self._reserve: int | None = None
        sock.listen(BACKLOG)
        self._resume()

    def close(self) -> None:
        """Stop listening and drop the pending handshakes. Established connections stay open."""
        self._loop.remove_reader(self._sock)
        self._sock.close()
        if self._pause is not None:
            self._pause.cancel()
        if self._reserve is not None:
            os.close(self._reserve)
        self._handshakes.close()
        for task in self._setup_tasks:
            task.cancel()
        self._handshaker.shutdown(wait=False)

    def _resume(self) -> None:
        self._pause = None
        if self._reserve is None:
            self._reserve = _open_reserve()
        self._loop.add_reader(self._sock, self._accept)

    def _accept(self) -> None:
        for _ in range(limits.ACCEPTED_PER_ITERATION_MAX):
            try:
                connection, peer = self._sock.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:
                advice = (
                    "; raise the limit on open files (ulimit -n, LimitNOFILE)"
                    if error.errno == errno.EMFILE
                    else ""
                )
                self._accept_failures.warning(
                    self._loop.time(), "cannot accept new connections: %s%s", error.strerror, advice
                )
                if not self._reject_one():
                    self._loop.remove_reader(self._sock)
                    self._pause = self._loop.call_later(PAUSE_SECONDS, self._resume)
                return
            connection.setblocking(False)
            self._handshakes.add(connection, peer[0] if isinstance(peer, tuple) else "")

    def _reject_one(self) -> bool:
        """Accept and close one connection using the reserve descriptor. Return False if that fails."""
        if self._reserve is None:
            return False
        os.close(self._reserve)
        try:
            self._sock.accept()[0].close()
        except OSError:
            return False
        finally:
            self._reserve = _open_reserve()
        return True

    def _begin(self, connection: socket.socket, is_secure: bool) -> None:
        task = self._loop.create_task(
            self._connect(connection, self._credentials.context if is_secure else None)
        )
        self._setup_tasks.add(task)
        task.add_done_callback(self._setup_tasks.discard)

    async def _connect(self, connection: socket.socket, context: ssl.SSLContext | None) -> None:
        peer = None
        try:
            if context is None:
                await self._connect_plaintext(connection)
                return
            _, tls = await self._loop.connect_accepted_socket(lambda: Tls(context), connection)
            peer = tls.get_extra_info("peername")
            async with asyncio.timeout(limits.HANDSHAKE_SECONDS_MAX):
                await tls.handshake(self._handshaker)
            self._handshakes.on_handshake_done(tls.handshake_s)
            tls.attach(self._factory())
        except ssl.SSLError as error:
            reason = _describe_failure(error)
            host = peer[0] if isinstance(peer, tuple) else "a client"
            self._handshake_failures[reason].warning(
                self._loop.time(), "the TLS handshake with %s failed: %s", host, reason
            )
        except OSError as error:
            logger.debug("a connection was closed during setup: %s", error)

    async def _connect_plaintext(self, connection: socket.socket) -> None:
        protocol = self._factory()
        try:
            await self._loop.connect_accepted_socket(lambda: protocol, connection)
        except BaseException:
            if isinstance(protocol, H2Protocol):
                protocol.on_setup_failed()
            raise


def _describe_failure(error: ssl.SSLError) -> str:
    """Describe a failed handshake. The text has no client-supplied data, so it can key a bounded map."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the client's certificate was rejected: {error.verify_message}"
    reason = getattr(error, "reason", None) or type(error).__name__
    if "_ALERT_" in reason:
        return f"the client aborted it, probably because it rejects this server's certificate ({reason})"
    if "SIGNATURE_ALGORITHM" in reason:
        return f"the client does not support the type of this server's key ({reason})"
    if reason in ("WRONG_VERSION_NUMBER", "HTTP_REQUEST"):
        return f"the client is not using TLS ({reason})"
    return reason


def _open_reserve() -> int | None:
    try:
        return os.open(os.devnull, os.O_RDONLY)
    except OSError:
        return None
