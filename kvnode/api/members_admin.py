"""Who belongs to the cluster, for operators: `Cluster.ChangeMembers` and `Cluster.Nodes`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from kvapi.v1 import cluster_pb2, members_pb2, message_pb2
from kvnode import cluster_version
from kvnode.errors import NoLeader, OutcomeUnknown
from kvnode.protocol.placement.cluster_map import held_by
from kvnode.protocol.placement.rebalancer import next_moves
from kvnode.protocol.two_phase_commit.messages import InDoubt, NotSent
from kvnode.security.principal import CALLER
from kvnode.types import Seconds

if TYPE_CHECKING:
    from kvnode.node import Node

ASK_MAX: Seconds = 4.0
"""How long the leader of shard 0 is looked for."""


class MembersAdmin:
    """Of one node, which may be any."""

    def __init__(self, node: Node, members: Callable[[], Sequence[cluster_pb2.Member]]) -> None:
        self._node = node
        self._members = members

    async def change(self, request: cluster_pb2.ChangeMembersRequest) -> cluster_pb2.ChangeMembersResponse:
        """Has the leader of shard 0 decide; what was decided goes on by itself."""
        return (await ask_for_change(self._node, members_pb2.ChangeRequest(wish=request))).answer

    async def nodes(self, request: cluster_pb2.NodesRequest) -> cluster_pb2.NodesResponse:
        """Every member with its shards, then who waits to be one."""
        node = self._node
        known = {member.name: member for member in self._members()}
        cluster_map = node.map
        response = cluster_pb2.NodesResponse(
            epoch=cluster_map.epoch,
            copies=cluster_map.copies,
            moving=_moving(cluster_map),
            waits_for=node.keeper.waits_for(),
            level=cluster_map.level,
            level_max=cluster_version.newest(),
        )
        leaders = [node.router.leader_of(shard) for shard in range(len(cluster_map.shards))]
        for member in cluster_map.members:
            shown = known.get(member.name) or cluster_pb2.Member(
                name=member.name, address=member.address, state=message_pb2.NODE_STATE_INACTIVE
            )
            one = response.nodes.add(member=shown, zone=member.zone, plan=member.plan)
            for number in held_by(cluster_map, member.name):
                place = cluster_map.shards[number]
                holds = member.name in (*place.now.voters, *place.now.followers)
                stays = not place.HasField("next") or member.name in (
                    *place.next.voters,
                    *place.next.followers,
                )
                (one.shards if holds else one.arriving).append(number)
                if not stays:
                    one.leaving.append(number)
            one.leads.extend(number for number, name in enumerate(leaders) if name == member.name)
            if not member.uid:
                one.waits_for = "it is invited, and has not come yet: start it"
        for name, newcomer in node.keeper.waiting().items():
            state = message_pb2.NODE_STATE_INACTIVE
            stranger = cluster_pb2.Member(name=name, address=newcomer.address, uid=newcomer.uid, state=state)
            is_back = any(one.name == name and one.uid for one in cluster_map.members)
            cure = f"kvctl node replace {name}" if is_back else f"kvctl node add {name}={newcomer.address}"
            response.nodes.add(
                member=stranger,
                zone=newcomer.zone,
                waits_for=f"its data directory is empty, and it waits to be taken in: {cure}",
            )
        return response


async def ask_for_change(node: Node, request: members_pb2.ChangeRequest) -> members_pb2.ChangeResponse:
    """Of the leader of shard 0, in the name of whoever calls."""
    request.by.user, request.by.id = CALLER.get().name, CALLER.get().token
    what, advice = (
        ("the members", "see kvctl node list")
        if request.HasField("wish")
        else ("who may do what", "repeat it")
    )
    try:
        response: members_pb2.ChangeResponse = await node.keeper.leaders.ask(
            0, request, node.loop.time() + ASK_MAX
        )
    except InDoubt as error:
        why = _missing_majority(node) or str(error)
        raise OutcomeUnknown(f"the change may have been made, or not; {advice}: {why}", shard=0) from error
    except NotSent as error:
        why = _missing_majority(node) or f"{error}; try again"
        raise NoLeader(f"shard 0 has no leader, so that nobody can change {what}: {why}", shard=0) from error
    return response


def _moving(cluster_map: members_pb2.ClusterMap) -> int:
    """Shards that move, and whether others will as soon as all are well."""
    following = next_moves(cluster_map, [member.name for member in cluster_map.members])
    return sum(shard.HasField("next") for shard in cluster_map.shards) + len(following)


def _missing_majority(node: Node) -> str:
    """Return advice for the operator if too few voters of shard 0 answer, and an empty string otherwise."""
    voters = node.map.shards[0].now.voters
    silent = [name for name in voters if name != node.me.node and node.membership.detector.suspected(name)]
    if 2 * len(silent) < len(voters):
        return ""
    names = ", ".join(silent)
    return (
        f"{names} do not answer, and without them there is no majority. Start them with their data directories. Only if "
        f"these are lost for good: stop {node.me.node}, and see what `kvnode force-new-cluster` says there"
    )
