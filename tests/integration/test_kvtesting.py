"""Tests the temporary clusters of kvtesting."""

from __future__ import annotations

import math
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path

import psutil
import pytest

import kvclient
import kvtesting
from kvctl.cli.errors import CliError
from kvctl.remote.faults import FaultClient
from kvctl.remote.probe import ClusterProbe
from kvnode import rules
from tests.support import harness
from tests.support.cluster import STABLE_LEADERS

pytestmark = pytest.mark.any_transport
DAY_S = 86_400


def connect(cluster: kvtesting.Cluster) -> kvclient.Client:
    return kvclient.connect_sync(f"{cluster.new_namespace_url()}?timeout=60")


def addresses(cluster: kvtesting.Cluster) -> dict[str, str]:
    return dict(zip(cluster.names, kvclient.parse_uri(cluster.url).endpoints, strict=True))


def responding(cluster: kvtesting.Cluster) -> set[str]:
    with ClusterProbe(addresses(cluster)) as probe:
        return set(probe.status(cluster.names, 30))


def nodes_in(directory: Path) -> list[psutil.Process]:
    """Return the live processes whose command line names a path below `directory`."""
    processes = psutil.process_iter(["cmdline"])
    return [found for found in processes if f"{directory}/" in " ".join(found.info["cmdline"] or ())]


@pytest.fixture
def client(kvnode_server: kvtesting.Cluster) -> Iterator[kvclient.Client]:
    with connect(kvnode_server) as connected:
        yield connected


@pytest.fixture(scope="module")
def kvnode_server() -> Iterator[kvtesting.Cluster]:
    with kvtesting.run_node() as node:
        yield node


def test_advance_time_deletes_exactly_the_keys_that_are_due(
    kvnode_server: kvtesting.Cluster, client: kvclient.Client
) -> None:
    """The due keys share a shard, and need several log entries."""
    client.put_many({f"due/{{a}}{number}": "" for number in range(3 * rules.EXPIRE_MAX)}, ttl=DAY_S)
    client.put_many({f"later/{number}": "" for number in range(40)}, ttl=2 * DAY_S)
    client.put("forever", "")
    kvnode_server.advance_time(DAY_S)
    assert client.count(prefix="due/") == 0
    assert [DAY_S / 2 < item.ttl_remaining <= DAY_S for item in client.range(prefix="later/")] == [True] * 40
    kvnode_server.advance_time(timedelta(days=1))
    assert [item.key for item in client.range()] == [b"forever"]


def test_advance_time_ends_only_the_locks_that_are_due_even_if_their_client_runs(
    kvnode_server: kvtesting.Cluster, client: kvclient.Client
) -> None:
    short = client.lock("short", ttl=3600, on_loss="notify")
    long = client.lock("long", ttl=DAY_S)
    assert short.acquire()
    assert long.acquire()
    kvnode_server.advance_time(3600)
    assert (short.locked(), long.locked()) == (False, True)


@pytest.mark.parametrize("seconds", [-1, math.inf, math.nan])
def test_time_cannot_go_backwards_or_to_infinity(kvnode_server: kvtesting.Cluster, seconds: float) -> None:
    with pytest.raises(ValueError, match="cannot advance the time"):
        kvnode_server.advance_time(seconds)


def test_node_rejects_a_lease_time_that_its_clock_cannot_count(kvnode_server: kvtesting.Cluster) -> None:
    with pytest.raises(kvtesting.ClusterError, match="must be at most"):
        kvnode_server.advance_time(2**48)


def test_time_cannot_be_advanced_without_fault_injection() -> None:
    with (
        kvtesting.run_node(settings={"faults": {"enabled": False}}) as node,
        pytest.raises(kvtesting.ClusterError, match="fault injection is disabled"),
    ):
        node.advance_time(1)


