"""The operation for `KV.Batch`, which runs independent operations concurrently.

All writes start in the same loop iteration. Those for one shard therefore share a WAL write and an append,
and those for one peer are forwarded in one message. Consecutive plain puts or deletes of one shard share
one operation, one timeline and one log entry (`SharedWrites`). Its local gets share one operation and one
timeline (`SharedGets`).

A small request can ask for far more data than fits into a response. Ranges and forwarded gets therefore run
only in limited numbers at a time, and all reads stop when the response is full.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from librt.strings import BytesWriter

from kvnode import limits
from kvnode.api.methods import KvRequest, may_write
from kvnode.api.validation import kv, lease
from kvnode.api.validation.txn import request_of
from kvnode.codec import protobuf
from kvnode.codec.messages import (
    BatchOperation,
    BatchRequest,
    BatchResponse,
    BatchResult,
    DeleteRequest,
    GetRequest,
    PutRequest,
)
from kvnode.errors import InvalidRequest, KvnodeError, Overloaded
from kvnode.grpc_status import to_operation_error
from kvnode.observability.rpc import RpcInstrumentation
from kvnode.observability.stages import BATCH_OPS, REPLY, UNTIMED, Timeline
from kvnode.routing import session
from kvnode.routing.operation import Operation, Services, cancellation_error
from kvnode.routing.reads import Get, SharedGets, awaited_by_get
from kvnode.routing.shared_writes import Outcome, SharedWrites, is_shareable
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.response_memory import no_response_memory
from kvnode.runtime.tasks import Step
from kvnode.scheduling.scheduler import seats_for
from kvnode.types import BOUNDED, EVENTUAL, STRONG, Shard

_FIELDS = {
    "put": BatchResult.PUT_FIELD,
    "get": BatchResult.GET_FIELD,
    "delete": BatchResult.DELETE_FIELD,
    "increment": BatchResult.INCREMENT_FIELD,
    "range": BatchResult.RANGE_FIELD,
}
"""The field of `BatchResult` for each kind of operation."""
_READS = ("get", "range")


class _Window:
    """The reads of one kind: a limited number that run, and the positions of those that have not started."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.running = 0
        self.queue: deque[int] = deque()


