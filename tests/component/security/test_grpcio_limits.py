"""Tests of the limit on the open calls of a grpcio server (invariants 15 and 39)."""

from __future__ import annotations

import asyncio
import hashlib
import itertools
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2_grpc

from kvapi.v1.access_pb2 import AccessRules
from kvnode import limits
from kvnode.api import grpcio_limits
from kvnode.api.health import HealthService
from kvnode.api.listener import Listener
from kvnode.config.settings import Security
from kvnode.errors import Overloaded, Unavailable
from kvnode.grpc_status import from_rpc_error
from kvnode.memory_budget import SIZE_BYTES_MIN, MemoryBudget
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.security.audit import Audit
from kvnode.security.authenticator import Authenticator
from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.clock import guard_s

LIMIT = 32
SHARE = LIMIT // 2
UNARY = "/kvapi.v1.Access/WhoAmI"
STREAM = "/kvapi.v1.KV/Watch"
PEER = "/kvapi.v1.Election/RequestVote"
ENDLESS = "/test.Endless/Send"
HEALTH = "/grpc.health.v1.Health/Check"
TOKENS = {"alice": f"kvt_{'a' * 12}_{'0' * 64}", "bob": f"kvt_{'b' * 12}_{'0' * 64}"}
EXHAUSTED = grpc.StatusCode.RESOURCE_EXHAUSTED.value[0]


def credentials(user: str) -> list[tuple[str, str]]:
    return [("authorization", f"Bearer {TOKENS[user]}")] if user else []


async def echo(request: bytes, context: Any) -> bytes:
    return request


