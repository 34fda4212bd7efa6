"""Waits for leaders, and routes the requests that are served by coroutines.

These are the rare requests: the start of a watch, and the status of an eventual write. They use the
same `Planner` and `Forwarder` as the operations in `routing.operation`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from kvapi.v1 import kv_pb2
from kvnode import limits
from kvnode.errors import (
    InvalidRequest,
    KvnodeError,
    NoLeader,
    SessionLost,
    Unavailable,
)
from kvnode.observability.stages import ADMISSION, LEADER_WAIT
from kvnode.routing.forwarder import Forwarder
from kvnode.routing.local_replicas import LocalReplicas
from kvnode.routing.planner import Planner
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.timeouts import wait_for_change, wait_for_event
from kvnode.runtime.waiters import resolve
from kvnode.scheduling.shared_limit import SharedLimit
from kvnode.shard.replica import Replica
from kvnode.shard.superseded import parse_operation_id
from kvnode.shard.waiters import ShardWaiters
from kvnode.types import EVENTUAL, Index, NodeName, Origin, Seconds, Shard

LEADER_WAIT_MAX: Seconds = 3.0
"""The longest time that a request waits for a leader. An election takes about one second."""
NO_QUORUM_WAIT_SHARE = 0.5
"""The fraction of its remaining time that a request waits for a leader while no majority is reachable.

The rest ensures that the client learns before its deadline that nothing was written, even on a busy machine.
"""
SPLIT_POLL_INTERVAL: Seconds = 0.01
"""The delay before a request is repeated that only another node's handover has held back."""
OPERATION_WAIT_MAX: Seconds = 0.5
"""The timeout for asking a peer about an eventual write. After it, the node returns its own status."""


class Router:
    """The async interface for finding a shard's leader and forwarding requests to it."""

    def __init__(
        self,
        me: NodeName,
        shard_map: ShardMap,
        local: LocalReplicas,
        planner: Planner,
        forwarder: Forwarder,
        healthy: Callable[[NodeName], bool],
    ) -> None:
        self.me = me
        self.map = shard_map
        self.local = local
        self._planner = planner
        self._forwarder = forwarder
        self._healthy = healthy
        self._loop = local.driver.loop
        self._leader_waits = SharedLimit("requests are waiting for a leader", node=me)
        self._handover_ended = asyncio.Event()

    @property
    def forwards_in_flight(self) -> int:
        """The number of forwarded requests in flight, not counting lease renewals and parked reads."""
        return self._forwarder.in_flight

    @property
    def leader_waits(self) -> int:
        """The number of requests that are waiting for a leader, not counting lease renewals."""
        return self._leader_waits.total

    # ---- choosing a node -----------------------------------------------------------------------------------

    def leader_of(self, shard: Shard) -> NodeName:
        """Return the shard's leader, or an empty string if this node does not know it."""
        replica = self.local.replicas.get(shard)
        return replica.raft.leader if replica else ""

    async def leader(self, shard: Shard, context: RequestContext, for_write: bool) -> NodeName:
        """Return the result of `Planner.leader`, after a bounded wait for an election or a transfer."""
        if known := self._planner.leader(shard, for_write):
            return known
        replica = self.local.replica(shard)
        now = self._loop.time()
        until = min(context.deadline, now + LEADER_WAIT_MAX)
        until_without_quorum = min(until, now + NO_QUORUM_WAIT_SHARE * (context.deadline - now))
        while not (known := self._planner.leader(shard, for_write)):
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
                self._leader_waits.acquire(context.flow, limits.FORWARDS_IN_FLIGHT_MAX)
            context.timeline.enter(LEADER_WAIT)
            try:
                await wait_for_change(
                    self._loop.create_future(), until, [replica.waiters], ShardWaiters.for_leader
                )
            finally:
                if not context.is_renewal:
                    self._leader_waits.release(context.flow)
                context.timeline.enter(ADMISSION)
        return known

    def on_handover_changed(self) -> None:
        """Release the requests in `after_handover` if the shard map is no longer paused."""
        if not self.map.is_paused:
            self._handover_ended.set()
            self._handover_ended = asyncio.Event()

    async def after_handover(self, until: Seconds) -> None:
        """Wait until this node's handover ends or `until`. Without one, wait a moment for other nodes."""
        if self.map.is_paused:
            await wait_for_event(self._handover_ended, until)
        else:
            await asyncio.sleep(SPLIT_POLL_INTERVAL)

    async def _ask(
        self, to: NodeName, request: kv_pb2.OperationRequest, context: RequestContext
    ) -> kv_pb2.OperationResponse:
        future: asyncio.Future[bytes] = self._loop.create_future()
        forwarded = self._forwarder.forward(
            to, "Operation", request.SerializeToString(), context, partial(resolve, future), is_write=False
        )
        try:
            return kv_pb2.OperationResponse.FromString(await future)
        finally:
            forwarded.cancel()
            del future  # Its error's traceback refers to this frame, which would be a reference cycle.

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
        self.map.check_not_missed(shard)
        if not 0 <= shard < self.map.shards:
            raise InvalidRequest(
                "operation_id", f"there is no shard {shard}; the cluster has {self.map.shards} shards"
            )
        replica = self.local.replicas.get(shard)
        if replica is None:
            return await self._ask(self._planner.other_replica(shard), request, context)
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
            min(context.deadline, self._loop.time() + OPERATION_WAIT_MAX), context.hops, flow=context.flow
        )
        try:
            remote = await self._ask(peer, request, peer_context)
        except KvnodeError:
            return known
        return known if remote.state == kv_pb2.OPERATION_STATE_UNKNOWN else remote

    def _operation(self, replica: Replica, origin: Origin, sequence: int) -> kv_pb2.OperationResponse:
        machine = replica.machine
        response = kv_pb2.OperationResponse(served=self.local.served(replica, EVENTUAL))
        superseded = machine.eventual.superseded.find(origin, sequence)
        if superseded is not None:
            response.state = kv_pb2.OPERATION_STATE_SUPERSEDED
            response.revision = superseded.revision
            response.key = superseded.key
            response.reason, response.superseded_by = superseded.outcome
        elif key := machine.eventual.blocked.key_of(origin, sequence):
            response.state = kv_pb2.OPERATION_STATE_PENDING
            response.key = key
        elif machine.eventual.sequenced[origin] >= sequence:
            response.revision, response.key = machine.eventual.find(origin, sequence)
            kept = response.revision > 0
            response.state = kv_pb2.OPERATION_STATE_APPLIED if kept else kv_pb2.OPERATION_STATE_SETTLED
        elif replica.pending_writes.held(origin) >= sequence:
            response.state = kv_pb2.OPERATION_STATE_PENDING
            response.key = replica.pending_writes.key_of(
                origin, sequence
            )  # It decides who may see the status.
        else:
            response.state = kv_pb2.OPERATION_STATE_UNKNOWN
        return response