class Batch(Operation[bytes]):
    """A batch whose size is validated. Each of its operations succeeds or fails separately."""

    def __init__(
        self,
        services: Services,
        context: RequestContext,
        request: BatchRequest,
        operation_for: Callable[[KvRequest, RequestContext], Operation[bytes]],
        instrumentation: RpcInstrumentation,
    ) -> None:
        """Create the batch. `operation_for` validates a request and returns its operation."""
        super().__init__(services, context)
        self.instrumentation = instrumentation
        self._request = request
        self._operations = request.operations
        self._operation_for = operation_for
        self._running: dict[int, _Running] = {}
        self._results = [b""] * len(request.operations)
        self._missing = len(request.operations) + 1
        self._read_bytes = 0
        self._exempt_bytes = 0
        self._full: Overloaded | None = None
        """The error for all further reads, once the response is full."""
        self._ranges = _Window(limits.BATCH_RANGES_MAX)
        self._forwarded_gets = _Window(limits.BATCH_FORWARDED_GETS_MAX)
        self._is_scheduled = False

    def advance(self) -> None:
        """Start all writes and local gets, and the first of the other reads."""
        timeline = self.context.timeline
        timeline.set_attribute("db.operation.batch.size", len(self._operations))
        timeline.enter(BATCH_OPS)
        services = self.services
        # In a sampled batch, each get has a span. In a cold store, a cached key must not wait for the others.
        may_share = timeline.sampled_span is None and not services.prefetcher.is_cold
        groups: dict[tuple[Shard, int], _Group] = {}
        writes: list[int] = []
        for number, operation in enumerate(self._operations):
            get = operation.get
            if operation.range is not None:
                self._ranges.queue.append(number)
            elif get is None:
                writes.append(number)
            else:
                shard = services.shard_map.shard_of(get.key or get.key_text.encode())
                if (
                    get.turn is not None
                    or get.consistency == BOUNDED
                    or shard not in services.driver.replicas
                ):
                    self._forwarded_gets.queue.append(number)  # Another node is likely to serve it.
                elif may_share and not operation.traceparent and self._is_shareable(shard, get):
                    self._add_to_group(groups, shard, number, get)
                else:
                    self.start_item(number, None)
        self._start_writes(writes, may_share)
        for group in groups.values():
            self._start_group(group)
        self._start_queued(None)
        self._count_down()

    def _start_writes(self, numbers: list[int], may_share: bool) -> None:
        """Start the operations at these positions, in order within each shard. Neighbours share an entry."""
        # A write that leaves its group starts late, so it could overtake a later write of its key.
        is_repeated: dict[bytes, bool] = {}
        for number in numbers:
            key = _written_key(self._operations[number])
            is_repeated[key] = key in is_repeated
        groups: dict[Shard, _WriteGroup] = {}
        for number in numbers:
            operation = self._operations[number]
            key = _written_key(operation)
            shard = self.services.shard_map.shard_of(key)
            request = operation.put or operation.delete
            is_alone = not may_share or is_repeated[key] or bool(operation.traceparent)
            if request is not None and (is_alone or not self._may_share_entry(shard, request)):
                request = None
            group = groups.get(shard)
            if group is not None and (request is None or not group.takes(request)):
                del groups[shard]
                self._start_write_group(group)
                group = None
            if request is None:
                self.start_item(number, None)
                continue
            if group is None:
                group = _WriteGroup(self, number, "delete" if operation.put is None else "put", shard)
                groups[shard] = group
            group.add(number, request)
        for remaining in groups.values():
            self._start_write_group(remaining)

    def _may_share_entry(self, shard: Shard, request: PutRequest | DeleteRequest) -> bool:
        """Validate a write, and return True if `SharedWrites` can apply it. An invalid one fails later."""
        if request.consistency == EVENTUAL or session.work_of(request.session):
            return False
        try:
            if isinstance(request, PutRequest):
                kv.check_put(request)
                lease.check_put(request, self.services.shard_map)
            else:
                kv.check_delete(request)
            self.services.proposer.check_generation(request.session)
        except KvnodeError:
            return False
        return is_shareable(self.services, shard, request)

    def _start_write_group(self, group: _WriteGroup) -> None:
        if len(group.numbers) == 1:
            self.start_item(group.number, None)
        elif not self.done():
            group.timeline = self.instrumentation.start_batch_item(
                group.kind, STRONG, self.context.timeline, "", group.number
            )
            group.timeline.count = len(group.numbers)
            self._running[group.number] = group
            context = self.context.with_timeline(group.timeline)
            context.seats = seats_for(len(group.numbers), group.size_bytes)
            shared = SharedWrites(self.services, context, group.shard, group.requests)
            group.operation = shared
            shared.start(group)

    def _is_shareable(self, shard: Shard, get: GetRequest) -> bool:
        """Validate a get, and return True if `SharedGets` can serve it. An invalid one fails later."""
        if session.work_of(get.session) or self.services.shard_map.is_frozen:
            return False
        try:
            kv.check_get(get)
            self.services.proposer.check_generation(get.session)
        except KvnodeError:
            return False
        return get.consistency in (STRONG, EVENTUAL) and not awaited_by_get(self.services, shard, get)

    def _add_to_group(
        self, groups: dict[tuple[Shard, int], _Group], shard: Shard, number: int, get: GetRequest
    ) -> None:
        group = groups.get((shard, get.consistency))
        if group is None:
            timeline = self.instrumentation.start_batch_item(
                "get", get.consistency, self.context.timeline, "", number
            )
            group = _Group(self, number, timeline, shard)
            groups[shard, get.consistency] = group
        group.numbers.append(number)
        group.requests.append(get)

    def _start_group(self, group: _Group) -> None:
        if self.done():
            return
        group.timeline.count = len(group.numbers)
        self._running[group.number] = group
        if self._full is not None:
            group.set_exception(self._full)
            return
        context = self.context.with_timeline(group.timeline)
        shared = SharedGets(self.services, context, group.shard, group.requests)
        group.operation = shared
        shared.start(group)

    def _start_queued(self, _: object) -> None:
        """Fill the windows once. A read that ends at once frees its slot only for the next iteration."""
        self._is_scheduled = False
        for window in (self._ranges, self._forwarded_gets):
            for _count in range(min(len(window.queue), window.size - window.running)):
                self.start_item(window.queue.popleft(), window)

    def start_item(
        self,
        number: int,
        window: _Window | None,
        group: _Running | None = None,
        failure: KvnodeError | None = None,
    ) -> None:
        """Start one operation. It may have been part of `group`, where its attempt ended with `failure`."""
        if self.done():
            return
        operation = self._operations[number]
        kind, request = request_of(operation)
        if request is None:
            known = "put, get, delete, increment and range"
            problem = f"an operation is empty or of an unknown kind; this server supports {known}"
            self.store(number, encode_error(InvalidRequest("operations", problem)))
            return
        if operation.delete is not None and operation.delete.previous:
            # A result that does not fit into the response could not be sent again, as that of a read can.
            problem = "not allowed inside a batch; call Delete for each key"
            self.store(number, encode_error(InvalidRequest("previous", problem)))
            return
        timeline = self.instrumentation.start_batch_item(
            kind, request.consistency or STRONG, self.context.timeline, operation.traceparent, number
        )
        if group is not None:
            timeline.continue_from(group.timeline)
        item = _Item(self, number, kind, timeline, window)
        self._running[number] = item
        if window is not None:
            window.running += 1
        if self._full is not None and kind in _READS:
            item.set_exception(self._full)
            return
        context = self.context.with_timeline(timeline)
        context.seats = seats_for(1, 0 if operation.put is None else len(operation.put.value))
        try:
            started = self._operation_for(request, context)
        except KvnodeError as error:
            item.set_exception(failure or error)
            return
        shared = None if group is None else group.operation
        if isinstance(shared, SharedGets) and isinstance(started, Get):
            shared.share_read_index(started)
        item.operation = started
        if failure is None:
            started.start(item)
        else:
            started.start_after(failure, item)

    def count_read(self, size_bytes: int) -> bool:
        """Count the result of a read. If it does not fit, fail all unfinished reads and return False.

        Raise `Overloaded` if the batch is parked and the node has no memory for the result.
        """
        self._read_bytes += size_bytes
        # One large value of a keyspace does not count. The SDK combines unrelated gets, so it would otherwise
        # fail in every retry on a busy client, together with the gets after it.
        if not self._exempt_bytes and 2 * size_bytes > limits.BATCH_RESPONSE_SIZE_BYTES_MAX:
            self._exempt_bytes = size_bytes
        if self._read_bytes - self._exempt_bytes > limits.BATCH_RESPONSE_SIZE_BYTES_MAX:
            self._stop_reads(
                Overloaded(
                    f"the batch's response exceeds the limit of {limits.BATCH_RESPONSE_SIZE_BYTES_MAX} "
                    "bytes; read the rest in another batch"
                )
            )
        elif self.context.long_wait.grow_response(self._read_bytes):
            self.context.long_wait.hold(size_bytes)
            return True
        elif may_write(self._request):
            self._stop_reads(no_response_memory())
        else:
            self.fail(no_response_memory())  # `KvService` repeats the batch when memory is free.
        return False

    def _stop_reads(self, error: Overloaded) -> None:
        """Fail the running reads and all later ones."""
        self._full = error
        for item in [item for item in self._running.values() if item.kind in _READS]:
            if item.operation is not None:
                item.operation.cancel()
            item.set_exception(error)

    def store_error(self, number: int, error: KvnodeError) -> None:
        """Store the error of the operation at position `number`."""
        self.services.activity.on_error(request_of(self._operations[number])[1], error, self.context.user)
        self.store(number, encode_error(error))

    def store(self, number: int, result: bytes) -> None:
        """Store the serialized `BatchResult` of the operation at position `number`."""
        item = self._running.pop(number, None)
        if item is not None and item.window is not None:
            item.window.running -= 1
            if item.window.queue and not self._is_scheduled:
                self._is_scheduled = True
                self.services.driver.loop.call_soon(self.resume, self._start_queued, None)
        self._results[number] = result
        self._count_down()

    def _count_down(self) -> None:
        self._missing -= 1
        if not self._missing:
            self.context.timeline.enter(REPLY)
            out = BytesWriter()
            for result in self._results:
                protobuf.write_blob(out, BatchResponse.RESULTS_FIELD, result)
            self.finish(out.getvalue())

    def on_end(self, error: BaseException | None) -> None:
        """Cancel the operations that are still running."""
        running = list(self._running.values())
        self._running.clear()
        for item in running:
            if item.operation is not None:
                item.operation.cancel()
            self.instrumentation.finish(item.timeline, cancellation_error(self.services, self.deadline))


