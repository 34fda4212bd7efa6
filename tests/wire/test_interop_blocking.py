"""Interoperability tests of grpcio's blocking client and server with each asyncio implementation."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest

from tests.wire.certificates import authority
from tests.wire.clock import GUARD_S_REAL, guard_s
from tests.wire.pairs import (
    Context,
    Wire,
    path,
    service,
    soon,
    stream_stream,
    stream_unary,
    unary_stream,
    unary_unary,
)
from tests.wire.serving import served

pytestmark = pytest.mark.usefixtures("real_clock")

Channel = grpc.Channel


async def echo(request: bytes, context: Context) -> bytes:
    """Echo the request and its `x-` metadata."""
    metadata = tuple(
        (key, value) for key, value in context.invocation_metadata() or () if key.startswith("x-")
    )
    await context.send_initial_metadata(metadata)
    context.set_trailing_metadata(metadata)
    return request


async def count(request: bytes, context: Context) -> AsyncIterator[bytes]:
    for number in range(int(request)):
        yield b"%d" % number


async def add(requests: AsyncIterator[bytes], context: Context) -> bytes:
    return b"%d" % sum([int(item) async for item in requests])


async def chat(requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
    async for item in requests:
        yield item


async def fail(request: bytes, context: Context) -> bytes:
    await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "not today", (("x-why", "rain"),))


async def wait(request: bytes, context: Context) -> bytes:
    await asyncio.Event().wait()
    return b""


ASYNC = service(
    Echo=unary_unary(echo),
    Count=unary_stream(count),
    Add=stream_unary(add),
    Chat=stream_stream(chat),
    Fail=unary_unary(fail),
    Wait=unary_unary(wait),
)


async def on_threads(wire: Wire, use: Callable[[Channel], Any], *, secure: bool = False) -> Any:
    """Start a server of `wire`, and run `use` on a thread with a blocking grpcio channel to it."""
    credentials = wire.ssl_server_credentials([authority().server]) if secure else None
    async with served(wire, ASYNC, credentials=credentials) as address:
        if secure:
            target = address.replace("127.0.0.1", "localhost")
            channel = grpc.secure_channel(target, grpc.ssl_channel_credentials(authority().root))
        else:
            channel = grpc.insecure_channel(address)
        try:
            return await soon(asyncio.to_thread(use, channel))
        finally:
            await asyncio.to_thread(channel.close)


@pytest.mark.parametrize("secure", [False, True])
async def test_blocking_client_makes_calls_of_all_kinds(server_wire: Wire, secure: bool) -> None:

    def use(channel: Channel) -> None:
        answer, call = channel.unary_unary(path("Echo")).with_call(
            b"x", metadata=(("x-a", "1"), ("x-b-bin", b"\0\xff"))
        )
        assert answer == b"x"
        for metadata in (call.initial_metadata(), call.trailing_metadata()):
            assert {("x-a", "1"), ("x-b-bin", b"\0\xff")} <= {(key, value) for key, value in metadata}
        assert list(channel.unary_stream(path("Count"))(b"100")) == [b"%d" % number for number in range(100)]
        assert channel.stream_unary(path("Add"))(iter([b"1", b"2", b"3"])) == b"6"
        items = [b"%d" % number * 1000 for number in range(50)]
        assert list(channel.stream_stream(path("Chat"))(iter(items))) == items
        big = bytes(2_000_000)
        assert channel.unary_unary(path("Echo"))(big) == big

    await on_threads(server_wire, use, secure=secure)


async def test_blocking_client_receives_errors(server_wire: Wire) -> None:
    """The cases cover codes, details, trailing metadata, deadlines and cancellation."""

    def use(channel: Channel) -> None:
        with pytest.raises(grpc.RpcError) as failed:
            channel.unary_unary(path("Fail"))(b"")
        error: Any = failed.value
        assert (error.code(), error.details()) == (grpc.StatusCode.FAILED_PRECONDITION, "not today")
        assert ("x-why", "rain") in [tuple(item) for item in error.trailing_metadata()]
        with pytest.raises(grpc.RpcError) as late:
            channel.unary_unary(path("Wait"))(b"", timeout=0.2)
        assert late.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED  # type: ignore[attr-defined]
        with pytest.raises(grpc.RpcError) as unknown:
            channel.unary_unary(path("Nothing"))(b"")
        assert unknown.value.code() is grpc.StatusCode.UNIMPLEMENTED  # type: ignore[attr-defined]
        pending = channel.unary_unary(path("Wait")).future(b"")
        assert pending.cancel()
        assert pending.code() is grpc.StatusCode.CANCELLED
        stream = channel.unary_stream(path("Count"))(b"1000000")
        assert next(stream) == b"0"
        stream.cancel()
        with pytest.raises(grpc.RpcError):
            list(stream)

    await on_threads(server_wire, use)


async def test_blocking_clients_on_many_threads_share_a_channel(server_wire: Wire) -> None:

    def use(channel: Channel) -> None:
        echoing = channel.unary_unary(path("Echo"))

        def work(number: int) -> None:
            for index in range(20):
                assert echoing(b"%d %d" % (number, index)) == b"%d %d" % (number, index)

        with ThreadPoolExecutor(12) as pool:
            list(pool.map(work, range(12)))

    await on_threads(server_wire, use)


class WaitEvents:
    """Events that the blocking Wait handler sets when it starts and when it is cancelled."""

    def __init__(self) -> None:
        self.begun = threading.Event()
        self.cancelled = threading.Event()


def blocking_methods(waits: WaitEvents) -> grpc.GenericRpcHandler:
    """Return blocking versions of the methods in `ASYNC`."""

    def echo(request: bytes, context: grpc.ServicerContext) -> bytes:
        metadata = tuple((key, value) for key, value in context.invocation_metadata() if key.startswith("x-"))
        context.send_initial_metadata(metadata)
        context.set_trailing_metadata(metadata)
        return request

    def count(request: bytes, context: grpc.ServicerContext) -> Iterator[bytes]:
        return (b"%d" % number for number in range(int(request)))

    def add(requests: Iterator[bytes], context: grpc.ServicerContext) -> bytes:
        return b"%d" % sum(map(int, requests))

    def chat(requests: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
        return requests

    def fail(request: bytes, context: grpc.ServicerContext) -> bytes:
        context.set_trailing_metadata((("x-why", "rain"),))
        context.abort(grpc.StatusCode.FAILED_PRECONDITION, "not today")
        return b""

    def wait(request: bytes, context: grpc.ServicerContext) -> bytes:
        ended = threading.Event()
        waits.begun.set()
        if not context.add_callback(ended.set) or ended.wait(GUARD_S_REAL):
            waits.cancelled.set()
        return b""

    return service(
        Echo=unary_unary(echo),
        Count=unary_stream(count),
        Add=stream_unary(add),
        Chat=stream_stream(chat),
        Fail=unary_unary(fail),
        Wait=unary_unary(wait),
    )


@contextlib.asynccontextmanager
async def calling(wire: Wire, *, secure: bool = False) -> AsyncIterator[tuple[grpc.aio.Channel, WaitEvents]]:
    """Start a blocking grpcio server. Yield a channel of `wire` to it, and the Wait handler's events."""
    waits = WaitEvents()
    server = grpc.server(ThreadPoolExecutor(8), [blocking_methods(waits)])
    if secure:
        port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([authority().server]))
        channel = wire.secure_channel(f"localhost:{port}", wire.ssl_channel_credentials(authority().root))
    else:
        port = server.add_insecure_port("127.0.0.1:0")
        channel = wire.insecure_channel(f"127.0.0.1:{port}")
    server.start()
    try:
        yield channel, waits
    finally:
        await channel.close()
        await asyncio.to_thread(server.stop(None).wait)


