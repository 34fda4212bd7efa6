"""Serves two-phase commit requests for the shards that this node leads.

`shard/transaction_requests` yields the steps of each request, and this module performs them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from kvnode.codec.messages import (
    CollectRequest,
    CollectResponse,
    Command,
    DecideRequest,
    DecideResponse,
    PrepareRequest,
    PrepareResponse,
    ResolveRequest,
    ResolveResponse,
    TransactionPart,
    TransactionStatusRequest,
    TransactionStatusResponse,
)
from kvnode.concurrency.prepare_queue import Demand, PrepareQueue
from kvnode.errors import InvalidRequest, KvnodeError, NotLeader, StaleShardMap
from kvnode.observability.outcomes import outcome_of
from kvnode.observability.recorder import Recorder
from kvnode.observability.span_context import SpanContext
from kvnode.observability.stages import UNTIMED
from kvnode.peer.relay import Outcome, Relay
from kvnode.peer.transport import PeerUnreachable
from kvnode.protocol.two_phase_commit.locks import Locks
from kvnode.protocol.two_phase_commit.messages import (
    PREPARED,
    Request,
    Response,
    StepRequest,
    StepResponse,
    txn_of,
)
from kvnode.routing.operation import Callback, Operation, Services
from kvnode.runtime.request_context import RequestContext, time_to_serve
from kvnode.runtime.tasks import Step
from kvnode.shard.apply_result import ApplyResult
from kvnode.shard.replica import Replica
from kvnode.shard.row_spans import rows_of
from kvnode.shard.transaction_requests import Steps, steps_of
from kvnode.shard.transaction_table import Locked
from kvnode.transactions.collect import CollectPart
from kvnode.transactions.decisions import Decisions
from kvnode.types import STRONG, Index, NodeName, Seconds, Shard

TRANSACTION_ID_SIZE_BYTES: Final = 16


class Method:
    """A method of `TwoPhaseCommit`. `label` is its name in latency statistics, or empty if it has none."""

    def __init__(self, name: str, label: str, parse_response: Callable[[bytes], Response]) -> None:
        self.name = name
        self.label = label
        self.parse_response = parse_response


METHODS: Final[dict[type[Request], Method]] = {
    PrepareRequest: Method("Prepare", "txn/prepare", PrepareResponse.decode),
    DecideRequest: Method("Decide", "txn/decide", DecideResponse.decode),
    ResolveRequest: Method("Resolve", "txn/resolve", ResolveResponse.decode),
    CollectRequest: Method("Collect", "txn/collect", CollectResponse.decode),
    TransactionStatusRequest: Method("TransactionStatus", "", TransactionStatusResponse.decode),
}
"""The methods by request class."""


class Participants:
    """Runs the participant's side of two-phase commit, for coordinators on this node and on peers."""

    def __init__(
        self,
        me: NodeName,
        services: Services,
        relay: Relay,
        decisions: Decisions,
        vote_within: Seconds,
        recorder: Recorder,
    ) -> None:
        self._me = me
        self._services = services
        self._relay = relay
        self.decisions = decisions
        self.vote_within = vote_within
        """The longest time that a prepare waits for locks."""
        self.recorder = recorder

    def operation(
        self, request: Request, deadline: Seconds, parent: SpanContext | None
    ) -> Operation[Response]:
        """Return the operation that serves a request. Its result is the response, as an object."""
        label = METHODS[type(request)].label
        timeline = self.recorder.begin(label, STRONG, None, parent) if label else UNTIMED
        now = self._services.driver.time()
        # The request counts as forwarded, because its sender must retry it. Only the sender can change nodes.
        context = RequestContext(now + time_to_serve(min(self.vote_within, deadline - now)), 1, timeline)
        if isinstance(request, CollectRequest):
            return _Collect(self._services, context, self, request)
        return _Step(self._services, context, self, request)

    def send(
        self,
        node: NodeName,
        request: Request,
        deadline: Seconds,
        span: SpanContext | None,
        callback: Callable[[Response | BaseException], None],
    ) -> Step:
        """Send a request to the participants of this node or of a peer. This is a `leader_client.Send`."""
        if node == self._me:
            operation = self.operation(request, deadline, span)
            operation.start(Callback(callback))
            return operation
        method = METHODS[type(request)]
        call = self._relay.call(
            node, method.name, request.encode(), deadline, partial(_parse, method, callback), span
        )
        call.shard = request.anchor if isinstance(request, DecideRequest) else request.shard
        return call


