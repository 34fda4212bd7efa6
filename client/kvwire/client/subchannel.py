"""Manages the connection of a channel: connectivity state, reconnection with backoff, and keepalive.

This follows gRPC's "Connectivity Semantics and API" and "Connection Backoff Protocol". The normal cycle is
IDLE -> CONNECTING -> READY -> IDLE, where the last step is a lost connection or a GOAWAY. A failed attempt
leads to TRANSIENT_FAILURE, which lasts until a retry succeeds. After a GOAWAY, the old connection stays open
until its calls have ended. With `Options.reconnects_on_demand`, an unused channel returns to IDLE after a
refusal and its backoff.
"""

from __future__ import annotations

import asyncio
import errno
import functools
import logging
import os
import random
import socket
import ssl
import traceback
from collections.abc import Callable
from typing import Any, NamedTuple

import grpc

from kvwire.client.connection import ClientConnection
from kvwire.client.happy_eyeballs import first_success
from kvwire.client.read_buffer import ReadBuffer
from kvwire.client.stale_addresses import resolve_or_stale
from kvwire.client.timeouts import lag_tolerant_timeout
from kvwire.core.addresses import Address, resolve
from kvwire.core.callbacks import noop
from kvwire.core.credentials import ALPN, ChannelCredentials
from kvwire.core.keepalive import Keepalive
from kvwire.core.options import Options
from kvwire.core.protocol import H2Protocol
from kvwire.core.tls import Tls

logger = logging.getLogger(__name__)

IDLE = grpc.ChannelConnectivity.IDLE
CONNECTING = grpc.ChannelConnectivity.CONNECTING
READY = grpc.ChannelConnectivity.READY
TRANSIENT_FAILURE = grpc.ChannelConnectivity.TRANSIENT_FAILURE
SHUTDOWN = grpc.ChannelConnectivity.SHUTDOWN

STABLE_AFTER_SECONDS = 1.0
"""A connection that lasted this long counts as successful, even if it carried no calls."""
SHORT_LIVED_MAX = 3
"""The number of consecutive unsuccessful connections after which reconnection backs off."""
NO_GRPC = "the server is not a gRPC server, or it expects TLS"
CLOSED_AFTER_HANDSHAKE = "the server closed the connection after the TLS handshake"
BACKOFF_FACTOR = 1.6
BACKOFF_JITTER = 0.2


class ClientTls(Tls, ReadBuffer):
    """The TLS layer of a client connection."""


class Detached(NamedTuple):
    """An established connection without calls, which the event loop no longer reads or writes."""

    socket: socket.socket
    tls: Tls | None
    connection: ClientConnection
    keepalive: Keepalive
    keepalive_interval: float


class ClientProtocol(H2Protocol, ReadBuffer):
    """The asyncio protocol of a client connection, from the connection attempt on."""

    connection: ClientConnection

    def __init__(self, loop: asyncio.AbstractEventLoop, *arguments: Any) -> None:
        super().__init__(loop, *arguments)
        self.settled: asyncio.Future[None] = loop.create_future()
        """Resolves when the server's first SETTINGS frame arrives."""
        self.keepalive_interval = 0.0
        """The subchannel's keepalive interval at the time when this connection became ready."""
        self._keepalive_timer: asyncio.TimerHandle | None = None

    def connection_lost(self, error: Exception | None) -> None:
        """Fail the attempt to connect if the server has not sent its SETTINGS yet."""
        transport = self.transport
        super().connection_lost(error)
        if not self.settled.done():
            self.settled.set_exception(self._handshake_error(error, transport))
            self.settled.exception()  # Mark it as retrieved: the attempt may have been cancelled.

    def resume_writing(self) -> None:
        """Also count the drained write buffer as a sign of life."""
        self.keepalive.on_drained(self._loop.time())
        super().resume_writing()

    def _handshake_error(self, error: Exception | None, transport: asyncio.Transport | None) -> OSError:
        # In TLS 1.3, the alert about a client's certificate arrives after the handshake.
        if isinstance(error, ssl.SSLError):
            return error
        if self.connection.received_at > 0:
            return OSError(NO_GRPC)
        if isinstance(transport, Tls):
            return OSError(CLOSED_AFTER_HANDSHAKE)
        return ConnectionResetError(errno.ECONNRESET, "closed")

    def detach(self) -> Detached | None:
        """Take the connection off the event loop. Return None if it has calls or unfinished I/O."""
        connection = self.connection
        transport = self.transport
        self.flush()
        if transport is None or transport.is_closing() or transport.get_write_buffer_size():
            return None
        if connection.streams or self._is_reading_paused:
            return None
        try:
            duplicate = transport.get_extra_info("socket").dup()
        except OSError:  # The process has no spare file descriptor.
            return None
        tls = transport if isinstance(transport, Tls) else None
        if tls is not None:
            transport = tls.detach()
        # The transport closes its own descriptor, and the duplicate keeps the connection open.
        transport.set_protocol(asyncio.Protocol())
        transport.abort()
        self.transport = None
        self.cancel_keepalive_timer()
        connection.detach()
        self._on_made = noop
        self._on_lost = noop
        return Detached(duplicate, tls, connection, self.keepalive, self.keepalive_interval)

    def set_keepalive_timer(self, callback: Callable[[ClientProtocol], None], after: float) -> None:
        """Schedule `callback(self)` in `after` seconds, replacing any earlier timer."""
        self.cancel_keepalive_timer()
        self._keepalive_timer = self._loop.call_later(after, callback, self)

    def cancel_keepalive_timer(self) -> None:
        """Cancel the keepalive timer."""
        if self._keepalive_timer is not None:
            self._keepalive_timer.cancel()


