"""The operations that read from one shard. Their requests are validated."""

from __future__ import annotations

from functools import partial
from typing import Final

from kvnode import limits
from kvnode.codec.messages import (
    AwaitedWrite,
    GetRequest,
    GetResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    Turn,
)
from kvnode.errors import KvnodeError, NotLeader, StaleShardMap
from kvnode.observability.stages import LOCK_WAIT, SHARD_READS
from kvnode.protocol.raft import leader
from kvnode.routing.operation import Operation, Services
from kvnode.routing.own_writes import AwaitOwnWrites, own_writes
from kvnode.routing.planner import Forward, GetReadIndex, Read, Serve, WaitForLeader, WaitForWriter
from kvnode.routing.responses import add_text
from kvnode.runtime.request_context import RequestContext
from kvnode.shard.replica import Replica
from kvnode.shard.row_layout import DATA, RowSet
from kvnode.shard.version import Version
from kvnode.types import SESSION, STRONG, Index, NodeName, Shard

SESSION_WAIT_SHARE: Final = 0.5
"""The fraction of the remaining time that a replica waits to catch up with a session before it forwards."""


class ShardRead[R](Operation[R]):
    """A read of one shard. It follows the planner until a replica may serve it or it must be forwarded."""

    def __init__(self, services: Services, context: RequestContext, read: Read) -> None:
        super().__init__(services, context)
        self.is_repeatable = True
        self.read = read

    def serve(self, replica: Replica) -> None:
        """Read from the replica, which satisfies the requested consistency at this moment."""
        raise NotImplementedError

    def first_rows(self) -> RowSet:
        """Return the stored rows that `serve` reads."""
        return []

    def forward_to(self, node: NodeName) -> None:
        """Forward the read."""
        raise NotImplementedError

    def advance(self) -> None:
        """Carry out the planner's next step."""
        services = self.services
        if not services.scheduler.has_lock_check_budget:
            self.defer(type(self).__name__)
            return
        # A read whose own checks use up the work budget must still proceed.
        has_work_budget = services.scheduler.has_work_budget
        self.check_layout()
        plan = services.planner.plan_read(self.read, self.context.may_forward)
        if not isinstance(plan, (Serve, WaitForWriter)) and self._is_meant_to_be_local():
            self.context.check_may_block("a replica that is recent enough")
        if isinstance(plan, Serve) and not has_work_budget:
            self.defer(type(self).__name__)
        elif isinstance(plan, Serve):
            if not (
                services.prefetcher.is_cold and self.waits_for_disk({self.read.shard: self.first_rows()})
            ):
                self.serve(plan.replica)
        elif isinstance(plan, GetReadIndex):
            self.get_read_index(plan.replica, plan.leader)
        elif isinstance(plan, Forward):
            self.forward_to(plan.to)
        elif isinstance(plan, WaitForLeader):
            self.wait_for_leader(plan)
        elif isinstance(plan, WaitForWriter):
            self.wait_for_writer(plan)
        else:
            self._wait_for_session(plan.replica)

    def _is_meant_to_be_local(self) -> bool:
        return self.read.consistency != STRONG and self.read.shard in self.services.local.replicas

    def wait_for_writer(self, plan: WaitForWriter) -> None:
        """Wait until the transactions that write the keys are resolved, and then plan again."""
        context = self.context
        context.check_may_block("a transaction's lock")
        if context.traced_by is not context.timeline:  # The read is one of several, and has no stages itself.
            context.traced_by.enter(LOCK_WAIT)
        locks = self.services.locks
        self.wait(
            partial(locks.until_readable, plan.replica, plan.keys, plan.index, context), self._on_readable
        )

    def _on_readable(self, _: object) -> None:
        if self.context.traced_by is not self.context.timeline:
            self.context.traced_by.enter(SHARD_READS)
        self.advance()

    def _wait_for_session(self, replica: Replica) -> None:
        self.read.has_waited_for_session = True
        now = self.services.driver.time()
        # The leader cannot forward the read, so it waits for all of the remaining time.
        share = SESSION_WAIT_SHARE if self.context.may_forward and not replica.is_leader else 1.0
        until = now + (self.deadline - now) * share
        self.wait(partial(self.services.local.wait_for_session, replica, self.read.seen, until, self.context))

    def on_read_index(self, replica: Replica, index: Index) -> None:
        """Plan again with the read index."""
        self.read.allow(replica, index)
        self.advance()


