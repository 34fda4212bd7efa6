"""Tests for the doctor's check of the node's client port and metrics port."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from kvctl.playground.cluster import free_base_port
from kvnode import __version__
from kvnode.doctor.finding import Severity
from kvnode.doctor.ports import (
    assess_port_in_use,
    bind,
    check_port,
    check_ports,
    decode_address,
    describe_listener,
    metrics_of,
    reachable,
)
from kvnode.doctor.probe import ProbeFailure, ProbeResult
from kvnode.doctor.target import Target
from kvnode.metrics.server import index_page
from kvwire.core import addresses
from tests.support.doctor_targets import make_target

OWN = ProbeResult("orders", "n1", __version__, {}, 8, 7200.0, 0.001, 0.0)
REFUSED = ProbeFailure("refuses connections", is_refused=True)


@pytest.fixture
def taken() -> Iterator[str]:
    """Yield an address on which this process listens."""
    with socket.create_server(("127.0.0.1", 0)) as sock:
        yield f"127.0.0.1:{sock.getsockname()[1]}"


def target_at(listen: str, path: Path, pid: int = 0, **settings: str) -> Target:
    """Return a doctor target whose node listens on `listen`."""
    target = make_target(path, pid, **settings)
    return replace(
        target,
        config=target.config.model_copy(
            update={"node": target.config.node.model_copy(update={"listen": listen})}
        ),
    )


def free_address() -> str:
    """Return an address on which no process listens."""
    return f"127.0.0.1:{free_base_port(1)}"


def test_free_port_passes_and_stays_free(tmp_path: Path) -> None:
    """The check never listens, so a node that starts at the same time still gets the port."""
    address = free_address()
    sockets = addresses.listen(addresses.parse(address), reuse_port=False)  # Bound, not listening yet.
    found = check_port(target_at(address, tmp_path), REFUSED)
    assert (found.severity, found.found) == (Severity.OK, f"{address} is free")
    for sock in sockets:
        sock.listen()
        sock.close()


def test_free_port_of_a_running_node_gets_a_warning(tmp_path: Path) -> None:
    """The node is still starting, or it listens on the address from an older configuration."""
    found = check_port(target_at(free_address(), tmp_path, pid=17), REFUSED)
    assert found.severity == Severity.WARNING
    assert "although process 17 holds the data directory" in found.found


def test_port_used_by_another_process_is_a_problem_that_names_it(taken: str, tmp_path: Path) -> None:
    """The doctor finds the listener in /proc. Here it is the test process."""
    found = check_port(target_at(taken, tmp_path), ProbeFailure("says nothing", is_not_kvnode=True))
    assert found.severity == Severity.PROBLEM
    assert f"{taken} is in use by process {os.getpid()} (" in found.found
    assert describe_listener(free_address()) == ""
    port = taken.rpartition(":")[2]
    assert describe_listener(f"192.0.2.1:{port}") == "", "a listener on another address must not match"
    assert [describe_listener(f"{host}:{port}") != "" for host in ("0.0.0.0", "[::]", "localhost")] == [
        True
    ] * 3


@pytest.mark.parametrize(
    ("answer", "severity", "message"),
    [
        (OWN, Severity.OK, f"10.0.0.1:7401 is in use by this node: kvnode {__version__}, up for 2 h"),
        (OWN._replace(name="n2"), Severity.PROBLEM, "in use by process 5 (x): node n2 of cluster orders"),
        (
            OWN._replace(cluster_id="play"),
            Severity.PROBLEM,
            "in use by process 5 (x): node n1 of cluster play",
        ),
        (
            ProbeFailure("says nothing"),
            Severity.PROBLEM,
            "in use by process 5 (x), and no kvnode responds there: says nothing",
        ),
    ],
)
def test_port_in_use_passes_only_if_this_node_responds(
    tmp_path: Path, answer: ProbeResult | ProbeFailure, severity: Severity, message: str
) -> None:
    found = assess_port_in_use(make_target(tmp_path).config, answer, "process 5 (x)")
    assert (found.severity, message in found.found) == (severity, True), found


def test_port_of_a_node_waiting_to_join_passes_if_its_data_dir_is_locked(taken: str, tmp_path: Path) -> None:
    """Such a node does not report its name, so only the lock shows that it is this node."""
    waits = ProbeFailure("this node is not serving yet", is_new=True)
    severities = [check_port(target_at(taken, tmp_path, pid), waits).severity for pid in (17, 0)]
    assert severities == [Severity.OK, Severity.PROBLEM]


def test_port_at_an_address_of_another_host_is_a_problem(tmp_path: Path) -> None:
    """192.0.2.0/24 is reserved for documentation (RFC 5737)."""
    found = check_port(target_at("192.0.2.1:7401", tmp_path), REFUSED)
    assert (found.severity, found.found) == (
        Severity.PROBLEM,
        "192.0.2.1:7401 is not currently an address of this host",
    )


def test_privileged_port_is_a_problem_for_an_unprivileged_user(tmp_path: Path) -> None:
    target = replace(target_at("127.0.0.1:7", tmp_path), uid=12345)
    found = check_port(target, REFUSED)
    assert found.severity == Severity.PROBLEM
    assert bind("127.0.0.1:7") is not None or "only root may listen there" in found.found


async def test_metrics_port_passes_only_if_it_serves_this_nodes_metrics(tmp_path: Path) -> None:
    """The index page of the metrics server names its node."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        # The suffix marks a member whose disk was replaced.
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n" + index_page("n1~2"))
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        assert await metrics_of(address) == "n1"
        target = target_at(free_address(), tmp_path, metrics__listen=address)
        assert (await check_ports(target, REFUSED))[1] == (
            "metrics port",
            Severity.OK,
            f"{address} is in use by this node",
            "",
        )
        other = replace(
            target,
            config=target.config.model_copy(
                update={"node": target.config.node.model_copy(update={"name": "n2"})}
            ),
        )
        found = (await check_ports(other, REFUSED))[1]
        assert (found.severity, f"{address} is in use by node n1" in found.found) == (Severity.PROBLEM, True)


