"""Tests of injected loss and delay of outgoing peer messages, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from kvapi.v1 import election_pb2, fault_pb2, message_pb2, replication_pb2
from kvnode.codec.messages import AppendRequest, HeartbeatRequest, Message
from kvnode.errors import Conflict
from kvnode.faults.links import KEEPALIVE_TIMEOUT, Links, OrderedDelays
from kvnode.faults.transport import FaultyTransport
from kvnode.peer.transport import PeerUnreachable
from tests.sim.loop import SimulatedLoop, run

OUT = fault_pb2.LINK_DIRECTION_OUT
IN = fault_pb2.LINK_DIRECTION_IN
BOTH = fault_pb2.LINK_DIRECTION_BOTH
Make = Callable[[FaultyTransport], Awaitable[Any]]


class RecordingTransport:
    """A fake transport whose peers respond immediately. It records each request with its arrival time."""

    def __init__(self, loop: SimulatedLoop) -> None:
        self._loop = loop
        self.received_calls: list[tuple[str, Any, float]] = []
        self.timeouts: list[float] = []
        self.error: Exception | None = None

    async def call(self, to: str, request: Any, timeout: float) -> Any:
        self.received_calls.append((to, request, self._loop.time()))
        self.timeouts.append(timeout)
        await asyncio.sleep(0)
        if self.error:
            raise self.error
        return f"{to} answers"

    def open_relay(self, to: str, is_control: bool, on_response: object, on_end: object) -> Any:
        """Fail, because test_faulty_relay.py covers relay streams."""
        raise NotImplementedError

    async def install_snapshot(self, to: str, requests: AsyncIterable[Any], timeout: float) -> Any:
        """Receive a snapshot at one chunk per second."""
        async for request in requests:
            await self.call(to, request, timeout)
            await asyncio.sleep(1)
        return f"{to} answers"

    def watch(self, to: str, on_response: Callable[[Any], None], on_end: object) -> Any:
        """Return the function through which the test sends the peer's responses."""
        return on_response

    async def close(self) -> None:
        """Do nothing, because there are no connections."""


async def chunks(count: int) -> AsyncIterator[Any]:
    for number in range(count):
        yield replication_pb2.InstallSnapshotRequest(offset=number)


def make_transport(
    loop: SimulatedLoop, *faults: fault_pb2.LinkFault
) -> tuple[FaultyTransport, RecordingTransport, Links]:
    """Return a faulty transport with `faults` active, the fake transport that it wraps, and its links."""
    links = Links(loop, loop.random("links"))
    peers = RecordingTransport(loop)
    links.set({str(number): fault for number, fault in enumerate(faults)})
    return FaultyTransport(peers, links), peers, links


def heartbeat(number: int = 0) -> HeartbeatRequest:
    return HeartbeatRequest(round=number)


CALLS: list[Any] = [
    pytest.param(lambda transport: transport.call("n2", heartbeat(), 2.0), id="stream"),
    pytest.param(lambda transport: transport.call("n2", election_pb2.RequestVoteRequest(), 2.0), id="unary"),
    pytest.param(lambda transport: transport.install_snapshot("n2", chunks(1), 2.0), id="snapshot"),
]


@pytest.mark.parametrize("make", CALLS)
def test_dropped_call_is_never_sent_and_times_out(make: Make) -> None:
    """Links to other peers are unaffected."""

    async def main(loop: SimulatedLoop) -> None:
        transport, peers, _ = make_transport(loop, fault_pb2.LinkFault(peer="n2", direction=OUT, loss=1))
        with pytest.raises(PeerUnreachable) as caught:
            await make(transport)
        assert loop.time() == 2.0
        assert (caught.value.refused, caught.value.lost, caught.value.repeated) == (False, False, False)
        assert peers.received_calls == []
        assert await transport.call("n3", heartbeat(), 2.0) == "n3 answers"
        assert loop.time() == 2.0

    run(main, 1)


@pytest.mark.parametrize("make", CALLS)
def test_inbound_fault_drops_the_response_after_the_peer_has_acted(make: Make) -> None:

    async def main(loop: SimulatedLoop) -> None:
        transport, peers, _ = make_transport(loop, fault_pb2.LinkFault(direction=IN, loss=1))
        with pytest.raises(PeerUnreachable):
            await make(transport)
        assert loop.time() == 2.0
        assert len(peers.received_calls) == 1

    run(main, 1)


@pytest.mark.parametrize("make", CALLS)
def test_fault_on_another_link_does_not_affect_the_call(make: Make) -> None:

    async def main(loop: SimulatedLoop) -> None:
        transport, peers, _ = make_transport(loop, fault_pb2.LinkFault(peer="n3", loss=1))
        assert await make(transport) == "n2 answers"
        assert peers.received_calls[0][2] == 0.0
        assert peers.timeouts == [2.0]

    run(main, 1)


def test_inbound_fault_also_drops_error_responses() -> None:

    async def main(loop: SimulatedLoop) -> None:
        transport, peers, links = make_transport(loop, fault_pb2.LinkFault(loss=1, direction=IN))
        peers.error = Conflict("told so")
        with pytest.raises(PeerUnreachable):
            await transport.call("n2", heartbeat(), 1.0)
        links.set({})
        with pytest.raises(Conflict):
            await transport.call("n2", heartbeat(), 1.0)

    run(main, 1)


