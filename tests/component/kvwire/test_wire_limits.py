"""Tests that a node's kvwire servers stay within the memory budget (invariants 15 and 39)."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import grpc
import pytest

import kvwire
from kvnode.api.wire_limits import SAMPLE_BYTES, SLOW_SECONDS, WireLimits
from kvnode.grpc_status import finish
from kvnode.memory_budget import MIB, SIZE_BYTES_ADVISED, SIZE_BYTES_MIN, MemoryBudget
from kvwire.core import frames
from kvwire.core.hpack import encode
from kvwire.core.limits import FRAME_SIZE_BYTES_MAX, STREAM_WINDOW_BYTES
from kvwire.core.memory_quota import MemoryQuota
from kvwire.core.stream import framed

BUDGET = MemoryBudget(SIZE_BYTES_ADVISED)


@pytest.fixture(autouse=True)
def _no_upload_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a busy machine from making the uploads slow."""
    monkeypatch.setattr("kvnode.api.wire_limits.SLOW_SECONDS", math.inf)


class Service:
    """A server whose method `Hold` keeps its calls until `may_respond` is set."""

    def __init__(self, wire_limits: WireLimits) -> None:
        self.may_respond = asyncio.Event()
        self.held = 0
        self.held_max = 0
        self._on_held = asyncio.Event()
        self._cleanup = AsyncExitStack()
        self.server = kvwire.server(options=[("grpc.max_receive_message_length", -1)])
        handlers: Any = {
            "Hold": grpc.unary_unary_rpc_method_handler(self._hold),
            "Quick": grpc.unary_unary_rpc_method_handler(self._respond),
            "Exempt": grpc.unary_unary_rpc_method_handler(self._respond),
        }
        self.server.add_registered_method_handlers("s", handlers)
        wire_limits.apply_to(self.server, ["/s/Hold", "/s/Quick"], finish)
        self._port = self.server.add_insecure_port("127.0.0.1:0")

    async def _hold(self, request: bytes, context: Any) -> bytes:
        self.held += 1
        self.held_max = max(self.held_max, self.held)
        self._on_held.set()
        await self.may_respond.wait()
        self.held -= 1
        return b""

    async def _respond(self, request: bytes, context: Any) -> bytes:
        return b""

    async def until_held(self, count: int) -> None:
        while self.held < count:
            self._on_held.clear()
            await self._on_held.wait()

    def connect(self) -> Any:
        channel = kvwire.insecure_channel(f"127.0.0.1:{self._port}")
        self._cleanup.push_async_callback(channel.close)
        return channel

    async def start_slow_upload(self, size_bytes: int) -> None:
        """Send the first window of a request too slowly, and never send the rest."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self._port)
        self._cleanup.callback(writer.close)
        fields = {":method": "POST", ":scheme": "http", ":path": "/s/Hold", ":authority": "test"}
        fields |= {"content-type": "application/grpc", "te": "trailers"}
        block = b"".join(encode(name.encode(), value.encode()) for name, value in fields.items())
        writer.write(frames.PREFACE + frames.settings([]))
        await reader.read(1)
        writer.write(frames.frame(frames.SETTINGS, frames.ACK, 0))
        writer.write(frames.frame(frames.HEADERS, frames.END_HEADERS, 1, block))
        request = framed(bytes(size_bytes))
        for offset in range(0, STREAM_WINDOW_BYTES, FRAME_SIZE_BYTES_MAX):
            writer.write(frames.frame(frames.DATA, 0, 1, request[offset : offset + FRAME_SIZE_BYTES_MAX]))
            await asyncio.sleep(0.05)

    async def close(self) -> None:
        await self._cleanup.aclose()
        await self.server.stop(None)


@asynccontextmanager
async def serving(wire_limits: WireLimits) -> AsyncIterator[Service]:
    service = Service(wire_limits)
    await service.server.start()
    try:
        yield service
    finally:
        await service.close()


def start(channel: Any, count: int, size_bytes: int) -> list[asyncio.Future[Any]]:
    request = bytes(size_bytes)
    return [asyncio.ensure_future(channel.unary_unary("/s/Hold")(request)) for _ in range(count)]


async def test_large_requests_wait_for_earlier_ones_to_end_and_all_succeed() -> None:
    async with serving(WireLimits(BUDGET)) as service:
        channel = service.connect()
        calls = start(channel, 12, 4 * MIB)
        await service.until_held(3)
        await channel.unary_unary("/s/Exempt")(bytes(11 * MIB))
        await service.connect().unary_unary("/s/Quick")(bytes(11 * MIB))
        assert service.held_max == 3
        service.may_respond.set()
        await asyncio.gather(*calls)


async def test_slow_uploads_do_not_block_a_fast_one(monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving(WireLimits(BUDGET)) as service:
        with monkeypatch.context() as slow:
            slow.setattr("kvnode.api.wire_limits.SLOW_SECONDS", SLOW_SECONDS)
            await asyncio.gather(*(service.start_slow_upload(4 * MIB) for _ in range(12)))
        assert service.server.buffered_bytes > 12 * SAMPLE_BYTES
        await service.connect().unary_unary("/s/Quick")(bytes(MIB), timeout=10)


async def test_request_that_gets_no_credit_is_rejected_before_its_deadline() -> None:
    """After a timeout, the client could not know that its write has had no effect."""
    async with serving(WireLimits(BUDGET)) as service:
        channel = service.connect()
        calls = start(channel, 3, 4 * MIB)
        await service.until_held(3)
        with pytest.raises(grpc.aio.AioRpcError, match=r"node\.memory_bytes"):
            await channel.unary_unary("/s/Quick")(bytes(MIB), timeout=2)
        service.may_respond.set()
        await asyncio.gather(*calls)


async def test_cancelled_requests_free_their_credit() -> None:
    async with serving(WireLimits(BUDGET)) as service:
        channel = service.connect()
        calls = start(channel, 6, 4 * MIB)
        await service.until_held(3)
        for call in calls:
            call.cancel()
        await channel.unary_unary("/s/Quick")(bytes(11 * MIB))


async def test_requests_that_flow_control_cannot_stop_are_rejected_without_closing_the_connection() -> None:
    size_bytes = MIB // 8
    fitting = BUDGET.arriving_requests_bytes // size_bytes
    async with serving(WireLimits(BUDGET)) as service:
        channel = service.connect()
        calls = start(channel, fitting, size_bytes)
        await service.until_held(fitting)
        with pytest.raises(grpc.aio.AioRpcError, match=r"node\.memory_bytes") as rejected:
            await channel.unary_unary("/s/Quick")(bytes(size_bytes))
        assert rejected.value.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
        await channel.unary_unary("/s/Quick")(b"small")
        service.may_respond.set()
        await asyncio.gather(*calls)


async def test_servers_of_a_node_share_one_quota() -> None:
    wire_limits = WireLimits(MemoryBudget(SIZE_BYTES_MIN))
    async with serving(wire_limits) as first, serving(wire_limits) as second:
        calls = start(first.connect(), 1, MIB)
        await first.until_held(1)
        assert second.server.buffered_bytes > MIB
        first.may_respond.set()
        await asyncio.gather(*calls)


async def test_ample_budget_leaves_the_server_as_it_is() -> None:
    async with serving(WireLimits(MemoryBudget())) as service:
        assert service.server.request_filter is None


async def test_new_connection_replaces_an_idle_one_and_not_a_busy_one() -> None:
    async with serving(WireLimits(BUDGET)) as service:
        service.server.connections_max = 2
        calls = start(service.connect(), 1, 1)
        await service.until_held(1)
        for _ in range(2):
            await service.connect().unary_unary("/s/Quick")(b"")
        assert service.server.connections == 2
        service.may_respond.set()
        await asyncio.gather(*calls)


class Holder:
    def __init__(self, buffered_bytes: int, is_protected: bool) -> None:
        self.buffered_bytes = buffered_bytes
        self.is_protected = is_protected
        self.is_closed = False

    def abort(self, reason: str) -> None:
        self.is_closed = True


@pytest.mark.interpreted
@pytest.mark.parametrize(("client_bytes", "closes_peer"), [(30, False), (20, True)])
def test_quota_closes_a_peer_only_if_clients_use_little(client_bytes: int, closes_peer: bool) -> None:
    peer = Holder(101 - client_bytes, is_protected=True)
    client = Holder(client_bytes, is_protected=False)
    MemoryQuota(100, [peer, client]).add(101)
    assert (peer.is_closed, client.is_closed) == (closes_peer, not closes_peer)
