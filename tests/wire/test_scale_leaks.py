"""Tests that thousands of calls leak neither objects nor memory, however the calls end."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import gc
import itertools
import ssl
import tracemalloc
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

import grpc
import pytest

import kvwire
from kvwire.core.connection import Connection
from kvwire.core.protocol import H2Protocol
from tests.wire.certificates import authority
from tests.wire.clock import eventually, guard_s
from tests.wire.pairs import (
    FOREVER_S,
    Context,
    Rig,
    path,
    soon,
    stream_stream,
    stream_unary,
    unary_stream,
    unary_unary,
)

CALLS = 2_000
AT_ONCE = 50
GROWTH_BYTES_PER_CALL_MAX = 32


class Outcomes:
    """One handler for each way in which a call can end."""

    def __init__(self) -> None:
        self.waiting = 0
        self.begun = dict[bytes, asyncio.Event]()

    async def echo(self, request: bytes, context: Context) -> bytes:
        return request

    async def fail(self, request: bytes, context: Context) -> bytes:
        await context.abort(grpc.StatusCode.NOT_FOUND, "no", (("key", "value"),))

    async def hang(self, request: bytes, context: Context) -> bytes:
        self.begun.pop(request).set()
        return await self.wait(request, context)

    async def wait(self, request: bytes, context: Context) -> bytes:
        self.waiting += 1
        try:
            await asyncio.Event().wait()
        finally:
            self.waiting -= 1
        return b""

    async def numbers(self, request: bytes, context: Context) -> AsyncIterator[bytes]:
        for number in range(3):
            yield b"%d" % number

    async def count(self, requests: AsyncIterator[bytes], context: Context) -> bytes:
        return b"%d" % len([item async for item in requests])

    async def talk(self, requests: AsyncIterator[bytes], context: Context) -> AsyncIterator[bytes]:
        async for item in requests:
            yield item

    async def open(self, rig: Rig) -> list[Callable[[], Awaitable[Any]]]:
        """Serve the handlers, and return one function per outcome that makes such a call."""
        channel = await rig.open(
            Echo=unary_unary(self.echo),
            Fail=unary_unary(self.fail),
            Wait=unary_unary(self.wait),
            Hang=unary_unary(self.hang),
            Numbers=unary_stream(self.numbers),
            Count=stream_unary(self.count),
            Talk=stream_stream(self.talk),
        )
        echo, fail, wait, hang = (
            channel.unary_unary(path(name)) for name in ("Echo", "Fail", "Wait", "Hang")
        )
        numbers = channel.unary_stream(path("Numbers"))
        count = channel.stream_unary(path("Count"))
        talk = channel.stream_stream(path("Talk"))

        numbered = itertools.count()

        async def all_of(call: Any) -> None:
            async for _ in call:
                pass

        async def some_of(call: Any) -> None:
            async for _ in call:
                break
            call.cancel()

        async def cancelled() -> None:
            key = b"%d" % next(numbered)
            begun = self.begun[key] = asyncio.Event()
            call = hang(key)
            await begun.wait()
            call.cancel()
            await call.code()

        async def conversation() -> None:
            call = talk()
            for _ in range(3):
                await call.write(b"x")
                assert await call.read() == b"x"
            await call.done_writing()
            assert await call.read() is grpc.aio.EOF

        return [
            lambda: echo(b"x", timeout=FOREVER_S),
            lambda: echo(bytes(100_000), metadata=(("key", "value"),)),
            lambda: fail(b"x").code(),
            lambda: wait(b"x", timeout=0.02).code(),
            cancelled,
            lambda: all_of(numbers(b"x")),
            lambda: some_of(numbers(b"x")),
            lambda: count(iter([b"x", b"y"])),
            conversation,
        ]


def objects() -> collections.Counter[type]:
    """Count the live gRPC and asyncio objects by type, except timers, which asyncio keeps if cancelled."""
    gc.collect()
    counts = collections.Counter(map(type, gc.get_objects()))
    return collections.Counter(
        {
            kind: count
            for kind, count in counts.items()
            if str(kind.__module__).partition(".")[0] in ("kvwire", "grpc", "_asyncio", "asyncio")
            and kind is not asyncio.TimerHandle
        }
    )


@pytest.mark.slow
async def test_calls_leak_no_objects_however_they_end(rig: Rig) -> None:
    """The calls succeed, fail, expire, are cancelled or are only partly read."""
    outcomes = Outcomes()
    makers = await outcomes.open(rig)

    async def round_of_all() -> None:
        await soon(asyncio.gather(*(make() for make in makers * 10)))
        await eventually(lambda: not outcomes.waiting)

    await round_of_all()
    before = objects()
    for _ in range(5):
        await round_of_all()
    loop = asyncio.get_running_loop()
    deadline = loop.time() + guard_s()
    while grown := {kind: more for kind, more in (objects() - before).items() if more > 20}:
        assert loop.time() < deadline, grown
        await asyncio.sleep(0.5)  # The two sides may release a call at different times.


@pytest.fixture
def _no_garbage_collector() -> Iterator[None]:
    gc.freeze()  # Leftovers of earlier tests may become garbage at any time, so they must not be counted.
    gc.disable()
    yield
    gc.enable()
    gc.unfreeze()


@pytest.mark.usefixtures("virtual_clock", "_no_garbage_collector")
@pytest.mark.parametrize("is_answered", [True, False])
async def test_ended_call_is_freed_without_the_garbage_collector(rig: Rig, is_answered: bool) -> None:
    """A reference cycle would keep each call and its task until a collection, which fragments the heap."""
    contexts: list[weakref.ref[Context]] = []

    async def echo(request: bytes, context: Context) -> bytes:
        contexts.append(weakref.ref(context))
        await asyncio.sleep(0 if is_answered else FOREVER_S)
        return request

    method = await rig.unary_unary(echo)
    with contextlib.suppress(grpc.RpcError):
        await soon(method(b"x", timeout=1))
    await eventually(lambda: contexts[0]() is None)


@pytest.mark.usefixtures("virtual_clock", "_no_garbage_collector")
async def test_closed_connection_frees_its_tls_state_without_the_garbage_collector() -> None:
    """OpenSSL's buffers are the largest part of a connection."""
    states: list[weakref.ref[ssl.SSLObject]] = []
    credentials = kvwire.ssl_server_credentials([authority().server])
    assert credentials.context is not None
    credentials.context.sni_callback = lambda state, *_: states.append(weakref.ref(state))
    server = kvwire.server()
    port = server.add_secure_port("127.0.0.1:0", credentials)
    await server.start()
    try:
        trust = kvwire.ssl_channel_credentials(authority().root)
        options = [("grpc.ssl_target_name_override", "localhost")]
        async with kvwire.secure_channel(f"127.0.0.1:{port}", trust, options) as channel:
            await soon(channel.channel_ready())
        await eventually(lambda: states[0]() is None)
    finally:
        await server.stop(0)


