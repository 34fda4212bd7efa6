"""Tests of inline handlers and stream listeners, which process messages without creating a task."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest

import kvwire
from kvwire.server.responses import Shedding

InlineHandler = Callable[[kvwire.ServerCall, bytes], bool]
WAIT_S = 60


@asynccontextmanager
async def served(inline: InlineHandler, handler: Any = None, client: Any = kvwire) -> AsyncIterator[Any]:
    """Yield a channel to a server whose methods One and Many have `inline`, with `handler` as fallback."""

    async def never(request: Any, context: Any) -> bytes:
        raise AssertionError("the async handler was called unexpectedly")

    server = kvwire.server()
    handlers = {
        "One": grpc.unary_unary_rpc_method_handler(handler or never),
        "Many": grpc.stream_stream_rpc_method_handler(handler or never),
    }
    server.add_registered_method_handlers("a.B", handlers)
    server.add_inline_handlers("a.B", dict.fromkeys(handlers, inline))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with client.insecure_channel(f"127.0.0.1:{port}") as channel:
            yield channel
    finally:
        await server.stop(None)
    assert server.in_flight == 0


async def soon(answer: Awaitable[Any]) -> Any:
    """Return the result. The timeout only turns a hang into a failure."""
    return await asyncio.wait_for(answer, WAIT_S)


async def test_inline_handler_can_respond_immediately_later_or_with_an_error() -> None:
    loop = asyncio.get_running_loop()

    def inline(call: kvwire.ServerCall, message: bytes) -> bool:
        if message == b"later":
            loop.call_later(0.01, call.respond, b"here")
        elif message == b"wrong":
            call.finish(3, "no", (("why", "it"),))
        elif message == b"broken":
            raise ValueError("a bug")
        else:
            call.respond(message)
        return True

    async with served(inline) as channel:
        unary = channel.unary_unary("/a.B/One")
        assert await soon(unary(b"now")) == b"now"
        assert await soon(unary(b"")) == b""
        assert await soon(unary(b"later")) == b"here"
        with pytest.raises(grpc.aio.AioRpcError) as wrong:
            await soon(unary(b"wrong"))
        assert (wrong.value.code(), wrong.value.details()) == (grpc.StatusCode.INVALID_ARGUMENT, "no")
        assert dict(wrong.value.trailing_metadata()) == {"why": "it"}
        with pytest.raises(grpc.aio.AioRpcError, match="a bug"):
            await soon(unary(b"broken"))


async def test_inline_handler_can_fall_back_to_async_handler() -> None:
    """The async handler receives the complete request."""

    def inline(call: kvwire.ServerCall, message: bytes) -> bool:
        if message == b"late":
            asyncio.get_running_loop().call_soon(call.serve)
        return message == b"late"

    async def handler(request: bytes, context: Any) -> bytes:
        return request + b" by the handler"

    async with served(inline, handler) as channel:
        unary = channel.unary_unary("/a.B/One")
        assert await soon(unary(b"no")) == b"no by the handler"
        assert await soon(unary(b"late")) == b"late by the handler"
        assert (
            await soon(unary(b"packed" * 100, compression=grpc.Compression.Gzip))
            == b"packed" * 100 + b" by the handler"
        )


async def test_inline_stream_preserves_order_under_flow_control() -> None:
    """The client posts more than one window of requests before the connection exists."""
    seen: list[bytes] = []

    def inline(call: kvwire.ServerCall, message: bytes) -> bool:
        call.post(message[:8])
        return True

    async with served(inline) as channel:
        call = channel.stream_stream("/a.B/Many")()
        assert isinstance(call, kvwire.StreamStreamCall)
        ended = asyncio.Event()
        complete = asyncio.Event()

        def listen(answer: bytes) -> None:
            seen.append(answer)
            if len(seen) == 100:
                complete.set()

        call.listen(listen)
        call.add_done_callback(lambda _: ended.set())
        for number in range(100):
            call.post(b"%08d" % number + bytes(50_000))
        await soon(complete.wait())
        assert seen == [b"%08d" % number for number in range(100)]
        assert call.failure is None
        await call.done_writing()
        await soon(ended.wait())
        assert (await call.code(), call.failure) == (grpc.StatusCode.OK, None)


async def test_failed_stream_exposes_its_error_to_listener() -> None:
    """A listener never calls `read()`, so it needs `call.failure` to see the error."""

    def inline(call: kvwire.ServerCall, message: bytes) -> bool:
        call.finish(9, "enough")
        return True

    async with served(inline) as channel:
        call = channel.stream_stream("/a.B/Many")()
        ended = asyncio.Event()
        call.listen(lambda answer: None)
        call.add_done_callback(lambda _: ended.set())
        call.post(b"x")
        await soon(ended.wait())
        assert call.failure is not None
        assert (call.failure.code(), call.failure.details()) == (
            grpc.StatusCode.FAILED_PRECONDITION,
            "enough",
        )


async def test_closing_channel_cancels_open_stream() -> None:
    """This test is here because the component tests also run on the compiled modules."""
    came = asyncio.Event()
    async with served(lambda call, data: came.set() is None, lambda *_: asyncio.Event().wait()) as channel:
        call = channel.stream_stream("/a.B/Many")()
        await call.write(b"")
        await soon(came.wait())
    assert call.cancelled()


@pytest.mark.parametrize("client", [kvwire, grpc.aio], ids=["kvwire", "grpcio"])
async def test_shedding_rejects_calls_by_their_headers_while_enabled(client: Any) -> None:
    """Rejected calls of any size reach no handler, while other methods on the connection keep working."""
    ending = kvwire.trailers(8, "too much", (("why", "load"),))
    seen = []
    wanted = [True]

    def inline(call: kvwire.ServerCall, message: bytes) -> bool:
        seen.append((message, call.connection))
        if message == b"first":
            # Keep shedding from expiring if a busy machine takes over a second for the next call.
            call.connection.received_at += 10 * WAIT_S
            call.shed_connection(ending, lambda now: wanted[0])
        call.respond(message)
        return True

    async with served(inline, client=client) as channel:
        unary = channel.unary_unary("/a.B/One")
        for size in (0, 100, 1_000_000):
            wanted[0] = False
            await soon(unary(b"first"))
            wanted[0] = True
            assert await soon(channel.stream_unary("/a.B/Many")(iter([b"other"]))) == b"other"
            with pytest.raises(grpc.aio.AioRpcError) as shed:
                await soon(unary(bytes(size)))
            assert (shed.value.code(), shed.value.details()) == (
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "too much",
            )
            assert shed.value.trailing_metadata()["why"] == "load"
        wanted[0] = False
        assert await soon(unary(b"last")) == b"last"
    assert seen == [(message, seen[0][1]) for message in [b"first", b"other"] * 3 + [b"last"]]


def test_shedding_ends_one_second_after_its_last_rejection() -> None:
    """A client that overloaded the server once is not penalized forever."""
    shedding = Shedding(b"", lambda now: True, 0.0)
    assert [shedding.should_reject(now) for now in (0.9, 1.8, 2.9, 3.0)] == [True, True, False, False]


@pytest.mark.parametrize("client", [kvwire, grpc.aio])
async def test_discarded_response_does_not_look_like_a_rejected_request(client: Any) -> None:
    def inline(call: kvwire.ServerCall, message: bytes) -> bool:
        call.post(bytes(3_000_000))
        call.discard_response()
        return True

    async with served(inline, client=client) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as discarded:
            await soon(channel.unary_unary("/a.B/One")(b""))
        assert discarded.value.code() == grpc.StatusCode.INTERNAL


async def test_blocked_call_sees_the_progress_of_other_calls_on_its_connection() -> None:
    unread: asyncio.Future[kvwire.ServerCall] = asyncio.get_running_loop().create_future()

    def inline(call: kvwire.ServerCall, message: bytes) -> bool:
        if message == b"read":
            call.respond(bytes(3_000_000))
        else:
            for _ in range(10):
                call.post(bytes(100_000))
            unread.set_result(call)
        return True

    async with served(inline) as channel:
        stream = channel.stream_stream("/a.B/Many")()
        await stream.write(b"unread")
        call = await soon(unread)
        await soon(channel.unary_unary("/a.B/One")(b"read"))
        assert call.is_blocked
        assert call.connection_progress_bytes >= 3_000_000
        stream.cancel()
