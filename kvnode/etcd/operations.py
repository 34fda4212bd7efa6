"""The operations that serve validated `KeyspaceRequest`s. Their result is a serialized `KeyspaceResponse`.

etcd's clients expect the server to wait through an election, and they never repeat a write. The node that
receives a request therefore retries it, and gives a write a request id so that it executes at most once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Final

from kvcommon.keyspaces import prefix_of
from kvcommon.lease_ids import OWNER_MAX
from kvnode import limits
from kvnode.codec.messages import Command, EtcdResponseHeader, KeyspaceRequest, KeyspaceResponse, RequestId
from kvnode.codec.protobuf import UNLIMITED, Reader
from kvnode.errors import ErrorKind, KeyspaceError, KvnodeError, OutcomeUnknown, SessionExpired
from kvnode.etcd import encoding
from kvnode.memory_budget import MEMORY_ADVICE, MemoryBudget
from kvnode.observability.stages import RESPONSE_WAIT, Timeline
from kvnode.protocol.two_phase_commit.locks import Interval, Locks
from kvnode.routing.operation import LAST_ATTEMPT, AtLeader, Services
from kvnode.routing.planner import Read, WaitForWriter
from kvnode.routing.reads import ShardRead
from kvnode.routing.retries import Retries
from kvnode.routing.writes import StrongWrite, reused_request_id
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.response_memory import no_response_memory
from kvnode.scheduling.scheduler import Scheduler
from kvnode.shard.apply_result import ApplyResult, Unfinished
from kvnode.shard.client_sessions import TxnResult
from kvnode.shard.keyspace import commands, deletion
from kvnode.shard.keyspace.evaluate import Evaluation
from kvnode.shard.keyspace.history import ACTIVE, FOLLOWING, Keyspace
from kvnode.shard.keyspace.request_limits import check_limits
from kvnode.shard.replica import Replica
from kvnode.shard.row_layout import RowSet
from kvnode.shard.row_spans import rows_of_keys
from kvnode.shard.transaction_table import Locked
from kvnode.types import EVENTUAL, STRONG, Hlc, NodeName, Seconds, Shard

METHOD: Final = "Keyspace"
"""The method under which requests are forwarded."""
OWN_WRITES_VISIBLE_FOR: Final[Seconds] = 1.0

Handler = Callable[[Replica, KeyspaceRequest, RequestContext], Awaitable[bytes]]
"""Serves a request on a replica, and returns the serialized `KeyspaceResponse`."""


def shard_of(services: Services, request: KeyspaceRequest) -> Shard:
    """Return the shard that serves a request."""
    if request.list_shard is not None:
        return request.list_shard
    return services.shard_map.shard_of(prefix_of(request.keyspace))


def keyspace_of(replica: Replica, request: KeyspaceRequest) -> Keyspace:
    """Return the request's keyspace. Raise `KeyspaceError` if it is missing or does not serve the request."""
    return replica.machine.keyspaces.get(request.keyspace, FOLLOWING if request.importing else ACTIVE)


def header_of(replica: Replica, keyspace: Keyspace, member: int) -> EtcdResponseHeader:
    """Return a response header with the keyspace's current revision."""
    return commands.fill_header(
        EtcdResponseHeader(), keyspace, replica.machine.generation, replica.raft.term, member
    )


