"""Tests the simulated relay streams, and the check that an idle node keeps nothing for requests."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable

import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient
from kvnode.codec.messages import RelayCall, RelayRequest, RelayResponse, RelayResult
from kvnode.errors import KvnodeError
from kvnode.peer.transport import OnRelayResponse, PeerUnreachable
from tests.sim import relay_streams
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.limit_invariants import request_state
from tests.sim.loop import SimulatedLoop, run
from tests.sim.network import LinkQuality, Network
from tests.sim.relay_streams import KEEPALIVE_S


class Echo:
    """The server's side of a stream, which answers each call at once."""

    def __init__(self, pair: Pair, send: OnRelayResponse, end: Callable[[KvnodeError | None], None]) -> None:
        self._pair = pair
        self._send = send
        self._end = end

    def on_request(self, request: RelayRequest) -> None:
        self._pair.served += [call.id for call in request.calls]
        self._send(RelayResponse(results=[RelayResult(id=call.id, response=b"") for call in request.calls]))

    def drain(self) -> None:
        self._end(None)

    def close(self) -> None:
        self._pair.is_server_closed = True


class Pair:
    """A stream from n1 to n2, and what each side has seen of it."""

    def __init__(self, loop: SimulatedLoop, quality: LinkQuality | None = None) -> None:
        self.network = Network(loop, loop.random("network"), quality=quality)
        self.served: list[int] = []
        self.answered: list[int] = []
        self.ends: list[Exception | None] = []
        self.is_server_closed = False
        self.start_server()
        self.stream = self.network.endpoint("n1").open_relay("n2", False, self._on_response, self.ends.append)

    def start_server(self) -> None:
        self.network.register("n2", asyncio.sleep, open_relay=lambda _, send, end: Echo(self, send, end))

    def _on_response(self, response: RelayResponse) -> None:
        self.answered += [result.id for result in response.results]

    def call(self, number: int, method: str = "Prepare", hops: int = 0) -> None:
        call = RelayCall(id=number, method=method, hops=hops, timeout_us=1_000_000)
        self.stream.send(RelayRequest(calls=[call]))


def test_messages_of_a_stream_stay_in_order_and_precede_its_end() -> None:
    async def main(loop: SimulatedLoop) -> None:
        pair = Pair(loop, LinkQuality(spike_probability=0.3))
        for number in range(50):
            pair.call(number)
        while len(pair.served) < 50:
            await asyncio.sleep(0.0001)
        pair.network.unregister("n2")
        while not pair.ends:
            await asyncio.sleep(0.0001)
        assert pair.served == pair.answered == list(range(50))
        assert pair.ends == [None]

    run(main, 1, fuzz=True)


def test_stream_does_not_end_with_ok_after_a_lost_response(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay_streams, "GAP_PROBABILITY", 1.0)

    async def main(loop: SimulatedLoop) -> None:
        pair = Pair(loop)
        pair.network.cut("n2", "n1")
        pair.call(1)
        await asyncio.sleep(0.1)
        pair.network.heal()
        pair.call(2)
        await asyncio.sleep(0.1)
        pair.network.unregister("n2")
        await asyncio.sleep(0.1)
        assert (pair.served, pair.answered) == ([1, 2], [2])
        assert [type(end) for end in pair.ends] == [PeerUnreachable]

    run(main, 1)


def test_broken_stream_delivers_nothing_more_and_ends_on_both_sides(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay_streams, "GAP_PROBABILITY", 0.0)

    async def main(loop: SimulatedLoop) -> None:
        pair = Pair(loop)
        pair.call(1)
        await asyncio.sleep(0.1)
        pair.network.cut("n1", "n2")
        pair.call(2)
        pair.network.heal()
        pair.call(3)
        await asyncio.sleep(relay_streams.BROKEN_NOTICED_S_MAX + 0.1)
        assert pair.served == [1]
        assert [type(end) for end in pair.ends] == [PeerUnreachable]
        assert pair.is_server_closed

    run(main, 1)


def test_only_calls_that_are_not_forwarded_requests_are_duplicated() -> None:
    async def main(loop: SimulatedLoop) -> None:
        pair = Pair(loop, LinkQuality(duplicate_probability=1.0))
        pair.call(1, "Prepare")
        pair.call(2, "ReadIndex")
        pair.call(3, "Put", hops=1)
        await asyncio.sleep(1.0)
        assert Counter(pair.served) == {1: 2, 2: 2, 3: 1}

    run(main, 1)


@pytest.mark.parametrize("reset_probability", [0.0, 1.0])
def test_stream_ends_with_the_process_that_serves_it(reset_probability: float) -> None:
    async def main(loop: SimulatedLoop) -> None:
        pair = Pair(loop, LinkQuality(reset_probability=reset_probability))
        pair.call(1)
        await asyncio.sleep(0.1)
        pair.network.crash("n2")
        pair.start_server()
        pair.call(2)
        await asyncio.sleep(0.1)
        assert pair.served == [1]
        [end] = pair.ends
        assert isinstance(end, PeerUnreachable)
        assert not end.refused

    run(main, 1)


def test_server_closes_the_stream_of_a_caller_that_has_crashed() -> None:
    async def main(loop: SimulatedLoop) -> None:
        pair = Pair(loop)
        pair.call(1)
        await asyncio.sleep(0.1)
        pair.network.crash("n1")
        await asyncio.sleep(KEEPALIVE_S + 0.1)
        assert pair.is_server_closed
        assert not pair.network.relays

    run(main, 1)


def test_each_call_reaches_the_crash_points_of_its_method() -> None:
    async def main(loop: SimulatedLoop) -> None:
        pair = Pair(loop)
        reached: list[tuple[str, str]] = []
        pair.network.on_crash_point = lambda node, point: bool(reached.append((node, point)))
        pair.call(1, "Put", hops=1)
        await asyncio.sleep(0.1)
        assert reached == [
            ("n1", "forwarded Put leaves"),
            ("n2", "forwarded Put has arrived"),
            ("n2", "forwarded Put is about to be answered"),
            ("n1", "forwarded Put was answered"),
        ]

    run(main, 1)


@on_simulated_cluster()
async def test_state_of_a_request_is_reported_until_it_ends(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    def kept() -> set[str]:
        return {what for what, count in request_state(cluster.node("n2")).items() if count}

    await cluster.stub("n2").Put(kv_pb2.PutRequest(key=b"k"))
    group = cluster.nodes["n1"].group
    assert group is not None
    group.pause()
    put = cluster.stub("n2").Put(kv_pb2.PutRequest(key=b"k"))
    await asyncio.sleep(0.1)
    assert kept() == {
        "admitted requests",
        "items with a deadline",
        "relayed calls without a result",
        "flows with requests",
    }
    group.resume()
    await put
    assert cluster.checker.bounds.undrained() == ""
