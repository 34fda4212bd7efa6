"""Tests that the results for a peer that reads slowly do not fill the memory (invariant 15)."""

from __future__ import annotations

import asyncio

from kvnode.codec.messages import RelayCall, RelayRequest, RelayResponse
from kvnode.peer.relay_server import RelayedCall, RelaySession
from tests.unit.peer.test_header import make_headers, message_from_b


async def test_congested_stream_rejects_large_reads_but_not_small_reads_or_writes() -> None:
    started: list[RelayedCall] = []
    sent: asyncio.Queue[RelayResponse] = asyncio.Queue()
    session = RelaySession(
        {"Any": lambda call, _: started.append(call)},
        make_headers(),
        asyncio.get_running_loop(),
        "b:1",
        sent.put_nowait,
        lambda _: None,
        is_congested=lambda _: True,
    )
    session.on_request(message_from_b(RelayRequest(calls=[RelayCall(id=n, method="Any") for n in (1, 2, 3)])))
    for call, is_read, size_bytes in zip(started, (True, True, False), (100_000, 100, 100_000), strict=True):
        call.is_read = is_read
        call.respond(bytes(size_bytes))
    reasons = [result.error and result.error.reason for result in (await sent.get()).results]
    assert reasons == ["OVERLOADED", None, None]
