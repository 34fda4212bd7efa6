"""Tests that the failure of one call does not affect other calls on the same connection."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

import grpc
import grpc.aio
import pytest

import kvwire
from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.certificates import Authority
from tests.wire.pairs import (
    FOREVER_S,
    GRPCIO,
    Context,
    Rig,
    path,
    rpc_error,
    soon,
    stream_unary,
    unary_stream,
    unary_unary,
)

StatusCode = grpc.StatusCode


class Waiting:
    """A handler that blocks until the test sets `resume`."""

    def __init__(self) -> None:
        self.begun = asyncio.Semaphore(0)
        self.resume = asyncio.Event()

    async def handler(self, request: bytes, context: Context) -> bytes:
        """Wait for `resume` and echo the request."""
        self.begun.release()
        await self.resume.wait()
        return request


async def with_neighbour(rig: Rig, **methods: Any) -> tuple[grpc.aio.Channel, asyncio.Task[bytes], Waiting]:
    """Open a channel and start a blocked call on it, which the test expects to succeed later."""
    waiting = Waiting()
    channel = await rig.open(Wait=unary_unary(waiting.handler), **methods)
    neighbour = asyncio.ensure_future(_await(channel.unary_unary(path("Wait"))(b"innocent")))
    await soon(waiting.begun.acquire())
    return channel, neighbour, waiting


async def _await(call: Any) -> bytes:
    answer: bytes = await call
    return answer


async def test_huge_error_message_fails_only_its_call(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    """A kvwire server truncates the exception's text, so that the status still arrives."""
    caplog.set_level(logging.CRITICAL)

    async def verbose(request: bytes, context: Context) -> bytes:
        raise ValueError("x" * 70_000)

    channel, neighbour, waiting = await with_neighbour(rig, Verbose=unary_unary(verbose))
    error = await rpc_error(channel.unary_unary(path("Verbose"))(b""))
    expected = StatusCode.RESOURCE_EXHAUSTED if rig.pair.server.name == GRPCIO else StatusCode.UNKNOWN
    assert error.code() is expected
    waiting.resume.set()
    assert await soon(neighbour) == b"innocent"


async def test_huge_metadata_fails_only_its_call(rig: Rig) -> None:
    """Metadata far above the limit is rejected in the same way as metadata just above it."""

    async def echo(request: bytes, context: Context) -> bytes:
        return request

    channel, neighbour, waiting = await with_neighbour(rig, Echo=unary_unary(echo))
    error = await rpc_error(channel.unary_unary(path("Echo"))(b"", metadata=(("big", "x" * 70_000),)))
    assert error.code() is StatusCode.RESOURCE_EXHAUSTED
    waiting.resume.set()
    assert await soon(neighbour) == b"innocent"


@pytest.mark.usefixtures("virtual_clock")
async def test_thousands_of_expired_calls_do_not_close_the_connection(rig: Rig) -> None:
    """Resets of expired calls do not count as a rapid reset attack."""
    channel, neighbour, waiting = await with_neighbour(rig)
    method = channel.unary_unary(path("Wait"))
    for _ in range(4):
        codes = await soon(asyncio.gather(*(method(b"", timeout=0.1).code() for _ in range(700))))
        assert set(codes) == {StatusCode.DEADLINE_EXCEEDED}
    waiting.resume.set()
    assert await soon(neighbour) == b"innocent"


async def test_write_racing_with_done_writing_does_not_affect_other_calls(rig: Rig) -> None:
    """The write either fails or is sent before the half-close."""

    async def count(requests: Any, context: Context) -> bytes:
        return b"%d" % len([request async for request in requests])

    channel, neighbour, waiting = await with_neighbour(rig, Count=stream_unary(count))
    call = channel.stream_unary(path("Count"))()
    writing = asyncio.ensure_future(call.write(b"x"))
    await call.done_writing()
    await soon(asyncio.wait([writing]))
    writing.exception()
    assert await soon(call.code()) in (
        (StatusCode.OK, StatusCode.INTERNAL) if rig.pair.client.name == GRPCIO else (StatusCode.OK,)
    )
    waiting.resume.set()
    assert await soon(neighbour) == b"innocent"


