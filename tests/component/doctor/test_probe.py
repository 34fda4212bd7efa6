"""Tests for the doctor's probe of an address, which reports a distinct reason for each kind of failure."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator

import pytest

from kvapi.v1 import cluster_pb2, observability_pb2
from kvnode import __version__
from kvnode.api.bootstrap_server import BootstrapServer
from kvnode.api.listener import Listener
from kvnode.config.settings import Security
from kvnode.doctor import probe
from kvnode.doctor.probe import ProbeFailure, ProbeResult, probe_node
from kvnode.memory_budget import MemoryBudget
from kvnode.security.audit import Audit
from kvnode.security.authenticator import Authenticator
from tests.support.doctor_targets import MEMBERS, FakeNode, node_shards, serving


@pytest.fixture(autouse=True)
def long_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a node that a busy machine delays from being reported as silent."""
    monkeypatch.setattr(probe, "PROBE_TIMEOUT", 60.0)


@pytest.fixture
def listening() -> Iterator[socket.socket]:
    """Yield a socket that accepts connections and never responds."""
    with socket.create_server(("127.0.0.1", 0)) as sock:
        yield sock


@pytest.mark.parametrize("transport", ["kvwire", "grpcio"])
@pytest.mark.parametrize("served", ["kvwire", "grpcio"])
async def test_probe_returns_identity_and_clock_offset(transport: str, served: str) -> None:
    """The offset is accurate to half the round trip, for every pair of transports."""
    async with serving(FakeNode(ahead=3.0), served) as address:
        answer = await probe_node(address, transport)
    assert isinstance(answer, ProbeResult), answer
    reported = (answer.cluster_id, answer.name, answer.version, answer.members, answer.shards, answer.uptime)
    assert reported == ("orders", "n2", __version__, MEMBERS, 8, 90.0)
    assert answer.round_trip > 0
    assert abs(answer.clock_ahead - 3.0) <= answer.round_trip / 2 + 0.001


async def test_members_include_invited_nodes_but_not_leaving_or_waiting_ones() -> None:
    """A replaced member is reported under the name in its configuration, without the suffix."""
    node = FakeNode(name="n2~2")
    node.nodes = [
        node_shards("n1", "10.0.0.1:7401"),
        node_shards("n2~2", "10.0.0.2:7402"),
        node_shards("n3", "10.0.0.3:7401", plan=cluster_pb2.MEMBER_PLAN_REMOVE),
        node_shards("n4", "10.0.0.4:7401", uid="", waits_for="it was added but has not joined yet"),
        node_shards("n5", "10.0.0.5:7401", waits_for="its data directory is empty"),
    ]
    async with serving(node) as address:
        answer = await probe_node(address, "kvwire")
    assert isinstance(answer, ProbeResult), answer
    assert answer.name == "n2"
    assert answer.members == {"n1": "10.0.0.1:7401", "n2": "10.0.0.2:7402", "n4": "10.0.0.4:7401"}
    assert answer.invited == {"n4"}


async def test_long_address_of_kubernetes_is_not_cut_off() -> None:
    advertised = "orders-kvnode-0.orders-kvnode-headless.a-long-namespace.svc.cluster.local:7401"
    node = FakeNode()
    node.nodes = [node_shards("n2", advertised)]
    async with serving(node) as address:
        answer = await probe_node(address, "kvwire")
    assert isinstance(answer, ProbeResult), answer
    assert answer.members == {"n2": advertised}


@pytest.mark.parametrize("transport", ["kvwire", "grpcio"])
async def test_bootstrapping_node_reports_what_it_is_waiting_for(transport: str) -> None:
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{bound.getsockname()[1]}"

    async def introduce(request: object) -> None:
        raise AssertionError("the probe must not send a join request")

    port = Listener(
        transport, address, Authenticator(Security(), Audit(asyncio.get_running_loop())), MemoryBudget()
    )
    bootstrap_server = BootstrapServer(port, introduce, lambda: "n2 is no member yet")
    await port.start()
    try:
        answer = await probe_node(address, transport)
    finally:
        await bootstrap_server.stop()
    assert answer == ProbeFailure("this node is not serving yet: n2 is no member yet", is_new=True)


async def test_clock_offset_is_measured_from_the_midpoint_of_the_call() -> None:
    times = iter([100.0, 100.4])

    class Frozen(FakeNode):
        async def Latency(self, request: object, context: object) -> observability_pb2.LatencyResponse:
            return observability_pb2.LatencyResponse(at_ms=101_199)

    async with serving(Frozen()) as address:
        answer = await probe_node(address, "kvwire", lambda: next(times))
    assert isinstance(answer, ProbeResult)
    assert answer.round_trip == pytest.approx(0.4)
    assert answer.clock_ahead == pytest.approx(0.9995)


async def test_closed_port_is_reported_as_refused() -> None:
    """A refusal shows that the host is reachable, so the network is not at fault."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        answer = await probe_node(f"127.0.0.1:{bound.getsockname()[1]}", "kvwire")
    assert answer == ProbeFailure("connection refused: nothing listens there", is_refused=True)


async def test_probe_of_an_unresponsive_listener_times_out(
    listening: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(probe, "PROBE_TIMEOUT", 0.2)
    answer = await probe_node(f"127.0.0.1:{listening.getsockname()[1]}", "kvwire")
    assert isinstance(answer, ProbeFailure)
    assert answer.reason.startswith("connected, but got no kvnode response within")
    assert answer.is_not_kvnode


async def test_other_grpc_server_is_reported_with_its_status_code() -> None:
    async with serving(None) as address:
        answer = await probe_node(address, "kvwire")
    assert isinstance(answer, ProbeFailure)
    assert answer.reason.startswith("connected, but got no kvnode response (UNIMPLEMENTED")
    assert answer.is_not_kvnode


async def test_http1_server_is_reported_as_another_service() -> None:

    async def answer_in_http(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(64)
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(answer_in_http, "127.0.0.1", 0)
    async with server:
        answer = await probe_node(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", "kvwire")
    assert isinstance(answer, ProbeFailure)
    assert answer.is_not_kvnode
    assert "got no kvnode response (UNAVAILABLE" in answer.reason


async def test_dns_failure_is_reported_with_the_host_name(monkeypatch: pytest.MonkeyPatch) -> None:

    async def fail(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", fail)
    answer = await probe_node("db7.example:7401", "kvwire")
    assert answer == ProbeFailure("the name db7.example does not resolve: Name or service not known")


async def test_long_names_in_a_response_are_truncated() -> None:
    """The response is untrusted input."""
    async with serving(FakeNode(name="n" * 5000, cluster_id="c" * 5000)) as address:
        answer = await probe_node(address, "kvwire")
    assert isinstance(answer, ProbeResult)
    assert (len(answer.name), len(answer.cluster_id)) == (64, 64)
