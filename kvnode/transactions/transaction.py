"""The operation for `KV.Txn`, which chooses how and where a transaction runs.

A transaction within one shard is one log entry, and one that spans shards uses two-phase commit. Both run on
the leader of the anchor shard. A read-only transaction is first tried without locks or log entries.
"""

from __future__ import annotations

from functools import partial

from kvnode.codec.messages import (
    Command,
    TransactCommand,
    TransactionPart,
    TxnRequest,
    TxnResponse,
)
from kvnode.codec.protobuf import Message
from kvnode.errors import InvalidRequest, KvnodeError
from kvnode.protocol.two_phase_commit.locks import Interval, Locks
from kvnode.routing import session
from kvnode.routing.operation import Operation, Services
from kvnode.routing.own_writes import AwaitBeforeDelete, AwaitOwnWrites, mark_overtaking, own_writes
from kvnode.routing.planner import Forward, Read, Serve, WaitForLeader
from kvnode.routing.reads import ShardRead
from kvnode.routing.responses import add_text
from kvnode.routing.writes import StrongWrite, reused_request_id
from kvnode.runtime.request_context import RequestContext
from kvnode.shard.apply_result import ApplyResult
from kvnode.shard.client_sessions import TxnResult
from kvnode.shard.evaluate import ReadSet, dependent_keys, locks_of, new_leases
from kvnode.shard.replica import Replica
from kvnode.shard.row_layout import RowSet
from kvnode.shard.row_spans import rows_of_part
from kvnode.transactions.collect import CollectReads
from kvnode.transactions.coordinators import Coordinate, Coordinators
from kvnode.transactions.split import ShardedTxn
from kvnode.types import STRONG, NodeName, Shard

READS_MAX = 4
"""The number of lock-free attempts of a read-only transaction within one shard before it takes locks."""


class Transaction(Operation[bytes]):
    """A validated `KV.Txn` request."""

    def __init__(
        self, services: Services, context: RequestContext, coordinators: Coordinators, request: TxnRequest
    ) -> None:
        super().__init__(services, context)
        self._coordinators = coordinators
        self._request = request
        self._parts = ShardedTxn(request, services.shard_map.shards)
        self.is_write = not self._parts.reads_only
        self.is_repeatable = self._parts.reads_only or request.request is not None
        # If a read of several shards was forwarded, the entry node has already tried it without locks.
        self._is_lock_free = self._parts.reads_only and (len(self._parts.parts) == 1 or not context.hops)
        self._own_writes: list[AwaitOwnWrites] = []
        if request.seen or len(request.session):
            self._use_seen()

    def _use_seen(self) -> None:
        """Let each part replace or await the eventual writes that the client has seen."""
        token = self._request.session
        generation = self.services.shard_map.generation
        for shard, part in self._parts.parts.items():
            seen = session.position_in(self._request.seen, shard)
            part.after = session.pending_seen(token, seen, shard, generation)
            if self.context.hops:  # The entry node has waited before it forwarded.
                continue
            keys = dependent_keys(part)
            if awaited := own_writes(self.services, shard, token, seen, keys, locks_of(part).ranges):
                self._own_writes.append(AwaitOwnWrites(self.services, self.context, shard, awaited))
            operations = part.then + part.otherwise
            deletes = [each.delete for each in operations if each.delete is not None]
            deleted = dict.fromkeys([each.key for each in deletes])
            if awaited := own_writes(self.services, shard, token, seen, deleted):
                mark = partial(mark_overtaking, deletes)
                self._own_writes.append(AwaitBeforeDelete(self.services, self.context, shard, awaited, mark))

    def advance(self) -> None:
        """Run the transaction in the cheapest way that has not failed yet."""
        services = self.services
        context = self.context
        request = self._request
        parts = self._parts
        anchor = parts.anchor
        if self._own_writes:
            self.run(self._own_writes[-1], self._on_arrived)
        elif len(parts.parts) == 1 and not parts.reads_only:
            self.run(_Transact(services, context, request, anchor, parts.parts[anchor]), self._on_response)
        elif len(parts.parts) == 1 and self._is_lock_free:
            self.run(
                _ReadOneShard(services, context, request, anchor, parts.parts[anchor]), self._on_response
            )
        elif self._is_lock_free:
            self.run(CollectReads(services, context, self._coordinators.leaders, parts), self._on_response)
        else:
            self._coordinate()

    def _on_arrived(self, _: None) -> None:
        self._own_writes.pop()
        self.advance()

    def _coordinate(self) -> None:
        request = self._request
        parts = self._parts
        plan = self.plan_write(parts.anchor)
        if isinstance(plan, Serve):
            # The anchor refuses this, because `fail` finds a result from before a split only in a replica.
            if new_leases(request.then):
                raise InvalidRequest(
                    "then",
                    "new_lease is allowed only in a transaction within one shard; give the keys the same "
                    "{tag}, or use KV.Grant",
                )
            traceparent = self.context.timeline.traceparent
            for part in parts.parts.values():
                part.traceparent = traceparent
                part.writer = b"" if request.request is None else request.request.session
            self.run(
                Coordinate(self.services, self.context, self._coordinators, request, parts), self._on_response
            )
        elif isinstance(plan, Forward):
            self.forward(
                parts.anchor, plan.to, "Txn", request.encode(), self.finish, is_write=not parts.reads_only
            )
        else:
            assert isinstance(plan, WaitForLeader)
            self.wait_for_leader(plan)

    def _on_response(self, response: TxnResponse | bytes | None) -> None:
        """Finish with a response, which is complete if it is serialized. None means that locks are needed."""
        if response is None:
            self._is_lock_free = False
            self.advance()
        elif not (self.has_large_token and self.defers_response(self._on_response, response)):
            self.services.scheduler.charge(session.work_of(self._request.session))
            if not isinstance(response, bytes) and not response.served:
                self._add_served(response)
            self.finish(
                response if isinstance(response, bytes) else _complete(self._request, response).encode()
            )

    def _add_served(self, response: TxnResponse) -> None:
        """Complete a result that one shard has stored before a split divided the transaction's keys."""
        anchor = self._parts.anchor
        for position in response.read_at:
            position.shard = anchor % self.services.shard_map.shards_at(position.revision)
        if (replica := self.services.local.replicas.get(anchor)) is not None:
            response.served.append(self.services.responses.served(replica, STRONG, b""))

    def fail(self, error: KvnodeError) -> None:
        """End the transaction with the error, unless an earlier attempt has executed it."""
        request_id = self._request.request if self.is_write and len(self._parts.parts) > 1 else None
        if not self.maybe_answer_retry(error, self._parts.anchor, request_id):
            super().fail(error)

    def on_result(self, replica: Replica, result: ApplyResult) -> None:
        """Respond with the result that the anchor has stored for an earlier attempt."""
        if not isinstance(result, TxnResult):
            raise reused_request_id()
        self._on_response(TxnResponse.decode(result.response))

    def on_end(self, error: BaseException | None) -> None:
        """Release the client's reservations on this node."""
        if len(self._request.turn):
            self.services.contention.release(self._request.turn)