def _parse(method: Method, callback: Callable[[Response | BaseException], None], outcome: Outcome) -> None:
    parsed: Response | BaseException
    try:
        parsed = method.parse_response(outcome) if isinstance(outcome, bytes) else outcome
    except DecodeError as error:
        parsed = PeerUnreachable(f"the response to {method.name} cannot be parsed: {error}")
    callback(parsed)


class _ShardRequest(Operation[Response]):
    """A request to the leader of one shard."""

    def __init__(self, services: Services, context: RequestContext, owner: Participants) -> None:
        super().__init__(services, context)
        self.owner = owner

    def leader_replica(self, shard: Shard) -> Replica:
        """Return the shard's replica, or raise an error if it is not the leader."""
        replica: Replica | None = self.services.local.replicas.get(shard)
        if replica is None:
            raise StaleShardMap(f"this node has no replica of shard {shard}", shard=shard)
        if not replica.is_leader:
            raise NotLeader(
                f"shard {shard}: this node is not the leader", shard=shard, leader_name=replica.raft.leader
            )
        return replica

    def on_error(self, replica: Replica, error: KvnodeError) -> None:
        """Pass the error to the coordinator, which retries."""
        self.fail(error)

    def on_end(self, error: BaseException | None) -> None:
        """Record the request's latency."""
        if self.context.timeline.is_recorded:
            outcome, status = outcome_of(error)
            self.owner.recorder.end(self.context.timeline, outcome, status)


