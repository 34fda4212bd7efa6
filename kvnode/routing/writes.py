"""The operations that write to one shard: puts, deletes and increments. Their requests are validated."""

from __future__ import annotations

from functools import partial

from kvnode.codec.messages import (
    AwaitedWrite,
    BatchOperation,
    BatchResult,
    Command,
    Compare,
    DeleteCommand,
    DeleteRequest,
    DeleteResponse,
    GetRequest,
    IncrementRequest,
    IncrementResponse,
    PutCommand,
    PutRequest,
    PutResponse,
    RequestId,
    Served,
    SessionPosition,
    TransactCommand,
    TransactionPart,
    TxnResponse,
)
from kvnode.codec.protobuf import Message
from kvnode.errors import InvalidRequest, KvnodeError
from kvnode.protocol.eventual.seen import NOTHING_SEEN
from kvnode.protocol.eventual.write import NO_TTL, Ttl, Write
from kvnode.protocol.two_phase_commit.locks import Locks
from kvnode.routing import session
from kvnode.routing.operation import Operation, Services
from kvnode.routing.own_writes import AwaitBeforeDelete, AwaitOwnWrites, mark_overtaking, own_writes
from kvnode.routing.planner import Forward, Serve, WaitForLeader, WaitForLock
from kvnode.routing.responses import add_text
from kvnode.runtime.request_context import RequestContext
from kvnode.shard.apply_result import ApplyResult
from kvnode.shard.client_sessions import TxnResult, WriteResult
from kvnode.shard.counters import number_of
from kvnode.shard.evaluate import keeps_ttl
from kvnode.shard.read import with_seen_ttl
from kvnode.shard.replica import Replica
from kvnode.shard.row_layout import DATA, RowSet
from kvnode.shard.row_spans import rows_of
from kvnode.shard.sequences import sequential_key
from kvnode.shard.transaction_table import Locked
from kvnode.types import EVENTUAL, STRONG, Change, Shard, Txn


class StrongWrite(Operation[bytes]):
    """A request that is one entry in one shard's log.

    It waits until no transaction's locks conflict with it. If a transaction locks a key before the entry is
    applied, the entry has no effect, and the write waits and proposes it again.
    """

    def __init__(
        self,
        services: Services,
        context: RequestContext,
        method: str,
        request: Message,
        shard: Shard,
        request_id: RequestId | None,
    ) -> None:
        super().__init__(services, context)
        self.is_write = True
        self.is_repeatable = request_id is not None
        self._method = method
        self._request = request
        self._shard = shard
        self._priority: Txn | None = None
        self.after = NOTHING_SEEN.after
        """The eventual writes that the client has seen, which an unconditional write replaces."""
        self.awaited: list[AwaitedWrite] | None = None
        """The client's eventual writes that must be in the log first."""
        self.deletes_awaited = False
        """True if the write is an unconditional delete, which waits for those only for a moment."""

    def set_seen(self, key: bytes, token: bytes, seen: SessionPosition | None, *, is_blind: bool) -> None:
        """Use the fields `session` and `seen` of a request for one key."""
        if seen is not None or len(token):
            generation = self.services.shard_map.generation
            if is_blind:
                self.after = session.pending_seen(token, seen, self._shard, generation)
            if not is_blind or self.deletes_awaited:
                self.awaited = own_writes(self.services, self._shard, token, seen, {key: None})

    def locks_in(self, replica: Replica) -> Locks:
        """Return the locks that must be free."""
        raise NotImplementedError

    def command(self) -> Command:
        """Return the log entry."""
        raise NotImplementedError

    def response(self, replica: Replica, result: ApplyResult) -> Message:
        """Return the response to the entry's result."""
        raise NotImplementedError

    def advance(self) -> None:
        """Propose the entry, forward the request, or wait."""
        # Finding the locks and admitting the write may read rows.
        if not self.services.scheduler.has_work_budget:
            self.defer("StrongWrite")
            return
        if self.services.prefetcher.is_cold and self.waits_for_disk(self._rows_at_leader()):
            return
        plan = self.plan_write(self._shard, self.locks_in)
        if self.awaited and isinstance(plan, (Serve, WaitForLock)):
            self.run(self._wait_for_own(self.awaited), self._on_arrived)
        elif isinstance(plan, Serve):
            if not self.waits_for_seats(self.context.seats):
                self.propose(plan.replica, self.command())
        elif isinstance(plan, Forward):
            self.forward(
                self._shard, plan.to, self._method, self._request.encode(), self.on_forwarded, is_write=True
            )
        elif isinstance(plan, WaitForLeader):
            self.wait_for_leader(plan)
        else:
            self.context.check_may_block("a transaction's lock")
            locks = self.services.locks
            self._priority = self._priority or locks.new_priority()
            until_free = partial(locks.until_free, plan.replica, plan.wanted, self.context, self._priority)
            self.wait(until_free, partial(self._on_turn, plan.replica))

    def _wait_for_own(self, awaited: list[AwaitedWrite]) -> AwaitOwnWrites:
        if not self.deletes_awaited:
            return AwaitOwnWrites(self.services, self.context, self._shard, awaited)
        return AwaitBeforeDelete(self.services, self.context, self._shard, awaited, self.on_overtaking)

    def on_overtaking(self, keys: set[bytes]) -> None:
        """Record in a delete's log entry that it overtakes its client's writes of these keys."""
        raise NotImplementedError

    def _on_arrived(self, _: None) -> None:
        self.awaited = None
        self.advance()

    def _rows_at_leader(self) -> dict[Shard, RowSet]:
        """Return the entry's rows. Loading them first keeps the entry from delaying those behind it."""
        replica = self.services.local.replicas.get(self._shard)
        if replica is None or not replica.is_leader:
            return {}
        return {self._shard: rows_of(replica.machine, self.command())}

    def _on_turn(self, replica: Replica, _: object) -> None:
        if not self.services.scheduler.has_work_budget:  # One release may wake all the writes of a keyspace.
            self.defer("StrongWrite", partial(self._on_turn, replica))
            return
        # Do not plan again. A younger transaction may have claimed the keys since this write left the
        # queue, and a series of those would starve it.
        self.services.local.check_hosted(replica)
        self.propose(replica, self.command())

    def on_result(self, replica: Replica, result: ApplyResult) -> None:
        """Respond, unless the entry has found a key locked."""
        if type(result) is Locked:
            self.advance()
        elif not (self.has_large_token and self.defers_response(partial(self.on_result, replica), result)):
            self.finish(self.response(replica, result).encode())

    def on_forwarded(self, response: bytes) -> None:
        """Respond with the leader's response."""
        self.finish(response)

    def fail(self, error: KvnodeError) -> None:
        """End the write with the error, unless an earlier attempt has executed it."""
        if not self.maybe_answer_retry(error, self._shard, self.command().request):
            super().fail(error)


