"""Tests that a flooding connection is closed or scheduled fairly, so that other clients are still served.

The limits under test are `*_PER_SECOND_MAX` and `WORK_PER_ITERATION_MAX` in `kvwire.core.limits`.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterator

import pytest

from tests.wire import frames as h2
from tests.wire.abuse import AttackHarness, connect_attacker
from tests.wire.pairs import path

ECHO = h2.block(h2.request_fields(path("Echo")))
UNKNOWN_METHOD = h2.block(h2.request_fields(path("Nowhere")))
NO_GRPC = b"\x83\x86\x84"
"""The shortest possible request: POST, http and "/"."""
BODY = h2.message(b"")


def repeated(part: bytes, *first: bytes) -> Callable[[], Iterator[bytes]]:
    """Return a generator function that yields `first` and then repeats `part` forever, in 64 KiB chunks."""
    return lambda: itertools.chain(first, itertools.repeat(part * max(1, 65_536 // len(part))))


def streams(make: Callable[[int], bytes], *first: bytes, batch: int = 1_000) -> Callable[[], Iterator[bytes]]:
    """Return a generator function that yields `first` and then `make(id)` for every client stream id."""

    def parts() -> Iterator[bytes]:
        yield from first
        for start in range(1, 2**31 - 2 * batch, 2 * batch):
            yield b"".join(make(number) for number in range(start, start + 2 * batch, 2))

    return parts


def call(number: int, method: str, body: bytes = BODY, **changes: str) -> bytes:
    """Build a complete unary request."""
    return h2.request(number, path(method), (), **changes) + h2.data(number, body, end=True)


WIDE = h2.settings({h2.INITIAL_WINDOW_SIZE: 2**31 - 1}) + h2.window_update(0, 2**31 - 1 - h2.WINDOW)
BLOCKED = h2.settings({h2.INITIAL_WINDOW_SIZE: 0}) + b"".join(
    call(number, "Big", h2.message(b"1000")) for number in range(1, 2_000, 2)
)

ABUSIVE_FLOODS = {
    "PING": repeated(h2.ping()),
    "acknowledged PING": repeated(h2.ping(ack=True)),
    "SETTINGS": repeated(h2.settings()),
    "acknowledged SETTINGS": repeated(h2.settings_ack()),
    "unknown SETTINGS": repeated(h2.settings(dict.fromkeys(range(7, 2000), 1))),
    "windows that open and close": repeated(h2.settings({4: 1}) + h2.settings({4: 0}), BLOCKED),
    "PRIORITY": repeated(h2.frame(h2.PRIORITY, 0, 1, b"\x00\x00\x00\x00\x10")),
    "unknown frames": repeated(h2.frame(0x20)),
    "large unknown frames": repeated(h2.frame(0x20, 0, 0, bytes(1_000))),
    "empty DATA": repeated(h2.data(1), h2.request(1, path("Deaf"))),
    "empty DATA with padding": repeated(h2.data(1, padding=200), h2.request(1, path("Count"))),
    "DATA of a stream that ended": repeated(h2.data(1, b"x"), h2.request(1, path("Echo"), end=True)),
    "CONTINUATION (CVE-2024-27316)": repeated(h2.frame(h2.CONTINUATION, 0, 1), h2.headers(1, ECHO, flags=0)),
    "large CONTINUATION": repeated(
        h2.frame(h2.CONTINUATION, 0, 1, bytes(16_000)), h2.headers(1, ECHO, flags=0)
    ),
    "GOAWAY": repeated(h2.goaway(0)),
    "rapid reset (CVE-2023-44487)": streams(lambda number: h2.headers(number, ECHO) + h2.rst(number)),
    "rapid reset of handlers": streams(lambda number: call(number, "Wait") + h2.rst(number)),
    "two HEADERS (CVE-2025-8671)": streams(lambda number: h2.headers(number, ECHO) * 2),
    "zero window increment (CVE-2025-8671)": streams(
        lambda number: h2.headers(number, ECHO) + h2.window_update(number, 0)
    ),
    "a window that overflows (CVE-2025-8671)": streams(
        lambda number: h2.headers(number, ECHO) + h2.window_update(number, 2**31 - 1)
    ),
    "malformed requests": streams(lambda number: h2.headers(number, h2.block([("Upper", "case")]))),
}
"""Floods that no legitimate client sends. The server responds with GOAWAY ENHANCE_YOUR_CALM."""

LEGAL_FLOODS = {
    "valid calls": streams(lambda number: call(number, "Echo"), WIDE),
    "calls of an unknown method": streams(lambda number: h2.headers(number, UNKNOWN_METHOD, end=True)),
    "requests that are not gRPC": streams(lambda number: h2.headers(number, NO_GRPC, end=True), batch=2_000),
    "calls with expired deadlines": streams(lambda number: call(number, "Wait", grpc_timeout="1n")),
    "calls with unique headers": streams(lambda number: call(number, "Echo", extra=str(number))),
    "calls with bad messages": streams(lambda number: call(number, "Echo", b"\x01\x00\x00\x00\x00")),
    "calls with trailers": streams(
        lambda number: h2.headers(number, ECHO) + h2.headers(number, b"\x00\x01a\x01b", end=True)
    ),
    "empty messages": repeated(h2.data(1, BODY * 3_276) * 4, h2.request(1, path("Count"))),
    "one-byte messages": repeated(h2.data(1, h2.message(b"x")), h2.request(1, path("Count"))),
    "WINDOW_UPDATE of the connection": repeated(h2.window_update(0, 1)),
    "WINDOW_UPDATE of a stream that ended": repeated(
        h2.window_update(1, 1), h2.request(1, path("Echo"), end=True)
    ),
    "windows that open by one byte": repeated(
        b"".join(h2.window_update(number, 1) for number in range(1, 2_000, 2)), BLOCKED
    ),
    "endless empty responses": lambda: iter([WIDE + call(1, "Endless", h2.message(b"0"))]),
    "endless responses of 1 KB": lambda: iter([WIDE + call(1, "Endless", h2.message(b"1000"))]),
    "endless responses of 1 MB": lambda: iter([WIDE + call(1, "Endless", h2.message(b"1000000"))]),
}
"""Legal loads at full speed. The server processes them a bounded amount per loop iteration."""


async def test_backlog_of_closed_connection_does_not_starve_other_clients(harness: AttackHarness) -> None:
    """The server must not process all remaining requests of a lost connection in one loop iteration."""
    requests = b"".join(h2.headers(number, UNKNOWN_METHOD, end=True) for number in range(1, 4_000, 2))
    async with harness.under_attack(), connect_attacker(harness.port) as attacker:
        await attacker.send(requests)
        while not harness.server.calls:
            await asyncio.sleep(0)


@pytest.mark.slow
@pytest.mark.parametrize("name", ABUSIVE_FLOODS)
async def test_flood_of_useless_frames_closes_the_connection(harness: AttackHarness, name: str) -> None:
    """The attacker receives ENHANCE_YOUR_CALM, other clients are served, and nothing leaks."""
    async with harness.under_attack():
        assert await harness.send(ABUSIVE_FLOODS[name]()) == h2.ENHANCE_YOUR_CALM


@pytest.mark.slow
@pytest.mark.parametrize("name", LEGAL_FLOODS)
async def test_flood_of_legal_work_does_not_starve_other_clients(harness: AttackHarness, name: str) -> None:
    async with harness.under_attack():
        await harness.flood(LEGAL_FLOODS[name]())