class _Step(_ShardRequest):
    """A prepare, decide, resolve or status request.

    A prepare waits for older conflicting transactions and pushes younger ones.
    """

    def __init__(
        self, services: Services, context: RequestContext, owner: Participants, request: StepRequest
    ) -> None:
        super().__init__(services, context, owner)
        self._request = request
        self._txn = txn_of(request.transaction)
        self._leader: Replica | None = None
        self._steps: Steps[StepResponse] | None = None
        self._is_releasing = False
        self._prepare_capacity: tuple[PrepareQueue, Demand] | None = None

    def advance(self) -> None:
        """Check the request and begin its steps."""
        request = self._request
        self._check()
        if isinstance(request, TransactionStatusRequest) and request.push:
            ended = self.owner.decisions.until_ended(self._txn)
            if ended is not None:
                # The transaction is about to be decided, so waiting is cheaper than collecting its votes.
                patience = (self.deadline - self.services.driver.time()) / 2
                self.wait(partial(asyncio.wait, (ended,), timeout=patience), self._begin)
                return
        self._begin(None)

    def _check(self) -> None:
        """Reject a malformed transaction id or an unknown shard, which must never reach the log."""
        request = self._request
        count = self.services.shard_map.shards
        shards = [request.anchor, *request.participants] if isinstance(request, PrepareRequest) else []
        size = len(self._txn.id)
        if size != TRANSACTION_ID_SIZE_BYTES or any(shard >= count for shard in shards):
            raise InvalidRequest(
                "transaction",
                f"expected an id of {TRANSACTION_ID_SIZE_BYTES} bytes and shards below {count}, "
                f"but got {size} bytes and shards {tuple(shards)}",
            )

    def _begin(self, _: object) -> None:
        request = self._request
        if isinstance(request, TransactionStatusRequest) and not self.services.scheduler.has_work_budget:
            self.defer("TransactionStatus", self._begin)  # The response repeats the reads of the vote.
            return
        replica = self.leader_replica(request.anchor if isinstance(request, DecideRequest) else request.shard)
        self._leader = replica
        self._steps = steps_of(request, replica.machine)
        self.on_result(replica, None)

    def on_result(self, replica: Replica, result: ApplyResult) -> None:
        """Pass a step's result to the handler, and start its next step."""
        assert self._steps is not None
        if isinstance(result, Locked):  # With its claim, the prepare would repeat without waiting.
            self.services.locks.claims.release(replica, self._txn)
        try:
            step = self._steps.send(result)
        except StopIteration as end:
            self._respond(replica, end.value)
            return
        if step is None:
            self.get_read_index(replica, replica.raft.leader)
        elif isinstance(step, Locks):
            self._claim(replica, step)
        else:
            if step.decide is not None:
                step.decide.forget = self.owner.decisions.take_forgettable(replica.shard)
            self._propose(replica, step, None)

    def on_read_index(self, replica: Replica, index: Index) -> None:
        """Let the handler continue."""
        self.on_result(replica, None)

    def _propose(self, replica: Replica, command: Command, _: object) -> None:
        if command.prepare is not None and not self.services.scheduler.has_work_budget:
            self.defer("Prepare", partial(self._propose, replica, command))
            return
        if command.prepare is not None:
            self.services.local.check_hosted(replica)
            if self.services.prefetcher.is_cold:
                rows = {replica.shard: rows_of(replica.machine, command)}
                if self.waits_for_disk(rows, partial(self._propose, replica, command)):
                    return
        self.propose(replica, command)
        resolve = command.resolve
        if command.decide is not None or (resolve is not None and not resolve.unless_voted):
            self._is_releasing = True
            self.services.locks.claims.queue_of(replica).on_release_proposed(self._txn, resolve)

    def _claim(self, replica: Replica, wanted: Locks) -> None:
        # A prepare starts again after a conflict, or to confirm a keyspace's refusal.
        self._release_prepare_capacity()
        locks = self.services.locks
        txn = self._txn
        claims = locks.claims
        # In the anchor, the coordinator has waited for the claim. If a younger waiter got it now, each of the
        # two transactions would lock one shard, and the older one would have to wound the other.
        if claims.has_claim(replica, txn) or claims.try_claim(replica, wanted, txn):
            self._take_prepare_capacity(replica, wanted, None)
        else:
            until_free = partial(locks.until_free, replica, wanted, self.context, txn, txn)
            self.wait(until_free, partial(self._take_prepare_capacity, replica, wanted))

    def _take_prepare_capacity(self, replica: Replica, wanted: Locks, _: object) -> None:
        locks = self.services.locks
        shard_queue = locks.claims.queue_of(replica)
        demand = Demand(self._txn, len(self._request.encode()), len(wanted.ranges))
        self._prepare_capacity = (shard_queue.prepares, demand)
        if shard_queue.prepares.try_grant(demand):
            self.on_result(replica, None)
        else:
            until_granted = partial(locks.until_granted, shard_queue, demand, self.context)
            self.wait(until_granted, partial(self.on_result, replica))

    def _release_prepare_capacity(self) -> None:
        capacity = self._prepare_capacity
        self._prepare_capacity = None
        if capacity is not None:
            capacity[0].release(capacity[1])

    def _respond(self, replica: Replica, response: StepResponse) -> None:
        vote = response.vote if isinstance(response, TransactionStatusResponse) else response
        if isinstance(vote, PrepareResponse) and vote.state == PREPARED:
            vote.served = self.services.responses.served(replica, STRONG, b"", vote.index)
        self.finish(response)

    def on_end(self, error: BaseException | None) -> None:
        """Release the transaction's claim, its prepare capacity and its reservations in this shard."""
        self._release_prepare_capacity()
        request = self._request
        if self._leader is not None:
            if self._is_releasing:
                self.services.locks.claims.on_release_ended(self._leader, self._txn)
            self.services.locks.claims.release(self._leader, self._txn)
            if isinstance(request, PrepareRequest) and len(request.turn):
                # From here on, the transaction's locks block the next transaction's read.
                self.services.contention.release(request.turn, request.shard)
        super().on_end(error)


class _Collect(_ShardRequest):
    """Reads one shard's part of a read-only transaction for another node."""

    def __init__(
        self, services: Services, context: RequestContext, owner: Participants, request: CollectRequest
    ) -> None:
        super().__init__(services, context, owner)
        self._request = request

    def advance(self) -> None:
        """Read the local replica. A follower refuses, so that the caller learns which node is the leader."""
        self.leader_replica(self._request.shard)
        part = self._request.part or TransactionPart()
        self.run(
            CollectPart(self.services, self.context, self._request.shard, part, STRONG, None), self.finish
        )
