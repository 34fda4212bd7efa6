"""Tests the relayed calls that are in flight when their caller is removed from the cluster (invariant 58)."""

from __future__ import annotations

import asyncio

from kvnode.codec.messages import RelayCall, RelayRequest, RelayResponse
from kvnode.peer.relay_server import RelayedCall, RelaySession
from kvnode.protocol.placement.cluster_map import successor
from tests.unit.peer.test_header import MAP, make_headers, message_from_b


async def test_removed_node_gets_the_response_to_its_write_but_not_to_its_read() -> None:
    """The write has taken effect, and its response discloses nothing."""
    headers = make_headers()
    started: list[RelayedCall] = []
    sent: asyncio.Queue[RelayResponse] = asyncio.Queue()
    handlers = dict.fromkeys(("Get", "Put"), lambda call, _: started.append(call))
    session = RelaySession(
        handlers, headers, asyncio.get_running_loop(), "b:1", sent.put_nowait, lambda _: None
    )
    calls = [RelayCall(id=1, method="Get"), RelayCall(id=2, method="Put")]
    session.on_request(message_from_b(RelayRequest(calls=calls)))
    get, put = started
    get.is_read = True

    without_b = successor(MAP)
    del without_b.members[1]
    headers.apply_cluster_map(without_b)
    get.respond(b"secret")
    put.respond(b"stored")

    read, written = (await sent.get()).results
    assert read.response is None
    assert read.error is not None
    assert read.error.reason == "UNAVAILABLE"
    assert written.response == b"stored"


async def test_message_from_a_removed_node_starts_nothing_and_ends_the_stream_with_ok() -> None:
    """An error would leave the outcome of the running write, and of the new one, unknown to the caller."""
    headers = make_headers()
    started: list[RelayedCall] = []
    sent: list[RelayResponse] = []
    ended: asyncio.Queue[object] = asyncio.Queue()
    handlers = {"Put": lambda call, _: started.append(call)}
    session = RelaySession(
        handlers, headers, asyncio.get_running_loop(), "b:1", sent.append, ended.put_nowait
    )
    session.on_request(message_from_b(RelayRequest(calls=[RelayCall(id=1, method="Put")])))

    without_b = successor(MAP)
    del without_b.members[1]
    headers.apply_cluster_map(without_b)
    session.on_request(message_from_b(RelayRequest(calls=[RelayCall(id=2, method="Put")])))
    (running,) = started
    running.respond(b"stored")

    assert await ended.get() is None
    assert [(result.id, result.response) for response in sent for result in response.results] == [
        (1, b"stored")
    ]
