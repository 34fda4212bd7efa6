"""Attackers who make the server keep things: it keeps no more than BUFFERED_BYTES_MAX, and closes who holds most.

The limit is lowered to `LIMIT_MIB`, so that little memory shows what much would do. The process may allocate

    LIMIT × SLACK               what is held; a partial message's buffer is up to an eighth larger than its bytes
  + 5 MiB                       reads, output that is not held yet, and what the attacker sends
  + 20 MiB                      only for gzip: two threads unpack a message of 4 MiB each, in pieces and whole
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
from tests.wire.abuse import MIB, Siege, allocates_at_most, running
from tests.wire.pairs import path
from tests.wire.test_attacks_floods import BODY, WIDE, call, streams

LIMIT_MIB = 1
SLACK = 1.25
ALLOCATED_MIB_MAX = LIMIT_MIB * SLACK + 5
UNPACKING_MIB = 20
MANY = 10
STREAMS = 1_000


@pytest.fixture(autouse=True)
def _little_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "BUFFERED_BYTES_MAX", LIMIT_MIB * MIB)


def packed(size: int) -> bytes:
    """So many zeros, as gzip."""
    packer = zlib.compressobj(9, wbits=31)
    return packer.compress(bytes(size)) + packer.flush()


BOMB = packed(4 * MIB - 1)
PART = bytes(16_000)
FIELDS = h2.block(h2.request_fields(path("Wait"))) + h2.block(
    (f"x{number}", "y" * 20) for number in range(230)
)


def half(number: int) -> bytes:
    """A quarter of a megabyte of a message of four."""
    first = h2.data(number, h2.message(PART, length=4 * MIB - 1))
    return h2.request(number, path("Deaf")) + first + h2.data(number, PART) * 14


ATTACKS: dict[str, tuple[Callable[[], Iterator[bytes]], int]] = {
    "half-sent messages of 4 MiB": (
        streams(half, batch=4),
        1,
    ),
    "half-sent messages of 4 MiB on many connections": (
        lambda: iter([b"".join(half(number) for number in range(1, 5, 2))]),
        MANY,
    ),
    "messages that nobody reads": (
        streams(lambda n: h2.request(n, path("Deaf")) + h2.data(n, h2.message(PART)) * 16, batch=4),
        1,
    ),
    "messages of no bytes that nobody reads": (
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
    "gzip bombs in a stream that nobody reads": (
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
    "responses of 1 MB that are not let through": (
        lambda: iter([h2.settings({h2.INITIAL_WINDOW_SIZE: 0}), *calls_of_big()]),
        1,
    ),
    "responses of 1 MB that are let through but for their last byte": (
        lambda: iter(
            [h2.settings({h2.INITIAL_WINDOW_SIZE: 1_000_004}) + h2.window_update(0, 2**30), *calls_of_big()]
        ),
        1,
    ),
}
"""The bytes of each attack, and its number of connections. Each attack asks for more than the limit."""


def large(number: int, body: bytes) -> bytes:
    """A body in frames."""
    starts = range(0, len(body), 16_000)
    return b"".join(h2.data(number, body[at : at + 16_000], end=at + 16_000 >= len(body)) for at in starts)


def calls_of_big() -> Iterator[bytes]:
    """Calls whose answers are a megabyte each."""
    for start in range(1, 2 * STREAMS, 40):
        yield b"".join(call(number, "Big", h2.message(b"1000000")) for number in range(start, start + 40, 2))


@pytest.mark.slow
@pytest.mark.parametrize("name", ATTACKS)
async def test_attacker_who_fills_the_memory_is_cut_off_at_its_limit(siege: Siege, name: str) -> None:
    """The connection that holds most is closed; the process stays within its bounds, and nothing is left afterwards."""
    make, connections = ATTACKS[name]
    parts = make() if connections == 1 else list(make())
    with allocates_at_most(ALLOCATED_MIB_MAX + (UNPACKING_MIB if name == "gzip bombs" else 0)):
        async with (
            siege.attacked(math.inf),
            running(*(siege.send(parts) for _ in range(connections))) as attackers,
        ):
            ended, _ = await asyncio.wait(attackers, return_when=asyncio.FIRST_COMPLETED)
    # The GOAWAY is lost if the server still had much to send.
    assert {attacker.result() for attacker in ended} <= {h2.ENHANCE_YOUR_CALM, None}
    assert siege.server.refusals["memory"] > 0
    assert siege.held_bytes_max <= LIMIT_MIB * MIB


async def test_gzip_bombs_above_the_message_limit_are_not_unpacked(siege: Siege) -> None:
    """Each request would unpack to 40 MiB. The server refuses it at the limit of 4 MiB."""
    bomb = h2.message(packed(40 * MIB), flag=1)
    numbers = range(1, 11, 2)
    with allocates_at_most(ALLOCATED_MIB_MAX + UNPACKING_MIB):
        async with siege.attacked(math.inf), raw.connect(siege.address) as peer:
            await peer.send(
                *(h2.request(n, path("Wait"), grpc_encoding="gzip") + large(n, bomb) for n in numbers)
            )
            assert {(await peer.answer(number)).status for number in numbers} == {8}


@pytest.mark.parametrize("size", [1_000_000, 10_000])
async def test_peer_that_never_reads_is_given_up(siege: Siege, size: int) -> None:
    """The responses that wait for the peer stay within the limit."""
    requests = streams(lambda number: call(number, "Big", h2.message(b"%d" % size)), WIDE, batch=20)
    with allocates_at_most(ALLOCATED_MIB_MAX):
        async with siege.attacked(math.inf), running(siege.send(requests(), reads=False)):
            while not (siege.server.refusals["memory"] or siege.server.refusals["unread_output"]):
                await asyncio.sleep(0)
    assert siege.held_bytes_max <= LIMIT_MIB * MIB
