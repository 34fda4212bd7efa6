"""A reference model of what must be durable on each node's disk.

The model holds each shard's term, vote, entries and pending eventual writes for which `Wal.write` has
returned, and the store's position. It does not read the WAL's files. It survives crashes, and every restart
is compared with it, so that data loss is detected on the node where it happens.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvnode.protocol.eventual.write import Write, decode_write
from kvnode.shard.pending_rows import LOCAL
from kvnode.shard.row_layout import META, after_prefix
from kvnode.shard.state_machine import StateMachine
from kvnode.storage.records import EntryRecord, EventualRecord, HardStateRecord, Record
from kvnode.types import Index, NodeName, Origin, Shard, Term
from tests.support.memory_store import MemoryStore

if TYPE_CHECKING:
    from kvnode.shard.replica import Replica


@dataclass(slots=True)
class DurableShard:
    """The durable state of one shard on one disk."""

    term: Term = 0
    vote: NodeName = ""
    entries: dict[Index, Term] = field(default_factory=dict)
    """The term of each entry, without gaps. Entries that the store already covers may remain."""
    last: Index = 0
    eventual: dict[Origin, dict[int, None]] = field(default_factory=dict)
    floor: tuple[Term, Index] = (0, 0)
    """The end of the log of earlier replicas of this shard that were removed from the node."""
    is_removed: bool = False
    """True if the record that discards the shard's log may be on the disk."""

    @property
    def end(self) -> tuple[Term, Index]:
        """The term and index of the last entry. The term is 0 if the log ends with a snapshot."""
        return self.entries.get(self.last, 0), self.last

    def truncate(self, first_removed: Index) -> None:
        """Remove the entries from `first_removed` on."""
        while self.last >= first_removed and self.last in self.entries:
            del self.entries[self.last]
            self.last -= 1

    def append(self, index: Index, term: Term) -> None:
        """Record a written entry. It replaces the entries from its index on, and a gap restarts the log."""
        if index <= self.last:
            self.truncate(index)
        if index != self.last + 1:
            self.entries.clear()
        self.entries[index] = term
        self.last = index


def removed_shards(records: Sequence[Record]) -> list[Shard]:
    """Return the shards whose log these records discard, because their replica was removed."""
    return [record.shard for record in records if type(record) is EntryRecord and not record.index]