@pytest.mark.usefixtures("virtual_clock", "_no_garbage_collector")
async def test_closed_connection_is_freed_without_the_garbage_collector() -> None:
    """Both ends are freed, also after a streaming call, which refers to its connection."""

    def count() -> int:
        return sum(
            issubclass(type(obj), (Connection, H2Protocol, kvwire.ServerCall)) for obj in gc.get_objects()
        )

    async def first(requests: AsyncIterator[bytes], context: Context) -> bytes:
        return await anext(requests)

    server = kvwire.server()
    server.add_registered_method_handlers("Test", {"First": grpc.stream_unary_rpc_method_handler(first)})
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    gc.collect()
    before = count()
    try:
        async with kvwire.insecure_channel(f"127.0.0.1:{port}") as channel:
            assert await soon(channel.stream_unary("/Test/First")(iter([b"x"]))) == b"x"
            assert count() > before
        await eventually(lambda: count() <= before)
    finally:
        await server.stop(0)


@pytest.mark.slow
@pytest.mark.usefixtures("virtual_clock")
async def test_thousands_of_calls_do_not_grow_memory(rig: Rig) -> None:
    """After a warm-up, further calls leave no memory allocated in the client or in the server."""
    echo = await rig.unary_unary(Outcomes().echo)

    async def allocated_after(calls: int) -> int:
        for _ in range(calls // AT_ONCE):
            await soon(asyncio.gather(*(echo(b"x" * 100, timeout=60) for _ in range(AT_ONCE))))
        await asyncio.sleep(61)  # asyncio keeps a cancelled timer until it is due.
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    tracemalloc.start()
    try:
        before = await allocated_after(2 * AT_ONCE)
        assert await allocated_after(CALLS) - before <= CALLS * GROWTH_BYTES_PER_CALL_MAX
    finally:
        tracemalloc.stop()
