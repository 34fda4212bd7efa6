"""The operation for `KV.Batch`, which runs independent operations concurrently.

All writes start in the same loop iteration. Those for one shard therefore share a WAL write and an append,
and those for one peer are forwarded in one message.

A small request can ask for far more data than fits into a response. Ranges and forwarded gets therefore run
only in limited numbers at a time, and all reads stop when the response is full.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from librt.strings import BytesWriter

from kvnode import limits
from kvnode.api.methods import may_write
from kvnode.api.validation.txn import request_of
from kvnode.codec import protobuf
from kvnode.codec.messages import BatchRequest, BatchResponse, BatchResult, GetRequest
from kvnode.errors import InvalidRequest, KvnodeError, Overloaded
from kvnode.grpc_status import to_operation_error
from kvnode.observability.rpc import RpcInstrumentation
from kvnode.observability.stages import BATCH_OPS, REPLY, Timeline
from kvnode.routing.operation import Operation, Services, cancellation_error
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.response_memory import no_room
from kvnode.types import BOUNDED, STRONG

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


class Batch(Operation):
    """A batch whose size is validated. Each of its operations succeeds or fails separately."""

    def __init__(
        self,
        services: Services,
        context: RequestContext,
        request: BatchRequest,
        operation_for: Callable[[Any, RequestContext], Operation],
        instrumentation: RpcInstrumentation,
    ) -> None:
        """Create the batch. `operation_for` validates a request and returns its operation."""
        super().__init__(services, context)
        self.instrumentation = instrumentation
        self._request = request
        self._operations = request.operations
        self._operation_for = operation_for
        self._running: dict[int, _Item] = {}
        self._results = [b""] * len(request.operations)
        self._missing = len(request.operations) + 1
        self._read_bytes = 0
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
        for number, operation in enumerate(self._operations):
            if operation.range is not None:
                self._ranges.queue.append(number)
            elif operation.get is not None and self._is_forwarded(operation.get):
                self._forwarded_gets.queue.append(number)
            else:
                self._start_item(number, None)
        self._start_queued(None)
        self._count_down()

    def _is_forwarded(self, get: GetRequest) -> bool:
        """Return True if another node is likely to serve the get."""
        if get.turn is not None or get.consistency == BOUNDED:
            return True
        key = get.key or get.key_text.encode()
        return self.services.shard_map.shard_of(key) not in self.services.driver.replicas

    def _start_queued(self, _: object) -> None:
        """Fill the windows once. A read that ends at once makes room only for the next loop iteration."""
        self._is_scheduled = False
        for window in (self._ranges, self._forwarded_gets):
            for _count in range(min(len(window.queue), window.size - window.running)):
                self._start_item(window.queue.popleft(), window)

    def _start_item(self, number: int, window: _Window | None) -> None:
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
        item = _Item(self, number, kind, timeline, window)
        self._running[number] = item
        if window is not None:
            window.running += 1
        if self._full is not None and kind in _READS:
            item.set_exception(self._full)
            return
        try:
            started = self._operation_for(request, self.context.with_timeline(timeline))
        except KvnodeError as error:
            item.set_exception(error)
            return
        item.operation = started
        started.start(item)

    def count_read(self, size_bytes: int) -> bool:
        """Count the result of a read. If it does not fit, fail all unfinished reads and return False.

        Raise `Overloaded` if the batch is parked and the node has no room for the result.
        """
        self._read_bytes += size_bytes
        if self._read_bytes > limits.BATCH_RESPONSE_SIZE_BYTES_MAX:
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
            self._stop_reads(no_room())
        else:
            self.fail(no_room())  # `KvService` repeats the batch when there is room.
        return False

    def _stop_reads(self, error: Overloaded) -> None:
        """Fail the running reads and all later ones."""
        self._full = error
        for item in [item for item in self._running.values() if item.kind in _READS]:
            if item.operation is not None:
                item.operation.cancel()
            item.set_exception(error)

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


class _Item:
    """The `Waiter` for one operation of a batch."""

    def __init__(
        self, batch: Batch, number: int, kind: str, timeline: Timeline, window: _Window | None
    ) -> None:
        self.kind = kind
        self.timeline = timeline
        self.window = window
        self.operation: Operation | None = None
        self._batch = batch
        self._number = number

    def done(self) -> bool:
        """Return True if the batch has ended."""
        return self._batch.done()

    def set_result(self, response: bytes, /) -> None:
        """Store a serialized response. A read fails instead if it does not fit into the batch's response."""
        out = BytesWriter()
        protobuf.write_blob(out, _FIELDS[self.kind], response)
        result = out.getvalue()
        try:
            fits = self.kind not in _READS or self._batch.count_read(len(result))
        except Overloaded as error:
            self.set_exception(error)
            return
        if not fits:
            return
        self._batch.instrumentation.finish(self.timeline, None)
        self._batch.store(self._number, result)

    def set_exception(self, error: KvnodeError, /) -> None:
        """Store an error."""
        self._batch.instrumentation.finish(self.timeline, error)
        self._batch.store(self._number, encode_error(error))


def encode_error(error: KvnodeError) -> bytes:
    """Return the serialized `BatchResult` of a failed operation."""
    return BatchResult(error=to_operation_error(error)).encode()