class Subchannel:
    """Maintains the connection to one target. If the target has several addresses, the fastest one wins."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        address: Address,
        credentials: ChannelCredentials | None,
        options: Options,
        on_ready: Callable[[], None],
        on_failed: Callable[[str], None],
        on_connection_lost: Callable[[], None],
        has_waiting_calls: Callable[[], bool],
    ) -> None:
        """Create an idle subchannel.

        `on_ready()` is called when queued calls may be able to start, and `on_failed(reason)` when a
        connection attempt fails. `on_connection_lost()` is called when a connection ends without GOAWAY.
        """
        self.state = IDLE
        self.failure_reason = ""
        self._is_refused = False
        self._is_wanted = False
        """True if a call has asked for a connection since the last attempt began."""
        self._loop = loop
        self._address = address
        self._credentials = credentials
        self._options = options
        self._on_ready = on_ready
        self._on_failed = on_failed
        self._on_connection_lost = on_connection_lost
        self._has_waiting_calls = has_waiting_calls
        self._protocol: ClientProtocol | None = None
        self._protocols: dict[ClientProtocol, None] = {}
        self._attempt: asyncio.Task[None] | None = None
        self._failures = 0
        self._short_lived = 0
        self._ready_at = 0.0
        self._retry: asyncio.TimerHandle | None = None
        self._keepalive_interval = options.keepalive_interval
        self._state_changed = asyncio.Event()

    # ---- used by `Channel` ---------------------------------------------------------------------------------

    @property
    def connection(self) -> ClientConnection | None:
        """The connection that can take a new call now, or None."""
        protocol = self._protocol
        if protocol is None or self.state is not READY:
            return None
        connection = protocol.connection
        if (
            connection.is_going_away
            or connection.closed is not None
            or len(connection.streams) >= connection.peer_streams_max
        ):
            return None
        return connection

    def connect(self) -> None:
        """Start connecting, unless the subchannel is connected, connecting or backing off."""
        self._is_wanted = True
        if self.state is READY and self._protocol is not None and self._protocol.connection.is_going_away:
            self._protocol = None
            self._set(IDLE)
        if self.state is IDLE:
            self._set(CONNECTING)
            self._begin_attempt()

    def detach(self) -> Detached | None:
        """Release the connection if it is ready and unused. The next call then opens a new one."""
        protocol = self._protocol
        if protocol is None or self.connection is None:
            return None
        detached = protocol.detach()
        if detached is not None:
            del self._protocols[protocol]
            self._retire(detached.connection)
        return detached

    def on_detached_ended(self, connection: ClientConnection, keepalive_interval: float) -> None:
        """Learn from the end of a connection that `detach` has returned."""
        self._maybe_throttle_keepalive(connection, keepalive_interval)
        protocol = self._protocol
        if (
            connection.closed
            and not connection.is_going_away
            and protocol
            and not protocol.connection.streams
        ):
            # This connection takes the same route to the same host, so a retry on it would fail too.
            protocol.abort(connection.closed)

    def calls(self) -> list[Any]:
        """Return the calls in flight on all connections, including draining ones."""
        calls = [
            stream.call for protocol in self._protocols for stream in protocol.connection.streams.values()
        ]
        return [call for call in calls if call is not None]

    async def changed(self) -> None:
        """Wait for the next change of the connectivity state."""
        await self._state_changed.wait()

    async def close(self) -> None:
        """Close all connections. The remaining calls end with UNAVAILABLE."""
        self._set(SHUTDOWN)
        if self._retry is not None:
            self._retry.cancel()
        if self._attempt is not None:
            self._attempt.cancel()
            await asyncio.gather(self._attempt, return_exceptions=True)
        for protocol in list(self._protocols):
            protocol.connection.terminate("the channel is closed")
            protocol.close()

    # ---- connecting ----------------------------------------------------------------------------------------

    def _set(self, state: grpc.ChannelConnectivity) -> None:
        if self.state is state or self.state is SHUTDOWN:
            return
        self.state = state
        self._state_changed.set()  # This wakes the current waiters, even though the event is cleared again.
        self._state_changed.clear()

    def _begin_attempt(self) -> None:
        self._retry = None
        self._is_refused = False
        self._is_wanted = False
        self._attempt = self._loop.create_task(self._connect(self._backoff()))

    def _on_backoff_ended(self) -> None:
        """Try again, or leave that to the next call. After a timeout, such a call could not fail fast."""
        is_wanted = self._is_wanted or self._has_waiting_calls()
        if self._options.reconnects_on_demand and self._is_refused and not is_wanted:
            self._retry = None
            self._set(IDLE)
        else:
            self._begin_attempt()

    def _backoff(self) -> float:
        options = self._options
        interval = min(
            options.backoff_initial * BACKOFF_FACTOR ** min(self._failures, 60), options.backoff_max
        )
        return interval * random.uniform(1 - BACKOFF_JITTER, 1 + BACKOFF_JITTER)

    async def _connect(self, backoff: float) -> None:
        began = self._loop.time()
        timeout = max(self._options.connect_timeout, backoff)
        try:
            look_up = resolve_or_stale if self._options.uses_stale_addresses else resolve
            resolved = await look_up(self._address, self._loop)
            attempts = [functools.partial(self._open, address, timeout) for address in resolved]
            await first_success(attempts, self._options.next_address_delay)
        except TimeoutError:
            self._fail("the connection attempt timed out", began + backoff)
        except OSError as error:
            # The local variables of these frames form reference cycles, which would keep the TLS state alive.
            traceback.clear_frames(error.__traceback__)
            reason = str(error)
            if isinstance(error, ConnectionRefusedError):  # Callers look for this text, also on Windows.
                self._is_refused = True
                reason = f"connect: Connection refused ({errno.ECONNREFUSED})"
            elif error.errno and error.errno > 0 and not isinstance(error, ssl.SSLError):
                reason = f"connect: {os.strerror(error.errno)} ({error.errno})"
            self._fail(f"Failed to connect to remote host: {reason}", began + backoff)
        except Exception as error:
            if not isinstance(error, ValueError):  # An invalid host name raises UnicodeError, a ValueError.
                logger.exception("unexpected error while connecting to %s", self._address.uri)
            self._fail(f"Failed to connect to remote host: {error!r}", began + backoff)

    async def _open(self, address: Address, timeout: float) -> None:
        """Connect to one address within `timeout` seconds, and use the connection if it is the first."""
        async with lag_tolerant_timeout(timeout) as limit:
            protocol = await self._handshake(address, limit)
        if self._protocol is not None:
            protocol.close()
            return
        self._protocol, self._ready_at = protocol, self._loop.time()
        protocol.keepalive_interval = self._keepalive_interval
        protocol.connection.on_lost = self._on_connection_lost
        self._set(READY)
        if self._options.keepalive_enabled:
            protocol.set_keepalive_timer(self._keep_alive, self._keepalive_interval)
        self._on_change(protocol)

    async def _handshake(self, address: Address, limit: asyncio.Timeout) -> ClientProtocol:
        """Open a connection and wait for the server's SETTINGS frame."""
        credentials = self._credentials
        protocol: ClientProtocol
        connection = ClientConnection(self._options.metadata_size_max, lambda: self._on_change(protocol))
        protocol = ClientProtocol(
            self._loop,
            connection,
            lambda _: self._protocols.setdefault(protocol),
            lambda _: self._on_lost(protocol),
        )
        secure = None if credentials is None else ClientTls(credentials.context, self._server_name)
        try:
            if address.path:
                await self._loop.create_unix_connection(lambda: secure or protocol, address.path)
            else:
                await self._loop.create_connection(lambda: secure or protocol, address.host, address.port)
        except BaseException:
            protocol.on_setup_failed()
            raise
        if secure is not None and credentials is not None:
            if self.state is TRANSIENT_FAILURE:
                # No fail-fast call waits for this attempt, so it can wait longer. The server may be in a
                # connection storm, which restarting the attempt would make worse.
                extended = self._options.handshake_timeout * random.uniform(1 - BACKOFF_JITTER, 1)
                limit.reschedule(max(limit.when() or 0.0, self._loop.time() + extended))
            await secure.handshake(check=credentials.check_server)
            secure.attach(protocol)
        tls = None if secure is None else secure.get_extra_info("ssl_object")
        try:
            if tls is not None and tls.selected_alpn_protocol() not in ALPN:
                raise OSError("the server did not negotiate HTTP/2 with ALPN")
            await protocol.settled
        except BaseException:
            protocol.abort("the server did not complete the HTTP/2 handshake")
            raise
        return protocol

    @property
    def _server_name(self) -> str:
        """The name that the server's certificate must have."""
        authority = self._options.authority.rpartition(":")[0] or self._options.authority
        return self._options.target_name or authority or self._address.host or "localhost"

    def _fail(self, reason: str, next_attempt: float) -> None:
        self._failures += 1
        where = self._address.uri
        self.failure_reason = (
            f"failed to connect to all addresses; last error: UNAVAILABLE: {where}: {reason}"
        )
        self._set(TRANSIENT_FAILURE)
        if self.state is not SHUTDOWN:
            self._retry = self._loop.call_later(
                max(0.0, next_attempt - self._loop.time()), self._on_backoff_ended
            )
            self._on_failed(self.failure_reason)

    # ---- connected -----------------------------------------------------------------------------------------

    def _on_change(self, protocol: ClientProtocol) -> None:
        connection = protocol.connection
        if connection.settings_received and not protocol.settled.done():
            protocol.settled.set_result(None)
            return
        if connection.is_going_away or connection.closed is not None:
            self._maybe_throttle_keepalive(connection, protocol.keepalive_interval)
            if not connection.streams:
                protocol.close()
            if self._protocol is protocol:
                self._retire(connection)
        self._on_ready()

    def _on_lost(self, protocol: ClientProtocol) -> None:
        self._protocols.pop(protocol, None)
        protocol.cancel_keepalive_timer()
        if self._protocol is protocol:
            self._retire(protocol.connection)
            self._on_ready()

    def _retire(self, connection: Any) -> None:
        """Stop using a connection. Several unsuccessful ones in a row count as failed attempts."""
        self._protocol = None
        now = self._loop.time()
        if connection.has_responded or now - self._ready_at >= STABLE_AFTER_SECONDS:
            self._failures = self._short_lived = 0
        self._short_lived += 1
        if self._short_lived <= SHORT_LIVED_MAX:
            self._set(IDLE)
        else:
            self._fail("the server keeps closing new connections immediately", now + self._backoff())

    def _maybe_throttle_keepalive(self, connection: ClientConnection, interval: float) -> None:
        """Give later connections twice the interval that the server has rejected (gRFC A8)."""
        if "too_many_pings" in connection.goaway_reason:
            self._keepalive_interval = max(self._keepalive_interval, 2 * interval)

    def _keep_alive(self, protocol: ClientProtocol) -> None:
        after = interval = protocol.keepalive_interval
        if protocol.connection.streams or self._options.keepalive_without_calls:
            after = protocol.keep_alive(self._loop.time(), interval, self._options.keepalive_timeout)
        if protocol.connection.closed is None:
            protocol.set_keepalive_timer(self._keep_alive, max(after, 0.001))
