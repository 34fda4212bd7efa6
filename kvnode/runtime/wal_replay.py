"""From disk to memory: what the log and the store say together, when a node starts.

Owns the rules by which a shard's log and its flushed state fit (docs/protocols/storage.md). Never writes.

The store holds everything up to the flushed index S, term T. The log's records are replayed in order, a later record for an
index replacing what follows it (Raft). Then, for each shard: if the log has entry S with term T, the log continues the
store; if it ends before S, or has S with another term, a snapshot was installed after those entries were written and they
are void; if it begins behind S + 1, something is missing and the shard must not serve.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from kvapi.v1 import members_pb2, replication_pb2
from kvnode.errors import RESTORE, Corrupt, WrongCluster
from kvnode.protocol.eventual.write import Write, decode_write
from kvnode.protocol.placement.cluster_map import ClusterMap, node_of
from kvnode.protocol.raft.log import RaftLog
from kvnode.runtime.incarnations import Incarnation, decode_lives
from kvnode.shard.row_validation import readable
from kvnode.storage.records import (
    NODE_KINDS_KEPT,
    EntryRecord,
    EventualRecord,
    HardStateRecord,
    NodeRecord,
    Record,
)
from kvnode.types import Entry, HardState, Hlc, Index, Shard, Term

IDENTITY_RECORD = 1
CLOCK_RECORD = 2
PEERS_RECORD = 3
ALIVE_RECORD = 4
MAP_RECORD = 5
FORMER_RECORD = 6
"""Kinds of node records of which the latest counts. PEERS: which starts of the others were met (`runtime.incarnations`). ALIVE: that
the node runs, and when, in Unix milliseconds. MAP: the cluster's. FORMER: where the logs of shards ended that this node gave
away."""
NODE_EVENT_RECORD = 17
LEADERSHIP_RECORD = 18
"""Kinds of which all count: `runtime.durable_ring`'s."""
SNAPSHOT_MARK = int(replication_pb2.ENTRY_KIND_UNSPECIFIED)
"""Kind of the log record that a snapshot's installation leaves: an entry's place, (index, term), without the entry."""


def clock_record(bound: Hlc) -> NodeRecord:
    """That every stamp so far is below `bound`: where the clock goes on after a restart."""
    return NodeRecord(CLOCK_RECORD, str(bound).encode())


class Identity(NamedTuple):
    """Whose data directory this is."""

    cluster_id: str
    node: str
    """The member; empty: no cluster has taken it in yet."""
    uid: str
    incarnation: int
    shards: int
    marks: tuple[int, ...] = ()
    """Of its latest starts, see `runtime.incarnations`."""

    def expect(self, cluster_id: str, node: str, shards: int, where: str) -> None:
        """Raises `WrongCluster` where the configuration speaks of somebody else than the data directory `where`."""
        for what, stored, wanted in (
            ("cluster", self.cluster_id, cluster_id),
            ("node", node_of(self.node) or node, node),
            ("number of shards", self.shards, shards),
        ):
            if stored != wanted:
                raise WrongCluster(
                    f"{where} is of {what} {stored}, the configuration says {wanted}: "
                    "use another data directory, or correct the configuration"
                )

    def encode(self) -> bytes:
        """As stored."""
        return json.dumps(self._asdict()).encode()

    @classmethod
    def decode(cls, data: bytes) -> Identity:
        """Raises `Corrupt` for what is not an identity."""
        try:
            known = cls(**json.loads(data))
            return known._replace(marks=tuple(map(int, known.marks)))
        except (AttributeError, TypeError, ValueError, OverflowError, RecursionError) as error:
            raise Corrupt(f"the data directory's identity cannot be read: {error}") from error


