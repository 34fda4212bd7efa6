"""A node that would bootstrap a second cluster if its disk were lost says so in its log."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from structlog.testing import capture_logs

from kvnode.process.daemon import Process
from kvnode.process.sd_notify import SystemdNotifier
from tests.support.cluster_map import founded
from tests.support.doctor_subjects import alone, make_config


async def test_node_whose_cluster_grows_beyond_its_configuration_warns_once() -> None:
    """Its `cluster.members` names only itself. An invited node that has not come yet is nobody."""
    config = alone(make_config())
    one: Any = Process(config, lambda: config, SystemdNotifier({}))
    one._node = SimpleNamespace(map=founded(config), me=SimpleNamespace(node="n1"))
    with capture_logs() as logs:
        one._warn_if_alone()
        one._node.map.members.add(name="n2", address="10.0.0.2:7401")
        one._warn_if_alone()
        assert logs == []
        one._node.map.members[1].uid = "n2-disk1"
        for _ in range(2):
            one._warn_if_alone()
    assert [(entry["log_level"], entry["others"]) for entry in logs] == [("warning", ["n2"])]
    assert "would bootstrap a second cluster" in logs[0]["event"]
