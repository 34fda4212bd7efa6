"""A gRPC server with `grpc.aio.Server`'s interface.

Owns the ports, the registered methods, the connections and their end. A connection's bytes become calls in `server_connection`
and `server_call`.

Stopping is a protocol: listen no more; tell each client which of its calls was the last; wait for those in flight; cancel what
is left; let the answers leave; close.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent import (
    futures,  # Importing ThreadPoolExecutor fails once the main thread has ended, also for a client.
)
from typing import Any, NamedTuple

import grpc
import grpc.aio

from kvwire.core import addresses, compression, limits
from kvwire.core.credentials import ALPN, ServerCredentials, auth_context
from kvwire.core.headers import RequestHeaders
from kvwire.core.memory_quota import MemoryQuota
from kvwire.core.metadata import Metadatum
from kvwire.core.options import Options
from kvwire.core.protocol import H2Protocol
from kvwire.server.call import ServerCall
from kvwire.server.connection import ServerConnection
from kvwire.server.listener import Listener
from kvwire.server.method import InlineHandler, Method
from kvwire.server.throttled_log import ThrottledLog

logger = logging.getLogger(__name__)
UNPACKERS = 2
"""Threads that unpack compressed requests; each may hold two messages meanwhile."""
LAST_WORDS_SECONDS = 0.5
"""How long `stop` waits for clients to close their connections, once all calls are over."""
SHUTDOWN_DETAILS = "Cancelling all calls"


class CallDetails(NamedTuple):
    """`grpc.HandlerCallDetails` of one call."""

    method: str
    invocation_metadata: tuple[Metadatum, ...]


grpc.HandlerCallDetails.register(CallDetails)


class ServerLink(H2Protocol):
    """A connection of a server, with what is known about its peer."""

    connection: ServerConnection
    reads_to_the_end = False
    peer = ""
    auth_context: dict[str, list[bytes]]

    def abort(self, why: str, limit: str = "") -> None:
        """Closes at once, and counts the limit."""
        if limit:
            self.connection.on_limit(limit)
        super().abort(why, limit)


class Server(grpc.aio.Server):
    """See grpc.aio's documentation. Everything happens on the event loop that is running when it starts."""

    def __init__(
        self,
        handlers: Sequence[grpc.GenericRpcHandler],
        options: Iterable[tuple[str, Any]] | None,
        calls_max: int | None,
        response_compression: grpc.Compression | None,
    ) -> None:
        self.options = Options(options)
        self.in_flight = 0
        self.calls = self.connections_opened = 0
        """How many there have been."""
        self.refusals = dict.fromkeys(limits.COUNTED, 0)
        """How often each limit was in a peer's way."""
        self.gate: Callable[[ServerCall], bool] | None = None
        """Sees each call before any of its messages is kept; False: it has finished the call."""
        self.strangers: dict[ServerLink, None] = {}
        """Connections that the gate has not taken out of here: when there are too many, the oldest of these makes room."""
        self._calls_max = calls_max
        self.default_compression = response_compression
        self._generic: list[grpc.GenericRpcHandler] = list(handlers)
        self._registered: dict[bytes, Method] = {}
        self._bound: list[tuple[Any, ServerCredentials | None]] = []
        self._listening: list[Listener] = []
        self._broken = ThrottledLog()
        self._paths: list[str] = []
        self._links: dict[ServerLink, None] = {}
        self._memory = MemoryQuota(limits.BUFFERED_BYTES_MAX, _Connections(self._links))
        self._unwinding: set[asyncio.Task[None]] = set()
        self._idle: asyncio.Event | None = None
        self._stopped: asyncio.Event = asyncio.Event()
        self._stopping: asyncio.Task[None] | None = None
        self._unpackers: futures.Executor | None = None
        # With a semaphore, cancelling all waiters at once takes quadratic time on Python 3.14.
        self.unpacking = itertools.cycle([asyncio.Lock() for _ in range(UNPACKERS)])
        """One for each of the threads that unpack."""
        self._watch: asyncio.TimerHandle | None = None
        self._keepalive: asyncio.TimerHandle | None = None
        self.loop: asyncio.AbstractEventLoop
        """Set when the server starts."""

    # ---- methods -----------------------------------------------------------------------------------------------------

    def add_generic_rpc_handlers(self, generic_rpc_handlers: Iterable[grpc.GenericRpcHandler]) -> None:
        """Registers handlers that are asked by method name."""
        self._generic.extend(generic_rpc_handlers)

    def add_registered_method_handlers(
        self, service_name: str, method_handlers: Mapping[str, grpc.RpcMethodHandler[Any, Any]]
    ) -> None:
        """Registers a service's handlers by name: the quickest way."""
        for name, handler in method_handlers.items():
            self._registered[f"/{service_name}/{name}".encode()] = Method(handler)

    def add_prompts(self, service_name: str, prompts: Mapping[str, InlineHandler]) -> None:
        """Lets methods that are registered by name be served without a task where that is possible; see `method.InlineHandler`."""
        for name, prompt in prompts.items():
            self._registered[f"/{service_name}/{name}".encode()].prompt = prompt

    def find(self, head: RequestHeaders) -> Method | None:
        """The method that a call names."""
        method = self._registered.get(head.path)
        if method is not None or not self._generic:
            return method
        details: Any = CallDetails(head.path.decode("latin-1"), head.metadata)
        for generic in self._generic:
            handler = generic.service(details)
            if handler is not None:
                return Method(handler)
        return None

    # ---- ports -------------------------------------------------------------------------------------------------------

    def add_insecure_port(self, address: str) -> int:
        """Binds an address; answers the port (1 for a unix socket). Raises RuntimeError when that fails."""
        return self._bind(address, None)

    def add_secure_port(self, address: str, server_credentials: Any) -> int:
        """Binds an address for TLS; `server_credentials`: `kvwire.ssl_server_credentials`."""
        if not isinstance(server_credentials, ServerCredentials):
            raise TypeError(
                "kvwire's own credentials are needed: kvwire.ssl_server_credentials(...), with grpc's arguments"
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

    async def start(self) -> None:
        """Listens; harmless when it does. Raises UsageError once the server was stopped."""
        if self._stopping is not None:
            raise grpc.aio.UsageError("the server was stopped, and stays so: make another one")
        if self._listening:
            return
        self.loop = asyncio.get_running_loop()
        for sock, credentials in self._bound:
            self._listening.append(Listener(self.loop, sock, self._connect, credentials))
        self._watch = self.loop.call_later(1.0, self._check_links)
        if self.options.keeps_alive:
            self._keepalive = self.loop.call_later(self.options.keepalive_interval, self._keep_alive)

    # ---- connections -------------------------------------------------------------------------------------------------

    def _connect(self) -> ServerLink:
        link: ServerLink
        connection = ServerConnection(
            self._memory,
            self.options.metadata_size_max,
            self.options.streams_max,
            self.options.ping_interval_min,
            lambda connection, stream_id: ServerCall(self, link, connection, stream_id),
            self.options.ping_strikes_max,
        )
        link = ServerLink(self.loop, connection, self._on_made, self._on_lost)
        connection.on_drained = link.end
        connection.on_limit = self.on_limit
        return link

    def _on_made(self, link: Any) -> None:
        transport = link.transport
        link.peer = addresses.peer_name(transport.get_extra_info("peername"))
        link.auth_context = auth_context(transport)
        if len(self._links) >= limits.CONNECTIONS_MAX and self.strangers:
            oldest = next(iter(self.strangers))
            del self.strangers[oldest], self._links[oldest]
            oldest.abort("it has not said who it is, and others want in", "connections")
        self._links[link] = None
        if self.gate is not None:
            self.strangers[link] = None
        self.connections_opened += 1
        tls = transport.get_extra_info("ssl_object")
        if len(self._links) > limits.CONNECTIONS_MAX:
            link.abort(f"{limits.CONNECTIONS_MAX} connections are open", "connections")
        elif self._stopping is not None:
            link.abort(SHUTDOWN_DETAILS)
        elif tls is not None and tls.selected_alpn_protocol() not in ALPN:
            link.abort("the client did not ask for HTTP/2 (ALPN)")
        elif tls is not None and not any(own and own.context is tls.context for _, own in self._bound):
            link.abort("the certificates were replaced during its handshake")

    def evict(self, is_unwanted: Callable[[Mapping[str, list[bytes]]], bool], grace: float) -> None:
        """Ends connections, chosen by their `auth_context`: they begin no more calls, and are closed after `grace` seconds."""
        for link in [link for link in self._links if is_unwanted(link.auth_context)]:
            link.connection.go_away()
            self.loop.call_later(grace, link.abort, "its certificate is not trusted any more")

    def on_limit(self, limit: str) -> None:
        """A peer ran into one of `limits.COUNTED`."""
        self.refusals[limit] += 1

    @property
    def connections(self) -> int:
        """How many are open."""
        return len(self._links)

    @property
    def buffered_bytes(self) -> int:
        """What all connections hold for their peers, in and out."""
        return self._memory.held

    def _on_lost(self, link: Any) -> None:
        self._links.pop(link, None)
        self.strangers.pop(link, None)
        if link.connection.broken is not None:
            self._broken.warning(
                self.loop.time(), "closed the connection of %s: %s", link.peer, link.connection.broken
            )
        else:
            logger.debug("the connection of %s has ended: %s", link.peer, link.connection.closed)
        if self._stopping is not None:
            self.on_call_closed(0)

    def _check_links(self) -> None:
        now = self.loop.time()
        for link in list(self._links):
            link.check(now)
        self._watch = self.loop.call_later(1.0, self._check_links)

    def _keep_alive(self) -> None:
        now = self.loop.time()
        options = self.options
        after = options.keepalive_interval
        for link in list(self._links):
            if link.connection.streams or options.keepalive_without_calls:
                after = min(
                    after, link.keep_alive(now, options.keepalive_interval, options.keepalive_timeout)
                )
        self._keepalive = self.loop.call_later(max(after, 0.01), self._keep_alive)

    # ---- calls -------------------------------------------------------------------------------------------------------

    @property
    def is_full(self) -> bool:
        """Whether a call that begins now is one too many (it is counted already)."""
        return self._calls_max is not None and self.in_flight > self._calls_max

    def on_call_closed(self, count: int = 1) -> None:
        """A call is over."""
        self.in_flight -= count
        if self._idle is not None:
            self._idle.set()

    @property
    def unpackers(self) -> futures.Executor:
        """The threads that unpack compressed requests."""
        if self._unpackers is None:
            self._unpackers = futures.ThreadPoolExecutor(UNPACKERS, thread_name_prefix="kvwire-unpack")
        return self._unpackers

    def unwind(self, task: asyncio.Task[None]) -> None:
        """Cancels the handler of a call that is over, and keeps it until it has ended."""
        self._unwinding.add(task)
        task.add_done_callback(self._unwinding.discard)
        task.cancel()

    def compress(self, call: ServerCall, wish: grpc.Compression | None) -> None:
        """Compresses a call's responses, if its caller can read that."""
        wanted = compression.encoding_of(wish)
        accepted = next((value for name, value in call.head.fields if name == b"grpc-accept-encoding"), b"")
        if wanted in [part.strip() for part in accepted.split(b",")]:
            call.encoding = wanted

    # ---- the end -----------------------------------------------------------------------------------------------------

    async def stop(self, grace: float | None) -> None:
        """Stops; calls in flight get `grace` seconds. Whoever calls it again may shorten that, and waits as well."""
        if self._stopping is None:
            self._close_ports()
            self._idle = asyncio.Event()
            self._stopping = asyncio.get_running_loop().create_task(self._stop(grace))
            for link in list(self._links):
                link.connection.go_away()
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
        assert self._idle is not None
        if grace:
            try:
                async with asyncio.timeout(grace):
                    while self.in_flight:
                        self._idle.clear()
                        await self._idle.wait()
            except TimeoutError:
                pass
        self._cancel_calls()
        if self._unwinding:
            await asyncio.wait(list(self._unwinding), timeout=limits.CLOSE_SECONDS_MAX)
        if grace:
            try:
                async with asyncio.timeout(LAST_WORDS_SECONDS):
                    while self._links:
                        self._idle.clear()
                        await self._idle.wait()
            except TimeoutError:
                pass
        for link in list(self._links):
            link.close()
        if self._unpackers is not None:
            self._unpackers.shutdown(wait=False, cancel_futures=True)
        for timer in (self._watch, self._keepalive):
            if timer is not None:
                timer.cancel()
        self._stopped.set()

    def _cancel_calls(self) -> None:
        for link in list(self._links):
            for call in list(link.connection.streams.values()):
                call.shut_down(SHUTDOWN_DETAILS)

    async def wait_for_termination(self, timeout: float | None = None) -> bool:
        """Waits for the end; True: the time was too short."""
        try:
            async with asyncio.timeout(timeout):
                await self._stopped.wait()
        except TimeoutError:
            return True
        return False


class _Connections:
    """The connections of a server's links, each time they are looked at."""

    def __init__(self, links: dict[ServerLink, None]) -> None:
        self._links = links

    def __iter__(self) -> Any:
        return iter([link.connection for link in self._links])


def server(
    *,
    handlers: Sequence[grpc.GenericRpcHandler] | None = None,
    options: Sequence[tuple[str, Any]] | None = None,
    maximum_concurrent_rpcs: int | None = None,
    compression: grpc.Compression | None = None,
) -> Server:
    """A server, as `grpc.aio.server` makes one, for handlers that need no threads."""
    return Server(handlers or (), options, maximum_concurrent_rpcs, compression)