@dataclass(slots=True)
class ShardRecovery:
    """What the log says of one shard."""

    entries: list[Entry] = field(default_factory=list)
    hard_state: HardState = HardState()
    eventual: list[Write] = field(default_factory=list)

    def on_entry(self, entry: Entry) -> None:
        """A later record for an index replaces it and what follows; a gap means that a snapshot came between.

        A snapshot's mark voids what was before it, even where the indexes go on without a gap: entries that the snapshot
        contradicted must neither be offered to followers nor decide whether the log continues the store. A snapshot that
        the log continues leaves no mark: what follows it may be acknowledged already (`Replica.log_continues`).
        """
        entries = self.entries
        if entry.kind == SNAPSHOT_MARK:
            entries.clear()
            if not entry.index:  # The shard was given away, with all that waited here for a place in its log.
                self.eventual.clear()
        elif entries:
            position = entry.index - entries[0].index
            if position < 0 or position > len(entries):
                entries.clear()
            else:
                del entries[position:]
        entries.append(entry)

    def log(self, shard: Shard, flushed: Index, flushed_term: Term, entries_retained: int) -> RaftLog:
        """The shard's log over a store flushed up to (flushed, flushed_term)."""
        entries = self.entries
        if not entries or entries[-1].index < flushed:
            return RaftLog(flushed, flushed_term)
        first = entries[0].index
        if first > flushed + 1:
            raise Corrupt(
                f"shard {shard}: the store ends at index {flushed}, the log begins at {first}: entries between are missing; "
                + RESTORE,
                shard=shard,
            )
        if first == flushed + 1:
            return RaftLog(flushed, flushed_term, entries)
        if entries[flushed - first].term != flushed_term:
            return RaftLog(flushed, flushed_term)
        offset = max(first, flushed - entries_retained)
        return RaftLog(offset, entries[offset - first].term, entries[offset - first + 1 :])

    def missing_mark(self, shard: Shard, log: RaftLog) -> EntryRecord | None:
        """Return the mark to write before any entry, if a crash came between a snapshot's installation and its mark.

        `log` is the result of `self.log`. Without the mark, the next start would take new entries for a continuation of the
        entries that the snapshot contradicts, and discard both (invariant 1).
        """
        if any(entry.index == log.offset and entry.term != log.offset_term for entry in self.entries):
            return EntryRecord(shard, log.offset, log.offset_term, SNAPSHOT_MARK, b"")
        return None


@dataclass(slots=True)
class Recovered:
    """What the log says of the whole node."""

    identity: Identity | None = None
    clock_bound: Hlc = 0
    lives: dict[str, Incarnation] = field(default_factory=dict)
    """The last start that was met of each peer's data directory."""
    cluster_map: ClusterMap | None = None
    """None: no cluster has taken this node in yet."""
    floors: dict[Shard, tuple[Term, Index]] = field(default_factory=dict)
    """Of shards that were given away: see `Raft`."""
    shards: dict[Shard, ShardRecovery] = field(default_factory=dict)
    alive_ms: int = 0
    """When the life before is known to have run still, Unix milliseconds; 0: there was none."""
    journals: dict[int, list[bytes]] = field(default_factory=dict)
    """The records of each journal, by kind."""
    records: int = 0

    def shard(self, shard: Shard) -> ShardRecovery:
        """What was found for a shard; empty for one that is new."""
        return self.shards.setdefault(shard, ShardRecovery())


@readable("a record of the log")
def replay(records: Iterable[Record]) -> Recovered:
    """Sorts the log's records by what they are about. Raises `Corrupt` from the log."""
    found = Recovered()
    shards = found.shards
    for record in records:
        found.records += 1
        if type(record) is EntryRecord:
            shard = shards.get(record.shard)
            if shard is None:
                shard = found.shard(record.shard)
            shard.on_entry(Entry(record.index, record.term, record.kind, record.data))
        elif type(record) is HardStateRecord:
            found.shard(record.shard).hard_state = HardState(record.term, record.vote, record.commit)
        elif type(record) is EventualRecord:
            found.shard(record.shard).eventual.append(decode_write(record.data))
        elif type(record) is NodeRecord:
            _on_node_record(found, record)
    return found


def _on_node_record(found: Recovered, record: NodeRecord) -> None:
    if record.kind == IDENTITY_RECORD:
        found.identity = Identity.decode(record.data)
    elif record.kind == CLOCK_RECORD:
        found.clock_bound = int(
            record.data
        )  # (The latest: the last word of a life that stopped cleanly is lower.)
    elif record.kind == PEERS_RECORD:
        found.lives = decode_lives(record.data)
    elif record.kind == MAP_RECORD:
        found.cluster_map = members_pb2.ClusterMap.FromString(record.data)
    elif record.kind == FORMER_RECORD:
        found.floors = decode_floors(record.data)
    elif record.kind == ALIVE_RECORD:
        found.alive_ms = int(record.data)
    elif record.kind >= NODE_KINDS_KEPT:
        found.journals.setdefault(record.kind, []).append(record.data)


def encode_floors(floors: Mapping[Shard, tuple[Term, Index]]) -> bytes:
    """As stored."""
    return json.dumps({str(shard): floor for shard, floor in floors.items()}).encode()


def decode_floors(data: bytes) -> dict[Shard, tuple[Term, Index]]:
    """What `encode_floors` wrote. Raises `Corrupt`."""
    try:
        return {int(shard): (int(term), int(index)) for shard, (term, index) in json.loads(data).items()}
    except (AttributeError, TypeError, ValueError, OverflowError, RecursionError) as error:
        raise Corrupt(f"the record of shards that were given away cannot be read: {data[:40]!r}") from error
