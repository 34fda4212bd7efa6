"""Implements the `kvapi.v1.KV` service: admits, validates and routes each request.

This is the slow path, which can serve every request. `fast_path` serves the most common ones directly.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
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
from kvnode.routing.local_replicas import LocalReplicas
from kvnode.routing.proposer import Proposer
from kvnode.routing.range_router import RangeRouter
from kvnode.routing.router import STRONG, Router
from kvnode.runtime.request_context import HOPS_MAX, UNACCOUNTED, LongWait, RequestContext, time_to_serve
from kvnode.security.principal import CALLER
from kvnode.transactions.router import TransactionRouter
from kvnode.types import Seconds
from kvnode.watch.manager import WatchManager

_HOPS = {str(count): count for count in range(1, HOPS_MAX + 1)}
"""The valid values of the hop count header. Any other value counts as 0."""
DEADLINE_TOLERANCE: Seconds = 0.05
"""A cancellation this close to the deadline counts as a timeout, because timers are imprecise."""

Request = TypeVar("Request", bound=Message)
Response = TypeVar("Response")


class ReadBudget:
    """Limits the total size of the read results in one batch. Each result is counted when it arrives."""

    def __init__(self, long_wait: LongWait) -> None:
        self._long_wait = long_wait
        self._size_bytes = 0

    def spend(self, size_bytes: int) -> None:
        """Count a result. Raise `Overloaded` if it exceeds the batch's budget."""
        if self._size_bytes + size_bytes > limits.BATCH_RESPONSE_SIZE_BYTES_MAX:
            raise Overloaded(
                f"the batch's response exceeds the limit of {limits.BATCH_RESPONSE_SIZE_BYTES_MAX} bytes; "
                "read the rest in another batch"
            )
        self._long_wait.hold(size_bytes)
        self._size_bytes += size_bytes


