"""Tests of the four RPC kinds with every style of handler and client."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from tests.wire.pairs import (
    Context,
    Rig,
    collect,
    path,
    soon,
    stream_stream,
    stream_unary,
    unary_stream,
    unary_unary,
)

StatusCode = grpc.StatusCode
EOF = grpc.aio.EOF
SENT = [b"a", b"", b"c" * 40_000, b"d"]


async def echo(request: bytes, context: Context) -> bytes:
    return request


async def each_by_generator(request: bytes, context: Context) -> AsyncIterator[bytes]:
    for byte in request:
        yield bytes([byte])


async def each_by_write(request: bytes, context: Context) -> None:
    for byte in request:
        await context.write(bytes([byte]))


async def join_by_iterator(requests: AsyncIterator[bytes], context: Context) -> bytes:
    return b"|".join(await collect(requests))


async def join_by_read(requests: AsyncIterator[bytes], context: Context) -> bytes:
    got = []
    while (message := await context.read()) is not EOF:
        got.append(message)
    assert await context.read() is EOF
    return b"|".join(got)


async def copy_by_generator(requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
    async for message in requests:
        yield message


async def copy_by_methods(requests: AsyncIterator[bytes], context: Context) -> None:
    while (message := await context.read()) is not EOF:
        await context.write(message)


async def copy_by_read_and_yield(requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
    while (message := await context.read()) is not EOF:
        yield message


async def copy_by_iterator_and_write(requests: AsyncIterator[bytes], context: Context) -> None:
    async for message in requests:
        await context.write(message)


class Servicer:
    """A servicer whose handler is a bound method, as in generated code."""

    async def echo(self, request: bytes, context: Context) -> bytes:
        return request


async def asynchronous() -> AsyncIterator[bytes]:
    for message in SENT:
        yield message
        await asyncio.sleep(0)


async def read_all(call: Any) -> list[bytes]:
    """Call `read()` until EOF, and assert that a further read returns EOF again."""
    got = []
    while (message := await call.read()) is not EOF:
        got.append(message)
    assert await call.read() is EOF
    return got


async def write_all(call: Any, messages: list[bytes]) -> None:
    """Write all messages, and call `done_writing()` twice to check that it is idempotent."""
    for message in messages:
        await call.write(message)
    await call.done_writing()
    await call.done_writing()


async def assert_ok(call: Any) -> None:
    assert (await soon(call.code()), await soon(call.details())) == (StatusCode.OK, "")
    assert call.done()
    assert not call.cancelled()


async def test_unary_call_can_be_awaited_more_than_once(rig: Rig) -> None:
    call = (await rig.unary_unary(echo))(b"x")
    assert [await soon(call), await soon(call)] == [b"x", b"x"]
    await assert_ok(call)


@pytest.mark.parametrize("handler", [each_by_generator, each_by_write])
async def test_response_stream_is_read_in_every_style(rig: Rig, handler: Any) -> None:
    """The client uses both iteration and `read()`."""
    method = await rig.unary_stream(handler)
    for request in (b"", b"1", b"12345"):
        wanted = [bytes([byte]) for byte in request]
        call = method(request)
        assert await soon(collect(call)) == wanted
        await assert_ok(call)
        call = method(request)
        assert await soon(read_all(call)) == wanted
        await assert_ok(call)


@pytest.mark.parametrize("handler", [join_by_iterator, join_by_read])
async def test_request_stream_is_sent_in_every_style(rig: Rig, handler: Any) -> None:
    """The client uses a list, a generator, an async generator and `write()`."""
    method = await rig.stream_unary(handler)
    for requests in (SENT, (message for message in SENT), asynchronous()):
        call = method(requests)
        assert await soon(call) == b"|".join(SENT)
        await assert_ok(call)
    call = method()
    await soon(write_all(call, SENT))
    assert await soon(call) == b"|".join(SENT)
    await assert_ok(call)
    call = method([])
    assert await soon(call) == b""
    call = method()
    await call.done_writing()
    assert await soon(call) == b""


COPIES = [copy_by_generator, copy_by_methods, copy_by_read_and_yield, copy_by_iterator_and_write]


@pytest.mark.parametrize("handler", COPIES)
async def test_bidirectional_stream_works_in_every_style(rig: Rig, handler: Any) -> None:
    """Each side uses iterators or `read()` and `write()`, in every combination."""
    method = await rig.stream_stream(handler)
    for requests in (SENT, (message for message in SENT), asynchronous(), []):
        wanted = [] if requests == [] else SENT
        call = method(requests)
        assert await soon(collect(call)) == wanted
        await assert_ok(call)
    call = method(asynchronous())
    assert await soon(read_all(call)) == SENT
    call = method()
    assert await soon(asyncio.gather(write_all(call, SENT), read_all(call))) == [None, SENT]
    await assert_ok(call)
    call = method()
    assert await soon(asyncio.gather(write_all(call, SENT), collect(call))) == [None, SENT]
    call = method()
    await call.done_writing()
    assert await soon(call.read()) is EOF
    await assert_ok(call)


async def test_bidirectional_stream_delivers_each_message_immediately(rig: Rig) -> None:
    """Delivery must not wait for the next message or for the end of the stream."""
    call = (await rig.stream_stream(copy_by_generator))()
    for index in range(50):
        await call.write(b"%d" % index)
        assert await soon(call.read()) == b"%d" % index
    await call.done_writing()
    assert await soon(call.read()) is EOF


async def test_bidirectional_handler_can_respond_before_any_request(rig: Rig) -> None:

    async def greeting(requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
        yield b"hello"
        async for message in requests:
            yield message

    call = (await rig.stream_stream(greeting))()
    assert await soon(call.read()) == b"hello"
    await call.write(b"1")
    assert await soon(call.read()) == b"1"
    await call.done_writing()
    assert await soon(call.read()) is EOF


async def test_responses_arrive_after_client_half_closes(rig: Rig) -> None:

    async def late(requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
        got = await collect(requests)
        for message in got:
            yield message

    call = (await rig.stream_stream(late))()
    await soon(write_all(call, [b"1", b"2"]))
    assert await soon(read_all(call)) == [b"1", b"2"]


@pytest.mark.slow
@pytest.mark.parametrize("style", ["iterator", "methods"])
async def test_thousand_messages_arrive_in_order(rig: Rig, style: str) -> None:
    count = 1_000
    sent = [number.to_bytes(4, "big") for number in range(count)]
    method = await rig.stream_stream(copy_by_generator if style == "iterator" else copy_by_methods)
    if style == "iterator":
        got = await soon(collect(method(sent)))
    else:
        call = method()
        _, got = await soon(asyncio.gather(write_all(call, sent), read_all(call)))
    assert got == sent


async def test_bandwidth_pings_do_not_close_an_active_stream(rig: Rig) -> None:
    """A grpcio client pings while data flows, to estimate the bandwidth."""
    channel = await rig.open(G=stream_stream(copy_by_generator), M=stream_stream(copy_by_methods))

    async def flow(method: str) -> None:
        call = channel.stream_stream(path(method))()
        for _ in range(80):
            await call.write(b"x" * 1000)
            assert await soon(call.read()) == b"x" * 1000
            await asyncio.sleep(0.01)
        await call.done_writing()
        assert await soon(call.read()) is EOF

    await asyncio.gather(flow("G"), flow("M"))


@pytest.mark.slow
async def test_concurrent_calls_of_all_kinds_get_their_own_responses(rig: Rig) -> None:
    channel = await rig.open(
        U=unary_unary(echo),
        G=unary_stream(each_by_generator),
        C=stream_unary(join_by_iterator),
        B=stream_stream(copy_by_generator),
    )

    async def call_all_kinds(number: int) -> None:
        text = b"%d" % number
        letters = [bytes([byte]) for byte in text]
        assert await channel.unary_unary(path("U"))(text) == text
        assert await collect(channel.unary_stream(path("G"))(text)) == letters
        assert await channel.stream_unary(path("C"))(letters) == b"|".join(letters)
        assert await collect(channel.stream_stream(path("B"))(letters)) == letters

    await soon(asyncio.gather(*map(call_all_kinds, range(100, 200))))


async def test_bound_methods_and_partials_serve_as_handlers(rig: Rig) -> None:
    for handler in (Servicer().echo, functools.partial(echo)):
        method = await rig.unary_unary(handler)
        assert await soon(method(b"x")) == b"x"