class Put(StrongWrite):
    """A strong put."""

    def __init__(self, services: Services, context: RequestContext, request: PutRequest) -> None:
        super().__init__(
            services, context, "Put", request, services.shard_map.shard_of(request.key), request.request
        )
        self._put = request
        is_blind = request.if_revision is None and not (request.keep_ttl or request.keep_value)
        self.set_seen(request.key, request.session, request.seen, is_blind=is_blind)

    def locks_in(self, replica: Replica) -> Locks:
        """Return the lock on the key, which for a sequential put is its probable full name."""
        put = self._put
        return Locks(writes=(put.key + replica.machine.sequence_suffix if put.sequential else put.key,))

    def command(self) -> Command:
        """Return a `PutCommand`."""
        request = self._put
        put = PutCommand(
            key=request.key,
            value=request.value,
            if_revision=request.if_revision,
            lease=request.lease,
            ttl_ms=request.ttl_ms,
            sequential=request.sequential,
            keep_ttl=request.keep_ttl,
        )
        return Command(put=put, after=self.after, request=request.request)

    def response(self, replica: Replica, result: ApplyResult) -> Message:
        """Return a `PutResponse`."""
        put = self._put
        written = _write_result(result)
        revision = written.revision
        return PutResponse(
            revision=revision,
            key=sequential_key(put.key, revision + written.sequence_offset) if put.sequential else b"",
            served=self.services.responses.served(replica, STRONG, put.session, revision),
        )