def test_delayed_call_is_sent_with_its_remaining_timeout() -> None:
    """The delays of several faults add up, and a call never outlasts its timeout."""

    async def main(loop: SimulatedLoop) -> None:
        faults = [
            fault_pb2.LinkFault(delay_ms=300),
            fault_pb2.LinkFault(peer="n2", direction=OUT, delay_ms=200),
        ]
        transport, peers, _ = make_transport(loop, *faults)
        await transport.call("n2", heartbeat(), 2.0)
        assert peers.received_calls[0][2] == pytest.approx(0.5)
        assert peers.timeouts == [pytest.approx(1.5)]
        assert loop.time() == pytest.approx(0.8)
        with pytest.raises(PeerUnreachable):  # The timeout expires before the request is sent.
            await transport.call("n2", heartbeat(), 0.4)
        assert loop.time() == pytest.approx(1.2)
        with pytest.raises(PeerUnreachable):  # The timeout expires before the response arrives.
            await transport.call("n2", heartbeat(), 0.6)
        assert loop.time() == pytest.approx(1.8)
        assert len(peers.received_calls) == 2

    run(main, 1)


@pytest.mark.parametrize("kind", [HeartbeatRequest, AppendRequest])
def test_jitter_keeps_the_order_of_a_stream(kind: Any) -> None:
    """Heartbeats and appends stay ordered. Vote requests are unary calls and may be reordered."""

    async def main(loop: SimulatedLoop) -> None:
        transport, peers, _ = make_transport(
            loop, fault_pb2.LinkFault(direction=OUT, delay_ms=10, jitter_ms=50)
        )
        tasks = []
        sent = []
        for number in range(200):
            vote = election_pb2.RequestVoteRequest(message=message_pb2.Message(id=number))
            for request in (kind(message=Message(id=number)), vote):
                sent.append(request)
                tasks.append(loop.create_task(transport.call("n2", request, 5.0)))
            await asyncio.sleep(0.001)
        await asyncio.gather(*tasks)
        ids = [request.message.id for _, request, _ in peers.received_calls if isinstance(request, kind)]
        votes = [
            request.message.id for _, request, _ in peers.received_calls if not isinstance(request, kind)
        ]
        assert ids == list(range(200))
        assert sorted(votes) == ids
        assert votes != ids

    run(main, 1)


def test_abandoned_delay_slot_does_not_let_later_ones_overtake() -> None:

    async def main(loop: SimulatedLoop) -> None:
        delays = OrderedDelays(loop)
        first, middle, last = (delays.enter("lane") for _ in range(3))
        assert delays.is_free("another")
        middle.leave()
        waiting = loop.create_task(last.wait())
        await asyncio.sleep(1)
        assert not waiting.done()
        first.leave()
        await waiting
        assert not delays.is_free("lane")
        last.leave()
        await asyncio.sleep(0)
        assert delays.is_free("lane")

    run(main, 1)


def test_delayed_messages_are_released_in_order_when_the_fault_ends() -> None:

    async def main(loop: SimulatedLoop) -> None:
        transport, peers, links = make_transport(
            loop, fault_pb2.LinkFault(peer="n2", delay_ms=60_000, jitter_ms=60_000)
        )
        tasks = [loop.create_task(transport.call("n2", heartbeat(number), 300.0)) for number in range(5)]
        await asyncio.sleep(1)
        assert peers.received_calls == []
        tasks.append(
            loop.create_task(transport.call("n2", heartbeat(5), 300.0))
        )  # This call starts before the delayed calls wake up.
        links.set({})
        await asyncio.gather(*tasks)
        assert [request.round for _, request, _ in peers.received_calls] == [0, 1, 2, 3, 4, 5]
        assert loop.time() == 1.0

    run(main, 1)


def test_loss_of_a_fifth_drops_about_a_fifth_of_the_messages() -> None:

    async def main(loop: SimulatedLoop) -> None:
        transport, peers, _ = make_transport(loop, fault_pb2.LinkFault(loss=0.2, direction=OUT))
        calls = [transport.call("n2", heartbeat(), 1.0) for _ in range(1000)]
        results = await asyncio.gather(*calls, return_exceptions=True)
        assert 720 < len(peers.received_calls) < 880
        assert sum(isinstance(result, PeerUnreachable) for result in results) == 1000 - len(
            peers.received_calls
        )

    run(main, 1)


def test_dropped_snapshot_fails_before_its_long_timeout() -> None:
    """A real transport also detects a dead connection long before the snapshot's ten-minute timeout."""

    async def main(loop: SimulatedLoop) -> None:
        transport, _, _ = make_transport(loop, fault_pb2.LinkFault(loss=1))
        with pytest.raises(PeerUnreachable):
            await transport.install_snapshot("n2", chunks(1), 600.0)
        assert loop.time() == KEEPALIVE_TIMEOUT

    run(main, 1)


def test_partition_during_snapshot_drops_the_remaining_chunks() -> None:

    async def main(loop: SimulatedLoop) -> None:
        transport, peers, links = make_transport(loop)
        task = loop.create_task(transport.install_snapshot("n2", chunks(10), 600.0))
        await asyncio.sleep(3.5)
        links.set({"1": fault_pb2.LinkFault(peer="n2", loss=1, direction=OUT)})
        with pytest.raises(PeerUnreachable):
            await task
        assert [request.offset for _, request, _ in peers.received_calls] == [0, 1, 2, 3]

    run(main, 1)


@pytest.mark.parametrize("direction", [IN, OUT])
def test_watch_stays_silent_after_a_partition(direction: Any) -> None:
    """A response after healing would leave a gap in the stream. A new stream works."""

    async def main(loop: SimulatedLoop) -> None:
        transport, _, links = make_transport(loop)
        received: list[Any] = []
        respond: Any = transport.watch("n2", received.append, lambda error: None)
        respond("before")
        links.set({"1": fault_pb2.LinkFault(peer="n2", loss=1, direction=direction)})
        respond("during")
        links.set({})
        respond("after")
        respond = transport.watch("n2", received.append, lambda error: None)
        respond("new")
        assert received == ["before", "new"]

    run(main, 1)
