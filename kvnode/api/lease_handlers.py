"""Validates and serves the lease methods of the `KV` service."""

from __future__ import annotations

from dataclasses import dataclass

from google.protobuf.message import Message as LibraryMessage

from kvapi.v1 import kv_pb2
from kvcommon.lease_ids import shard_of_lease
from kvnode import limits
from kvnode.api.admission import AdmissionController
from kvnode.api.methods import LeaseRequest
from kvnode.api.validation import kv, lease
from kvnode.errors import split_in_progress
from kvnode.leases.router import LeaseRouter
from kvnode.observability.rpc import make_current
from kvnode.routing.proposer import Proposer
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.request_context import RequestContext


@dataclass(eq=False, repr=False)
class LeaseHandlers:
    """Serves `Grant`, `Renew`, `Revoke` and `Leases`."""

    router: LeaseRouter
    shard_map: ShardMap
    proposer: Proposer
    admission: AdmissionController

    async def serve(self, request: LeaseRequest, context: RequestContext) -> LibraryMessage:
        """Serve a request and return its response."""
        make_current(context.timeline)
        self._validate(request)
        self.proposer.check_no_split_restore()
        if isinstance(request, kv_pb2.GrantRequest):
            return await self.router.grant(request, context)
        if isinstance(request, kv_pb2.RenewRequest):
            # The entry node has already counted a forwarded renewal.
            renew = self.router.renew if context.hops else self._renew
            return await renew(request, context)
        if isinstance(request, kv_pb2.RevokeRequest):
            return await self.router.revoke(request, context)
        return await self.router.leases(request, context)

    def _validate(self, request: LeaseRequest) -> None:
        if self.shard_map.is_frozen:  # A lease may be from a shard that this node does not know yet.
            raise split_in_progress()
        if isinstance(request, kv_pb2.GrantRequest):
            lease.check_grant(request, self.shard_map)
        elif isinstance(request, kv_pb2.RenewRequest):
            lease.check_renew(request, self.shard_map)
        elif isinstance(request, kv_pb2.RevokeRequest):
            lease.check_leases("lease", [request.lease], self.shard_map)
        if not isinstance(request, kv_pb2.GrantRequest):
            kv.check_shard(request.shard, self.shard_map)

    async def _renew(self, request: kv_pb2.RenewRequest, context: RequestContext) -> kv_pb2.RenewResponse:
        """Serve a renewal within its caller's own limit, regardless of other load (invariant 21)."""
        shards = len(set(map(shard_of_lease, request.leases)))
        weight = 1 + len(request.leases) + limits.RENEW_CALL_WEIGHT * shards
        weight += sum(limits.RENEW_KEY_WEIGHT + len(expected.key) // 64 for expected in request.keys)
        self.admission.begin_renewal(context.flow, weight)
        try:
            return await self.router.renew(request, context)
        finally:
            self.admission.renewals.release(context.flow, weight)