def _complete(request: TxnRequest, response: TxnResponse) -> TxnResponse:
    """Add the text fields, and make the last session token cover the request's token and all shards."""
    if len(response.served) > 1 or (response.served and len(request.session)):
        tokens = [served.session for served in response.served]
        response.served[-1].session = session.merge([request.session, *tokens])
    if request.text:
        operations = request.then if response.succeeded else request.otherwise
        for operation, result in zip(operations, response.results, strict=False):
            if result.get is not None:
                add_text(result.get, b"" if operation.get is None else operation.get.key)
            elif result.range is not None:
                for item in result.range.items:
                    add_text(item, item.key)
    return response


class _Transact(StrongWrite):
    """Runs a transaction within one shard as a single log entry."""

    def __init__(
        self,
        services: Services,
        context: RequestContext,
        request: TxnRequest,
        shard: Shard,
        part: TransactionPart,
    ) -> None:
        super().__init__(services, context, "Txn", request, shard, request.request)
        self._txn = request
        self._part = part

    def locks_in(self, replica: Replica) -> Locks:
        """Return the locks of both branches."""
        return replica.machine.locks_for(self._part)

    def command(self) -> Command:
        """Return a `TransactCommand`."""
        return Command(transact=TransactCommand(part=self._part), request=self._txn.request)

    def response(self, replica: Replica, result: ApplyResult) -> Message:
        """Return the complete `TxnResponse`."""
        if not isinstance(result, TxnResult):
            raise InvalidRequest(
                "request",
                "this request id was already used for a request that was not a transaction; use a new id",
            )
        response = TxnResponse.decode(result.response)
        if response.read_at:
            response.read_at[0].shard = replica.shard
        response.served.append(self.services.responses.served(replica, STRONG, b""))
        return _complete(self._txn, response)


class _ReadOneShard(ShardRead[TxnResponse | bytes | None]):
    """Runs a read-only transaction in one shard with ReadIndex. The result is None if writers interfere."""

    def __init__(
        self,
        services: Services,
        context: RequestContext,
        request: TxnRequest,
        shard: Shard,
        part: TransactionPart,
    ) -> None:
        wanted = locks_of(part)
        targets: list[bytes | Interval] = [*wanted.reads, *wanted.ranges]
        super().__init__(services, context, Read(shard, targets))
        self._request = request
        self._part = part
        self._wanted = wanted
        self._reads = 0

    def forward_to(self, node: NodeName) -> None:
        """Forward the transaction."""
        self.forward(self.read.shard, node, "Txn", self._request.encode(), self.finish, is_write=False)

    def first_rows(self) -> RowSet:
        """Return the rows of both branches."""
        return rows_of_part(self._part)

    def serve(self, replica: Replica) -> None:
        """Evaluate the transaction, and respond if it has seen a consistent state."""
        part = self._part
        read_set = ReadSet(replica.machine.rows)
        succeeded = read_set.matches(part.compare, [])
        results = (
            read_set.results(part.then, 0) if succeeded else read_set.results(part.otherwise, 0, "otherwise")
        )
        prepare_index = self.services.locks.lowest_prepare_index(replica, self._wanted)
        self._reads += 1
        if prepare_index is None or read_set.newest < prepare_index:
            # Every row that was read is older than every unresolved prepare, so the result is the state just
            # before the first of them.
            served = self.services.responses.served(replica, STRONG, b"")
            self.finish(TxnResponse(succeeded=succeeded, results=results, served=[served]))
        elif self._reads < READS_MAX:
            self.read.allow(replica, prepare_index)
            self.advance()
        else:
            self.finish(None)
