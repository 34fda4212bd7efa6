"""Peers that begin and never finish: half-open connections, prefaces, frames and headers byte by byte; and the last stream id.

Bounds: HANDSHAKE_SECONDS_MAX and FRAME_SECONDS_MAX; the server checks them once a second.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import resource
from collections.abc import AsyncIterator

import pytest

from kvwire.core import limits
from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.abuse import AbusiveClient, Cut, Siege, allocates_at_most, raid
from tests.wire.clock import takes
from tests.wire.pairs import path

CHECK_INTERVAL_S = 1.0
HALF_OPEN = 1_000
HALF_OPEN_KIB = 32
"""The objects of one connection, those of the attacker included."""
REQUEST = h2.request(1, path("Deaf"))


@contextlib.asynccontextmanager
async def raids(siege: Siege, count: int, first: bytes) -> AsyncIterator[list[AbusiveClient]]:
    """So many connections."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    try:
        async with contextlib.AsyncExitStack() as stack:
            yield [
                await stack.enter_async_context(raid(siege.port, first))
                for _ in range(min(count, hard // 2 - 100))
            ]
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


DRIPS = {
    "preface": (b"", h2.PREFACE),
    "no preface but a method of HTTP/1": (b"", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r"),
    "first SETTINGS": (h2.PREFACE, h2.settings({number: 1 for number in range(10, 60)})),  # noqa: C420
    "DATA": (h2.PREFACE + h2.settings() + REQUEST, h2.data(1, bytes(1_000))),
    "head of a frame": (h2.PREFACE + h2.settings() + REQUEST, b"\x00\x00\x00\x00\x00\x00\x00\x00"),
    "HEADERS": (h2.PREFACE + h2.settings(), REQUEST),
    "CONTINUATION": (
        h2.PREFACE + h2.settings() + h2.headers(1, b"", flags=0),
        b"".join(h2.frame(h2.CONTINUATION, 0, 1, b"\x00\x01x\x01y") for _ in range(500)),
    ),
    "unknown frame": (h2.PREFACE + h2.settings(), h2.frame(0x77, 0, 0, bytes(16_000))),
}
"""What is sent at once, and what byte by byte."""


@pytest.mark.parametrize("name", DRIPS)
async def test_peers_that_send_byte_by_byte_are_given_up(siege: Siege, name: str) -> None:
    """However regularly the bytes come, what they begin must end in time."""
    first, bytewise = DRIPS[name]
    limit_s = (
        limits.FRAME_SECONDS_MAX
        if first.startswith(h2.PREFACE + h2.settings())
        else limits.HANDSHAKE_SECONDS_MAX
    )

    async def drip(raider: AbusiveClient) -> None:
        with contextlib.suppress(Cut):
            for number in range(len(bytewise) - 1):
                await raider.send(bytewise[number : number + 1])
                await asyncio.sleep(3.0 if len(bytewise) < 100 else 0.3)

    async with raid(siege.port, first) as raider:
        dripping = asyncio.ensure_future(drip(raider))
        with takes(limit_s, limit_s + CHECK_INTERVAL_S):
            await asyncio.wait_for(raider.end(), 2 * limit_s)
        await dripping
    await siege.assert_nothing_is_left()


@pytest.mark.slow
async def test_half_open_connections_by_the_thousand_are_closed_and_hinder_nobody(siege: Siege) -> None:
    """Connections that say nothing are gone within the limit; meanwhile others connect and are served."""
    with allocates_at_most(HALF_OPEN * HALF_OPEN_KIB / 1024):
        async with raids(siege, HALF_OPEN, b"") as raiders:
            with takes(0):
                async with raw.connect(siege.address) as peer:
                    assert (await peer.call(1, path("Echo"), b"x")).messages == [b"x"]
            assert siege.server.connections >= len(raiders)
            ended = asyncio.gather(*(raider.end() for raider in raiders))
            await asyncio.wait_for(ended, limits.HANDSHAKE_SECONDS_MAX + CHECK_INTERVAL_S)
    await siege.assert_nothing_is_left()


async def test_busy_upload_of_many_seconds_is_not_taken_for_a_slow_one(siege: Siege) -> None:
    """Who ends frames is not slow, though each read ends within one."""
    frame = h2.data(1, h2.message(bytes(990)))
    sent = itertools.cycle(frame * 701)
    async with raid(siege.port) as raider:
        await raider.send(h2.request(1, path("Count")))
        for _ in range(int(3 * limits.FRAME_SECONDS_MAX)):
            await raider.send(bytes(itertools.islice(sent, 701)))  # Raises `Cut`.
            await asyncio.sleep(0.5)


async def test_stream_ids_that_are_used_up_end_nothing_but_the_connection(siege: Siege) -> None:
    """The highest id is served; what would follow has an id that was passed by."""
    async with raw.connect(siege.address) as peer:
        assert (await peer.call(2**31 - 1, path("Echo"), b"last")).messages == [b"last"]
        await peer.send(h2.request(2**31 - 3, path("Echo"), end=True))
        # It may be ignored, as what was on its way when its stream ended, or end the connection.
        with contextlib.suppress(raw.Ended, OSError):
            await peer.settled()
        assert not any(frame.stream == 2**31 - 3 for frame in peer.seen)
    await siege.assert_nothing_is_left()
