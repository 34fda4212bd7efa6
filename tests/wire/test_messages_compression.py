"""Tests of gzip and deflate compression, configured per call, channel, server or handler context."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from tests.wire.pairs import (
    GRPCIO,
    Context,
    Rig,
    collect,
    path,
    rpc_error,
    service,
    soon,
    stream_stream,
    stream_unary,
    unary_stream,
    unary_unary,
)
from tests.wire.tcp_proxy import TcpProxy, proxied

StatusCode = grpc.StatusCode
NONE = grpc.Compression.NoCompression
DEFLATE = grpc.Compression.Deflate
GZIP = grpc.Compression.Gzip
ALGORITHMS = [GZIP, DEFLATE]
MIB = 1024 * 1024
LARGE = b"0123456789" * 10_000
"""A 100 KB message that compresses to less than 1 KB."""
SMALL = 10_000
"""An upper bound on the bytes of a compressed exchange, including the connection setup."""


async def echo(request: bytes, context: Context) -> bytes:
    return request


async def accept(request: bytes, context: Context) -> bytes:
    return b"%d" % len(request)


async def twice(request: bytes, context: Context) -> AsyncIterator[bytes]:
    yield request
    yield request


async def accept_all(requests: AsyncIterator[bytes], context: Context) -> bytes:
    return b"%d" % sum([len(request) async for request in requests])


async def copy(requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
    async for request in requests:
        yield request


METHODS: dict[str, Any] = {
    "Echo": unary_unary(echo),
    "Accept": unary_unary(accept),
    "Twice": unary_stream(twice),
    "AcceptAll": stream_unary(accept_all),
    "Copy": stream_stream(copy),
}


async def sent_by_client(proxy: TcpProxy, call: Any) -> int:
    """Await a call and return the bytes that the client sent meanwhile."""
    before = proxy.to_server
    await soon(call)
    return proxy.to_server - before


async def sent_by_server(proxy: TcpProxy, call: Any) -> int:
    """Await a call and return the bytes that the server sent meanwhile."""
    before = proxy.to_client
    await soon(call)
    return proxy.to_client - before


@pytest.mark.parametrize("algorithm", ALGORITHMS)
async def test_per_call_compression_applies_to_requests(rig: Rig, algorithm: grpc.Compression) -> None:
    """Other calls on the channel are not compressed."""
    async with proxied(await rig.serve(service(**METHODS))) as proxy:
        channel = rig.connect(proxy.target)
        accept_ = channel.unary_unary(path("Accept"))
        assert await sent_by_client(proxy, accept_(LARGE, compression=algorithm)) < SMALL
        assert await sent_by_client(proxy, accept_(LARGE)) > len(LARGE)
        assert await sent_by_client(proxy, accept_(LARGE, compression=NONE)) > len(LARGE)
        assert await soon(accept_(LARGE, compression=algorithm)) == b"%d" % len(LARGE)
        assert await soon(accept_(b"", compression=algorithm)) == b"0"
        before = proxy.to_server
        call = channel.unary_stream(path("Twice"))(LARGE, compression=algorithm)
        assert await soon(collect(call)) == [LARGE, LARGE]
        assert (
            await soon(channel.stream_unary(path("AcceptAll"))([LARGE, b"", LARGE], compression=algorithm))
            == b"200000"
        )
        both = channel.stream_stream(path("Copy"))([LARGE, b"", LARGE], compression=algorithm)
        assert await soon(collect(both)) == [LARGE, b"", LARGE]
        assert proxy.to_server - before < SMALL
        await channel.close()


@pytest.mark.parametrize("algorithm", ALGORITHMS)
async def test_channel_compression_is_the_default_for_requests(rig: Rig, algorithm: grpc.Compression) -> None:
    """A call may override it, but a grpcio client cannot override it with no compression."""
    async with proxied(await rig.serve(service(**METHODS))) as proxy:
        channel = rig.connect(proxy.target, compression=algorithm)
        accept_ = channel.unary_unary(path("Accept"))
        assert await sent_by_client(proxy, accept_(LARGE)) < SMALL
        assert await sent_by_client(proxy, channel.stream_unary(path("AcceptAll"))([LARGE, LARGE])) < SMALL
        seen = await sent_by_client(proxy, accept_(LARGE, compression=NONE))
        assert seen > len(LARGE) or rig.pair.client.name == GRPCIO
        other = DEFLATE if algorithm is GZIP else GZIP
        assert await soon(accept_(LARGE, compression=other)) == b"%d" % len(LARGE)
        await channel.close()


@pytest.mark.parametrize("algorithm", ALGORITHMS)
async def test_server_compression_is_the_default_for_responses(rig: Rig, algorithm: grpc.Compression) -> None:
    async with proxied(await rig.serve(service(**METHODS), compression=algorithm)) as proxy:
        channel = rig.connect(proxy.target)
        assert await sent_by_server(proxy, channel.unary_unary(path("Echo"))(LARGE)) < SMALL
        assert await soon(channel.unary_unary(path("Echo"))(b"")) == b""
        before = proxy.to_client
        assert await soon(collect(channel.unary_stream(path("Twice"))(LARGE))) == [LARGE, LARGE]
        assert await soon(collect(channel.stream_stream(path("Copy"))([LARGE, b"", LARGE]))) == [
            LARGE,
            b"",
            LARGE,
        ]
        assert proxy.to_client - before < SMALL
        await channel.close()


@pytest.mark.parametrize("default", [None, GZIP, DEFLATE])
async def test_context_compression_overrides_server_default(
    rig: Rig, default: grpc.Compression | None
) -> None:
    """A grpcio server honours the override only for streamed responses."""

    async def unary(request: bytes, context: Context) -> bytes:
        context.set_compression(grpc.Compression(request[0] - 48))
        return LARGE

    async def stream(request: bytes, context: Context) -> AsyncIterator[bytes]:
        context.set_compression(grpc.Compression(request[0] - 48))
        yield LARGE
        yield LARGE

    async with proxied(
        await rig.serve(service(U=unary_unary(unary), G=unary_stream(stream)), compression=default)
    ) as proxy:
        channel = rig.connect(proxy.target)
        for algorithm in (GZIP, DEFLATE, NONE):
            requested = b"%d" % algorithm.value
            seen = await sent_by_server(proxy, channel.unary_unary(path("U"))(requested))
            more = await sent_by_server(proxy, collect(channel.unary_stream(path("G"))(requested)))
            assert (more < SMALL) == (algorithm is not NONE), algorithm
            if rig.pair.server.name != GRPCIO:
                assert (seen < SMALL) == (algorithm is not NONE), algorithm
        assert await soon(channel.unary_unary(path("U"))(b"2")) == LARGE
        assert await soon(collect(channel.unary_stream(path("G"))(b"1"))) == [LARGE, LARGE]
        await channel.close()


async def test_set_compression_after_headers_raises(rig: Rig) -> None:
    """The encoding is part of the headers, so the remaining messages are sent as before."""
    raised: list[Exception] = []

    def compress(context: Context) -> None:
        try:
            context.set_compression(GZIP)
        except (RuntimeError, ValueError) as error:
            raised.append(error)

    async def unary(request: bytes, context: Context) -> bytes:
        await context.send_initial_metadata(())
        compress(context)
        return request

    async def stream(request: bytes, context: Context) -> AsyncIterator[bytes]:
        yield request
        compress(context)
        yield request

    channel = await rig.open(U=unary_unary(unary), G=unary_stream(stream))
    assert await soon(channel.unary_unary(path("U"))(LARGE)) == LARGE
    assert await soon(collect(channel.unary_stream(path("G"))(LARGE))) == [LARGE, LARGE]
    assert len(raised) == 2


async def test_disable_next_message_compression_affects_one_message(rig: Rig) -> None:
    """A handler uses it to avoid compressing secrets together with attacker-controlled data."""

    async def stream(request: bytes, context: Context) -> AsyncIterator[bytes]:
        context.set_compression(GZIP)
        yield LARGE
        context.disable_next_message_compression()
        yield LARGE
        yield LARGE

    async with proxied(await rig.serve(service(G=unary_stream(stream)))) as proxy:
        channel = rig.connect(proxy.target)
        seen = await sent_by_server(proxy, collect(channel.unary_stream(path("G"))(b"")))
        assert len(LARGE) < seen < len(LARGE) + SMALL
        await channel.close()


@pytest.mark.parametrize("algorithm", ALGORITHMS)
async def test_concurrent_calls_with_mixed_compression_are_echoed_intact(
    rig: Rig, algorithm: grpc.Compression
) -> None:
    channel = await rig.open(**METHODS, server={"compression": algorithm}, channel={"compression": algorithm})
    messages = [random.Random(size).randbytes(size) + b"\0" * size for size in (0, 1, 100, 20_000, 300_000)]
    method = channel.unary_unary(path("Echo"))
    calls = [
        method(message, compression=requested)
        for message in messages
        for requested in (None, NONE, GZIP, DEFLATE)
    ]
    assert await soon(asyncio.gather(*calls)) == [message for message in messages for _ in range(4)]


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ALGORITHMS)
async def test_receive_limit_applies_to_decompressed_size(rig: Rig, algorithm: grpc.Compression) -> None:
    """On both sides, a 16 KB message that expands to 16 MiB fails with RESOURCE_EXHAUSTED."""

    async def bomb(request: bytes, context: Context) -> bytes:
        context.set_compression(algorithm)
        return b"\0" * int(request)

    channel = await rig.open(Bomb=unary_unary(bomb), **METHODS)
    at_server = channel.unary_unary(path("Accept"))
    at_client = channel.unary_unary(path("Bomb"))
    for size in (4 * MIB + 1, 16 * MIB) if algorithm is GZIP else (4 * MIB + 1,):
        error = await rpc_error(at_server(b"\0" * size, compression=algorithm))
        assert error.code() is StatusCode.RESOURCE_EXHAUSTED
        error = await rpc_error(at_client(b"%d" % size))
        assert error.code() is StatusCode.RESOURCE_EXHAUSTED
    assert await soon(at_server(b"\0" * 4 * MIB, compression=algorithm)) == b"%d" % (4 * MIB)
    assert await soon(at_client(b"%d" % (4 * MIB))) == b"\0" * 4 * MIB


async def test_send_limit_applies_to_uncompressed_size(rig: Rig) -> None:
    options = [("grpc.max_send_message_length", 1000)]
    both = {"options": options, "compression": GZIP}
    channel = await rig.open(**METHODS, channel=both)
    method = channel.unary_unary(path("Accept"))
    assert await soon(method(b"\0" * 1000)) == b"1000"
    assert (await rpc_error(method(b"\0" * 1001))).code() is StatusCode.RESOURCE_EXHAUSTED

    async def make(request: bytes, context: Context) -> bytes:
        return b"\0" * int(request)

    method = await rig.unary_unary(make, server=both)
    assert await soon(method(b"1000")) == b"\0" * 1000
    assert (await rpc_error(method(b"1001"))).code() is StatusCode.RESOURCE_EXHAUSTED
