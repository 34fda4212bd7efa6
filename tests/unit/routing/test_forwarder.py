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


class Harness(RelayPair):
    """The forwarder of node "a"."""

    def __init__(self) -> None:
        super().__init__()
        shard_map = ShardMap(1, {name: f"{name}:1" for name in NAMES}, (NAMES,))
        self.forwarder = Forwarder("a", shard_map, self.relay, self.loop.time)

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
async def test_peer_learns_the_flow_of_a_request() -> None:
    harness = Harness()
    harness.forward(b"1", flow="ann")
    harness.forward(b"2")
    await settle()
    assert [call.flow for call in harness.peer.calls.values()] == ["ann", "a"]


@in_virtual_time
async def test_large_response_arrives_in_parts_and_delays_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "RELAY_PART_SIZE_BYTES", 10)
    harness = Harness()
    responses = {b"large": bytes(range(95)), b"medium": bytes(range(30)), b"small": b"s"}
    for request in responses:
        harness.forward(request)
    await settle()
    for request, response in responses.items():
        harness.peer.calls[request].respond(response)
    await asyncio.sleep(1)
    assert list(harness.outcomes.items()) == list(reversed(responses.items()))


@pytest.mark.interpreted
@pytest.mark.parametrize("is_write", [False, True])
@in_virtual_time
async def test_large_response_without_room_fails_only_a_read(
    monkeypatch: pytest.MonkeyPatch, is_write: bool
) -> None:
    """A write has taken effect, so it cannot be repeated when there is room."""

    class NoRoom(LongWait):
        def grow_response(self, size_bytes: int) -> bool:
            return False

    monkeypatch.setattr(limits, "RELAY_PART_SIZE_BYTES", 10)
    harness = Harness()
    harness.forward(b"1", is_write=is_write, long_wait=NoRoom())
    await settle()
    harness.peer.calls[b"1"].respond(bytes(1_000))
    await asyncio.sleep(1)
    assert type(harness.outcomes[b"1"]) is (bytes if is_write else Overloaded)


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
    requests = [harness.forward(b"ann%d" % number, flow="ann") for number in range(3)]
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