def awaited_by_get(services: Services, shard: Shard, request: GetRequest) -> list[AwaitedWrite] | None:
    """Return the eventual writes for which the node that has received a get from its client must wait."""
    token = request.session if request.consistency == STRONG else b""
    if (request.seen is None and not len(token)) or (request.turn is not None and request.turn.over):
        return None
    return own_writes(services, shard, token, request.seen, {request.key: None})


class Get(ShardRead[bytes]):
    """A get. With a `Turn`, it first passes the key's reservations, which only the shard's leader knows."""

    def __init__(self, services: Services, context: RequestContext, request: GetRequest) -> None:
        shard = services.shard_map.shard_of(request.key)
        read = Read(shard, [request.key], request.consistency, request.session, request.max_staleness_ms)
        super().__init__(services, context, read)
        self._request = request
        self._has_passed_queue = False
        self._awaited_writes = None if context.hops else awaited_by_get(services, shard, request)

    def advance(self) -> None:
        """Carry out the planner's next step."""
        if self._awaited_writes:
            wait = AwaitOwnWrites(self.services, self.context, self.read.shard, self._awaited_writes)
            self.run(wait, self._on_arrived)
            return
        turn = self._request.turn
        if turn is None or self._has_passed_queue:
            super().advance()
            return
        plan = self.plan_write(self.read.shard)
        if isinstance(plan, Serve):
            self._enter_queue(plan.replica, turn)
        elif isinstance(plan, Forward):
            self.forward_to(plan.to)
        else:
            assert isinstance(plan, WaitForLeader)
            self.wait_for_leader(plan)

    def _on_arrived(self, _: None) -> None:
        self._awaited_writes = None
        self.advance()

    def _enter_queue(self, replica: Replica, turn: Turn) -> None:
        contention = self.services.contention
        request = self._request
        if turn.over:
            contention.release_key(request.key, turn.transaction)
            served = self.services.responses.served(replica, STRONG, request.session)
            self.finish(GetResponse(served=served).encode())
        elif contention.applies_to(request.key, turn):
            self.wait(partial(contention.acquire, replica, request.key, turn, self.context), self._pass_queue)
        else:
            self._pass_queue(None)

    def _pass_queue(self, _: object) -> None:
        self._has_passed_queue = True
        self.advance()

    def first_rows(self) -> RowSet:
        """Return the key's row."""
        return [DATA + self._request.key]

    def wait_for_writer(self, plan: WaitForWriter) -> None:
        """Respond with the transaction's write if its commit is certain, and otherwise wait for it."""
        services = self.services
        staged: Version | None = None
        if (
            self.read.consistency == STRONG
            and services.scheduler.has_work_budget
            and not services.prefetcher.is_cold
        ):
            staged = services.locks.claims.queue_of(plan.replica).committed_version(self._request.key)
        if staged is None:
            super().wait_for_writer(plan)
        else:
            self._respond(plan.replica, staged)

    def serve(self, replica: Replica) -> None:
        """Respond with the key's value."""
        self._respond(replica, None)

    def _respond(self, replica: Replica, staged: Version | None) -> None:
        request = self._request
        if request.turn is not None:
            self.services.contention.prolong(request.key, request.turn.transaction)
        self.finish(_response_to(self.services, replica, request, staged))

    def forward_to(self, node: NodeName) -> None:
        """Forward the get."""
        request = self._request
        may_wait = request.consistency == SESSION or (request.turn is not None and request.turn.wait)
        self.forward(
            self.read.shard, node, "Get", request.encode(), self.finish, is_write=False, is_parked=may_wait
        )

    def on_end(self, error: BaseException | None) -> None:
        """Release the reservation if the read has failed."""
        turn = self._request.turn
        if error is not None and turn is not None and self._has_passed_queue:
            self.services.contention.release(turn.transaction)


