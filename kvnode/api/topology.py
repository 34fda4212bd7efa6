"""Serves `Cluster.Locate`, `Cluster.Topology` and `Cluster.Members`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from kvapi.v1 import cluster_pb2
from kvapi.v1.message_pb2 import NODE_STATE_FAILED, NODE_STATE_INACTIVE
from kvcommon.hashing import KEY_HASH
from kvnode import rules
from kvnode.errors import InvalidRequest
from kvnode.peer.header import PeerHeaders
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.protocol.placement.cluster_map import HOLDS, REMOVE, ClusterMap
from kvnode.protocol.placement.zones import zone_warnings
from kvnode.routing.router import Router
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.node_status import NodeStatus
from kvnode.shard.replica import Replica
from kvnode.types import Hlc, NodeName, Origin, Shard


@dataclass(frozen=True, kw_only=True)
class TopologyHandlers:
    """Describes the members, shards and leaders of the cluster as this node sees them."""

    me: Origin
    advertise: str
    loop: asyncio.AbstractEventLoop
    hlc_now: Callable[[], Hlc]
    shard_map: ShardMap
    replicas: Mapping[Shard, Replica]
    router: Router
    detector: FailureDetector
    headers: PeerHeaders
    status: NodeStatus
    cluster_map: Callable[[], ClusterMap]

    async def locate(self, request: cluster_pb2.LocateRequest) -> cluster_pb2.LocateResponse:
        """Return the shard, leader and replicas of a key.

        A node that does not host the shard reports the preferred leader.
        """
        key = request.key or request.key_text.encode()
        if not key:
            raise InvalidRequest("key", f"must not be empty; a key has 1 to {rules.KEY_SIZE_BYTES_MAX} bytes")
        shard_map = self.shard_map
        shard = shard_map.shard_of(key)
        return cluster_pb2.LocateResponse(
            shard=shard,
            leader=shard_map.address(self._leader_of(shard)),
            replicas=[shard_map.address(name) for name in shard_map.replicas[shard]],
            epoch=shard_map.epoch,
        )

    def _leader_of(self, shard: int) -> NodeName:
        known = self.router.leader_of(shard)
        return known if known or shard in self.replicas else self.shard_map.replicas[shard][0]

    async def topology(self, request: cluster_pb2.TopologyRequest) -> cluster_pb2.TopologyResponse:
        """Return the shard map, with the leaders that this node knows."""
        shard_map = self.shard_map
        cluster_map = self.cluster_map()
        response = cluster_pb2.TopologyResponse(
            epoch=shard_map.epoch,
            cluster_id=self.headers.cluster_id,
            members=self.list_members(),
            key_hash=KEY_HASH,
            hlc=self.hlc_now(),
            warnings=zone_warnings(cluster_map),
            copies=cluster_map.copies,
            hosts=sum(member.plan == HOLDS for member in cluster_map.members),
            split_target=cluster_map.split.shards,
            earlier_shards=[split.shards_before for split in cluster_map.splits],
            generation=cluster_map.history,
        )
        for shard, replicas in enumerate(shard_map.replicas):
            replica = self.replicas.get(shard)
            response.shards.add(
                shard=shard,
                leader=self._leader_of(shard),
                term=replica.raft.term if replica else 0,
                replicas=replicas,
            )
        return response

    async def members(self, request: cluster_pb2.MembersRequest) -> cluster_pb2.MembersResponse:
        """Return the members as this node sees them."""
        return cluster_pb2.MembersResponse(members=self.list_members(), epoch=self.shard_map.epoch)

    def list_members(self) -> list[cluster_pb2.Member]:
        """Return this node and its peers, sorted by name."""
        now = self.loop.time()
        members = {self.me.node: self.own_member()}
        links = self.detector.reachability.links
        for view in self.detector.snapshot(now):
            if view.node != self.me.node:
                members[view.node] = self._member(
                    view.node,
                    advertised_address=self._if_not_mapped(view.node, links[view.node].advertised),
                    state=view.state,
                    incarnation=view.incarnation,
                    uid=self.headers.uids.get(view.node, ""),
                    phi=round(view.phi, 3),
                    last_heard_ms=int((now - view.last_heard) * 1000) if view.last_heard is not None else 0,
                )
        return [members[name] for name in sorted(members)]

    def own_member(self) -> cluster_pb2.Member:
        """Return the description of this node."""
        return self._member(
            self.me.node,
            advertised_address=self._if_not_mapped(self.me.node, self.advertise),
            state=self.status.state(),
            incarnation=self.me.incarnation,
            uid=self.headers.uid,
        )

    def _member(self, name: NodeName, **fields: Any) -> cluster_pb2.Member:
        member = cluster_pb2.Member(name=name, address=self.shard_map.address(name), **fields)
        member.cordoned = any(
            other.cordoned and other.name == name and other.plan != REMOVE
            for other in self.cluster_map().members
        )
        if member.state not in (NODE_STATE_FAILED, NODE_STATE_INACTIVE):
            report = self.detector.degradation.report_of(name)
            member.degraded = report.degraded
            member.recently_degraded = report.recently_degraded
        return member

    def _if_not_mapped(self, name: NodeName, address: str) -> str:
        return "" if address == self.shard_map.address(name) else address
