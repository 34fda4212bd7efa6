"""The replicated state machine of a shard, which applies committed log entries to the shard's rows.

`StateMachine._execute` selects the handler of each command, and `row_layout` describes the rows. Applying is
deterministic: the same entries produce the same rows, results and `state_hash` on every replica (invariant
13). The state machine reads no clock, because each entry carries its own time.
"""

from __future__ import annotations

import struct
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

import xxhash

from kvapi.v1 import kv_pb2
from kvcommon.key_text import quote_key
from kvcommon.lease_ids import OWNER_MAX
from kvnode import limits, rules
from kvnode.codec.messages import (
    BatchResult,
    CollectCommand,
    Command,
    DecideCommand,
    DeletePrefixCommand,
    ExpireCommand,
    GrantCommand,
    KeyspaceDeletedRange,
    KeyspaceDeletion,
    KeyspaceRequest,
    PrepareCommand,
    PutCommand,
    RangeResponse,
    RequestId,
    ResolveCommand,
    RevokeCommand,
    SessionPosition,
    TransactCommand,
    TransactionId,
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
from kvnode.protocol.eventual.conflict import NOT_A_NUMBER, Stamp, Superseded, resolve_conflict
from kvnode.protocol.eventual.watermarks import Watermarks, decode_watermarks
from kvnode.protocol.eventual.write import Write, decode_write, write_of
from kvnode.protocol.two_phase_commit.locks import WORK_COUNTED_MIN, Interval, Locks
from kvnode.protocol.two_phase_commit.messages import txn_of
from kvnode.shard.apply_result import ApplyResult, Decision, Expired, Granted, Retired, Sequenced, Unfinished
from kvnode.shard.blocked_writes import BlockedWrites
from kvnode.shard.budget import Budget, SpaceAllowance, WorkMeter, copy_cost, read_cost, write_cost
from kvnode.shard.client_sessions import (
    LOST,
    ClientSessions,
    CompareFailure,
    Result,
    TxnResult,
    WriteResult,
    answer_to_retry,
)
from kvnode.shard.counters import changed
from kvnode.shard.evaluate import (
    Operations,
    ReadSet,
    Versions,
    check_lease_keys,
    check_puts,
    effects_of,
    has_sequential_put,
    locks_of,
)
from kvnode.shard.evaluate import Write as StrongWrite
from kvnode.shard.event_buffer import EventBuffer, Source
from kvnode.shard.expiry import REVOKED, Due, Expiry
from kvnode.shard.keyspace import commands as keyspace_commands
from kvnode.shard.keyspace.commands import KeyspaceEntry
from kvnode.shard.keyspace.deletion import final_response, next_step
from kvnode.shard.keyspace.history import ACTIVE, Keyspace, Keyspaces
from kvnode.shard.keyspace.leases import etcd_id_of, split_lease_name
from kvnode.shard.leases import lease_id
from kvnode.shard.placement import PlacementState, Table
from kvnode.shard.prefix_deletion import PrefixPage
from kvnode.shard.row_layout import (
    ALLOWANCE,
    CLIENT,
    DATA,
    ENDED,
    HISTORY,
    HORIZONS,
    META,
    PREPARED,
    SUPERSEDED,
    TOMBSTONE,
    WAITING,
    Position,
)
from kvnode.shard.row_validation import HORIZON_FIELDS, META_FIELDS, readable
from kvnode.shard.sequences import Sequences, sequential_key
from kvnode.shard.superseded import Settled, SupersededRecord, decode_superseded, encode_superseded
from kvnode.shard.transaction_table import (
    AlreadyResolved,
    Locked,
    Prepared,
    TransactionTable,
    TxnOutcome,
    Vote,
)
from kvnode.shard.version import Version, decode_version, encode_version, is_tombstone, row_of
from kvnode.types import Entry, Hlc, Index, Origin, Term, Txn

WRITE: Final[int] = kv_pb2.EVENT_CAUSE_WRITE
TRANSACTION: Final[int] = kv_pb2.EVENT_CAUSE_TRANSACTION
EVENTUAL: Final[int] = kv_pb2.EVENT_CAUSE_EVENTUAL
_ROW_COST: Final = 3
"""Reading a small row takes about as long as counting this many keys. Each KiB of a row adds one."""
_TOMBSTONE_COST: Final = 8
"""Finding a tombstone through its index takes about as long as counting this many keys."""
_KEPT_VALUES_SIZE_BYTES_MAX: Final = 4096
"""A prepared transaction keeps the versions that it has read for its commit, unless they are larger."""
_ENTRY_COST: Final = 10
"""Decoding and dispatching a small entry takes about as long as reading this many rows."""
_U64: Final = struct.Struct(">Q")
_hash: Final[Callable[[bytes, int], int]] = xxhash.xxh3_64_intdigest


class StateMachine:
    """The replicated state of one shard, stored in a `Table`. `apply` advances it by one entry."""

    def __init__(self, table: Table, meter: WorkMeter | None = None) -> None:
        """Load the state. `meter` counts the work on the rows, and several shards may share it."""
        self.table = table
        self.meter = meter or WorkMeter()
        self.transactions = TransactionTable()
        self.events = EventBuffer()
        self._step = 0
        """Numbers the log entries and eventual writes. Each gets at most one revision in a keyspace."""
        self._now: Hlc = 0
        self._term: Term = 0
        """The timestamp and the term of the entry that is being applied."""
        self.reload()

    @readable("the stored state of a shard")
    def reload(self) -> None:
        """Load the in-memory state from the table, as of its last freeze or an installed snapshot."""
        self.applied: Index = 0
        self.applied_term: Term = 0
        self.corruption: CorruptRow | None = None
        """The corrupt row that left an entry half applied.

        While this is set, nothing is read, applied or flushed. Only a snapshot clears it.
        """
        self.state_hash = self.gc_threshold = self.superseded_total = self.keys = self.tombstones = 0
        self.sequenced = Watermarks()
        self.settled: list[Settled] = []
        """The traced or superseded eventual writes that were applied since the last `Replica.ready`."""
        row = self.table.get(META)
        if row is not None:
            (
                self.applied,
                self.applied_term,
                self.state_hash,
                self.gc_threshold,
                self.superseded_total,
                self.keys,
                self.tombstones,
            ) = META_FIELDS.unpack_from(row)
            self.sequenced = decode_watermarks(row[META_FIELDS.size :])
        self.events.reset(self.applied)
        history = self.table.get(HISTORY)
        self.generation: Hlc = _U64.unpack(history)[0] if history else 0
        """Identifies the shard's history. It is equal on all replicas, and differs in a recreated cluster.

        It is 0 until the first entry is applied.
        """
        self.placement = PlacementState(self.table)
        self.expiry = Expiry(self.table)
        allowance = self.table.get(ALLOWANCE)
        self.space = SpaceAllowance(_U64.unpack(allowance)[0] if allowance else 0)
        self.keyspaces = Keyspaces(self.table, self.meter, self.space)
        self.sequences = Sequences(self.table, self.meter)
        self.superseded: OrderedDict[tuple[Origin, int], SupersededRecord] = OrderedDict()
        self.recent_eventual: deque[tuple[Origin, int, Index, bytes]] = deque()
        """The origin, sequence number, revision and key of recently applied eventual writes.

        This serves status queries only and is not replicated state.
        """
        for value in self._rows(SUPERSEDED):
            record = decode_superseded(value)
            self.superseded[record.origin, record.sequence] = record
        horizons = self.table.get(HORIZONS)
        session_horizon, session_time, horizon, ends = (
            HORIZON_FIELDS.unpack(horizons) if horizons else (0, 0, 0, 0)
        )
        self.clients = ClientSessions()
        self.clients.restore(self._rows(CLIENT), session_horizon, session_time)
        # Count the reload as a release, so that lock waiters check again. The new rows may have resolved
        # their transaction.
        self.transactions = TransactionTable(releases=self.transactions.releases + 1)
        self.transactions.restore(self._rows(PREPARED), self._rows(ENDED), horizon, ends)
        for keyspace in self.keyspaces.by_name.values():
            if keyspace.deletion is not None:
                self.transactions.lock_keyspace(keyspace.prefix)
        self.blocked_writes = BlockedWrites()
        for key, row in self.table.scan(WAITING, _after(WAITING)):
            write = decode_write(row)
            self.blocked_writes.restore(_U64.unpack_from(key, 1)[0], write, self.work_of(write))

    def _rows(self, prefix: bytes) -> Iterator[bytes]:
        return (row for _, row in self.table.scan(prefix, _after(prefix)))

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
            self.gc_threshold,
            self.superseded_total,
            self.keys,
            self.tombstones,
        )
        self.table.put(META, meta + self.sequenced.encode())
        self.expiry.before_freeze()
        self.keyspaces.before_freeze()
        if self.space.total:
            self.table.put(ALLOWANCE, _U64.pack(self.space.total))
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

    # ---- reading -------------------------------------------------------------------------------------------

    def find_eventual(self, origin: Origin, sequence: int) -> tuple[Index, bytes]:
        """Return the revision and key of a recently applied eventual write, or (0, b"") if it is not found.

        A linear search suffices, because queries are rare and mostly concern the latest writes.
        """
        for placed in reversed(self.recent_eventual):
            if placed[1] == sequence and placed[0] == origin:
                return placed[2], placed[3]
        return 0, b""

    @property
    def sequence_suffix(self) -> bytes:
        """The digits that a sequential put would probably get if it were proposed now."""
        return sequential_key(b"", self.applied + 1 + self.sequences.offset)

    def locks_for(self, part: TransactionPart | None) -> Locks:
        """Return the locks that the part would probably need if it were proposed now."""
        if part is not None and (has_sequential_put(part.then) or has_sequential_put(part.otherwise)):
            return locks_of(part, self.sequence_suffix)
        return locks_of(part)

    def version(self, key: bytes) -> Version | None:
        """Return the key's version, which may be a tombstone, or None if there is none."""
        self._check_not_corrupt()
        row = self.table.get(DATA + key)
        self.meter.total += read_cost(key, 0 if row is None else len(row))
        return None if row is None else decode_version(row)

    def work_of(self, write: Write) -> int:
        """Return the work of applying an eventual write now."""
        try:
            old = self.version(write.key)
        except CorruptRow:  # Applying the write reports the row.
            old = None
        return write_cost(write.key, len(write.value), old)

    def scan(self, start: bytes, end: bytes | None, reverse: bool = False) -> Iterator[tuple[bytes, Version]]:
        """Yield the versions of the keys in [start, end), including tombstones, in either direction."""
        for key, row in self.scan_rows(start, end, reverse):
            live_key = key[1:]
            self.meter.total += read_cost(live_key, len(row))
            yield live_key, decode_version(row)

    def scan_rows(self, start: bytes, end: bytes | None, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the table's rows behind `scan`. Their keys still start with the byte `DATA`.

        The caller must charge the meter.
        """
        self._check_not_corrupt()
        return self.table.scan(DATA + start, _after(DATA) if end is None else DATA + end, reverse)

    def count(self, start: bytes, end: bytes | None, budget: int) -> tuple[int, bytes | None]:
        """Count the live keys in [start, end). `budget` and the result are those of `Table.count`.

        A key does not show whether its row is a tombstone. If the shard has few tombstones, their index
        identifies them. Otherwise, and during a flush, all rows are read and verified.
        """
        self._check_not_corrupt()
        if self.tombstones * _TOMBSTONE_COST > budget or self.table.is_flushing:
            return self._count_by_rows(start, end, budget)
        count, rest = self.table.count(DATA + start, _after(DATA) if end is None else DATA + end, budget)
        if rest is not None:
            rest = rest[1:]
        return count - self._tombstones_in(start, end if rest is None else rest), rest

    def _tombstones_in(self, start: bytes, end: bytes | None) -> int:
        if not self.tombstones:
            return 0
        count = 0
        # The index also lists keys that have been written or deleted again.
        for key in dict.fromkeys([row_key[9:] for row_key, _ in self._tombstones(self.applied)]):
            if start <= key and (end is None or key < end):
                version = self.version(key)
                if version is not None and version.value is None:
                    count += 1
        return count

    def _count_by_rows(self, start: bytes, end: bytes | None, budget: int) -> tuple[int, bytes | None]:
        """Count like `count`, but in a single scan, so that the store may change meanwhile."""
        count = 0
        for key, row in self.scan_rows(start, end, False):
            if budget <= 0:
                return count, key[1:]
            budget -= _ROW_COST * rules.scan_cost(key) + len(row) // 1024
            if not is_tombstone(row):
                count += 1
        return count, None

    def mark_corrupt(self, by: CorruptRow) -> None:
        """Mark the state as corrupt and drop the buffered events, so that watches resume elsewhere."""
        self.corruption = by
        self.events.reset(self.applied)

    def _check_not_corrupt(self) -> None:
        if self.corruption is not None:
            raise CorruptRow(self.corruption.message, **self.corruption.metadata)

    # ---- writing -------------------------------------------------------------------------------------------

    def _write(
        self,
        index: Index,
        key: bytes,
        value: bytes | None,
        old: Version | None,
        hlc: Hlc,
        strong: Index,
        node: str,
        incarnation: int,
        expires: int = 0,
        lease: int = 0,
    ) -> None:
        existed = old is not None and old.value is not None
        create = old.create_revision if old is not None and existed and value is not None else index
        number = old.version + 1 if old is not None and existed and value is not None else 1
        keyspace = self.keyspaces.of_key(key)
        if keyspace is None or not (existed or value is not None):
            row = encode_version(index, create, number, hlc, strong, node, incarnation, value, expires, lease)
        else:
            new = Version(index, create, number, hlc, strong, node, incarnation, value, expires, lease)
            row = self._record_change(keyspace, key, new, old if existed else None)
        self._store(key, row, old, value is None, max(index, strong), expires, lease)

    def _record_change(self, keyspace: Keyspace, key: bytes, new: Version, old: Version | None) -> bytes:
        """Give a version its revision in the keyspace, add it to the history, and return its row.

        Every kind of write passes here, so none can bypass the history (invariant 32).
        """
        keyspace.count_write(key, new.value, old)
        if keyspace.info.state != ACTIVE:
            return row_of(new)
        new.keyspace_revision = keyspace.revision_for(self._step)
        if new.value is not None:
            new.keyspace_create_revision = old.keyspace_create_revision if old else new.keyspace_revision
            new.keyspace_lease = etcd_id_of(self.expiry, keyspace, new.lease) if new.lease else 0
        row = row_of(new)
        keyspace.append(self._now, key, row, old)
        return row

    def write_version(self, key: bytes, version: Version, old: Version | None) -> None:
        """Store a version whose keyspace fields are already set. Only an entry's handler may call this."""
        is_delete = version.value is None
        self._store(key, row_of(version), old, is_delete, version.revision, version.expires, version.lease)

    def _store(
        self,
        key: bytes,
        row: bytes,
        old: Version | None,
        is_delete: bool,
        place: Index,
        expires: int,
        lease: int,
    ) -> None:
        existed = old is not None and old.value is not None
        self.meter.total += write_cost(key, len(row), old)
        self.expiry.on_write(key, old, expires, lease)
        self.table.put(DATA + key, row)
        self.events.add(self.applied + 1, key, row, old if existed else None)
        self.keys += (not is_delete) - existed
        if is_delete:
            tombstone = TOMBSTONE + place.to_bytes(8, "big") + key
            # One entry can write a key twice when it releases writes that a transaction had blocked.
            if old is None or old.effective_index < place or self.table.get(tombstone) is None:
                self.tombstones += 1
            self.table.put(tombstone, b"")
        self._mix(key + row)

    def _tombstones(self, up_to: Index) -> Iterator[tuple[bytes, bytes]]:
        # Start at the GC threshold. Until the next flush, a scan from the beginning would step over every
        # collected tombstone.
        return self.table.scan(
            TOMBSTONE + _U64.pack(min(self.gc_threshold, up_to)), TOMBSTONE + _U64.pack(up_to + 1)
        )

    def _on_collect(self, command: CollectCommand) -> None:
        if command.responses:
            self.clients.discard_responses()
        self._collect(command.horizon)

    def _collect(self, horizon: Index) -> None:
        budget = Budget(self.meter, rules.STEP_WORK_MAX)
        place: Index = 0
        for row_key, _ in list(islice(self._tombstones(horizon), rules.STEP_WORK_MAX + 1)):
            if budget.left < 0:  # The next entry continues at this threshold.
                horizon = place
                break
            place = _U64.unpack_from(row_key, 1)[0]
            key = row_key[9:]
            self.meter.total += write_cost(key, 0, None)
            self.table.delete(row_key)
            self.tombstones -= 1
            version = self.version(key)
            if version is not None and version.value is None and version.effective_index == place:
                self.table.delete(DATA + key)
                self._mix(key)
        self.gc_threshold = max(self.gc_threshold, horizon)

    def oldest_tombstones(self, count: int, up_to: Index) -> Index:
        """Return the GC threshold that collects the oldest `count` tombstones up to index `up_to`, or 0 if
        none.
        """
        horizon = 0
        for row_key, _ in self._tombstones(up_to):
            horizon = _U64.unpack_from(row_key, 1)[0]
            count -= rules.scan_cost(row_key)
            if count <= 0:
                break
        return horizon

    def tombstone_bytes(self) -> int:
        """Estimate the size of all tombstones from the oldest ones. Each has two rows with its key."""
        if not self.tombstones:
            return 0
        sizes = [len(row_key) for row_key, _ in islice(self._tombstones(self.applied), 64)]
        return self.tombstones * 2 * (sum(sizes) // max(1, len(sizes)) + 32)

    def _remember_superseded(self, record: SupersededRecord) -> None:
        self.superseded_total += 1
        self.table.put(SUPERSEDED + _U64.pack(self.superseded_total), encode_superseded(record))
        self.superseded[record.origin, record.sequence] = record
        if len(self.superseded) > rules.SUPERSEDED_WRITES_PER_SHARD_MAX:
            self.superseded.popitem(last=False)
            self.table.delete(
                SUPERSEDED + _U64.pack(self.superseded_total - rules.SUPERSEDED_WRITES_PER_SHARD_MAX)
            )
        self._mix(record.key)

    def _mix(self, data: bytes) -> None:
        self.state_hash = _hash(data, self.state_hash)

    # ---- applying ------------------------------------------------------------------------------------------

    def apply(self, entry: Entry) -> ApplyResult:
        """Apply the next entry and return its result."""
        invariant(entry.index == self.applied + 1, "entry %s applied after %s", entry.index, self.applied)
        command = Command.decode(entry.data)
        if entry.index == 1 or command.begins_history:
            self.generation = command.hlc
            self.table.put(HISTORY, _U64.pack(self.generation))
        self._step += 1
        self._now = command.hlc
        self._term = entry.term
        self.space.limit = command.space_allowance
        self.meter.total += _ENTRY_COST + copy_cost(len(entry.data))
        result = self._execute_once(entry.index, command, command.request)
        # This work differs between replicas, so it is charged only after the entry's budgets have ended.
        self.meter.total += self.transactions.locks.take_work()
        self.applied = entry.index
        self.applied_term = entry.term
        self._mix(entry.index.to_bytes(8, "big"))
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
            self._record(index, request, CompareFailure(int(result.metadata["revision"]), result.message))
        elif isinstance(result, (WriteResult, TxnResult)):
            self._record(index, request, result)
        return result

    def _record(self, index: Index, request: RequestId, result: Result) -> None:
        result = _storable(result)
        if isinstance(result, TxnResult) and len(result.response) > rules.SMALL_RESPONSE_SIZE_BYTES:
            if not self.space.take(len(result.response)):
                result = LOST
        self._remember(index, request, result)

    def _remember(self, index: Index, request: RequestId, result: Result) -> None:
        self.clients.record(request, result, index)
        self._mix(request.session + request.sequence.to_bytes(8, "big"))

    def _execute(self, index: Index, command: Command) -> ApplyResult:
        writer = b"" if command.request is None else command.request.session
        cause = WRITE if command.transact is None else TRANSACTION
        self.events.source = Source(cause, "", command.traceparent, writer)
        now = command.hlc
        if command.put is not None:
            return self._on_put(index, now, command.put)
        if command.delete is not None:
            return self._put_or_delete_key(index, now, command.delete.key, None, command.delete.if_revision)
        if command.sequence is not None:
            return self._sequence_all(index, now, [write_of(write) for write in command.sequence.writes])
        if command.transact is not None:
            return self._on_transact(index, now, command.transact, command.request)
        if command.prepare is not None:
            return self._on_prepare(index, now, command.prepare)
        if command.decide is not None:
            return self._on_decide(index, now, command.decide)
        if command.resolve is not None:
            return self._on_resolve(index, now, command.resolve)
        if command.grant is not None:
            return self._on_grant(index, command.grant)
        if command.revoke is not None:
            return self._on_revoke(index, command.revoke)
        if command.expire is not None:
            return self._on_expire(index, command.expire)
        if command.delete_prefix is not None:
            return self._on_delete_prefix(index, now, command.delete_prefix)
        if command.keyspace is not None:
            return self._on_keyspace(index, now, command.keyspace, command.request)
        return self._execute_maintenance(index, command)

    def _execute_maintenance(self, index: Index, command: Command) -> ApplyResult:
        if command.cluster is not None:
            changed_map = self.placement.change_map(command.cluster)
            self._mix(_U64.pack(changed_map.epoch))
            return changed_map
        if command.retire is not None:
            last = Origin(command.retire.node, command.retire.incarnation)
            self.sequenced.retire(last)
            return Retired(last)
        if command.forget is not None:
            self._forget(command.forget.transactions)
        elif command.collect is not None:
            self._on_collect(command.collect)
        elif command.keyspace_collect is not None:
            KeyspaceEntry(self, index, self._term, command.hlc).collect(command.keyspace_collect)
        elif command.keyspace_step is not None:
            self._on_step(index, command.hlc, command.keyspace_step.keyspace)
        elif command.configure is not None:
            self._mix(self.placement.configure(command.configure))
        elif (
            command.term_start is None
        ):  # That entry exists so that a new leader commits one of its own term.
            raise InvariantViolated(f"entry {index} has an unknown operation")
        return None

    # ---- strong writes -------------------------------------------------------------------------------------

    def _on_put(self, index: Index, now: Hlc, put: PutCommand) -> WriteResult | KvnodeError | Locked:
        key = put.key
        if put.sequential:
            try:
                key = self.sequences.allocate(key, index, self.sequences.budget())
            except InvalidRequest as error:
                return error
        result = self._put_or_delete_key(
            index, now, key, put.value, put.if_revision, put.ttl_ms, put.lease, put.keep_ttl
        )
        if put.sequential and isinstance(result, WriteResult):
            result.sequence_offset = self.sequences.offset
        return result

    def _put_or_delete_key(
        self,
        index: Index,
        hlc: Hlc,
        key: bytes,
        value: bytes | None,
        expected: Index | None,
        ttl_ms: int = 0,
        lease: int = 0,
        keep_ttl: bool = False,
    ) -> WriteResult | KvnodeError | Locked:
        if self.transactions.locks and (locked := self._locked(Locks(writes=(key,)))) is not None:
            return locked
        old = self.version(key)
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
        self._strong_write(index, index, hlc, key, value, old, lifetime)
        return WriteResult(index, existed)

    def _on_delete_prefix(self, index: Index, now: Hlc, command: DeletePrefixCommand) -> TxnResult | Locked:
        """Delete one page of keys. The result has the form of a range, so that it is stored for retries."""
        page = PrefixPage(self, command)
        if self.transactions.locks and (locked := self._locked(page.locks)) is not None:
            return locked
        for key, old in page.versions.items():
            self._strong_write(index, index, now, key, None, old, (0, 0))
        deleted = RangeResponse(count=len(page.versions), next_page_token=page.next_start)
        return TxnResult(TxnResponse(results=[BatchResult(range=deleted)]).encode())

    def _on_keyspace(
        self, index: Index, now: Hlc, request: KeyspaceRequest, request_id: RequestId | None
    ) -> TxnResult | Unfinished | Locked | KvnodeError:
        """Apply a write to a keyspace. The result holds the serialized `KeyspaceResponse`."""
        if self.transactions.locks and (locked := self._locked(keyspace_commands.locks_of(self, request))):
            return locked
        try:
            response = KeyspaceEntry(self, index, self._term, now).apply(request).encode()
        except (KeyspaceError, PermissionDenied, Overloaded) as error:
            return error
        deletion = self.keyspaces.by_name[request.keyspace].deletion
        if deletion is None:
            return TxnResult(response)
        # The keyspace was not locked, so this request has begun the deletion.
        deletion.request = request_id
        deletion.response = response
        return Unfinished(request.keyspace)

    def write(self, index: Index, now: Hlc, write: StrongWrite) -> None:
        """Apply a strong write. Only an entry's handler may call this."""
        self._strong_write(index, index, now, write.key, write.value, write.old, write.lifetime)

    def _locked(self, wanted: Locks) -> Locked | None:
        holders = self.transactions.locks.conflicts(wanted)
        return Locked(holders) if holders else None

    def _strong_write(
        self,
        revision: Index,
        place: Index,
        hlc: Hlc,
        key: bytes,
        value: bytes | None,
        old: Version | None,
        lifetime: tuple[int, int],
    ) -> None:
        # Deleting a missing key also leaves a tombstone, so that an eventual write that has not seen the
        # delete cannot undo it. The new timestamp exceeds that of the replaced version regardless of clock
        # skew (docs/protocols/eventual.md).
        hlc = max(hlc, old.hlc + 1 if old else 0)
        expires, lease = lifetime
        self._write(revision, key, value, old, hlc, place, "", 0, expires, lease)

    # ---- deletions in steps (invariant 36) -----------------------------------------------------------------

    def begin_deletion(self, keyspace: Keyspace, deletion: KeyspaceDeletion) -> None:
        """Lock the keyspace until the deletion has finished. Only an entry's handler may call this."""
        self.transactions.lock_keyspace(keyspace.prefix)
        keyspace.deletion = deletion

    def _maybe_begin_lease_deletion(self, index: Index, lease: int) -> None:
        """Delete a lease's keys in steps. If one of them may be locked, a later expiry tries again."""
        prefix, _ = split_lease_name(self.expiry.names.by_lease[lease])
        start = prefix + b"\0"
        keyspace = self.keyspaces.of_key(start)
        locks = self.transactions.locks
        if keyspace is None or keyspace.info.state != ACTIVE:
            self.expiry.names.remove(lease)  # There are no revisions, so it ends in batches like any lease.
            return
        end = keyspace.end
        if not locks.is_locked(prefix) and not self._may_have_readers(lease, start, end):
            ranges = [KeyspaceDeletedRange(start=start, end=end)]
            cause = self.expiry.leases.ending.get(lease, REVOKED)
            self.begin_deletion(
                keyspace,
                KeyspaceDeletion(index=index, ranges=ranges, lease=lease, cause=cause, start=start, end=end),
            )

    def _may_have_readers(self, lease: int, start: bytes, end: bytes) -> bool:
        """Return True if a transaction may have read one of the lease's keys in [start, end)."""
        locks = self.transactions.locks
        if not locks.read_keys_within(Interval(start, end)):
            return False
        if locks.count > rules.LEASE_LOCKS_SEARCHED_MAX:
            return True
        self.meter.total += rules.KEYSPACE_RANGE_COST * locks.count
        for txn in self.transactions.prepared:
            held = locks.held(txn)
            for locked in [*held.ranges, *[Interval(key, key + b"\0") for key in held.reads]]:
                first = next(self.expiry.keys_of(lease, max(locked.start, start)), end)
                if first < end and locked.holds(first):
                    return True
        return False

    def _on_step(self, index: Index, now: Hlc, name: str) -> None:
        keyspace = self.keyspaces.by_name.get(name)
        deletion = None if keyspace is None else keyspace.deletion
        if keyspace is None or deletion is None:
            return
        request = deletion.request
        writer = b"" if request is None or deletion.lease else request.session
        self.events.source = Source(deletion.cause, "", "", writer)
        items = next_step(self, self.expiry, self.space, deletion)
        for key, old in items:
            if deletion.lease and not self.blocked_writes.at_key(key):
                self._expire_key(index, key, old)
            else:
                # As after a vote, the indexes since the first entry are left for the key's blocked writes
                # (invariant 30).
                self._strong_write(deletion.index, index, now, key, None, old, (0, 0))
        if deletion.lease:
            self.expiry.expired_total += len(items)
        if deletion.finished_ranges < len(deletion.ranges):
            return
        keyspace.finish_deletion(index)
        self.expiry.maybe_forget(deletion.lease)
        if request is not None:  # The response has had its space since the first entry.
            response = final_response(deletion, keyspace.info.revision)
            self._remember(index, request, _storable(TxnResult(response)))
        self.transactions.unlock_keyspace(keyspace.prefix)
        self._apply_blocked(index, now, Locks((keyspace.prefix,)))

    # ---- leases and expiry ---------------------------------------------------------------------------------

    def _on_grant(self, index: Index, grant: GrantCommand) -> Granted:
        lease = lease_id(self.generation, index, grant.shard, grant.owner & OWNER_MAX)
        self.expiry.leases.grant(lease, grant.ttl_ms, self.expiry.lease_time_ms)
        return Granted(lease)

    def _on_revoke(self, index: Index, command: RevokeCommand) -> Expired | PermissionDenied:
        try:
            check_lease_keys(self.expiry, command.lease, command.allowed_prefixes)
        except PermissionDenied as error:
            return error
        return self.revoke(index, command.lease)

    def revoke(self, index: Index, lease: int) -> Expired:
        """End a lease and delete the first batch of its keys. Only an entry's handler may call this."""
        unknown = self._unknown_of([lease])
        due = self._new_due()
        self.expiry.revoke(lease, due)
        return Expired(unknown, self._delete_due(index, due))

    def _on_expire(self, index: Index, command: ExpireCommand) -> Expired:
        """Renew leases before expiring any, so that a renewal that reached the leader in time counts."""
        renewed = command.renew
        for lease in renewed:
            self.expiry.leases.renew(lease, self.expiry.lease_time_ms)
        due = self._new_due()
        resume_at = self.expiry.expire(due, command.resume_at)
        is_full = self._delete_due(index, due)
        return Expired(self._unknown_of(renewed), is_full, resume_at)

    def _unknown_of(self, leases: list[int]) -> frozenset[int]:
        return frozenset([lease for lease in leases if lease not in self.expiry.leases.active])

    def _new_due(self) -> Due:
        return Due(self.version, self.transactions.locks.is_locked, self.meter, self.space)

    def _delete_due(self, index: Index, due: Due) -> bool:
        is_full = due.is_full and len(due.keys) > 0
        self.space.total += due.space_bytes
        for key, old, cause in due.keys:
            self.events.source = Source(cause)
            self._expire_key(index, key, old)
        for lease in due.large_leases:
            self._maybe_begin_lease_deletion(index, lease)
        self.expiry.expired_total += len(due.keys)
        self._mix(_U64.pack(self.expiry.lease_time_ms) + _U64.pack(len(self.expiry.leases.active)))
        return is_full

    def _expire_key(self, index: Index, key: bytes, old: Version) -> None:
        # Order the delete directly after the expiring version. An eventual write that would have replaced
        # that version is then not superseded by the expiry.
        self._write(index, key, None, old, old.hlc + 1, old.strong_index, old.node, old.incarnation)

    # ---- transactions --------------------------------------------------------------------------------------

    def _on_transact(
        self, index: Index, now: Hlc, command: TransactCommand, request: RequestId | None
    ) -> TxnResult | Locked | KvnodeError:
        """Execute a single-shard transaction."""
        part = command.part or TransactionPart()
        try:
            self.sequences.allocate_all(part, index)
        except InvalidRequest as refusal:
            return refusal
        if self.transactions.locks and (locked := self._locked(locks_of(part))) is not None:
            return locked
        reads = ReadSet(self)
        try:
            succeeded = reads.matches(part.compare, part.then)
            branch = part.then if succeeded else part.otherwise
            check_puts(branch, self)
            results = reads.results(branch, index, "then" if succeeded else "otherwise")
        except (InvalidRequest, NotANumber, LeaseEnded) as error:
            return error
        lease = self._grant_new_lease(index, command, branch, results)
        if lease and request is not None:
            self.expiry.grants.add(lease, request)
        self._apply_branch(branch, reads.versions, index, index, now)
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
                lease = self._on_grant(index, grant).lease
            put.lease = lease
            written = results[number].put
            assert written is not None
            written.lease = lease
            written.clock_drift_ppm_max = command.clock_drift_ppm_max
        return lease

    def _apply_branch(
        self, branch: Operations, known: Versions, revision: Index, place: Index, hlc: Hlc
    ) -> None:
        for write in effects_of(branch, self, known):
            self._strong_write(revision, place, hlc, write.key, write.value, write.old, write.lifetime)

    def _on_prepare(
        self, index: Index, now: Hlc, prepare: PrepareCommand
    ) -> Vote | AlreadyResolved | Locked | TxnResult | KvnodeError:
        """Run phase one of two-phase commit: take the locks and vote yes, or reject the transaction.

        While the locks are held, a repeated prepare returns the same vote. A `TxnResult` is the result of an
        earlier transaction that has executed the client's request.
        """
        transactions = self.transactions
        txn = txn_of(prepare.transaction)
        end = transactions.outcome_of(txn)
        if end is not None:
            return AlreadyResolved(end, transactions.horizon)
        known = transactions.prepared.get(txn)
        try:
            if known is not None:
                return self.vote_of(known)
            executed = None if prepare.request is None else self._check_request(prepare.request, now)
            return self._vote(index, txn, prepare) if executed is None else executed
        except (InvalidRequest, NotANumber, LeaseEnded) as error:
            return error

    def _check_request(self, request: RequestId, now: Hlc) -> TxnResult | KvnodeError | None:
        """Return None if the client's request is new. After the vote, it is too late to check this."""
        known = self.clients.find(request, now)
        if known is None or isinstance(known, (TxnResult, KvnodeError)):
            return known
        return InvalidRequest("request", "this id belongs to a request that was not a transaction")

    def _vote(self, index: Index, txn: Txn, prepare: PrepareCommand) -> Vote | Locked | Overloaded:
        transactions = self.transactions
        part = prepare.part or TransactionPart()
        self.sequences.allocate_all(part, index)
        wanted = locks_of(part)
        locked = self._locked(wanted)
        if locked is not None:
            return locked
        # Two attempts of a request need not conflict on a lock, for example if they put sequential keys.
        earlier = None if prepare.request is None else transactions.prepared_for(prepare.request)
        if earlier is not None:
            return Overloaded(f"transaction {earlier} is still executing the same request; try again")
        if transactions.is_full:
            return Overloaded(
                f"the shard already has {len(transactions.prepared)} prepared transactions; try again"
            )
        if self.expiry.has_candidates and wanted.cover_any(self.expiry.overdue()):
            # Otherwise back-to-back transactions could keep an expired key locked, and so alive,
            # indefinitely.
            return Overloaded("a key of the transaction has expired and is about to be deleted; try again")
        reads = ReadSet(self)
        prepared = Prepared(prepare, index, reads.matches(part.compare, part.then))
        vote = _evaluate(prepared, reads)
        check_puts(part.then if prepared.matched else [], self)
        check_puts(part.otherwise, self)
        if reads.versions_size_bytes <= _KEPT_VALUES_SIZE_BYTES_MAX:
            prepared.versions = reads.versions
        transactions.on_prepare(txn, prepared, wanted)
        self._mix(txn.id)
        return vote

    def vote_of(self, prepared: Prepared) -> Vote:
        """Repeat the vote of a prepared transaction. Raise `InvalidRequest` if its results are too large."""
        return _evaluate(prepared, ReadSet(self))

    def _on_decide(self, index: Index, now: Hlc, decide: DecideCommand) -> Decision:
        """Record the anchor's decision unless there already is one. A commit records the client's request."""
        self._forget(decide.forget)
        txn = txn_of(decide.transaction)
        if self.transactions.is_forgotten(txn):
            return Decision(TxnOutcome(committed=False), forgotten=True)
        end, prepared = self.transactions.on_decide(txn, decide, now)
        if end.committed and prepared is not None and prepared.command.request is not None:
            self._record(index, prepared.command.request, TxnResult(decide.response))
        self._end(index, now, txn, end, prepared)
        return Decision(end)

    def _on_resolve(self, index: Index, now: Hlc, resolve: ResolveCommand) -> Decision | None:
        txn = txn_of(resolve.transaction)
        if resolve.unless_voted and txn in self.transactions.prepared:
            return None
        end, prepared = self.transactions.on_resolve(txn, resolve)
        self._end(index, now, txn, end, prepared)
        return Decision(end)

    def _forget(self, transactions: list[TransactionId]) -> None:
        self.transactions.on_forget([txn_of(transaction) for transaction in transactions])

    def _end(self, index: Index, now: Hlc, txn: Txn, end: TxnOutcome, prepared: Prepared | None) -> None:
        """Run phase two: apply the writes if the transaction committed, then apply the writes that it
        blocked.
        """
        self._mix(txn.id + (b"\1" if end.committed else b"\0"))
        if prepared is None:
            return
        if end.committed:
            part = prepared.part
            self.events.source = Source(TRANSACTION, str(txn), part.traceparent, part.writer)
            branch = part.then if end.succeeded else part.otherwise
            first_event = len(self.events.keys)
            self._apply_branch(branch, prepared.versions, prepared.index, index, end.committed_at)
            self.events.on_committed(prepared.index, first_event)
        if self.blocked_writes:
            self._apply_blocked(index, now, locks_of(prepared.part))

    def _apply_blocked(self, index: Index, now: Hlc, released: Locks) -> None:
        """Apply the eventual writes that only the released locks have blocked."""
        covered = self.blocked_writes.covered_by(released)
        first_event = len(self.events.keys)
        unlocked = self.blocked_writes.take(
            [key for key in covered if not self.transactions.locks.is_locked(key)]
        )
        if len(covered) >= WORK_COUNTED_MIN:
            self.meter.total += len(covered)
        for number, write in unlocked:
            self.table.delete(WAITING + _U64.pack(number))
            self._eventual(index, now, write)
        if len(unlocked) > 1:
            self._separate_revisions(first_event)

    def _separate_revisions(self, first_event: int) -> None:
        """Give each value its own revision if this entry applied several eventual writes to one key
        (invariant 30).

        The last value keeps the entry's index, which is the stored revision. The earlier values exist only in
        events and in responses of `KV.Operation`, and get the indexes just below. The key has not used those
        indexes, because each of the writes was sequenced by a separate entry while the key was locked.
        """
        revisions = self.events.separate_revisions(first_event)
        for back in range(1, min(len(revisions), len(self.recent_eventual)) + 1):
            origin, sequence, _, key = self.recent_eventual[-back]
            self.recent_eventual[-back] = (origin, sequence, revisions[-back], key)

    # ---- eventual writes -----------------------------------------------------------------------------------

    def _sequence_all(self, index: Index, now: Hlc, writes: list[Write]) -> Sequenced:
        """Sequence the writes of one entry."""
        reached: dict[Origin, int] = {}
        for write in writes:
            reached[write.origin] = max(reached.get(write.origin, 0), self._sequence(index, now, write))
        return Sequenced(reached)

    def _sequence(self, index: Index, now: Hlc, write: Write) -> int:
        """Apply an eventual write, or block it if its key is locked.

        Skip duplicates. Return its sequence number.
        """
        origin = write.origin
        sequence = write.sequence
        expected = self.sequenced[origin] + 1
        if sequence < expected:
            return sequence
        invariant(
            sequence == expected,
            "eventual write %s %s is out of order, expected %s",
            origin,
            sequence,
            expected,
        )
        self.sequenced[origin] = sequence
        if self.transactions.locks and self.transactions.locks.is_locked(write.key):
            number = self.blocked_writes.add(write, self.work_of(write))
            self.table.put(WAITING + _U64.pack(number), write.encode())
        else:
            self._eventual(index, now, write)
        return sequence

    def _eventual(self, index: Index, now: Hlc, write: Write) -> None:
        origin = write.origin
        key = write.key
        base = write.base
        sequence = write.sequence
        old = self.version(key)
        self._step += 1
        self.events.source = source_of(write)
        # Clamp a timestamp from a fast clock to the leader's time plus the maximum clock skew.
        hlc = min(write.hlc, now + (rules.CLOCK_SKEW_MS_MAX << 16))
        adds = write.adds
        if old is not None and (adds or base >= old.effective_index or origin == (old.node, old.incarnation)):
            # The write is an increment, or its origin had seen or written the old version. It is therefore
            # ordered after that version regardless of clock skew.
            hlc = max(hlc, old.hlc + 1)
        value = changed(old, write.change)
        lost: Superseded | None
        if adds:
            lost = None if value is not None else Superseded(NOT_A_NUMBER, old.revision if old else 0)
        else:
            stamp = Stamp(hlc, origin.node, origin.incarnation)
            lost = resolve_conflict(stamp, base, old.current if old else None, self.gc_threshold)
        if lost is not None or self.events.source.traceparent:
            self.settled.append(Settled(write, index, lost))
        if lost is not None:
            self.events.add(index, key, encode_version(0, 0, 0, hlc, 0, "", 0, value), None, lost)
            self._remember_superseded(SupersededRecord(origin, sequence, key, index, lost, hlc))
        else:
            strong_index = old.strong_index if old else self.gc_threshold
            ttl_ms = 0 if value is None else write.ttl_ms
            expires, lease = self.expiry.lifetime(ttl_ms, 0, old if write.keep_ttl else None)
            self._write(
                index, key, value, old, hlc, strong_index, origin.node, origin.incarnation, expires, lease
            )
            self.recent_eventual.append((origin, sequence, index, key))
            if len(self.recent_eventual) > limits.SEQUENCED_WRITES_PER_SHARD_MAX:
                self.recent_eventual.popleft()


def _storable(result: Result) -> Result:
    size_bytes_max = rules.CLIENT_RESULTS_PER_SESSION_SIZE_BYTES_MAX - rules.RESULT_OVERHEAD_BYTES
    if isinstance(result, TxnResult) and len(result.response) > size_bytes_max:
        return LOST  # It would evict itself and all other results of its session.
    return result


def _evaluate(prepared: Prepared, reads: ReadSet) -> Vote:
    part = prepared.part
    then = reads.results(part.then, prepared.index) if prepared.matched else []
    return Vote(
        prepared.index, prepared.matched, then, reads.results(part.otherwise, prepared.index, "otherwise")
    )


def _after(prefix: bytes) -> bytes:
    return bytes([prefix[0] + 1])


def source_of(write: Write) -> Source:
    """Return the event source for an eventual write."""
    return Source(
        EVENTUAL, f"{write.origin.node}.{write.origin.incarnation}.{write.sequence}", write.traceparent
    )