class NodeWrites:
    """The writes that this node has received from etcd's clients. To the shards, the node is their client."""

    def __init__(self, new_session: Callable[[], bytes], clock: Callable[[], Hlc]) -> None:
        self._new_session = new_session
        self._session = b""
        self._clock = clock
        self._sequence = 0
        self._acknowledged = 0
        self._ended: dict[int, None] = {}
        self._forwarded: dict[str, tuple[int, Seconds]] = {}
        """The revision and the time of each keyspace's latest write that another node has answered."""

    def begin(self, owner: int, started: Hlc = 0) -> RequestId:
        """Return the id of a new write. `started` replaces the node's clock.

        The shards keep a separate session for each `owner`, so one user's results cannot evict another's.
        """
        self._session = self._session or self._new_session()
        self._sequence += 1
        return RequestId(
            session=self._session,
            sequence=self._sequence,
            acknowledged=self._acknowledged,
            started=started or self._clock(),
            owner=owner & OWNER_MAX,
        )

    def end(self, request: RequestId) -> None:
        """Allow the shards to forget a write's result."""
        self._ended[request.sequence] = None
        while self._acknowledged + 1 in self._ended:
            self._acknowledged += 1
            del self._ended[self._acknowledged]

    def on_forwarded(self, request: KeyspaceRequest, response: bytes, now: Seconds) -> None:
        """Record the revision of a serialized `KeyspaceResponse`, whose result starts with its header."""
        reader = Reader(response, UNLIMITED)
        reader.uint64()
        reader.enter()
        reader.uint64()
        revision = EtcdResponseHeader.read(reader, reader.enter()).revision
        if request.compact is not None:
            # A compaction has no revision, so only the next revision proves that a replica has applied it.
            revision += 1
        known, at = self._forwarded.get(request.keyspace, (0, now))
        self._forwarded[request.keyspace] = (
            max(revision, known) if now < at + OWN_WRITES_VISIBLE_FOR else revision,
            now,
        )

    def is_ahead_of(self, keyspace: str, applied: int, now: Seconds) -> bool:
        """Return True if this node has just acknowledged a write after the revision `applied`."""
        revision, at = self._forwarded.get(keyspace, (0, 0.0))
        return revision > applied and now < at + OWN_WRITES_VISIBLE_FOR


class KeyspaceWrite(StrongWrite):
    """A request that becomes a log entry."""

    def __init__(
        self,
        services: Services,
        context: RequestContext,
        request: KeyspaceRequest,
        writes: NodeWrites,
        large_reads: LargeReads,
    ) -> None:
        request.shard = shard_of(services, request)
        super().__init__(services, context, METHOD, request, request.shard, request.request)
        self._write = request
        self._writes = writes
        self._own_id: RequestId | None = None
        if request.request is None:
            self._own_id = request.request = writes.begin(request.owner)
            self.is_repeatable = self.is_patient = True
        self._large_reads = large_reads
        self._has_begun = False
        # The first node with a replica adds them, which spares the leader the work.
        self._adds_deleted_keys = (
            request.put is None
            and not request.omits_deleted_keys
            and request.shard in services.local.replicas
            and deletion.asks_for_deleted_keys(request)
        )
        if self._adds_deleted_keys:
            request.omits_deleted_keys = True

    def locks_in(self, replica: Replica) -> Locks:
        """Return the locks on everything that the request may touch. The state machine checks them again."""
        return commands.locks_of(replica.machine.transactions.locks, self._write)

    def command(self) -> Command:
        """Return the request as a command."""
        return Command(keyspace=self._write, request=self._write.request)

    def on_result(self, replica: Replica, result: ApplyResult) -> None:
        """Respond with the entry's result, unless the entry has found a key locked."""
        if type(result) is Locked:
            self.advance()
        elif isinstance(result, TxnResult):
            self._respond(result.response)
        elif type(result) is Unfinished:
            # The write waits for the deletion's lock like any other, and then gets its result as a retry.
            self._on_begun()
            self.advance()
        else:
            raise reused_request_id()

    def on_forwarded(self, response: bytes) -> None:
        """Respond with the leader's response."""
        if self._own_id is not None:
            self._writes.on_forwarded(self._write, response, self.services.driver.time())
        self._respond(response)

    def _on_begun(self) -> None:
        """Record that the write takes effect, so that no later error is definite (invariant 12)."""
        self._has_begun = True
        self.retries = Retries(self.deadline - LAST_ATTEMPT, True)
        self.retries.is_in_doubt = True

    def _respond(self, response: bytes) -> None:
        request = self._write
        if self._adds_deleted_keys and deletion.lacks_deleted_keys(
            request, KeyspaceResponse.decode(response)
        ):
            self._on_begun()
            read = ReadDeletedKeys(
                self.services, self.context, request, self._writes, self._large_reads, response
            )
            self.run(read, self.finish)
        else:
            self.finish(response)

    def final_error(self, error: KvnodeError) -> KvnodeError:
        """Return the error for the client, which is not definite once a deletion in steps has begun."""
        if self._has_begun and error.definite:
            message = f"the delete takes effect, but its response is missing: {error.message}"
            return OutcomeUnknown(message) if error.transient else OutcomeUnknown(message, executed="true")
        return super().final_error(error)

    def fail(self, error: KvnodeError) -> None:
        """End the write with the error, unless its id was too old and no attempt has taken effect."""
        own_id = self._own_id
        retries = self.retries
        if (
            own_id is not None
            and retries is not None
            and isinstance(error, SessionExpired)
            and not retries.is_in_doubt
            and not self.done()
            and (delay := retries.on_failure(error, True, self.services.driver.time())) is not None
        ):
            self._writes.end(own_id)
            self._own_id = self._writes.begin(own_id.owner, int(error.metadata.get("clock", 0)))
            self._write.request = self._own_id
            self.wait(partial(asyncio.sleep, delay))
        else:
            super().fail(error)

    def on_recreate(self) -> None:
        """Leave it to the new operation to add the deleted keys."""
        if self._adds_deleted_keys:
            self._adds_deleted_keys = False
            self._write.omits_deleted_keys = False

    def on_end(self, error: BaseException | None) -> None:
        """Release the request id."""
        if self._own_id is not None:
            self._writes.end(self._own_id)


