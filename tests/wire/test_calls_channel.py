"""Tests of channel states, waiting for a server, reconnecting, and closing with and without grace."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from tests.wire.blocking_handlers import KINDS, BlockingHandlers, StatusCode, assert_cancelled, result
from tests.wire.clock import takes
from tests.wire.pairs import (
    FOREVER_S,
    GRPCIO,
    Context,
    Rig,
    Served,
    collect,
    path,
    rpc_error,
    service,
    soon,
    unary_stream,
    unary_unary,
)

State = grpc.ChannelConnectivity
FAST_RECONNECT = [
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 60_000),
    ("grpc.max_reconnect_backoff_ms", 200),
]
"""Channel options for a short reconnect backoff."""


async def echo(request: bytes, context: Context) -> bytes:
    return request


async def twice(request: bytes, context: Context) -> AsyncIterator[bytes]:
    yield request
    yield request


async def serve(rig: Rig, port: int = 0) -> Served:
    return await rig.serve(service(E=unary_unary(echo), G=unary_stream(twice)), port=port)


async def stopped_server(rig: Rig) -> Served:
    """Return a stopped server whose port is still reserved."""
    served = await serve(rig)
    await served.server.stop(None)
    return served


async def until(channel: grpc.aio.Channel, *states: State) -> State:
    """Wait until the channel is in one of `states`, and return that state."""
    while (state := channel.get_state()) not in states:
        await soon(channel.wait_for_state_change(state))
    return state


async def test_channel_is_idle_until_it_is_used(rig: Rig) -> None:
    """`get_state()` connects only with `try_to_connect=True`."""
    channel = rig.connect(await serve(rig))
    assert channel.get_state() is State.IDLE
    await asyncio.sleep(0.05)
    assert channel.get_state() is State.IDLE
    assert channel.get_state(try_to_connect=True) in (State.IDLE, State.CONNECTING)
    assert await until(channel, State.READY) is State.READY
    assert channel.get_state(try_to_connect=True) is State.READY


async def test_first_call_makes_channel_ready(rig: Rig) -> None:
    channel = rig.connect(await serve(rig))
    assert await soon(channel.unary_unary(path("E"))(b"x")) == b"x"
    assert channel.get_state() is State.READY
    await soon(channel.channel_ready())


async def test_channel_ready_connects_and_waits(rig: Rig) -> None:
    """Several tasks may wait, and all of them return once a server is up."""
    served = await stopped_server(rig)
    channel = rig.connect(served, options=FAST_RECONNECT)
    waiting = [asyncio.ensure_future(channel.channel_ready()) for _ in range(3)]
    assert await until(channel, State.TRANSIENT_FAILURE)
    assert not any(waiter.done() for waiter in waiting)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(channel.channel_ready(), 0.05)
    await serve(rig, served.port)
    await soon(asyncio.gather(*waiting))
    assert channel.get_state() is State.READY


async def test_channel_becomes_idle_when_server_stops_and_reconnects(rig: Rig) -> None:
    """A lost connection is not a failure. The next call reconnects, possibly to a new server."""
    served = await serve(rig)
    channel = rig.connect(served, options=FAST_RECONNECT)
    method = channel.unary_unary(path("E"))
    for _ in range(3):
        assert await soon(method(b"x", wait_for_ready=True)) == b"x"
        waiting = asyncio.ensure_future(channel.wait_for_state_change(State.READY))
        await served.server.stop(None)
        await soon(waiting)
        assert channel.get_state() is State.IDLE
        served = await serve(rig, served.port)
    assert await soon(method(b"without waiting")) == b"without waiting"


async def test_call_without_server_fails_immediately(rig: Rig) -> None:
    """Every RPC kind fails with UNAVAILABLE, even with a long deadline."""
    channel = rig.connect(await stopped_server(rig), options=FAST_RECONNECT)
    for more in ({}, {"wait_for_ready": False}, {"timeout": 60}):
        with takes(0):
            error = await rpc_error(channel.unary_unary(path("E"))(b"x", **more))
        assert error.code() is StatusCode.UNAVAILABLE
        assert "127.0.0.1" in error.details()
        assert (
            await rpc_error(collect(channel.unary_stream(path("G"))(b"x", **more)))
        ).code() is StatusCode.UNAVAILABLE
        assert (
            await rpc_error(channel.stream_unary(path("E"))([b"x"], **more))
        ).code() is StatusCode.UNAVAILABLE
        assert (
            await rpc_error(collect(channel.stream_stream(path("E"))([b"x"], **more)))
        ).code() is StatusCode.UNAVAILABLE
    assert channel.get_state() in (State.TRANSIENT_FAILURE, State.CONNECTING)


async def test_channel_recovers_after_repeated_failures(rig: Rig) -> None:
    served = await stopped_server(rig)
    channel = rig.connect(served, options=FAST_RECONNECT)
    method = channel.unary_unary(path("E"))
    for _ in range(5):
        assert (await rpc_error(method(b"x"))).code() is StatusCode.UNAVAILABLE
    await serve(rig, served.port)
    await until(channel, State.READY)
    assert await soon(method(b"x")) == b"x"


async def test_wait_for_ready_calls_of_all_kinds_succeed_once_server_starts(rig: Rig) -> None:
    served = await stopped_server(rig)
    channel = rig.connect(served, options=FAST_RECONNECT)
    calls: list[Any] = [
        asyncio.ensure_future(result(call))
        for call in (
            channel.unary_unary(path("E"))(b"x", wait_for_ready=True),
            channel.unary_stream(path("G"))(b"x", wait_for_ready=True),
            channel.stream_unary(path("E"))([b"x"], wait_for_ready=True),
            channel.stream_stream(path("G"))([b"x"], wait_for_ready=True),
        )
    ]
    assert (await rpc_error(channel.unary_unary(path("E"))(b"x"))).code() is StatusCode.UNAVAILABLE
    await until(channel, State.TRANSIENT_FAILURE)
    assert not any(call.done() for call in calls)
    await serve(rig, served.port)
    assert await soon(asyncio.gather(*calls)) == [b"x"] * 4


async def test_wait_for_ready_call_can_expire_or_be_cancelled(rig: Rig) -> None:
    """On grpcio, a pending write does not notice the cancellation."""
    channel = rig.connect(await stopped_server(rig), options=FAST_RECONNECT)
    method = channel.unary_unary(path("E"))
    patient = method(b"x", wait_for_ready=True)
    streaming = channel.stream_stream(path("G"))(wait_for_ready=True)
    writing = asyncio.ensure_future(streaming.write(b"x"))
    error = await rpc_error(method(b"x", wait_for_ready=True, timeout=0.2))
    assert error.code() is StatusCode.DEADLINE_EXCEEDED
    assert not patient.done()
    for call in (patient, streaming):
        assert call.cancel()
        await assert_cancelled(call)
    if rig.pair.client.name == GRPCIO:
        writing.cancel()
    with pytest.raises((asyncio.CancelledError, asyncio.InvalidStateError, grpc.aio.AioRpcError)):
        await soon(writing)


async def test_close_cancels_calls_in_flight(rig: Rig) -> None:
    """The handlers get CancelledError. Calls that still wait for a server are cancelled too."""
    handlers = BlockingHandlers()
    begin = await handlers.open(rig)
    calls = [begin[kind]() for kind in KINDS]
    assert {await soon(handlers.started.get()) for _ in KINDS} == set(KINDS)
    channel = rig.channels[-1]
    reading = asyncio.ensure_future(result(calls[0]))
    await asyncio.sleep(0)
    await soon(channel.close())
    with pytest.raises(asyncio.CancelledError):
        await soon(reading)
    for call in calls:
        await assert_cancelled(call)
    for _ in KINDS:
        assert await soon(handlers.ended.get()) == "cancelled"

    waiting = rig.connect(await stopped_server(rig), options=FAST_RECONNECT)
    call = waiting.unary_unary(path("E"))(b"x", wait_for_ready=True)
    await until(waiting, State.TRANSIENT_FAILURE)
    await soon(waiting.close())
    await assert_cancelled(call)


async def test_closed_channel_raises_usage_error(rig: Rig) -> None:
    """Its state is SHUTDOWN, and closing it again has no effect."""
    channel = rig.connect(await serve(rig))
    method = channel.unary_unary(path("E"))
    assert await soon(method(b"x")) == b"x"
    waiting = asyncio.ensure_future(channel.wait_for_state_change(State.READY))
    await asyncio.sleep(0)
    await soon(channel.close())
    assert channel.get_state() is State.SHUTDOWN
    assert channel.get_state(try_to_connect=True) is State.SHUTDOWN
    await soon(asyncio.wait([waiting]))
    for make in (
        lambda: method(b"x"),
        lambda: channel.unary_stream(path("G"))(b"x"),
        lambda: channel.stream_unary(path("E"))(),
        lambda: channel.stream_stream(path("G"))(),
    ):
        with pytest.raises(grpc.aio.UsageError):
            await soon(result(make()))
    with pytest.raises(grpc.aio.UsageError):
        await soon(channel.channel_ready())
    with pytest.raises(grpc.aio.UsageError):
        await soon(channel.wait_for_state_change(State.SHUTDOWN))
    await soon(channel.close())
    await soon(channel.close(1))


async def test_close_of_unused_channel_does_not_wait(rig: Rig) -> None:
    """Leaving `async with` also closes a channel."""
    served = await serve(rig)
    unused = rig.connect(served)
    with takes(0):
        await soon(unused.close(FOREVER_S))
    async with rig.connect(served) as channel:
        assert await soon(channel.unary_unary(path("E"))(b"x")) == b"x"
    assert channel.get_state() is State.SHUTDOWN


async def test_close_with_grace_waits_for_calls(rig: Rig) -> None:
    """Calls in flight complete, and new calls are rejected immediately."""
    started = asyncio.Event()
    go = asyncio.Event()

    async def patient(request: bytes, context: Context) -> bytes:
        started.set()
        await go.wait()
        return request

    channel = await rig.open(P=unary_unary(patient))
    method = channel.unary_unary(path("P"))
    call = method(b"x")
    await soon(started.wait())
    closing = asyncio.ensure_future(channel.close(FOREVER_S))
    await asyncio.sleep(0)
    with pytest.raises(grpc.aio.UsageError):
        await soon(method(b"new"))
    assert not closing.done()
    go.set()
    await soon(closing)
    assert await soon(call) == b"x"
    assert await call.code() is StatusCode.OK
    assert channel.get_state() is State.SHUTDOWN


async def test_close_cancels_calls_when_grace_expires(rig: Rig) -> None:
    handlers = BlockingHandlers()
    begin = await handlers.open(rig)
    calls = [begin[kind]() for kind in KINDS]
    for _ in KINDS:
        await soon(handlers.started.get())
    with takes(0.2):
        await soon(rig.channels[-1].close(0.2))
    for call in calls:
        await assert_cancelled(call)
        assert await soon(handlers.ended.get()) == "cancelled"


async def test_close_with_negative_grace_raises_value_error(rig: Rig) -> None:
    """The channel remains usable."""
    channel = rig.connect(await serve(rig))
    with pytest.raises(ValueError, match="grace"):
        await channel.close(-1)
    assert await soon(channel.unary_unary(path("E"))(b"x")) == b"x"
