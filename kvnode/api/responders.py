"""Who gets an answer of the short way: a call, or the batch that an operation is a part of."""

from __future__ import annotations

import asyncio
from typing import Final

from librt.strings import BytesWriter

import kvwire
from kvapi.v1 import kv_pb2
from kvnode.api.admission import Admitted
from kvnode.api.kv_service import KvService, ReadBudget
from kvnode.codec import protobuf
from kvnode.errors import KvnodeError, Overloaded
from kvnode.grpc_status import finish, to_operation_error
from kvnode.observability.stages import REPLY, Timeline
from kvnode.runtime.request_context import RequestContext
from kvnode.types import Seconds

PUT: Final = 1
GET: Final = 2
"""Fields of `BatchOperation`, and of `BatchResult`."""


class Responder:
    """A call."""

    def __init__(self, call: kvwire.ServerCall, until: Seconds, user: str, arrived: float = 0.0) -> None:
        self.user = user
        self.call = call
        self.until = until
        self.arrived = arrived
        """`arrived`: of a request that had to wait for its turn, by the clock of its stages."""

    def answer(self, response: bytes) -> None:
        """With an encoded response."""
        self.call.respond(response)

    def fail(self, error: KvnodeError) -> None:
        """With an error."""
        finish(self.call, error)

    def serve(self) -> None:
        """By the ordinary way."""
        self.call.serve()


class BatchItemResponder(Responder):
    """The same for one operation of a batch."""

    def __init__(self, batch: BatchCollector, operation: kv_pb2.BatchOperation, number: int) -> None:
        super().__init__(batch.caller.call, batch.caller.until, batch.caller.user)
        self.batch = batch
        self.operation = operation
        self.number = number
        reader = protobuf.Reader(operation.SerializeToString())
        self.put = reader.nested(PUT)
        self.get = reader.nested(GET)
        """The encoded request, if it is of that kind."""

    def answer(self, response: bytes) -> None:
        """See `Responder`."""
        result = BytesWriter()
        protobuf.write_message(result, GET if self.put is None else PUT, response)
        encoded = result.getvalue()
        if self.put is None:
            try:
                self.batch.budget.spend(len(encoded))
            except Overloaded as error:
                self.fail(error)
                return
        self.batch.take(self.number, encoded)

    def fail(self, error: KvnodeError) -> None:
        """See `Responder`."""
        self._take(kv_pb2.BatchResult(error=to_operation_error(error)))

    def serve(self) -> None:
        """See `Responder`."""
        context = RequestContext(self.until, 0, self.batch.timeline, self.batch.admitted, user=self.user)
        self.batch.service.start(
            self.operation, context, self.number, self.batch.budget, self.call, self._take
        )

    def _take(self, result: kv_pb2.BatchResult) -> None:
        self.batch.take(self.number, result.SerializeToString())


class BatchCollector:
    """The results of a batch's operations, until they are complete. It counts as one request under way."""

    def __init__(
        self, service: KvService, caller: Responder, timeline: Timeline, count: int, size_bytes: int
    ) -> None:
        self.service = service
        self.caller = caller
        self.timeline = timeline
        self._results = [b""] * count
        self._missing = count
        self.admitted = Admitted(service.overload, caller.user, size_bytes)
        self.budget = ReadBudget(self.admitted)
        caller.call.add_done_callback(self._on_call_over)
        if not count:
            self._answer()

    def take(self, number: int, result: bytes) -> None:
        """The encoded result of one."""
        self._results[number] = result
        self._missing -= 1
        if not self._missing:
            self._answer()

    def _answer(self) -> None:
        self.admitted.end()
        self.timeline.enter(REPLY)
        out = BytesWriter()
        for result in self._results:
            protobuf.write_message(out, 1, result)
        self.caller.answer(out.getvalue())
        self.service.calls.end(self.timeline)

    def _on_call_over(self, _: object) -> None:
        if self._missing:
            self.admitted.end()
            self._missing = -1  # Whatever still comes is of no use.
            self.service.calls.end(
                self.timeline, self.service.cause(asyncio.CancelledError(), self.caller.until)
            )
