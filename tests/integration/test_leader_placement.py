"""Tests that leaders avoid degraded and cordoned nodes and prefer a zone, and that kvctl says so."""

from __future__ import annotations

import json
import re
from pathlib import Path

from kvctl.playground.cluster import Playground
from kvctl.remote.faults import FaultClient, disk_fault
from tests.integration.test_members import kvctl
from tests.support import harness
from tests.support.cluster import STABLE_LEADERS, start_cluster

SETTINGS = {**STABLE_LEADERS, "election.rebalance_after_ms": 1_000, "faults.enabled": True}


def await_leaders(cluster: Playground, *names: str) -> None:
    """Wait until exactly these nodes lead shards."""

    def are_leaders() -> bool:
        leaders = cluster.leaders()
        return len(leaders) == cluster.shards and set(leaders.values()) == set(names)

    harness.until(are_leaders, what=f"{', '.join(names)} to be the leaders")


def set_zone(cluster: Playground, name: str, zone: str) -> None:
    """Set the zone that a node has from its next start."""
    path = cluster.node(name).config_path
    path.write_text(
        re.sub(r'(?m)^\[node\]\n(zone = ".*"\n)?', f'[node]\nzone = "{zone}"\n', path.read_text())
    )


async def test_node_with_a_slow_disk_gives_up_its_leaderships_and_is_named(tmp_path: Path) -> None:
    settings = SETTINGS | {"failure_detection.degraded_disk_ms": 50}
    with start_cluster(settings=settings, directory=tmp_path) as cluster, FaultClient() as faults:
        await_leaders(cluster, "n1", "n2", "n3")
        async with harness.connect(cluster) as kv, harness.Writers(kv, "load", strong=2) as writers:
            faults.inject(cluster.node("n1").address, disk_fault(delay_ms=300), for_s=600)
            await harness.eventually(lambda: set(cluster.leaders().values()) == {"n2", "n3"}, "the transfers")
            reason = "n1 is degraded, because its disk is slow"
            assert reason in kvctl(cluster, "health", exit_code=4)
            assert reason in kvctl(cluster, "status")
            metrics = kvctl(cluster, "stats", "--raw", "--node", "n1")
            assert re.search(r'kvnode_degraded{cause="disk"} 1', metrics)
        assert not writers.ledger.errors


def test_cordon_outlasts_a_restart_and_takes_precedence_over_the_leader_zone(tmp_path: Path) -> None:
    def prepare(cluster: Playground) -> None:
        for name, zone in zip(cluster.names, "abb", strict=True):
            set_zone(cluster, name, zone)

    with start_cluster(settings=SETTINGS, directory=tmp_path, prepare=prepare) as cluster:
        assert "zone b holds a majority of the replicas of 8 of 8 shards" in kvctl(
            cluster, "health", "--wait", "60"
        )
        assert "n3 leads no shard" in kvctl(cluster, "node", "cordon", "n3", "--wait", "60")
        cluster.stop("n3")
        set_zone(cluster, "n3", "c")
        cluster.start("n3")
        harness.until(
            lambda: not json.loads(kvctl(cluster, "node", "list", "-o", "json")).get("warnings"),
            what="the corrected zone",
        )
        assert "n3 is cordoned" in kvctl(cluster, "health", "--wait", "60")
        kvctl(cluster, "node", "leader-zone", "a")
        await_leaders(cluster, "n1")
        kvctl(cluster, "node", "cordon", "n1", "--wait", "60")
        await_leaders(cluster, "n2")
        for name in ("n1", "n3"):
            kvctl(cluster, "node", "uncordon", name)
        kvctl(cluster, "node", "leader-zone", "--clear")
        await_leaders(cluster, "n1", "n2", "n3")
