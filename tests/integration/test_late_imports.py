"""Tests that a serving node imports nothing, because a package upgrade replaces its files while it runs."""

from __future__ import annotations

import os
import re
import signal
import sys
from pathlib import Path

import kvclient
from tests.integration.test_probes import get
from tests.support import harness, secured
from tests.support.cluster import create_cluster

COMMAND = [sys.executable, "-X", "importtime", "-m", "kvnode", "run", "--config", "{config}"]
"""With this option, Python writes a line to the node's log for each module that it imports."""
SETTINGS = {
    **secured.SETTINGS,
    "metrics.listen": "127.0.0.1:0",
    "tracing.file": "spans.jsonl",
    "tracing.sample_ratio": 1.0,
    "tracing.otlp_endpoint": "http://127.0.0.1:9",
}


def test_serving_node_imports_only_from_the_standard_library(tmp_path: Path) -> None:
    cluster = create_cluster(tmp_path / "cluster", 3, 2, SETTINGS, command=COMMAND)
    authority = secured.certify(cluster)
    with secured.as_admin(authority), cluster:
        with harness.connect_sync(cluster) as kv, kv.lock("job"), kv.mirror("key/"):
            kv.txn().then(*(kvclient.Put(f"key/{number}", "value") for number in range(8))).commit()
            kv.put("expiring", "value", ttl=60)
            kv.increment("counter", consistency="eventual")
        for command in (
            "status",
            "latency",
            "user set reader admin",
            "token new reader",
            f"backup {tmp_path}/backup",
        ):
            secured.kvctl(cluster, *command.split())
        for name in cluster.names:
            assert get(cluster.node(name), "/metrics")[0] == 200
            os.kill(cluster.node(name).pid, signal.SIGHUP)
            harness.await_log(cluster, name, "reloaded")
    for node in cluster.nodes:
        starting, _, serving = node.log_path.read_text().partition('"event":"serving"')
        assert "kvnode.process.daemon" in imported(starting)
        assert [
            name for name in imported(serving) if name.partition(".")[0] not in sys.stdlib_module_names
        ] == []


def imported(log: str) -> list[str]:
    """Return the modules that a part of a log reports as imported."""
    return re.findall(r"^import time:.*\| +([\w.]+)$", log, re.MULTILINE)
