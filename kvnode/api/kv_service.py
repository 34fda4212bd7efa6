"""`kvapi.v1.KV`: checks each request, lets the router serve it, translates the outcome."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

import grpc
from google.protobuf.message import Message

import kvwire
from kvapi.v1 import kv_pb2, kv_pb2_grpc
from kvcommon.lease_ids import shard_of_lease
from kvnode import limits
from kvnode.api.admission import AdmissionController, Admitted
from kvnode.api.validation import kv, lease
from kvnode.api.validation import txn as validation_txn
from kvnode.api.watch_handler import serve_watches
from kvnode.errors import DeadlineExpired, InvalidRequest, KvnodeError, Overloaded
from kvnode.grpc_status import abort, to_operation_error
from kvnode.invariant import InvariantViolated
from kvnode.leases.router import LeaseRouter
from kvnode.observability.rpc import Headers, RpcInstrumentation, headers_of
from kvnode.observability.stages import BATCH_OPS, REPLY, Timeline
from kvnode.routing.range_router import RangeRouter
from kvnode.routing.router import Router
from kvnode.runtime.request_context import HOPS_MAX, UNACCOUNTED, Parking, RequestContext, time_to_serve
from kvnode.security.principal import CALLER
from kvnode.transactions.router import TransactionRouter
from kvnode.types import Seconds
from kvnode.watch.manager import WatchManager

STRONG = kv_pb2.CONSISTENCY_STRONG
_HOPS = {str(count): count for count in range(1, HOPS_MAX + 1)}
"""What nodes send; anything else is not a node's word."""
DEADLINE_BLUR: Seconds = 0.05
"""What is cancelled so shortly before its deadline was not given up by its caller: timers and networks are no more exact."""

Request = TypeVar("Request", bound=Message)
Response = TypeVar("Response")


class ReadBudget:
    """Limits the bytes in the results of one batch's reads. A result is counted when it arrives."""

    def __init__(self, parking: Parking) -> None:
        self._parking = parking
        self._size_bytes = 0

    def spend(self, size_bytes: int) -> None:
        """Count a result. Raises `Overloaded` if the batch may not keep it."""
        if self._size_bytes + size_bytes > limits.BATCH_RESPONSE_SIZE_BYTES_MAX:
            raise Overloaded(
                f"the answer of the batch exceeds {limits.BATCH_RESPONSE_SIZE_BYTES_MAX} bytes; read the rest in another batch"
            )
        self._parking.hold(size_bytes)
        self._size_bytes += size_bytes


