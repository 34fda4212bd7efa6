"""Writes the puts, or the deletes, that a batch has for one shard with one log entry.

Invariants:
- The writes have different keys, so a revision identifies one value of each key (invariant 30).
- They belong to one client session. After a restart, sessions are ordered by the entry of their last write,
  and a tie could make the replicas evict different sessions (invariant 13).
- The operation makes one attempt and never waits for a lock or a leader. A write that it does not complete
  continues as an ordinary operation, so the rules for waits and retries exist only there.
"""

from __future__ import annotations

from kvnode.codec.messages import (
    BatchCommand,
    BatchedWrite,
    BatchOperation,
    BatchRequest,
    BatchResponse,
    BatchResult,
    Command,
    DeleteRequest,
    DeleteResponse,
    PutRequest,
    PutResponse,
)
from kvnode.errors import KvnodeError
from kvnode.grpc_status import from_operation_error
from kvnode.protocol.two_phase_commit.locks import Locks
from kvnode.routing import session
from kvnode.routing.operation import Operation, Services
from kvnode.routing.own_writes import own_writes
from kvnode.routing.planner import Forward, Serve
from kvnode.runtime.request_context import RequestContext
from kvnode.shard.apply_result import ApplyResult, BatchApplied
from kvnode.shard.client_sessions import WriteResult
from kvnode.shard.replica import Replica
from kvnode.storage.long_keys import LONG_KEY_SIZE_BYTES_MIN
from kvnode.types import STRONG, Shard

Outcome = bytes | KvnodeError | None
"""A write's serialized `BatchResult`, the error of its attempt, or None if it has had no effect."""


def is_shareable(services: Services, shard: Shard, request: PutRequest | DeleteRequest) -> bool:
    """Return True if a validated write is strong, unconditional, and has nothing to wait for.

    A key with a lease keeps a revision of its own, because lock recipes order such keys by their revisions.
    """
    if request.consistency != STRONG or request.if_revision is not None:
        return False
    if len(request.key) >= LONG_KEY_SIZE_BYTES_MIN:
        return False
    if isinstance(request, PutRequest):
        has_lease = bool(request.lease) or request.new_lease is not None
        return not (has_lease or request.sequential or request.keep_ttl or request.keep_value)
    if request.previous:
        return False
    is_plain = request.seen is None and not len(request.session)
    return is_plain or not own_writes(services, shard, request.session, request.seen, {request.key: None})


class SharedWrites(Operation[list[Outcome]]):
    """One attempt to apply shareable writes. The result has their outcomes, and may end early."""

    def __init__(
        self,
        services: Services,
        context: RequestContext,
        shard: Shard,
        requests: list[PutRequest | DeleteRequest],
    ) -> None:
        super().__init__(services, context)
        self.may_retry = False
        self._shard = shard
        self._requests = requests

    def advance(self) -> None:
        """Propose the entry or forward the writes. Finish without outcomes if they would have to wait."""
        if not self.services.scheduler.has_work_budget:
            self.defer("StrongWrite")
            return
        plan = self.plan_write(self._shard, self._locks_in)
        if isinstance(plan, Serve):
            if self.waits_for_seats(self.context.seats):
                return
            writes = [self._write_of(request) for request in self._requests]
            self.propose(plan.replica, Command(batch=BatchCommand(writes=writes)))
        elif isinstance(plan, Forward):
            batch = BatchRequest(operations=[_operation_of(request) for request in self._requests])
            self.forward(self._shard, plan.to, "Batch", batch.encode(), self._on_forwarded, is_write=True)
        else:
            self.finish([])

    def _locks_in(self, _: Replica) -> Locks:
        return Locks(writes=tuple([request.key for request in self._requests]))

    def _write_of(self, request: PutRequest | DeleteRequest) -> BatchedWrite:
        write = BatchedWrite(key=request.key, request=request.request)
        if isinstance(request, PutRequest):
            write.value = request.value
            write.ttl_ms = request.ttl_ms
        if request.seen is not None or len(request.session):
            generation = self.services.shard_map.generation
            write.after = session.pending_seen(request.session, request.seen, self._shard, generation)
        return write

    def on_result(self, replica: Replica, result: ApplyResult) -> None:
        """Finish with the responses. Consecutive writes usually have the same one."""
        assert isinstance(result, BatchApplied)
        outcomes: list[Outcome] = []
        last = WriteResult(0, False)
        last_token = b""
        encoded = b""
        for number, written in enumerate(result.results):
            if written is None:
                outcomes.append(None)
                continue
            request = self._requests[number]
            is_same = written.revision == last.revision and request.session == last_token
            if not is_same or (written.existed != last.existed and isinstance(request, DeleteRequest)):
                last = written
                last_token = request.session
                encoded = self._result_of(replica, request, written).encode()
            outcomes.append(encoded)
        self.finish(outcomes)

    def _result_of(
        self, replica: Replica, request: PutRequest | DeleteRequest, written: WriteResult
    ) -> BatchResult:
        revision = written.revision
        served = self.services.responses.served(replica, STRONG, request.session, revision)
        if isinstance(request, PutRequest):
            return BatchResult(put=PutResponse(revision=revision, served=served))
        return BatchResult(delete=DeleteResponse(found=written.existed, revision=revision, served=served))

    def _on_forwarded(self, response: bytes) -> None:
        outcomes: list[Outcome] = []
        for result in BatchResponse.decode(response).results:
            outcomes.append(result.encode() if result.error is None else from_operation_error(result.error))
        self.finish(outcomes)


def _operation_of(request: PutRequest | DeleteRequest) -> BatchOperation:
    return BatchOperation(put=request) if isinstance(request, PutRequest) else BatchOperation(delete=request)
