"""Tests `kvctl split`, and the other commands across a split, against real nodes."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from kvctl.cli.errors import ExitCode
from kvctl.remote.admin import Admin
from tests.support import harness
from tests.support.cluster import start_cluster
from tests.support.kvctl_runner import Run, run

__all__ = ["run"]

pytestmark = pytest.mark.any_transport


def test_operator_follows_the_advice_to_split(run: Run, tmp_path: Path) -> None:
    """A watch runs throughout, and the configuration files keep `cluster.shards = 1`."""
    with start_cluster(shards=1) as cluster, harness.connect_sync(cluster) as client:
        place = ("--dir", str(cluster.directory))

        def kvctl(*arguments: str) -> Any:
            result = run(*arguments, *place, "-o", "json")
            assert result.code == 0, result.out + result.err
            return result.json

        config = tmp_path / "n9.toml"
        assert "kvctl split 8" in str(kvctl("node", "add", "n9=127.0.0.1:1", "--config", str(config)))
        assert "shards" not in config.read_text()
        kvctl("node", "remove", "n9")
        assert "kvctl split 8" in run("cluster", "add", *place).err
        assert "kvctl split 8" in str(kvctl("health", "--wait", "60")["warnings"])

        keys = [f"k/{number}" for number in range(20)]
        client.put(keys[0], "v")
        with harness.running(
            sys.executable, "-m", "kvctl", "watch", "k/", "-s", "-o", "json", *place
        ) as watch:
            assert watch.stdout is not None
            changes = (line["key"] for line in map(json.loads, watch.stdout) if "key" in line)
            assert next(changes) == keys[0]
            split = kvctl("split", "8", "--yes", "--wait")
            for key in keys[1:]:
                client.put(key, "v")
            assert sorted(next(changes) for _ in keys[1:]) == sorted(keys[1:])

        assert (split["shards_before"], split["shards"], len(split["nodes"])) == (1, 8, 4)
        assert [len(node["shards"]) for node in kvctl("node", "list")["nodes"]] == [6] * 4
        assert "split" not in str(kvctl("health", "--wait", "60")["warnings"])
        assert kvctl("cluster", "status")["shards"] == 8
        assert all("SPLIT" in str(shard) for shard in kvctl("availability")["shards"])
        for arguments, words in (
            (["4"], "can only raise"),
            (["12"], "such as 16"),
            (["--cancel"], "too late"),
        ):
            refused = run("split", *arguments, *place)
            assert (refused.code, words in refused.err) == (ExitCode.REFUSED, True), refused.err

        cluster.stop("n1")
        doctor = (sys.executable, "-m", "kvnode", "doctor", "--config", cluster.node("n1").config_path)
        findings = subprocess.run(doctor, capture_output=True, text=True, check=False).stdout
        assert "consistent with the WAL" in findings
        assert "cluster.shards is 1, but" not in findings
        cluster.start("n1")
        assert "cluster.shards is ignored" not in str(harness.log_lines(cluster, "n1"))


def test_split_that_waits_for_a_node_is_reported_and_can_be_cancelled(run: Run) -> None:
    with start_cluster(shards=1, settings={"faults.enabled": True}) as cluster:
        leader = cluster.leaders()[0]
        slow = next(name for name in cluster.names if name != leader)
        place = ("-e", cluster.node(leader).address)
        cluster.pause(slow)
        refused = run("split", "2", "--yes", *place)
        assert (refused.code, f"{slow} cannot be reached" in refused.err) == (ExitCode.REFUSED, True)
        cluster.resume(slow)
        harness.wait_caught_up(cluster, slow)

        # The node responds to the check, but cannot vote in the handover.
        assert run("fault", "disk", slow, "--delay", "60000", *place).code == 0
        with Admin([cluster.node(leader).address], 60) as admin:
            admin.change_members(shards=2)
        cluster.kill(slow)
        for command in (("health",), ("node", "list")):
            result = run(*command, *place)
            assert "a split into 2 shards is in progress" in result.out + result.err
        assert "the number of shards stays 1" in run("split", "--cancel", *place).out
        assert run("split", *place).out == "no split is in progress; the cluster has 1 shard\n"
