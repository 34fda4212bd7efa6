"""Tests of the warning from a node that would bootstrap a second cluster after losing its disk."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from structlog.testing import capture_logs

from kvnode.process.daemon import Process
from kvnode.process.sd_notify import SystemdNotifier
from tests.support.cluster_map import bootstrap_map
from tests.support.doctor_targets import make_config, without_peers_listed


async def test_node_whose_cluster_outgrows_its_configuration_warns_once() -> None:
    """`cluster.members` lists only this node. An invited node does not count until it has joined."""
    config = without_peers_listed(make_config())
    process: Any = Process(config, lambda: config, SystemdNotifier({}))
    process._node = SimpleNamespace(map=bootstrap_map(config), me=SimpleNamespace(node="n1"))
    with capture_logs() as logs:
        process._warn_if_alone()
        process._node.map.members.add(name="n2", address="10.0.0.2:7401")
        process._warn_if_alone()
        assert logs == []
        process._node.map.members[1].uid = "n2-disk1"
        for _ in range(2):
            process._warn_if_alone()
    assert [(entry["log_level"], entry["others"]) for entry in logs] == [("warning", ["n2"])]
    assert "would bootstrap a second cluster" in logs[0]["event"]