@pytest.mark.parametrize("details", [ValueError("boom"), 5, b"bytes"], ids=["error", "number", "bytes"])
async def test_abort_with_non_string_details_fails_the_call(
    rig: Rig, details: Any, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL)

    async def handler(request: bytes, context: Context) -> bytes:
        await context.abort(StatusCode.INTERNAL, details)

    error = await rpc_error((await rig.unary_unary(handler))(b""))
    assert error.code() in (StatusCode.UNKNOWN, StatusCode.INTERNAL)


@pytest.mark.parametrize("host", ["foo..bar:80", "a" * 64 + ".example:80"])
async def test_invalid_host_name_fails_calls_immediately(host: str) -> None:
    """The channel must not stay in CONNECTING when the resolver rejects the name."""
    channel = kvwire.insecure_channel(host)
    try:
        assert (await rpc_error(channel.unary_unary(path("Echo"))(b""))).code() is StatusCode.UNAVAILABLE
        assert channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE
    finally:
        await channel.close()


@pytest.mark.parametrize("is_secure", [False, True], ids=["tcp", "tls"])
async def test_responses_received_just_before_close_are_all_delivered(is_secure: bool) -> None:
    """The client processes a large read over several loop iterations, even if the connection closes."""
    waiting = Waiting()
    authority = Authority()
    server = kvwire.server()
    server.add_registered_method_handlers("wire.test.Service", {"Wait": unary_unary(waiting.handler)})
    if is_secure:
        port = server.add_secure_port("127.0.0.1:0", kvwire.ssl_server_credentials([authority.server]))
        credentials = kvwire.ssl_channel_credentials(authority.root)
        channel = kvwire.secure_channel(
            f"127.0.0.1:{port}", credentials, options=[("grpc.ssl_target_name_override", "localhost")]
        )
    else:
        port = server.add_insecure_port("127.0.0.1:0")
        channel = kvwire.insecure_channel(f"127.0.0.1:{port}")
    await server.start()
    try:
        calls = [channel.unary_unary(path("Wait"))(b"x" * 2_000) for _ in range(200)]
        for _ in calls:
            await soon(waiting.begun.acquire())
        stopping = asyncio.ensure_future(server.stop(FOREVER_S))
        await asyncio.sleep(0)
        waiting.resume.set()
        assert await soon(asyncio.gather(*(_await(call) for call in calls))) == [b"x" * 2_000] * 200
        await soon(stopping)
    finally:
        await channel.close()
        await server.stop(None)


async def test_concurrent_blocked_writes_on_one_stream_both_complete() -> None:
    """An opening window must wake every blocked writer, not only the last one."""
    server = kvwire.server()

    async def twice(request: bytes, context: Context) -> None:
        await asyncio.gather(context.write(b"a" * 400_000), context.write(b"b" * 400_000))

    server.add_registered_method_handlers("wire.test.Service", {"Twice": unary_stream(twice)})
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    channel = kvwire.insecure_channel(f"127.0.0.1:{port}")
    try:
        call = channel.unary_stream(path("Twice"))(b"")
        sizes = [len(message) async for message in call]
        assert sizes == [400_000, 400_000]
        await soon(server.stop(FOREVER_S))
    finally:
        await channel.close()
        await server.stop(None)


async def test_second_close_completes_a_cancelled_graceful_close() -> None:
    waiting = Waiting()
    server = kvwire.server()
    server.add_registered_method_handlers("wire.test.Service", {"Wait": unary_unary(waiting.handler)})
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    channel = kvwire.insecure_channel(f"127.0.0.1:{port}")
    try:
        call = channel.unary_unary(path("Wait"))(b"")
        await soon(waiting.begun.acquire())
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(channel.close(grace=0.5), 0.05)
        await soon(channel.close())
        assert call.cancelled()
    finally:
        await channel.close()
        await server.stop(None)


async def test_server_resets_stream_whose_response_is_blocked_at_deadline() -> None:
    """The client keeps its window closed, so the trailers cannot be sent."""
    server = kvwire.server()

    async def answer(request: bytes, context: Context) -> bytes:
        return b"x" * 100

    server.add_registered_method_handlers("wire.test.Service", {"Answer": unary_unary(answer)})
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with raw.connect(f"127.0.0.1:{port}") as peer:
            await peer.send(
                h2.settings({4: 0}),
                h2.request(1, path("Answer"), (("grpc-timeout", "200m"),)),
                h2.data(1, h2.message(b""), end=True),
            )
            frame = await peer.take(lambda frame: frame.type == h2.RST_STREAM and frame.stream == 1)
            assert frame.number == h2.CANCEL
    finally:
        await server.stop(None)