class KeyspaceRead(ShardRead[bytes]):
    """A request that any replica serves, after a read index unless the request accepts stale data."""

    def __init__(
        self,
        services: Services,
        context: RequestContext,
        request: KeyspaceRequest,
        is_linearizable: bool,
        writes: NodeWrites,
    ) -> None:
        # Every transaction that writes in the keyspace locks this key. A read that waits for it sees one
        # state, and a revision that is at least that of every acknowledged write.
        targets: list[bytes | Interval] = [prefix_of(request.keyspace)]
        read = Read(shard_of(services, request), targets, STRONG)
        replica = services.local.replicas.get(read.shard)
        now = services.driver.time()
        if not is_linearizable:
            keyspace = None if replica is None else replica.machine.keyspaces.by_name.get(request.keyspace)
            # In etcd, a client reads its own writes from the member that it has sent them to.
            applied = 0 if keyspace is None else keyspace.info.revision
            if (replica is None or applied) and not writes.is_ahead_of(request.keyspace, applied, now):
                read.consistency = EVENTUAL
        super().__init__(services, context, read)
        self.request = request
        self.is_patient = True

    def forward_to(self, node: NodeName) -> None:
        """Forward the request."""
        may_wait = self.request.changes is not None and self.request.changes.wait
        self.forward(
            self.read.shard,
            node,
            METHOD,
            self.request.encode(),
            self.finish,
            is_write=False,
            is_parked=may_wait,
        )


