"""Asking an address who is there: each way not to get an answer has its own words."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator

import pytest

from kvapi.v1 import cluster_pb2
from kvnode import __version__
from kvnode.api.bootstrap_server import BootstrapServer
from kvnode.api.listener import Listener
from kvnode.config.settings import Security
from kvnode.doctor import probe
from kvnode.doctor.probe import ProbeFailure, ProbeResult, ask
from kvnode.security.audit import Audit
from kvnode.security.authenticator import Authenticator
from tests.support.doctor_subjects import MEMBERS, FakeNode, node_shards, serving


@pytest.fixture(autouse=True)
def long_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a node that a busy machine delays from being reported as silent."""
    monkeypatch.setattr(probe, "PROBE_TIMEOUT", 60.0)


@pytest.fixture
def listening() -> Iterator[socket.socket]:
    """Something that accepts connections and never says a word."""
    with socket.create_server(("127.0.0.1", 0)) as sock:
        yield sock


@pytest.mark.parametrize("transport", ["kvwire", "grpcio"])
@pytest.mark.parametrize("served", ["kvwire", "grpcio"])
async def test_node_that_answers_tells_who_it_is_and_what_time_it_has(transport: str, served: str) -> None:
    """Over every pair of transports; the clock's distance is right but for half the round trip."""
    async with serving(FakeNode(ahead=3.0), served) as address:
        answer = await ask(address, transport)
    assert isinstance(answer, ProbeResult), answer
    told = (answer.cluster_id, answer.name, answer.version, answer.members, answer.shards, answer.uptime)
    assert told == ("orders", "n2", __version__, MEMBERS, 8, 90.0)
    assert answer.round_trip > 0
    assert abs(answer.clock_ahead - 3.0) <= answer.round_trip / 2 + 0.001


async def test_members_are_those_that_the_cluster_counts_on() -> None:
    """By the names of their configurations: the latest data directory of each, also one that is invited; neither who leaves
    nor who only waits to be taken in."""
    node = FakeNode(name="n2~2")
    node.nodes = [
        node_shards("n1", "10.0.0.1:7401"),
        node_shards("n2~2", "10.0.0.2:7402"),
        node_shards("n3", "10.0.0.3:7401", plan=cluster_pb2.MEMBER_PLAN_REMOVE),
        node_shards("n4", "10.0.0.4:7401", uid="", waits_for="it was added but has not joined yet"),
        node_shards("n5", "10.0.0.5:7401", waits_for="its data directory is empty"),
    ]
    async with serving(node) as address:
        answer = await ask(address, "kvwire")
    assert isinstance(answer, ProbeResult), answer
    assert answer.name == "n2"
    assert answer.members == {"n1": "10.0.0.1:7401", "n2": "10.0.0.2:7402", "n4": "10.0.0.4:7401"}
    assert answer.invited == {"n4"}


@pytest.mark.parametrize("transport", ["kvwire", "grpcio"])
async def test_node_that_belongs_to_no_cluster_yet_says_what_it_waits_for(transport: str) -> None:
    """It is a kvnode, and not something else."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{bound.getsockname()[1]}"

    async def introduce(request: object) -> None:
        raise AssertionError("nobody introduces himself")

    port = Listener(transport, address, Authenticator(Security(), Audit(asyncio.get_running_loop())))
    room = BootstrapServer(port, introduce, lambda: "n2 is no member yet")
    await port.start()
    try:
        answer = await ask(address, transport)
    finally:
        await room.stop()
    assert answer == ProbeFailure("this node is not serving yet: n2 is no member yet", is_new=True)


async def test_clock_that_jumps_between_question_and_answer_counts_for_half() -> None:
    """The peer's time is compared with the middle of the call."""
    times = iter([100.0, 100.4])

    class Frozen(FakeNode):
        async def Latency(self, request: object, context: object) -> probe.observability_pb2.LatencyResponse:
            return probe.observability_pb2.LatencyResponse(at_ms=101_199)

    async with serving(Frozen()) as address:
        answer = await ask(address, "kvwire", lambda: next(times))
    assert isinstance(answer, ProbeResult)
    assert answer.round_trip == pytest.approx(0.4)
    assert answer.clock_ahead == pytest.approx(0.9995)


async def test_port_without_a_listener_is_refused() -> None:
    """The host is there: that is not the network's fault."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        answer = await ask(f"127.0.0.1:{bound.getsockname()[1]}", "kvwire")
    assert answer == ProbeFailure("connection refused: nothing listens there", is_refused=True)


async def test_listener_that_says_nothing_is_given_up_in_time(
    listening: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is somebody, and no kvnode; the doctor does not hang."""
    monkeypatch.setattr(probe, "PROBE_TIMEOUT", 0.2)
    answer = await ask(f"127.0.0.1:{listening.getsockname()[1]}", "kvwire")
    assert isinstance(answer, ProbeFailure)
    assert answer.reason.startswith("connected, but got no kvnode response within")
    assert answer.is_other


async def test_server_of_something_else_is_said_to_be_that() -> None:
    """A gRPC server that does not know the service: the code is part of the reason."""
    async with serving(None) as address:
        answer = await ask(address, "kvwire")
    assert isinstance(answer, ProbeFailure)
    assert answer.reason.startswith("connected, but got no kvnode response (UNIMPLEMENTED")
    assert answer.is_other


async def test_peer_that_speaks_no_grpc_is_said_to_be_something_else() -> None:
    """As a web server, which answers HTTP/2 with an error of HTTP/1."""

    async def answer_in_http(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(64)
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(answer_in_http, "127.0.0.1", 0)
    async with server:
        answer = await ask(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", "kvwire")
    assert isinstance(answer, ProbeFailure)
    assert answer.is_other
    assert "got no kvnode response (UNAVAILABLE" in answer.reason


async def test_name_that_does_not_resolve_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    """The reason is the name, not the connection."""

    async def fail(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", fail)
    answer = await ask("db7.example:7401", "kvwire")
    assert answer == ProbeFailure("the name db7.example does not resolve: Name or service not known")


async def test_stranger_that_says_much_is_cut_short() -> None:
    """What somebody else says of itself is bounded."""
    async with serving(FakeNode(name="n" * 5000, cluster_id="c" * 5000)) as address:
        answer = await ask(address, "kvwire")
    assert isinstance(answer, ProbeResult)
    assert (len(answer.name), len(answer.cluster_id)) == (64, 64)
