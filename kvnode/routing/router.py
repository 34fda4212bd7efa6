"""Chooses who serves a request: this node's replica, or another node.

A strong write goes to the shard's leader; a strong read to any replica that asks the leader for an index; everything else to
a replica that has what the caller's session, or staleness bound, demands. Never weakens what was asked: a replica that
cannot serve it waits, then forwards, then says so.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import Any

from kvapi.v1 import kv_pb2, replication_pb2
from kvnode import limits
from kvnode.errors import (
    DeadlineExpired,
    InvalidRequest,
    KvnodeError,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    SessionLost,
    Unavailable,
)
from kvnode.observability.child_span import ChildSpan
from kvnode.observability.stages import ADMISSION, FORWARD, LEADER_WAIT, REPLY
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.eventual.write import NO_TTL, Ttl, Write
from kvnode.protocol.two_phase_commit.locks import Interval, Locks
from kvnode.routing import session
from kvnode.routing.local_replicas import LocalReplicas
from kvnode.routing.responses import write_result
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.timeouts import wait_for_change
from kvnode.shard.client_sessions import TxnResult, WriteResult
from kvnode.shard.counters import number_of
from kvnode.shard.evaluate import keeps_ttl
from kvnode.shard.replica import Replica
from kvnode.shard.superseded import parse_operation_id
from kvnode.shard.waiters import ShardWaiters
from kvnode.types import Index, NodeName, Origin, Seconds, Shard

STRONG = kv_pb2.CONSISTENCY_STRONG
EVENTUAL = kv_pb2.CONSISTENCY_EVENTUAL
SESSION = kv_pb2.CONSISTENCY_SESSION
BOUNDED = kv_pb2.CONSISTENCY_BOUNDED
LEADER_WAIT_MAX: Seconds = 3.0
"""How long a request waits for a shard that has no leader; an election takes about one second."""
HOPELESS_WAIT_SHARE = 0.5
"""Share of the remaining time that it waits while no majority of the shard's replicas is heard: the caller shall learn in time
that nothing was written, on a busy machine, too."""
OPERATION_WAIT_MAX: Seconds = 0.5
"""How long a node asks another one what became of an eventual write, before it says what it knows itself."""
SESSION_WAIT_SHARE = 0.5
"""Share of the remaining time that a replica waits for what a session has seen, before it forwards."""


class Router:
    """The operations of `KV`, on validated requests."""

    def __init__(
        self,
        me: NodeName,
        shard_map: ShardMap,
        local: LocalReplicas,
        transport: Transport,
        healthy: Callable[[NodeName], bool],
    ) -> None:
        self.me = me
        self.map = shard_map
        self.local = local
        self._transport = transport
        self._healthy = healthy
        self._loop = local.driver.loop
        self._forwards = limits.SharedLimit("requests are forwarded", node=me)
        self._leader_waits = limits.SharedLimit("requests wait for leaders", node=me)
        self._slots: dict[NodeName, asyncio.Semaphore] = defaultdict(
            lambda: asyncio.Semaphore(limits.FORWARDS_PER_PEER_MAX)
        )

    @property
    def forwards_in_flight(self) -> int:
        """Requests that are with another node now, except renewals and parked reads."""
        return self._forwards.total

    @property
    def leader_waits(self) -> int:
        """Requests that wait to hear who leads a shard, except renewals."""
        return self._leader_waits.total

    # ---- choosing ---------------------------------------------------------------------------------------------------

    def leader_of(self, shard: Shard) -> NodeName:
        """The shard's leader as this node knows it; empty where it does not."""
        replica = self.local.replicas.get(shard)
        return replica.raft.leader if replica else ""

    def nearest(self, shard: Shard) -> NodeName:
        """A healthy replica on another node, the preferred leader first."""
        others = [name for name in self.map.replicas[shard] if name != self.me]
        healthy = [name for name in others if self._healthy(name)]
        if not others:
            raise Unavailable(f"shard {shard} has no other replica", shard=shard)
        return (healthy or others)[0]

    def leader_now(self, shard: Shard, for_write: bool) -> NodeName:
        """The shard's leader, or a replica that may know it; empty: there is something to wait for, see `leader`.

        A write waits for the end of a handing-over too; a read need not, the old leader serves it until it is deposed.
        """
        replica = self.local.replicas.get(shard)
        if replica is None:
            return self.nearest(shard)
        hands_over = for_write and replica.is_leader and replica.raft.transfer is not None
        return "" if hands_over else replica.raft.leader

    async def leader(self, shard: Shard, context: RequestContext, for_write: bool) -> NodeName:
        """The same, after an election or a handing-over, which is waited for within bounds."""
        if known := self.leader_now(shard, for_write):
            return known
        replica = self.local.replica(shard)
        now = self._loop.time()
        until = min(context.deadline, now + LEADER_WAIT_MAX)
        until_hopeless = min(until, now + HOPELESS_WAIT_SHARE * (context.deadline - now))
        while not (known := self.leader_now(shard, for_write)):
            if not self.local.intake.serving:
                message = (
                    f"{self.me} is stopping, and does not know who leads shard {shard} now; use another node"
                )
                raise Unavailable(message, shard=shard)
            if 2 * len(self.local.silent(replica)) >= len(replica.raft.voters):
                until = until_hopeless
            if self._loop.time() >= until:
                why = self.local.who_is_silent(replica) or ": an election is under way"
                raise NoLeader(
                    f"shard {shard} has no leader that {self.me} knows{why}; try again", shard=shard
                )
            if not context.is_renewal:
                self._leader_waits.acquire(context.user, limits.FORWARDS_IN_FLIGHT_MAX)
            context.timeline.enter(LEADER_WAIT)
            try:
                await wait_for_change(
                    self._loop.create_future(), until, [replica.waits], ShardWaiters.for_leader
                )
            finally:
                if not context.is_renewal:
                    self._leader_waits.release(context.user)
                context.timeline.enter(ADMISSION)
        return known

    async def forward(self, to: NodeName, request: Any, context: RequestContext, is_write: bool) -> Any:
        """The answer of another node; at most `HOPS_MAX` times for one request."""
        if context.is_renewal:
            return await self._send(to, request, context, is_write)
        self._forwards.acquire(context.user, limits.FORWARDS_IN_FLIGHT_MAX)
        try:
            if context.user and self._forwards.held_by(context.user) <= limits.FORWARDS_UNQUEUED_PER_USER:
                return await self._send(to, request, context, is_write)
            await self._take_slot(to, context)
            try:
                return await self._send(to, request, context, is_write)
            finally:
                self._slots[to].release()
        finally:
            self._forwards.release(context.user)

    async def _take_slot(self, to: NodeName, context: RequestContext) -> None:
        """Wait until one more request may be forwarded to the peer. Raises `DeadlineExpired`."""
        slots = self._slots[to]
        try:
            async with asyncio.timeout_at(context.deadline if slots.locked() else None):
                await slots.acquire()
        except TimeoutError:
            raise DeadlineExpired(
                f"the deadline passed in the queue of forwards to {to}; nothing was stored"
            ) from None

    async def forward_read(self, to: NodeName, request: Any, context: RequestContext) -> Any:
        """Forward a get or a range. A read that may wait there for a session or a turn counts as parked, not as a forward."""
        if request.consistency == SESSION or (isinstance(request, kv_pb2.GetRequest) and request.turn.wait):
            with context.parked:
                return await self._send(to, request, context, is_write=False)
        return await self.forward(to, request, context, is_write=False)

    async def _send(self, to: NodeName, request: Any, context: RequestContext, is_write: bool) -> Any:
        if not context.may_forward:
            raise NotLeader(
                f"{self.me} cannot serve the request, and it was forwarded {context.hops} times already",
                leader=self.map.address(to),
            )
        remaining = context.deadline - self._loop.time()
        if remaining <= 0:
            raise DeadlineExpired("the deadline passed before the request was forwarded; nothing was stored")
        try:
            with ChildSpan(context.timeline, FORWARD, REPLY, {"kvnode.node": to}):
                return await self._transport.forward(to, request, remaining, context.hops + 1)
        except PeerUnreachable as error:
            if is_write and not error.refused:
                raise OutcomeUnknown(
                    f"{self.me} forwarded the write to {to} and lost the connection: it may or may not take effect: "
                    "read the key before you write again",
                    node=to,
                ) from error
            raise NoLeader(
                f"{self.me} cannot forward the request to {to}: {error}; try again", node=to
            ) from error

    # ---- writes -----------------------------------------------------------------------------------------------------

    def put(self, request: kv_pb2.PutRequest, context: RequestContext) -> Awaitable[kv_pb2.PutResponse]:
        """Writes a key."""
        return self._write(request, request.value, kv_pb2.PutResponse, context)

    def delete(
        self, request: kv_pb2.DeleteRequest, context: RequestContext
    ) -> Awaitable[kv_pb2.DeleteResponse]:
        """Deletes a key."""
        return self._write(request, None, kv_pb2.DeleteResponse, context)

    async def _write(
        self, request: Any, value: bytes | None, response: Callable[..., Any], context: RequestContext
    ) -> Any:
        """Has a key written, or deleted where `value` is None: by the shard's leader, or an eventual write by any replica."""
        shard = self.map.shard_of(request.key)
        to = await self._writer(shard, request, context)
        if to != self.me:
            return await self.forward(to, request, context, is_write=True)
        replica = self.local.replica(shard)
        if request.consistency == EVENTUAL:
            ttl = NO_TTL if value is None else Ttl(request.ttl_ms, request.keep_ttl)
            write, acks = await self.local.accept(
                replica, request.key, value, request.acks, request.session, context, ttl
            )
            return response(**self.accepted(replica, request, write, acks))
        is_sequential = value is not None and request.sequential
        wanted = Locks(
            writes=(request.key + replica.machine.sequence_suffix if is_sequential else request.key,)
        )
        result = await self.local.execute(replica, self.command(request, value), wanted, context)
        return self._written(replica, request, value, write_result(result))

    async def _writer(self, shard: Shard, request: Any, context: RequestContext) -> NodeName:
        """Who takes a write."""
        if request.consistency == EVENTUAL:
            return self.me if shard in self.local.replicas else self.nearest(shard)
        return self.leader_now(shard, for_write=True) or await self.leader(shard, context, for_write=True)

    async def increment(
        self, request: kv_pb2.IncrementRequest, context: RequestContext
    ) -> kv_pb2.IncrementResponse:
        """Adds to a number. A strong increment is a transaction of one entry, so no lock outlives it."""
        shard = self.map.shard_of(request.key)
        to = await self._writer(shard, request, context)
        if to != self.me:
            forwarded: kv_pb2.IncrementResponse = await self.forward(to, request, context, is_write=True)
            return forwarded
        replica = self.local.replica(shard)
        by = request.by if request.HasField("by") else 1
        if request.consistency == EVENTUAL:
            number_of(request.key, replica.machine.version(request.key))
            write, acks = await self.local.accept(
                replica,
                request.key,
                by,
                request.acks,
                request.session,
                context,
                Ttl(request.ttl_ms, keeps_ttl(request)),
            )
            return kv_pb2.IncrementResponse(**self.accepted(replica, request, write, acks))
        bare = kv_pb2.IncrementRequest(key=request.key, by=by, ttl_ms=request.ttl_ms)
        for option in ("min", "max", "keep_ttl"):
            if request.HasField(option):
                setattr(bare, option, getattr(request, option))
        # (Out of bounds it answers what is there: the same operation in the other branch.)
        add = kv_pb2.BatchOperation(increment=bare)
        command = replication_pb2.Command()
        command.transact.part.then.append(add)
        command.transact.part.otherwise.append(add)
        if request.HasField("request"):
            command.request.CopyFrom(request.request)
        result = await self.local.execute(replica, command, Locks(writes=(request.key,)), context)
        done = kv_pb2.TxnResponse.FromString(result.response).results if isinstance(result, TxnResult) else []
        if len(done) != 1 or not done[0].HasField("increment"):
            raise InvalidRequest("request", "this id belongs to another request, which was no increment")
        response = done[0].increment
        response.served.CopyFrom(
            self.local.served(replica, STRONG, request.session, revision=response.revision)
        )
        return response

    def accepted(self, replica: Replica, request: Any, write: Write, acks: int) -> dict[str, Any]:
        """The fields of the answer to an eventual write."""
        put = kv_pb2.PutResponse.FromString(
            self.local.responses.accepted(replica, request.session, write, acks)
        )
        return {"operation_id": put.operation_id, "acks": put.acks, "served": put.served}

    @staticmethod
    def command(request: Any, value: bytes | None) -> replication_pb2.Command:
        """The log entry of a strong write; `value` None: a deletion."""
        command = replication_pb2.Command()
        write: Any = command.delete if value is None else command.put
        write.key = request.key
        if value is not None:
            write.value = value
            write.ttl_ms = request.ttl_ms
            write.lease = request.lease
            write.sequential = request.sequential
            write.keep_ttl = request.keep_ttl
        if request.HasField("if_revision"):
            write.if_revision = request.if_revision
        if request.HasField("request"):
            command.request.CopyFrom(request.request)
        return command

    def _written(self, replica: Replica, request: Any, value: bytes | None, result: WriteResult) -> Any:
        if value is None:
            served = self.local.served(replica, STRONG, request.session, revision=result.revision)
            return kv_pb2.DeleteResponse(revision=result.revision, served=served, found=result.existed)
        prefix = request.key if request.sequential else b""
        return kv_pb2.PutResponse.FromString(
            self.local.responses.written(replica, request.session, result, prefix)
        )

    # ---- reads ------------------------------------------------------------------------------------------------------

    async def get(self, request: kv_pb2.GetRequest, context: RequestContext) -> kv_pb2.GetResponse:
        """Reads a key."""
        if request.HasField("turn"):
            return await self._get_in_turn(request, context)
        shard = self.map.shard_of(request.key)
        replica = self.local.replicas.get(shard)
        forward_to = await self.prepare_read(shard, replica, request, request.key, context)
        if forward_to or replica is None:
            response: kv_pb2.GetResponse = await self.forward_read(forward_to, request, context)
            return response
        return self.shown(replica, request)

    async def _get_in_turn(self, request: kv_pb2.GetRequest, context: RequestContext) -> kv_pb2.GetResponse:
        """Reads a key that the caller may write: on the shard's leader, who knows whose turn it is."""
        shard = self.map.shard_of(request.key)
        turn = request.turn
        turns = self.local.turns
        leader = await self.leader(shard, context, for_write=True)
        if leader != self.me:
            response: kv_pb2.GetResponse = await self.forward_read(leader, request, context)
            return response
        replica = self.local.replica(shard)
        if turn.over:
            turns.end(turn.transaction)
            return kv_pb2.GetResponse(served=self.local.served(replica, STRONG, request.session))
        await turns.take(replica, request.key, turn, context)
        try:
            index = await self.read_index(replica, context)
            await self.local.locks.until_readable(replica, request.key, index, context)
        except BaseException:
            turns.end(turn.transaction)
            raise
        turns.prolong(request.key, turn.transaction)
        return self.shown(replica, request)

    def shown(self, replica: Replica, request: kv_pb2.GetRequest) -> kv_pb2.GetResponse:
        """What this node's replica answers to a get that it may serve."""
        return kv_pb2.GetResponse.FromString(
            self.local.responses.shown(replica, request.session, request.key, request.consistency)
        )

    async def prepare_read(
        self,
        shard: Shard,
        replica: Replica | None,
        request: kv_pb2.GetRequest | kv_pb2.RangeRequest,
        what: bytes | Interval,
        context: RequestContext,
    ) -> NodeName:
        """Waits until this node's replica may serve the read; or names the node to forward it to."""
        level = request.consistency
        if replica is None:
            return self.nearest(shard)
        if level == EVENTUAL:
            return ""
        index = None if level == STRONG else await self._wait_recent(replica, request, context)
        if index is None and level != STRONG:
            if not context.may_forward and not replica.is_leader:
                raise Unavailable(
                    f"shard {shard}: {self.me} is behind what was asked for, and so was the node that forwarded to it",
                    shard=shard,
                )
            leader = await self.leader(shard, context, for_write=False)
            if leader != self.me:
                return leader
            if level == SESSION:
                # An eventual write that only another replica holds: no read index brings it here.
                raise Unavailable(
                    f"shard {shard}: {self.me} does not have everything that the session has seen yet; try again",
                    shard=shard,
                )
            # (A leader that is behind a bound has not heard a majority for so long: it must ask, too.)
        if index is None:
            if other := await self.reader_instead(replica, context):
                return other
            index = await self.read_index(replica, context)
        # (What the session saw, or a majority confirmed, may be of a transaction that is not applied here yet.)
        await self.local.locks.until_readable(replica, what, index, context)
        return ""

    async def reader_instead(self, replica: Replica, context: RequestContext) -> NodeName:
        """The leader, where a full disk keeps this follower from catching up with it for a strong read; else empty."""
        if not replica.raft.disk_full or not context.may_forward:
            return ""
        leader = await self.leader(replica.shard, context, for_write=False)
        return "" if leader == self.me else leader

    async def _wait_recent(
        self, replica: Replica, request: kv_pb2.GetRequest | kv_pb2.RangeRequest, context: RequestContext
    ) -> Index | None:
        """Up to which index this replica may be read without a word of the leader; None: it is behind the session, though that
        was waited for, or behind the bound."""
        now = self._loop.time()
        if request.consistency == BOUNDED:
            staleness = replica.staleness(now)
            return (
                replica.applied
                if staleness is not None and staleness * 1000 <= request.max_staleness_ms
                else None
            )
        seen = session.position(session.decode(request.session), replica.shard) if request.session else None
        # The leader has nobody to forward to: what it does not hold it waits for.
        share = SESSION_WAIT_SHARE if context.may_forward and not replica.is_leader else 1.0
        until = now + (context.deadline - now) * share
        if not await self.local.wait_session(replica, seen, until, context):
            return None
        return seen.revision if seen else 0

    async def read_index(self, replica: Replica, context: RequestContext) -> Index:
        """See `LocalReplicas.read_barrier`. A leader that was deposed over the question is followed by asking the next one: the
        shard may only have been handed over, and callers without the SDK would see an error for it."""
        while True:
            leader = await self.leader(replica.shard, context, for_write=False)
            try:
                return await self.local.read_barrier(replica, leader, context)
            except NoLeader:
                if replica.raft.leader == leader:
                    raise

    # ---- what became of an eventual write ---------------------------------------------------------------------------

    async def operation(
        self, request: kv_pb2.OperationRequest, context: RequestContext
    ) -> kv_pb2.OperationResponse:
        """What became of an eventual write, as this node, or another replica, knows it."""
        try:
            shard, origin, sequence = parse_operation_id(request.operation_id)
        except ValueError as error:
            raise InvalidRequest(
                "operation_id",
                f"{request.operation_id[:200]!r} is not an operation id; expected SHARD.NODE.INCARNATION.SEQUENCE",
            ) from error
        _, at_sign, generation = request.operation_id.partition("@")
        if at_sign + generation != self.map.operation_suffix:
            raise SessionLost(
                f"operation {request.operation_id[:200]} is from another cluster, or from before a restore; read the key"
            )
        if not 0 <= shard < self.map.shards:
            raise InvalidRequest(
                "operation_id", f"there is no shard {shard}, the cluster has {self.map.shards}"
            )
        replica = self.local.replicas.get(shard)
        if replica is None:
            response: kv_pb2.OperationResponse = await self.forward(
                self.nearest(shard), request, context, is_write=False
            )
            return response
        known = self._operation(replica, origin, sequence)
        if (
            known.state in (kv_pb2.OPERATION_STATE_APPLIED, kv_pb2.OPERATION_STATE_SUPERSEDED)
            or not context.may_forward
        ):
            return known
        # Others may know more: the leader has applied the most, and who accepted the write knows whether it exists. So the
        # answers of different nodes do not go back in time, as long as these two can be asked.
        better = self.leader_of(shard)
        if better in ("", self.me):
            better = origin.node if known.state == kv_pb2.OPERATION_STATE_UNKNOWN else ""
        if better in ("", self.me) or not self.map.address(better) or not self._healthy(better):
            return known
        soon = RequestContext(min(context.deadline, self._loop.time() + OPERATION_WAIT_MAX), context.hops)
        try:
            asked: kv_pb2.OperationResponse = await self.forward(better, request, soon, is_write=False)
        except KvnodeError:
            return known
        return known if asked.state == kv_pb2.OPERATION_STATE_UNKNOWN else asked

    def _operation(self, replica: Replica, origin: Origin, sequence: int) -> kv_pb2.OperationResponse:
        machine = replica.machine
        response = kv_pb2.OperationResponse(served=self.local.served(replica, EVENTUAL, b""))
        superseded = machine.superseded.get((origin, sequence))
        if superseded is not None:
            response.state = kv_pb2.OPERATION_STATE_SUPERSEDED
            response.revision = superseded.revision
            response.key = superseded.key
            response.reason, response.superseded_by = superseded.outcome
        elif machine.waiting and machine.waiting.has(origin, sequence):
            response.state = kv_pb2.OPERATION_STATE_PENDING
        elif machine.sequenced[origin] >= sequence:
            response.revision, response.key = machine.place_of(origin, sequence)
            kept = response.revision > 0
            response.state = kv_pb2.OPERATION_STATE_APPLIED if kept else kv_pb2.OPERATION_STATE_SETTLED
        elif replica.holder.held(origin) >= sequence:
            response.state = kv_pb2.OPERATION_STATE_PENDING
        else:
            response.state = kv_pb2.OPERATION_STATE_UNKNOWN
        return response
