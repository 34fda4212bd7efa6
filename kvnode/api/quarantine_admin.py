"""Lets administrators read and discard a shard's quarantined eventual writes."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import islice

from kvapi.v1 import cluster_pb2
from kvnode.api.validation.kv import check_shard
from kvnode.codec.messages import CollectCommand, Command
from kvnode.errors import KvnodeError, NotLeader, Unavailable
from kvnode.routing.coroutines import propose
from kvnode.routing.operation import Services
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.request_context import RequestContext
from kvnode.shard.replica import Replica
from kvnode.types import NodeName, Seconds, Shard

WAIT_MAX: Seconds = 5.0
PAGE_WRITES_MAX = 256
PAGE_SIZE_BYTES = 1024 * 1024
"""The size at which a page ends. With its last write, it stays below the 4 MiB that gRPC clients accept."""


@dataclass(frozen=True, kw_only=True)
class QuarantineAdmin:
    """Serves `Cluster.Quarantined` and `Cluster.DiscardQuarantined`."""

    me: NodeName
    loop: asyncio.AbstractEventLoop
    shard_map: ShardMap
    replicas: Mapping[Shard, Replica]
    services: Services

    async def read(self, request: cluster_pb2.QuarantinedRequest) -> cluster_pb2.QuarantinedResponse:
        """Return one page of writes. The read is linearizable, so a lagging replica omits none."""
        context = RequestContext(self.loop.time() + WAIT_MAX)
        await self.services.router.read_index(self._replica(request.shard), context)
        quarantine = self._replica(request.shard).machine.eventual.quarantine
        response = cluster_pb2.QuarantinedResponse(count=quarantine.count, last_number=quarantine.total)
        limit = min(request.limit or PAGE_WRITES_MAX, PAGE_WRITES_MAX)
        size_bytes = 0
        for number, write in islice(quarantine.writes_after(request.after), limit):
            response.writes.add(
                number=number,
                key=write.key,
                value=write.value,
                deletion=write.change is None,
                hlc=write.hlc,
                ttl_left_ms=write.ttl_left_ms,
            )
            size_bytes += write.size_bytes
            if size_bytes >= PAGE_SIZE_BYTES:
                break
        return response

    async def discard(
        self, request: cluster_pb2.DiscardQuarantinedRequest
    ) -> cluster_pb2.DiscardQuarantinedResponse:
        """Discard as many of the writes as one log entry allows, and return how many of them remain."""
        shard = request.shard
        context = RequestContext(self.loop.time() + WAIT_MAX)
        replica = self._replica(shard)
        leader = await self.services.router.leader(shard, context, for_write=True)
        if leader != self.me:
            address = self.shard_map.address(leader)
            message = f"shard {shard}: {self.me} is not the leader; send the request to {leader} at {address}"
            raise NotLeader(message, shard=shard, leader=address)
        self.services.local.check_hosted(replica)
        command = Command(collect=CollectCommand(discard_quarantined=request.up_to))
        result = await propose(self.services, replica, command, context)
        if isinstance(result, KvnodeError):
            raise result
        quarantine = replica.machine.eventual.quarantine
        remaining = min(request.up_to, quarantine.total) - quarantine.discarded
        return cluster_pb2.DiscardQuarantinedResponse(remaining=max(0, remaining))

    def _replica(self, shard: Shard) -> Replica:
        check_shard(shard, self.shard_map)
        if shard not in self.replicas:
            raise Unavailable(f"{self.me} has no replica of shard {shard}; use another node", shard=shard)
        return self.replicas[shard]
