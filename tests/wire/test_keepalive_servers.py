"""Tests of server keepalive, and of the server's limit on how often a client may ping."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from kvwire.core.keepalive import KEEPALIVE_GRACE_SECONDS
from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.clock import takes
from tests.wire.frames import data, message, request, window_update
from tests.wire.pairs import Context, Wire, path, service, soon, unary_stream, unary_unary
from tests.wire.serving import served

pytestmark = pytest.mark.usefixtures("virtual_clock")

INTERVAL_S = 0.1
TIMEOUT_S = 0.25
OPTIONS: list[tuple[str, Any]] = [
    ("grpc.keepalive_time_ms", 100),
    ("grpc.keepalive_timeout_ms", 250),
]
WITHOUT_CALLS = ("grpc.keepalive_permit_without_calls", 1)
MIB = 1 << 20


class Methods:
    """Handlers that run until they are cancelled and then set `cancelled`."""

    def __init__(self) -> None:
        self.cancelled = asyncio.Event()

    def handler(self) -> Any:
        return service(
            Echo=unary_unary(self.echo), Watch=unary_stream(self.watch), Endless=unary_stream(self.endless)
        )

    async def echo(self, request: bytes, context: Context) -> bytes:
        return request

    async def watch(self, request: bytes, context: Context) -> AsyncIterator[bytes]:
        """Send one message and then block forever."""
        yield b"first"
        try:
            await asyncio.Event().wait()
        finally:
            self.cancelled.set()

    async def endless(self, request: bytes, context: Context) -> AsyncIterator[bytes]:
        """Send messages as fast as flow control allows."""
        try:
            while True:
                yield bytes(100_000)
        finally:
            self.cancelled.set()


def is_ping_request(frame: h2.Frame) -> bool:
    """Return whether the frame is a PING that requires an acknowledgement."""
    return frame.type == h2.PING and not frame.flags & h2.ACK


async def watch(peer: raw.Peer, stream: int = 1) -> None:
    """Open a Watch stream and wait for its first message."""
    await peer.send(request(stream, path("Watch")), data(stream, message(), end=True))
    await peer.take(h2.DATA, stream)


@pytest.mark.parametrize("failure", ["ignores pings", "frozen"])
async def test_unacknowledged_ping_cancels_the_clients_calls(server_wire: Wire, failure: str) -> None:
    """The server closes the connection after the keepalive timeout and keeps serving other clients."""
    methods = Methods()
    async with (
        served(server_wire, methods.handler(), options=OPTIONS) as address,
        raw.connect(address) as peer,
    ):
        await watch(peer)
        peer.answers_pings = False
        if failure == "frozen":
            await peer.stop_reading()
        with takes(INTERVAL_S + TIMEOUT_S + KEEPALIVE_GRACE_SECONDS):
            await soon(methods.cancelled.wait())
        if failure == "ignores pings":
            await peer.end()
        async with raw.connect(address) as other:
            assert (await other.call(1, path("Echo"), b"x")).messages == [b"x"]


async def test_keepalive_times_out_when_ping_is_stuck_behind_full_socket(server_wire: Wire) -> None:
    methods = Methods()
    async with (
        served(server_wire, methods.handler(), options=OPTIONS) as address,
        raw.connect(address, settings={h2.INITIAL_WINDOW_SIZE: 256 * MIB}) as peer,
    ):
        await peer.send(
            window_update(0, 256 * MIB), request(1, path("Endless")), data(1, message(), end=True)
        )
        await peer.take(h2.DATA, 1)
        await peer.stop_reading()
        await soon(methods.cancelled.wait())


async def test_keepalive_closes_dead_idle_connection_if_permitted_without_calls(
    server_wire: Wire,
) -> None:
    """This keeps half-open connections from accumulating."""
    async with (
        served(server_wire, Methods().handler(), options=[*OPTIONS, WITHOUT_CALLS]) as address,
        raw.connect(address) as peer,
    ):
        peer.answers_pings = False
        await peer.end()
        assert any(is_ping_request(frame) for frame in peer.seen)


async def test_keepalive_keeps_live_connection(server_wire: Wire) -> None:
    methods = Methods()
    async with (
        served(server_wire, methods.handler(), options=OPTIONS) as address,
        raw.connect(address) as peer,
    ):
        await watch(peer)
        for _ in range(2):
            await peer.take(is_ping_request)
        assert not methods.cancelled.is_set()
        assert (await peer.call(3, path("Echo"), b"x")).messages == [b"x"]


async def test_idle_client_is_not_pinged_by_default(server_wire: Wire) -> None:
    async with (
        served(server_wire, Methods().handler(), options=OPTIONS) as address,
        raw.connect(address) as peer,
    ):
        peer.answers_pings = False
        await peer.settled()
        await asyncio.sleep(0.5)  # Wait longer than the interval plus the timeout.
        assert not any(is_ping_request(frame) for frame in peer.seen)
        assert not peer.ended


# Pings that arrive too often.

PINGS_MAX = 12


async def ping(peer: raw.Peer, number: int) -> None:
    """Send a PING and wait for its acknowledgement."""
    await peer.send(h2.ping(b"%08d" % number))
    await peer.take(
        lambda frame: frame.type == h2.PING and frame.flags == h2.ACK and frame.payload == b"%08d" % number
    )


async def ping_until_closed(peer: raw.Peer, gap: float = 0.0) -> int:
    """Send up to `PINGS_MAX` pings, `gap` seconds apart. Return how many were acknowledged."""
    answered = 0
    try:
        while answered < PINGS_MAX:
            await ping(peer, answered)
            answered += 1
            await asyncio.sleep(gap)
    except raw.Ended, OSError:
        pass
    return answered


@pytest.mark.parametrize("state", ["idle", "a watch", "window updates between"])
async def test_frequent_pings_without_data_close_the_connection(server_wire: Wire, state: str) -> None:
    """gRFC A8: the third early ping gets GOAWAY with ENHANCE_YOUR_CALM and "too_many_pings"."""
    async with (
        served(server_wire, Methods().handler()) as address,
        raw.connect(address) as peer,
        raw.connect(address) as other,
    ):
        if state == "a watch":
            await watch(peer)
        if state == "window updates between":
            await peer.send(*[window_update(0, 1)] * 3)
        answered = await ping_until_closed(peer)
        assert answered in (3, 4)
        last = await peer.end()
        assert last is not None
        assert (last.number, last.payload[8:]) == (h2.ENHANCE_YOUR_CALM, b"too_many_pings")
        assert last.last_stream == (1 if state == "a watch" else 0)
        assert (await other.call(1, path("Echo"), b"x")).messages == [b"x"]


async def test_pings_are_not_limited_while_server_sends_data(server_wire: Wire) -> None:
    """Clients use such pings to estimate the bandwidth."""
    async with served(server_wire, Methods().handler()) as address, raw.connect(address) as peer:
        await peer.send(request(1, path("Endless")), data(1, message(), end=True))
        for number in range(50):
            await peer.take(h2.DATA, 1)
            await ping(peer, number)
        for number in range(PINGS_MAX):
            assert (await peer.call(3 + 2 * number, path("Echo"), b"x")).messages == [b"x"]
            await ping(peer, number)


@pytest.mark.parametrize("state", ["idle", "a watch"])
async def test_pings_at_the_permitted_interval_are_acknowledged(server_wire: Wire, state: str) -> None:
    options = [("grpc.http2.min_ping_interval_without_data_ms", 20), WITHOUT_CALLS]
    async with (
        served(server_wire, Methods().handler(), options=options) as address,
        raw.connect(address) as peer,
    ):
        if state == "a watch":
            await watch(peer)
        assert await ping_until_closed(peer, 0.03) == PINGS_MAX
        assert await ping_until_closed(peer) in (3, 4)