class KvService(kv_pb2_grpc.KVServicer):
    """The servicer, for any transport that has grpc.aio's interface."""

    def __init__(
        self,
        router: Router,
        ranges: RangeRouter,
        transactions: TransactionRouter,
        leases: LeaseRouter,
        watches: WatchManager,
        calls: RpcInstrumentation,
        overload: AdmissionController,
    ) -> None:
        self.router = router
        self._ranges = ranges
        self._transactions = transactions
        self.calls = calls
        self._leases = leases
        self._watches = watches
        self._loop = router.local.driver.loop
        self.overload = overload

    @property
    def in_flight(self) -> int:
        """Requests under way."""
        return self.overload.under_way

    async def Put(self, request: kv_pb2.PutRequest, context: Any) -> kv_pb2.PutResponse:
        """Writes one key."""
        return await self._serve("put", request.consistency or STRONG, self.put, request, context)

    async def Get(self, request: kv_pb2.GetRequest, context: Any) -> kv_pb2.GetResponse:
        """Reads one key."""
        return await self._serve("get", request.consistency or STRONG, self.get, request, context)

    async def Delete(self, request: kv_pb2.DeleteRequest, context: Any) -> kv_pb2.DeleteResponse:
        """Deletes one key."""
        return await self._serve("delete", request.consistency or STRONG, self.delete, request, context)

    async def Increment(self, request: kv_pb2.IncrementRequest, context: Any) -> kv_pb2.IncrementResponse:
        """Adds to a number."""
        return await self._serve("increment", request.consistency or STRONG, self.increment, request, context)

    async def Range(self, request: kv_pb2.RangeRequest, context: Any) -> kv_pb2.RangeResponse:
        """Reads a page of a range."""
        return await self._serve("range", request.consistency or STRONG, self.range, request, context)

    async def Batch(self, request: kv_pb2.BatchRequest, context: Any) -> kv_pb2.BatchResponse:
        """Runs independent operations at once."""
        return await self._serve("batch", 0, self.batch, request, context)

    async def Txn(self, request: kv_pb2.TxnRequest, context: Any) -> kv_pb2.TxnResponse:
        """Runs a transaction."""
        return await self._serve("txn", STRONG, self.txn, request, context)

    async def Operation(self, request: kv_pb2.OperationRequest, context: Any) -> kv_pb2.OperationResponse:
        """Tells what became of an eventual write."""
        return await self._serve("operation", 0, self.router.operation, request, context)

    async def Grant(self, request: kv_pb2.GrantRequest, context: Any) -> kv_pb2.GrantResponse:
        """Makes a lease."""
        return await self._serve("grant", STRONG, self.grant, request, context)

    async def Renew(self, request: kv_pb2.RenewRequest, context: Any) -> kv_pb2.RenewResponse:
        """Renews leases."""
        return await self._serve("renew", STRONG, partial(self._renew_for, context.peer()), request, context)

    async def _renew_for(
        self, peer: str, request: kv_pb2.RenewRequest, context: RequestContext
    ) -> kv_pb2.RenewResponse:
        """Serve a renewal within its caller's own limit. The load of other callers never rejects it (invariant 21)."""
        if context.hops:  # The entry node has counted it.
            return await self.renew(request, context)
        user = CALLER.get().user
        caller = f"user {user}" if user else f"the connection from {peer}"
        leases = request.leases[: limits.RENEW_LEASES_MAX]  # Validation rejects a longer list.
        shards = min(len(set(map(shard_of_lease, leases))), self.router.map.shards)
        weight = 1 + len(leases) + limits.RENEW_CALL_WEIGHT * shards
        self.overload.begin_renewal(caller, weight)
        try:
            return await self.renew(request, context)
        finally:
            self.overload.end_renewal(caller, weight)

    async def Revoke(self, request: kv_pb2.RevokeRequest, context: Any) -> kv_pb2.RevokeResponse:
        """Ends a lease."""
        return await self._serve("revoke", STRONG, self.revoke, request, context)

    async def Leases(self, request: kv_pb2.LeasesRequest, context: Any) -> kv_pb2.LeasesResponse:
        """Lists leases."""
        return await self._serve("leases", STRONG, self.leases, request, context)

    def Watch(self, requests: AsyncIterator[kv_pb2.WatchRequest], context: Any) -> AsyncIterator[Any]:
        """Follows keys."""
        return serve_watches(self._watches, self.router.map.shards, requests, context, CALLER.get().user)

    async def _serve(
        self,
        name: str,
        consistency: int,
        operation: Callable[[Request, RequestContext], Awaitable[Response]],
        request: Request,
        call: grpc.aio.ServicerContext[Any, Any],
    ) -> Response:
        user = CALLER.get().user
        is_renewal = name == "renew"
        if not is_renewal and self.overload.refuses(self._loop.time(), user=user):
            self.calls.refuse(name, self.overload.error)
            await abort(call, self.overload.error)
        headers = headers_of(call.invocation_metadata())  # type: ignore[arg-type]
        timeline = self.calls.arrive(name, consistency, headers, call)
        admitted = None if is_renewal else Admitted(self.overload, user, request.ByteSize())
        context = self._context_of(headers, timeline, call, admitted or UNACCOUNTED, user)
        try:
            response = await operation(request, context)
        except KvnodeError as error:
            await abort(call, error, self.calls.leave(timeline, error, headers))
            raise
        except BaseException as error:
            if isinstance(error, InvariantViolated):
                self.router.local.driver.fatal(error)
            self.calls.leave(timeline, self.cause(error, context.deadline), headers)
            raise
        finally:
            if admitted is not None:
                admitted.end()
        if trailing := self.calls.leave(timeline, None, headers):
            call.set_trailing_metadata(trailing)
        return response

    def cause(self, error: BaseException, deadline: Seconds) -> BaseException:
        """Why a request failed. With its deadline the transport cancels it, and so does its caller, at the same moment."""
        if isinstance(error, asyncio.CancelledError) and self._loop.time() >= deadline - DEADLINE_BLUR:
            return DeadlineExpired("the deadline passed")
        return error

    def _context_of(
        self, headers: Headers, timeline: Timeline, call: Any, parked: Parking, user: str
    ) -> RequestContext:
        remaining = call.time_remaining()
        if remaining is None or remaining > limits.DEADLINE_S_MAX:
            remaining = limits.REQUEST_TIMEOUT_S_DEFAULT
        hops = _HOPS.get(str(headers.hops), 0)
        if hops:
            timeline.hops = hops
            timeline.describe("kvnode.hops", hops)
        now = self._loop.time()
        deadline = now + time_to_serve(remaining)
        return RequestContext(
            min(deadline, now + limits.REQUEST_WAIT_S_MAX), hops, timeline, parked, deadline, user
        )

    # ---- the operations, as the simulator calls them too ------------------------------------------------------------

    def put(self, request: kv_pb2.PutRequest, context: RequestContext) -> Awaitable[kv_pb2.PutResponse]:
        """Checks and serves a put. Raises `KvnodeError`."""
        kv.check_put(request)
        lease.check_put(request, self.router.map)
        self.router.local.check_generation(request.session)
        return self.router.put(request, context)

    async def get(self, request: kv_pb2.GetRequest, context: RequestContext) -> kv_pb2.GetResponse:
        """Checks and serves a get."""
        kv.check_get(request)
        self.router.local.check_generation(request.session)
        response = await self.router.get(request, context)
        if request.text:
            kv.encode_text_fields(response, request.key)
        return response

    def delete(
        self, request: kv_pb2.DeleteRequest, context: RequestContext
    ) -> Awaitable[kv_pb2.DeleteResponse]:
        """Checks and serves a delete."""
        kv.check_delete(request)
        self.router.local.check_generation(request.session)
        return self.router.delete(request, context)

    def increment(
        self, request: kv_pb2.IncrementRequest, context: RequestContext
    ) -> Awaitable[kv_pb2.IncrementResponse]:
        """Checks and serves an increment."""
        kv.check_increment(request)
        lease.check_increment(request, self.router.map)
        self.router.local.check_generation(request.session)
        return self.router.increment(request, context)

    async def range(self, request: kv_pb2.RangeRequest, context: RequestContext) -> kv_pb2.RangeResponse:
        """Checks and serves one page of a range."""
        kv.check_range(request, self.router.map.shards)
        self.router.local.check_generation(request.session)
        response = await self._ranges.range(request, context)
        if request.text:
            for item in response.items:
                kv.encode_text_fields(item, item.key)
        return response

    async def txn(self, request: kv_pb2.TxnRequest, context: RequestContext) -> kv_pb2.TxnResponse:
        """Checks and serves a transaction."""
        validation_txn.check_txn(request)
        lease.check_txn(request, self.router.map)
        self.router.local.check_generation(request.session)
        response = await self._transactions.txn(request, context)
        if request.text:
            validation_txn.show_text(request, response)
        return response

    def grant(self, request: kv_pb2.GrantRequest, context: RequestContext) -> Awaitable[kv_pb2.GrantResponse]:
        """Checks and serves a grant."""
        lease.check_grant(request, self.router.map)
        self.router.local.intake.check_not_split()
        return self._leases.grant(request, context)

    def renew(self, request: kv_pb2.RenewRequest, context: RequestContext) -> Awaitable[kv_pb2.RenewResponse]:
        """Checks and serves a renewal."""
        lease.check_leases("leases", request.leases, self.router.map)
        self.router.local.intake.check_not_split()
        return self._leases.renew(request, context)

    def revoke(
        self, request: kv_pb2.RevokeRequest, context: RequestContext
    ) -> Awaitable[kv_pb2.RevokeResponse]:
        """Checks and serves a revocation."""
        lease.check_leases("lease", [request.lease], self.router.map)
        self.router.local.intake.check_not_split()
        return self._leases.revoke(request, context)

    def leases(
        self, request: kv_pb2.LeasesRequest, context: RequestContext
    ) -> Awaitable[kv_pb2.LeasesResponse]:
        """Checks and serves a page of leases."""
        kv.check_shard(request.shard, self.router.map.shards)
        self.router.local.intake.check_not_split()
        return self._leases.leases(request, context)

    async def batch(self, request: kv_pb2.BatchRequest, context: RequestContext) -> kv_pb2.BatchResponse:
        """Serves independent operations at once; each has its own outcome."""
        kv.check_batch(request)
        context.timeline.describe("db.operation.batch.size", len(request.operations))
        context.timeline.enter(BATCH_OPS)
        budget = ReadBudget(context.parked)
        results = await asyncio.gather(
            *(self._one(each, context, at, budget) for at, each in enumerate(request.operations))
        )
        context.timeline.enter(REPLY)
        return kv_pb2.BatchResponse(results=results)

    def start(
        self,
        operation: kv_pb2.BatchOperation,
        context: RequestContext,
        number: int,
        budget: ReadBudget,
        call: kvwire.ServerCall,
        answered: Callable[[kv_pb2.BatchResult], None],
    ) -> None:
        """Serves one operation of a batch in a task; `answered` gets its result, unless the call is over before."""
        running = [self._loop.create_task(self._one(operation, context, number, budget))]

        def give_up(_: Any) -> None:
            for task in running:
                task.cancel()

        def on_done(done: asyncio.Task[kv_pb2.BatchResult]) -> None:
            running.clear()  # The call keeps `give_up`, which would keep a second copy of the result.
            error = asyncio.CancelledError() if done.cancelled() else done.exception()
            if error is None:
                answered(done.result())
            elif isinstance(error, InvariantViolated):
                self.router.local.driver.fatal(error)
            else:
                answered(
                    kv_pb2.BatchResult(
                        error=to_operation_error(KvnodeError(f"Unexpected {type(error)}: {error}"))
                    )
                )

        running[0].add_done_callback(on_done)
        call.add_done_callback(give_up)

    async def _one(
        self, operation: kv_pb2.BatchOperation, context: RequestContext, number: int, budget: ReadBudget
    ) -> kv_pb2.BatchResult:
        """One operation of a batch, with a timeline of its own."""
        which = operation.WhichOneof("operation") or ""
        if not which or not context.timeline.is_recorded:
            return await self._run(which, operation, context, budget)
        consistency = getattr(operation, which).consistency or STRONG
        timeline = self.calls.operation(which, consistency, context.timeline, operation.traceparent, number)
        try:
            result = await self._run(which, operation, context.with_timeline(timeline), budget)
        except BaseException as error:
            self.calls.fail(timeline, self.cause(error, context.deadline))
            raise
        if result.HasField("error"):
            self.calls.end_operation(timeline, result.error.reason, result.error.code)
        else:
            self.calls.end_operation(timeline)
        return result

    async def _run(
        self, which: str, operation: kv_pb2.BatchOperation, context: RequestContext, budget: ReadBudget
    ) -> kv_pb2.BatchResult:
        try:
            if which == "put":
                return kv_pb2.BatchResult(put=await self.put(operation.put, context))
            if which == "delete":
                return kv_pb2.BatchResult(delete=await self.delete(operation.delete, context))
            if which == "increment":
                return kv_pb2.BatchResult(increment=await self.increment(operation.increment, context))
            if which == "get":
                result = kv_pb2.BatchResult(get=await self.get(operation.get, context))
            elif which == "range":
                result = kv_pb2.BatchResult(range=await self.range(operation.range, context))
            else:
                known = "put, get, delete, increment and range"
                raise InvalidRequest("operations", f"an operation is empty: this server knows {known}")
            budget.spend(result.ByteSize())
            return result
        except KvnodeError as error:
            return kv_pb2.BatchResult(error=to_operation_error(error))
