"""Serves two-phase commit requests for the shards that this node leads.

`shard/transaction_requests` yields the steps of each request, and this module performs and awaits them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from kvapi.v1 import kv_pb2
from kvapi.v1.two_phase_commit_pb2 import (
    CollectRequest,
    CollectResponse,
    DecideRequest,
    DecideResponse,
    PrepareRequest,
    PrepareResponse,
    ResolveRequest,
    TransactionStatusRequest,
)
from kvnode.errors import Conflict, InvalidRequest, NotLeader, StaleShardMap
from kvnode.observability.recorder import Recorder
from kvnode.observability.stages import UNTIMED, Timeline
from kvnode.observability.timed import timed
from kvnode.protocol.two_phase_commit.locks import Locks
from kvnode.protocol.two_phase_commit.messages import PREPARED, txn_of
from kvnode.routing.local_replicas import LocalReplicas
from kvnode.runtime.request_context import RequestContext, time_to_serve
from kvnode.shard.evaluate import ReadSet, locks_of
from kvnode.shard.replica import Replica
from kvnode.shard.transaction_requests import STEPS
from kvnode.types import Seconds, Shard, Txn

STRONG = kv_pb2.CONSISTENCY_STRONG
TRANSACTION_ID_SIZE_BYTES = 16
LOCK_WAIT_ROUNDS_MAX = 3
"""The number of lock releases that a lock-free read waits for before its transaction must take locks."""


@dataclass(eq=False, repr=False)
class Participants:
    """Runs the participant's side of two-phase commit, for coordinators on this node and on peers."""

    local: LocalReplicas
    shards: int
    """The cluster's shard count."""
    vote_within: Seconds
    """The longest time that a prepare waits for locks."""
    recorder: Recorder
    deciding: Mapping[Txn, asyncio.Task[Any]]
    """The decisions that this node's coordinators are committing."""

    def __post_init__(self) -> None:
        self._loop = self.local.driver.loop
        self.handlers: dict[type, Any] = {
            PrepareRequest: timed(self.recorder, "txn/prepare", STRONG, self.serve),
            DecideRequest: timed(self.recorder, "txn/decide", STRONG, self.serve),
            ResolveRequest: timed(self.recorder, "txn/resolve", STRONG, self.serve),
            CollectRequest: timed(self.recorder, "txn/collect", STRONG, self.collect),
            TransactionStatusRequest: self.serve,
        }

    def _context(self, deadline: Seconds | None, timeline: Timeline = UNTIMED) -> RequestContext:
        now = self._loop.time()
        remaining = self.vote_within if deadline is None else min(self.vote_within, deadline - now)
        return RequestContext(now + time_to_serve(remaining), timeline=timeline)

    def _check(self, request: Any) -> None:
        """Reject a malformed transaction id or an unknown shard, which must never reach the log."""
        shards = (request.anchor, *request.participants) if isinstance(request, PrepareRequest) else ()
        size = len(request.transaction.id)
        if size != TRANSACTION_ID_SIZE_BYTES or any(shard >= self.shards for shard in shards):
            raise InvalidRequest(
                "transaction",
                f"expected an id of {TRANSACTION_ID_SIZE_BYTES} bytes and shards below {self.shards}, "
                f"but got {size} bytes and shards {shards}",
            )

    def _leader_replica(self, shard: Shard) -> Replica:
        replica = self.local.replicas.get(shard)
        if replica is None:
            raise StaleShardMap(f"this node has no replica of shard {shard}", shard=shard)
        if not replica.is_leader:
            raise NotLeader(
                f"shard {shard}: this node is not the leader", shard=shard, leader_name=replica.raft.leader
            )
        return replica

    # ---- prepare, decide and resolve -----------------------------------------------------------------------

    async def serve(self, request: Any, deadline: Seconds | None = None, timeline: Timeline = UNTIMED) -> Any:
        """Serve a prepare, decide, resolve or status request.

        A prepare waits for older conflicting transactions and pushes younger ones.
        """
        self._check(request)
        txn = txn_of(request.transaction)
        if isinstance(request, TransactionStatusRequest) and request.push and txn in self.deciding:
            # The transaction is about to finish, so wait for it instead of aborting it.
            await asyncio.wait((self.deciding[txn],), timeout=self.vote_within)
        replica = self._leader_replica(
            request.anchor if isinstance(request, DecideRequest | TransactionStatusRequest) else request.shard
        )
        context = self._context(deadline, timeline)
        locks = self.local.locks
        steps = STEPS[type(request)](request, replica.machine)
        result = None
        try:
            while True:
                try:
                    step = steps.send(result)
                except StopIteration as end:
                    return self._served(replica, end.value)
                if step is None:
                    await self.local.read_barrier(replica, replica.raft.leader, context)
                elif isinstance(step, Locks):
                    locks.release(replica, txn)
                    await locks.until_free(replica, step, context, txn, txn)
                else:
                    result = await self.local.propose(replica, step, context)
        finally:
            locks.release(replica, txn)
            if isinstance(request, PrepareRequest) and request.turn:
                # From here on, the transaction's locks block the next transaction's read.
                self.local.contention.release(request.turn, request.shard)

    def _served(self, replica: Replica, response: Any) -> Any:
        if isinstance(response, DecideResponse) or (
            isinstance(response, PrepareResponse) and response.state == PREPARED
        ):
            revision = response.index if isinstance(response, PrepareResponse) else None
            response.served.CopyFrom(self.local.served(replica, STRONG, b"", revision=revision))
        return response

    # ---- reading without locks -----------------------------------------------------------------------------

    async def collect(
        self, request: CollectRequest, deadline: Seconds | None = None, timeline: Timeline = UNTIMED
    ) -> CollectResponse:
        """Read one shard's part of a read-only transaction, at a moment when none of it is write-locked."""
        replica = self._leader_replica(request.shard)
        context = self._context(deadline, timeline)
        await self.local.read_barrier(replica, replica.raft.leader, context)
        if not await self.local.locks.until_unlocked(
            replica, locks_of(request.part), LOCK_WAIT_ROUNDS_MAX, context
        ):
            raise Conflict(
                f"shard {request.shard}: other transactions keep the keys locked for writing",
                shard=request.shard,
            )
        read_set = ReadSet(replica.machine)
        part = request.part
        matched = read_set.matches(part.compare)
        then = read_set.results(part.then, 0) if matched else []
        otherwise = read_set.results(part.otherwise, 0)
        return CollectResponse(
            matched=matched,
            then=then,
            otherwise=otherwise,
            fingerprint=read_set.fingerprint,
            served=self.local.served(replica, STRONG, b""),
        )
