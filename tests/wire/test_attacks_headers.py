"""Tests with header blocks that are cheap to send and costly to decode, such as HPACK bombs.

A header list above METADATA_SIZE_BYTES_MAX or HEADER_FIELDS_MAX fails its call. A list or block of four times
the metadata limit (64 KiB) closes the connection. The HEADER_CACHE_* limits keep the cache of a connection to
a few hundred KiB: 128 blocks of up to 512 bytes and 32 fields, and 128 fields of up to 512 bytes.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator

import pytest

from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.abuse import SETTLED, AttackHarness, allocates_at_most
from tests.wire.pairs import path
from tests.wire.test_attacks_floods import BODY, streams

ECHO = h2.block(h2.request_fields(path("Echo")))
BOMB_MIB_MAX = 2
HEADER_WORK_PER_ITERATION_MAX = 100_000
"""Blocks of one-byte references cause more function calls per loop iteration than any other frames."""
PREFACE = h2.PREFACE + h2.settings()
"""A preface without the SETTINGS acknowledgement, which would disable the dynamic table."""


BOMBS = {
    "4 KB entry referred to by 15,000 bytes": [
        h2.headers(1, ECHO + h2.literal("x", "y" * 4_000, remember=True), end=True),
        h2.headers(3, ECHO + h2.indexed(62) * 15_000, end=True),
    ],
    "static field 60,000 times": h2.cut(ECHO + h2.indexed(16) * 60_000, 1, 16_000, end=True),
    "Huffman codes of 100 KB": h2.cut(
        ECHO + h2.literal("x", "0" * 100_000, huffman=True), 1, 16_000, end=True
    ),
    "block of 65 KB": h2.cut(ECHO + h2.literal("x", "y" * 66_000), 1, 16_000, end=True),
    "10,000 fields of one letter": h2.cut(ECHO + h2.literal("x", "") * 12_000, 1, 16_000, end=True),
    "integer without end": [h2.headers(1, b"\x7f" + b"\xff" * 1_000, end=True)],
    "string longer than its block": [h2.headers(1, ECHO + b"\x00\x01x\x7f\xff\xff\xff\x7f", end=True)],
    "invalid Huffman code": [h2.headers(1, ECHO + b"\x00\x01x\x84\xff\xff\xff\xff", end=True)],
    "index out of range": [h2.headers(1, ECHO + h2.indexed(200), end=True)],
    "table of a gigabyte": [h2.headers(1, h2.table_size(2**30) + ECHO, end=True)],
}
"""Header blocks that are malformed or exceed the limits."""


@pytest.mark.parametrize("settled", [False, True], ids=["with the table", "without the table"])
@pytest.mark.parametrize("name", BOMBS)
async def test_header_bomb_is_rejected_before_it_expands(
    harness: AttackHarness, name: str, settled: bool
) -> None:
    """The server sends GOAWAY, or rejects only the call if the decoder has no state to keep in sync."""
    with allocates_at_most(BOMB_MIB_MAX):
        async with raw.connect(
            harness.address, preface=PREFACE + (h2.settings_ack() if settled else b"")
        ) as peer:
            peer.acks_settings = False
            await peer.send(*BOMBS[name])
            last = int.from_bytes(BOMBS[name][-1][5:9], "big")
            try:
                assert (await peer.answer(last)).status == 8
            except raw.Ended:
                goaway = await peer.end()
                assert goaway is not None
                assert goaway.number in (h2.COMPRESSION_ERROR, h2.ENHANCE_YOUR_CALM)
    await harness.assert_no_leaks()


@pytest.mark.parametrize(
    "fields",
    [[(f"name-{number}", "value") for number in range(400)], [("name", "v" * 17_000)], [("n", "")] * 513],
    ids=["many fields", "a large value", "too many fields"],
)
async def test_oversized_metadata_fails_only_its_call(
    harness: AttackHarness, fields: list[tuple[str, str]]
) -> None:
    """The call fails with RESOURCE_EXHAUSTED, and the next call on the connection succeeds."""
    async with raw.connect(harness.address) as peer:
        await peer.send(*h2.cut(ECHO + h2.block(fields), 1, 16_000))
        assert (await peer.answer(1)).status == 8
        assert (await peer.call(3, path("Echo"), b"x")).messages == [b"x"]


TABLE = [h2.headers(1, ECHO + h2.literal("x", "y" * 3_000, remember=True)), h2.rst(1)]
HUFFMAN = h2.literal("x", "0" * 9_000, huffman=True)
COSTLY: dict[str, Callable[[], Iterator[bytes]]] = {
    "unique fields": streams(
        lambda n: (
            h2.headers(n, ECHO + h2.block((f"x{n}-{i}", "y") for i in range(20))) + h2.data(n, BODY, end=True)
        ),
        batch=50,
    ),
    "Huffman codes of 6 KB": streams(
        lambda n: h2.headers(n, ECHO + h2.literal("x", str(n)) + HUFFMAN, end=True), batch=20
    ),
    "metadata of 500 fields": streams(
        lambda n: h2.headers(n, ECHO + h2.block([("a", str(n))] * 300)) + h2.data(n, BODY, end=True), batch=20
    ),
    "lists that are refused": streams(
        lambda n: h2.headers(n, ECHO + h2.indexed(16) * 700, end=True), batch=100
    ),
    "4 KB entry within the limit": lambda: itertools.chain(
        TABLE, streams(lambda n: h2.headers(n + 2, ECHO + h2.indexed(62) * 4, end=True))()
    ),
}
"""Floods of header blocks that are costly but within the limits."""


def preface_of(name: str) -> bytes:
    """Return the preface of a costly flood. A flood that refers to a dynamic entry must keep the table."""
    return PREFACE if name == "4 KB entry within the limit" else SETTLED


@pytest.mark.slow
@pytest.mark.parametrize("name", COSTLY)
async def test_flood_of_costly_header_blocks_does_not_starve_other_clients(
    harness: AttackHarness, name: str
) -> None:
    """Header caches are per connection, and a block counts against the work limit by its cost."""
    async with harness.under_attack(HEADER_WORK_PER_ITERATION_MAX):
        await harness.flood(COSTLY[name](), preface=preface_of(name))
