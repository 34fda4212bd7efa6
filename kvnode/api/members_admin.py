"""Who belongs to the cluster, for operators: `Cluster.ChangeMembers` and `Cluster.Nodes`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from kvapi.v1 import cluster_pb2, members_pb2, message_pb2
from kvnode import cluster_version
from kvnode.errors import NoLeader, OutcomeUnknown
from kvnode.membership.controller import ClusterMapController
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.protocol.placement.cluster_map import held_by
from kvnode.protocol.placement.rebalancer import next_moves
from kvnode.protocol.two_phase_commit.messages import InDoubt, NotSent
from kvnode.routing.router import Router
from kvnode.security.principal import CALLER
from kvnode.types import NodeName, Seconds

ASK_MAX: Seconds = 4.0
"""How long the leader of shard 0 is looked for."""


@dataclass(frozen=True, kw_only=True)
class MapChangeClient:
    """Requests changes of members or access rules, and explains to the operator why one failed."""

    me: NodeName
    loop: asyncio.AbstractEventLoop
    controller: ClusterMapController
    detector: FailureDetector

    async def request(self, request: members_pb2.ChangeRequest) -> members_pb2.ChangeResponse:
        """Send a change to the leader of shard 0 on behalf of the current caller."""
        request.by.user = CALLER.get().name
        request.by.id = CALLER.get().token
        what, advice = (
            ("the members", "see kvctl node list")
            if request.HasField("wish")
            else ("who may do what", "repeat it")
        )
        try:
            return await self.controller.request_change(request, self.loop.time() + ASK_MAX)
        except InDoubt as error:
            why = self._missing_majority() or str(error)
            raise OutcomeUnknown(
                f"the change may have been made, or not; {advice}: {why}", shard=0
            ) from error
        except NotSent as error:
            why = self._missing_majority() or f"{error}; try again"
            raise NoLeader(
                f"shard 0 has no leader, so that nobody can change {what}: {why}", shard=0
            ) from error

    def _missing_majority(self) -> str:
        """Return advice for the operator if too few voters of shard 0 answer, or else an empty string."""
        voters = self.controller.map.shards[0].now.voters
        silent = [name for name in voters if name != self.me and self.detector.suspected(name)]
        if 2 * len(silent) < len(voters):
            return ""
        names = ", ".join(silent)
        return (
            f"{names} do not answer, and without them there is no majority. Start them with their data "
            f"directories. Only if these are lost for good: stop {self.me}, and see what "
            "`kvnode force-new-cluster` says there"
        )


@dataclass(frozen=True, kw_only=True)
class MembersAdmin:
    """Lists and changes the members of the cluster. Any node can serve these requests."""

    controller: ClusterMapController
    changes: MapChangeClient
    router: Router
    list_members: Callable[[], Sequence[cluster_pb2.Member]]

    async def change(self, request: cluster_pb2.ChangeMembersRequest) -> cluster_pb2.ChangeMembersResponse:
        """Has the leader of shard 0 decide; what was decided goes on by itself."""
        return (await self.changes.request(members_pb2.ChangeRequest(wish=request))).answer

    async def nodes(self, request: cluster_pb2.NodesRequest) -> cluster_pb2.NodesResponse:
        """Every member with its shards, then who waits to be one."""
        known = {member.name: member for member in self.list_members()}
        cluster_map = self.controller.map
        response = cluster_pb2.NodesResponse(
            epoch=cluster_map.epoch,
            copies=cluster_map.copies,
            moving=_moving(cluster_map),
            waits_for=self.controller.waits_for(),
            level=cluster_map.level,
            level_max=cluster_version.newest(),
        )
        leaders = [self.router.leader_of(shard) for shard in range(len(cluster_map.shards))]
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
        for name, newcomer in self.controller.waiting().items():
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


def _moving(cluster_map: members_pb2.ClusterMap) -> int:
    """Shards that move, and whether others will as soon as all are well."""
    following = next_moves(cluster_map, [member.name for member in cluster_map.members])
    return sum(shard.HasField("next") for shard in cluster_map.shards) + len(following)
