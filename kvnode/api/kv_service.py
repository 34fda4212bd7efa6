"""Serves the unary methods of `kvapi.v1.KV`: admits and validates each request, and starts its operation.

This is the only path for those requests, whether they come from kvwire, from grpcio, or from a peer that
forwards them. Unless the node is busy, it starts a request in the loop iteration that reads it. It responds
in the iteration that produces its result. The caller has authenticated the request (`api.auth`).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from kvapi.v1 import kv_pb2
from kvnode import limits
from kvnode.api.admission import AdmissionController, Admitted, no_memory_for_request
from kvnode.api.batch import Batch
from kvnode.api.deletion_log import DeletionLog
from kvnode.api.lease_handlers import LeaseHandlers
from kvnode.api.methods import KvRequest, Method, may_write
from kvnode.api.validation import kv, lease, txn
from kvnode.codec.messages import (
    BatchRequest,
    DeletePrefixRequest,
    DeleteRequest,
    GetRequest,
    IncrementRequest,
    KeyspaceRequest,
    PutRequest,
    RangeRequest,
    TxnRequest,
)
from kvnode.errors import DeadlineExpired, KvnodeError, split_in_progress
from kvnode.memory_budget import OPERATION_BYTES
from kvnode.observability.rpc import RpcInstrumentation, trailers_of
from kvnode.observability.spans import CONSISTENCIES
from kvnode.observability.stages import Timeline
from kvnode.observability.trace_selection import LONG_POLL
from kvnode.routing import session
from kvnode.routing.operation import (
    Callback,
    CoroutineOperation,
    Operation,
    Services,
    cancellation_error,
    unexpected,
)
from kvnode.routing.prefix_deletion import DeletePrefix, DeletePrefixPage
from kvnode.routing.range_read import RangeRead
from kvnode.routing.reads import Get
from kvnode.routing.writes import ChangeTtl, Delete, EventualWrite, GetAndDelete, Increment, Put
from kvnode.runtime.call import Call
from kvnode.runtime.deadlines import Expiring
from kvnode.runtime.request_context import UNACCOUNTED, RequestContext, time_to_serve
from kvnode.runtime.response_memory import Claim, ResponseMemory
from kvnode.runtime.tasks import Step
from kvnode.scheduling.scheduler import request_work, response_work, seats_for
from kvnode.shard.keyspace.requests import operations_of
from kvnode.transactions.coordinators import Coordinators
from kvnode.transactions.transaction import Transaction
from kvnode.types import EVENTUAL, STRONG, Seconds

Parse = Callable[[bool], tuple[Call, KvRequest]]
"""Parses and authorizes a request, and returns it with the call that takes its outcome. The argument is True
if the request has waited since it was authenticated. The function may raise a `KvnodeError`.
"""


class KvService:
    """The requests of one node, from their admission to their response."""

    def __init__(
        self,
        services: Services,
        coordinators: Coordinators,
        leases: LeaseHandlers,
        instrumentation: RpcInstrumentation,
        admission: AdmissionController,
        keyspaces: Callable[[KeyspaceRequest, RequestContext], Operation[bytes]],
        deletions: DeletionLog,
    ) -> None:
        self._keyspaces = keyspaces
        self.deletions = deletions
        self.services = services
        self.instrumentation = instrumentation
        self.admission = admission
        self._coordinators = coordinators
        self._leases = leases
        self.responses = ResponseMemory(services.driver.loop, admission.memory)

    @property
    def in_flight(self) -> int:
        """The number of admitted requests that have not finished."""
        return self.admission.in_flight

    def serve(self, method: Method, call: Call, user: str, flow: str, message: bytes, parse: Parse) -> None:
        """Admit a request, start it in its flow's turn, and end `call` with its outcome.

        `user` is empty for a peer or an anonymous client. A renewal neither waits nor counts against shared
        limits, unless it is too large to be a valid one.
        """
        admission = self.admission
        now = self.services.driver.time()
        if not (method.is_renewal or admission.admits(flow, call.hops, now)):
            call.reject(admission.error, admission.trailers, partial(self._should_shed, method.label, flow))
            self.instrumentation.count_rejected(method.label, admission.error)
            return
        timeline = self.instrumentation.start(method.label, 0, call.headers, call.peer)
        timeline.user = user
        timeline.size_bytes = len(message)
        operations = method.operations_in(message)
        is_large = operations > limits.SMALL_REQUEST_OPERATIONS_MAX
        admitted: Admitted | None = None
        if is_large or not method.is_renewal:
            held_bytes = len(message) + OPERATION_BYTES // 2 * operations
            if not admission.has_memory_for(flow, held_bytes):
                error = no_memory_for_request()
                call.fail(error)
                self.instrumentation.count_rejected(method.label, error)
                return
            responses = None if call.hops else self.responses
            admitted = Admitted(admission, user, flow, len(message), held_bytes, responses, call.peer)
        remaining = limits.REQUEST_TIMEOUT_S_DEFAULT if call.deadline is None else call.deadline - now
        if remaining > limits.DEADLINE_S_MAX:
            remaining = limits.REQUEST_TIMEOUT_S_DEFAULT
        deadline = now + time_to_serve(remaining)
        context = RequestContext(
            min(deadline, now + limits.REQUEST_WAIT_S_MAX),
            call.hops,
            timeline,
            admitted or UNACCOUNTED,
            deadline,
            user,
            method.is_renewal,
            False,
            flow,
        )
        context.seats = seats_for(max(1, operations), len(message))
        request = _Request(self, call, context, admitted, parse, request_work(operations, len(message)))
        if admitted is None or self.services.scheduler.may_start():
            request.begin(False)
        elif call.hops:  # The writes of a forwarded batch must keep their order.
            request.queue("forwarded read" if method.is_read else "forwarded write")
        else:
            request.queue("large" if is_large else method.label)

    def _should_shed(self, label: str, flow: str, now: Seconds) -> bool:
        if self.admission.admits(flow, 0, now):
            return False
        self.instrumentation.count_rejected(label, self.admission.error)
        return True

    def operation_for(self, request: KvRequest, context: RequestContext) -> Operation[bytes]:
        """Validate a request, and return its operation. Raise a `KvnodeError` if it is invalid."""
        operation: Operation[bytes]
        shard_map = self.services.shard_map
        if shard_map.is_frozen and _last_seen_shard(request) >= shard_map.shards:
            raise split_in_progress()  # The client has written to a shard that this node does not know yet.
        if work := session.work_of(_token_of(request)):
            operation = _InTurn(self.services, context, work, partial(self._operation_for, request, context))
        else:
            operation = self._operation_for(request, context)
        if not isinstance(request, BatchRequest):  # Each operation of a batch is repeated by itself.
            operation.recreate = partial(self.operation_for, request, context)
        return operation

    def _operation_for(  # noqa: C901 - A dispatch.
        self, request: KvRequest, context: RequestContext
    ) -> Operation[bytes]:
        services = self.services
        shard_map = services.shard_map
        proposer = services.proposer
        if isinstance(request, PutRequest):
            kv.check_put(request)
            if request.new_lease is not None:
                raise lease.misplaced_new_lease("new_lease")
            lease.check_put(request, shard_map)
            proposer.check_generation(request.session)
            if request.consistency == EVENTUAL:
                return EventualWrite(services, context, request)
            if request.keep_value:
                return ChangeTtl(services, context, request)
            return Put(services, context, request)
        if isinstance(request, GetRequest):
            kv.check_get(request)
            proposer.check_generation(request.session)
            return Get(services, context, request)
        if isinstance(request, DeleteRequest):
            kv.check_delete(request)
            proposer.check_generation(request.session)
            if request.consistency == EVENTUAL:
                return EventualWrite(services, context, request)
            if request.previous:
                return GetAndDelete(services, context, request)
            return Delete(services, context, request)
        if isinstance(request, IncrementRequest):
            kv.check_increment(request)
            lease.check_ttl(request.ttl_ms)
            proposer.check_generation(request.session)
            if request.consistency == EVENTUAL:
                return EventualWrite(services, context, request)
            return Increment(services, context, request)
        if isinstance(request, RangeRequest):
            kv.check_range(request, shard_map)
            proposer.check_generation(request.session)
            return RangeRead(services, context, request)
        if isinstance(request, TxnRequest):
            txn.check_txn(request, shard_map)
            proposer.check_generation(request.session)
            return Transaction(services, context, self._coordinators, request)
        if isinstance(request, BatchRequest):
            kv.check_batch(request)
            return Batch(services, context, request, self.operation_for, self.instrumentation)
        if isinstance(request, DeletePrefixRequest):
            kv.check_delete_prefix(request)
            proposer.check_generation(request.session)
            if request.paged:
                return DeletePrefixPage(services, context, request)
            return DeletePrefix(services, context, request)
        if isinstance(request, KeyspaceRequest):
            return self._keyspaces(request, context)
        if isinstance(request, kv_pb2.OperationRequest):
            return CoroutineOperation(services, context, partial(services.router.operation, request, context))
        return CoroutineOperation(services, context, partial(self._leases.serve, request, context))


def _token_of(request: KvRequest) -> bytes:
    if isinstance(request, (PutRequest, GetRequest, DeleteRequest, IncrementRequest, RangeRequest)):
        return request.session
    return request.session if isinstance(request, (TxnRequest, DeletePrefixRequest)) else b""


def _last_seen_shard(request: KvRequest) -> int:
    """Return the highest shard in the field `seen` of a request that may only read."""
    if isinstance(request, (RangeRequest, TxnRequest)):
        return max([position.shard for position in request.seen], default=0)
    return request.seen.shard if isinstance(request, GetRequest) and request.seen is not None else 0


def _may_be_nonblocking(request: KvRequest) -> bool:
    """Return False for a request of several steps, which may have had an effect before it must wait."""
    return isinstance(request, (BatchRequest, PutRequest, GetRequest, DeleteRequest, IncrementRequest))


def _describe(timeline: Timeline, request: KvRequest, hops: int) -> None:
    """Add to a timeline what is known only once its request is parsed."""
    if isinstance(request, KeyspaceRequest) and request.changes is not None and request.changes.wait:
        timeline.operation = LONG_POLL
    # Protobuf enums are open. An unknown number from a client must not create a new series.
    consistency = _consistency_of(request)
    timeline.consistency = consistency if consistency in CONSISTENCIES else 0
    if hops:
        timeline.hops = hops
        timeline.set_attribute("kvnode.hops", hops)


def _consistency_of(request: KvRequest) -> int:
    """Return the consistency under which a request's latency is recorded, or 0 if it has none."""
    if isinstance(request, (PutRequest, GetRequest, DeleteRequest, IncrementRequest, RangeRequest)):
        return request.consistency or STRONG
    if isinstance(request, KeyspaceRequest) and request.range is not None and request.range.serializable:
        return EVENTUAL
    return 0 if isinstance(request, (BatchRequest, kv_pb2.OperationRequest)) else STRONG