class Delete(StrongWrite):
    """A strong delete."""

    def __init__(self, services: Services, context: RequestContext, request: DeleteRequest) -> None:
        super().__init__(
            services, context, "Delete", request, services.shard_map.shard_of(request.key), request.request
        )
        self._delete = request
        self.deletes_awaited = request.if_revision is None and not request.previous
        self.set_seen(request.key, request.session, request.seen, is_blind=self.deletes_awaited)

    def locks_in(self, replica: Replica) -> Locks:
        """Return the lock on the key."""
        return Locks(writes=(self._delete.key,))

    def on_overtaking(self, keys: set[bytes]) -> None:
        """Mark the request, which may still be forwarded."""
        mark_overtaking([self._delete], keys)

    def command(self) -> Command:
        """Return a `DeleteCommand`, or a transaction, whose stored result can also be "unknown"."""
        request = self._delete
        if request.overtakes and request.if_revision is None:
            branch = [BatchOperation(delete=DeleteRequest(key=request.key, overtakes=True))]
            part = TransactionPart(then=branch, after=self.after)
            return Command(transact=TransactCommand(part=part), request=request.request)
        delete = DeleteCommand(key=request.key, if_revision=request.if_revision)
        return Command(delete=delete, after=self.after, request=request.request)

    def response(self, replica: Replica, result: ApplyResult) -> Message:
        """Return a `DeleteResponse`."""
        if isinstance(result, WriteResult):
            response = DeleteResponse(found=result.existed, revision=result.revision)
        elif (stored := only_result(result).delete) is not None:
            response = stored
        else:
            raise reused_request_id()
        token = self._delete.session
        response.served = self.services.responses.served(replica, STRONG, token, response.revision)
        return response


class ChangeTtl(Put):
    """A put with `keep_value`. It is a transaction of one log entry, which does not contain the value."""

    def command(self) -> Command:
        """Return a `TransactCommand`."""
        request = self._put
        put = PutRequest(
            key=request.key,
            ttl_ms=request.ttl_ms,
            lease=request.lease,
            keep_value=True,
            extend_only=request.extend_only,
        )
        return _transact([BatchOperation(put=put)], request.request)

    def response(self, replica: Replica, result: ApplyResult) -> Message:
        """Return a `PutResponse`."""
        response = only_result(result).put
        if response is None:
            raise reused_request_id()
        response.served = self.services.responses.served(
            replica, STRONG, self._put.session, response.revision or None
        )
        return response


class GetAndDelete(Delete):
    """A delete with `previous`. It is a transaction of one log entry, so a retry gets the same value."""

    def command(self) -> Command:
        """Return a `TransactCommand`."""
        key = self._delete.key
        branch = [BatchOperation(get=GetRequest(key=key)), BatchOperation(delete=DeleteRequest(key=key))]
        # A pop that finds nothing writes nothing. A tombstone would supersede a put that is on its way.
        part = TransactionPart(compare=[Compare(key=key, exists=True)], then=branch)
        return Command(transact=TransactCommand(part=part), request=self._delete.request)

    def response(self, replica: Replica, result: ApplyResult) -> Message:
        """Return a `DeleteResponse`."""
        request = self._delete
        outcome = TxnResponse.decode(result.response) if isinstance(result, TxnResult) else TxnResponse()
        if outcome.read_at and not (outcome.succeeded or outcome.results):
            revision = outcome.read_at[0].revision
            served = self.services.responses.served(replica, STRONG, request.session, revision)
            return DeleteResponse(revision=revision, served=served)
        read, deleted = results_of(result, 2)
        previous = read.get
        response = deleted.delete
        if previous is None or response is None:
            raise reused_request_id()
        if previous.found:
            if request.text:
                add_text(previous, request.key)
            response.previous = previous
        response.served = self.services.responses.served(replica, STRONG, request.session, response.revision)
        return response


class Increment(StrongWrite):
    """A strong increment. It is a transaction of one log entry, so it leaves no locks behind."""

    def __init__(self, services: Services, context: RequestContext, request: IncrementRequest) -> None:
        super().__init__(
            services, context, "Increment", request, services.shard_map.shard_of(request.key), request.request
        )
        self._increment = request
        self.set_seen(request.key, request.session, request.seen, is_blind=False)

    def locks_in(self, replica: Replica) -> Locks:
        """Return the lock on the key."""
        return Locks(writes=(self._increment.key,))

    def command(self) -> Command:
        """Return a `TransactCommand`."""
        request = self._increment
        increment = IncrementRequest(
            key=request.key,
            by=1 if request.by is None else request.by,
            min=request.min,
            max=request.max,
            ttl_ms=request.ttl_ms,
            keep_ttl=request.keep_ttl,
        )
        # An increment that is out of bounds runs the `otherwise` branch, where it returns the current value.
        branch = [BatchOperation(increment=increment)]
        part = TransactionPart(then=branch, otherwise=branch)
        return Command(transact=TransactCommand(part=part), request=request.request)

    def response(self, replica: Replica, result: ApplyResult) -> Message:
        """Return an `IncrementResponse`."""
        response = only_result(result).increment
        if response is None:
            raise reused_request_id()
        token = self._increment.session
        response.served = self.services.responses.served(replica, STRONG, token, response.revision)
        return response


