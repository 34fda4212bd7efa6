"""Runs a read-only transaction across shards without locks, by reading each shard until nothing has changed.

Invariant: the result is the state at a moment between the last two passes. The earlier pass has seen only
transactions that had all their votes before that moment. The later pass gets its read indexes after that
moment and waits for the votes below them, so it sees all those transactions in every shard. Only the later
pass must be linearizable, so the first one reads the local replicas as they are.
"""

from __future__ import annotations

from functools import partial

from kvnode.codec.messages import CollectRequest, CollectResponse, TransactionPart, TxnResponse
from kvnode.errors import DeadlineExpired, InvalidRequest, KvnodeError, NotANumber, NotLeader
from kvnode.observability.span_context import SpanContext
from kvnode.observability.stages import REPLY, SHARD_READS
from kvnode.protocol.two_phase_commit.locks import Interval
from kvnode.protocol.two_phase_commit.messages import NotSent, Request, Response
from kvnode.protocol.two_phase_commit.results import merge_results
from kvnode.routing.leader_client import LeaderCall, LeaderClient
from kvnode.routing.operation import Callback, Operation, Services
from kvnode.routing.planner import Read
from kvnode.routing.reads import ShardRead
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.response_memory import no_response_memory
from kvnode.shard.evaluate import ReadSet, locks_of
from kvnode.shard.replica import Replica
from kvnode.shard.row_layout import RowSet
from kvnode.shard.row_spans import rows_of_part
from kvnode.transactions.split import ShardedTxn
from kvnode.types import EVENTUAL, STRONG, NodeName, Shard

PASSES_MAX = 5
"""The number of times that a read-only transaction reads all shards without locks before it takes locks."""


class CollectReads(Operation[TxnResponse | None]):
    """A read-only transaction. The result is a `TxnResponse`, or None if the keys change too often."""

    def __init__(
        self,
        services: Services,
        context: RequestContext,
        leaders: LeaderClient[Request, Response],
        parts: ShardedTxn,
    ) -> None:
        super().__init__(services, context)
        self._leaders = leaders
        self._parts = parts
        self._passes = 0
        self._running: list[CollectPart] = []
        self._before: dict[Shard, int] = {}
        """The fingerprints of the previous pass."""
        self._found: dict[Shard, CollectResponse] = {}
        self._found_bytes = 0

    def advance(self) -> None:
        """Read all shards once."""
        consistency = STRONG if self._passes else EVENTUAL
        self._passes += 1
        self._before = {shard: collected.fingerprint for shard, collected in self._found.items()}
        self._drop_found()
        span = self.context.timeline.enter_with_span(SHARD_READS)
        context = self.context.untimed()
        running = [
            CollectPart(self.services, context, shard, part, consistency, self._leaders, span)
            for shard, part in self._parts.parts.items()
        ]
        self._running = running
        for read in running:
            if not self.done():
                read.start(Callback(partial(self._on_ended, read)))

    def _drop_found(self) -> None:
        self._found = {}
        self.context.long_wait.hold(-self._found_bytes)
        self._found_bytes = 0

    def _on_ended(self, read: CollectPart, outcome: CollectResponse | KvnodeError) -> None:
        if self._passes == 1 and isinstance(outcome, (InvalidRequest, NotANumber)):
            outcome = CollectResponse()  # The values that have caused the error may be outdated.
        self.resume(partial(self._on_response, read.read.shard), outcome)

    def _on_response(self, shard: Shard, collected: CollectResponse) -> None:
        self.check_layout()
        found = self._found
        found[shard] = collected
        if len(found) < len(self._parts.parts):
            size_bytes = len(collected.encode())  # Another shard may wait for a lock.
            self.context.long_wait.hold(size_bytes)
            self._found_bytes += size_bytes
            if not self.context.long_wait.grow_response(self._found_bytes):
                raise no_response_memory()  # `KvService` repeats the transaction when memory is free.
            return
        before = self._before
        if before and all(found[other].fingerprint == before[other] for other in found):
            self.finish(
                merge_results(self._parts.layout, {other: found[other] for other in self._parts.parts})
            )
        elif self._passes < PASSES_MAX:
            self.advance()
        else:
            self.finish(None)

    def on_end(self, error: BaseException | None) -> None:
        """Cancel the reads in flight."""
        self.context.timeline.enter(REPLY)
        self._drop_found()
        running = self._running
        self._running = []
        for read in running:
            read.cancel()


class CollectPart(ShardRead[CollectResponse]):
    """Evaluates one shard's part. The result is a `CollectResponse`.

    If no local replica can serve it, `leaders` sends it to another node, which always reads linearizably.
    """

    def __init__(
        self,
        services: Services,
        context: RequestContext,
        shard: Shard,
        part: TransactionPart,
        consistency: int,
        leaders: LeaderClient[Request, Response] | None,
        span: SpanContext | None = None,
    ) -> None:
        wanted = locks_of(part)
        targets: list[bytes | Interval] = [*wanted.reads, *wanted.ranges]
        super().__init__(services, context, Read(shard, targets, consistency))
        self._part = part
        self._leaders = leaders
        self._span = span
        self._call: LeaderCall[Request, Response] | None = None

    def first_rows(self) -> RowSet:
        """Return the rows of both branches."""
        return rows_of_part(self._part)

    def serve(self, replica: Replica) -> None:
        """Evaluate the comparisons and both branches."""
        read_set = ReadSet(replica.machine.rows)
        part = self._part
        matched = read_set.matches(part.compare, [])
        then = read_set.results(part.then, 0) if matched else []
        otherwise = read_set.results(part.otherwise, 0, "otherwise")
        response = CollectResponse(
            matched=matched, then=then, otherwise=otherwise, fingerprint=read_set.fingerprint
        )
        if self.read.consistency == STRONG:
            response.served = self.services.responses.served(replica, STRONG, b"")
        self.finish(response)

    def forward_to(self, node: NodeName) -> None:
        """Ask the shard's leader."""
        shard = self.read.shard
        if self._leaders is None:
            self.fail(
                NotLeader(f"shard {shard}: this node cannot serve the read", shard=shard, leader_name=node)
            )
            return
        request = CollectRequest(shard=shard, part=self._part)
        # After a split, a retry would give the part of a parent to its first child.
        self._call = self._leaders.call(
            shard, request, self.deadline, self._on_answer, self._span, self.check_layout
        )

    def _on_answer(self, answer: Response | BaseException) -> None:
        if isinstance(answer, NotSent):
            self.fail(DeadlineExpired(f"the deadline expired before all shards were read: {answer.reason}"))
        else:
            assert isinstance(answer, (CollectResponse, BaseException))
            self.resume(self.finish, answer)

    def on_end(self, error: BaseException | None) -> None:
        """Cancel the call to another node."""
        if self._call is not None:
            self._call.cancel()
