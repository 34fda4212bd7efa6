"""Predicts which stored rows a read or a log entry needs, so that they can be loaded first (ADR 33).

A prediction is only a hint. A row that it misses is read on the event loop, and an extra row costs one disk
read.
"""

from __future__ import annotations

from kvcommon.keyspaces import prefix_of
from kvnode import rules
from kvnode.codec.messages import CollectCommand, Command, KeyspaceRequest, TransactionId, TransactionPart
from kvnode.protocol.two_phase_commit.messages import txn_of
from kvnode.shard.evaluate import prefix_interval, written_keys
from kvnode.shard.expiry import EXPIRING, LEASED
from kvnode.shard.growth import part_of
from kvnode.shard.keyspace.deletion import ranges_of_next_step
from kvnode.shard.keyspace.history import DROPPING
from kvnode.shard.keyspace.leases import lease_name
from kvnode.shard.keyspace.requests import Footprint, operations_of
from kvnode.shard.row_layout import DATA, TOMBSTONE, RowSet, data_span
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.tombstone_archive import archived_key, row_of_index
from kvnode.types import Span


def depends_on_state(command: Command) -> bool:
    """Return True if the command's rows can be predicted only when all earlier entries are applied."""
    return (
        command.expire is not None
        or command.revoke is not None
        or command.collect is not None
        or command.keyspace_collect is not None
        or command.keyspace_step is not None
        or (command.keyspace is not None and command.keyspace.lease_revoke is not None)
    )


def rows_of(machine: StateMachine, command: Command) -> RowSet:
    """Return the rows that applying the command may read."""
    if command.put is not None:
        return [DATA + command.put.key]
    if command.delete is not None:
        return [DATA + command.delete.key]
    if command.batch is not None:
        return [DATA + write.key for write in command.batch.writes]
    if command.sequence is not None:
        return [row for write in command.sequence.writes for row in rows_of_eventual(machine, write.key)]
    if (part := part_of(command)) is not None:
        return rows_of_part(part)
    if command.keyspace is not None:
        return _rows_of_keyspace_write(machine, command.keyspace)
    if (deletion := command.delete_prefix) is not None:
        start = max(deletion.prefix, deletion.start)
        return [data_span(start, prefix_interval(deletion.prefix).end, deletion.limit, rules.STEP_WORK_MAX)]
    if command.keyspace_step is not None:
        return rows_of_step(machine, command.keyspace_step.keyspace)
    if command.decide is not None:
        return _rows_of_commit(machine, command.decide.transaction)
    if command.resolve is not None:
        return _rows_of_commit(machine, command.resolve.transaction)
    return _rows_of_maintenance(machine, command)


def rows_of_eventual(machine: StateMachine, key: bytes) -> RowSet:
    """Return the rows that decide the effect of an eventual write of the key."""
    return [DATA + key, archived_key(key)] if machine.rows.archive.count else [DATA + key]


def rows_of_part(part: TransactionPart) -> RowSet:
    """Return the rows that a shard's part of a transaction may read, whichever branch it takes."""
    operations = part.then + part.otherwise
    rows: RowSet = [DATA + compare.key for compare in part.compare]
    rows.extend([DATA + key for key in written_keys(operations)])
    for operation in operations:
        if operation.get is not None:
            rows.append(DATA + operation.get.key)
        elif (read := operation.range) is not None:
            limit = read.limit or rules.RANGE_LIMIT_DEFAULT
            rows.append(data_span(read.prefix, prefix_interval(read.prefix).end, limit, rules.STEP_WORK_MAX))
    return rows


def _rows_of_commit(machine: StateMachine, transaction: TransactionId | None) -> RowSet:
    prepared = machine.transactions.prepared.get(txn_of(transaction))
    if prepared is None:
        return []
    return [DATA + key for key in written_keys(prepared.part.then + prepared.part.otherwise)]


def rows_of_keys(request: KeyspaceRequest, work_max: int) -> RowSet:
    """Return the rows of a keyspace request's single keys, and those of its ranges up to `work_max` each."""
    footprint = Footprint(request)
    rows: RowSet = [DATA + key for key in footprint.puts]
    for interval in footprint.reads + footprint.deletes:
        if interval.end == interval.start + b"\0":
            rows.append(DATA + interval.start)
        elif work_max:
            rows.append(data_span(interval.start, interval.end, work_max, work_max))
    return rows


