"""Routes each single-key request to this node's replica or to another node.

A strong write goes to the shard's leader. Any replica serves a strong read after it gets a read index from
the leader. Other requests go to a replica that satisfies the client's session or staleness bound.

The router never weakens the requested consistency. A replica that cannot serve a request first waits, then
forwards it, and finally returns an error.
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
from kvnode.protocol.eventual.write import NO_TTL, Ttl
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
from kvnode.types import Change, Index, NodeName, Origin, Seconds, Shard

STRONG = kv_pb2.CONSISTENCY_STRONG
EVENTUAL = kv_pb2.CONSISTENCY_EVENTUAL
SESSION = kv_pb2.CONSISTENCY_SESSION
BOUNDED = kv_pb2.CONSISTENCY_BOUNDED
LEADER_WAIT_MAX: Seconds = 3.0
"""The longest time that a request waits for a leader. An election takes about one second."""
NO_QUORUM_WAIT_SHARE = 0.5
"""The fraction of its remaining time that a request waits for a leader while no majority is reachable.

The rest ensures that the client learns before its deadline that nothing was written, even on a busy machine.
"""
OPERATION_WAIT_MAX: Seconds = 0.5
"""The timeout for asking a peer about an eventual write. After it, the node returns its own status."""
SESSION_WAIT_SHARE = 0.5
"""The fraction of the remaining time that a replica waits to catch up with a session before it forwards."""


class Router:
    """Serves validated puts, gets, deletes, increments and write status requests."""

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
        self._leader_waits = limits.SharedLimit("requests are waiting for a leader", node=me)
        self._slots: dict[NodeName, asyncio.Semaphore] = defaultdict(
            lambda: asyncio.Semaphore(limits.FORWARDS_PER_PEER_MAX)
        )

    @property
    def forwards_in_flight(self) -> int:
        """The number of forwarded requests in flight, not counting lease renewals and parked reads."""
        return self._forwards.total

    @property
    def leader_waits(self) -> int:
        """The number of requests that are waiting for a leader, not counting lease renewals."""
        return self._leader_waits.total

    # ---- choosing a node -----------------------------------------------------------------------------------

    def leader_of(self, shard: Shard) -> NodeName:
        """Return the shard's leader, or an empty string if this node does not know it."""
        replica = self.local.replicas.get(shard)
        return replica.raft.leader if replica else ""

    def other_replica(self, shard: Shard) -> NodeName:
        """Return another node that hosts the shard: the first healthy one in order of preference, if any."""
        others = [name for name in self.map.replicas[shard] if name != self.me]
        healthy = [name for name in others if self._healthy(name)]
        if not others:
            raise Unavailable(f"shard {shard} has no replica on a node other than {self.me}", shard=shard)
        return (healthy or others)[0]

    def leader_now(self, shard: Shard, for_write: bool) -> NodeName:
        """Return the shard's leader, or a replica that may know it, without waiting.

        Return an empty string if the request must wait in `leader`. A write also waits during a leadership
        transfer. A read does not, because the old leader serves reads until it steps down.
        """
        replica = self.local.replicas.get(shard)
        if replica is None:
            return self.other_replica(shard)
        is_transferring = for_write and replica.is_leader and replica.raft.transfer is not None
        return "" if is_transferring else replica.raft.leader

    async def leader(self, shard: Shard, context: RequestContext, for_write: bool) -> NodeName:
        """Return the result of `leader_now`, after a bounded wait for an election or leadership transfer."""
        if known := self.leader_now(shard, for_write):
            return known
        replica = self.local.replica(shard)
        now = self._loop.time()
        until = min(context.deadline, now + LEADER_WAIT_MAX)
        until_without_quorum = min(until, now + NO_QUORUM_WAIT_SHARE * (context.deadline - now))
        while not (known := self.leader_now(shard, for_write)):
            if not self.local.proposer.serving:
                message = (
                    f"{self.me} is stopping and does not know the leader of shard {shard}; use another node"
                )
                raise Unavailable(message, shard=shard)
            if 2 * len(self.local.unreachable_voters(replica)) >= len(replica.raft.voters):
                until = until_without_quorum
            if self._loop.time() >= until:
                cause = self.local.describe_unreachable(replica) or ": an election is in progress"
                raise NoLeader(
                    f"shard {shard} has no leader known to {self.me}{cause}; try again", shard=shard
                )
            if not context.is_renewal:
                self._leader_waits.acquire(context.user, limits.FORWARDS_IN_FLIGHT_MAX)
            context.timeline.enter(LEADER_WAIT)
            try:
                await wait_for_change(
                    self._loop.create_future(), until, [replica.waiters], ShardWaiters.for_leader
                )
            finally:
                if not context.is_renewal:
                    self._leader_waits.release(context.user)
                context.timeline.enter(ADMISSION)
        return known

    async def forward(self, to: NodeName, request: Any, context: RequestContext, is_write: bool) -> Any:
        """Forward the request to a peer and return the response.

        A request is forwarded at most `HOPS_MAX` times.
        """
        if context.is_renewal:
            return await self._send(to, request, context, is_write)
        self._forwards.acquire(context.user, limits.FORWARDS_IN_FLIGHT_MAX)
        try:
            if context.user and self._forwards.held_by(context.user) <= limits.FORWARDS_UNQUEUED_PER_USER:
                return await self._send(to, request, context, is_write)
            await self._acquire_slot(to, context)
            try:
                return await self._send(to, request, context, is_write)
            finally:
                self._slots[to].release()
        finally:
            self._forwards.release(context.user)

    async def _acquire_slot(self, to: NodeName, context: RequestContext) -> None:
        """Wait until another request may be forwarded to the peer, or raise `DeadlineExpired`."""
        slots = self._slots[to]
        try:
            async with asyncio.timeout_at(context.deadline if slots.locked() else None):
                await slots.acquire()
        except TimeoutError:
            raise DeadlineExpired(
                f"the deadline expired in the queue of requests to forward to {to}; nothing was stored"
            ) from None

    async def forward_read(self, to: NodeName, request: Any, context: RequestContext) -> Any:
        """Forward a get or a range.

        A read that may wait on the peer for a session or a reservation counts as parked, not as forwarded.
        """
        if request.consistency == SESSION or (isinstance(request, kv_pb2.GetRequest) and request.turn.wait):
            with context.long_wait:
                return await self._send(to, request, context, is_write=False)
        return await self.forward(to, request, context, is_write=False)

    async def _send(self, to: NodeName, request: Any, context: RequestContext, is_write: bool) -> Any:
        if not context.may_forward:
            raise NotLeader(
                f"{self.me} cannot serve the request, which has already been forwarded {context.hops} times; "
                "send it to the shard's leader",
                leader=self.map.address(to),
            )
        remaining = context.deadline - self._loop.time()
        if remaining <= 0:
            raise DeadlineExpired("the deadline expired before the request was forwarded; nothing was stored")
        try:
            with ChildSpan(context.timeline, FORWARD, REPLY, {"kvnode.node": to}):
                return await self._transport.forward(to, request, remaining, context.hops + 1)
        except PeerUnreachable as error:
            if is_write and not error.refused:
                raise OutcomeUnknown(
                    f"{self.me} forwarded the write to {to} and then lost the connection; "
                    "the write may or may not take effect, so read the key before you retry",
                    node=to,
                ) from error
            raise NoLeader(
                f"{self.me} cannot forward the request to {to}: {error}; try again", node=to
            ) from error

    # ---- writes --------------------------------------------------------------------------------------------

    def put(self, request: kv_pb2.PutRequest, context: RequestContext) -> Awaitable[kv_pb2.PutResponse]:
        """Write a key."""
        return self._write(request, request.value, kv_pb2.PutResponse, context)

    def delete(
        self, request: kv_pb2.DeleteRequest, context: RequestContext
    ) -> Awaitable[kv_pb2.DeleteResponse]:
        """Delete a key."""
        return self._write(request, None, kv_pb2.DeleteResponse, context)

    async def _write(
        self, request: Any, value: bytes | None, response: Callable[..., Any], context: RequestContext
    ) -> Any:
        """Write a key, or delete it if `value` is None."""
        shard = self.map.shard_of(request.key)
        to = await self._write_target(shard, request, context)
        if to != self.me:
            return await self.forward(to, request, context, is_write=True)
        replica = self.local.replica(shard)
        if request.consistency == EVENTUAL:
            ttl = NO_TTL if value is None else Ttl(request.ttl_ms, request.keep_ttl)
            return response(**await self._write_eventual(replica, request, value, ttl, context))
        is_sequential = value is not None and request.sequential
        wanted = Locks(
            writes=(request.key + replica.machine.sequence_suffix if is_sequential else request.key,)
        )
        result = await self.local.execute(replica, write_command(request, value), wanted, context)
        return self._write_response(replica, request, value, write_result(result))

    async def _write_target(self, shard: Shard, request: Any, context: RequestContext) -> NodeName:
        """Return the node for a write: the leader for a strong one, or any replica for an eventual one."""
        if request.consistency == EVENTUAL:
            return self.me if shard in self.local.replicas else self.other_replica(shard)
        return self.leader_now(shard, for_write=True) or await self.leader(shard, context, for_write=True)

    async def increment(
        self, request: kv_pb2.IncrementRequest, context: RequestContext
    ) -> kv_pb2.IncrementResponse:
        """Add to a counter.

        A strong increment is a transaction of one log entry, so it leaves no locks behind.
        """
        shard = self.map.shard_of(request.key)
        to = await self._write_target(shard, request, context)
        if to != self.me:
            forwarded: kv_pb2.IncrementResponse = await self.forward(to, request, context, is_write=True)
            return forwarded
        replica = self.local.replica(shard)
        by = request.by if request.HasField("by") else 1
        if request.consistency == EVENTUAL:
            number_of(request.key, replica.machine.version(request.key))
            ttl = Ttl(request.ttl_ms, keeps_ttl(request))
            return kv_pb2.IncrementResponse(**await self._write_eventual(replica, request, by, ttl, context))
        increment = kv_pb2.IncrementRequest(key=request.key, by=by, ttl_ms=request.ttl_ms)
        for option in ("min", "max", "keep_ttl"):
            if request.HasField(option):
                setattr(increment, option, getattr(request, option))
        # An increment that is out of bounds runs the `otherwise` branch, where it returns the current value.
        add = kv_pb2.BatchOperation(increment=increment)
        command = replication_pb2.Command()
        command.transact.part.then.append(add)
        command.transact.part.otherwise.append(add)
        if request.HasField("request"):
            command.request.CopyFrom(request.request)
        result = await self.local.execute(replica, command, Locks(writes=(request.key,)), context)
        results = (
            kv_pb2.TxnResponse.FromString(result.response).results if isinstance(result, TxnResult) else []
        )
        if len(results) != 1 or not results[0].HasField("increment"):
            raise InvalidRequest(
                "request",
                "this request id was already used for a request that was not an increment; use a new id",
            )
        response = results[0].increment
        response.served.CopyFrom(
            self.local.served(replica, STRONG, request.session, revision=response.revision)
        )
        return response

    async def _write_eventual(
        self, replica: Replica, request: Any, change: Change, ttl: Ttl, context: RequestContext
    ) -> dict[str, Any]:
        """Accept an eventual write, and return the fields of its response."""
        write, acks = await self.local.accept(
            replica, request.key, change, request.acks, request.session, context, ttl
        )
        put = kv_pb2.PutResponse.FromString(
            self.local.responses.encode_eventual_put(replica, request.session, write, acks)
        )
        return {"operation_id": put.operation_id, "acks": put.acks, "served": put.served}

    def _write_response(
        self, replica: Replica, request: Any, value: bytes | None, result: WriteResult
    ) -> Any:
        if value is None:
            served = self.local.served(replica, STRONG, request.session, revision=result.revision)
            return kv_pb2.DeleteResponse(revision=result.revision, served=served, found=result.existed)
        prefix = request.key if request.sequential else b""
        return kv_pb2.PutResponse.FromString(
            self.local.responses.encode_put(replica, request.session, result, prefix)
        )

    # ---- reads ---------------------------------------------------------------------------------------------

    async def get(self, request: kv_pb2.GetRequest, context: RequestContext) -> kv_pb2.GetResponse:
        """Read a key."""
        if request.HasField("turn"):
            return await self._get_with_reservation(request, context)
        shard = self.map.shard_of(request.key)
        replica = self.local.replicas.get(shard)
        forward_to = await self.prepare_read(shard, replica, request, request.key, context)
        if forward_to or replica is None:
            response: kv_pb2.GetResponse = await self.forward_read(forward_to, request, context)
            return response
        return self._read_local(replica, request)

    async def _get_with_reservation(
        self, request: kv_pb2.GetRequest, context: RequestContext
    ) -> kv_pb2.GetResponse:
        """Read a key that a transaction intends to write.

        Only the shard's leader knows the key's reservations.
        """
        shard = self.map.shard_of(request.key)
        turn = request.turn
        contention = self.local.contention
        leader = await self.leader(shard, context, for_write=True)
        if leader != self.me:
            response: kv_pb2.GetResponse = await self.forward_read(leader, request, context)
            return response
        replica = self.local.replica(shard)
        if turn.over:
            contention.release(turn.transaction)
            return kv_pb2.GetResponse(served=self.local.served(replica, STRONG, request.session))
        await contention.acquire(replica, request.key, turn, context)
        try:
            index = await self.read_index(replica, context)
            await self.local.locks.until_readable(replica, request.key, index, context)
        except BaseException:
            contention.release(turn.transaction)
            raise
        contention.prolong(request.key, turn.transaction)
        return self._read_local(replica, request)

    def _read_local(self, replica: Replica, request: kv_pb2.GetRequest) -> kv_pb2.GetResponse:
        """Read the key from the local replica, which must already satisfy the requested consistency."""
        return kv_pb2.GetResponse.FromString(
            self.local.responses.encode_get(replica, request.session, request.key, request.consistency)
        )

    async def prepare_read(
        self,
        shard: Shard,
        replica: Replica | None,
        request: kv_pb2.GetRequest | kv_pb2.RangeRequest,
        keys: bytes | Interval,
        context: RequestContext,
    ) -> NodeName:
        """Wait until the local replica may serve the read and return "", or return a node to forward to."""
        consistency = request.consistency
        if replica is None:
            return self.other_replica(shard)
        if consistency == EVENTUAL:
            return ""
        index = None if consistency == STRONG else await self._wait_until_fresh(replica, request, context)
        if index is None and consistency != STRONG:
            if not context.may_forward and not replica.is_leader:
                raise Unavailable(
                    f"shard {shard}: {self.me} is too far behind for the requested consistency, "
                    "and cannot forward the read again; try again",
                    shard=shard,
                )
            leader = await self.leader(shard, context, for_write=False)
            if leader != self.me:
                return leader
            if consistency == SESSION:
                # The session has seen an eventual write that only another replica has. ReadIndex cannot fetch
                # it.
                raise Unavailable(
                    f"shard {shard}: {self.me} has not yet received all writes that the session has seen; "
                    "try again",
                    shard=shard,
                )
            # A leader that exceeds the staleness bound has not heard from a majority, so it needs ReadIndex
            # too.
        if index is None:
            if other := await self.leader_if_disk_full(replica, context):
                return other
            index = await self.read_index(replica, context)
        # The index may cover the prepare of a committed transaction whose writes are not applied here yet.
        await self.local.locks.until_readable(replica, keys, index, context)
        return ""

    async def leader_if_disk_full(self, replica: Replica, context: RequestContext) -> NodeName:
        """Return the leader if a full disk keeps this follower from serving a strong read, or else ""."""
        if not replica.raft.disk_full or not context.may_forward:
            return ""
        leader = await self.leader(replica.shard, context, for_write=False)
        return "" if leader == self.me else leader

    async def _wait_until_fresh(
        self, replica: Replica, request: kv_pb2.GetRequest | kv_pb2.RangeRequest, context: RequestContext
    ) -> Index | None:
        """Return the index that a session or bounded read must see, without contacting the leader.

        Return None if the replica exceeds the staleness bound, or did not catch up with the session in time.
        """
        now = self._loop.time()
        if request.consistency == BOUNDED:
            return None if is_too_stale(replica, now, request.max_staleness_ms) else replica.applied
        seen = session.position(session.decode(request.session), replica.shard) if request.session else None
        # The leader cannot forward the read, so it waits for all of the remaining time.
        share = SESSION_WAIT_SHARE if context.may_forward and not replica.is_leader else 1.0
        until = now + (context.deadline - now) * share
        if not await self.local.wait_session(replica, seen, until, context):
            return None
        return seen.revision if seen else 0

    async def read_index(self, replica: Replica, context: RequestContext) -> Index:
        """Run `LocalReplicas.read_barrier`, and retry it if the leader changes meanwhile.

        Without the retry, clients that do not use the SDK would see an error at every leadership transfer.
        """
        while True:
            leader = await self.leader(replica.shard, context, for_write=False)
            try:
                return await self.local.read_barrier(replica, leader, context)
            except NoLeader:
                if replica.raft.leader == leader:
                    raise

    # ---- status of eventual writes -------------------------------------------------------------------------

    async def operation(
        self, request: kv_pb2.OperationRequest, context: RequestContext
    ) -> kv_pb2.OperationResponse:
        """Return the status of an eventual write, as known to this node or to a better informed replica."""
        try:
            shard, origin, sequence = parse_operation_id(request.operation_id)
        except ValueError as error:
            raise InvalidRequest(
                "operation_id",
                f"{request.operation_id[:200]!r} is not an operation id; "
                "expected SHARD.NODE.INCARNATION.SEQUENCE",
            ) from error
        _, at_sign, generation = request.operation_id.partition("@")
        if at_sign + generation != self.map.operation_suffix:
            raise SessionLost(
                f"operation {request.operation_id[:200]} is from another cluster or from before a restore, "
                "so its status is unknown; read the key instead"
            )
        if not 0 <= shard < self.map.shards:
            raise InvalidRequest(
                "operation_id", f"there is no shard {shard}; the cluster has {self.map.shards} shards"
            )
        replica = self.local.replicas.get(shard)
        if replica is None:
            response: kv_pb2.OperationResponse = await self.forward(
                self.other_replica(shard), request, context, is_write=False
            )
            return response
        known = self._operation(replica, origin, sequence)
        if (
            known.state in (kv_pb2.OPERATION_STATE_APPLIED, kv_pb2.OPERATION_STATE_SUPERSEDED)
            or not context.may_forward
        ):
            return known
        # The leader has applied the most, and the node that accepted the write knows if it exists. Asking
        # them keeps the status from going backwards between nodes, as long as both are reachable.
        peer = self.leader_of(shard)
        if peer in ("", self.me):
            peer = origin.node if known.state == kv_pb2.OPERATION_STATE_UNKNOWN else ""
        if peer in ("", self.me) or not self.map.address(peer) or not self._healthy(peer):
            return known
        peer_context = RequestContext(
            min(context.deadline, self._loop.time() + OPERATION_WAIT_MAX), context.hops
        )
        try:
            remote: kv_pb2.OperationResponse = await self.forward(peer, request, peer_context, is_write=False)
        except KvnodeError:
            return known
        return known if remote.state == kv_pb2.OPERATION_STATE_UNKNOWN else remote

    def _operation(self, replica: Replica, origin: Origin, sequence: int) -> kv_pb2.OperationResponse:
        machine = replica.machine
        response = kv_pb2.OperationResponse(served=self.local.served(replica, EVENTUAL, b""))
        superseded = machine.superseded.get((origin, sequence))
        if superseded is not None:
            response.state = kv_pb2.OPERATION_STATE_SUPERSEDED
            response.revision = superseded.revision
            response.key = superseded.key
            response.reason, response.superseded_by = superseded.outcome
        elif machine.blocked_writes and machine.blocked_writes.has(origin, sequence):
            response.state = kv_pb2.OPERATION_STATE_PENDING
        elif machine.sequenced[origin] >= sequence:
            response.revision, response.key = machine.find_eventual(origin, sequence)
            kept = response.revision > 0
            response.state = kv_pb2.OPERATION_STATE_APPLIED if kept else kv_pb2.OPERATION_STATE_SETTLED
        elif replica.pending_writes.held(origin) >= sequence:
            response.state = kv_pb2.OPERATION_STATE_PENDING
        else:
            response.state = kv_pb2.OPERATION_STATE_UNKNOWN
        return response


def write_command(request: Any, value: bytes | None) -> replication_pb2.Command:
    """Build the log command for a strong put, or for a delete if `value` is None."""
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


def is_too_stale(replica: Replica, now: Seconds, max_staleness_ms: int) -> bool:
    """Return True if the replica may lag behind its leader by more than a bounded read allows."""
    staleness = replica.staleness(now)
    return staleness is None or staleness * 1000 > max_staleness_ms
