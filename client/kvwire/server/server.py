"""A gRPC server with the interface of `grpc.aio.Server`.

The server owns the ports, the registered methods and the connections. A graceful stop closes the ports, sends
GOAWAY to every client, waits for the calls in flight, cancels those that remain, lets clients read the last
responses, and closes the connections.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent import futures  # Importing ThreadPoolExecutor itself fails after the main thread has ended.
from functools import partial
from typing import Any, NamedTuple

import grpc
import grpc.aio

from kvwire.core import addresses, compression, limits
from kvwire.core.callbacks import released
from kvwire.core.credentials import ALPN, ServerCredentials, auth_context
from kvwire.core.frames import PREFACE
from kvwire.core.headers import RequestHeaders
from kvwire.core.memory_quota import MemoryQuota
from kvwire.core.metadata import Metadatum
from kvwire.core.options import Options
from kvwire.core.protocol import H2Protocol
from kvwire.server.call import ServerCall
from kvwire.server.connection import ServerConnection
from kvwire.server.dispatcher import Dispatcher
from kvwire.server.listener import BACKLOG, Listener
from kvwire.server.method import InlineHandler, Method
from kvwire.server.throttled_log import ThrottledLog

logger = logging.getLogger(__name__)
DECOMPRESSION_THREADS = 2
"""The number of threads that decompress requests. Each may hold two messages in memory."""
CLIENT_CLOSE_WAIT_SECONDS = 0.5
"""The time that `stop` waits for clients to close their connections after all calls have ended."""
SHUTDOWN_DETAILS = "Cancelling all calls"


class CallDetails(NamedTuple):
    """The `grpc.HandlerCallDetails` that generic handlers receive."""

    method: str
    invocation_metadata: tuple[Metadatum, ...]


grpc.HandlerCallDetails.register(CallDetails)


class ServerProtocol(H2Protocol):
    """The asyncio protocol of an accepted connection, with the peer's address and identity."""

    connection: ServerConnection
    drains_input_on_close = False
    peer = ""
    auth_context: dict[str, list[bytes]]

    def abort(self, reason: str, limit: str = "") -> None:
        """Close the connection immediately, and count the exceeded limit if there is one."""
        if limit:
            self.connection.on_limit(limit)
        super().abort(reason, limit)


Fallback = Callable[[str, dict[str, list[bytes]]], asyncio.Protocol]
"""Creates the protocol for a connection from the peer's address and its `auth_context`."""


class SwitchingProtocol(ServerProtocol):
    """A connection that is handed to another protocol if it does not begin with the HTTP/2 preface."""

    fallback: Fallback
    _first_bytes: bytes | None = b""

    def data_received(self, data: bytes) -> None:
        """Collect input until it shows the protocol, and then pass it on."""
        if self._first_bytes is None:
            super().data_received(data)
            return
        data = self._first_bytes + data
        if len(data) < len(PREFACE) and PREFACE.startswith(data):
            self._first_bytes = data
            return
        self._first_bytes = None
        connection = self.connection
        transport = self.transport
        is_ending = connection.closed is not None or connection.goaway_sent is not None
        if data.startswith(PREFACE) or is_ending or transport is None:
            super().data_received(data)
            return
        self.connection_lost(None)
        protocol = self.fallback(self.peer, self.auth_context)
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        protocol.data_received(data)