def _rows_of_keyspace_write(machine: StateMachine, request: KeyspaceRequest) -> RowSet:
    keyspace = machine.keyspaces.by_name.get(request.keyspace)
    if keyspace is None:
        prefix = prefix_of(request.keyspace)
        return [data_span(prefix, prefix_interval(prefix).end, rules.STEP_WORK_MAX, rules.STEP_WORK_MAX)]
    if request.lease_revoke is not None:
        name = lease_name(keyspace, request.lease_revoke.ID)
        return [_keys_of_lease(machine, machine.expiry.names.by_name.get(name, 0))]
    if request.copy is not None:
        copied = request.copy.keys + [event.kv for event in request.copy.events if event.kv is not None]
        return [DATA + keyspace.prefix + kv.key for kv in copied]
    rows = rows_of_keys(request, rules.ENTRY_WORK_MAX)
    for operation in operations_of(request):
        if operation.request_range is not None and operation.request_range.revision > 0:
            rows.append(keyspace.history_span(operation.request_range.revision + 1, rules.ENTRY_WORK_MAX))
    return rows


def rows_of_step(machine: StateMachine, name: str) -> RowSet:
    """Return the rows of the next step of a keyspace's deletion."""
    keyspace = machine.keyspaces.by_name.get(name)
    deletion = None if keyspace is None else keyspace.deletion
    if deletion is None:
        return []
    ranges = ranges_of_next_step(deletion)
    work_max = rules.KEYSPACE_DELETE_WORK_MAX
    if not deletion.lease:
        return [data_span(each.start, each.end, work_max, work_max) for each in ranges]
    left = ranges[0]
    lease = _numbered(LEASED, deletion.lease)
    return [_index(lease + left.start, lease + left.end, 1 + work_max // 5)]


def _rows_of_maintenance(machine: StateMachine, command: Command) -> RowSet:
    expiry = machine.expiry
    if command.revoke is not None:
        return [_keys_of_lease(machine, command.revoke.lease)]
    if command.expire is not None:
        now_ms = max(expiry.lease_time_ms, command.age_ms)
        leases = sorted(expiry.leases.ending) + expiry.leases.some_due(now_ms, rules.EXPIRE_MAX)
        rows: RowSet = [_keys_of_lease(machine, lease) for lease in leases[: rules.EXPIRE_MAX]]
        if expiry.keys:
            start = max(command.expire.resume_at, expiry.first_due_row)
            rows.append(_index(start, _numbered(EXPIRING, now_ms + 1), rules.EXPIRE_MAX))
        return rows
    if command.collect is not None:
        return _rows_of_collect(machine, command.collect)
    collect = command.keyspace_collect
    keyspace = None if collect is None else machine.keyspaces.by_name.get(collect.keyspace)
    if collect is None or keyspace is None:
        return []
    history = keyspace.history_span(keyspace.info.oldest_revision, rules.STEP_WORK_MAX)
    history.rows_max = keyspace.info.oldest_ordinal + collect.limit
    if keyspace.info.state != DROPPING:
        return [history]
    start = max(keyspace.info.dropped_up_to, keyspace.prefix)
    return [history, data_span(start, keyspace.end, collect.limit, rules.STEP_WORK_MAX)]


def _rows_of_collect(machine: StateMachine, collect: CollectCommand) -> RowSet:
    start = _numbered(TOMBSTONE, machine.rows.gc_threshold)
    end = _numbered(TOMBSTONE, collect.horizon + 1)
    rows: RowSet = [_index(start, end, rules.STEP_WORK_MAX)]
    if machine.rows.archive.count:
        rows.append(Span(start, end, rules.STEP_WORK_MAX, rules.ENTRY_WORK_MAX, refers_to=_archived_row))
        start, end = machine.rows.archive.index_bounds(collect.forget)
        rows.append(Span(start, end, collect.limit, rules.ENTRY_WORK_MAX, refers_to=row_of_index))
    return rows


def _archived_row(index_key: bytes) -> bytes:
    return archived_key(index_key[9:])


def _keys_of_lease(machine: StateMachine, lease: int) -> Span:
    """Return the keys that one entry deletes with a lease. A keyspace's lease loses many at once."""
    is_named = lease in machine.expiry.names.by_lease
    rows_max = 1 + rules.KEYSPACE_DELETE_WORK_MAX // 5 if is_named else rules.EXPIRE_MAX
    start = _numbered(LEASED, lease)
    return _index(start, prefix_interval(start).end or start, rows_max)


def _numbered(prefix: bytes, number: int) -> bytes:
    return prefix + number.to_bytes(8, "big")


def _index(start: bytes, end: bytes, rows_max: int) -> Span:
    return Span(start, end, rows_max, rules.ENTRY_WORK_MAX, refers_to=_indexed_row)


def _indexed_row(index_key: bytes) -> bytes:
    return DATA + index_key[9:]
