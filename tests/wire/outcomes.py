"""Helpers for table-driven tests that send raw frames to a server and classify its reaction.

An outcome is one of these strings:

- "OK", or the number of another gRPC status.
- "HTTP n" or "RST n" for an HTTP status or a stream reset.
- "GOAWAY n" or "CLOSED" if the server closed the connection with or without a GOAWAY.
- "IGNORED" if nothing happened and the connection still works.
- "HANGS" or "NO STATUS", which are never correct.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from typing import NamedTuple

from tests.wire import frames as h2
from tests.wire import raw
from tests.wire.pairs import Wire

REFUSED = frozenset({"13", "RST 1", "RST 2", "HTTP 400", "GOAWAY 1"})
"""The outcomes with which a server may reject a malformed request."""


class Case(NamedTuple):
    """Client frames, with grpcio's observed outcome and the one that RFC 9113 and gRPC's spec require."""

    sent: bytes
    grpcio: str | Collection[str]
    others: str | Collection[str] | None = None
    """The outcomes allowed for kvwire, or None if they are the same as for grpcio."""
    stream: int = 1
    preface: bytes | None = None

    def expected(self, wire: Wire) -> frozenset[str]:
        """Return the outcomes that are correct for `wire`."""
        outcomes = self.grpcio if wire.name == "grpcio" or self.others is None else self.others
        return frozenset({outcomes}) if isinstance(outcomes, str) else frozenset(outcomes)


async def observe(peer: raw.Peer, stream: int, *, may_be_ignored: bool = False) -> str:
    """Return the outcome of a stream, or of the connection if the server closes it."""
    try:
        if may_be_ignored:
            await peer.settled()
            if not any(frame.stream == stream and frame.type != h2.WINDOW_UPDATE for frame in peer.inbox):
                return "IGNORED"
        outcome = name(await peer.answer(stream))
        await peer.settled()
        return outcome
    except TimeoutError:
        return "HANGS"
    except raw.Ended, OSError:
        return await close_outcome(peer)


async def close_outcome(peer: raw.Peer) -> str:
    """Wait for the connection to close and return that outcome."""
    try:
        last = await peer.end()
    except TimeoutError:
        return "HANGS"
    return "CLOSED" if last is None else f"GOAWAY {last.number}"


def name(answer: raw.Answer) -> str:
    """Return the outcome that a response represents."""
    if answer.http_status not in (0, 200):
        return f"HTTP {answer.http_status}"
    if answer.status is not None:
        return str(answer.status or "OK")
    return "NO STATUS" if answer.reset is None else f"RST {answer.reset}"


async def mismatches(wire: Wire, address: str, cases: Mapping[str, Case]) -> dict[str, str]:
    """Run all cases concurrently, each on its own connection. Return the unexpected outcomes by case name."""
    outcomes = await asyncio.gather(
        *(run_case(address, case, "IGNORED" in case.expected(wire)) for case in cases.values())
    )
    return {
        name: f"{outcome}, not {' or '.join(sorted(case.expected(wire)))}"
        for (name, case), outcome in zip(cases.items(), outcomes, strict=True)
        if outcome not in case.expected(wire)
    }


async def run_case(address: str, case: Case, may_be_ignored: bool) -> str:
    """Send the frames of a case and return the outcome."""
    async with raw.connect(address, preface=case.preface) as peer:
        try:
            await peer.send(case.sent)
        except OSError:
            pass  # The server has already closed the connection.
        return await observe(peer, case.stream, may_be_ignored=may_be_ignored)
