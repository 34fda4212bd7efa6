"""Serves the unary methods of `kvapi.v1.KV`: admits and validates each request, and starts its operation.

This is the only path for those requests, whether they come from kvwire, from grpcio, or from a peer that
forwards them. It starts a request in the loop iteration that reads it, and responds in the iteration that
produces its result. The caller has already authorized the request (`api.auth`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from kvapi.v1 import kv_pb2
from kvnode import limits
from kvnode.api.admission import AdmissionController, Admitted, no_memory_for_request
from kvnode.api.batch import Batch
from kvnode.api.large_requests import LargeRequests, may_be_large, weight_of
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
from kvnode.errors import KvnodeError
from kvnode.memory_budget import OPERATION_BYTES
from kvnode.observability.recorder import LONG_POLL
from kvnode.observability.rpc import RpcInstrumentation, trailers_of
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
from kvnode.runtime.request_context import UNACCOUNTED, RequestContext, time_to_serve
from kvnode.runtime.response_memory import Claim, ResponseMemory
from kvnode.runtime.tasks import Step
from kvnode.transactions.coordinators import Coordinators
from kvnode.transactions.transaction import Transaction
from kvnode.types import EVENTUAL, STRONG, Seconds

STARTS_PER_ITERATION = 32
"""The limit on clients' requests started per loop iteration, which leaves time for peers and connections."""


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
    ) -> None:
        self._keyspaces = keyspaces
        self.services = services
        self.instrumentation = instrumentation
        self.admission = admission
        self._coordinators = coordinators
        self._leases = leases
        self.responses = ResponseMemory(services.driver.loop, admission.memory)
        self._queue: deque[_Request] = deque()
        self._started_in_iteration = 0
        self.large_requests = LargeRequests(services.driver.loop, admission.memory)

    @property
    def in_flight(self) -> int:
        """The number of admitted requests that have not finished."""
        return self.admission.in_flight

    def admit(self, method: Method, call: Call, user: str) -> bool:
        """Return True if the node has room for the call, and otherwise fail it. This precedes parsing.

        `user` is a user's name, or empty for a peer or an anonymous client. Renewals have their own limit.
        """
        admission = self.admission
        if method.is_renewal or not admission.should_reject(self.services.driver.time(), user=user):
            return True
        self._reject(method, call)
        return False

    def _reject(self, method: Method, call: Call) -> None:
        admission = self.admission
        call.reject(admission.error, admission.trailers, partial(self._should_shed, method.label))
        self.instrumentation.count_rejected(method.label, admission.error)

    def may_parse(self, method: Method, message: bytes) -> bool:
        """Return False if an admitted request must be passed to `wait_for_turn`, because it is large."""
        return not may_be_large(method, len(message)) or self.large_requests.may_start(
            weight_of(method, message)
        )

    def wait_for_turn(
        self, method: Method, call: Call, sender: str, message: bytes, start: Callable[[], None]
    ) -> None:
        """Call `start` in a later loop iteration, or fail the call if too many large requests wait."""
        if not self.large_requests.add(sender, call, weight_of(method, message), len(message), start):
            self._reject(method, call)

    def admit_again(self, method: Method, call: Call, user: str) -> bool:
        """Repeat `admit` at a request's turn, because waiting requests are not counted as in flight.

        A keyspace's request stays admitted, because etcd's clients would not repeat it.
        """
        return not method.has_operations or self.admit(method, call, user)

    def _should_shed(self, label: str, now: Seconds) -> bool:
        if not self.admission.should_reject(now, is_flood=True):
            return False
        self.instrumentation.count_rejected(label, self.admission.error)
        return True

    def serve(self, method: Method, call: Call, request: KvRequest, size_bytes: int, user: str) -> None:
        """Serve a parsed request that `admit` has accepted, and end `call` with its outcome."""
        is_large = may_be_large(method, size_bytes) and self.large_requests.turn_weight > 0
        held_bytes = size_bytes + (OPERATION_BYTES // 2 * self.large_requests.turn_weight if is_large else 0)
        takes_memory = held_bytes > limits.PARKED_SIZE_BYTES_FREE and not method.is_renewal
        if takes_memory and not self.admission.has_memory_for(user):
            error = no_memory_for_request()
            call.fail(error)
            self.instrumentation.count_rejected(method.label, error)
            return
        label = LONG_POLL if _is_long_poll(request) else method.label
        timeline = self.instrumentation.start(label, _consistency_of(request), call.headers, call.peer)
        timeline.user = user
        timeline.size_bytes = size_bytes
        if call.hops:
            timeline.hops = call.hops
            timeline.set_attribute("kvnode.hops", call.hops)
        else:
            self.services.activity.on_request(request, user)
        now = self.services.driver.time()
        remaining = limits.REQUEST_TIMEOUT_S_DEFAULT if call.deadline is None else call.deadline - now
        if remaining > limits.DEADLINE_S_MAX:
            remaining = limits.REQUEST_TIMEOUT_S_DEFAULT
        deadline = now + time_to_serve(remaining)
        responses = None if call.hops else self.responses
        admitted = (
            None if method.is_renewal else Admitted(self.admission, user, size_bytes, responses, call.peer)
        )
        if takes_memory and admitted is not None:
            admitted.count_as_large(held_bytes)
        arrived = self.large_requests.turn_arrived if is_large else now
        context = RequestContext(
            min(deadline, arrived + limits.REQUEST_WAIT_S_MAX),
            call.hops,
            timeline,
            admitted or UNACCOUNTED,
            deadline,
            user,
            method.is_renewal,
            call.headers.is_nonblocking and _may_be_nonblocking(request),
        )
        served = _Request(self, call, request, context, admitted)
        call.on_cancel = served.cancel
        if is_large and isinstance(request, BatchRequest):
            self.large_requests.on_batch_started(call)
        # A peer's message is started as a whole, so that a forwarded batch stays a batch.
        # Large requests must not gather in the queue, because they have had their turn already.
        if call.hops or method.is_renewal or is_large:
            served.start()
        else:
            self._start_or_queue(served)

    def _start_or_queue(self, request: _Request) -> None:
        # Queueing lets the event loop keep reading, which matters because it cannot reject unread requests.
        if not self._started_in_iteration:
            self.services.driver.loop.call_soon(self._start_queued)
        self._started_in_iteration += 1
        if self._started_in_iteration <= STARTS_PER_ITERATION and not self._queue:
            request.start()
        else:
            self._queue.append(request)

    def _start_queued(self) -> None:
        """Start the next group of queued requests in a new loop iteration."""
        count = min(len(self._queue), STARTS_PER_ITERATION)
        self._started_in_iteration = count
        if count:
            self.services.driver.loop.call_soon(self._start_queued)
        for _ in range(count):
            request = self._queue.popleft()
            request.start()

    def operation_for(self, request: KvRequest, context: RequestContext) -> Operation[bytes]:
        """Validate a request, and return its operation. Raise a `KvnodeError` if it is invalid."""
        if work := session.work_of(_token_of(request)):
            return _InTurn(self.services, context, work, partial(self._operation_for, request, context))
        return self._operation_for(request, context)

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
            kv.check_range(request, shard_map.shards)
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


def _may_be_nonblocking(request: KvRequest) -> bool:
    """Return False for a request of several steps, which may have had an effect before it must wait."""
    return isinstance(request, (BatchRequest, PutRequest, GetRequest, DeleteRequest, IncrementRequest))


def _is_long_poll(request: KvRequest) -> bool:
    return isinstance(request, KeyspaceRequest) and request.changes is not None and request.changes.wait


def _consistency_of(request: KvRequest) -> int:
    """Return the consistency under which a request's latency is recorded, or 0 if it has none."""
    if isinstance(request, (PutRequest, GetRequest, DeleteRequest, IncrementRequest, RangeRequest)):
        return request.consistency or STRONG
    if isinstance(request, KeyspaceRequest) and request.range is not None and request.range.serializable:
        return EVENTUAL
    return 0 if isinstance(request, (BatchRequest, kv_pb2.OperationRequest)) else STRONG


class _InTurn(Operation[bytes]):
    """A request that is expensive to validate, so that it waits in the `WorkQueue` even for that."""

    def __init__(
        self, services: Services, context: RequestContext, work: int, create: Callable[[], Operation[bytes]]
    ) -> None:
        super().__init__(services, context)
        self._work = work
        self._create = create
        self._operation: Step | None = None

    def advance(self) -> None:
        """Start the request's own operation, or wait for a turn."""
        if not self.services.work_queue.has_room:
            self.defer("session token")
            return
        self.services.work_queue.charge(self._work)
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


class _WaitForRoom(Operation[None]):
    """Waits until a claim covers a response of the given size."""

    def __init__(self, services: Services, context: RequestContext, claim: Claim, size_bytes: int) -> None:
        super().__init__(services, context)
        self._claim = claim
        self._size_bytes = size_bytes

    def advance(self) -> None:
        """Start to wait."""
        self.wait(partial(self._claim.wait, self._size_bytes, self.context), self.finish)


class _Request:
    """An admitted request. It is the `Waiter` of its operation, and ends the call with the outcome."""

    def __init__(
        self,
        service: KvService,
        call: Call,
        request: KvRequest,
        context: RequestContext,
        admitted: Admitted | None,
    ) -> None:
        self._service = service
        self._call = call
        self._request = request
        self._context = context
        self._admitted = admitted
        self._operation: Step | None = None
        self._is_done = False

    def start(self) -> None:
        """Start the operation, unless the call was cancelled in the queue."""
        if self._is_done:
            return
        try:
            operation = self._service.operation_for(self._request, self._context)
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

    def done(self) -> bool:
        """Return True if the request has ended."""
        return self._is_done

    def set_result(self, response: bytes, /) -> None:
        """Send the serialized response. A read whose response finds no room is repeated later instead."""
        admitted = self._admitted
        claim: Claim | None = None
        if admitted is not None:
            if not admitted.grow_response(len(response)) and not may_write(self._request):
                self._wait_for_room(admitted, len(response))
                return
            claim = admitted.claim
            admitted.claim = None
        self._end(None)
        self._call.respond(response, trailers_of(self._context.timeline, self._call.headers))
        if claim is not None:
            claim.set(len(response))
            self._call.release_when_sent(claim)
        if not self._context.hops:
            self._service.services.activity.on_response(self._request, response, self._context.user)

    def _wait_for_room(self, admitted: Admitted, size_bytes: int) -> None:
        assert admitted.claim is not None
        admitted.on_response_dropped()
        wait = _WaitForRoom(self._service.services, self._context, admitted.claim, size_bytes)
        self._operation = wait
        wait.start(Callback(self._on_room))

    def _on_room(self, outcome: KvnodeError | None) -> None:
        if isinstance(outcome, KvnodeError):
            self.set_exception(outcome)
        else:
            self.start()

    def set_exception(self, error: KvnodeError, /) -> None:
        """Send the error, unless a read has stopped early because its response has found no room."""
        admitted = self._admitted
        if admitted is not None and admitted.refused_bytes and not may_write(self._request):
            # The full size is unknown. Doubling limits both the repetitions and the unused room.
            self._wait_for_room(
                admitted, min(2 * admitted.refused_bytes, limits.BATCH_RESPONSE_SIZE_BYTES_MAX)
            )
            return
        self._end(error)
        if not self._context.hops:
            self._service.services.activity.on_error(self._request, error, self._context.user)
        self._call.fail(error, trailers_of(self._context.timeline, self._call.headers))

    def _end(self, error: BaseException | None) -> None:
        self._is_done = True
        self._operation = None
        if self._admitted is not None:
            self._admitted.end()
        if isinstance(self._request, BatchRequest):
            self._service.large_requests.on_batch_ended(self._call)
        self._service.instrumentation.finish(self._context.timeline, error)