class _Running:
    """An operation of a batch, or a group of gets, that has started and has no result yet."""

    def __init__(
        self, batch: Batch, number: int, kind: str, timeline: Timeline, window: _Window | None
    ) -> None:
        self.kind = kind
        self.timeline = timeline
        self.window = window
        self.operation: Step | None = None
        self.batch = batch
        self.number = number

    def done(self) -> bool:
        """Return True if the batch has ended."""
        return self.batch.done()

    def _fits(self, size_bytes: int) -> bool:
        """Count what has been read. Return False if it does not fit, in which case the item has ended."""
        try:
            return self.batch.count_read(size_bytes)
        except Overloaded as error:
            self.set_exception(error)
            return False

    def set_exception(self, error: KvnodeError, /) -> None:
        """Store an error."""
        self.batch.instrumentation.finish(self.timeline, error)
        self.batch.store_error(self.number, error)


class _Item(_Running):
    """The `Waiter` for one operation of a batch."""

    def set_result(self, response: bytes, /) -> None:
        """Store a serialized response. A read fails instead if it does not fit into the batch's response."""
        result = _encode_result(_FIELDS[self.kind], response)
        if self.kind not in _READS or self._fits(len(result)):
            self.batch.instrumentation.finish(self.timeline, None)
            self.batch.store(self.number, result)


