"""The operation for `KV.Batch`, which runs independent operations concurrently.

All operations start in the same loop iteration. Those for one shard therefore share a WAL write and an
append, and those for one peer are forwarded in one message.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from librt.strings import BytesWriter

from kvnode import limits
from kvnode.api.validation.txn import request_of
from kvnode.codec import protobuf
from kvnode.codec.messages import BatchOperation, BatchRequest, BatchResponse, BatchResult
from kvnode.errors import InvalidRequest, KvnodeError, Overloaded
from kvnode.grpc_status import to_operation_error
from kvnode.observability.rpc import RpcInstrumentation
from kvnode.observability.stages import BATCH_OPS, REPLY, Timeline
from kvnode.routing.operation import Operation, Services, cancellation_error
from kvnode.runtime.request_context import RequestContext
from kvnode.types import STRONG

_FIELDS = {
    "put": BatchResult.PUT_FIELD,
    "get": BatchResult.GET_FIELD,
    "delete": BatchResult.DELETE_FIELD,
    "increment": BatchResult.INCREMENT_FIELD,
    "range": BatchResult.RANGE_FIELD,
}
"""The field of `BatchResult` for each kind of operation."""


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
        self._operations = request.operations
        self._operation_for = operation_for
        self._running: dict[int, _Item] = {}
        self._results = [b""] * len(request.operations)
        self._missing = len(request.operations) + 1
        self._read_bytes = 0

    def advance(self) -> None:
        """Start all operations."""
        timeline = self.context.timeline
        timeline.set_attribute("db.operation.batch.size", len(self._operations))
        timeline.enter(BATCH_OPS)
        for number, operation in enumerate(self._operations):
            self._start_item(number, operation)
        self._count_down()

    def _start_item(self, number: int, operation: BatchOperation) -> None:
        kind, request = request_of(operation)
        if request is None:
            known = "put, get, delete, increment and range"
            problem = f"an operation is empty or of an unknown kind; this server supports {known}"
            self.store(number, encode_error(InvalidRequest("operations", problem)))
            return
        timeline = self.instrumentation.start_batch_item(
            kind, request.consistency or STRONG, self.context.timeline, operation.traceparent, number
        )
        item = _Item(self, number, kind, timeline)
        try:
            started = self._operation_for(request, self.context.with_timeline(timeline))
        except KvnodeError as error:
            item.set_exception(error)
            return
        item.operation = started
        self._running[number] = item
        started.start(item)

    def count_read(self, size_bytes: int) -> None:
        """Count the result of a read. Raise `Overloaded` if the batch's response would become too large."""
        if self._read_bytes + size_bytes > limits.BATCH_RESPONSE_SIZE_BYTES_MAX:
            raise Overloaded(
                f"the batch's response exceeds the limit of {limits.BATCH_RESPONSE_SIZE_BYTES_MAX} bytes; "
                "read the rest in another batch"
            )
        self.context.long_wait.hold(size_bytes)
        self._read_bytes += size_bytes

    def store(self, number: int, result: bytes) -> None:
        """Store the serialized `BatchResult` of the operation at position `number`."""
        self._running.pop(number, None)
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

    def __init__(self, batch: Batch, number: int, kind: str, timeline: Timeline) -> None:
        self.timeline = timeline
        self.operation: Operation | None = None
        self._batch = batch
        self._number = number
        self._kind = kind

    def done(self) -> bool:
        """Return True if the batch has ended."""
        return self._batch.done()

    def set_result(self, response: bytes, /) -> None:
        """Store a serialized response. A read fails instead if it does not fit into the batch's response."""
        out = BytesWriter()
        protobuf.write_blob(out, _FIELDS[self._kind], response)
        result = out.getvalue()
        try:
            if self._kind in ("get", "range"):
                self._batch.count_read(len(result))
        except Overloaded as error:
            self.set_exception(error)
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