async def greet(requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
    yield b"first"
    yield b"second"


async def send_forever(requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
    while True:
        yield bytes(1 << 20)


@pytest.fixture
async def listener(monkeypatch: pytest.MonkeyPatch) -> Listener:
    """Create a grpcio listener with a small limit and two users."""
    monkeypatch.setattr(limits, "GRPCIO_CALLS_MAX", LIMIT)
    rules = AccessRules(epoch=1)
    for user, token in TOKENS.items():
        rules.users.add(name=user)
        digest = hashlib.sha256(token.encode()).digest()
        rules.tokens.add(id=token.split("_")[1], user=user, sha256=digest, expires_ms=2**50)
    authenticator = Authenticator(Security(), Audit(asyncio.get_running_loop()))
    authenticator.apply_cluster_map(ClusterMap(access=rules))
    authenticator.has_current_rules = True
    listener = Listener("grpcio", "127.0.0.1:0", authenticator, MemoryBudget())
    health_pb2_grpc.add_HealthServicer_to_server(HealthService(), listener.services)
    unary: Any = grpc.unary_unary_rpc_method_handler(echo, bytes)
    stream: Any = grpc.stream_stream_rpc_method_handler(greet)
    for path, handler in ((UNARY, unary), (PEER, unary), (STREAM, stream)):
        _, service, name = path.split("/")
        listener.interceptor.add_registered_method_handlers(service, {name: handler})
    endless: Any = {"Send": grpc.stream_stream_rpc_method_handler(send_forever)}
    listener.server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test.Endless", endless)])
    return listener


@pytest.fixture
async def address(listener: Listener) -> AsyncIterator[str]:
    try:
        yield f"127.0.0.1:{await listener.start()}"
    finally:
        await listener.server.stop(None)


@pytest.fixture
async def stack(address: str) -> AsyncIterator[AsyncExitStack]:
    """Close the connections before the listener stops."""
    async with AsyncExitStack() as stack:
        yield stack


async def fill(stack: AsyncExitStack, address: str, user: str = "", path: str = UNARY) -> int:
    """Leave responses unread on a new connection until a call is rejected. Return their number."""
    peer = await stack.enter_async_context(raw.connect(address, settings={h2.INITIAL_WINDOW_SIZE: 0}))
    await peer.settled()
    for count in range(3 * LIMIT):
        stream = 2 * count + 1
        await peer.send(
            h2.request(stream, path, credentials(user)), h2.data(stream, h2.message(b""), end=True)
        )
        if status := dict((await peer.take(h2.HEADERS, stream)).fields or ()).get("grpc-status"):
            assert int(status) == EXHAUSTED
            return count
    raise AssertionError("no call was rejected")


@pytest.mark.parametrize("path", [UNARY, STREAM, HEALTH])
async def test_unread_small_responses_on_many_connections_are_limited(
    stack: AsyncExitStack, address: str, path: str
) -> None:
    held = [await fill(stack, address, path=path) for _ in range(3)]
    assert held == [LIMIT + SHARE, SHARE // 8, 0]


async def test_stopping_server_first_refuses_calls_with_a_definite_error(
    listener: Listener, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The stop of grpcio 1.86.1 cancels waiting calls, so the clients must have left by then."""
    monkeypatch.setattr("kvnode.api.listener.GRPCIO_REFUSAL", 3_600.0)
    async with grpc.aio.insecure_channel(address) as channel:
        unary: Any = channel.unary_unary(UNARY)
        await unary(b"", metadata=credentials("alice"))
        stop = asyncio.create_task(listener.stop(3_600.0))
        await asyncio.sleep(0)
        try:
            with pytest.raises(grpc.aio.AioRpcError, match="is stopping") as refusal:
                await unary(b"", metadata=credentials("alice"))
        finally:
            stop.cancel()
    error = from_rpc_error(refusal.value)
    assert isinstance(error, Unavailable)
    assert error.definite


async def test_user_who_fills_the_limit_leaves_a_reserve_for_others(
    stack: AsyncExitStack, address: str
) -> None:
    assert await fill(stack, address, "alice") == LIMIT + SHARE
    async with grpc.aio.insecure_channel(address) as channel:
        unary: Any = channel.unary_unary(UNARY)
        with pytest.raises(grpc.aio.AioRpcError) as rejection:
            await unary(b"", metadata=credentials("alice"))
        assert isinstance(from_rpc_error(rejection.value), Overloaded)
        assert await unary(b"hello", metadata=credentials("bob")) == b"hello"
        stream: Any = channel.stream_stream(STREAM)
        assert [each async for each in stream(iter(()), metadata=credentials("bob"))] == [b"first", b"second"]


async def test_peers_have_their_own_limit(stack: AsyncExitStack, address: str) -> None:
    while await fill(stack, address):
        pass
    assert await fill(stack, address, "alice", PEER) == 0
    assert await fill(stack, address, path=PEER) == LIMIT


async def test_calls_of_a_closed_connection_stop_counting(stack: AsyncExitStack, address: str) -> None:
    async with asyncio.timeout(guard_s()):
        await fill(stack, address, "alice")
        await stack.aclose()
        while await fill(stack, address, "alice") < LIMIT + SHARE:
            await stack.aclose()


@pytest.mark.parametrize("path", [UNARY, "/test.Unknown/Method"])
async def test_connection_that_does_not_read_its_rejections_is_closed(
    stack: AsyncExitStack, address: str, path: str
) -> None:
    other = await stack.enter_async_context(raw.connect(address))
    await fill(stack, address)
    peer = await stack.enter_async_context(raw.connect(address, settings={h2.INITIAL_WINDOW_SIZE: 1 << 30}))
    await peer.settled()
    await peer.stop_reading()
    await peer.send(h2.window_update(0, 1 << 30), h2.request(1, ENDLESS))
    with suppress(ConnectionError):
        async with asyncio.timeout(guard_s()):
            for stream in itertools.count(3, 2):
                await peer.send(h2.request(stream, path), h2.data(stream, h2.message(b""), end=True))
                await asyncio.sleep(0.01)
    assert (await other.call(1, UNARY, b"hello")).messages == [b"hello"]
    assert (await other.call(3, "/test.Unknown/Method")).status == grpc.StatusCode.UNIMPLEMENTED.value[0]


async def test_connection_has_a_limit_on_its_streams(address: str) -> None:
    async with raw.connect(address) as peer:
        settings = await peer.take(h2.SETTINGS)
    assert h2.settings({h2.MAX_CONCURRENT_STREAMS: 1_024})[9:] in settings.payload


async def test_small_budget_receives_few_requests_at_once_and_stalled_ones_lose_their_turn(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(grpcio_limits, "READ_TURN_MAX", 0.2)
    memory = MemoryBudget(SIZE_BYTES_MIN)
    authenticator = Authenticator(Security(), Audit(asyncio.get_running_loop()))
    listener = Listener("grpcio", "127.0.0.1:0", authenticator, memory)
    handlers: Any = {"Put": grpc.unary_unary_rpc_method_handler(echo)}
    listener.server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("kvapi.v1.KV", handlers)])
    try:
        async with raw.connect(f"127.0.0.1:{await listener.start()}") as peer:
            began = asyncio.get_running_loop().time()
            last = 2 * memory.grpcio_reads_max + 1
            await peer.send(*(h2.request(stream, "/kvapi.v1.KV/Put") for stream in range(1, last + 1, 2)))
            await peer.send(h2.data(last, h2.message(b"complete"), end=True))
            assert (await peer.answer(last)).status == 0
            assert asyncio.get_running_loop().time() - began > 0.19
    finally:
        await listener.server.stop(None)
