"""A batch of WAL records, and the responses that must wait until it is durable."""

from __future__ import annotations

from kvapi.v1 import election_pb2
from kvnode.protocol.raft.messages import OutgoingResponse
from kvnode.protocol.waiter import Waiter
from kvnode.shard.ready import DurablePosition, Reply
from kvnode.shard.replica import Replica
from kvnode.storage.memtable import ROW_OVERHEAD_BYTES
from kvnode.storage.records import EntryRecord, EventualRecord, Record
from kvnode.types import Index, Seconds, Shard


class WalBatch:
    """The records of one WAL write, in order, and everything that waits for them."""

    __slots__ = ("accepted", "answers", "positions", "records", "seats", "throttled_for", "waiters")

    def __init__(self) -> None:
        self.records: list[Record] = []
        self.positions: list[tuple[Replica, DurablePosition]] = []
        self.answers: list[OutgoingResponse] = []
        self.accepted: list[Reply] = []
        self.waiters: list[Waiter[None]] = []
        """The waiters for individual records."""
        self.seats = 0
        self.throttled_for: Seconds = 0.0

    @property
    def is_empty(self) -> bool:
        """True if the batch has nothing to write and nothing to deliver."""
        return not (self.records or self.positions or self.answers or self.accepted or self.seats)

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
        self.seats += later.seats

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