def _transact(branch: list[BatchOperation], request: RequestId | None) -> Command:
    return Command(transact=TransactCommand(part=TransactionPart(then=branch)), request=request)


def reused_request_id() -> InvalidRequest:
    """Return the error for a request whose id has the stored result of another kind of request."""
    return InvalidRequest(
        "request", "this request id was already used for another kind of request; use a new id"
    )


def results_of(result: ApplyResult, *counts: int) -> list[BatchResult]:
    """Return the results of an entry that is a transaction with one of these numbers of operations."""
    results = TxnResponse.decode(result.response).results if isinstance(result, TxnResult) else []
    if len(results) not in counts:
        raise reused_request_id()
    return results


def only_result(result: ApplyResult) -> BatchResult:
    """Return the result of an entry that is a transaction of one operation."""
    return results_of(result, 1)[0]


def _write_result(result: ApplyResult) -> WriteResult:
    if not isinstance(result, WriteResult):
        raise reused_request_id()
    return result


class EventualWrite(Operation[bytes]):
    """An eventual put, delete or increment.

    It is ordered after its client's earlier reads and writes, without waiting for any of them to arrive here.
    """

    def __init__(
        self,
        services: Services,
        context: RequestContext,
        request: PutRequest | DeleteRequest | IncrementRequest,
    ) -> None:
        super().__init__(services, context)
        self._request = request
        self.is_write = True
        self._has_waited = False

    def advance(self) -> None:
        """Accept the write on the local replica, or forward it."""
        if not self.services.scheduler.has_work_budget:
            self.defer("EventualWrite")
            return
        self.check_not_paused()
        request = self._request
        shard = self.services.shard_map.shard_of(request.key)
        plan = self.services.planner.plan_eventual(shard)
        change: Change = None
        ttl = NO_TTL
        method = "Delete"
        if isinstance(request, PutRequest):
            method = "Put"
            change = request.value
            if request.ttl_ms or request.keep_ttl:
                ttl = Ttl(request.ttl_ms, request.keep_ttl)
        elif isinstance(request, IncrementRequest):
            method = "Increment"
            change = 1 if request.by is None else request.by
            ttl = Ttl(request.ttl_ms, keeps_ttl(request))
        if isinstance(plan, Forward):
            self.forward(shard, plan.to, method, request.encode(), self.finish, is_write=True)
            return
        if self.services.prefetcher.is_cold and self.waits_for_disk({shard: [DATA + request.key]}):
            return
        replica = plan.replica
        if replica.awaits_leader_until and not self._has_waited:
            self._has_waited = True
            self.wait(partial(self.services.local.wait_for_first_leader, replica, self.context))
            return
        if self.waits_for_seats(self.context.seats):
            return
        seen = session.seen_by(request.session, request.seen, shard, self.services.shard_map.generation)
        if isinstance(request, IncrementRequest):
            number_of(request.key, replica.machine.rows.version(request.key))  # This raises `NotANumber`.
        if ttl.keep or isinstance(request, IncrementRequest):
            ttl = with_seen_ttl(replica, request.key, ttl)
        self.accept_eventual(replica, request.key, change, request.acks, seen, ttl)

    def on_accepted(self, replica: Replica, write: Write) -> None:
        """Respond once the write is on as many replicas as the client has asked for."""
        acks = self._request.acks
        if acks <= 1:
            self._respond(replica, write, 1)
        else:
            until_held = partial(
                self.services.local.wait_for_acks, replica, write.sequence, acks, self.context
            )
            self.wait(until_held, partial(self._respond, replica, write))

    def _respond(self, replica: Replica, write: Write, acks: int) -> None:
        if self.has_large_token and self.defers_response(partial(self._respond, replica, write), acks):
            return
        responses = self.services.responses
        request = self._request
        name = responses.operation_id(replica, write.sequence)
        served: Served = responses.served(
            replica,
            EVENTUAL,
            request.session,
            None,
            {replica.me: write.sequence},
            write.hlc,
            session.filter_of(write.key),
        )
        served.sequence = write.sequence
        served.incarnation = write.origin.incarnation
        eventual = replica.machine.eventual
        watermark = eventual.sequenced[replica.me]
        served.sequenced = watermark if eventual.has_applied(replica.me, watermark) else 0
        if isinstance(request, PutRequest):
            self.finish(PutResponse(operation_id=name, acks=acks, served=served).encode())
        elif isinstance(request, DeleteRequest):
            self.finish(DeleteResponse(operation_id=name, acks=acks, served=served).encode())
        else:
            self.finish(IncrementResponse(operation_id=name, acks=acks, served=served).encode())
