"""Pairings of grpcio and kvwire servers and clients. The conformance suite runs each test on each pairing.

The grpcio-grpcio pairing is the oracle: a test that fails there is wrong. Where kvwire differs on purpose,
the test branches on the implementation (`rig.pair.server.name == GRPCIO`) and asserts something for both.

Tests use the fixtures of conftest.py and these helpers:

- `rig.unary_unary(handler)`, `.unary_stream`, `.stream_unary` and `.stream_stream` serve one handler and
  return its multicallable. They accept serializers, and `server={...}` and `channel={...}` with keywords for
  `rig.serve()` and `rig.connect()`.
- `rig.serve(*handlers)` starts a server. `service(Name=unary_unary(handler))` builds a generic handler for
  it, and `register=` takes a function that registers a generated servicer.
- `rig.connect(target)` opens a channel, and `path("Name")` returns the path of a method.
- `rig.open(Name=unary_unary(handler), ...)` starts a server and opens a channel to it.
- The fixtures `server_wire` and `client_wire` run a test once per implementation, for tests whose other side
  is a raw socket.
- `soon(awaitable)` adds a guard timeout, so that a test fails instead of hanging.

After each test, the rig closes its channels and then stops its servers without a grace period.

Example:
    async def test_unary_call_is_echoed(rig: Rig) -> None:
        async def echo(request: bytes, context: Context) -> bytes:
            return request

        call = await rig.unary_unary(echo)
        assert await call(b"x") == b"x"
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import socket
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterator, Sequence
from typing import Any

import grpc
import grpc.aio

import kvwire
from tests.wire.clock import guard_s

type Context = grpc.aio.ServicerContext[Any, Any]
type Handler = Callable[..., Any]

GRPCIO = "grpcio"
SERVICE = "wire.test.Service"
HOST = "127.0.0.1"
FOREVER_S = 3_600
"""A deadline or grace period that outlasts every guard timeout."""


@dataclasses.dataclass(frozen=True)
class Wire:
    """A gRPC implementation, given by its factories for servers, channels and credentials."""

    name: str
    server: Callable[..., grpc.aio.Server] = grpc.aio.server
    insecure_channel: Callable[..., grpc.aio.Channel] = grpc.aio.insecure_channel
    secure_channel: Callable[..., grpc.aio.Channel] = grpc.aio.secure_channel
    ssl_server_credentials: Callable[..., Any] = grpc.ssl_server_credentials
    ssl_channel_credentials: Callable[..., Any] = grpc.ssl_channel_credentials


@dataclasses.dataclass(frozen=True)
class Pair:
    """The implementations of a server and a client."""

    server: Wire
    client: Wire

    def __str__(self) -> str:
        return f"{self.server.name}-{self.client.name}"


WIRES = [
    Wire(GRPCIO),
    Wire(
        "kvwire",
        kvwire.server,
        kvwire.insecure_channel,
        kvwire.secure_channel,
        kvwire.ssl_server_credentials,
        kvwire.ssl_channel_credentials,
    ),
]
PAIRS = [Pair(server, client) for server in WIRES for client in WIRES]


def path(method: str) -> str:
    """Return the path of a method of the test service."""
    return f"/{SERVICE}/{method}"


def service(**methods: grpc.RpcMethodHandler[Any, Any]) -> grpc.GenericRpcHandler:
    """Return a generic handler that serves `methods` as the test service."""
    return grpc.method_handlers_generic_handler(SERVICE, methods)


unary_unary: Callable[..., grpc.RpcMethodHandler[Any, Any]] = grpc.unary_unary_rpc_method_handler
unary_stream: Callable[..., grpc.RpcMethodHandler[Any, Any]] = grpc.unary_stream_rpc_method_handler
stream_unary: Callable[..., grpc.RpcMethodHandler[Any, Any]] = grpc.stream_unary_rpc_method_handler
stream_stream: Callable[..., grpc.RpcMethodHandler[Any, Any]] = grpc.stream_stream_rpc_method_handler


async def soon[T](awaitable: Awaitable[T]) -> T:
    """Await `awaitable` under the guard timeout, so that a hang fails the test with a traceback."""
    async with asyncio.timeout(guard_s()):
        return await awaitable


async def rpc_error(awaitable: Awaitable[Any]) -> grpc.aio.AioRpcError:
    """Await a call that must fail, and return its error."""
    try:
        answer = await soon(awaitable)
    except grpc.aio.AioRpcError as error:
        return error
    raise AssertionError(f"the call succeeded with {answer!r:.100}")


async def collect[T](messages: AsyncIterable[T]) -> list[T]:
    """Return all messages of a stream."""
    return [message async for message in messages]


@contextlib.contextmanager
def reserved() -> Iterator[int]:
    """Reserve a port without listening, so that no other process takes it while a test server is down."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        holder.bind((HOST, 0))
        yield holder.getsockname()[1]