class ReadKeys(KeyspaceRead):
    """A range, a hash, or a transaction that only reads. A large one takes turns with other work."""

    def __init__(
        self,
        services: Services,
        context: RequestContext,
        request: KeyspaceRequest,
        is_linearizable: bool,
        writes: NodeWrites,
        large_reads: LargeReads,
    ) -> None:
        super().__init__(services, context, request, is_linearizable, writes)
        self._large_reads = large_reads
        self._run: _Run | None = None

    @property
    def size_bytes(self) -> int:
        """The size of the unfinished response."""
        return 0 if self._run is None else self._run.evaluation.size_bytes

    @property
    def is_expired(self) -> bool:
        """True if the next slice would only report that the deadline has passed."""
        return self.services.driver.time() >= max(self.deadline, self.context.caller_deadline)

    def first_rows(self) -> RowSet:
        """Return the rows of single keys. Those of scans are loaded slice by slice."""
        return rows_of_keys(self.request, 0)

    def serve(self, replica: Replica) -> None:
        """Pin the current revision, and read the first slice."""
        keyspace = keyspace_of(replica, self.request)
        if self.request.txn is not None:
            check_limits(self.request, keyspace.request_limits)
        if deletion.conflicts_with(keyspace, self.request):  # The planner lets a serializable read pass.
            self.wait_for_writer(WaitForWriter(replica, keyspace.prefix, 0))
            return
        evaluation = Evaluation(replica.machine.rows, keyspace, self.request, False)
        evaluation.pauses_before_scans = self.services.prefetcher.is_cold
        self._run = _Run(replica, keyspace, evaluation, self.slices_of(replica, evaluation))
        if self._read_slice(self._run):
            if self._large_reads.is_full() and not self.reserve_response_memory():
                # `KvService` repeats the request when memory is free, and so does a forwarding node.
                raise (
                    no_response_memory(kind=ErrorKind.RESPONSES)
                    if self.context.hops
                    else no_response_memory()
                )
            self._large_reads.add(self)

    def reserve_response_memory(self) -> bool:
        """Count the response before its size is known. Return False if there is no memory for it."""
        # A forwarded read has no response memory on this node, so the node that has sent it retries.
        return not self.context.hops and self.context.long_wait.grow_response(
            limits.BATCH_RESPONSE_SIZE_BYTES_MAX
        )

    def slices_of(self, replica: Replica, evaluation: Evaluation) -> Iterator[None]:
        """Start the evaluation."""
        return evaluation.run()

    def take_turn(self) -> None:
        """Read the next slice."""
        self.resume(self._continue, None)

    def _continue(self, _: object) -> None:
        run = self._run
        assert run is not None
        self._run = None
        replica = run.replica
        if self.is_expired:
            raise KeyspaceError(
                f"the deadline expired after {run.evaluation.size_bytes} bytes of the range were read; "
                "read it in pages with a limit",
                kind=ErrorKind.TOO_MUCH_WORK,
            )
        is_replaced = replica.machine.keyspaces.by_name.get(self.request.keyspace) is not run.keyspace
        is_hosted = self.services.local.replicas.get(replica.shard) is replica and not replica.installing
        info = run.keyspace.info
        is_lost = is_replaced or not is_hosted or info.state != run.state or run.is_overtaken
        if run.encoder is None and (is_lost or deletion.conflicts_with(run.keyspace, self.request)):
            self._large_reads.release(self)
            self.advance()  # The rows or the history that the read depends on are gone, so it starts again.
            return
        self._run = run
        if self.services.prefetcher.is_cold and run.encoder is None:
            if self.waits_for_disk({replica.shard: run.evaluation.next_rows()}, self._on_loaded):
                return
        if self._read_slice(run):
            self._large_reads.add(self)

    def _on_loaded(self, _: object) -> None:
        self._large_reads.add(self)

    def _read_slice(self, run: _Run) -> bool:
        """Read one slice, and respond if it is the last. Return True if more are needed."""
        evaluation = run.evaluation
        has_more = False
        for _ in run.slices:
            has_more = True
            break
        size_max = self._large_reads.memory.keyspace_response_bytes
        if evaluation.size_bytes > size_max:
            advice = f", or {MEMORY_ADVICE}" if size_max < limits.KEYSPACE_RESPONSES_SIZE_BYTES_MAX else ""
            raise KeyspaceError(
                f"the response would have more than {size_max >> 20} MiB; "
                f"read the range in pages with a limit{advice}",
                kind=ErrorKind.TOO_MUCH_WORK,
            )
        if has_more:
            return True
        if run.encoder is not None:
            self.finish(run.encoder.take())
            return False
        replica = run.replica
        header = evaluation.header
        commands.fill_header(
            header, run.keyspace, replica.machine.generation, replica.raft.term, self.request.member
        )
        header.revision = evaluation.revision
        if evaluation.size_bytes <= encoding.SLICE_SIZE_BYTES:
            self.finish(evaluation.response.encode())
            return False
        run.encoder = encoding.SlicedEncoder()
        run.slices = run.encoder.run(evaluation.response)
        return True

    def on_end(self, error: BaseException | None) -> None:
        """Free the unfinished response."""
        self._run = None
        self._large_reads.release(self)


class ReadDeletedKeys(ReadKeys):
    """Adds `prev_kvs` to the response of a deletion in steps, which would be too large to store."""

    def __init__(
        self,
        services: Services,
        context: RequestContext,
        request: KeyspaceRequest,
        writes: NodeWrites,
        large_reads: LargeReads,
        response: bytes,
    ) -> None:
        super().__init__(services, context, request, True, writes, large_reads)
        self._response = response

    def reserve_response_memory(self) -> bool:
        """Return True, because the write has taken effect and cannot start again."""
        return True

    def slices_of(self, replica: Replica, evaluation: Evaluation) -> Iterator[None]:
        """Start to read the history."""
        response = KeyspaceResponse.decode(self._response)
        cluster_id = keyspace_of(replica, self.request).cluster_id(replica.machine.generation)
        if deletion.outer_header(response).cluster_id != cluster_id:
            raise KeyspaceError(
                "the keyspace was dropped and created again, or recovered", kind=ErrorKind.MISSING
            )
        return evaluation.add_deleted_keys(response)

    def forward_to(self, node: NodeName) -> None:
        """Fail, because this node's replica cannot serve reads any more."""
        raise OutcomeUnknown("the delete was executed, but this node cannot read the deleted keys")