class Server(grpc.aio.Server):
    """An implementation of `grpc.aio.Server`. It runs on the event loop that calls `start`."""

    def __init__(
        self,
        handlers: Sequence[grpc.GenericRpcHandler],
        options: Iterable[tuple[str, Any]] | None,
        calls_max: int | None,
        response_compression: grpc.Compression | None,
    ) -> None:
        self.options = Options(options)
        self._generic: list[grpc.GenericRpcHandler] = list(handlers)
        self._dispatcher = Dispatcher(calls_max, partial(_find_generic, self._generic))
        self.connections_opened = 0
        """The total number of connections since the server was created."""
        self.refusals = dict.fromkeys(limits.LIMIT_NAMES, 0)
        """The number of times that peers exceeded each limit, by the limit's name."""
        self.header_filter: Callable[[ServerCall], bool] | None = None
        """Inspects each call before any message is buffered. Returns False if it has finished the call."""
        self.request_filter: Callable[[ServerCall, int], bool] | None = None
        """Gets each call whose unary request needs several frames, with the request's size in bytes.

        If it returns False, the stream gets no further credit, and the filter is asked again after each frame
        and on `ServerCall.replenish`. It may also finish the call.
        """
        self.requests_served: Callable[[], int] | None = None
        """Returns the number of requests that the application has served. Set it before the server starts.

        TLS handshakes are then paced only while that number grows quickly, and otherwise always.
        """
        self.connections_max = limits.CONNECTIONS_MAX
        """If this is lowered, a connection without calls is closed to make room for a new one."""
        self.unauthenticated: dict[ServerProtocol, None] = {}
        """The connections that the header filter has not yet removed from here by authenticating them.

        At the connection limit, the oldest of them is closed to make room.
        """
        self.fallback: Fallback | None = None
        """Takes over the connections that do not speak HTTP/2, including their limits and their closing."""
        self.default_compression = response_compression
        self._bound: list[tuple[Any, ServerCredentials | None]] = []
        self._listening: list[Listener] = []
        self._violation_log = ThrottledLog()
        self._paths: list[str] = []
        self._protocols: dict[ServerProtocol, None] = {}
        self._memory = MemoryQuota(limits.BUFFERED_BYTES_MAX, _Connections(self._protocols))
        self._cancelled_handlers: set[asyncio.Task[None]] = set()
        self._idle: asyncio.Event | None = None
        self._stopped: asyncio.Event = asyncio.Event()
        self._stopping: asyncio.Task[None] | None = None
        self._decompression_executor: futures.Executor | None = None
        # With a semaphore, cancelling all waiters at once takes quadratic time on Python 3.14.
        self.decompression_locks = itertools.cycle([asyncio.Lock() for _ in range(DECOMPRESSION_THREADS)])
        """One lock per decompression thread, handed out round-robin."""
        self._timeout_timer: asyncio.TimerHandle | None = None
        self._keepalive: asyncio.TimerHandle | None = None
        self.loop: asyncio.AbstractEventLoop
        """The server's event loop, which `start` sets."""

    # ---- methods -------------------------------------------------------------------------------------------

    def add_generic_rpc_handlers(self, generic_rpc_handlers: Iterable[grpc.GenericRpcHandler]) -> None:
        """Register handlers that are asked in order for any method that is not registered by name."""
        self._generic.extend(generic_rpc_handlers)

    def add_registered_method_handlers(
        self, service_name: str, method_handlers: Mapping[str, grpc.RpcMethodHandler[Any, Any]]
    ) -> None:
        """Register the handlers of a service by method name. These have the fastest lookup."""
        for name, handler in method_handlers.items():
            self._dispatcher.methods[f"/{service_name}/{name}".encode()] = Method(handler)

    def add_inline_handlers(self, service_name: str, handlers: Mapping[str, InlineHandler]) -> None:
        """Add an `InlineHandler` to methods that are registered by name, to serve calls without a task."""
        for name, handler in handlers.items():
            self._dispatcher.methods[f"/{service_name}/{name}".encode()].inline_handler = handler

    # ---- ports ---------------------------------------------------------------------------------------------

    def add_insecure_port(self, address: str) -> int:
        """Bind a plaintext port and return its number, or 1 for a Unix socket. Raises RuntimeError."""
        return self._bind(address, None)

    def add_secure_port(self, address: str, server_credentials: Any) -> int:
        """Bind a TLS port like `add_insecure_port`, with credentials from `ssl_server_credentials`."""
        if not isinstance(server_credentials, ServerCredentials):
            raise TypeError(
                "server_credentials must come from kvwire.ssl_server_credentials(), not from grpc"
            )
        return self._bind(address, server_credentials)

    def _bind(self, address: str, credentials: ServerCredentials | None) -> int:
        if self._listening or self._stopping is not None:
            raise RuntimeError("ports can be added only before the server starts")
        try:
            sockets = addresses.listen(addresses.parse(address), self.options.reuse_port)
        except (OSError, ValueError) as error:
            raise RuntimeError(f"Failed to bind to address {address}: {error}") from error
        self._bound.extend((sock, credentials) for sock in sockets)
        name = sockets[0].getsockname()
        if isinstance(name, tuple):
            return int(name[1])
        if isinstance(name, str) and name:
            self._paths.append(name)
        return 1

    def queue_connections(self) -> None:
        """Let connections to the bound ports wait for `start`, instead of refusing them. Raises OSError."""
        for sock, _ in self._bound:
            sock.listen(BACKLOG)

    async def start(self) -> None:
        """Start listening, unless already started. Raises UsageError if the server has been stopped."""
        if self._stopping is not None:
            raise grpc.aio.UsageError("a stopped server cannot be restarted; create a new one")
        if self._listening:
            return
        self.loop = asyncio.get_running_loop()
        for sock, credentials in self._bound:
            self._listening.append(
                Listener(self.loop, sock, self._connect, credentials, self.requests_served)
            )
        self._timeout_timer = self.loop.call_later(1.0, self._check_timeouts)
        if self.options.keepalive_enabled:
            self._keepalive = self.loop.call_later(self.options.keepalive_interval, self._keep_alive)

    # ---- connections ---------------------------------------------------------------------------------------

    def use_quota(self, quota: MemoryQuota) -> None:
        """Replace the server's own memory quota, before the server starts."""
        quota.add_users(_Connections(self._protocols))
        self._memory = quota

    def _connect(self) -> ServerProtocol:
        connection = ServerConnection(
            self._memory,
            self.options.metadata_size_max,
            self.options.streams_max,
            self.options.ping_interval_min,
            released,
            self.options.ping_strikes_max,
        )
        protocol: ServerProtocol
        if self.fallback is None:
            protocol = ServerProtocol(self.loop, connection, self._on_made, self._on_lost)
        else:
            protocol = SwitchingProtocol(self.loop, connection, self._on_made, self._on_lost)
            protocol.fallback = self.fallback
        connection.accept = partial(ServerCall, self, self._dispatcher, protocol)
        connection.on_drained = protocol.half_close
        connection.on_limit = self.on_limit
        return protocol

    def _on_made(self, protocol: Any) -> None:
        transport = protocol.transport
        protocol.peer = addresses.peer_name(transport.get_extra_info("peername"))
        protocol.auth_context = auth_context(transport)
        connections_max = min(self.connections_max, limits.CONNECTIONS_MAX)
        if len(self._protocols) >= connections_max and self.unauthenticated:
            oldest = next(iter(self.unauthenticated))
            del self.unauthenticated[oldest], self._protocols[oldest]
            oldest.abort(
                "connection limit reached: evicted the oldest unauthenticated connection", "connections"
            )
        elif len(self._protocols) >= connections_max and connections_max < limits.CONNECTIONS_MAX:
            self._evict_idle()
        self._protocols[protocol] = None
        if self.header_filter is not None:
            self.unauthenticated[protocol] = None
        self.connections_opened += 1
        tls = transport.get_extra_info("ssl_object")
        if len(self._protocols) > connections_max:
            protocol.abort(f"connection limit reached: {connections_max} connections are open", "connections")
        elif self._stopping is not None:
            protocol.abort(SHUTDOWN_DETAILS)
        elif tls is not None and self.fallback is None and tls.selected_alpn_protocol() not in ALPN:
            protocol.abort("the client did not negotiate HTTP/2 with ALPN")
        elif tls is not None and not any(own and own.context is tls.context for _, own in self._bound):
            protocol.abort("the server's certificates were rotated during the TLS handshake")

    def _evict_idle(self) -> None:
        """Close the oldest connection without calls. Its client reconnects for the next call."""
        idle = next((protocol for protocol in self._protocols if not protocol.connection.streams), None)
        if idle is not None:
            del self._protocols[idle]
            idle.connection.go_away()  # This tells the client that a call on its way was not processed.
            idle.flush()
            idle.abort("connection limit reached: evicted the oldest idle connection", "connections")

    def evict(self, is_unwanted: Callable[[Mapping[str, list[bytes]]], bool], grace: float) -> None:
        """Send GOAWAY to connections whose `auth_context` matches, and close them after `grace` seconds."""
        for protocol in [protocol for protocol in self._protocols if is_unwanted(protocol.auth_context)]:
            protocol.connection.go_away()
            self.loop.call_later(grace, protocol.abort, "the client's certificate is no longer trusted")

    def on_limit(self, limit: str) -> None:
        """Count a violation of one of the limits in `limits.LIMIT_NAMES`."""
        self.refusals[limit] += 1

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return len(self._protocols)

    @property
    def buffered_bytes(self) -> int:
        """The bytes that all connections buffer for input and output."""
        return self._memory.buffered_bytes

    def _on_lost(self, protocol: Any) -> None:
        self._protocols.pop(protocol, None)
        self.unauthenticated.pop(protocol, None)
        violation = protocol.connection.violation
        if violation is not None:
            now = self.loop.time()
            self._violation_log.warning(now, "closed the connection from %s: %s", protocol.peer, violation)
        else:
            logger.debug("the connection from %s ended: %s", protocol.peer, protocol.connection.closed)
        if self._idle is not None:
            self._idle.set()

    def _check_timeouts(self) -> None:
        now = self.loop.time()
        for protocol in list(self._protocols):
            protocol.check(now)
        self._timeout_timer = self.loop.call_later(1.0, self._check_timeouts)

    def _keep_alive(self) -> None:
        now = self.loop.time()
        options = self.options
        after = options.keepalive_interval
        for protocol in list(self._protocols):
            if protocol.connection.streams or options.keepalive_without_calls:
                after = min(
                    after, protocol.keep_alive(now, options.keepalive_interval, options.keepalive_timeout)
                )
        self._keepalive = self.loop.call_later(max(after, 0.01), self._keep_alive)

    # ---- calls ---------------------------------------------------------------------------------------------

    @property
    def in_flight(self) -> int:
        """The number of calls that have not ended."""
        return self._dispatcher.in_flight

    @property
    def calls(self) -> int:
        """The total number of calls since the server was created."""
        return self._dispatcher.opened

    @property
    def decompression_executor(self) -> futures.Executor:
        """The thread pool that decompresses requests, created on first use."""
        if self._decompression_executor is None:
            self._decompression_executor = futures.ThreadPoolExecutor(
                DECOMPRESSION_THREADS, thread_name_prefix="kvwire-unpack"
            )
        return self._decompression_executor

    def cancel_handler(self, task: asyncio.Task[None]) -> None:
        """Cancel the handler task of an ended call, and keep a reference to it until it exits."""
        self._cancelled_handlers.add(task)
        task.add_done_callback(self._cancelled_handlers.discard)
        task.cancel()

    def compress(self, call: ServerCall, algorithm: grpc.Compression | None) -> None:
        """Enable compression for a call's responses, if the client accepts the algorithm."""
        wanted = compression.encoding_of(algorithm)
        accepted = next((value for name, value in call.head.fields if name == b"grpc-accept-encoding"), b"")
        if wanted in [part.strip() for part in accepted.split(b",")]:
            call.encoding = wanted

    # ---- closing -------------------------------------------------------------------------------------------

    async def stop(self, grace: float | None) -> None:
        """Stop the server, giving calls in flight `grace` seconds to finish.

        A later call may shorten the grace period. Every call waits until the server has stopped.
        """
        if self._stopping is None:
            self._close_ports()
            self._idle = asyncio.Event()
            self._dispatcher.on_closed = self._idle.set
            self._stopping = asyncio.get_running_loop().create_task(self._stop(grace))
            for protocol in list(self._protocols):
                protocol.connection.go_away()
        else:
            _, late = await asyncio.wait((self._stopping,), timeout=grace or 0.0)
            if late:
                self._cancel_calls()
        await asyncio.shield(self._stopping)

    def _close_ports(self) -> None:
        for sock, _ in self._bound[len(self._listening) :]:
            sock.close()
        for listener in self._listening:
            listener.close()
        for path in self._paths:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)

    async def _stop(self, grace: float | None) -> None:
        if grace:
            await self._wait_until(lambda: not self.in_flight, grace)
        self._cancel_calls()
        if self._cancelled_handlers:
            await asyncio.wait(list(self._cancelled_handlers), timeout=limits.CLOSE_SECONDS_MAX)
        if grace:
            await self._wait_until(lambda: not self._protocols, CLIENT_CLOSE_WAIT_SECONDS)
        for protocol in list(self._protocols):
            protocol.close()
        if self._decompression_executor is not None:
            self._decompression_executor.shutdown(wait=False, cancel_futures=True)
        for timer in (self._timeout_timer, self._keepalive):
            if timer is not None:
                timer.cancel()
        self._stopped.set()

    async def _wait_until(self, is_done: Callable[[], bool], timeout: float) -> None:
        """Wait up to `timeout` seconds for a condition that changes when a call or a connection ends."""
        assert self._idle is not None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while not is_done():
                    self._idle.clear()
                    await self._idle.wait()

    def _cancel_calls(self) -> None:
        for protocol in list(self._protocols):
            for call in list(protocol.connection.streams.values()):
                call.shut_down(SHUTDOWN_DETAILS)

    async def wait_for_termination(self, timeout: float | None = None) -> bool:
        """Wait until the server has stopped. Return True if `timeout` seconds passed first."""
        try:
            async with asyncio.timeout(timeout):
                await self._stopped.wait()
        except TimeoutError:
            return True
        return False


