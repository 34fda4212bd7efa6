"""Delivers the fast path's results, either to a gRPC call or to the batch that contains the operation."""

from __future__ import annotations

import asyncio
from typing import Final

from librt.strings import BytesWriter

import kvwire
from kvapi.v1 import kv_pb2
from kvnode.api.admission import Admitted
from kvnode.api.kv_service import KvService, ReadBudget
from kvnode.codec import legacy as protobuf
from kvnode.errors import KvnodeError, Overloaded
from kvnode.grpc_status import finish, to_operation_error
from kvnode.observability.stages import REPLY, Timeline
from kvnode.runtime.request_context import RequestContext
from kvnode.types import Seconds

PUT: Final = 1
GET: Final = 2
"""The field numbers of `put` and `get`, which are the same in `BatchOperation` and `BatchResult`."""


class Responder:
    """Sends the result of a fast path request to its gRPC call."""

    def __init__(self, call: kvwire.ServerCall, until: Seconds, user: str, arrived: float = 0.0) -> None:
        self.user = user
        self.call = call
        self.until = until
        self.arrived = arrived
        """The arrival time of a queued request on the stage clock, or 0 if the request was not queued."""

    def respond(self, response: bytes) -> None:
        """Send an encoded response."""
        self.call.respond(response)

    def fail(self, error: KvnodeError) -> None:
        """Send an error."""
        finish(self.call, error)

    def fall_back(self) -> None:
        """Pass the request to the slow path."""
        self.call.serve()


class BatchItemResponder(Responder):
    """Stores the result of one batch operation in its `BatchCollector`."""

    def __init__(self, batch: BatchCollector, operation: kv_pb2.BatchOperation, number: int) -> None:
        super().__init__(batch.caller.call, batch.caller.until, batch.caller.user)
        self.batch = batch
        self.operation = operation
        self.number = number
        reader = protobuf.Reader(operation.SerializeToString())
        self.put = reader.nested(PUT)
        self.get = reader.nested(GET)
        """The encoded request if the operation is a get, or else None. `put` is the same for a put."""

    def respond(self, response: bytes) -> None:
        """Store an encoded response. A get fails instead if it exceeds the batch's read budget."""
        result = BytesWriter()
        protobuf.write_message(result, GET if self.put is None else PUT, response)
        encoded = result.getvalue()
        if self.put is None:
            try:
                self.batch.budget.spend(len(encoded))
            except Overloaded as error:
                self.fail(error)
                return
        self.batch.store(self.number, encoded)

    def fail(self, error: KvnodeError) -> None:
        """Store an error as the operation's result."""
        self._store(kv_pb2.BatchResult(error=to_operation_error(error)))

    def fall_back(self) -> None:
        """Pass this operation to the slow path."""
        context = RequestContext(self.until, 0, self.batch.timeline, self.batch.admitted, user=self.user)
        self.batch.service.start_batch_item(
            self.operation, context, self.number, self.batch.budget, self.call, self._store
        )

    def _store(self, result: kv_pb2.BatchResult) -> None:
        self.batch.store(self.number, result.SerializeToString())


class BatchCollector:
    """Collects the results of a batch and responds when all have arrived. It counts as one request."""

    def __init__(
        self, service: KvService, caller: Responder, timeline: Timeline, count: int, size_bytes: int
    ) -> None:
        self.service = service
        self.caller = caller
        self.timeline = timeline
        self._results = [b""] * count
        self._missing = count
        self.admitted = Admitted(service.admission, caller.user, size_bytes)
        self.budget = ReadBudget(self.admitted)
        caller.call.add_done_callback(self._on_call_done)
        if not count:
            self._respond()

    def store(self, number: int, result: bytes) -> None:
        """Store the encoded result of the operation at position `number`."""
        self._results[number] = result
        self._missing -= 1
        if not self._missing:
            self._respond()

    def _respond(self) -> None:
        self.admitted.end()
        self.timeline.enter(REPLY)
        out = BytesWriter()
        for result in self._results:
            protobuf.write_message(out, 1, result)
        self.caller.respond(out.getvalue())
        self.service.instrumentation.finish_fast(self.timeline)

    def _on_call_done(self, _: object) -> None:
        if self._missing:
            self.admitted.end()
            self._missing = -1  # Ignore any results that arrive later.
            self.service.instrumentation.finish_fast(
                self.timeline, self.service.classify_cancellation(asyncio.CancelledError(), self.caller.until)
            )
