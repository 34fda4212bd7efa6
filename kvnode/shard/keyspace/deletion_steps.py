"""Applies the entries of a deletion in steps. `deletion` selects the keys and explains invariant 36."""

from __future__ import annotations

from kvnode import rules
from kvnode.codec.messages import KeyspaceDeletedRange, KeyspaceDeletion
from kvnode.protocol.two_phase_commit.locks import Interval, Locks
from kvnode.shard.client_sessions import TxnResult
from kvnode.shard.event_buffer import Source
from kvnode.shard.eventual_writes import EventualWrites
from kvnode.shard.expiry import REVOKED
from kvnode.shard.keyspace.deletion import final_response, next_step
from kvnode.shard.keyspace.history import ACTIVE, Keyspace
from kvnode.shard.keyspace.leases import split_lease_name
from kvnode.shard.result_recorder import ResultRecorder
from kvnode.shard.row_writer import RowWriter
from kvnode.shard.rows import Rows
from kvnode.shard.transaction_table import TransactionTable
from kvnode.types import Hlc, Index


class DeletionSteps:
    """Begins, continues and finishes the deletions in steps of a shard's keyspaces."""

    def __init__(
        self,
        rows: Rows,
        writer: RowWriter,
        transactions: TransactionTable,
        results: ResultRecorder,
        eventual: EventualWrites,
    ) -> None:
        self._rows = rows
        self._expiry = rows.expiry
        self._writer = writer
        self._transactions = transactions
        self._results = results
        self._eventual = eventual

    def begin(self, keyspace: Keyspace, deletion: KeyspaceDeletion) -> None:
        """Lock the keyspace until the deletion has finished."""
        self._transactions.lock_keyspace(keyspace.prefix)
        keyspace.deletion = deletion

    def maybe_begin_for_lease(self, index: Index, lease: int) -> None:
        """Delete a lease's keys in steps. If one of them may be locked, a later expiry tries again."""
        prefix, _ = split_lease_name(self._expiry.names.by_lease[lease])
        start = prefix + b"\0"
        keyspace = self._rows.keyspaces.of_key(start)
        locks = self._transactions.locks
        if keyspace is None or keyspace.info.state != ACTIVE:
            self._expiry.names.remove(lease)  # There are no revisions, so it ends in batches like any lease.
            return
        end = keyspace.end
        if not locks.is_locked(prefix) and not self._may_have_readers(lease, start, end):
            ranges = [KeyspaceDeletedRange(start=start, end=end)]
            cause = self._expiry.leases.ending.get(lease, REVOKED)
            self.begin(
                keyspace,
                KeyspaceDeletion(index=index, ranges=ranges, lease=lease, cause=cause, start=start, end=end),
            )

    def _may_have_readers(self, lease: int, start: bytes, end: bytes) -> bool:
        """Return True if a transaction may have read one of the lease's keys in [start, end)."""
        locks = self._transactions.locks
        if not locks.read_keys_within(Interval(start, end)):
            return False
        if locks.count > rules.LEASE_LOCKS_SEARCHED_MAX:
            return True
        self._rows.meter.total += rules.KEYSPACE_RANGE_COST * locks.count
        for txn in self._transactions.prepared:
            held = locks.held(txn)
            for locked in [*held.ranges, *[Interval(key, key + b"\0") for key in held.reads]]:
                first = next(self._expiry.keys_of(lease, max(locked.start, start)), end)
                if first < end and locked.holds(first):
                    return True
        return False

    def on_step(self, index: Index, now: Hlc, name: str) -> None:
        """Delete the next keys of the keyspace's deletion. The last step unlocks the keyspace."""
        keyspace = self._rows.keyspaces.by_name.get(name)
        deletion = None if keyspace is None else keyspace.deletion
        if keyspace is None or deletion is None:
            return
        request = deletion.request
        writer = b"" if request is None or deletion.lease else request.session
        self._writer.events.source = Source(deletion.cause, "", "", writer)
        items = next_step(self._rows, self._rows.space, deletion)
        for key, old in items:
            if deletion.lease and not self._eventual.blocked.at_key(key):
                self._writer.expire(index, key, old)
            else:
                # As after a vote, the indexes since the first entry are left for the key's blocked writes
                # (invariant 30).
                self._writer.write_strong(key, None, old, (0, 0), revision=deletion.index, hlc=now)
        if deletion.lease:
            self._expiry.expired_total += len(items)
        if deletion.finished_ranges < len(deletion.ranges):
            return
        keyspace.finish_deletion(index)
        self._expiry.maybe_forget(deletion.lease)
        if request is not None:  # The response has had its space since the first entry.
            response = final_response(deletion, keyspace.info.revision)
            self._results.record_reserved(index, request, TxnResult(response))
        self._transactions.unlock_keyspace(keyspace.prefix)
        self._eventual.apply_blocked(index, now, Locks((keyspace.prefix,)))
