"""What must be on a node's disk, told from what its log and store have answered: the reference for "durable before said".

Owns: for each node, a model of every shard's term, vote, entries and held eventual writes whose `Log.write` has returned, and
the store's position. Never: looks into the log's files, or at what the node believes.

The model is kept over crashes; each start is compared with it, so that a loss is found where it happens.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvnode.protocol.eventual.write import decode_write
from kvnode.shard.state import META
from kvnode.shard.state_machine import StateMachine
from kvnode.storage.memory_store import MemoryStore
from kvnode.storage.records import EntryRecord, EventualRecord, HardStateRecord, Record
from kvnode.types import Index, NodeName, Origin, Shard, Term

if TYPE_CHECKING:
    from kvnode.shard.replica import Replica


@dataclass(slots=True)
class DurableShard:
    """One shard's share of one disk."""

    term: Term = 0
    vote: NodeName = ""
    entries: dict[Index, Term] = field(default_factory=dict)
    """Contiguous; of what the store holds, older entries may be left."""
    last: Index = 0
    eventual: dict[Origin, dict[int, None]] = field(default_factory=dict)
    floor: tuple[Term, Index] = (0, 0)
    """Where the log ended of former replicas, which had the shard here before it moved away and came back."""
    is_left: bool = False
    """The record that voids its log may be on the disk."""

    @property
    def end(self) -> tuple[Term, Index]:
        """The last entry's term, 0 if it is not known (a snapshot's), and its index."""
        return self.entries.get(self.last, 0), self.last

    def truncate(self, first_removed: Index) -> None:
        """Removes entries from `first_removed` on."""
        while self.last >= first_removed and self.last in self.entries:
            del self.entries[self.last]
            self.last -= 1

    def append(self, index: Index, term: Term) -> None:
        """An entry record was written: it replaces what follows; a gap starts the log anew."""
        if index <= self.last:
            self.truncate(index)
        if index != self.last + 1:
            self.entries.clear()
        self.entries[index] = term
        self.last = index


def shards_left(records: Sequence[Record]) -> list[Shard]:
    """The shards whose log these records void, since they have moved away."""
    return [record.shard for record in records if type(record) is EntryRecord and not record.index]


class DurableNode:
    """One node's disk."""

    def __init__(self, store: MemoryStore) -> None:
        self._store = store
        self._shards: dict[Shard, DurableShard] = {}
        self._in_flight: Sequence[Record] = ()
        """What is being written: after a crash it may be there or not."""

    def copied(self, store: MemoryStore) -> DurableNode:
        """The model of a copy of this disk; `store`: the copy's."""
        copied = DurableNode(store)
        copied._shards = copy.deepcopy(self._shards)
        copied._in_flight = self._in_flight
        return copied

    def shard(self, shard: Shard) -> DurableShard:
        """The shard's model."""
        return self._shards.setdefault(shard, DurableShard())

    def on_write(self, records: Sequence[Record]) -> None:
        """`Log.write` begins."""
        self._in_flight = records
        for shard in shards_left(records):
            self.shard(shard).is_left = True

    def on_written(self, records: Sequence[Record]) -> None:
        """`Log.write` has returned."""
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
                held[write.sequence] = None

    def on_replaced(self, shard: Shard) -> None:
        """A snapshot replaced the store's rows: entries stay only if they continue it."""
        position = StateMachine.position(self._store.get(shard, META))
        model = self.shard(shard)
        if model.entries.get(position.index) != position.term:
            model.entries.clear()
            model.last = position.index

    def on_given_up(self, shard: Shard) -> None:
        """The shard has moved away, and its rows go: where its log ended stays."""
        model = self.shard(shard)
        model.floor = max(model.floor, model.end)

    def on_taken(self, replica: Replica) -> list[str]:
        """A replica begins anew: what the shard's former one had here counts no more, but for its term and vote, and where its
        log ended. Answers what of that is forgotten."""
        former = self.shard(replica.shard)
        raft = replica.raft
        self._follow(replica)
        promised = (former.term, former.vote)
        known = (raft.term, raft.vote)
        forgotten = [] if known == promised else [f"its term and vote were {promised}, and are {known}"]
        if raft.floor < former.floor:
            forgotten.append(f"its log ended at {former.floor}, and it knows of {raft.floor}")
        return forgotten

    def flushed(self, shard: Shard) -> Index:
        """The store's position."""
        return StateMachine.position(self._store.get(shard, META)).index

    def holds(self, shard: Shard, index: Index, term: Term | None) -> bool:
        """Whether the entry, or a state behind it, is on the disk. `term` None: whatever its term."""
        if self.flushed(shard) >= index:
            return True
        found = self.shard(shard).entries.get(index)
        return found is not None and term in (None, found)

    def check_start(self, replica: Replica) -> list[str]:
        """What a node that has just recovered lacks; then the model follows what was found."""
        model = self.shard(replica.shard)
        raft = replica.raft
        machine = replica.machine
        missing: list[str] = []
        written = [
            (r.term, r.vote)
            for r in self._in_flight
            if type(r) is HardStateRecord and r.shard == replica.shard
        ]
        if (raft.term, raft.vote) not in ((model.term, model.vote), *written) and raft.term <= model.term:
            missing.append(
                f"term {model.term} with a vote for {model.vote!r} became term {raft.term}, vote {raft.vote!r}"
            )
        if machine.applied < self.flushed(replica.shard):
            missing.append(f"applied is {machine.applied}, the store holds {self.flushed(replica.shard)}")
        if model.is_left and raft.floor >= model.end:  # It has let the log go, and knows where it ended.
            self.on_given_up(replica.shard)
        else:
            missing += self._lost_of_the_log(replica)
        self._follow(replica)
        return missing

    def _lost_of_the_log(self, replica: Replica) -> list[str]:
        model = self.shard(replica.shard)
        raft = replica.raft
        machine = replica.machine
        missing: list[str] = []
        for index in range(machine.applied + 1, min(model.last + 1, self._replaced_from(replica))):
            wanted = model.entries.get(index)
            if wanted is not None and raft.log.term(index) != wanted:
                missing.append(f"entry {index} of term {wanted} became term {raft.log.term(index)}")
        held = {(w.origin.node, w.origin.incarnation, w.sequence) for w in replica.holder.writes()}
        for origin, sequences in model.eventual.items():
            placed = machine.sequenced[origin]
            for sequence in sequences:
                if sequence > placed and (*origin, sequence) not in held:
                    missing.append(f"eventual write {origin} {sequence} is lost (its watermark is {placed})")
        return missing

    def _replaced_from(self, replica: Replica) -> Index:
        """Where the write that was under way when the node died has replaced entries; behind all, if it is not there."""
        new = [r for r in self._in_flight if type(r) is EntryRecord and r.shard == replica.shard and r.kind]
        arrived = all(replica.raft.log.term(r.index) == r.term for r in new)
        return (
            new[0].index
            if new and arrived
            else replica.raft.log.last_index + self.shard(replica.shard).last + 1
        )

    def _follow(self, replica: Replica) -> None:
        model = DurableShard(floor=self.shard(replica.shard).floor)
        raft = replica.raft
        model.term = raft.term
        model.vote = raft.vote
        model.last = raft.log.last_index
        for index in range(raft.log.offset + 1, raft.log.last_index + 1):
            model.entries[index] = raft.log.term(index) or 0
        for write in replica.holder.writes():
            model.eventual.setdefault(write.origin, {})[write.sequence] = None
        self._shards[replica.shard] = model