class SharedGets(ShardRead[list[bytes]]):
    """Strong or eventual gets of one shard, which share their plan and read index. None has a `Turn`.

    The result is a list with the serialized responses to the first requests, and may be empty. The gets are
    independent, so this operation stops at anything that concerns only some of them, such as a lock or a
    corrupt row. The caller then starts a `Get` for each remaining request, and calls `share_read_index`.

    Invariant 3 holds because all requests have arrived before the operation starts.
    """

    def __init__(
        self, services: Services, context: RequestContext, shard: Shard, requests: list[GetRequest]
    ) -> None:
        read = Read(shard, [request.key for request in requests], requests[0].consistency)
        super().__init__(services, context, read)
        self._requests = requests

    def first_rows(self) -> RowSet:
        """Return the keys' rows."""
        return [DATA + request.key for request in self._requests]

    def serve(self, replica: Replica) -> None:
        """Read the first key, and further ones while the work queue and the size limit allow it."""
        responses: list[bytes] = []
        size_bytes = 0
        for request in self._requests:
            try:
                response = _response_to(self.services, replica, request)
            except KvnodeError:
                break
            responses.append(response)
            size_bytes += len(response)
            if (
                size_bytes >= limits.BATCH_SHARED_GETS_SIZE_BYTES
                or not self.services.scheduler.has_work_budget
            ):
                break
        self.finish(responses)

    def forward_to(self, node: NodeName) -> None:
        """Leave all requests to the caller."""
        self.finish([])

    def wait_for_writer(self, plan: WaitForWriter) -> None:
        """Leave all requests to the caller, so that only the gets of locked keys wait."""
        self.finish([])

    def share_read_index(self, get: Get) -> None:
        """Let the `Get` for one of the requests use the read index, if this operation has got one."""
        if self.read.replica is not None:
            get.read.allow(self.read.replica, self.read.index)


def _response_to(
    services: Services, replica: Replica, request: GetRequest, staged: Version | None = None
) -> bytes:
    response = services.responses.get(replica, request.session, request.key, request.consistency, staged)
    if request.text:
        add_text(response, request.key)
    return response.encode()


class ConfirmReadIndex(Operation[ReadIndexResponse]):
    """Serves a follower's call of `Replication.ReadIndex` on the leader. The result is the response."""

    def __init__(
        self, services: Services, context: RequestContext, follower: NodeName, request: ReadIndexRequest
    ) -> None:
        super().__init__(services, context)
        self._follower = follower
        self._request = request

    def advance(self) -> None:
        """Respond at once if the request confirms the leadership, and otherwise start a round."""
        shard = self._request.shard
        me = self.services.forwarder.me
        replica = self.services.driver.replicas.get(shard)
        if replica is None:
            raise StaleShardMap(f"{me} has no replica of shard {shard}", shard=shard)
        if not replica.is_leader:
            raise NotLeader(f"shard {shard}: {me} is not the leader", shard=shard, leader="")
        index = leader.read_index_for(replica.raft, self._follower, self._request.term)
        # Invariant 2: an entry that this replica has applied is on its own disk.
        if index is not None and index <= replica.applied:
            self.on_read_index(replica, index)
        else:
            self.get_read_index(replica, me)

    def on_read_index(self, replica: Replica, index: Index) -> None:
        """Respond with the index."""
        self.finish(ReadIndexResponse(index=index))

    def on_error(self, replica: Replica, error: KvnodeError) -> None:
        """Pass the error to the follower, which retries."""
        self.fail(error)