class _Group(_Running):
    """The `Waiter` for the `SharedGets` of one shard. It runs under the position of its first get."""

    def __init__(self, batch: Batch, number: int, timeline: Timeline, shard: Shard) -> None:
        super().__init__(batch, number, "get", timeline, None)
        self.shard = shard
        self.numbers: list[int] = []
        self.requests: list[GetRequest] = []

    def set_result(self, responses: list[bytes], /) -> None:
        """Store the responses to the first gets, and start the others separately."""
        results: list[bytes] = []
        size_bytes = 0
        for response in responses:
            result = _encode_result(BatchResult.GET_FIELD, response)
            results.append(result)
            size_bytes += len(result)
        if results:
            if not self._fits(size_bytes):
                return
            self.timeline.count = len(results)
            self.batch.instrumentation.finish(self.timeline, None)
        # The first get takes the group's place among the running items, whether it is stored or started.
        for at, number in enumerate(self.numbers):
            if at < len(results):
                self.batch.store(number, results[at])
            else:
                self.batch.start_item(number, None, self)

    def set_exception(self, error: KvnodeError, /) -> None:
        """Store the error for each get."""
        self.batch.instrumentation.finish(self.timeline, error)
        result = encode_error(error)
        for number in self.numbers:
            self.batch.store(number, result)


class _WriteGroup(_Running):
    """The `Waiter` for the `SharedWrites` of one shard. It runs under the position of its first write."""

    def __init__(self, batch: Batch, number: int, kind: str, shard: Shard) -> None:
        super().__init__(batch, number, kind, UNTIMED, None)
        self.shard = shard
        self.numbers: list[int] = []
        self.requests: list[PutRequest | DeleteRequest] = []
        self._count_max = batch.services.proposer.shared_writes_max(shard)
        self.size_bytes = 0

    def add(self, number: int, request: PutRequest | DeleteRequest) -> None:
        """Add the write at a position of the batch."""
        self.numbers.append(number)
        self.requests.append(request)
        self.size_bytes += len(request.key) + (len(request.value) if isinstance(request, PutRequest) else 0)

    def takes(self, request: PutRequest | DeleteRequest) -> bool:
        """Return True if the write fits into the entry, and is of its kind and its client session."""
        if len(self.numbers) >= self._count_max or self.size_bytes >= limits.BATCH_SHARED_WRITES_SIZE_BYTES:
            return False
        first = self.requests[0]
        if isinstance(first, PutRequest) != isinstance(request, PutRequest):
            return False
        ours = first.request
        theirs = request.request
        if ours is None or theirs is None:
            return ours is theirs
        return ours.session == theirs.session and ours.owner == theirs.owner

    def set_result(self, outcomes: list[Outcome], /) -> None:
        """Store the responses, and let the other writes continue separately."""
        self.timeline.count = 0
        for outcome in outcomes:
            self.timeline.count += isinstance(outcome, bytes)
        if self.timeline.count:
            self.batch.instrumentation.finish(self.timeline, None)
        for at, number in enumerate(self.numbers):
            outcome = outcomes[at] if at < len(outcomes) else None
            if isinstance(outcome, bytes):
                self.batch.store(number, outcome)
            else:
                self.batch.start_item(number, None, self, outcome)

    def set_exception(self, error: KvnodeError, /) -> None:
        """Continue each write separately. A definite error may concern only some of them."""
        for number in self.numbers:
            self.batch.start_item(number, None, self, None if error.definite else error)


def _written_key(operation: BatchOperation) -> bytes:
    request = operation.put or operation.delete or operation.increment
    return b"" if request is None else request.key or request.key_text.encode()


def _encode_result(field: int, response: bytes) -> bytes:
    out = BytesWriter()
    protobuf.write_blob(out, field, response)
    return out.getvalue()


def encode_error(error: KvnodeError) -> bytes:
    """Return the serialized `BatchResult` of a failed operation."""
    return BatchResult(error=to_operation_error(error)).encode()
