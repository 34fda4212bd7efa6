"""Tests with slow clients (half-open connections, frames sent byte by byte) and exhausted stream ids.

The limits under test are HANDSHAKE_SECONDS_MAX and FRAME_SECONDS_MAX. The server checks them once a second.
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
from tests.wire.abuse import (
    AbusiveClient,
    AttackHarness,
    ConnectionClosed,
    allocates_at_most,
    connect_attacker,
)
from tests.wire.clock import takes
from tests.wire.pairs import path

CHECK_INTERVAL_S = 1.0
HALF_OPEN = 1_000
HALF_OPEN_KIB = 32
"""The memory allowed per connection, including the attacker's own objects."""
REQUEST = h2.request(1, path("Deaf"))


@contextlib.asynccontextmanager
async def connect_attackers(
    harness: AttackHarness, count: int, first: bytes
) -> AsyncIterator[list[AbusiveClient]]:
    """Open `count` attacker connections, or as many as the file descriptor limit allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    try:
        async with contextlib.AsyncExitStack() as stack:
            yield [
                await stack.enter_async_context(connect_attacker(harness.port, first))
                for _ in range(min(count, hard // 2 - 100))
            ]
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


DRIPS = {
    "preface": (b"", h2.PREFACE),
    "no preface but a method of HTTP/1": (b"", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r"),
    "first SETTINGS": (h2.PREFACE, h2.settings({number: 1 for number in range(10, 60)})),  # noqa: C420
    "DATA": (h2.PREFACE + h2.settings() + REQUEST, h2.data(1, bytes(1_000))),
    "frame header": (h2.PREFACE + h2.settings() + REQUEST, b"\x00\x00\x00\x00\x00\x00\x00\x00"),
    "HEADERS": (h2.PREFACE + h2.settings(), REQUEST),
    "CONTINUATION": (
        h2.PREFACE + h2.settings() + h2.headers(1, b"", flags=0),
        b"".join(h2.frame(h2.CONTINUATION, 0, 1, b"\x00\x01x\x01y") for _ in range(500)),
    ),
    "unknown frame": (h2.PREFACE + h2.settings(), h2.frame(0x77, 0, 0, bytes(16_000))),
}
"""For each case, the bytes sent immediately and the bytes then sent one at a time."""


@pytest.mark.parametrize("name", DRIPS)
async def test_server_drops_client_that_sends_byte_by_byte(harness: AttackHarness, name: str) -> None:
    """A handshake or frame must complete within its time limit, even if bytes keep arriving."""
    first, bytewise = DRIPS[name]
    limit_s = (
        limits.FRAME_SECONDS_MAX
        if first.startswith(h2.PREFACE + h2.settings())
        else limits.HANDSHAKE_SECONDS_MAX
    )

    async def drip(attacker: AbusiveClient) -> None:
        with contextlib.suppress(ConnectionClosed):
            for number in range(len(bytewise) - 1):
                await attacker.send(bytewise[number : number + 1])
                await asyncio.sleep(3.0 if len(bytewise) < 100 else 0.3)

    async with connect_attacker(harness.port, first) as attacker:
        dripping = asyncio.ensure_future(drip(attacker))
        with takes(limit_s, limit_s + CHECK_INTERVAL_S):
            await asyncio.wait_for(attacker.end(), 2 * limit_s)
        await dripping
    await harness.assert_no_leaks()


@pytest.mark.slow
async def test_half_open_connections_time_out_without_blocking_other_clients(harness: AttackHarness) -> None:
    with allocates_at_most(HALF_OPEN * HALF_OPEN_KIB / 1024):
        async with connect_attackers(harness, HALF_OPEN, b"") as attackers:
            with takes(0):
                async with raw.connect(harness.address) as peer:
                    assert (await peer.call(1, path("Echo"), b"x")).messages == [b"x"]
            assert harness.server.connections >= len(attackers)
            ended = asyncio.gather(*(attacker.end() for attacker in attackers))
            await asyncio.wait_for(ended, limits.HANDSHAKE_SECONDS_MAX + CHECK_INTERVAL_S)
    await harness.assert_no_leaks()


async def test_long_upload_is_not_mistaken_for_a_slow_client(harness: AttackHarness) -> None:
    """A client that keeps completing frames is not slow, even if every read ends in the middle of one."""
    frame = h2.data(1, h2.message(bytes(990)))
    sent = itertools.cycle(frame * 701)
    async with connect_attacker(harness.port) as attacker:
        await attacker.send(h2.request(1, path("Count")))
        for _ in range(int(3 * limits.FRAME_SECONDS_MAX)):
            # Raises if the server closed the connection.
            await attacker.send(bytes(itertools.islice(sent, 701)))
            await asyncio.sleep(0.5)


async def test_highest_stream_id_is_served_and_lower_id_is_not(harness: AttackHarness) -> None:
    async with raw.connect(harness.address) as peer:
        assert (await peer.call(2**31 - 1, path("Echo"), b"last")).messages == [b"last"]
        await peer.send(h2.request(2**31 - 3, path("Echo"), end=True))
        # The server may ignore the request as a late frame of a closed stream, or close the connection.
        with contextlib.suppress(raw.Ended, OSError):
            await peer.settled()
        assert not any(frame.stream == 2**31 - 3 for frame in peer.seen)
    await harness.assert_no_leaks()
