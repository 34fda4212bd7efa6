"""Tests the advice that an operator receives when a membership change or an upgrade cannot proceed."""

from __future__ import annotations

import asyncio

import pytest

from kvapi.v1 import cluster_pb2, members_pb2
from kvclient import AsyncClient, KvError
from kvnode import cluster_version
from kvnode.api.members_admin import MembersAdmin
from kvnode.codec.messages import Command, TermStartCommand
from kvnode.errors import ChangeRefused, NoLeader, OutcomeUnknown
from kvnode.protocol.raft import leader
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.workloads.upgrade import FINISH, NEXT
from tests.support.in_memory_cluster import InMemoryCluster, on_in_memory_cluster
from tests.support.node_services import cluster_service


def admin(cluster: SimulatedCluster) -> MembersAdmin:
    """Return the membership admin service of n1, the initial leader of shard 0."""
    return cluster_service(cluster.node("n1")).members


@on_in_memory_cluster
async def test_change_without_a_majority_names_the_unreachable_voters(cluster: InMemoryCluster) -> None:
    """The advice is the same for refused connections and for timeouts, which leave the outcome unknown."""
    cluster.cut_off = {"n2", "n3"}
    await asyncio.sleep(5)
    for is_refused, error in ((True, NoLeader), (False, OutcomeUnknown)):
        cluster.cut_off_is_dead = is_refused
        with pytest.raises(
            error, match=r"unreachable nodes n[23], n[23].*Start them.*stop n1.*kvnode force-new-cluster"
        ):
            await cluster_service(cluster.nodes["n1"]).members.change(FINISH)


@on_simulated_cluster()
async def test_list_shows_invited_and_waiting_nodes_with_the_next_step(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """n3 has restarted with an empty directory, n4 is invited, and n5 asks to join without an invitation."""
    await admin(cluster).change(
        cluster_pb2.ChangeMembersRequest(add={"name": "n4", "address": "127.0.0.1:7404"})
    )
    for name in ("n3", "n5"):
        sender = {"from_node": name, "from_uid": f"empty-{name}"}
        await cluster.node("n1").membership.controller.on_join(
            members_pb2.JoinRequest(message=sender, address=f"{name}:1")
        )
    listed = await admin(cluster).nodes(cluster_pb2.NodesRequest())
    advice = [
        (node.member.name, node.waits_for.rpartition(": ")[2]) for node in listed.nodes if node.waits_for
    ]
    assert advice == [("n4", "start it"), ("n3", "kvctl node replace n3"), ("n5", "kvctl node add n5=n5:1")]


@on_simulated_cluster()
async def test_upgrade_is_not_finished_while_a_member_is_down(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The down member may still run the previous release, so no member upgrades its data directory."""
    prepared: list[int] = []
    monkeypatch.setattr(cluster_version, "newest", lambda: NEXT)
    for name in cluster.nodes:
        monkeypatch.setattr(cluster.node(name).membership.controller, "prepare_version", prepared.append)
    cluster.nodes["n3"].kill()
    with pytest.raises(ChangeRefused, match="n3 does not answer"):
        await admin(cluster).change(FINISH)
    assert (cluster.node("n1").map.level, prepared) == (cluster_version.MAX_SUPPORTED, [])


@on_simulated_cluster()
async def test_new_command_is_not_proposed_until_the_upgrade_is_finished(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A replica of the previous release would halt at the entry."""
    monkeypatch.setattr(cluster_version, "newest", lambda: NEXT)
    monkeypatch.setitem(cluster_version.NEW_COMMANDS, "delete", NEXT)
    await kv.put("key", "value")
    with pytest.raises(KvError, match=f"delete needs cluster version {NEXT}.*finish-upgrade"):
        await kv.delete("key")
    await admin(cluster).change(FINISH)
    await asyncio.sleep(1)
    assert await kv.delete("key")


@pytest.mark.parametrize("name", ["n1", "n2"])
@on_simulated_cluster()
async def test_upgrade_is_not_finished_if_a_member_cannot_upgrade_its_data_directory(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """The previous release would open that directory and then find entries that it cannot read."""
    monkeypatch.setattr(cluster_version, "newest", lambda: NEXT)
    monkeypatch.setattr(cluster.node(name).membership.controller, "prepare_version", lambda following: False)
    with pytest.raises(ChangeRefused, match=f"{name} has no disk space"):
        await admin(cluster).change(FINISH)
    assert cluster.node("n1").map.level == cluster_version.MAX_SUPPORTED


@on_simulated_cluster()
async def test_partitioned_leader_does_not_report_that_nothing_needs_to_change(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Its successor may have changed the map already."""
    request = cluster_pb2.ChangeMembersRequest(add={"name": "n4", "address": "127.0.0.1:7404"})
    await admin(cluster).change(request)
    await admin(cluster).change(request)
    cluster.cut_off("n1")
    with pytest.raises(OutcomeUnknown):
        await admin(cluster).change(request)


@on_simulated_cluster()
async def test_moves_that_were_planned_for_an_older_map_are_dropped(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The plan to shrink a shard loses against a change that restores the replication factor."""
    node = cluster.node("n1")
    raft = node.replicas[0].raft
    with monkeypatch.context() as patch:
        patch.setattr(node.membership.controller, "_maybe_start_moves", lambda: None)
        await admin(cluster).change(cluster_pb2.ChangeMembersRequest(copies=1))
        raft.commits_paused = True
        with pytest.raises(OutcomeUnknown):
            await admin(cluster).change(cluster_pb2.ChangeMembersRequest(copies=3))
    last_index = raft.log.last_index
    await cluster.until(lambda: raft.log.last_index > last_index)
    raft.commits_paused = False
    await cluster.until(lambda: node.map.copies == 3)
    epoch = node.map.epoch
    await asyncio.sleep(1)
    assert node.map.epoch == epoch


@on_simulated_cluster(4, 1)
async def test_learner_neither_hinders_a_transfer_nor_counts_for_a_majority(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = cluster.node(cluster.leader().name)
    replica = node.replicas[0]
    raft = replica.raft
    await admin(cluster).change(cluster_pb2.ChangeMembersRequest(copies=4))
    await cluster.until(lambda: raft.configuration.learners)
    monkeypatch.setattr(node.membership.mover, "tick", lambda: None)
    (learner,) = raft.configuration.learners
    await cluster.until(lambda: leader.is_caught_up(raft, learner))
    await asyncio.sleep(1)
    transfer = node.peers.transfer
    voter = next(peer for peer in raft.progress if peer != learner)
    with monkeypatch.context() as patch:
        patch.setattr(transfer, "_healthy", lambda peers, state: [peer for peer in peers if peer != voter])
        assert not transfer.others_are_a_majority(replica)
    # Only the learner counts as caught up during a backlog, because it receives only committed entries.
    leader.propose(raft, [Command(hlc=replica.clock(), term_start=TermStartCommand()).encode()] * 1000)
    assert transfer.offer(replica)
