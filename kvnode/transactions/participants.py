"""Two-phase commit's requests, on the shards that this node leads. `shard/transaction_requests` says what each of them needs;
here it is waited for."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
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
QUIET_ROUNDS_MAX = 3
"""How often a collection waits for locks before it leaves the field to transactions that lock."""


class Participants:
    """The receiving side, for peers and for this node's own coordinators."""

    def __init__(
        self,
        local: LocalReplicas,
        shards: int,
        vote_within: Seconds,
        recorder: Recorder,
        deciding: Mapping[Txn, asyncio.Task[Any]],
    ) -> None:
        """`shards`: of the cluster. `vote_within`: how long a vote may wait for locks."""
        self._local = local
        self._shards = shards
        self._vote_within = vote_within
        self._loop = local.driver.loop
        self.deciding = deciding
        """Of this node's coordinators."""
        self.handlers: dict[type, Any] = {
            PrepareRequest: timed(recorder, "txn/prepare", STRONG, self.serve),
            DecideRequest: timed(recorder, "txn/decide", STRONG, self.serve),
            ResolveRequest: timed(recorder, "txn/resolve", STRONG, self.serve),
            CollectRequest: timed(recorder, "txn/collect", STRONG, self.collect),
            TransactionStatusRequest: self.serve,
        }

    def _context(self, deadline: Seconds | None, timeline: Timeline = UNTIMED) -> RequestContext:
        now = self._loop.time()
        remaining = self._vote_within if deadline is None else min(self._vote_within, deadline - now)
        return RequestContext(now + time_to_serve(remaining), timeline=timeline)

    def _check(self, request: Any) -> None:
        """What a coordinator of this release never sends must not reach a log."""
        shards = (request.anchor, *request.participants) if isinstance(request, PrepareRequest) else ()
        size = len(request.transaction.id)
        if size != TRANSACTION_ID_SIZE_BYTES or any(shard >= self._shards for shard in shards):
            raise InvalidRequest("transaction", f"none has an id of {size} bytes and the shards {shards}")

    def _led(self, shard: Shard) -> Replica:
        replica = self._local.replicas.get(shard)
        if replica is None:
            raise StaleShardMap(f"this node holds no replica of shard {shard}", shard=shard)
        if not replica.is_leader:
            raise NotLeader(
                f"shard {shard}: this node does not lead it", shard=shard, leader_name=replica.raft.leader
            )
        return replica

    # ---- votes and ends ---------------------------------------------------------------------------------------------

    async def serve(self, request: Any, deadline: Seconds | None = None, timeline: Timeline = UNTIMED) -> Any:
        """What a coordinator hears, or whoever pushes. A vote waits for older transactions, and has younger ones pushed."""
        self._check(request)
        deciding = (
            self.deciding.get(txn_of(request.transaction))
            if isinstance(request, TransactionStatusRequest)
            else None
        )
        if deciding is not None and request.push:
            await asyncio.wait((deciding,), timeout=self._vote_within)  # It need not be undone to end.
        replica = self._led(
            request.anchor if isinstance(request, DecideRequest | TransactionStatusRequest) else request.shard
        )
        txn = txn_of(request.transaction)
        context = self._context(deadline, timeline)
        locks = self._local.locks
        steps = STEPS[type(request)](request, replica.machine)
        result = None
        try:
            while True:
                try:
                    step = steps.send(result)
                except StopIteration as end:
                    return self._served(replica, end.value)
                if step is None:
                    await self._local.read_barrier(replica, replica.raft.leader, context)
                elif isinstance(step, Locks):
                    locks.give_back(replica, txn)
                    await locks.until_free(replica, step, context, txn, txn)
                else:
                    result = await self._local.propose(replica, step, context)
        finally:
            locks.give_back(replica, txn)
            if isinstance(request, PrepareRequest) and request.turn:
                # (From here on its locks keep the next one's read waiting.)
                self._local.turns.end(request.turn, request.shard)

    def _served(self, replica: Replica, answer: Any) -> Any:
        if isinstance(answer, DecideResponse) or (
            isinstance(answer, PrepareResponse) and answer.state == PREPARED
        ):
            revision = answer.index if isinstance(answer, PrepareResponse) else None
            answer.served.CopyFrom(self._local.served(replica, STRONG, b"", revision=revision))
        return answer

    # ---- reading without locks --------------------------------------------------------------------------------------

    async def collect(
        self, request: CollectRequest, deadline: Seconds | None = None, timeline: Timeline = UNTIMED
    ) -> CollectResponse:
        """One shard's part of a read-only transaction, at a moment when nothing of it is locked for writing."""
        replica = self._led(request.shard)
        context = self._context(deadline, timeline)
        await self._local.read_barrier(replica, replica.raft.leader, context)
        if not await self._local.locks.until_quiet(
            replica, locks_of(request.part), QUIET_ROUNDS_MAX, context
        ):
            raise Conflict(
                f"shard {request.shard}: transactions that write hold the keys all the time",
                shard=request.shard,
            )
        reading = ReadSet(replica.machine)
        part = request.part
        matched = reading.matches(part.compare)
        then = reading.results(part.then, 0) if matched else []
        otherwise = reading.results(part.otherwise, 0)
        return CollectResponse(
            matched=matched,
            then=then,
            otherwise=otherwise,
            fingerprint=reading.fingerprint,
            served=self._local.served(replica, STRONG, b""),
        )