@dataclass(eq=False, repr=False)
class KvService(kv_pb2_grpc.KVServicer):
    """The `KV` servicer. It works with any transport that has the interface of grpc.aio."""

    router: Router
    local: LocalReplicas
    proposer: Proposer
    range_router: RangeRouter
    transaction_router: TransactionRouter
    lease_router: LeaseRouter
    watches: WatchManager
    instrumentation: RpcInstrumentation
    admission: AdmissionController

    def __post_init__(self) -> None:
        self._loop = self.local.driver.loop

    @property
    def in_flight(self) -> int:
        """The number of admitted requests that have not finished."""
        return self.admission.in_flight

    async def Put(self, request: kv_pb2.PutRequest, context: Any) -> kv_pb2.PutResponse:
        """Write one key."""
        return await self._serve("put", request.consistency or STRONG, self.put, request, context)

    async def Get(self, request: kv_pb2.GetRequest, context: Any) -> kv_pb2.GetResponse:
        """Read one key."""
        return await self._serve("get", request.consistency or STRONG, self.get, request, context)

    async def Delete(self, request: kv_pb2.DeleteRequest, context: Any) -> kv_pb2.DeleteResponse:
        """Delete one key."""
        return await self._serve("delete", request.consistency or STRONG, self.delete, request, context)

    async def Increment(self, request: kv_pb2.IncrementRequest, context: Any) -> kv_pb2.IncrementResponse:
        """Add to a counter."""
        return await self._serve("increment", request.consistency or STRONG, self.increment, request, context)

    async def Range(self, request: kv_pb2.RangeRequest, context: Any) -> kv_pb2.RangeResponse:
        """Read one page of a range."""
        return await self._serve("range", request.consistency or STRONG, self.range, request, context)

    async def Batch(self, request: kv_pb2.BatchRequest, context: Any) -> kv_pb2.BatchResponse:
        """Run independent operations concurrently."""
        return await self._serve("batch", 0, self.batch, request, context)

    async def Txn(self, request: kv_pb2.TxnRequest, context: Any) -> kv_pb2.TxnResponse:
        """Run a transaction."""
        return await self._serve("txn", STRONG, self.txn, request, context)

    async def Operation(self, request: kv_pb2.OperationRequest, context: Any) -> kv_pb2.OperationResponse:
        """Return the status of an eventual write."""
        return await self._serve("operation", 0, self.router.operation, request, context)

    async def Grant(self, request: kv_pb2.GrantRequest, context: Any) -> kv_pb2.GrantResponse:
        """Grant a lease."""
        return await self._serve("grant", STRONG, self.grant, request, context)

    async def Renew(self, request: kv_pb2.RenewRequest, context: Any) -> kv_pb2.RenewResponse:
        """Renew leases."""
        return await self._serve("renew", STRONG, partial(self._renew_for, context.peer()), request, context)

    async def _renew_for(
        self, peer: str, request: kv_pb2.RenewRequest, context: RequestContext
    ) -> kv_pb2.RenewResponse:
        """Serve a renewal within its caller's own limit, regardless of other load (invariant 21)."""
        if context.hops:  # The entry node has counted it.
            return await self.renew(request, context)
        user = CALLER.get().user
        caller = f"user {user}" if user else f"the connection from {peer}"
        leases = request.leases[: limits.RENEW_LEASES_MAX]  # Validation rejects a longer list.
        shards = min(len(set(map(shard_of_lease, leases))), self.router.map.shards)
        weight = 1 + len(leases) + limits.RENEW_CALL_WEIGHT * shards
        self.admission.begin_renewal(caller, weight)
        try:
            return await self.renew(request, context)
        finally:
            self.admission.end_renewal(caller, weight)

    async def Revoke(self, request: kv_pb2.RevokeRequest, context: Any) -> kv_pb2.RevokeResponse:
        """Revoke a lease."""
        return await self._serve("revoke", STRONG, self.revoke, request, context)

    async def Leases(self, request: kv_pb2.LeasesRequest, context: Any) -> kv_pb2.LeasesResponse:
        """List leases."""
        return await self._serve("leases", STRONG, self.leases, request, context)

    def Watch(self, requests: AsyncIterator[kv_pb2.WatchRequest], context: Any) -> AsyncIterator[Any]:
        """Stream the changes of watched keys."""
        return serve_watches(self.watches, self.router.map.shards, requests, context, CALLER.get().user)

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
        if not is_renewal and self.admission.should_reject(self._loop.time(), user=user):
            self.instrumentation.count_rejected(name, self.admission.error)
            await abort(call, self.admission.error)
        headers = headers_of(call.invocation_metadata())  # type: ignore[arg-type]
        timeline = self.instrumentation.start(name, consistency, headers, call)
        admitted = None if is_renewal else Admitted(self.admission, user, request.ByteSize())
        context = self._context_of(headers, timeline, call, admitted or UNACCOUNTED, user)
        try:
            response = await operation(request, context)
        except KvnodeError as error:
            await abort(call, error, self.instrumentation.finish(timeline, error, headers))
            raise
        except BaseException as error:
            if isinstance(error, InvariantViolated):
                self.local.driver.fatal(error)
            self.instrumentation.finish(
                timeline, self.classify_cancellation(error, context.deadline), headers
            )
            raise
        finally:
            if admitted is not None:
                admitted.end()
        if trailing := self.instrumentation.finish(timeline, None, headers):
            call.set_trailing_metadata(trailing)
        return response

    def classify_cancellation(self, error: BaseException, deadline: Seconds) -> BaseException:
        """Return the error to record for a failed request.

        A cancellation at the deadline counts as a timeout.
        """
        if isinstance(error, asyncio.CancelledError) and self._loop.time() >= deadline - DEADLINE_TOLERANCE:
            return DeadlineExpired("the deadline expired")
        return error

    def _context_of(
        self, headers: Headers, timeline: Timeline, call: Any, long_wait: LongWait, user: str
    ) -> RequestContext:
        remaining = call.time_remaining()
        if remaining is None or remaining > limits.DEADLINE_S_MAX:
            remaining = limits.REQUEST_TIMEOUT_S_DEFAULT
        hops = _HOPS.get(str(headers.hops), 0)
        if hops:
            timeline.hops = hops
            timeline.set_attribute("kvnode.hops", hops)
        now = self._loop.time()
        deadline = now + time_to_serve(remaining)
        return RequestContext(
            min(deadline, now + limits.REQUEST_WAIT_S_MAX), hops, timeline, long_wait, deadline, user
        )

    # ---- operations, which the simulator also calls directly -----------------------------------------------

    def put(self, request: kv_pb2.PutRequest, context: RequestContext) -> Awaitable[kv_pb2.PutResponse]:
        """Validate and serve a put."""
        kv.check_put(request)
        lease.check_put(request, self.router.map)
        self.local.check_generation(request.session)
        return self.router.put(request, context)

    async def get(self, request: kv_pb2.GetRequest, context: RequestContext) -> kv_pb2.GetResponse:
        """Validate and serve a get."""
        kv.check_get(request)
        self.local.check_generation(request.session)
        response = await self.router.get(request, context)
        if request.text:
            kv.encode_text_fields(response, request.key)
        return response

    def delete(
        self, request: kv_pb2.DeleteRequest, context: RequestContext
    ) -> Awaitable[kv_pb2.DeleteResponse]:
        """Validate and serve a delete."""
        kv.check_delete(request)
        self.local.check_generation(request.session)
        return self.router.delete(request, context)

    def increment(
        self, request: kv_pb2.IncrementRequest, context: RequestContext
    ) -> Awaitable[kv_pb2.IncrementResponse]:
        """Validate and serve an increment."""
        kv.check_increment(request)
        lease.check_ttl(request.ttl_ms)
        self.local.check_generation(request.session)
        return self.router.increment(request, context)

    async def range(self, request: kv_pb2.RangeRequest, context: RequestContext) -> kv_pb2.RangeResponse:
        """Validate and serve one page of a range."""
        kv.check_range(request, self.router.map.shards)
        self.local.check_generation(request.session)
        response = await self.range_router.range(request, context)
        if request.text:
            for item in response.items:
                kv.encode_text_fields(item, item.key)
        return response

    async def txn(self, request: kv_pb2.TxnRequest, context: RequestContext) -> kv_pb2.TxnResponse:
        """Validate and serve a transaction."""
        validation_txn.check_txn(request)
        lease.check_txn(request, self.router.map)
        self.local.check_generation(request.session)
        response = await self.transaction_router.txn(request, context)
        if request.text:
            validation_txn.encode_text_results(request, response)
        return response

    def grant(self, request: kv_pb2.GrantRequest, context: RequestContext) -> Awaitable[kv_pb2.GrantResponse]:
        """Validate and serve a lease grant."""
        lease.check_grant(request, self.router.map)
        self.proposer.check_no_split_restore()
        return self.lease_router.grant(request, context)

    def renew(self, request: kv_pb2.RenewRequest, context: RequestContext) -> Awaitable[kv_pb2.RenewResponse]:
        """Validate and serve a lease renewal."""
        lease.check_leases("leases", request.leases, self.router.map)
        self.proposer.check_no_split_restore()
        return self.lease_router.renew(request, context)

    def revoke(
        self, request: kv_pb2.RevokeRequest, context: RequestContext
    ) -> Awaitable[kv_pb2.RevokeResponse]:
        """Validate and serve a lease revocation."""
        lease.check_leases("lease", [request.lease], self.router.map)
        self.proposer.check_no_split_restore()
        return self.lease_router.revoke(request, context)

    def leases(
        self, request: kv_pb2.LeasesRequest, context: RequestContext
    ) -> Awaitable[kv_pb2.LeasesResponse]:
        """Validate and serve one page of the lease list."""
        kv.check_shard(request.shard, self.router.map.shards)
        self.proposer.check_no_split_restore()
        return self.lease_router.leases(request, context)

    async def batch(self, request: kv_pb2.BatchRequest, context: RequestContext) -> kv_pb2.BatchResponse:
        """Serve independent operations concurrently. Each one succeeds or fails separately."""
        kv.check_batch(request)
        context.timeline.set_attribute("db.operation.batch.size", len(request.operations))
        context.timeline.enter(BATCH_OPS)
        budget = ReadBudget(context.long_wait)
        results = await asyncio.gather(
            *(
                self._run_batch_item(operation, context, number, budget)
                for number, operation in enumerate(request.operations)
            )
        )
        context.timeline.enter(REPLY)
        return kv_pb2.BatchResponse(results=results)

    def start_batch_item(
        self,
        operation: kv_pb2.BatchOperation,
        context: RequestContext,
        number: int,
        budget: ReadBudget,
        call: kvwire.ServerCall,
        on_result: Callable[[kv_pb2.BatchResult], None],
    ) -> None:
        """Serve one batch operation in a task, and pass its result to `on_result`.

        The task is cancelled if the call ends first.
        """
        running = [self._loop.create_task(self._run_batch_item(operation, context, number, budget))]

        def cancel(_: Any) -> None:
            for task in running:
                task.cancel()

        def on_done(done: asyncio.Task[kv_pb2.BatchResult]) -> None:
            # The call keeps `cancel` alive, which would otherwise retain a second copy of the result.
            running.clear()
            error = asyncio.CancelledError() if done.cancelled() else done.exception()
            if error is None:
                on_result(done.result())
            elif isinstance(error, InvariantViolated):
                self.local.driver.fatal(error)
            else:
                unexpected = KvnodeError(f"Unexpected {type(error)}: {error}")
                on_result(kv_pb2.BatchResult(error=to_operation_error(unexpected)))

        running[0].add_done_callback(on_done)
        call.add_done_callback(cancel)

    async def _run_batch_item(
        self, operation: kv_pb2.BatchOperation, context: RequestContext, number: int, budget: ReadBudget
    ) -> kv_pb2.BatchResult:
        """Serve one batch operation with its own timeline."""
        kind = operation.WhichOneof("operation") or ""
        if not kind or not context.timeline.is_recorded:
            return await self._run(kind, operation, context, budget)
        consistency = getattr(operation, kind).consistency or STRONG
        timeline = self.instrumentation.start_operation_task(
            kind, consistency, context.timeline, operation.traceparent, number
        )
        try:
            result = await self._run(kind, operation, context.with_timeline(timeline), budget)
        except BaseException as error:
            self.instrumentation.fail_operation(timeline, self.classify_cancellation(error, context.deadline))
            raise
        if result.HasField("error"):
            self.instrumentation.finish_operation(timeline, result.error.reason, result.error.code)
        else:
            self.instrumentation.finish_operation(timeline)
        return result

    async def _run(
        self, kind: str, operation: kv_pb2.BatchOperation, context: RequestContext, budget: ReadBudget
    ) -> kv_pb2.BatchResult:
        try:
            if kind == "put":
                return kv_pb2.BatchResult(put=await self.put(operation.put, context))
            if kind == "delete":
                return kv_pb2.BatchResult(delete=await self.delete(operation.delete, context))
            if kind == "increment":
                return kv_pb2.BatchResult(increment=await self.increment(operation.increment, context))
            if kind == "get":
                result = kv_pb2.BatchResult(get=await self.get(operation.get, context))
            elif kind == "range":
                result = kv_pb2.BatchResult(range=await self.range(operation.range, context))
            else:
                known = "put, get, delete, increment and range"
                raise InvalidRequest(
                    "operations", f"an operation is empty or of an unknown kind; this server supports {known}"
                )
            budget.spend(result.ByteSize())
            return result
        except KvnodeError as error:
            return kv_pb2.BatchResult(error=to_operation_error(error))