class _InTurn(Operation[bytes]):
    """A request that is expensive to validate, so that it waits in the `Scheduler` even for that."""

    def __init__(
        self, services: Services, context: RequestContext, work: int, create: Callable[[], Operation[bytes]]
    ) -> None:
        super().__init__(services, context)
        self._work = work
        self._create = create
        self._operation: Step | None = None

    def advance(self) -> None:
        """Start the request's own operation, or wait for a turn."""
        if not self.services.scheduler.has_work_budget:
            self.defer("session token")
            return
        self.check_layout()
        self.services.scheduler.charge(self._work)
        # `run` would retry after an error, but the operation has done so already.
        operation = self._create()
        operation.has_large_token = True
        self._operation = operation
        operation.start(Callback(self._on_outcome))

    def _on_outcome(self, outcome: bytes | KvnodeError) -> None:
        if isinstance(outcome, KvnodeError):
            self.fail(outcome)
        else:
            self.finish(outcome)

    def on_end(self, error: BaseException | None) -> None:
        """Cancel the operation if it is still running."""
        operation = self._operation
        self._operation = None
        if operation is not None:
            operation.cancel()


class _WaitForResponseMemory(Operation[None]):
    """Waits until a claim covers a response of the given size."""

    def __init__(self, services: Services, context: RequestContext, claim: Claim, size_bytes: int) -> None:
        super().__init__(services, context)
        self._claim = claim
        self._size_bytes = size_bytes

    def advance(self) -> None:
        """Start to wait."""
        self.wait(partial(self._claim.wait, self._size_bytes, self.context), self.finish)


