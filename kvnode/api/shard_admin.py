"""Serves `Cluster.TransferLeadership` and `Cluster.Superseded`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import accumulate

from kvapi.v1 import cluster_pb2
from kvnode.api.validation.kv import check_shard
from kvnode.errors import InvalidRequest, NoLeader, NotLeader
from kvnode.membership.addresses import Addresses
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.protocol.placement.cluster_map import ClusterMap, member_of
from kvnode.protocol.placement.leaders import Rank
from kvnode.protocol.raft import leader
from kvnode.routing.router import LEADER_WAIT_MAX, Router
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.driver import Driver
from kvnode.runtime.timeouts import wait_for_change
from kvnode.shard.replica import Replica
from kvnode.shard.superseded import operation_id
from kvnode.shard.waiters import ShardWaiters
from kvnode.types import NodeName, Origin, Seconds, Shard

TRANSFER_WAIT_MAX: Seconds = 5.0
SUPERSEDED_SIZE_BYTES_MAX = 3 * 1024 * 1024
"""The size of the listed writes. gRPC clients accept a response of 4 MiB by default."""


@dataclass(frozen=True, kw_only=True)
class ShardAdmin:
    """Serves operators' requests about the shards that this node hosts."""

    me: Origin
    loop: asyncio.AbstractEventLoop
    shard_map: ShardMap
    replicas: Mapping[Shard, Replica]
    router: Router
    driver: Driver
    detector: FailureDetector
    addresses: Addresses
    cluster_map: Callable[[], ClusterMap]
    ranks: Callable[[], Mapping[NodeName, Rank]]

    async def transfer_leadership(
        self, request: cluster_pb2.TransferLeadershipRequest
    ) -> cluster_pb2.TransferLeadershipResponse:
        """Transfer a shard's leadership, and wait until the new leader is known."""
        check_shard(request.shard, self.shard_map)
        await self._wait_for_stable_leader(request.shard)
        replica = self.replicas.get(request.shard)
        if replica is None or not replica.is_leader:
            known = self.router.leader_of(request.shard)
            if not known:
                raise NoLeader(
                    f"shard {request.shard} has no leader known to {self.me.node}; try again",
                    shard=request.shard,
                )
            address = self.shard_map.address(known)
            message = (
                f"shard {request.shard}: {self.me.node} is not the leader; "
                f"send the request to {known} at {address}"
            )
            raise NotLeader(message, shard=request.shard, leader=address)
        to = self._target(replica, request.to)
        if to == self.me.node:
            return cluster_pb2.TransferLeadershipResponse(leader=self.me.node, term=replica.raft.term)
        now = self.loop.time()
        reachability = self.detector.reachability
        if to in reachability.links and (
            reachability.cannot_call(to, now) or reachability.links[to].avoids_leading
        ):
            raise InvalidRequest(
                "to",
                f"cannot transfer shard {request.shard} to {to}, "
                f"which is not reachable at {self.addresses.of(to)}; see kvctl health",
            )
        if not leader.start_transfer(replica.raft, to, now, replica.raft.settings.election_timeout_max):
            raise InvalidRequest(
                "to",
                f"cannot transfer shard {request.shard} to {to[:64] or 'another node'} now; "
                f"its voters are {', '.join(replica.raft.voters)}",
            )
        self.driver.wake(request.shard)
        until = now + replica.raft.settings.election_timeout_max + TRANSFER_WAIT_MAX
        while not replica.raft.leader or replica.raft.leader == self.me.node:
            if self.loop.time() >= until:
                raise NoLeader(
                    f"shard {request.shard}: {to} has not taken over yet; see kvctl topology",
                    shard=request.shard,
                )
            await wait_for_change(
                self.loop.create_future(), until, [replica.waiters], ShardWaiters.for_leader
            )
            if replica.is_leader and replica.raft.transfer is None:
                raise NoLeader(
                    f"shard {request.shard}: {to} did not take over, and {self.me.node} is still the leader; "
                    "try again",
                    shard=request.shard,
                )
        return cluster_pb2.TransferLeadershipResponse(leader=replica.raft.leader, term=replica.raft.term)

    async def _wait_for_stable_leader(self, shard: Shard) -> None:
        """Wait a bounded time for an election or another transfer to end, such as one of the balancer."""
        until = self.loop.time() + LEADER_WAIT_MAX
        while (replica := self.replicas.get(shard)) is not None and self.loop.time() < until:
            if replica.raft.leader and replica.raft.transfer is None:
                return
            await wait_for_change(
                self.loop.create_future(), until, [replica.waiters], ShardWaiters.for_leader
            )

    def _target(self, replica: Replica, wanted: str) -> NodeName:
        """Return the member that `wanted` names, or else the best follower. Refuse an avoided node."""
        ranks = self.ranks()
        if not wanted:
            voters = [peer for peer in replica.raft.progress if peer in replica.raft.configuration.voters]
            healthy = [peer for peer in voters if self.detector.healthy(peer)]
            fit = [peer for peer in healthy if not ranks.get(peer, Rank()).is_avoided]
            return leader.most_advanced_follower(replica.raft, fit or healthy) or ""
        member = member_of(self.cluster_map(), wanted)
        to = wanted if member is None else member.name
        rank = ranks.get(to, Rank())
        if to != self.me.node and rank.is_avoided and ranks.get(self.me.node, Rank()) < rank:
            reason = f"is cordoned; run kvctl node uncordon {wanted}"
            if not rank.is_cordoned:
                fault = "is degraded or was so recently"
                if not (rank.is_degraded or rank.was_degraded):
                    fault = "has a broken link or had one recently"
                reason = f"{fault}, and would hand it back; see kvctl health"
            raise InvalidRequest("to", f"cannot transfer shard {replica.shard} to {to}, which {reason}")
        return to

    async def superseded(self, request: cluster_pb2.SupersededRequest) -> cluster_pb2.SupersededResponse:
        """List the superseded eventual writes in this node's shards, newest first."""
        check_shard(request.shard, self.shard_map)
        wanted = [request.shard] if request.HasField("shard") else list(self.replicas)
        response = cluster_pb2.SupersededResponse()
        for replica in (self.replicas[shard] for shard in wanted if shard in self.replicas):
            response.total += replica.machine.eventual.superseded.total
            for record in replica.machine.eventual.superseded.latest(request.limit or 100):
                response.writes.add(
                    operation_id=operation_id(replica.shard, record.origin, record.sequence)
                    + self.shard_map.operation_suffix,
                    key=record.key,
                    revision=record.revision,
                    reason=record.outcome.reason,
                    superseded_by=record.outcome.by,
                    shard=replica.shard,
                    hlc=record.hlc,
                )
        latest = sorted(response.writes, key=lambda write: -write.hlc)[: request.limit or 100]
        sizes = accumulate(write.ByteSize() for write in latest)
        count = sum(size_bytes <= SUPERSEDED_SIZE_BYTES_MAX for size_bytes in sizes)
        return cluster_pb2.SupersededResponse(total=response.total, writes=latest[:count])
