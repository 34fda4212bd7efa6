"""Tests the metrics endpoint of real nodes under load."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path

import pytest
from prometheus_client import Metric
from prometheus_client.openmetrics.parser import text_string_to_metric_families

import kvclient
from kvctl.playground.cluster import Playground
from kvctl.playground.files import PlaygroundError
from tests.support import harness
from tests.support.cluster import create_cluster, start_cluster

OPENMETRICS = {"Accept": "application/openmetrics-text; version=1.0.0"}


def address(cluster: Playground, name: str) -> str:
    """Return the metrics address that the node logged at its latest start."""
    return str(
        [line for line in harness.log_lines(cluster, name) if line["event"] == "serving"][-1]["metrics"]
    )


def scrape(where: str) -> tuple[int, dict[str, Metric]]:
    """Scrape a node, and return the HTTP status and the metric families by name."""
    request = urllib.request.Request(f"http://{where}/metrics", headers=OPENMETRICS)
    try:
        with urllib.request.urlopen(request, timeout=15) as answer:
            families = list(text_string_to_metric_families(answer.read().decode()))
            return answer.status, {family.name: family for family in families}
    except urllib.error.HTTPError as error:
        return error.code, {}


def total(metrics: list[dict[str, Metric]], family: str, sample: str, **labels: str) -> float:
    """Return the sum of the matching samples over all nodes."""
    return sum(
        found.value
        for node in metrics
        if family in node
        for found in node[family].samples
        if found.name == sample and all(found.labels[label] == wanted for label, wanted in labels.items())
    )


def scrape_all(cluster: Playground) -> list[dict[str, Metric]]:
    """Return the metrics of every node."""
    return [scrape(address(cluster, name))[1] for name in cluster.names]


def served(metrics: list[dict[str, Metric]], operation: str, consistency: str) -> float:
    """Return the number of successful requests with this operation and consistency."""
    wanted = {"operation": operation, "consistency": consistency, "outcome": "OK"}
    return total(metrics, "kvnode_requests", "kvnode_requests_total", **wanted)


async def test_metrics_count_exactly_the_requests_sent(cluster: Playground) -> None:
    """Counters and histograms match the requests of each kind, and the WAL metrics advance."""
    async with harness.connect(cluster) as client:  # The SDK routes to the leaders, so nothing is forwarded.
        before = scrape_all(cluster)
        await asyncio.gather(*(client.put(f"metrics/{number}", "v") for number in range(200)))
        await asyncio.gather(*(client.get(f"metrics/{number}") for number in range(100)))
        await asyncio.gather(
            *(client.put(f"metrics/{number}", "w", consistency="eventual") for number in range(50))
        )
    after = scrape_all(cluster)
    for operation, consistency, sent in (
        ("put", "strong", 200),
        ("get", "strong", 100),
        ("put", "eventual", 50),
    ):
        assert served(after, operation, consistency) - served(before, operation, consistency) == sent
        name = "kvnode_request_duration_seconds"
        labels = {"operation": operation, "consistency": consistency}
        counts = [total(each, name, f"{name}_count", **labels) for each in (before, after)]
        assert counts[1] - counts[0] == sent
    for family in (
        "kvnode_wal_fsync_duration_seconds",
        "kvnode_wal_batch_records",
        "kvnode_event_loop_lag_seconds",
    ):
        assert total(after, family, f"{family}_count") > total(before, family, f"{family}_count")
    assert total(after, "kvnode_shard_leader", "kvnode_shard_leader") == cluster.shards
    calls = [total(each, "kvnode_grpc_calls", "kvnode_grpc_calls_total") for each in (before, after)]
    assert (calls[1] > calls[0]) == (harness.TRANSPORT == "kvwire")


async def test_node_keeps_serving_during_concurrent_scrapes(
    cluster: Playground, client: kvclient.AsyncClient
) -> None:
    """Each of fifty concurrent scrapes returns 200 or 503."""
    key = "metrics/under scrapes"
    where = address(cluster, harness.leader_name(cluster, key.encode()))
    loop = asyncio.get_running_loop()
    statuses: list[int] = []
    served_meanwhile = 0

    async def round_of_scrapes() -> None:
        found = await asyncio.gather(*(loop.run_in_executor(None, scrape, where) for _ in range(50)))
        statuses.extend(status for status, _ in found)

    scrapes = asyncio.ensure_future(round_of_scrapes())
    while not scrapes.done():
        await client.put(key, "v")
        served_meanwhile += 1
    await scrapes
    assert set(statuses) <= {200, 503}
    assert statuses.count(200) >= 4
    assert served_meanwhile > 0
    status, metrics = scrape(where)
    assert status == 200
    assert metrics["kvnode_node_state"]


def test_scrape_of_frozen_node_completes_after_resume(cluster: Playground) -> None:
    name = cluster.names[0]
    where = address(cluster, name)
    cluster.pause(name)
    child = subprocess.Popen(
        [
            sys.executable,
            "-c",
            f"import urllib.request as r; r.urlopen('http://{where}/metrics', timeout=20)",
        ],
        stderr=subprocess.DEVNULL,
    )
    try:
        with pytest.raises(subprocess.TimeoutExpired):
            child.wait(1.0)
    finally:
        cluster.resume(name)
    child.wait(60)
    assert scrape(where)[0] == 200


def test_kvctl_stats_shows_all_nodes(cluster: Playground) -> None:
    """`kvctl stats` uses gRPC, so it does not need the metrics port."""
    done = subprocess.run(
        [sys.executable, "-m", "kvctl", "stats", "-e", ",".join(cluster.endpoints)],
        capture_output=True,
        text=True,
        timeout=30,
    )
    assert done.returncode == 0, done.stderr
    lines = done.stdout.splitlines()
    assert lines[1].split() == ["METRIC", "n1", "n2", "n3"]
    assert lines[2].split() == ["state", "ACTIVE", "ACTIVE", "ACTIVE"]


def test_metrics_port_in_use_prevents_startup(tmp_path: Path) -> None:
    """The error names the setting to change."""
    with start_cluster(
        nodes=1, shards=1, settings={"metrics.listen": "127.0.0.1:0"}, directory=tmp_path / "a"
    ) as first:
        taken = address(first, "n1")
        second = create_cluster(tmp_path / "b", 1, 1, {"metrics.listen": taken})
        with pytest.raises(PlaygroundError) as failed:
            second.up()
        assert f"cannot listen on {taken}: the address is already in use" in failed.value.log_tail
        assert "change metrics.listen" in failed.value.log_tail


def test_metrics_endpoint_is_disabled_by_default(tmp_path: Path) -> None:
    with start_cluster(nodes=1, shards=1, directory=tmp_path) as cluster:
        line = json.loads(harness.await_log(cluster, "n1", '"event":"serving"'))
        assert "metrics" not in line


def test_idle_node_runs_full_garbage_collections(tmp_path: Path) -> None:
    """An idle node allocates too little to trigger them. The launcher shortens their interval."""
    launcher = (
        "import runpy, kvnode.process.memory as timer; "
        "timer.INTERVAL_MIN = 0.1; timer.TIME_SHARE_MAX = 0.5; "
        "runpy.run_module('kvnode', run_name='__main__')"
    )
    command = [sys.executable, "-c", launcher, "run", "--config", "{config}"]
    with create_cluster(
        tmp_path / "cluster", 1, 1, {"metrics.listen": "127.0.0.1:0"}, command=command
    ) as cluster:
        pauses = ("kvnode_gc_pause_seconds", "kvnode_gc_pause_seconds_count")
        harness.until(lambda: total(scrape_all(cluster), *pauses) >= 3, what="a third full collection")
