"""Tests of a server's counters for connections, calls and exceeded limits."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest

import kvwire
from kvwire.core import frames, limits
from kvwire.server.connection import ServerConnection
from tests.support import wire_cores as cores
from tests.wire import frames as h2

BLOCK = h2.block(h2.request_fields("/wire.test.Service/Method"))
OPEN = h2.PREFACE + h2.settings() + h2.settings_ack()
PING = h2.frame(frames.PING, 0, 0, bytes(8))


def counting(**sizes: int) -> tuple[ServerConnection, list[str]]:
    """Return a server core and the list in which it records the names of exceeded limits."""
    server, _ = cores.server_core(**sizes)
    exceeded: list[str] = []
    server.on_limit = exceeded.append
    cores.feed(server, OPEN, 0.0)
    return server, exceeded


@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("limit", "sent"),
    [
        ("control_frames", h2.frame(frames.PRIORITY, 0, 1, bytes(5)) * 2_001),
        ("settings", h2.settings() * 101),
        ("window_updates", h2.window_update(0, 1) * 200_001),
        ("resets", b"".join(h2.headers(number, BLOCK) + h2.rst(number) for number in range(1, 4_005, 2))),
        ("pings", PING * 4),
        ("metadata", h2.headers(1, BLOCK, flags=0) + h2.frame(frames.CONTINUATION, 0, 1, bytes(16_000)) * 20),
    ],
    ids=lambda value: value if isinstance(value, str) else "flood",
)
def test_flood_is_counted_once_and_closes_the_connection(limit: str, sent: bytes) -> None:
    server, exceeded = counting()
    cores.feed(server, sent, 0.5)
    assert server.closed is not None
    assert exceeded == [limit]
    server.abort("once more")
    assert exceeded == [limit]


@pytest.mark.interpreted
def test_each_stream_above_the_limit_is_counted_without_closing_the_connection() -> None:
    server, exceeded = counting(streams_max=1)
    cores.feed(server, b"".join(h2.headers(number, BLOCK) for number in (1, 3, 5)), 0.5)
    assert server.closed is None
    assert exceeded == ["streams", "streams"]


@pytest.mark.interpreted
def test_oversized_metadata_is_counted_without_closing_the_connection() -> None:
    """The metadata exceeds the announced limit, but not the larger one that closes the connection."""
    server, exceeded = counting()
    large = h2.block([*h2.request_fields("/wire.test.Service/Method"), ("large", "x" * 17_000)])
    parts = [large[at : at + 16_000] for at in range(0, len(large), 16_000)]
    sent = h2.headers(1, parts[0], flags=0) + h2.frame(frames.CONTINUATION, h2.END_HEADERS, 1, parts[1])
    cores.feed(server, sent, 0.5)
    assert server.closed is None
    assert exceeded == ["metadata"]


@pytest.mark.interpreted
def test_connection_closed_at_memory_limit_is_counted() -> None:
    server, exceeded = counting(memory_bytes=50_000)
    cores.feed(server, h2.headers(1, BLOCK), 0.5)
    for _ in range(4):
        cores.feed(server, h2.data(1, h2.message(bytes(16_000))), 0.5)
    assert server.closed is not None
    assert exceeded == ["memory"]


def test_protocol_violation_is_not_counted_as_a_limit() -> None:
    server, exceeded = counting()
    cores.feed(server, h2.frame(frames.PUSH_PROMISE, 0, 1, bytes(8)), 0.5)
    assert server.closed is not None
    assert exceeded == []


# Tests with a complete server.

Behaviour = Callable[[bytes, Any], Awaitable[bytes]]


@asynccontextmanager
async def serving(behaviour: Behaviour, **options: Any) -> AsyncIterator[tuple[kvwire.Server, str]]:
    """Run a server with the single method /s/m, and yield it with its address."""
    server = kvwire.server(**options)
    server.add_registered_method_handlers("s", {"m": grpc.unary_unary_rpc_method_handler(behaviour)})
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield server, f"127.0.0.1:{port}"
    finally:
        await server.stop(None)


async def echo(request: bytes, context: Any) -> bytes:
    return request


async def test_server_counts_connections_calls_and_oversized_messages() -> None:
    async with serving(echo, options=[("grpc.max_receive_message_length", 100)]) as (server, address):
        assert (server.connections, server.connections_opened, server.calls, server.in_flight) == (0, 0, 0, 0)
        assert server.refusals == dict.fromkeys(limits.LIMIT_NAMES, 0)
        async with kvwire.insecure_channel(address) as channel:
            call = channel.unary_unary("/s/m")
            assert [await call(b"x") for _ in range(3)] == [b"x"] * 3
            with pytest.raises(grpc.aio.AioRpcError, match="RESOURCE_EXHAUSTED"):
                await call(bytes(101))
            compressed = channel.unary_unary("/s/m")
            with pytest.raises(grpc.aio.AioRpcError, match="RESOURCE_EXHAUSTED"):
                await compressed(bytes(10_000), compression=grpc.Compression.Gzip)
            assert (server.connections, server.connections_opened, server.calls) == (1, 1, 5)
        async with kvwire.insecure_channel(address) as channel:
            await channel.unary_unary("/s/m")(b"x")
            assert server.connections_opened == 2
        assert server.refusals == dict.fromkeys(limits.LIMIT_NAMES, 0) | {"message_size": 2}


async def test_server_counts_calls_above_maximum_concurrent_rpcs() -> None:
    release = asyncio.Event()
    begun = asyncio.Event()

    async def wait(request: bytes, context: Any) -> bytes:
        begun.set()
        await release.wait()
        return request

    async with (
        serving(wait, maximum_concurrent_rpcs=1) as (server, address),
        kvwire.insecure_channel(address) as channel,
    ):
        first = channel.unary_unary("/s/m")(b"first")
        await begun.wait()
        with pytest.raises(grpc.aio.AioRpcError, match="Concurrent RPC limit exceeded"):
            await channel.unary_unary("/s/m")(b"second")
        release.set()
        assert await first == b"first"
        assert server.refusals["calls"] == 1


async def test_server_counts_connections_above_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """The extra connection is closed immediately, and the first one keeps working."""
    monkeypatch.setattr(limits, "CONNECTIONS_MAX", 1)
    async with serving(echo) as (server, address), kvwire.insecure_channel(address) as channel:
        await channel.unary_unary("/s/m")(b"x")
        host, _, port = address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        try:
            assert await reader.read(100) == b""
        except ConnectionResetError:
            pass
        writer.close()
        assert server.refusals["connections"] == 1
        assert await channel.unary_unary("/s/m")(b"y") == b"y"