@dataclasses.dataclass(frozen=True)
class Served:
    """A running server and its port."""

    server: grpc.aio.Server
    port: int

    @property
    def target(self) -> str:
        return f"{HOST}:{self.port}"


class Rig:
    """A factory for the servers and channels of one pairing, which closes them all when the test ends."""

    def __init__(self, pair: Pair) -> None:
        self.pair = pair
        self.channels: list[grpc.aio.Channel] = []
        """The channels in the order in which they were opened."""
        self._channels = contextlib.AsyncExitStack()
        self._servers = contextlib.AsyncExitStack()

    async def serve(
        self,
        *handlers: grpc.GenericRpcHandler,
        port: int = 0,
        address: str | None = None,
        credentials: Any = None,
        register: Callable[[grpc.aio.Server], None] | None = None,
        **settings: Any,
    ) -> Served:
        """Start a server. `settings` go to `grpc.aio.server()`, and `address` may be a Unix socket."""
        server = self.pair.server.server(**settings)
        if handlers:
            server.add_generic_rpc_handlers(handlers)
        if register is not None:
            register(server)
        address = address or f"{HOST}:{port or self._servers.enter_context(reserved())}"
        bound = (
            server.add_secure_port(address, credentials) if credentials else server.add_insecure_port(address)
        )
        await server.start()
        self._servers.push_async_callback(server.stop, None)
        return Served(server, bound)

    def connect(self, target: str | Served, *, credentials: Any = None, **settings: Any) -> grpc.aio.Channel:
        """Open a channel. `settings` are the keywords of `grpc.aio.insecure_channel()`."""
        target = target.target if isinstance(target, Served) else target
        client = self.pair.client
        if credentials is None:
            channel = client.insecure_channel(target, **settings)
        else:
            channel = client.secure_channel(target, credentials, **settings)
        self.channels.append(channel)
        self._channels.push_async_callback(channel.close)
        return channel

    async def open(
        self, *, server: dict[str, Any] | None = None, channel: dict[str, Any] | None = None, **methods: Any
    ) -> Any:
        """Start a server with `methods` and return a channel to it."""
        return self.connect(await self.serve(service(**methods), **(server or {})), **(channel or {}))

    async def unary_unary(self, handler: Handler, *serializers: Any, **sides: Any) -> Any:
        """Serve `handler` and return its multicallable.

        `serializers` are the client's request serializer and response deserializer.
        """
        return (await self.open(Method=unary_unary(handler), **sides)).unary_unary(
            path("Method"), *serializers
        )

    async def unary_stream(self, handler: Handler, *serializers: Any, **sides: Any) -> Any:
        return (await self.open(Method=unary_stream(handler), **sides)).unary_stream(
            path("Method"), *serializers
        )

    async def stream_unary(self, handler: Handler, *serializers: Any, **sides: Any) -> Any:
        return (await self.open(Method=stream_unary(handler), **sides)).stream_unary(
            path("Method"), *serializers
        )

    async def stream_stream(self, handler: Handler, *serializers: Any, **sides: Any) -> Any:
        return (await self.open(Method=stream_stream(handler), **sides)).stream_stream(
            path("Method"), *serializers
        )

    async def close(self) -> None:
        """Close every channel and then every server, even if some of them raise."""
        try:
            await soon(self._channels.aclose())
        finally:
            await soon(self._servers.aclose())


@contextlib.asynccontextmanager
async def opened(pair: Pair) -> AsyncIterator[Rig]:
    """Provide a rig for the duration of a block."""
    rig = Rig(pair)
    try:
        yield rig
    finally:
        await rig.close()


def names(of: Sequence[Wire] | Sequence[Pair]) -> list[str]:
    """Return the pytest ids of implementations or pairings."""
    return [item.name if isinstance(item, Wire) else str(item) for item in of]