class _Request(Expiring):
    """An admitted request. It is the `Waiter` of its operation, and ends the call with the outcome."""

    def __init__(
        self,
        service: KvService,
        call: Call,
        context: RequestContext,
        admitted: Admitted | None,
        parse: Parse,
        work: int,
    ) -> None:
        super().__init__(context.deadline)
        self._service = service
        self._call = call
        self._context = context
        self._admitted = admitted
        self._parse: Parse | None = parse
        """It holds the message, and is None once the request has been parsed or has ended."""
        self._work = work
        self._request: KvRequest | None = None
        self._operation: Step | None = None
        self._is_done = False
        self._splits = service.services.shard_map.splits

    def queue(self, kind: str) -> None:
        """Wait for a turn behind the flow's requests of the same kind."""
        services = self._service.services
        self._call.on_cancel = self.cancel
        services.deadlines.add(self)
        self._operation = services.scheduler.defer(
            self._context.flow, kind, self._on_turn, self._context.timeline
        )

    def _on_turn(self) -> None:
        self._operation = None
        self._service.services.deadlines.remove(self)
        self.begin(True)

    def expire(self) -> None:
        """Fail the request, which is still in the queue."""
        if self._operation is not None:
            self._operation.cancel()
        me = self._service.services.forwarder.me
        self.set_exception(
            DeadlineExpired(
                f"the deadline expired in the queue of {me}, which is overloaded; nothing was stored"
            )
        )

    def begin(self, has_waited: bool) -> None:
        """Parse the request and start it."""
        parse = self._parse
        assert parse is not None
        self._parse = None
        context = self._context
        services = self._service.services
        try:
            self._call, request = parse(has_waited)
        except Exception as error:
            self._release(False)
            self._call.fail(error if isinstance(error, KvnodeError) else unexpected(error))
        else:
            self._request = request
            self._call.on_cancel = self.cancel
            context.is_nonblocking = self._call.headers.is_nonblocking and _may_be_nonblocking(request)
            _describe(context.timeline, request, context.hops)
            if isinstance(request, KeyspaceRequest) and request.txn is not None:
                # A small message is not counted before it is parsed.
                operations = len(operations_of(request)) - 1
                context.seats = max(context.seats, seats_for(operations, 0))
                self._work = max(self._work, request_work(operations, 0))
            if not context.hops:
                services.activity.on_request(request, context.user)
            self._start()
        # An operation that finds the iteration's work used up would wait a second time.
        self._charge(self._work)

    def _charge(self, work: int) -> None:
        # Renewals take no turns, so a flood of them must not use up the turns of all other requests.
        if work and self._admitted is not None:
            self._service.services.scheduler.charge_request(self._context.flow, work)

    def _start(self) -> None:
        request = self._request
        assert request is not None
        try:
            if self._context.hops and self._splits != self._service.services.shard_map.splits:
                raise split_in_progress()  # The other node may have sent one part of a range.
            operation = self._service.operation_for(request, self._context)
        except Exception as error:
            self.set_exception(error if isinstance(error, KvnodeError) else unexpected(error))
            return
        self._operation = operation
        operation.start(self)

    def cancel(self) -> None:
        """Stop the operation, because the caller has stopped waiting."""
        if not self._is_done:
            if self._operation is not None:
                self._operation.cancel()
            self._end(cancellation_error(self._service.services, self._context.deadline))
            if not self._context.hops:
                self._log_deletion(None)

    def done(self) -> bool:
        """Return True if the request has ended."""
        return self._is_done

    def set_result(self, response: bytes, /) -> None:
        """Send the serialized response. A read whose response finds no memory is repeated later instead."""
        admitted = self._admitted
        claim: Claim | None = None
        if admitted is not None:
            if not admitted.grow_response(len(response)) and not may_write(self._request):
                self._wait_for_response_memory(admitted, len(response))
                return
            claim = admitted.claim
            admitted.claim = None
        self._end(None)
        self._charge(response_work(len(response)))
        self._call.respond(response, trailers_of(self._context.timeline, self._call.headers))
        if claim is not None:
            claim.set(len(response))
            self._call.release_when_sent(claim)
        if not self._context.hops and self._request is not None:
            self._service.services.activity.on_response(self._request, response, self._context.user)
            self._log_deletion(response)

    def _log_deletion(self, response: bytes | None) -> None:
        request = self._request
        if isinstance(request, DeletePrefixRequest):
            self._service.deletions.on_page(request, response, self._context.timeline)
        elif (
            isinstance(request, KeyspaceRequest)
            and (request.delete_range or request.txn or request.drop) is not None
        ):
            self._service.deletions.on_keyspace_write(request, response, self._context.timeline)

    def _wait_for_response_memory(self, admitted: Admitted, size_bytes: int) -> None:
        assert admitted.claim is not None
        admitted.on_response_dropped()
        wait = _WaitForResponseMemory(self._service.services, self._context, admitted.claim, size_bytes)
        self._operation = wait
        wait.start(Callback(self._on_response_memory))

    def _on_response_memory(self, outcome: KvnodeError | None) -> None:
        if isinstance(outcome, KvnodeError):
            self.set_exception(outcome)
        else:
            self._start()

    def set_exception(self, error: KvnodeError, /) -> None:
        """Send the error, unless a read has stopped early because its response has found no memory."""
        admitted = self._admitted
        if admitted is not None and admitted.refused_bytes and not may_write(self._request):
            # The full size may be unknown. Doubling limits both the repetitions and the unused memory.
            doubled = min(2 * admitted.refused_bytes, limits.BATCH_RESPONSE_SIZE_BYTES_MAX)
            self._wait_for_response_memory(admitted, max(doubled, admitted.refused_bytes))
            return
        self._end(error)
        if not self._context.hops:
            self._service.services.activity.on_error(self._request, error, self._context.user)
            if not error.definite:
                self._log_deletion(None)
        self._call.fail(error, trailers_of(self._context.timeline, self._call.headers))

    def _release(self, has_succeeded: bool) -> None:
        self._is_done = True
        self._operation = None
        if self._parse is not None:
            self._parse = None
            self._service.services.deadlines.remove(self)
        if self._admitted is not None:
            if self._admitted.is_light():
                self._service.services.scheduler.on_light_request()
            self._admitted.end(has_succeeded)

    def _end(self, error: BaseException | None) -> None:
        self._release(error is None)
        self._service.instrumentation.finish(self._context.timeline, error)
