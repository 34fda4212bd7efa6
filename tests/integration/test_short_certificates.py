"""Tests a real node with one-day certificates from an intermediate CA, as a renewal daemon issues them."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvcommon.credentials import DIRECTORY_VARIABLE
from tests.support import harness
from tests.support.cluster import STABLE_LEADERS, create_cluster
from tests.support.pki import DAY, Issued
from tests.support.secured import SETTINGS, kvctl

pytestmark = pytest.mark.any_transport


def test_health_depends_on_remaining_certificate_lifetime(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`kvctl health` passes with a third of the lifetime left, warns at a tenth, and fails at a fiftieth."""
    authority = Issued("orders", Issued("root"), is_intermediate=True)
    monkeypatch.setenv(DIRECTORY_VARIABLE, str(Issued("admin", authority).write(tmp_path / "admin")))
    cluster = create_cluster(tmp_path / "cluster", 1, 1, SETTINGS | STABLE_LEADERS, "kvwire")
    directory = cluster.nodes[0].config_path.with_name("credentials")

    def issue(share_left: float) -> None:
        Issued("n1", authority, begins=(share_left - 1) * DAY, ends=share_left * DAY).write(directory)

    issue(1 / 3)
    with cluster:
        assert kvctl(cluster, "health", "--wait", 30)["warnings"] == []
        issue(1 / 10)
        harness.await_log(cluster, "n1", "expires in 2 hours")
        assert "n1: the node certificate expires in 2 hours" in kvctl(cluster, "health")["warnings"][0]
        issue(1 / 50)
        harness.await_log(cluster, "n1", " minutes: kvctl cert renew")
        assert " minutes: kvctl cert renew" in kvctl(cluster, "health", exit_code=4)["problems"][0]