async def test_metrics_port_used_by_another_process_is_a_problem(
    taken: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The listener never responds, so the request times out."""
    monkeypatch.setattr("kvnode.doctor.ports.METRICS_MAX", 0.1)
    _, found = await check_ports(target_at(free_address(), tmp_path, metrics__listen=taken), REFUSED)
    assert found.severity == Severity.PROBLEM
    assert f"process {os.getpid()}" in found.found


async def test_free_or_ephemeral_metrics_port_passes(tmp_path: Path) -> None:
    for listen in (free_address(), "127.0.0.1:0"):
        _, found = await check_ports(target_at(free_address(), tmp_path, metrics__listen=listen), REFUSED)
        assert found.severity == Severity.OK


@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("0100007F", "127.0.0.1"),
        ("00000000", "0.0.0.0"),
        ("00000000000000000000000001000000", "::1"),
        ("0000000000000000FFFF00000100000A", "10.0.0.1"),
        ("00000000000000000000000000000000", "::"),
    ],
)
@pytest.mark.skipif(sys.byteorder != "little", reason="the examples are from a little-endian kernel")
def test_proc_net_tcp_addresses_are_decoded(text: str, address: str) -> None:
    """The cases cover IPv4, IPv6 and an IPv4-mapped address."""
    assert decode_address(text) == address


def test_wildcard_address_is_probed_on_loopback() -> None:
    """Connecting to a wildcard address does not work on every system."""
    probed = [reachable(listen) for listen in ("0.0.0.0:1", "[::]:2", "10.0.0.1:3", "[fd00::1]:4")]
    assert probed == ["127.0.0.1:1", "[::1]:2", "10.0.0.1:3", "[fd00::1]:4"]


async def test_etcd_port_passes_if_it_is_free_or_held_by_the_node(taken: str, tmp_path: Path) -> None:
    target = target_at(free_address(), tmp_path, etcd__listen={"free": free_address(), "k8s": taken})
    _, free, held = await check_ports(target, REFUSED)
    assert (free.severity, held.severity) == (Severity.OK, Severity.PROBLEM)
    assert f"process {os.getpid()}" in held.found
    assert "etcd.listen.k8s" in held.advice
    for pid, severity in ((os.getpid(), Severity.OK), (os.getppid(), Severity.PROBLEM)):
        assert (await check_ports(replace(target, pid=pid), REFUSED))[2].severity == severity
