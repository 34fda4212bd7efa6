"""Tests of many concurrent calls on one connection, and of concurrency limits."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from tests.wire.clock import guard_s
from tests.wire.pairs import (
    GRPCIO,
    Context,
    Rig,
    collect,
    path,
    rpc_error,
    soon,
    stream_stream,
    unary_stream,
    unary_unary,
)

StatusCode = grpc.StatusCode


class ConcurrencyProbe:
    """Handlers that record their peak concurrency. `join` blocks until `size` calls have arrived."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.running = 0
        self.peak = 0
        self.complete = asyncio.Event()

    async def join(self, request: bytes, context: Context) -> bytes:
        self.running += 1
        self.peak = max(self.peak, self.running)
        if self.running == self.size:
            self.complete.set()
        try:
            await self.complete.wait()
        finally:
            self.running -= 1
        return request

    async def sleep_briefly(self, request: bytes, context: Context) -> bytes:
        self.running += 1
        self.peak = max(self.peak, self.running)
        await asyncio.sleep(0.001)
        self.running -= 1
        return request


async def echo(request: bytes, context: Context) -> bytes:
    return request


@pytest.mark.slow
async def test_thousand_calls_run_concurrently_on_one_connection(rig: Rig) -> None:
    """Each handler waits for the last one to start, and each call gets its own response."""
    probe = ConcurrencyProbe(1000)
    method = await rig.unary_unary(probe.join)
    requests = [b"%d" % number for number in range(1000)]
    assert await soon(asyncio.gather(*map(method, requests))) == requests
    assert probe.peak == 1000


@pytest.mark.slow
async def test_concurrent_streams_receive_their_own_messages(rig: Rig) -> None:

    async def count(request: bytes, context: Context) -> AsyncIterator[bytes]:
        for number in range(3):
            yield request + b" %d" % number

    async def copy(requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
        async for request in requests:
            yield request

    channel = await rig.open(G=unary_stream(count), B=stream_stream(copy))
    streams = channel.unary_stream(path("G"))
    both = channel.stream_stream(path("B"))
    calls = [collect(streams(b"%d" % number)) for number in range(250)]
    calls += [collect(both([b"%d" % number, b"end"])) for number in range(250)]
    wanted: list[Any] = [[b"%d %d" % (number, index) for index in range(3)] for number in range(250)]
    wanted += [[b"%d" % number, b"end"] for number in range(250)]
    assert await soon(asyncio.gather(*calls)) == wanted


async def test_client_queues_calls_above_max_concurrent_streams(rig: Rig) -> None:
    """A kvwire server refuses none of them.

    A grpcio server occasionally refuses a stream, because it still counts one that it has answered.
    """
    probe = ConcurrencyProbe(0)
    method = await rig.unary_unary(
        probe.sleep_briefly, server={"options": [("grpc.max_concurrent_streams", 7)]}
    )
    await soon(method(b"first"))  # Until the server's SETTINGS arrive, a client may exceed the limit.
    requests = [b"%d" % number for number in range(300)]
    answers = await soon(asyncio.gather(*map(method, requests), return_exceptions=True))
    if rig.pair.server.name == GRPCIO:
        refused = [answer for answer in answers if isinstance(answer, grpc.aio.AioRpcError)]
        assert {error.code() for error in refused} <= {StatusCode.UNAVAILABLE}
    else:
        assert answers == requests
    assert probe.peak <= 7


async def test_queued_calls_can_be_cancelled_or_expire(rig: Rig) -> None:
    """The remaining calls are served when a stream becomes available."""
    go = asyncio.Event()
    started = asyncio.Event()

    async def patient(request: bytes, context: Context) -> bytes:
        started.set()
        await go.wait()
        return request

    channel = await rig.open(
        P=unary_unary(patient), E=unary_unary(echo), server={"options": [("grpc.max_concurrent_streams", 1)]}
    )
    echo_ = channel.unary_unary(path("E"))
    await soon(echo_(b"first"))
    holding = channel.unary_unary(path("P"))(b"x")
    await soon(started.wait())
    queued = [echo_(b"%d" % number) for number in range(5)]
    late = await rpc_error(echo_(b"late", timeout=0.1))
    assert late.code() is StatusCode.DEADLINE_EXCEEDED
    assert queued[1].cancel()
    assert await soon(queued[1].code()) is StatusCode.CANCELLED
    assert not any(call.done() for call in (queued[0], *queued[2:]))
    go.set()
    assert await soon(holding) == b"x"
    for number in (0, 2, 3, 4):
        if rig.pair.server.name == GRPCIO and await soon(queued[number].code()) is StatusCode.UNAVAILABLE:
            continue  # grpcio refused the stream, as in the test above.
        assert await soon(queued[number]) == b"%d" % number


async def test_calls_above_maximum_concurrent_rpcs_are_rejected(rig: Rig) -> None:
    """They fail with RESOURCE_EXHAUSTED until a running call ends."""
    go = asyncio.Event()
    started: asyncio.Queue[None] = asyncio.Queue()

    async def patient(request: bytes, context: Context) -> bytes:
        started.put_nowait(None)
        await go.wait()
        return request

    method = await rig.unary_unary(patient, server={"maximum_concurrent_rpcs": 3})
    calls = [method(b"%d" % number) for number in range(3)]
    for _ in calls:
        await soon(started.get())
    for _ in range(3):
        error = await rpc_error(method(b"one too many"))
        assert (error.code(), error.details()) == (
            StatusCode.RESOURCE_EXHAUSTED,
            "Concurrent RPC limit exceeded!",
        )
    calls[0].cancel()
    go.set()
    assert await soon(asyncio.gather(*calls[1:])) == [b"1", b"2"]
    for _ in range(10):
        assert await soon(method(b"again")) == b"again"


async def test_failed_calls_release_their_concurrency_slot(rig: Rig) -> None:
    """Aborted, cancelled and expired calls must not use up the limit."""

    async def handler(request: bytes, context: Context) -> bytes:
        if request == b"abort":
            await context.abort(StatusCode.ABORTED, "")
        if request == b"wait":
            await asyncio.Event().wait()
        return request

    channel = await rig.open(H=unary_unary(handler), server={"maximum_concurrent_rpcs": 1})
    method = channel.unary_unary(path("H"))
    for _ in range(5):
        assert (await rpc_error(method(b"abort"))).code() is StatusCode.ABORTED
        assert (await rpc_error(method(b"wait", timeout=0.02))).code() is StatusCode.DEADLINE_EXCEEDED
        call = method(b"wait")
        await asyncio.sleep(0)
        call.cancel()
        assert (await rpc_error(channel.unary_unary(path("Unknown"))(b""))).code() in (
            StatusCode.UNIMPLEMENTED,
            StatusCode.RESOURCE_EXHAUSTED,  # The cancellation is still in flight.
        )
        await _until_served(method)


async def _until_served(method: Any) -> None:
    """Retry while the call fails with RESOURCE_EXHAUSTED, and assert that it then succeeds."""
    async with asyncio.timeout(guard_s()):
        while (code := await (call := method(b"x")).code()) is StatusCode.RESOURCE_EXHAUSTED:
            pass
    assert code is StatusCode.OK
    assert await call == b"x"
