"""Splits the shards of a cluster of real nodes, through its API."""

from __future__ import annotations

import time

from kvapi.v1 import cluster_pb2
from kvctl.playground.cluster import Playground
from kvctl.remote.admin import Admin
from kvctl.remote.probe import ClusterProbe
from tests.support import harness

STEPS = {
    "copy": b"copying the shards for a split",
    "handover": b"writes wait for the handover of a split",
    "commit": b"the split is committed",
    "switch": b"switched to the new shards",
}
"""The log line with which each step of a split begins, or for the last two, ends."""


class Steps:
    """Follows the nodes' logs from now on, so that a fault can hit a step that lasts only milliseconds."""

    def __init__(self, cluster: Playground) -> None:
        self._offsets = {node.log_path: node.log_path.stat().st_size for node in cluster.nodes}

    def wait(self, step: str, timeout_s: float = harness.CONVERGENCE_TIMEOUT_S) -> bool:
        """Wait until any node has logged a step of `STEPS`. Return False if the time passes first."""
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            for path, offset in self._offsets.items():
                with path.open("rb") as file:
                    file.seek(offset)
                    if STEPS[step] in file.read():
                        return True
            time.sleep(0.001)
        return False


def start_split(cluster: Playground, shards: int, timeout_s: float = harness.REQUEST_TIMEOUT_S) -> None:
    """Ask the cluster to split into this many shards. Raise `CliError` if it does not agree."""
    request = cluster_pb2.ChangeMembersRequest(shards=shards)
    with Admin(cluster.endpoints, timeout_s) as admin:
        admin.any(lambda stub, timeout: stub.ChangeMembers(request, timeout=timeout))


def shard_counts(cluster: Playground) -> list[int]:
    """Return the number of shards according to each node that responds."""
    with ClusterProbe({node.name: node.address for node in cluster.nodes}) as probe:
        return [len(view.shards) for view in probe.topology(cluster.names).values()]


def await_split(cluster: Playground, shards: int) -> None:
    """Wait until all nodes have switched to this many shards."""
    wanted = [shards] * len(cluster.names)
    harness.until(lambda: shard_counts(cluster) == wanted, what=f"the split into {shards} shards")


def split(cluster: Playground, shards: int) -> None:
    """Split the cluster, and wait until all nodes have switched."""
    start_split(cluster, shards)
    await_split(cluster, shards)
