"""Tests of injected loss and delay of incoming peer messages, in virtual time."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator
from typing import Any

import pytest

from kvapi.v1 import election_pb2, fault_pb2, replication_pb2
from kvnode.codec.messages import AppendRequest, HeartbeatRequest, Message
from kvnode.errors import Unavailable
from kvnode.faults.endpoint import FaultyEndpoint
from kvnode.faults.links import KEEPALIVE_TIMEOUT, Links
from tests.sim.loop import SWEEP_TASKS, SimulatedLoop, run

OUT = fault_pb2.LINK_DIRECTION_OUT
IN = fault_pb2.LINK_DIRECTION_IN


class RecordingHandler:
    """A fake peer handler that records the requests that reach it."""

    def __init__(self) -> None:
        self.handled: list[Any] = []

    async def handle(self, request: Any) -> Any:
        self.handled.append(request)
        return "answer"

    async def install_snapshot(self, requests: AsyncIterator[Any]) -> Any:
        async for request in requests:
            self.handled.append(request)
        return "answer"

    def open_relay(self, peer: str, send: object, end: object, is_congested: object = None) -> Any:
        """Fail, because test_faulty_relay.py covers relay streams."""
        raise NotImplementedError


def make_endpoint(
    loop: SimulatedLoop, *faults: fault_pb2.LinkFault
) -> tuple[FaultyEndpoint, RecordingHandler, Links]:
    """Return a faulty endpoint with `faults` active, the handler that it wraps, and its links."""
    links = Links(loop, loop.random("links"))
    handler = RecordingHandler()
    links.set({str(number): fault for number, fault in enumerate(faults)})
    return FaultyEndpoint(handler, links), handler, links


def sent_by(sender: str, request: Any, number: int = 0) -> Any:
    """Set the sender and message id in the request's header and return the request."""
    if request.message is None:
        request.message = Message()
    request.message.from_node = sender
    request.message.id = number
    return request


def test_dropped_request_hangs_until_the_fault_ends() -> None:
    """The request then fails, which unblocks its stream. Requests from other peers are unaffected."""

    async def main(loop: SimulatedLoop) -> None:
        endpoint, handler, links = make_endpoint(loop, fault_pb2.LinkFault(peer="n2", direction=IN, loss=1))
        lost = loop.create_task(endpoint.handle(sent_by("n2", AppendRequest())))
        assert await endpoint.handle(sent_by("n3", AppendRequest())) == "answer"
        await asyncio.sleep(5)
        assert not lost.done()
        links.set({})
        with pytest.raises(Unavailable, match="n2"):
            await lost
        assert [request.message.from_node for request in handler.handled] == ["n3"]
        assert await endpoint.handle(sent_by("n2", AppendRequest())) == "answer"

    run(main, 1)


def test_dropped_heartbeat_gets_no_error_when_the_fault_ends() -> None:
    """An error or a stream reset would show the sender that this node is alive."""

    async def main(loop: SimulatedLoop) -> None:
        endpoint, _, links = make_endpoint(loop, fault_pb2.LinkFault(direction=IN, loss=1))
        lost = loop.create_task(endpoint.handle(sent_by("n2", HeartbeatRequest())))
        await asyncio.sleep(1)
        links.set({})
        await asyncio.sleep(KEEPALIVE_TIMEOUT - 2)
        assert not lost.done()
        lost.cancel()

    run(main, 1)


def test_abandoned_dropped_request_logs_no_unretrieved_exception() -> None:

    async def main(loop: SimulatedLoop) -> None:
        endpoint, _, _ = make_endpoint(loop, fault_pb2.LinkFault(loss=1))
        task = loop.create_task(endpoint.handle(sent_by("n2", AppendRequest())))
        await asyncio.sleep(KEEPALIVE_TIMEOUT + 1)
        assert task.done()
        del task
        for _ in range(SWEEP_TASKS + 1):  # The loop releases finished tasks only periodically.
            await loop.create_task(asyncio.sleep(0))
        gc.collect()

    run(main, 1)  # `run` fails if a task's exception was never retrieved.


def test_outbound_fault_does_not_affect_incoming_requests() -> None:

    async def main(loop: SimulatedLoop) -> None:
        endpoint, _, _ = make_endpoint(loop, fault_pb2.LinkFault(direction=OUT, loss=1))
        assert await endpoint.handle(sent_by("n2", AppendRequest())) == "answer"

    run(main, 1)


def test_delayed_requests_of_one_stream_keep_their_order() -> None:
    """A request that arrives after the fault has ended does not overtake the delayed ones."""

    async def main(loop: SimulatedLoop) -> None:
        endpoint, handler, links = make_endpoint(
            loop, fault_pb2.LinkFault(direction=IN, delay_ms=5, jitter_ms=100)
        )
        tasks = []
        for number in range(100):
            for request in (AppendRequest(), election_pb2.RequestVoteRequest()):
                tasks.append(loop.create_task(endpoint.handle(sent_by("n2", request, number))))
            await asyncio.sleep(0.001)
        links.set({})
        tasks.append(loop.create_task(endpoint.handle(sent_by("n2", AppendRequest(), 100))))
        await asyncio.gather(*tasks)
        appends = [request.message.id for request in handler.handled if isinstance(request, AppendRequest)]
        votes = [request.message.id for request in handler.handled if not isinstance(request, AppendRequest)]
        assert appends == list(range(101))
        assert votes != sorted(votes)

    run(main, 1)


def test_partition_during_snapshot_drops_the_remaining_chunks() -> None:

    async def main(loop: SimulatedLoop) -> None:
        endpoint, handler, links = make_endpoint(loop, fault_pb2.LinkFault(direction=IN, delay_ms=300))

        async def chunks() -> AsyncIterator[Any]:
            for number in range(10):
                yield sent_by("n2", replication_pb2.InstallSnapshotRequest(), number)
                await asyncio.sleep(1)

        task = loop.create_task(endpoint.install_snapshot(chunks()))
        await asyncio.sleep(3)
        links.set({"cut": fault_pb2.LinkFault(peer="n2", loss=1)})
        with pytest.raises(Unavailable):
            await task
        assert [request.message.id for request in handler.handled] == [0, 1, 2]

    run(main, 1)