class DurableNode:
    """The durable state of all shards on one disk."""

    def __init__(self, store: MemoryStore) -> None:
        self._store = store
        self._shards: dict[Shard, DurableShard] = {}
        self._in_flight: Sequence[Record] = ()
        """The records being written, which may or may not survive a crash."""

    def copied(self, store: MemoryStore) -> DurableNode:
        """Return the model for a copy of this disk, whose store is `store`."""
        copied = DurableNode(store)
        copied._shards = copy.deepcopy(self._shards)
        copied._in_flight = self._in_flight
        return copied

    def shard(self, shard: Shard) -> DurableShard:
        """Return the model of a shard, creating it if necessary."""
        model = self._shards.get(shard)
        if model is None:
            model = self._shards[shard] = DurableShard()
        return model

    def on_write(self, records: Sequence[Record]) -> None:
        """Record the start of `Wal.write`."""
        self._in_flight = records
        for shard in removed_shards(records):
            self.shard(shard).is_removed = True

    def on_written(self, records: Sequence[Record]) -> None:
        """Record that `Wal.write` has returned."""
        self._in_flight = ()
        for record in records:
            if type(record) is EntryRecord:
                if record.kind:
                    self.shard(record.shard).append(record.index, record.term)
            elif type(record) is HardStateRecord:
                shard = self.shard(record.shard)
                shard.term = record.term
                shard.vote = record.vote
            elif type(record) is EventualRecord:
                write = decode_write(record.data)
                held = self.shard(record.shard).eventual.setdefault(write.origin, {})
                held.update(dict.fromkeys(_accounted_by(write)))

    def on_replaced(self, shard: Shard) -> None:
        """Record that a snapshot replaced the store's rows. Entries stay only if they match it."""
        position = StateMachine.position(self._store.get(shard, META))
        model = self.shard(shard)
        if model.entries.get(position.index) != position.term:
            model.entries.clear()
            model.last = position.index

    def on_replica_removed(self, shard: Shard) -> None:
        """Record that a replica was removed. The end of its log must be remembered."""
        model = self.shard(shard)
        model.floor = max(model.floor, model.end)

    def on_replica_added(self, replica: Replica) -> list[str]:
        """Reset the model for a newly added replica, and return what the replica has wrongly forgotten.

        It must remember the term, the vote and the log end of the shard's previous replica on this node.
        """
        former = self.shard(replica.shard)
        raft = replica.raft
        self._reset_to(replica)
        persisted = (former.term, former.vote)
        known = (raft.term, raft.vote)
        forgotten = [] if known == persisted else [f"its term and vote changed from {persisted} to {known}"]
        if raft.floor < former.floor:
            forgotten.append(f"its log ended at {former.floor}, but it remembers {raft.floor}")
        return forgotten

    def flushed(self, shard: Shard) -> Index:
        """Return the last index that is flushed to the store."""
        return StateMachine.position(self._store.get(shard, META)).index

    def flushed_writes(self, shard: Shard) -> set[tuple[Origin, int]]:
        """Return the origin and sequence number of each eventual write in the store's local rows."""
        writes = [decode_write(row) for _, row in self._store.scan(shard, LOCAL, after_prefix(LOCAL))]
        return {(write.origin, sequence) for write in writes for sequence in _accounted_by(write)}

    def holds(self, shard: Shard, index: Index, term: Term | None) -> bool:
        """Return True if the entry is in the WAL or covered by the store. A `term` of None matches any."""
        found = self.shard(shard).entries.get(index)
        return (found is not None and term in (None, found)) or self.flushed(shard) >= index

    def check_incarnation(self, replica: Replica) -> list[str]:
        """Return the durable state that a recovered replica has lost, and reset the model to what it
        recovered.
        """
        model = self.shard(replica.shard)
        raft = replica.raft
        machine = replica.machine
        missing: list[str] = []
        written = [
            (r.term, r.vote)
            for r in self._in_flight
            if type(r) is HardStateRecord and r.shard == replica.shard
        ]
        possible = [(model.term, model.vote), *written]
        if (raft.term, raft.vote) not in possible and raft.term <= model.term:
            missing.append(
                f"term {model.term} with a vote for {model.vote!r} "
                f"became term {raft.term}, vote {raft.vote!r}"
            )
        if machine.applied < self.flushed(replica.shard):
            missing.append(f"applied is {machine.applied}, the store holds {self.flushed(replica.shard)}")
        # The replica has discarded its log and remembers where it ended.
        if model.is_removed and raft.floor >= model.end:
            self.on_replica_removed(replica.shard)
        else:
            missing += self._lost_records(replica)
        self._reset_to(replica)
        return missing

    def _lost_records(self, replica: Replica) -> list[str]:
        model = self.shard(replica.shard)
        raft = replica.raft
        machine = replica.machine
        missing: list[str] = []
        for index in range(machine.applied + 1, min(model.last + 1, self._replaced_from(replica))):
            expected = model.entries.get(index)
            if expected is not None and raft.log.term(index) != expected:
                missing.append(f"entry {index} of term {expected} became term {raft.log.term(index)}")
        held = {
            (*w.origin, sequence) for w in replica.pending_writes.writes() for sequence in _accounted_by(w)
        }
        for origin, sequences in model.eventual.items():
            placed = machine.eventual.sequenced[origin]
            for sequence in sequences:
                if sequence > placed and (*origin, sequence) not in held:
                    missing.append(f"eventual write {origin} {sequence} is lost (its watermark is {placed})")
        return missing

    def _replaced_from(self, replica: Replica) -> Index:
        """Return the first index replaced by the write in flight at the crash, or one beyond the log if it
        was lost.
        """
        new = [r for r in self._in_flight if type(r) is EntryRecord and r.shard == replica.shard and r.kind]
        arrived = all(replica.raft.log.term(r.index) == r.term for r in new)
        return (
            new[0].index
            if new and arrived
            else replica.raft.log.last_index + self.shard(replica.shard).last + 1
        )

    def _reset_to(self, replica: Replica) -> None:
        model = DurableShard(floor=self.shard(replica.shard).floor)
        raft = replica.raft
        model.term = raft.term
        model.vote = raft.vote
        model.last = raft.log.last_index
        for index in range(raft.log.offset + 1, raft.log.last_index + 1):
            model.entries[index] = raft.log.term(index) or 0
        for write in replica.pending_writes.writes():
            model.eventual.setdefault(write.origin, {}).update(dict.fromkeys(_accounted_by(write)))
        self._shards[replica.shard] = model


def _accounted_by(write: Write) -> range:
    """Return the sequence numbers of a write and of the coalesced writes directly before it."""
    return range(write.sequence - write.skipped, write.sequence + 1)
