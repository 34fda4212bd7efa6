"""Tests of injected loss and delay on both sides of a relay stream, in virtual time."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

from kvapi.v1.fault_pb2 import LinkFault
from kvnode.faults.endpoint import FaultyEndpoint
from kvnode.faults.links import IN, OUT, Links
from kvnode.faults.transport import FaultyTransport
from tests.support.relay_pair import RelayPair, settle
from tests.support.virtual_time import in_virtual_time

on_either_side = pytest.mark.parametrize("side", ["caller", "peer"])


async def open_pair(side: str = "caller") -> tuple[RelayPair, Links]:
    """Return a pair with the running call b"open", and the links of the side that injects faults."""
    links = Links(asyncio.get_running_loop(), random.Random(0))
    if side == "caller":
        pair = RelayPair(lambda transport: FaultyTransport(transport, links))
    else:
        pair = RelayPair()
        peers: Any = pair.transport.peers
        peers["b"] = FaultyEndpoint(peers["b"], links)
    await pair.start(b"open")
    return pair, links


def towards_the_peer(side: str, **fields: Any) -> dict[str, LinkFault]:
    """Return a fault of the requests from "a" to "b", as the given side injects it."""
    link: Any = {"peer": "b", "direction": OUT} if side == "caller" else {"peer": "a", "direction": IN}
    return {"1": LinkFault(**link, **fields)}


@on_either_side
@in_virtual_time
async def test_dropped_call_never_starts_and_times_out_as_on_a_silent_network(side: str) -> None:
    """Responses still arrive, and the stream works again after the fault."""
    pair, links = await open_pair(side)
    links.set(towards_the_peer(side, loss=1))
    pair.call(b"dropped", timeout=2.0)
    pair.peer.calls[b"open"].respond(b"done")
    await asyncio.sleep(1.99)
    assert pair.outcomes == {b"open": b"done"}
    await asyncio.sleep(0.02)
    links.set({})
    await pair.start(b"healed")
    assert (pair.is_refused(b"dropped"), pair.peer.started) == (False, [b"open", b"healed"])


@on_either_side
@in_virtual_time
async def test_delayed_call_starts_after_the_delay_or_when_the_fault_ends(side: str) -> None:
    pair, links = await open_pair(side)
    links.set(towards_the_peer(side, delay_ms=1_000))
    pair.call(b"1")
    await asyncio.sleep(0.99)
    pair.call(b"2")
    assert pair.peer.started == [b"open"]
    await asyncio.sleep(0.02)
    assert pair.peer.started == [b"open", b"1"]
    links.set({})
    await settle()
    assert pair.peer.started == [b"open", b"1", b"2"]


@on_either_side
@in_virtual_time
async def test_delayed_call_does_not_start_after_a_drain_has_refused_it(side: str) -> None:
    pair, links = await open_pair(side)
    pair.peer.calls[b"open"].respond(b"done")
    links.set(towards_the_peer(side, delay_ms=1_000))
    await pair.start(b"delayed")
    pair.streams[0].receiver.drain()
    await asyncio.sleep(2)
    assert (pair.is_refused(b"delayed"), pair.peer.started) == (True, [b"open"])


@on_either_side
@in_virtual_time
async def test_fault_of_another_link_has_no_effect(side: str) -> None:
    pair, links = await open_pair(side)
    links.set({"1": LinkFault(peer="c", loss=1)})
    await pair.start(b"1")
    pair.peer.calls[b"1"].respond(b"done")
    await settle()
    assert pair.outcomes == {b"1": b"done"}


@on_either_side
@in_virtual_time
async def test_closed_stream_cancels_its_calls(side: str) -> None:
    pair, _ = await open_pair(side)
    pair.streams[0].end(ConnectionResetError())
    await settle()
    assert (pair.is_refused(b"open"), pair.peer.cancelled) == (False, [b"open"])


@in_virtual_time
async def test_inbound_fault_delays_the_response() -> None:
    pair, links = await open_pair()
    links.set({"1": LinkFault(direction=IN, delay_ms=1_000)})
    pair.peer.calls[b"open"].respond(b"done")
    await asyncio.sleep(0.99)
    assert not pair.outcomes
    await asyncio.sleep(0.02)
    assert pair.outcomes == {b"open": b"done"}


@pytest.mark.parametrize("fault", [{"loss": 1}, {"delay_ms": 1_000}], ids=["lost", "delayed"])
@in_virtual_time
async def test_call_whose_response_is_missing_is_not_refused_by_a_drain(fault: dict[str, Any]) -> None:
    """The peer has acted, so a definite error would be false."""
    pair, links = await open_pair()
    links.set({"1": LinkFault(direction=IN, **fault)})
    pair.peer.calls[b"open"].respond(b"done")
    pair.streams[0].receiver.drain()
    await asyncio.sleep(2)
    assert not pair.is_refused(b"open")
