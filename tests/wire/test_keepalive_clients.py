"""Tests that client keepalive detects a dead server in time and keeps a live connection open."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from kvclient._backend import channels
from kvwire.core.keepalive import KEEPALIVE_GRACE_SECONDS
from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.clock import VirtualClock, takes
from tests.wire.frames import data, goaway, message, response, trailers, trailers_only
from tests.wire.pairs import FOREVER_S, Wire, path, soon

pytestmark = pytest.mark.usefixtures("virtual_clock")

UNAVAILABLE = grpc.StatusCode.UNAVAILABLE
INTERVAL_S = 0.1
TIMEOUT_S = 0.25
DETECTION_S = INTERVAL_S + TIMEOUT_S + KEEPALIVE_GRACE_SECONDS
OPTIONS = {
    "grpc.keepalive_time_ms": 100,
    "grpc.keepalive_timeout_ms": 250,
    "grpc.initial_reconnect_backoff_ms": 100,
    "grpc.min_reconnect_backoff_ms": 2000,
}
WITHOUT_CALLS = ("grpc.keepalive_permit_without_calls", 1)


def is_ping_request(frame: h2.Frame) -> bool:
    """Return whether the frame is a PING that requires an acknowledgement."""
    return frame.type == h2.PING and not frame.flags & h2.ACK


@contextlib.asynccontextmanager
async def calling(wire: Wire, *options: tuple[str, Any]) -> AsyncIterator[tuple[raw.Listener, Any]]:
    """Run a raw server, and open a channel to it with keepalive enabled."""
    async with raw.listen() as listener:
        channel = wire.insecure_channel(listener.address, options=list({**OPTIONS, **dict(options)}.items()))
        try:
            yield listener, channel
        finally:
            await channel.close()


def begin(channel: Any, **options: Any) -> asyncio.Future[grpc.StatusCode]:
    """Start a unary call and return a future of its status code."""
    return asyncio.ensure_future(
        channel.unary_unary(path("Method"))(b"q", timeout=FOREVER_S, **options).code()
    )


async def reply(peer: raw.Peer, stream: int) -> None:
    """Send a successful response."""
    await peer.send(response(stream), data(stream, message(b"answer")), trailers(stream))


async def complete_one_call(listener: raw.Listener, channel: Any) -> raw.Peer:
    """Complete one call on a new connection and return the server's end of that connection."""
    code = begin(channel, wait_for_ready=True)
    peer = await listener.accept()
    await peer.send(trailers_only((await listener.request(peer)).stream, 5))
    assert await soon(code) is grpc.StatusCode.NOT_FOUND
    return peer


@pytest.mark.parametrize("failure", ["ignores pings", "frozen"])
async def test_unacknowledged_ping_fails_calls_after_keepalive_timeout(
    client_wire: Wire, failure: str
) -> None:
    """The calls fail whether or not the server still reads, and the next call reconnects."""
    async with calling(client_wire) as (listener, channel):
        unary = begin(channel)
        watch = channel.unary_stream(path("Method"))(b"q", timeout=FOREVER_S)
        talk = channel.stream_stream(path("Method"))(timeout=FOREVER_S)
        codes = [unary, asyncio.ensure_future(watch.code()), asyncio.ensure_future(talk.code())]
        peer = await listener.accept()
        await talk.write(b"q")
        for _ in codes:
            await peer.send(response((await listener.request(peer)).stream))
        await peer.settled()
        peer.answers_pings = False
        if failure == "frozen":
            await peer.stop_reading()
        with takes(DETECTION_S):
            assert {await soon(code) for code in codes} == {UNAVAILABLE}
        if failure == "ignores pings":
            await peer.end()
        await complete_one_call(listener, channel)


async def test_keepalive_closes_dead_idle_connection(client_wire: Wire) -> None:
    """With `grpc.keepalive_permit_without_calls`, the client closes it before any call can fail."""
    async with calling(client_wire, WITHOUT_CALLS) as (listener, channel):
        peer = await complete_one_call(listener, channel)
        peer.answers_pings = False
        await peer.end()
        code = begin(channel)
        peer = await listener.accept()
        await reply(peer, (await listener.request(peer)).stream)
        assert await soon(code) is grpc.StatusCode.OK


