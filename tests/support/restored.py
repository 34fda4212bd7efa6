"""Helpers for restoring a backup into a playground cluster."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import kvclient
from kvctl.playground.cluster import Playground
from tests.support.cluster import create_cluster


def kvnode(*arguments: object, exit_code: int = 0) -> subprocess.CompletedProcess[bytes]:
    """Run the `kvnode` command and assert its exit code."""
    done = subprocess.run(
        [sys.executable, "-m", "kvnode", *map(str, arguments)], capture_output=True, timeout=90
    )
    assert done.returncode == exit_code, done.stderr.decode()
    return done


def restore(file: Path | str, cluster: Playground, *more: str, exit_code: int = 0, on: str = "n1") -> str:
    """Restore on one node, and return the command's standard error."""
    node = cluster.node(on)
    return kvnode(
        "restore",
        file,
        "--config",
        node.config_path,
        "--node.data_dir",
        node.data_path,
        *more,
        exit_code=exit_code,
    ).stderr.decode()


def create_replacement_cluster(old: Playground, name: str, shards: int) -> Playground:
    """Create a new cluster with the addresses of `old`, without starting it."""
    port = int(old.endpoints[0].rpartition(":")[2])
    return create_cluster(old.directory.with_name(name), len(old.names), shards, None, base_port=port)


async def read_all(kv: kvclient.AsyncClient) -> dict[bytes, Any]:
    """Return the value, revision and version of every key."""
    return {item.key: (item.value, item.revision, item.version) async for item in kv.range(prefix="")}
