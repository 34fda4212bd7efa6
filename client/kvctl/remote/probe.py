"""Queries each node of a cluster for its own view, for readiness checks and status tables.

The calls are read-only and never follow redirects.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import grpc

from kvapi.v1 import cluster_pb2, cluster_pb2_grpc
from kvcommon.member_names import node_of
from kvctl.cli.errors import NO_ANSWER, CliError, successes
from kvctl.remote.channels import Channels


class ClusterProbe(Channels):
    """Queries nodes by name. Nodes that do not respond in time are omitted from the results."""

    def __init__(self, addresses: Mapping[str, str]) -> None:
        """Create a probe. `addresses` maps node names to "host:port"."""
        super().__init__()
        self.addresses = dict(addresses)
        self.failures: dict[str, CliError] = {}
        """The error of the last call to each node, if that call failed."""

    def status(self, names: Iterable[str], timeout_s: float = 1.0) -> dict[str, cluster_pb2.StatusResponse]:
        """Call `Cluster.Status` concurrently, and return the responses that arrive within `timeout_s`
        seconds.
        """
        return self._call_all(
            names, lambda stub: stub.Status.future(cluster_pb2.StatusRequest(), timeout=timeout_s)
        )

    def topology(
        self, names: Iterable[str], timeout_s: float = 1.0
    ) -> dict[str, cluster_pb2.TopologyResponse]:
        """Call `Cluster.Topology` concurrently, and return the responses by node name."""
        return self._call_all(
            names, lambda stub: stub.Topology.future(cluster_pb2.TopologyRequest(), timeout=timeout_s)
        )

    def non_members(
        self, names: Iterable[str], views: Mapping[str, cluster_pb2.TopologyResponse]
    ) -> list[str]:
        """Work like the function `non_members`, but leave out invited nodes, which the views do not list."""
        unlisted = non_members(names, views)
        if not unlisted:
            return []
        newest = max(views, key=lambda name: views[name].epoch)
        lists = self._call_all(
            [newest], lambda stub: stub.Nodes.future(cluster_pb2.NodesRequest(), timeout=1.0)
        )
        # A node that only asks to join has both a uid and a reason to wait.
        members = [
            node_of(node.member.name)
            for response in lists.values()
            for node in response.nodes
            if not (node.member.uid and node.waits_for)
        ]
        return [name for name in unlisted if name not in members]

    def waiting(self, names: Iterable[str], timeout_s: float = 1.0) -> dict[str, str]:
        """Return the nodes that are running but have not joined a cluster, each with the reason."""
        found = {}
        for name in names:
            try:
                self.cluster(self.addresses[name]).Status(cluster_pb2.StatusRequest(), timeout=timeout_s)
            except grpc.RpcError as error:
                failure = self.failure_of(error, self.addresses[name])
                if failure.reason == "NOT_A_MEMBER":
                    found[name] = failure.message
        return found

    def is_silent(self, name: str) -> bool:
        """Return True if the last call to a node got no response at all, as while the node starts."""
        failure = self.failures.get(name)
        return failure is not None and failure.label == NO_ANSWER and failure.reason != "NOT_A_MEMBER"

    def _call_all(
        self, names: Iterable[str], call: Callable[[cluster_pb2_grpc.ClusterStub], Any]
    ) -> dict[str, Any]:
        futures = {name: call(self.cluster(self.addresses[name])) for name in names}
        responses = {name: self.result_of(future, self.addresses[name]) for name, future in futures.items()}
        for name, response in responses.items():
            if isinstance(response, CliError):
                self.failures[name] = response
                if response.message.endswith("connection refused"):  # The node may be about to listen.
                    self.disconnect(self.addresses[name])
            else:
                self.failures.pop(name, None)
        return successes(responses)


def lists_member(view: cluster_pb2.TopologyResponse, name: str) -> bool:
    """Return True if the node is a member. A node that reuses a name is listed with a suffix, as n4~2."""
    return any(node_of(member.name) == name for member in view.members)


def non_members(names: Iterable[str], views: Mapping[str, cluster_pb2.TopologyResponse]) -> list[str]:
    """Return the nodes that the newest view does not list, or an empty list if there is no view."""
    newest = max(views.values(), key=lambda view: view.epoch, default=None)
    return [name for name in names if newest is not None and not lists_member(newest, name)]


def readiness_problems(
    names: Iterable[str], views: Mapping[str, cluster_pb2.TopologyResponse], shards: int
) -> list[str]:
    """Return the reasons why the cluster is not ready, or an empty list if it is.

    A cluster is ready when every node responds and all replicas of each shard agree on a leader. A node's
    view of a shard that it does not host is only a guess, and is ignored.
    """
    missing = [f"{name} does not respond" for name in names if name not in views]
    shards = max([shards, *(len(view.shards) for view in views.values())])  # A split raises the number.
    leaders: dict[int, set[str]] = {shard: set() for shard in range(shards)}
    for name, view in views.items():
        for placement in view.shards:
            if name in placement.replicas:
                leaders.setdefault(placement.shard, set()).add(placement.leader)
    leaderless = [str(shard) for shard, known in sorted(leaders.items()) if not known or "" in known]
    disputed = [str(shard) for shard, known in sorted(leaders.items()) if len(known) > 1 and "" not in known]
    if leaderless and views:
        missing.append(f"not all replicas know a leader for shard {', '.join(leaderless)}")
    if disputed:
        missing.append(f"replicas disagree on the leader of shard {', '.join(disputed)}")
    return missing


def lagging_shards(name: str, statuses: Mapping[str, cluster_pb2.StatusResponse]) -> list[int]:
    """Return the shards in which a node has applied fewer entries than the leader, or that have no leader.

    The leaders' entries in `statuses` must have been fetched before the node's own.
    """
    applied_by_leader: dict[int, int] = {}
    for status in statuses.values():
        for shard in status.shards:
            if shard.leader == status.node.name:
                known = applied_by_leader.get(shard.shard, 0)
                applied_by_leader[shard.shard] = max(known, shard.applied_index)
    return [
        shard.shard
        for shard in statuses[name].shards
        if shard.shard not in applied_by_leader or shard.applied_index < applied_by_leader[shard.shard]
    ]
