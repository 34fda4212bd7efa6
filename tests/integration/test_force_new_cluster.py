"""Tests `kvnode force-new-cluster` after the permanent loss of a majority of the disks."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import kvclient
from kvctl.playground.cluster import Playground
from tests.integration.test_members import start_and_await_refusal
from tests.support import harness
from tests.support.cluster import start_cluster

KEYS = {f"order/{number}".encode(): str(number).encode() for number in range(40)}
"""Enough keys to cover every shard."""
TIMEOUT_S = 60


def run(program: str, *arguments: str) -> str:
    """Run a program, assert that it succeeds, and return its standard output and standard error."""
    done = subprocess.run(
        [sys.executable, "-m", program, *arguments],
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, f"{arguments}: {done.returncode} {done.stdout} {done.stderr}"
    return done.stdout + done.stderr


def read_wal(data: Path) -> dict[str, bytes]:
    """Return the contents of a node's WAL segments by file name."""
    return {path.name: path.read_bytes() for path in data.glob("log-*")}


def stored(cluster: Playground) -> dict[bytes, bytes]:
    """Return all keys and values, using strong reads."""
    with harness.connect_sync(cluster) as kv:
        return {item.key: item.value for item in kv.range(prefix="order/")}


def comparable_hashes(cluster: Playground) -> list[dict[int, int]]:
    """Return the state hashes of n1 and n2 by shard, or an empty list if their applied indexes differ."""
    nodes = [answer.shards for answer in harness.statuses(cluster).values()]
    applied = [{shard.shard: shard.applied_index for shard in shards} for shards in nodes]
    if len(nodes) < 2 or applied[0] != applied[1]:
        return []
    return [{shard.shard: shard.state_hash for shard in shards} for shards in nodes]


def test_force_new_cluster_recovers_survivor_and_accepts_new_members() -> None:
    """Without the cluster id, the command is a dry run.

    After the real run, the survivor serves all its data and replicates it to a node that lost its disk.
    """
    with start_cluster() as cluster:
        with harness.connect_sync(cluster) as kv:
            for key, value in KEYS.items():
                kv.put(key, value)
            with kv.watch(key) as watch:
                token = watch.resume_token
        harness.await_agreement(cluster)
        cluster.kill_all(cluster.names)
        for name in ("n2", "n3"):
            shutil.rmtree(cluster.node(name).data_path)
        n1 = cluster.node("n1")
        n2 = cluster.node("n2")

        before = read_wal(n1.data_path)
        command = ("force-new-cluster", "--config", str(n1.config_path))
        explained = run("kvnode", *command)
        assert "n1 would become a one-node cluster. It has 8 of 8 shards" in explained
        assert (
            f"Nothing was changed. To proceed: kvnode force-new-cluster … --yes {cluster.cluster_id}"
            in explained
        )
        assert read_wal(n1.data_path) == before
        assert "Done. Start n1 as usual" in run("kvnode", *command, "--yes", cluster.cluster_id)

        cluster.start("n1")
        cluster.wait_serving()
        assert stored(cluster) == KEYS
        with harness.connect_sync(cluster) as kv, kv.watch(key, resume_token=token) as watch:
            assert [type(watch.next(wait_timeout=10)) for _ in range(2)] == [kvclient.Change, kvclient.Resync]

        start_and_await_refusal(cluster, "n2", f"To add it, run: kvctl node add n2={n2.address}")
        run("kvctl", "node", "add", f"n2={n2.address}", "--wait", "--dir", str(cluster.directory))
        harness.wait_caught_up(cluster, "n2")
        own, taken = harness.until(
            lambda: comparable_hashes(cluster), what="the same applied indexes on n1 and n2"
        )
        assert taken == own
        assert stored(cluster) == KEYS
