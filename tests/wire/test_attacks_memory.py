"""Tests that a server buffers at most BUFFERED_BYTES_MAX and closes the connection that buffers the most.

The tests lower the limit to `LIMIT_MIB` to save memory. The process may allocate the sum of:

- `LIMIT_MIB * SLACK` for buffered data. The buffer of a partial message is up to an eighth larger than its
  content.
- 5 MiB for reads, output that is not yet charged, and what the attacker sends.
- 20 MiB in the gzip tests, where two threads each hold a 4 MiB message both in pieces and joined.
"""

from __future__ import annotations

import asyncio
import math
import zlib
from collections.abc import Callable, Iterator

import pytest

from kvwire.core import limits
from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.abuse import MIB, AttackHarness, allocates_at_most, running
from tests.wire.pairs import path
from tests.wire.test_attacks_floods import BODY, WIDE, call, streams

LIMIT_MIB = 1
SLACK = 1.25
ALLOCATED_MIB_MAX = LIMIT_MIB * SLACK + 5
DECOMPRESSION_MIB = 20
MANY = 10
STREAMS = 1_000


@pytest.fixture(autouse=True)
def _little_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "BUFFERED_BYTES_MAX", LIMIT_MIB * MIB)


def gzip_zeros(size: int) -> bytes:
    """Return `size` zero bytes, compressed with gzip."""
    compressor = zlib.compressobj(9, wbits=31)
    return compressor.compress(bytes(size)) + compressor.flush()


BOMB = gzip_zeros(4 * MIB - 1)
PART = bytes(16_000)
FIELDS = h2.block(h2.request_fields(path("Wait"))) + h2.block(
    (f"x{number}", "y" * 20) for number in range(230)
)


def partial_message(number: int) -> bytes:
    """Build a request that sends only the first 240 KB of a 4 MiB message."""
    first = h2.data(number, h2.message(PART, length=4 * MIB - 1))
    return h2.request(number, path("Deaf")) + first + h2.data(number, PART) * 14


ATTACKS: dict[str, tuple[Callable[[], Iterator[bytes]], int]] = {
    "half-sent messages of 4 MiB": (
        streams(partial_message, batch=4),
        1,
    ),
    "half-sent messages of 4 MiB on many connections": (
        lambda: iter([b"".join(partial_message(number) for number in range(1, 5, 2))]),
        MANY,
    ),
    "unread messages": (
        streams(lambda n: h2.request(n, path("Deaf")) + h2.data(n, h2.message(PART)) * 16, batch=4),
        1,
    ),
    "unread empty messages": (
        streams(lambda n: h2.request(n, path("Deaf")) + h2.data(n, BODY * 3_200) * 16, batch=2),
        1,
    ),
    "requests of 16 KB to a method that waits": (
        streams(lambda n: h2.request(n, path("Wait")) + h2.data(n, h2.message(bytes(16_000))), batch=20),
        1,
    ),
    "gzip bombs": (
        streams(lambda n: call(n, "Wait", h2.message(BOMB, flag=1), grpc_encoding="gzip"), batch=5),
        1,
    ),
    "gzip bombs in an unread stream": (
        streams(
            lambda n: (
                h2.request(n, path("Deaf"), grpc_encoding="gzip") + h2.data(n, h2.message(BOMB, flag=1)) * 60
            ),
            batch=5,
        ),
        1,
    ),
    "open calls with much metadata": (
        streams(lambda n: h2.headers(n, FIELDS), batch=4),
        1,
    ),
    "open calls with much metadata on many connections": (
        lambda: iter([b"".join(h2.headers(number, FIELDS) for number in range(1, 21, 2))]),
        MANY,
    ),
    "responses of 1 MB blocked by flow control": (
        lambda: iter([h2.settings({h2.INITIAL_WINDOW_SIZE: 0}), *calls_of_big()]),
        1,
    ),
    "responses of 1 MB with the last byte blocked": (
        lambda: iter(
            [h2.settings({h2.INITIAL_WINDOW_SIZE: 1_000_004}) + h2.window_update(0, 2**30), *calls_of_big()]
        ),
        1,
    ),
}
"""The bytes of each attack and its number of connections. Every attack exceeds the limit."""


def data_frames(number: int, body: bytes) -> bytes:
    """Split `body` into DATA frames that end the stream."""
    starts = range(0, len(body), 16_000)
    return b"".join(h2.data(number, body[at : at + 16_000], end=at + 16_000 >= len(body)) for at in starts)


def calls_of_big() -> Iterator[bytes]:
    """Yield batches of calls that each request a 1 MB response."""
    for start in range(1, 2 * STREAMS, 40):
        yield b"".join(call(number, "Big", h2.message(b"1000000")) for number in range(start, start + 40, 2))


@pytest.mark.slow
@pytest.mark.parametrize("name", ATTACKS)
async def test_connection_is_closed_at_the_memory_limit(harness: AttackHarness, name: str) -> None:
    """The server closes the connection that buffers the most, stays within its limit, and leaks nothing."""
    make, connections = ATTACKS[name]
    parts = make() if connections == 1 else list(make())
    with allocates_at_most(ALLOCATED_MIB_MAX + (DECOMPRESSION_MIB if name == "gzip bombs" else 0)):
        async with (
            harness.under_attack(math.inf),
            running(*(harness.send(parts) for _ in range(connections))) as attackers,
        ):
            ended, _ = await asyncio.wait(attackers, return_when=asyncio.FIRST_COMPLETED)
    # The GOAWAY is lost if the server still had much to send.
    assert {attacker.result() for attacker in ended} <= {h2.ENHANCE_YOUR_CALM, None}
    assert harness.server.refusals["memory"] > 0
    assert harness.buffered_bytes_max <= LIMIT_MIB * MIB


async def test_gzip_bomb_is_rejected_at_the_message_size_limit(harness: AttackHarness) -> None:
    """Each request would decompress to 40 MiB, but the server stops at the limit of 4 MiB."""
    bomb = h2.message(gzip_zeros(40 * MIB), flag=1)
    numbers = range(1, 11, 2)
    with allocates_at_most(ALLOCATED_MIB_MAX + DECOMPRESSION_MIB):
        async with harness.under_attack(math.inf), raw.connect(harness.address) as peer:
            await peer.send(
                *(h2.request(n, path("Wait"), grpc_encoding="gzip") + data_frames(n, bomb) for n in numbers)
            )
            assert {(await peer.answer(number)).status for number in numbers} == {8}


@pytest.mark.parametrize("size", [1_000_000, 10_000])
async def test_server_drops_client_that_never_reads(harness: AttackHarness, size: int) -> None:
    """The buffered responses stay within the memory limit."""
    requests = streams(lambda number: call(number, "Big", h2.message(b"%d" % size)), WIDE, batch=20)
    with allocates_at_most(ALLOCATED_MIB_MAX):
        async with harness.under_attack(math.inf), running(harness.send(requests(), reads=False)):
            while not (harness.server.refusals["memory"] or harness.server.refusals["unread_output"]):
                await asyncio.sleep(0)
    assert harness.buffered_bytes_max <= LIMIT_MIB * MIB
