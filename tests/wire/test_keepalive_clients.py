"""Clients that ask a silent server whether it lives: the dead one is given up in time, the living one is kept."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from kvclient._backend import channels
from kvwire.core.protocol import KEEPALIVE_GRACE_SECONDS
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


def is_question(frame: h2.Frame) -> bool:
    """Whether a frame asks whether we live."""
    return frame.type == h2.PING and not frame.flags & h2.ACK


@contextlib.asynccontextmanager
async def calling(wire: Wire, *options: tuple[str, Any]) -> AsyncIterator[tuple[raw.Listener, Any]]:
    """A raw server, and a channel that asks whether it lives."""
    async with raw.listen() as listener:
        channel = wire.insecure_channel(listener.address, options=list({**OPTIONS, **dict(options)}.items()))
        try:
            yield listener, channel
        finally:
            await channel.close()


def begin(channel: Any, **options: Any) -> asyncio.Future[grpc.StatusCode]:
    """A call's code, once it has one."""
    return asyncio.ensure_future(
        channel.unary_unary(path("Method"))(b"q", timeout=FOREVER_S, **options).code()
    )


async def reply(peer: raw.Peer, stream: int) -> None:
    """Answer a call."""
    await peer.send(response(stream), data(stream, message(b"answer")), trailers(stream))


async def be_called(listener: raw.Listener, channel: Any) -> raw.Peer:
    """A connection on which one call was answered."""
    code = begin(channel, wait_for_ready=True)
    peer = await listener.accept()
    await peer.send(trailers_only((await listener.request(peer)).stream, 5))
    assert await soon(code) is grpc.StatusCode.NOT_FOUND
    return peer


@pytest.mark.parametrize("way", ["deaf", "frozen"])
async def test_server_that_answers_no_ping_fails_calls_in_time(client_wire: Wire, way: str) -> None:
    """UNAVAILABLE after the interval and the time-out, whether or not bytes still leave; the next call goes elsewhere."""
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
        if way == "frozen":
            await peer.stop_reading()
        with takes(DETECTION_S):
            assert {await soon(code) for code in codes} == {UNAVAILABLE}
        if way == "deaf":
            await peer.end()
        await be_called(listener, channel)


async def test_server_that_dies_while_idle_is_left_without_a_word(client_wire: Wire) -> None:
    """With pings permitted without calls the connection is closed before anybody needs it."""
    async with calling(client_wire, WITHOUT_CALLS) as (listener, channel):
        peer = await be_called(listener, channel)
        peer.answers_pings = False
        await peer.end()
        code = begin(channel)
        peer = await listener.accept()
        await reply(peer, (await listener.request(peer)).stream)
        assert await soon(code) is grpc.StatusCode.OK


async def test_server_that_lives_keeps_its_idle_connection(client_wire: Wire) -> None:
    """Ping after ping is answered, and the next call finds the connection warm."""
    async with calling(client_wire, WITHOUT_CALLS) as (listener, channel):
        peer = await be_called(listener, channel)
        for _ in range(2):
            await peer.take(is_question)
        code = begin(channel)
        await reply(peer, (await listener.request(peer)).stream)
        assert await soon(code) is grpc.StatusCode.OK
        assert len(listener.peers) == 1


async def test_idle_connection_is_not_pinged_unless_that_is_permitted(client_wire: Wire) -> None:
    """Without calls no pings; as soon as there is a call they come."""
    async with calling(client_wire) as (listener, channel):
        peer = await be_called(listener, channel)
        await asyncio.sleep(0.3)  # longer than the interval: that nothing comes takes time to see
        assert not any(is_question(frame) for frame in peer.seen)
        code = begin(channel)
        stream = (await listener.request(peer)).stream
        await peer.take(is_question)
        await reply(peer, stream)
        assert await soon(code) is grpc.StatusCode.OK
        assert len(listener.peers) == 1


async def test_server_that_sends_messages_is_not_asked_or_not_doubted(client_wire: Wire) -> None:
    """Whoever sends lives: a stream goes on for several time-outs."""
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


async def test_server_that_went_away_and_dies_fails_its_last_calls(client_wire: Wire) -> None:
    """A connection that takes no new calls is watched for as long as it has old ones."""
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


async def test_server_that_calls_the_pings_too_many_gets_half_of_them(client_wire: Wire) -> None:
    """gRFC A8: GOAWAY with "too_many_pings" doubles the interval of the channel's next connections."""
    async with calling(client_wire, WITHOUT_CALLS) as (listener, channel):
        for interval_s in (INTERVAL_S, 2 * INTERVAL_S):
            peer = await be_called(listener, channel)
            with takes(interval_s):
                await peer.take(is_question)
            await peer.send(goaway(1, h2.ENHANCE_YOUR_CALM, b"too_many_pings"))
            await peer.end()


async def test_client_whose_event_loop_stalls_reads_before_it_gives_up(
    client_wire: Wire, virtual_clock: VirtualClock
) -> None:
    """The keepalive timeout expires during the stall. The answer that is read just afterwards still counts."""
    async with calling(client_wire) as (listener, channel):
        code = begin(channel)
        peer = await listener.accept()
        peer.answers_pings = False
        stream = (await listener.request(peer)).stream
        question = await peer.take(is_question)
        virtual_clock.stall(10 * TIMEOUT_S)
        await asyncio.sleep(0.01)
        await peer.send(h2.ping(question.payload, ack=True))
        await peer.take(is_question)
        await reply(peer, stream)
        assert await soon(code) is grpc.StatusCode.OK


async def test_options_of_the_sdk_detect_a_dead_connection_within_three_seconds(client_wire: Wire) -> None:
    """The SDK then has time to retry within its default timeout."""
    async with calling(client_wire, *channels.OPTIONS) as (listener, channel):
        peer = await be_called(listener, channel)
        await peer.stop_reading()
        with takes(0, 3):
            assert await soon(begin(channel)) is UNAVAILABLE