def test_cluster_advances_its_time_after_the_leader_of_a_key_was_killed() -> None:
    with kvtesting.run_cluster(settings=STABLE_LEADERS) as cluster, connect(cluster) as client:
        leader = client.put("key", "", ttl=DAY_S).served
        follower = next(address for name, address in addresses(cluster).items() if name != leader.node)
        with FaultClient(60) as faults, pytest.raises(CliError) as rejected:
            faults.advance_lease_time(follower, leader.shard, 1)
        assert rejected.value.reason == "NO_LEADER"

        assert cluster.kill_leader(client.prefix + b"key") == leader.node
        assert responding(cluster) == set(cluster.names) - {leader.node}
        cluster.advance_time(DAY_S)
        assert client.get("key", consistency="eventual") is None
        cluster.restart(leader.node)
        assert responding(cluster) == set(cluster.names)


def test_node_is_small_outlives_its_starting_thread_and_leaves_nothing_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node also ignores settings in the environment."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("KVNODE_STORAGE__BALLAST_SIZE_BYTES", "32MiB")
    with ExitStack() as stack:
        with ThreadPoolExecutor(1) as pool:
            node = pool.submit(stack.enter_context, kvtesting.run_node()).result()
        stack.enter_context(connect(node)).put("key", bytes(kvclient.VALUE_SIZE_BYTES_MAX))
        assert len(nodes_in(tmp_path)) == 1
        assert sum(path.stat().st_size for path in tmp_path.rglob("*")) < 20_000_000
    assert (nodes_in(tmp_path), list(tmp_path.iterdir())) == ([], [])


def test_node_ends_and_deletes_its_files_when_its_parent_is_killed(tmp_path: Path) -> None:
    script = (
        "import sys, tempfile, kvtesting\n"
        "tempfile.tempdir = sys.argv[1]\n"
        "with kvtesting.run_node(): print(flush=True); input()"
    )
    command = [sys.executable, "-c", script, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        assert parent.stdout.readline()
        [node] = psutil.Process(parent.pid).children()
        parent.kill()
    try:
        harness.until(lambda: not nodes_in(tmp_path))
    except BaseException:
        node.kill()
        raise
    assert list(tmp_path.iterdir()) == []


def test_forked_child_that_leaves_the_block_does_not_end_the_node() -> None:
    script = """
import os, sys, kvclient, kvtesting
with kvtesting.run_node() as node:
    if not (child := os.fork()):
        sys.exit()
    os.waitpid(child, 0)
    assert node.killed == []
    with kvclient.connect_sync(node.url + "?timeout=60") as kv:
        kv.put("key", "value")
"""
    subprocess.run([sys.executable, "-c", script], check=True)


def test_cluster_without_a_running_node_fails_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    with kvtesting.run_node() as node:
        assert [node.kill_leader()] == node.killed
        monkeypatch.setattr(kvtesting.cluster, "TIMEOUT_S", DAY_S)
        for call in (node.kill_leader, lambda: node.advance_time(1)):
            with pytest.raises(kvtesting.ClusterError, match=r"call restart\(\) first"):
                call()


@pytest.mark.parametrize("nodes", [-1, 0, 10])
def test_number_of_nodes_is_checked(nodes: int) -> None:
    with pytest.raises(ValueError, match="from 1 to 9"), kvtesting.run_cluster(nodes):
        pass


@pytest.mark.parametrize("name", ["KVCLIENT_CREDENTIALS", "KVCLIENT_TOKEN"])
def test_credentials_in_the_environment_are_reported(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setenv(name, "production")
    with pytest.raises(kvtesting.ClusterError, match=f"{name} is set; unset"), kvtesting.run_node():
        pass


def test_failed_start_reports_the_log_of_the_node() -> None:
    with (
        pytest.raises(kvtesting.ClusterError, match=r"(?s)n1 .* exited unexpectedly.*log\.level"),
        kvtesting.run_node(settings={"log.level": "loud"}),
    ):
        pass
