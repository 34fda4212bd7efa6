"""A batch of WAL records, and the responses that must wait until it is durable.

The WAL keeps a reserve for terms, votes and node records. When entries no longer fit, `WalBatch.set_aside`
splits the batch, so that a full disk stops writes but not elections or the clock.
"""

from __future__ import annotations

from kvapi.v1 import election_pb2
from kvnode.codec.messages import ShardAppendResult
from kvnode.protocol.raft.messages import OutgoingResponse
from kvnode.protocol.waiter import Waiter
from kvnode.runtime.wal_replay import SNAPSHOT_MARK
from kvnode.shard.ready import DurablePosition, Reply
from kvnode.shard.replica import Replica
from kvnode.storage.memtable import ROW_OVERHEAD_BYTES
from kvnode.storage.records import EntryRecord, EventualRecord, Record
from kvnode.types import Index, Seconds, Shard


class WalBatch:
    """The records of one WAL write, in order, and everything that waits for them."""

    __slots__ = ("accepted", "answers", "positions", "records", "throttled_for", "waiters")

    def __init__(self) -> None:
        self.records: list[Record] = []
        self.positions: list[tuple[Replica, DurablePosition]] = []
        self.answers: list[OutgoingResponse] = []
        self.accepted: list[Reply] = []
        self.waiters: list[tuple[Record, Waiter[None]]] = []
        """The waiters for individual records."""
        self.throttled_for: Seconds = 0.0

    @property
    def is_empty(self) -> bool:
        """True if the batch has nothing to write and nothing to deliver."""
        return not (self.records or self.positions or self.answers or self.accepted)

    def growth_bytes(self) -> int:
        """Estimate how much the records will add to the memtables."""
        size_bytes = 0
        for record in self.records:
            if isinstance(record, EntryRecord | EventualRecord):
                size_bytes += len(record.data) + ROW_OVERHEAD_BYTES
        return size_bytes

    def has_vote(self) -> bool:
        """Return True if the batch has a new term, a vote, or a response to a candidate."""
        return any(position.hard_term for _, position in self.positions) or any(
            isinstance(answer.message, election_pb2.RequestVoteResponse) for answer in self.answers
        )

    def extend(self, later: WalBatch) -> None:
        """Append the contents of a later batch."""
        self.records.extend(later.records)
        self.positions.extend(later.positions)
        self.answers.extend(later.answers)
        self.accepted.extend(later.accepted)
        self.waiters.extend(later.waiters)

    def ends(self) -> list[tuple[Shard, Index, int]]:
        """Return each shard with its last entry index and this node's last eventual sequence number.

        Either number is 0 if the batch has no such record.
        """
        ends = []
        for replica, position in self.positions:
            own = 0
            for node, incarnation, sequence in position.eventual:
                if node == replica.me.node and incarnation == replica.me.incarnation:
                    own = max(own, sequence)
            ends.append((replica.shard, position.index, own))
        return ends

    def drop_removed_entries(self) -> None:
        """Drop the entries that a later removal marker in this batch discards, as recovery would.

        On a full disk, they would block the marker, and thus the removal that frees space (invariant 31).
        """
        removed: set[Shard] = set()
        kept: list[Record] = []
        for record in reversed(self.records):
            if isinstance(record, EntryRecord):
                if record.kind == SNAPSHOT_MARK and not record.index:
                    removed.add(record.shard)
                elif record.kind != SNAPSHOT_MARK and record.shard in removed:
                    continue
            kept.append(record)
        self.records = kept[::-1]

    def set_aside(self, later: WalBatch) -> WalBatch:
        """Append the entries and eventual writes to `later`, and return a batch with the remainder.

        If a shard's entries are deferred, its responses must be deferred too (invariant 1). Votes are the
        exception, because a vote promises only a term and nothing about entries. So are rejections. Appends
        that arrive while the entries wait are rejected, because the leader may need the response to tell the
        shard what is committed, and only that can free the WAL (invariant 31).
        """
        was_waiting = dict.fromkeys(_shard_of(record) for record in later.records)
        immediate = WalBatch()
        for record in self.records:
            (later if _is_large(record) else immediate).records.append(record)
        for replica, position in self.positions:
            if position.hard_term:
                immediate.positions.append((replica, DurablePosition(0, 0, position.hard_term, ())))
            if position.index or position.eventual:
                later.positions.append(
                    (replica, DurablePosition(position.index, position.term, 0, position.eventual))
                )
        waiting = dict.fromkeys(_shard_of(record) for record in later.records)
        for answer in self.answers:
            if isinstance(answer.message, ShardAppendResult) and answer.message.shard in was_waiting:
                answer.reject_for_space()
            must_wait = answer.message.shard in waiting and _acknowledges_records(answer.message)
            (later if must_wait else immediate).answers.append(answer)
        for record, waiter in self.waiters:
            (later if _is_large(record) else immediate).waiters.append((record, waiter))
        later.accepted.extend(self.accepted)
        return immediate


def _acknowledges_records(message: object) -> bool:
    if isinstance(message, ShardAppendResult):
        return message.success
    return not isinstance(message, election_pb2.RequestVoteResponse)


def _is_large(record: Record) -> bool:
    return isinstance(record, EntryRecord | EventualRecord)


def _shard_of(record: Record) -> Shard:
    return getattr(record, "shard", -1)
