"""Chooses how and where a transaction runs.

A transaction within one shard is one log entry, and one that spans shards uses two-phase commit. Both run on
the leader of the anchor shard. A read-only transaction is first tried without locks or log entries.
"""

from __future__ import annotations

from kvapi.v1 import kv_pb2, replication_pb2
from kvnode.errors import InvalidRequest
from kvnode.protocol.two_phase_commit.locks import Interval
from kvnode.routing import session
from kvnode.routing.local_replicas import LocalReplicas
from kvnode.routing.router import STRONG, Router
from kvnode.runtime.request_context import RequestContext
from kvnode.shard.client_sessions import TxnResult
from kvnode.shard.evaluate import ReadSet, locks_of
from kvnode.transactions.coordinators import Coordinators
from kvnode.transactions.split import ShardedTxn, split

READS_MAX = 4
"""The number of lock-free attempts of a read-only transaction within one shard before it takes locks."""


class TransactionRouter:
    """Serves validated `KV.Txn` requests."""

    def __init__(self, router: Router, local: LocalReplicas, coordinators: Coordinators) -> None:
        self._router = router
        self._coordinators = coordinators
        self._local = local

    async def txn(self, request: kv_pb2.TxnRequest, context: RequestContext) -> kv_pb2.TxnResponse:
        """Run a transaction and return its response.

        The session token of the last `Served` entry covers the request's token and all shards involved.
        """
        parts = split(request, self._router.map)
        try:
            response = await self._serve(request, parts, context)
        finally:
            self._local.contention.release(request.turn)
        if response.served and not context.hops:
            response.served[-1].session = session.merge(
                [request.session, *(served.session for served in response.served)]
            )
        return response

    async def _serve(
        self, request: kv_pb2.TxnRequest, parts: ShardedTxn, context: RequestContext
    ) -> kv_pb2.TxnResponse:
        found = await self._read_only(request, parts, context) if parts.reads_only else None
        if found is not None:
            return found
        leader = await self._router.leader(parts.anchor, context, for_write=True)
        if leader != self._router.me:
            forwarded: kv_pb2.TxnResponse = await self._router.forward(
                leader, request, context, is_write=not parts.reads_only
            )
            return forwarded
        if len(parts.parts) == 1 and not parts.reads_only:
            return await self._transact(request, parts, context)
        for part in parts.parts.values():
            part.traceparent = context.timeline.traceparent
            part.writer = request.request.session
        return await self._coordinators.run(request, parts, context)

    async def _read_only(
        self, request: kv_pb2.TxnRequest, parts: ShardedTxn, context: RequestContext
    ) -> kv_pb2.TxnResponse | None:
        """Try a read-only transaction without locks. Return None if it needs locks."""
        if len(parts.parts) == 1:
            return await self._read(request, parts, context)
        # If the request was forwarded, the entry node has already tried this.
        return None if context.hops else await self._coordinators.read(request, parts, context)

    async def _transact(
        self, request: kv_pb2.TxnRequest, parts: ShardedTxn, context: RequestContext
    ) -> kv_pb2.TxnResponse:
        """Run a transaction within one shard as a single log entry."""
        part = parts.parts[parts.anchor]
        replica = self._local.replica(parts.anchor)
        command = replication_pb2.Command(transact=replication_pb2.TransactCommand(part=part))
        if request.HasField("request"):
            command.request.CopyFrom(request.request)
        result = await self._local.execute(
            replica, command, locks_of(part, replica.machine.sequence_suffix), context
        )
        if not isinstance(result, TxnResult):
            raise InvalidRequest(
                "request",
                "this request id was already used for a request that was not a transaction; use a new id",
            )
        response = kv_pb2.TxnResponse.FromString(result.response)
        for position in response.read_at[:1]:
            position.shard = replica.shard
        response.served.append(self._local.served(replica, STRONG, b""))
        return response

    async def _read(
        self, request: kv_pb2.TxnRequest, parts: ShardedTxn, context: RequestContext
    ) -> kv_pb2.TxnResponse | None:
        """Run a read-only transaction within one shard with ReadIndex.

        Return None if writers keep interfering.
        """
        shard = parts.anchor
        part = parts.parts[parts.anchor]
        replica = self._local.replicas.get(shard)
        other = (
            self._router.other_replica(shard)
            if replica is None
            else await self._router.leader_if_disk_full(replica, context)
        )
        if other or replica is None:
            forwarded: kv_pb2.TxnResponse = await self._router.forward(
                other, request, context, is_write=False
            )
            return forwarded
        index = await self._router.read_index(replica, context)
        wanted = locks_of(part)
        targets: list[bytes | Interval] = [*wanted.reads, *wanted.ranges]
        for _ in range(READS_MAX):
            for keys in targets:
                await self._local.locks.until_readable(replica, keys, index, context)
            read_set = ReadSet(replica.machine)
            succeeded = read_set.matches(part.compare)
            results = read_set.results(part.then if succeeded else part.otherwise, 0)
            prepare_index = self._local.locks.lowest_prepare_index(replica, wanted)
            if prepare_index is None or read_set.newest < prepare_index:
                # Every row that was read is older than every unresolved prepare, so the result is the state
                # just before the first of them.
                response = kv_pb2.TxnResponse(succeeded=succeeded, results=results)
                response.served.append(self._local.served(replica, STRONG, b""))
                return response
            index = prepare_index
        return None
