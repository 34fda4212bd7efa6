"""Tests how kvctl decides that a cluster is ready and that a node has caught up."""

from __future__ import annotations

import pytest

from kvapi.v1 import cluster_pb2, kv_pb2
from kvctl.remote.probe import ClusterProbe, lagging_shards, non_members, readiness_problems


def view(*leaders: str, replicas: tuple[str, ...] = ("n1", "n2")) -> cluster_pb2.TopologyResponse:
    """Return a topology with these shard leaders."""
    shards = [
        cluster_pb2.ShardPlacement(shard=shard, leader=leader, replicas=replicas)
        for shard, leader in enumerate(leaders)
    ]
    return cluster_pb2.TopologyResponse(shards=shards)


@pytest.mark.parametrize(
    ("views", "missing"),
    [
        ({"n1": view("n1", "n2"), "n2": view("n1", "n2")}, []),
        ({"n1": view("n1", "n2")}, ["n2 does not respond"]),
        ({"n1": view("n1", ""), "n2": view("n1", "n2")}, ["not all replicas know a leader for shard 1"]),
        ({"n1": view("n1", "n1"), "n2": view("n1", "n2")}, ["replicas disagree on the leader of shard 1"]),
        ({"n1": view("n1"), "n2": view("n1")}, ["not all replicas know a leader for shard 1"]),
        ({}, ["n1 does not respond", "n2 does not respond"]),
    ],
)
def test_cluster_is_ready_if_all_nodes_respond_and_agree_on_leaders(
    views: dict[str, cluster_pb2.TopologyResponse], missing: list[str]
) -> None:
    assert readiness_problems(["n1", "n2"], views, 2) == missing


def test_leader_view_of_node_without_replica_is_ignored() -> None:
    """In a cluster larger than the replication factor, some nodes only guess a shard's leader."""
    views = {"n1": view("n1"), "n2": view("n1"), "n3": view("n2")}
    assert readiness_problems(["n1", "n2", "n3"], views, 1) == []


def status(name: str, **applied: int) -> cluster_pb2.StatusResponse:
    """Return a status with the applied indexes `s0` and `s1`. n1 leads shard 0, and n2 leads shard 1."""
    shards = [
        cluster_pb2.ShardStatus(
            shard=shard, leader=leader, applied_index=applied[f"s{shard}"], role=kv_pb2.ROLE_FOLLOWER
        )
        for shard, leader in ((0, "n1"), (1, "n2"))
    ]
    return cluster_pb2.StatusResponse(node=cluster_pb2.Member(name=name), shards=shards)


def test_node_lags_if_leader_has_applied_more() -> None:
    """A shard whose leader did not respond counts as lagging."""
    leaders = {"n1": status("n1", s0=10, s1=3), "n2": status("n2", s0=8, s1=7)}
    assert lagging_shards("n3", leaders | {"n3": status("n3", s0=9, s1=7)}) == [0]
    assert lagging_shards("n3", leaders | {"n3": status("n3", s0=10, s1=8)}) == []
    assert lagging_shards("n3", {"n1": leaders["n1"], "n3": status("n3", s0=10, s1=7)}) == [1]


def test_node_that_reuses_a_name_is_a_member() -> None:
    """`kvctl cluster remove` deletes a node's data as soon as the node is not a member."""
    older = cluster_pb2.TopologyResponse(epoch=1, members=[{"name": "n1"}, {"name": "n5"}])
    newer = cluster_pb2.TopologyResponse(epoch=2, members=[{"name": "n1"}, {"name": "n4~2"}])
    assert non_members(["n1", "n4", "n5"], {"n5": older, "n1": newer}) == ["n5"]


def test_invited_node_is_a_member_before_it_has_joined(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a restore, `kvctl cluster up` must not advise to remove the nodes that are still joining."""
    view = cluster_pb2.TopologyResponse(epoch=1, members=[{"name": "n1"}])
    invited = {"member": {"name": "n2"}, "waits_for": "start it"}
    asking = {"member": {"name": "n3", "uid": "u"}, "waits_for": "add it"}
    with ClusterProbe({}) as probe:
        listed = cluster_pb2.NodesResponse(nodes=[invited, asking])
        monkeypatch.setattr(probe, "_call_all", lambda names, call: {"n1": listed})
        assert probe.non_members(["n1", "n2", "n3"], {"n1": view}) == ["n3"]
