"""Serves `Cluster.ChangeMembers` and `Cluster.Nodes`, with which operators manage the cluster's members."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass

from kvapi.v1 import cluster_pb2, members_pb2, message_pb2
from kvcommon.member_names import node_of
from kvnode import cluster_version
from kvnode.errors import NoLeader, OutcomeUnknown
from kvnode.membership.controller import ACTIVE, RECOVERING, ClusterMapController
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.protocol.placement.cluster_map import HOLDS, REMOVE, held_by, names_in, wanted
from kvnode.protocol.placement.rebalancer import next_moves
from kvnode.protocol.placement.zones import zone_warnings
from kvnode.protocol.two_phase_commit.messages import InDoubt, NotSent
from kvnode.routing.router import Router
from kvnode.security.principal import CALLER
from kvnode.types import NodeName, Seconds, Shard

CHANGE_TIMEOUT: Seconds = 4.0
"""The time for which a change request keeps trying to reach the leader of shard 0."""


@dataclass(frozen=True, kw_only=True)
class MapChangeClient:
    """Requests changes of the cluster map, and explains to the operator why one failed."""

    me: NodeName
    loop: asyncio.AbstractEventLoop
    controller: ClusterMapController
    detector: FailureDetector

    async def request(self, request: members_pb2.ChangeRequest) -> members_pb2.ChangeResponse:
        """Send a change to the leader of shard 0 on behalf of the current caller."""
        request.by.user = CALLER.get().name
        request.by.id = CALLER.get().token
        what, advice = "the access rules", "repeat it to be sure"
        if request.HasField("wish"):
            what, advice = "the members", "see kvctl node list"
        elif request.HasField("backup"):
            what, advice = "the time of the last backup", "see kvnode_last_backup_timestamp_seconds"
        try:
            return await self.controller.request_change(request, self.loop.time() + CHANGE_TIMEOUT)
        except InDoubt as error:
            cause = self._missing_majority() or str(error)
            raise OutcomeUnknown(
                f"the change may or may not have been applied ({advice}): {cause}", shard=0
            ) from error
        except NotSent as error:
            cause = self._missing_majority() or f"{error}; try again"
            raise NoLeader(f"cannot change {what} because shard 0 has no leader: {cause}", shard=0) from error

    def _missing_majority(self) -> str:
        """Return advice for the operator if too few voters of shard 0 respond, or else an empty string."""
        voters = self.controller.map.shards[0].now.voters
        unreachable = [name for name in voters if name != self.me and self.detector.suspected(name)]
        if 2 * len(unreachable) < len(voters):
            return ""
        names = ", ".join(unreachable)
        return (
            f"there is no majority without the unreachable nodes {names}. Start them with their data "
            "directories. Only if their data is permanently lost, "
            f"stop {self.me} and run `kvnode force-new-cluster` there"
        )


@dataclass(frozen=True, kw_only=True)
class MembersAdmin:
    """Lists and changes the members of the cluster. Any node can serve these requests."""

    controller: ClusterMapController
    changes: MapChangeClient
    router: Router
    me: NodeName
    detector: FailureDetector
    stored_shards: Container[Shard]
    list_members: Callable[[], Sequence[cluster_pb2.Member]]

    async def change(self, request: cluster_pb2.ChangeMembersRequest) -> cluster_pb2.ChangeMembersResponse:
        """Submit a membership change to the leader of shard 0. Any shard moves continue in the background."""
        return (await self.changes.request(members_pb2.ChangeRequest(wish=request))).answer

    async def nodes(self, request: cluster_pb2.NodesRequest) -> cluster_pb2.NodesResponse:
        """List every member with its shards, followed by the nodes that are waiting to join."""
        known = {member.name: member for member in self.list_members()}
        cluster_map = self.controller.map
        response = cluster_pb2.NodesResponse(
            epoch=cluster_map.epoch,
            copies=cluster_map.copies,
            moving=_moving(cluster_map),
            waits_for=self.controller.wait_reason(),
            level=cluster_map.level,
            level_max=cluster_version.newest(),
            leader_zone=cluster_map.leader_zone,
            warnings=zone_warnings(cluster_map),
            split_target=cluster_map.split.shards,
        )
        leaders = [self.router.leader_of(shard) for shard in range(len(cluster_map.shards))]
        for member in cluster_map.members:
            info = known.get(member.name) or cluster_pb2.Member(
                name=member.name, address=member.address, state=message_pb2.NODE_STATE_INACTIVE
            )
            entry = response.nodes.add(member=info, zone=member.zone, plan=member.plan)
            for number in held_by(cluster_map, member.name):
                placement = cluster_map.shards[number]
                is_hosted = member.name in names_in(placement.now)
                (entry.shards if is_hosted else entry.arriving).append(number)
                if member.name not in names_in(wanted(placement)):
                    entry.leaving.append(number)
            handoffs = self._handoffs(member)
            if self.detector.state(member.name) in (ACTIVE, RECOVERING):
                entry.leaving.extend(handoffs)
            elif handoffs and member.plan != REMOVE:
                response.warnings.append(
                    f"{member.name} is down and may have the only copy of eventual writes: "
                    "start it before you remove it"
                )
            entry.leads.extend(number for number, name in enumerate(leaders) if name == member.name)
            if not member.uid:
                entry.waits_for = "it was added but has not joined yet: start it"
        for name, candidate in self.controller.join_candidates().items():
            state = message_pb2.NODE_STATE_INACTIVE
            info = cluster_pb2.Member(name=name, address=candidate.address, uid=candidate.uid, state=state)
            is_replacement = any(
                node_of(member.name) == name and member.uid for member in cluster_map.members
            )
            command = (
                f"kvctl node replace {name}"
                if is_replacement
                else f"kvctl node add {name}={candidate.address}"
            )
            response.nodes.add(
                member=info,
                zone=candidate.zone,
                waits_for=f"its data directory is empty, and it is waiting to join: {command}",
            )
        return response

    def _handoffs(self, member: members_pb2.MapMember) -> list[Shard]:
        """Return the shards that have left a draining member, which last reported that it stores them."""
        cluster_map = self.controller.map
        if member.plan == HOLDS:
            return []
        held = held_by(cluster_map, member.name)
        others = [shard for shard in range(len(cluster_map.shards)) if shard not in held]
        if member.name == self.me:
            return [shard for shard in others if shard in self.stored_shards]
        return [shard for shard in others if member.name in self.detector.peers_storing(shard)]


def _moving(cluster_map: members_pb2.ClusterMap) -> int:
    """Return the number of moves in progress, plus those that would start next if all nodes were up."""
    planned = next_moves(cluster_map, [member.name for member in cluster_map.members])
    return sum(shard.HasField("next") for shard in cluster_map.shards) + len(planned)
