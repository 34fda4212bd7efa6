"""Tests of the limits and errors of `Forwarder`, on a real relay and in virtual time."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

import pytest

from kvnode import limits
from kvnode.errors import DeadlineExpired, NoLeader, NotLeader, OutcomeUnknown, Overloaded
from kvnode.peer.transport import PeerUnreachable
from kvnode.routing.forwarder import ForwardedRequest, Forwarder
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.request_context import HOPS_MAX, LongWait, RequestContext
from tests.support.relay_pair import NAMES, RelayPair, settle
from tests.support.virtual_time import in_virtual_time

WINDOW = limits.FORWARDS_PER_PEER_MAX


class Harness(RelayPair):
    """The forwarder of node "a"."""

    def __init__(self) -> None:
        super().__init__()
        shard_map = ShardMap(1, {name: f"{name}:1" for name in NAMES}, (NAMES,))
        self.forwarder = Forwarder("a", shard_map, self.relay, self.deadlines, self.loop.time)

    def forward(
        self,
        request: bytes,
        to: str = "b",
        timeout: float = 60.0,
        is_write: bool = True,
        is_parked: bool = False,
        **context: Any,
    ) -> ForwardedRequest:
        """Forward a request. `context` has the arguments of its `RequestContext`."""
        return self.forwarder.forward(
            to,
            "Put",
            request,
            RequestContext(self.loop.time() + timeout, **context),
            partial(self.outcomes.__setitem__, request),
            is_write=is_write,
            is_parked=is_parked,
        )

    async def fill_window(self) -> list[ForwardedRequest]:
        """Forward as many requests to "b" as may be in flight, and clear its list of started calls."""
        requests = [self.forward(b"%d" % number) for number in range(WINDOW)]
        await settle()
        assert len(self.peer.started) == WINDOW
        self.peer.started.clear()
        return requests


@in_virtual_time
async def test_request_is_forwarded_with_one_more_hop_up_to_the_limit() -> None:
    harness = Harness()
    harness.forward(b"1", hops=HOPS_MAX - 1)
    with pytest.raises(NotLeader) as caught:
        harness.forward(b"2", hops=HOPS_MAX)
    with pytest.raises(DeadlineExpired):
        harness.forward(b"3", timeout=0.0)
    await settle()
    assert (harness.peer.started, harness.peer.calls[b"1"].hops) == ([b"1"], HOPS_MAX)
    assert (caught.value.metadata["leader"], harness.forwarder.in_flight) == ("b:1", 1)


@pytest.mark.parametrize(
    ("is_write", "is_sent", "error"),
    [(True, True, OutcomeUnknown), (True, False, NoLeader), (False, True, NoLeader)],
)
@in_virtual_time
async def test_only_a_write_that_was_sent_has_an_unknown_outcome(
    is_write: bool, is_sent: bool, error: type
) -> None:
    harness = Harness()
    harness.transport.opens_paused = not is_sent
    harness.forward(b"1", is_write=is_write)
    await settle()
    harness.streams[0].end(PeerUnreachable("connection reset"))
    await settle()
    assert type(harness.outcomes[b"1"]) is error


@in_virtual_time
async def test_requests_beyond_the_window_of_a_peer_wait_in_order() -> None:
    harness = Harness()
    in_flight = await harness.fill_window()
    for request in (b"first", b"second", b"third"):
        harness.forward(request)
    harness.forward(b"elsewhere", "c")
    await settle()
    assert (harness.peer.started, harness.transport.peers["c"].started) == ([], [b"elsewhere"])
    harness.peer.calls[b"0"].respond(b"done")
    await settle()
    assert (harness.outcomes, harness.peer.started) == ({b"0": b"done"}, [b"first"])
    in_flight[1].cancel()
    await settle()
    assert (harness.peer.cancelled, harness.peer.started) == ([b"1"], [b"first", b"second"])


@in_virtual_time
async def test_request_that_ends_in_the_queue_is_never_sent() -> None:
    """The error of an expired one is therefore definite."""
    harness = Harness()
    await harness.fill_window()
    harness.forward(b"expired", timeout=1.0)
    harness.forward(b"cancelled").cancel()
    harness.forward(b"patient")
    await asyncio.sleep(1.01)
    assert {request: type(error) for request, error in harness.outcomes.items()} == {
        b"expired": DeadlineExpired
    }
    assert harness.peer.started == []
    harness.peer.calls[b"0"].respond(b"")
    await settle()
    assert harness.peer.started == [b"patient"]


@in_virtual_time
async def test_write_that_expires_after_it_has_left_the_queue_has_an_unknown_outcome() -> None:
    harness = Harness()
    in_flight = await harness.fill_window()
    harness.forward(b"queued", timeout=1.0)
    in_flight[0].cancel()
    await asyncio.sleep(1.01)
    assert type(harness.outcomes[b"queued"]) is OutcomeUnknown


@in_virtual_time
async def test_renewals_parked_reads_and_the_first_requests_of_a_user_bypass_the_queue() -> None:
    """Invariant 21."""
    harness = Harness()
    await harness.fill_window()
    own = [b"ann%d" % number for number in range(limits.FORWARDS_UNQUEUED_PER_USER + 1)]
    for request in own:
        harness.forward(request, user="ann")
    harness.forward(b"bob", user="bob")
    harness.forward(b"renewal", is_renewal=True)
    harness.forward(b"parked", is_parked=True)
    await settle()
    assert harness.peer.started == [*own[:-1], b"bob", b"renewal", b"parked"]
    assert harness.forwarder.in_flight == WINDOW + len(own) + 1
    harness.peer.calls[b"bob"].respond(b"")
    await settle()
    assert own[-1] not in harness.peer.started, "a request outside the window has freed a place in it"


@in_virtual_time
async def test_requests_beyond_the_limit_of_the_node_are_rejected() -> None:
    harness = Harness()
    for number in range(limits.FORWARDS_IN_FLIGHT_MAX):
        harness.forward(b"%d" % number)
    with pytest.raises(Overloaded):
        harness.forward(b"one more", "c")
    harness.forward(b"renewal", is_renewal=True)
    assert harness.forwarder.in_flight == limits.FORWARDS_IN_FLIGHT_MAX


@pytest.mark.interpreted
@pytest.mark.parametrize("ending", ["response", "cancellation", "deadline", "broken stream"])
@in_virtual_time
async def test_ended_requests_release_everything(ending: str) -> None:
    class CountedWait(LongWait):
        parked = 0

        def park(self) -> None:
            self.parked += 1

        def unpark(self) -> None:
            self.parked -= 1

    harness = Harness()
    wait = CountedWait()
    requests = await harness.fill_window()
    requests += [harness.forward(b"ann%d" % number, user="ann") for number in range(WINDOW + 3)]
    requests.append(harness.forward(b"renewal", is_renewal=True))
    requests.append(harness.forward(b"parked", is_parked=True, long_wait=wait))
    assert wait.parked == 1
    for _ in range(3):
        await settle()
        if ending == "response":
            for call in harness.peer.calls.values():
                call.respond(b"")
        elif ending == "cancellation":
            for request in requests:
                request.cancel()
        elif ending == "deadline":
            await asyncio.sleep(61)
        else:
            harness.streams[-1].end(PeerUnreachable("connection reset"))
    await settle()
    assert len(harness.outcomes) == (0 if ending == "cancellation" else len(requests))
    assert (harness.forwarder.in_flight, len(harness.deadlines), wait.parked) == (0, 0, 0)
    harness.peer.started.clear()
    await harness.fill_window()
    harness.forward(b"queued")
    await settle()
    assert harness.peer.started == []