class _Run:
    """One attempt of `ReadKeys` on one replica."""

    def __init__(
        self, replica: Replica, keyspace: Keyspace, evaluation: Evaluation, slices: Iterator[None]
    ) -> None:
        self.replica = replica
        self.keyspace = keyspace
        self.state = keyspace.info.state
        self.evaluation = evaluation
        self.slices = slices
        self.encoder: encoding.SlicedEncoder | None = None
        """It is set once all rows are read. The remaining slices then serialize the response."""

    @property
    def is_overtaken(self) -> bool:
        """True if changes after the pinned revision have been compacted."""
        info = self.keyspace.info
        return info.revision > self.evaluation.revision and info.compacted > self.evaluation.revision + 1


class LargeReads:
    """The reads that need several slices. Each slice is a turn in the `Scheduler`.

    While their responses exceed a memory limit together, only the largest read continues, and the reads that
    hold nothing or whose flows hold little. The others wait until a read ends or shrinks, so the largest
    one never waits.
    """

    def __init__(self, scheduler: Scheduler, memory: MemoryBudget) -> None:
        self.memory = memory
        self._scheduler = scheduler
        self._defer: Callable[[str, str, Callable[[], None], Timeline], object] = scheduler.defer
        self._reads: dict[ReadKeys, None] = {}
        self._blocked: list[tuple[ReadKeys, str]] = []
        """The reads that wait for memory, each with the stage that the wait has interrupted."""

    def add(self, read: ReadKeys) -> None:
        """Count the memory of a read, and queue it for its next slice."""
        self._reads[read] = None
        self._defer(read.context.flow, "large read", partial(self._on_turn, read), read.context.timeline)

    def is_full(self) -> bool:
        """Return True if a further read must reserve response memory. The largest read does not count."""
        sizes = [read.size_bytes for read in self._reads]
        return sum(sizes) - max(sizes, default=0) >= self.memory.keyspace_reads_bytes

    def release(self, read: ReadKeys) -> None:
        """Stop counting a read that has ended or starts again."""
        if read in self._reads:
            del self._reads[read]
            self._wake()

    def _wake(self) -> None:
        blocked = self._blocked
        self._blocked = []
        for read, stage in blocked:
            if read in self._reads:
                read.context.timeline.enter(stage)
                self.add(read)

    def _on_turn(self, read: ReadKeys) -> None:
        if read not in self._reads:
            return
        size_bytes = read.size_bytes
        if read.is_expired or self._may_grow(read):
            read.take_turn()
            if read.size_bytes < size_bytes:  # A sorted read has dropped rows, so another may be the largest.
                self._wake()
        else:
            self._blocked.append((read, read.context.timeline.current))
            read.context.timeline.enter(RESPONSE_WAIT)

    def _may_grow(self, read: ReadKeys) -> bool:
        self._scheduler.charge(len(self._reads) // 8)
        sizes = [each.size_bytes for each in self._reads]
        largest = max(sizes)
        memory = self.memory
        limit = min(memory.keyspace_response_bytes, largest + memory.responses_bytes)
        if sum(sizes) <= limit or read.size_bytes in (0, largest):
            return True
        flow = read.context.flow
        held = sum([each.size_bytes for each in self._reads if each.context.flow == flow])
        return held < memory.responses_bytes // 4


class AtReplica(KeyspaceRead):
    """A rare read, which a coroutine serves."""

    def __init__(
        self,
        services: Services,
        context: RequestContext,
        request: KeyspaceRequest,
        is_linearizable: bool,
        writes: NodeWrites,
        handler: Handler,
    ) -> None:
        super().__init__(services, context, request, is_linearizable, writes)
        self._handler = handler

    def serve(self, replica: Replica) -> None:
        """Start the coroutine."""
        self.wait(partial(self._handler, replica, self.request, self.context), self.finish)


class LeaseAtLeader(AtLeader[bytes]):
    """A request about a lease, which a coroutine serves. Only the leader knows the lease time."""

    def __init__(
        self, services: Services, context: RequestContext, request: KeyspaceRequest, handler: Handler
    ) -> None:
        method = "KeepAlive" if context.is_renewal else METHOD
        super().__init__(services, context, shard_of(services, request), method, request.encode())
        self.is_patient = True
        self._lease_request = request
        self._handler = handler

    def serve(self, replica: Replica) -> None:
        """Start the coroutine."""
        self.wait(partial(self._handler, replica, self._lease_request, self.context), self.finish)