async def items(many: list[bytes]) -> AsyncIterator[bytes]:
    for item in many:
        yield item


@pytest.mark.parametrize("secure", [False, True])
async def test_blocking_server_answers_calls_of_all_kinds(client_wire: Wire, secure: bool) -> None:
    async with calling(client_wire, secure=secure) as (channel, _):
        call = channel.unary_unary(path("Echo"))(b"x", metadata=(("x-a", "1"), ("x-b-bin", b"\0\xff")))
        assert await soon(call) == b"x"
        for metadata in (await call.initial_metadata(), await call.trailing_metadata()):
            assert {("x-a", "1"), ("x-b-bin", b"\0\xff")} <= set(metadata)
        counted = [item async for item in channel.unary_stream(path("Count"))(b"100")]
        assert counted == [b"%d" % number for number in range(100)]
        assert await soon(channel.stream_unary(path("Add"))(items([b"1", b"2", b"3"]))) == b"6"
        many = [b"%d" % number * 1000 for number in range(50)]
        assert [item async for item in channel.stream_stream(path("Chat"))(items(many))] == many
        big = bytes(2_000_000)
        assert await soon(channel.unary_unary(path("Echo"))(big)) == big
        echoing = channel.unary_unary(path("Echo"))
        assert await soon(asyncio.gather(*(echoing(b"%d" % n) for n in range(100)))) == [
            b"%d" % n for n in range(100)
        ]


async def test_client_receives_errors_from_blocking_server(client_wire: Wire) -> None:
    """A cancellation by the client also ends the handler's context."""
    async with calling(client_wire) as (channel, waits):
        failed = channel.unary_unary(path("Fail"))(b"")
        assert await soon(failed.code()) is grpc.StatusCode.FAILED_PRECONDITION
        assert await failed.details() == "not today"
        assert ("x-why", "rain") in set(await failed.trailing_metadata())
        unknown = channel.unary_unary(path("Nothing"))(b"")
        assert await soon(unknown.code()) is grpc.StatusCode.UNIMPLEMENTED
        cancelled = channel.unary_unary(path("Wait"))(b"")
        assert await asyncio.to_thread(waits.begun.wait, guard_s())
        cancelled.cancel()
        assert await soon(cancelled.code()) is grpc.StatusCode.CANCELLED
        assert await asyncio.to_thread(waits.cancelled.wait, guard_s())
        late = channel.unary_unary(path("Wait"))(b"", timeout=0.2)
        assert await soon(late.code()) is grpc.StatusCode.DEADLINE_EXCEEDED
