"""The replicated state machine of a shard, which applies committed log entries to the shard's rows.

`StateMachine._execute` selects the handler of each command, and `row_layout` describes the rows. Applying is
deterministic: the same entries produce the same rows, results and `state_hash` on every replica (invariant
13). The state machine reads no clock, because each entry carries its own time.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final

from kvapi.v1 import kv_pb2
from kvcommon.key_text import quote_key
from kvnode import rules
from kvnode.codec.messages import (
    BatchCommand,
    BatchResult,
    CollectCommand,
    Command,
    DeletePrefixCommand,
    DeleteResponse,
    GrantCommand,
    KeyspaceRequest,
    PutCommand,
    RangeResponse,
    RequestId,
    SessionPosition,
    TransactCommand,
    TransactionPart,
    TxnResponse,
)
from kvnode.errors import (
    CompareFailed,
    CorruptRow,
    InvalidRequest,
    KeyspaceError,
    KvnodeError,
    LeaseEnded,
    NotANumber,
    Overloaded,
    PermissionDenied,
)
from kvnode.invariant import InvariantViolated, invariant
from kvnode.protocol.eventual.seen import Vector
from kvnode.protocol.eventual.watermarks import Watermarks, decode_watermarks
from kvnode.protocol.eventual.write import write_of
from kvnode.protocol.raft.decoded import DecodedCommands
from kvnode.protocol.two_phase_commit.locks import Locks
from kvnode.shard.apply_result import ApplyResult, BatchApplied, Retired, Unfinished
from kvnode.shard.budget import Budget, WorkMeter, copy_cost
from kvnode.shard.client_sessions import (
    ClientSessions,
    CompareFailure,
    TxnResult,
    WriteResult,
    answer_to_retry,
)
from kvnode.shard.evaluate import Operations, ReadSet, check_puts, effects_of, has_sequential_put, locks_of
from kvnode.shard.event_buffer import EventBuffer, Source
from kvnode.shard.eventual_writes import EventualWrites
from kvnode.shard.keyspace import commands as keyspace_commands
from kvnode.shard.keyspace.commands import KeyspaceEntry
from kvnode.shard.keyspace.deletion_steps import DeletionSteps
from kvnode.shard.lease_commands import LeaseCommands
from kvnode.shard.placement import PlacementState, Table
from kvnode.shard.prefix_deletion import PrefixPage
from kvnode.shard.prepared_transactions import TRANSACTION, PreparedTransactions
from kvnode.shard.result_recorder import ResultRecorder
from kvnode.shard.row_layout import CLIENT, ENDED, HISTORY, HORIZONS, META, PREPARED, Position, after_prefix
from kvnode.shard.row_validation import HORIZON_FIELDS, META_FIELDS, readable
from kvnode.shard.row_writer import RowWriter
from kvnode.shard.rows import Rows
from kvnode.shard.sequences import Sequences, sequential_key
from kvnode.shard.transaction_table import Locked, TransactionTable
from kvnode.types import Entry, Hlc, Index, Origin, Term

WRITE: Final[int] = kv_pb2.EVENT_CAUSE_WRITE
_ENTRY_COST: Final = 10
"""Decoding and dispatching a small entry takes about as long as reading this many rows."""
_U64: Final = struct.Struct(">Q")


class StateMachine:
    """The replicated state of one shard, stored in a `Table`. `apply` advances it by one entry.

    It applies strong writes and single-shard transactions itself, and passes the other commands to handlers.
    """

    def __init__(
        self, table: Table, meter: WorkMeter | None = None, decoded: DecodedCommands | None = None
    ) -> None:
        """Load the state. `meter` counts the work on the rows. Several shards may share it and `decoded`."""
        self.decoded = decoded or DecodedCommands()
        self.table = table
        self.meter = meter or WorkMeter()
        self.rows = Rows(table, self.meter)
        self.transactions = TransactionTable()
        self.events = EventBuffer()
        self._term: Term = 0
        """The term of the entry that is being applied."""
        self.reload()

    @readable("the stored state of a shard")
    def reload(self) -> None:
        """Load the in-memory state from the table, as of its last freeze or an installed snapshot.

        This replaces all parts of the state except `rows` and `events`.
        """
        meta = self.table.get(META)
        applied, term, state_hash, gc_threshold, superseded_total, keys, tombstones = META_FIELDS.unpack_from(
            bytes(META_FIELDS.size) if meta is None else meta
        )
        sequenced = Watermarks() if meta is None else decode_watermarks(meta[META_FIELDS.size :])
        self.applied: Index = applied
        self.applied_term: Term = term
        self.announced: Index = applied
        """An index that this replica's disk shows to be committed (`shard.gc`). It is not replicated."""
        self.events.reset(self.applied)
        history = self.table.get(HISTORY)
        self.generation: Hlc = _U64.unpack(history)[0] if history else 0
        """Identifies the shard's history. It is equal on all replicas, and differs in a recreated cluster.

        It is 0 until the first entry is applied.
        """
        self.placement = PlacementState(self.table)
        rows = self.rows
        rows.reload(applied, gc_threshold=gc_threshold, keys=keys, tombstones=tombstones)
        self.expiry = rows.expiry
        self.keyspaces = rows.keyspaces
        self.sequences = Sequences(self.table, self.meter)
        self._load_sessions_and_transactions()
        transactions = self.transactions
        writer = RowWriter(rows, self.events, state_hash)
        self._writer = writer
        self._results = ResultRecorder(self.clients, rows.space, writer)
        self.eventual = EventualWrites(rows, writer, transactions.locks, sequenced, superseded_total)
        self._prepared = PreparedTransactions(
            rows, writer, transactions, self.sequences, self.clients, self._results, self.eventual
        )
        self._deletions = DeletionSteps(rows, writer, transactions, self._results, self.eventual)
        self._leases = LeaseCommands(rows, writer, transactions.locks, self._deletions)

    def _load_sessions_and_transactions(self) -> None:
        horizons = self.table.get(HORIZONS)
        session_horizon, session_time, horizon, ends = (
            HORIZON_FIELDS.unpack(horizons) if horizons else (0, 0, 0, 0)
        )
        self.clients = ClientSessions(self.table)
        self.clients.restore(self._stored(CLIENT), session_horizon, session_time)
        # Count the reload as a release, so that lock waiters check again. The new rows may have resolved
        # their transaction.
        self.transactions = TransactionTable(releases=self.transactions.releases + 1)
        self.transactions.restore(self._stored(PREPARED), self._stored(ENDED), horizon, ends)
        for keyspace in self.keyspaces.by_name.values():
            if keyspace.deletion is not None:
                self.transactions.lock_keyspace(keyspace.prefix)

    def _stored(self, prefix: bytes) -> Iterator[bytes]:
        return (row for _, row in self.table.scan(prefix, after_prefix(prefix)))

    @staticmethod
    @readable("the stored position of a shard")
    def position(meta_row: bytes | None) -> Position:
        """Return the log position stored in a META row, or (0, 0) if there is no row."""
        return Position(0, 0) if meta_row is None else Position(*META_FIELDS.unpack_from(meta_row)[:2])

    def before_freeze(self) -> None:
        """Write the in-memory state to the table, so that it is flushed atomically with the applied rows."""
        meta = META_FIELDS.pack(
            self.applied,
            self.applied_term,
            self.state_hash,
            self.rows.gc_threshold,
            self.eventual.superseded.total,
            self.rows.keys,
            self.rows.tombstones,
        )
        self.table.put(META, meta + self.eventual.sequenced.encode())
        self.rows.before_freeze()
        clients = self.clients
        transactions = self.transactions
        horizons = (clients.horizon, clients.time, transactions.horizon, transactions.ends)
        if any(horizons):
            self.table.put(HORIZONS, HORIZON_FIELDS.pack(*horizons))
        for name, row in clients.rows_due():
            self._put_or_delete(CLIENT + name, row)
        for txn, row in transactions.prepared_rows_due():
            self._put_or_delete(PREPARED + _U64.pack(txn.start) + txn.id, row)
        for number, row in transactions.ended_rows_due():
            self._put_or_delete(ENDED + _U64.pack(number), row)

    def _put_or_delete(self, key: bytes, row: bytes | None) -> None:
        if row is None:
            self.table.delete(key)
        else:
            self.table.put(key, row)

    @property
    def state_hash(self) -> int:
        """The hash of all changes so far. It is equal on all replicas that have applied the same index."""
        return self._writer.state_hash

    @property
    def sequence_suffix(self) -> bytes:
        """The digits that a sequential put would probably get if it were proposed now."""
        return sequential_key(b"", self.applied + 1 + self.sequences.offset)

    def locks_for(self, part: TransactionPart | None) -> Locks:
        """Return the locks that the part would probably need if it were proposed now."""
        if part is not None and (has_sequential_put(part.then) or has_sequential_put(part.otherwise)):
            return locks_of(part, self.sequence_suffix)
        return locks_of(part)

    def mark_corrupt(self, by: CorruptRow) -> None:
        """Mark the state as corrupt and drop the buffered events, so that watches resume elsewhere."""
        self.rows.corruption = by
        self.events.reset(self.applied)

    # ---- applying ------------------------------------------------------------------------------------------

    def apply(self, entry: Entry) -> ApplyResult:
        """Apply the next entry and return its result."""
        invariant(entry.index == self.applied + 1, "entry %s applied after %s", entry.index, self.applied)
        command = self.decoded.take(entry.data)
        if entry.index == 1 or command.begins_history:
            self.generation = command.hlc
            self.table.put(HISTORY, _U64.pack(self.generation))
        self._writer.begin_entry(entry.index, command.hlc)
        self._term = entry.term
        self.rows.space.limit = command.space_allowance
        self.meter.total += _ENTRY_COST + copy_cost(len(entry.data))
        result = self._execute_once(entry.index, command, command.request)
        # This work differs between replicas, so it is charged only after the entry's budgets have ended.
        self.meter.total += self.transactions.locks.take_work()
        self.applied = entry.index
        self.applied_term = entry.term
        self._writer.mix(entry.index.to_bytes(8, "big"))
        return result

    def _execute_once(self, index: Index, command: Command, request: RequestId | None) -> ApplyResult:
        self.expiry.lease_time_ms = max(self.expiry.lease_time_ms, command.age_ms)
        if request is None:
            return self._execute(index, command)
        known = self.clients.find(request, command.hlc)
        lease = 0 if command.transact is None else self.expiry.grants.lease_of(request)
        if known is not None or lease:
            return answer_to_retry(known, lease)
        result = self._execute(index, command)
        # Other errors are not recorded, so the client can retry a rejected request with the same id.
        if isinstance(result, CompareFailed):
            failure = CompareFailure(int(result.metadata["revision"]), result.message)
            self._results.record(index, request, failure)
        elif isinstance(result, (WriteResult, TxnResult)):
            self._results.record(index, request, result)
        return result

    def _execute(self, index: Index, command: Command) -> ApplyResult:
        writer = b"" if command.request is None else command.request.session
        cause = WRITE if command.transact is None else TRANSACTION
        self.events.source = Source(cause, "", command.traceparent, writer)
        now = command.hlc
        if command.put is not None:
            return self._on_put(index, now, command.after, command.put)
        if command.delete is not None:
            delete = command.delete
            return self._put_or_delete_key(index, now, command.after, delete.key, None, delete.if_revision)
        if command.batch is not None:
            return self._on_batch(index, now, command.batch)
        if command.sequence is not None:
            writes = [write_of(write) for write in command.sequence.writes]
            return self.eventual.sequence_all(index, self._term, now, writes)
        if command.transact is not None:
            return self._on_transact(index, now, command.transact, command.request)
        if command.prepare is not None:
            return self._prepared.on_prepare(index, now, command.prepare)
        if command.decide is not None:
            return self._prepared.on_decide(index, now, command.decide)
        if command.resolve is not None:
            return self._prepared.on_resolve(index, now, command.resolve)
        if command.grant is not None:
            return self._leases.on_grant(index, self.generation, command.grant)
        if command.revoke is not None:
            return self._leases.on_revoke(index, command.revoke)
        if command.expire is not None:
            return self._leases.on_expire(index, command.expire)
        if command.delete_prefix is not None:
            return self._on_delete_prefix(index, now, command.after, command.delete_prefix)
        if command.keyspace is not None:
            return self._on_keyspace(index, now, command.keyspace, command.request)
        return self._execute_maintenance(index, command)

    def _execute_maintenance(self, index: Index, command: Command) -> ApplyResult:
        if command.cluster is not None:
            changed_map = self.placement.change_map(command.cluster)
            self._writer.mix(_U64.pack(changed_map.epoch))
            return changed_map
        if command.retire is not None:
            last = Origin(command.retire.node, command.retire.incarnation)
            self.eventual.sequenced.retire(last)
            return Retired(last)
        if command.forget is not None:
            self._prepared.on_forget(command.forget.transactions)
        elif command.collect is not None:
            self._on_collect(command.collect)
        elif command.keyspace_collect is not None:
            self._keyspace_entry(index, command.hlc).collect(command.keyspace_collect)
        elif command.keyspace_step is not None:
            self._deletions.on_step(index, command.hlc, command.keyspace_step.keyspace)
        elif command.configure is not None:
            self._writer.mix(self.placement.configure(command.configure))
        elif command.term_start is None:  # A new leader commits that entry to have one of its own term.
            raise InvariantViolated(f"entry {index} has an unknown operation")
        return None

    def _on_collect(self, command: CollectCommand) -> None:
        if command.responses:
            self.clients.discard_responses()
        if command.sessions_bytes_max is not None:
            self.clients.shrink(command.sessions_bytes_max)
        if command.outcomes_bytes_max is not None:
            self.transactions.shrink(command.outcomes_bytes_max)
        self.announced = max(self.announced, command.committed)
        self.eventual.quarantine.discard(command.discard_quarantined)
        self._writer.collect(command)

    # ---- strong writes -------------------------------------------------------------------------------------

    def _on_put(
        self, index: Index, now: Hlc, after: Vector, put: PutCommand
    ) -> WriteResult | KvnodeError | Locked:
        key = put.key
        if put.sequential:
            try:
                key = self.sequences.allocate(key, index, self.sequences.budget())
            except InvalidRequest as error:
                return error
        result = self._put_or_delete_key(
            index, now, after, key, put.value, put.if_revision, put.ttl_ms, put.lease, put.keep_ttl
        )
        if put.sequential and isinstance(result, WriteResult):
            result.sequence_offset = self.sequences.offset
        return result

    def _on_batch(self, index: Index, now: Hlc, batch: BatchCommand) -> BatchApplied:
        """Apply each write as an entry of its own would, except that all get the same revision."""
        budget = Budget(self.meter, rules.STEP_WORK_MAX)
        results: list[WriteResult | None] = []
        for write in batch.writes:
            if budget.left < 0:  # The old values were large.
                break
            request = write.request
            result: object = None if request is None else self.clients.find(request, now)
            if result is None:
                self._writer.begin_revision()
                self.events.source.writer = b"" if request is None else request.session
                result = self._put_or_delete_key(
                    index, now, write.after, write.key, write.value, None, write.ttl_ms
                )
                if request is not None and isinstance(result, WriteResult):
                    self._results.record(index, request, result)
            results.append(result if isinstance(result, WriteResult) else None)
        return BatchApplied(results)

    def _put_or_delete_key(
        self,
        index: Index,
        hlc: Hlc,
        after: Vector,
        key: bytes,
        value: bytes | None,
        expected: Index | None,
        ttl_ms: int = 0,
        lease: int = 0,
        keep_ttl: bool = False,
    ) -> WriteResult | KvnodeError | Locked:
        transactions = self.transactions
        if transactions.locks and (locked := transactions.blocking(Locks(writes=(key,)))) is not None:
            return locked
        old = self.rows.version(key)
        existed = old is not None and old.value is not None
        actual = old.revision if old is not None and existed else 0
        if expected is not None and actual != expected:
            what = f"has revision {actual}" if actual else "does not exist"
            return CompareFailed(f"key {quote_key(key)} {what}, not the expected {expected}", revision=actual)
        try:
            self.expiry.check_lease(key, lease)
        except LeaseEnded as ended:
            return ended
        lifetime = self.expiry.lifetime(ttl_ms, lease, old if keep_ttl else None)
        order = self.eventual.order_after(index, old, after) if after else None
        self._writer.write_strong(key, value, old, lifetime, revision=index, hlc=hlc, order=order)
        return WriteResult(index, existed)

    def _on_delete_prefix(
        self, index: Index, now: Hlc, after: Vector, command: DeletePrefixCommand
    ) -> TxnResult | Locked:
        """Delete one page of keys.

        The result has the form of a transaction's, so that it is stored for retries: a range for the page,
        and a delete with an unknown result for the writes that it overtakes.
        """
        page = PrefixPage(self.rows, command)
        if self.transactions.locks and (locked := self.transactions.blocking(page.locks)) is not None:
            return locked
        for key, old in page.versions.items():
            self._writer.write_strong(key, None, old, (0, 0), revision=index, hlc=now)
        self.eventual.on_prefix_deleted(index, command.prefix, after)
        deleted = RangeResponse(count=len(page.versions), next_page_token=page.next_start)
        results = [BatchResult(range=deleted)]
        if command.overtakes:
            results.append(BatchResult(delete=DeleteResponse(found_unknown=True)))
        return TxnResult(TxnResponse(results=results).encode())

    def _on_keyspace(
        self, index: Index, now: Hlc, request: KeyspaceRequest, request_id: RequestId | None
    ) -> TxnResult | Unfinished | Locked | KvnodeError:
        """Apply a write to a keyspace. The result holds the serialized `KeyspaceResponse`."""
        locks = self.transactions.locks
        if locks and (locked := self.transactions.blocking(keyspace_commands.locks_of(locks, request))):
            return locked
        try:
            response = self._keyspace_entry(index, now).apply(request).encode()
        except (KeyspaceError, PermissionDenied, Overloaded) as error:
            return error
        deletion = self.keyspaces.by_name[request.keyspace].deletion
        if deletion is None:
            return TxnResult(response)
        # The keyspace was not locked, so this request has begun the deletion.
        deletion.request = request_id
        deletion.response = response
        return Unfinished(request.keyspace)

    def _keyspace_entry(self, index: Index, now: Hlc) -> KeyspaceEntry:
        return KeyspaceEntry(
            self.rows,
            self._writer,
            self.transactions,
            self._leases,
            self._deletions,
            generation=self.generation,
            index=index,
            term=self._term,
            now=now,
        )

    def _on_transact(
        self, index: Index, now: Hlc, command: TransactCommand, request: RequestId | None
    ) -> TxnResult | Locked | KvnodeError:
        """Execute a single-shard transaction."""
        part = command.part or TransactionPart()
        try:
            self.sequences.allocate_all(part, index)
        except InvalidRequest as refusal:
            return refusal
        if self.transactions.locks and (locked := self.transactions.blocking(locks_of(part))) is not None:
            return locked
        reads = ReadSet(self.rows)
        try:
            succeeded = reads.matches(part.compare, part.then)
            branch = part.then if succeeded else part.otherwise
            check_puts(branch, self.rows)
            results = reads.results(branch, index, "then" if succeeded else "otherwise")
        except (InvalidRequest, NotANumber, LeaseEnded) as error:
            return error
        lease = self._grant_new_lease(index, command, branch, results)
        if lease and request is not None:
            self.expiry.grants.add(lease, request)
        writes = effects_of(branch, self.rows, reads.versions)
        self.eventual.replace_seen(index, part, writes)
        self._writer.write_all(writes, revision=index, hlc=now)
        read_at = [SessionPosition(revision=index)]  # The router adds the shard's number.
        response = TxnResponse(succeeded=succeeded, results=results, read_at=read_at)
        return TxnResult(response.encode())

    def _grant_new_lease(
        self, index: Index, command: TransactCommand, branch: Operations, results: list[BatchResult]
    ) -> int:
        """Grant the lease that the branch's puts ask for, and add it to them and to their results.

        Return the lease, or 0 if no put asks for one.
        """
        lease = 0
        for number, operation in enumerate(branch):
            put = operation.put
            if put is None or (wanted := put.new_lease) is None:
                continue
            if not lease:
                grant = GrantCommand(ttl_ms=wanted.ttl_ms, shard=command.shard, owner=wanted.owner)
                lease = self._leases.on_grant(index, self.generation, grant).lease
            put.lease = lease
            written = results[number].put
            assert written is not None
            written.lease = lease
            written.clock_drift_ppm_max = command.clock_drift_ppm_max
        return lease
