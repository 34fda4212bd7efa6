"""Tests the liveness and readiness probes of real nodes, over HTTP and gRPC."""

from __future__ import annotations

import urllib.error
import urllib.request
from pathlib import Path

import grpc
import psutil
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from kvclient import Client
from kvclient.errors import NoSpace
from kvctl.playground.cluster import Node
from kvctl.playground.files import PlaygroundError
from kvctl.remote.faults import FaultClient, disk_fault
from tests.integration.launcher import node_command
from tests.support import harness
from tests.support.cluster import create_cluster

ALIVE = (200, 503, True, False)
READY = (200, 200, True, True)


def get(node: Node, path: str) -> tuple[int, str]:
    """Return the status and the body of a response from the node's HTTP port."""
    sockets = psutil.Process(node.pid).net_connections("tcp")
    ports = {socket.laddr.port for socket in sockets if socket.status == psutil.CONN_LISTEN}
    (port,) = ports - {int(node.address.rpartition(":")[2])}
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=15) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def answers(node: Node) -> tuple[int | bool, ...]:
    """Return the statuses of `/livez` and `/readyz`, and whether the two gRPC services are SERVING."""
    with grpc.insecure_channel(node.address) as channel:
        check = health_pb2_grpc.HealthStub(channel).Check
        serving = [
            check(health_pb2.HealthCheckRequest(service=name), timeout=15).status
            == health_pb2.HealthCheckResponse.SERVING
            for name in ("liveness", "readiness")
        ]
    return get(node, "/livez")[0], get(node, "/readyz")[0], *serving


def test_node_is_always_alive_but_ready_only_with_a_majority(tmp_path: Path) -> None:
    """The node waits for the other initial members, serves, loses its majority, and restarts without one."""
    cluster = create_cluster(tmp_path, 3, 2, {"metrics.listen": "127.0.0.1:0"})

    def wait_for(expected: tuple[int | bool, ...]) -> None:
        harness.until(lambda: answers(cluster.node("n1")) == expected, what=f"the probes {expected}")

    try:
        with pytest.raises(PlaygroundError, match="not ready"):
            cluster.start("n1")
        harness.until(lambda: "waiting to join the cluster" in get(cluster.node("n1"), "/readyz")[1])
        assert answers(cluster.node("n1")) == ALIVE
        cluster.up()
        wait_for(READY)
        cluster.kill_all(["n2", "n3"])
        wait_for(ALIVE)
        cluster.kill("n1")
        cluster.start("n1")
        harness.until(lambda: "no leader of shards 0, 1" in get(cluster.node("n1"), "/readyz")[1])
        assert answers(cluster.node("n1")) == ALIVE
        cluster.start("n2")
        wait_for(READY)
    finally:
        cluster.down(timeout_s=5)


@pytest.mark.any_transport
def test_node_without_disk_space_is_ready_only_if_no_other_node_has_space(tmp_path: Path) -> None:
    """A load balancer must prefer the nodes that can write, but must not leave readers without any node."""
    cluster = create_cluster(tmp_path, 3, 2, {"metrics.listen": "127.0.0.1:0", "faults.enabled": True})

    def wait_for(*expected: tuple[int | bool, ...]) -> None:
        harness.until(lambda: tuple(map(answers, cluster.nodes)) == expected, what=f"the probes {expected}")

    def is_written(client: Client) -> bool:
        try:
            client.put("missed by n1", "value")
        except NoSpace:
            return False
        return True

    try:
        cluster.up()
        wait_for(READY, READY, READY)
        with FaultClient() as faults:
            faults.inject(cluster.node("n1").address, disk_fault(full=True), for_s=3600)
            wait_for(ALIVE, READY, READY)
            with harness.connect_sync(cluster) as client:
                harness.until(lambda: is_written(client), what="a write after n1 has handed over its shards")
            harness.until(lambda: "not up to date" in get(cluster.node("n1"), "/readyz")[1])
            for name in ("n2", "n3"):
                faults.inject(cluster.node(name).address, disk_fault(full=True), for_s=3600)
            harness.until(lambda: all(status.out_of_space for status in harness.statuses(cluster).values()))
            wait_for(READY, READY, READY)
        # A node that is cut off knows no peer with space either, but it cannot serve strong reads.
        cluster.kill_all(["n2", "n3"])
        harness.until(lambda: answers(cluster.node("n1")) == ALIVE, what="the end of n1's readiness")
    finally:
        cluster.down(timeout_s=5)


@pytest.mark.any_transport
def test_node_is_alive_but_not_ready_during_an_endless_wal_replay(tmp_path: Path) -> None:
    """The replay keeps the event loop's thread busy, and never releases the GIL by itself."""
    began = tmp_path / "began"
    replay = f"lambda records, notifier: [open({str(began)!r}, 'w'), any(False for _ in iter(int, 1))]"
    command = node_command(f"daemon.report_replay_progress = {replay}")
    cluster = create_cluster(tmp_path / "cluster", 1, 1, {"metrics.listen": "127.0.0.1:0"}, command=command)
    try:
        with pytest.raises(PlaygroundError, match="not ready"):
            cluster.start("n1", timeout_s=0.1)
        harness.until(began.exists, what="the replay")
        assert get(cluster.node("n1"), "/livez") == (200, "the node is starting\n")
        assert get(cluster.node("n1"), "/readyz")[0] == 503
    finally:
        cluster.down(timeout_s=5)