async def test_keepalive_keeps_live_idle_connection(client_wire: Wire) -> None:
    async with calling(client_wire, WITHOUT_CALLS) as (listener, channel):
        peer = await complete_one_call(listener, channel)
        for _ in range(2):
            await peer.take(is_ping_request)
        code = begin(channel)
        await reply(peer, (await listener.request(peer)).stream)
        assert await soon(code) is grpc.StatusCode.OK
        assert len(listener.peers) == 1


async def test_idle_connection_is_not_pinged_by_default(client_wire: Wire) -> None:
    """Pings start as soon as there is a call."""
    async with calling(client_wire) as (listener, channel):
        peer = await complete_one_call(listener, channel)
        await asyncio.sleep(0.3)  # Wait longer than the interval to see that no ping is sent.
        assert not any(is_ping_request(frame) for frame in peer.seen)
        code = begin(channel)
        stream = (await listener.request(peer)).stream
        await peer.take(is_ping_request)
        await reply(peer, stream)
        assert await soon(code) is grpc.StatusCode.OK
        assert len(listener.peers) == 1


async def test_incoming_messages_count_as_keepalive(client_wire: Wire) -> None:
    """The stream outlives several keepalive timeouts although no ping is acknowledged."""
    async with calling(client_wire) as (listener, channel):
        call = channel.unary_stream(path("Method"))(b"q", timeout=FOREVER_S)
        peer = await listener.accept()
        stream = (await listener.request(peer)).stream
        peer.answers_pings = False
        await peer.send(response(stream))
        for number in range(30):
            await peer.send(data(stream, message(b"%d" % number)))
            assert await soon(call.read()) == b"%d" % number
            await asyncio.sleep(0.05)
        await peer.send(trailers(stream))
        assert await soon(call.code()) is grpc.StatusCode.OK


async def test_keepalive_continues_on_draining_connection(client_wire: Wire) -> None:
    """After a GOAWAY, the client monitors the connection for as long as it has calls."""
    async with calling(client_wire) as (listener, channel):
        code = begin(channel)
        peer = await listener.accept()
        stream = (await listener.request(peer)).stream
        await peer.send(response(stream), goaway(stream))
        await peer.settled()
        peer.answers_pings = False
        with takes(DETECTION_S):
            assert await soon(code) is UNAVAILABLE
        await peer.end()


async def test_too_many_pings_goaway_doubles_keepalive_interval(client_wire: Wire) -> None:
    """gRFC A8 requires this for the channel's later connections."""
    async with calling(client_wire, WITHOUT_CALLS) as (listener, channel):
        for interval_s in (INTERVAL_S, 2 * INTERVAL_S):
            peer = await complete_one_call(listener, channel)
            with takes(interval_s):
                await peer.take(is_ping_request)
            await peer.send(goaway(1, h2.ENHANCE_YOUR_CALM, b"too_many_pings"))
            await peer.end()


async def test_keepalive_survives_event_loop_stall(client_wire: Wire, virtual_clock: VirtualClock) -> None:
    """The timeout expires during the stall, but an acknowledgement read just afterwards still counts."""
    async with calling(client_wire) as (listener, channel):
        code = begin(channel)
        peer = await listener.accept()
        peer.answers_pings = False
        stream = (await listener.request(peer)).stream
        ping = await peer.take(is_ping_request)
        virtual_clock.stall(10 * TIMEOUT_S)
        await asyncio.sleep(0.01)
        await peer.send(h2.ping(ping.payload, ack=True))
        await peer.take(is_ping_request)
        await reply(peer, stream)
        assert await soon(code) is grpc.StatusCode.OK


async def test_sdk_options_detect_dead_connection_within_three_seconds(client_wire: Wire) -> None:
    """The SDK then has time to retry within its default timeout."""
    async with calling(client_wire, *channels.OPTIONS) as (listener, channel):
        peer = await complete_one_call(listener, channel)
        await peer.stop_reading()
        with takes(0, 3):
            assert await soon(begin(channel)) is UNAVAILABLE