def _find_generic(handlers: list[grpc.GenericRpcHandler], head: RequestHeaders) -> Method | None:
    """Return the method of the first generic handler that serves a request's path, or None."""
    details: Any = CallDetails(head.path.decode("latin-1"), head.metadata)
    for generic in handlers:
        handler = generic.service(details)
        if handler is not None:
            return Method(handler)
    return None


class _Connections:
    """A live view of a server's connections, for the memory quota."""

    def __init__(self, protocols: dict[ServerProtocol, None]) -> None:
        self._links = protocols

    def __iter__(self) -> Any:
        return iter([protocol.connection for protocol in self._links])


def server(
    *,
    handlers: Sequence[grpc.GenericRpcHandler] | None = None,
    options: Sequence[tuple[str, Any]] | None = None,
    maximum_concurrent_rpcs: int | None = None,
    compression: grpc.Compression | None = None,
) -> Server:
    """Create a server, like `grpc.aio.server`. Handlers must be async, because there is no thread pool.

    Args:
        handlers: Generic handlers to register.
        options: gRPC channel arguments as (name, value) pairs. Unknown names are ignored.
        maximum_concurrent_rpcs: Further calls fail with RESOURCE_EXHAUSTED. None means no limit.
        compression: The default compression for responses.

    Returns:
        A server that has no ports yet and is not started.
    """
    return Server(handlers or (), options, maximum_concurrent_rpcs, compression)
