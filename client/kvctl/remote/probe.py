"""Asks every node of a cluster what it thinks, for readiness checks and status tables.

Never changes anything, never follows redirects: it wants each node's own answer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import grpc

from kvapi.v1 import cluster_pb2, cluster_pb2_grpc
from kvctl.cli.errors import CliError
from kvctl.remote.channels import Channels


class ClusterProbe(Channels):
    """Asks nodes by name; a node that does not answer in time is simply absent from the result."""

    def __init__(self, addresses: Mapping[str, str]) -> None:
        """`addresses`: node name -> "host:port"."""
        super().__init__()
        self.addresses = dict(addresses)
        self.failures: dict[str, CliError] = {}
        """By node name, why the last call to the node failed."""

    def status(self, names: Iterable[str], timeout_s: float = 1.0) -> dict[str, cluster_pb2.StatusResponse]:
        """`Cluster.Status` of each node that answers within `timeout_s` seconds; all are asked at once."""
        return self._ask(
            names, lambda stub: stub.Status.future(cluster_pb2.StatusRequest(), timeout=timeout_s)
        )

    def topology(
        self, names: Iterable[str], timeout_s: float = 1.0
    ) -> dict[str, cluster_pb2.TopologyResponse]:
        """`Cluster.Topology` as each node that answers sees it."""
        return self._ask(
            names, lambda stub: stub.Topology.future(cluster_pb2.TopologyRequest(), timeout=timeout_s)
        )

    def waiting(self, names: Iterable[str], timeout_s: float = 1.0) -> dict[str, str]:
        """Nodes that run and belong to no cluster yet, with what they wait for."""
        found = {}
        for name in names:
            stub = cluster_pb2_grpc.ClusterStub(self.channel(self.addresses[name]))
            try:
                stub.Status(cluster_pb2.StatusRequest(), timeout=timeout_s)
            except grpc.RpcError as error:
                failure = self.failure_of(error, self.addresses[name])
                if failure.reason == "NOT_A_MEMBER":
                    found[name] = failure.message
        return found

    def _ask(
        self, names: Iterable[str], call: Callable[[cluster_pb2_grpc.ClusterStub], Any]
    ) -> dict[str, Any]:
        futures = {
            name: call(cluster_pb2_grpc.ClusterStub(self.channel(self.addresses[name]))) for name in names
        }
        answers: dict[str, Any] = {}
        for name, future in futures.items():
            try:
                answers[name] = future.result()
                self.failures.pop(name, None)
            except grpc.RpcError as error:
                self.failures[name] = self.failure_of(error, self.addresses[name])
        return answers


def missing_to_serve(
    names: Iterable[str], views: Mapping[str, cluster_pb2.TopologyResponse], shards: int
) -> list[str]:
    """What a cluster still lacks, in words; empty when it serves: every node answers, every shard has a leader, and all
    its replicas know the same one. (A node without a replica of the shard only guesses.)
    """
    missing = [f"{name} does not answer" for name in names if name not in views]
    leaders: dict[int, set[str]] = {shard: set() for shard in range(shards)}
    for name, view in views.items():
        for placement in view.shards:
            if name in placement.replicas:
                leaders.setdefault(placement.shard, set()).add(placement.leader)
    leaderless = [str(shard) for shard, known in sorted(leaders.items()) if not known or "" in known]
    disputed = [str(shard) for shard, known in sorted(leaders.items()) if len(known) > 1 and "" not in known]
    if leaderless and views:
        missing.append(f"no leader known everywhere for shard {', '.join(leaderless)}")
    if disputed:
        missing.append(f"nodes name different leaders for shard {', '.join(disputed)}")
    return missing


def shards_behind(name: str, statuses: Mapping[str, cluster_pb2.StatusResponse]) -> list[int]:
    """Shards in which a node has applied less than their leader (`statuses` of the leaders taken before the node's own).
    A shard without a known leader counts as behind.
    """
    applied_by_leader: dict[int, int] = {}
    for status in statuses.values():
        for shard in status.shards:
            if shard.leader == status.node.name:
                applied_by_leader[shard.shard] = max(
                    shard.applied_index, applied_by_leader.get(shard.shard, 0)
                )
    return [
        shard.shard
        for shard in statuses[name].shards
        if shard.shard not in applied_by_leader or shard.applied_index < applied_by_leader[shard.shard]
    ]
