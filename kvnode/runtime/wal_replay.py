"""Replays the WAL at startup, and reconciles each shard's log with its flushed state.

This module never writes. See docs/protocols/storage.md.

The store holds a shard's state up to the flushed index S, whose term is T. Records are replayed in order, and
as in Raft, a later record for an index replaces that entry and all after it. Then one of three cases applies:

- The log has entry S with term T, or begins at S + 1. It continues the store.
- The log ends before S, or has S with another term. A snapshot was installed after these entries were
  written, so they are discarded.
- The log begins after S + 1. Entries are missing, and the shard must not serve.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from kvapi.v1 import members_pb2, replication_pb2
from kvcommon.member_names import node_of
from kvnode.errors import RESTORE_ADVICE, Corrupt, WrongCluster
from kvnode.protocol.eventual.write import Write, decode_write
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.protocol.raft.log import RaftLog
from kvnode.runtime.incarnations import Incarnation, Standing, decode_incarnations, decode_standing
from kvnode.shard.row_validation import readable
from kvnode.storage.live_records import NODE_ROWS
from kvnode.storage.records import (
    NODE_KINDS_KEPT,
    EntryRecord,
    EventualRecord,
    HardStateRecord,
    NodeRecord,
    Record,
)
from kvnode.storage.store import Store
from kvnode.types import Entry, HardState, Hlc, Index, Shard, Term

IDENTITY_RECORD = 1
CLOCK_RECORD = 2
PEERS_RECORD = 3
ALIVE_RECORD = 4
MAP_RECORD = 5
FORMER_RECORD = 6
STANDING_RECORD = 8
"""The kinds of node records of which only the latest counts.

- PEERS: the latest known incarnation of each peer (`runtime.incarnations`).
- ALIVE: a time at which the node was running, in Unix milliseconds.
- MAP: the cluster map.
- FORMER: the last log position of each replica that was removed from this node.
- STANDING: whether peers have accepted this directory or proved it stale (`runtime.standing`).

Kind 7 is `FLUSH_RECORD`, which the WAL writes itself.
"""
NODE_EVENT_RECORD = 17
LEADERSHIP_RECORD = 18
"""The kinds of node records that all count, because they are the events of a `DurableRing`."""
SPLIT_MAP_ROW = b"M"
"""The node's row in the store with the map of the last split. It is written together with the new shards."""
SNAPSHOT_MARK = int(replication_pb2.ENTRY_KIND_UNSPECIFIED)
"""The entry kind of a snapshot marker, which has the snapshot's last index and term but no data."""


def clock_record(bound: Hlc) -> NodeRecord:
    """Return the record that all timestamps so far are below `bound`, where a restarted clock resumes."""
    return NodeRecord(CLOCK_RECORD, str(bound).encode())


class Identity(NamedTuple):
    """The cluster and member to which a data directory belongs."""

    cluster_id: str
    node: str
    """The member's name, or empty if the node has not joined a cluster yet."""
    uid: str
    incarnation: int
    shards: int
    """The number of shards in the cluster map, or 0 if the node has not joined a cluster yet."""
    marks: tuple[int, ...] = ()
    """The boot ids of the latest starts. See `runtime.incarnations`."""

    def expect(self, cluster_id: str, node: str, where: str) -> None:
        """Raise `WrongCluster` if the configuration does not match the data directory at `where`."""
        for what, stored, wanted in (
            ("cluster", self.cluster_id, cluster_id),
            ("node", node_of(self.node) or node, node),
        ):
            if stored != wanted:
                raise WrongCluster(
                    f"{where} was created with {what} {stored}, but the configuration says {wanted}: "
                    "use another data directory, or correct the configuration"
                )

    def encode(self) -> bytes:
        """Serialize the identity for the WAL."""
        return json.dumps(self._asdict()).encode()

    @classmethod
    def decode(cls, data: bytes) -> Identity:
        """Parse the result of `encode`. Raise `Corrupt` if it is invalid."""
        try:
            identity = cls(**json.loads(data))
            return identity._replace(marks=tuple(map(int, identity.marks)))
        except (AttributeError, TypeError, ValueError, OverflowError, RecursionError) as error:
            raise Corrupt(f"the data directory's identity cannot be read: {error}") from error


@dataclass(slots=True)
class ShardRecovery:
    """The state of one shard that was replayed from the WAL."""

    entries: list[Entry] = field(default_factory=list)
    hard_state: HardState = HardState()
    eventual: list[Write] = field(default_factory=list)

    def on_entry(self, entry: Entry) -> None:
        """Replay an entry, which replaces any entries from its index on. A gap implies a snapshot.

        A snapshot marker discards all earlier entries, even if the indexes continue without a gap. Entries
        that the snapshot contradicted must neither be sent to followers nor decide whether the log continues
        the store. A snapshot that the log continues leaves no marker, because the entries after it may
        already have been acknowledged (`Replica.log_continues`).
        """
        entries = self.entries
        if entry.kind == SNAPSHOT_MARK:
            entries.clear()
            # Index 0 means that the replica was removed, together with its pending eventual writes.
            if not entry.index:
                self.eventual.clear()
        elif entries:
            position = entry.index - entries[0].index
            if position < 0 or position > len(entries):
                entries.clear()
            else:
                del entries[position:]
        entries.append(entry)

    def log(self, shard: Shard, flushed: Index, flushed_term: Term, entries_retained: int) -> RaftLog:
        """Return the shard's Raft log, given a store that is flushed up to (flushed, flushed_term)."""
        entries = self.entries
        if not entries or entries[-1].index < flushed:
            return RaftLog(flushed, flushed_term)
        first = entries[0].index
        if first > flushed + 1:
            raise Corrupt(
                f"shard {shard}: the store ends at index {flushed}, but the log begins at {first}, "
                f"so the entries between are missing; {RESTORE_ADVICE}",
                shard=shard,
            )
        if first == flushed + 1:
            return RaftLog(flushed, flushed_term, entries)
        if entries[flushed - first].term != flushed_term:
            return RaftLog(flushed, flushed_term)
        offset = max(first, flushed - entries_retained)
        return RaftLog(offset, entries[offset - first].term, entries[offset - first + 1 :])

    def missing_mark(self, shard: Shard, log: RaftLog) -> EntryRecord | None:
        """Return the snapshot marker to write before any entry, if a crash prevented it from being written.

        `log` is the result of `self.log`. Without the marker, the next start would treat new entries as a
        continuation of those that the snapshot contradicts, and discard both (invariant 1).
        """
        if any(entry.index == log.offset and entry.term != log.offset_term for entry in self.entries):
            return EntryRecord(shard, log.offset, log.offset_term, SNAPSHOT_MARK, b"")
        return None


@dataclass(slots=True)
class Recovered:
    """The state of a node that was replayed from the WAL."""

    identity: Identity | None = None
    standing: Standing = field(default_factory=Standing)
    clock_bound: Hlc = 0
    incarnations: dict[str, Incarnation] = field(default_factory=dict)
    """The latest known incarnation of each peer, by the id of its data directory."""
    cluster_map: ClusterMap | None = None
    """The cluster map, or None if the node has not joined a cluster yet."""
    floors: dict[Shard, tuple[Term, Index]] = field(default_factory=dict)
    """The last term and index of each replica that was removed. See `floor` in `Raft`."""
    shards: dict[Shard, ShardRecovery] = field(default_factory=dict)
    alive_ms: int = 0
    """The last Unix millisecond at which the previous incarnation is known to have run, or 0."""
    ring_records: dict[int, list[bytes]] = field(default_factory=dict)
    """The records of each `DurableRing`, by kind."""
    records: int = 0

    def follow_store(self, store: Store) -> None:
        """Take the map of a split from the store, if the node has ended between its switch and the WAL."""
        if self.cluster_map is not None and self.cluster_map.split.is_frozen:
            with readable("the map of the last split"):
                stored = members_pb2.ClusterMap.FromString(store.get(NODE_ROWS, SPLIT_MAP_ROW) or b"")
            if stored.history == self.cluster_map.history and len(stored.splits) > len(
                self.cluster_map.splits
            ):
                self.cluster_map = stored

    def shard(self, shard: Shard) -> ShardRecovery:
        """Return the shard's replayed state, which is empty for a new shard."""
        return self.shards.setdefault(shard, ShardRecovery())


@readable("a WAL record")
def replay(records: Iterable[Record]) -> Recovered:
    """Replay the WAL's records. Raise `Corrupt` if one cannot be read."""
    recovered = Recovered()
    shards = recovered.shards
    for record in records:
        recovered.records += 1
        if type(record) is EntryRecord:
            shard = shards.get(record.shard)
            if shard is None:
                shard = recovered.shard(record.shard)
            shard.on_entry(Entry(record.index, record.term, record.kind, record.data))
        elif type(record) is HardStateRecord:
            recovered.shard(record.shard).hard_state = HardState(record.term, record.vote, record.commit)
        elif type(record) is EventualRecord:
            recovered.shard(record.shard).eventual.append(decode_write(record.data))
        elif type(record) is NodeRecord:
            _on_node_record(recovered, record)
    return recovered


def _on_node_record(recovered: Recovered, record: NodeRecord) -> None:
    if record.kind == IDENTITY_RECORD:
        recovered.identity = Identity.decode(record.data)
    elif record.kind == CLOCK_RECORD:
        # Use the latest bound, not the highest: the final record of a clean shutdown lowers it.
        recovered.clock_bound = int(record.data)
    elif record.kind == PEERS_RECORD:
        recovered.incarnations = decode_incarnations(record.data)
    elif record.kind == STANDING_RECORD:
        recovered.standing = decode_standing(record.data)
    elif record.kind == MAP_RECORD:
        recovered.cluster_map = members_pb2.ClusterMap.FromString(record.data)
    elif record.kind == FORMER_RECORD:
        recovered.floors = decode_floors(record.data)
    elif record.kind == ALIVE_RECORD:
        recovered.alive_ms = int(record.data)
    elif record.kind >= NODE_KINDS_KEPT:
        recovered.ring_records.setdefault(record.kind, []).append(record.data)


def encode_floors(floors: Mapping[Shard, tuple[Term, Index]]) -> bytes:
    """Serialize the last log positions of removed replicas for the WAL."""
    return json.dumps({str(shard): floor for shard, floor in floors.items()}).encode()


def decode_floors(data: bytes) -> dict[Shard, tuple[Term, Index]]:
    """Parse the result of `encode_floors`. Raise `Corrupt` if it is invalid."""
    try:
        return {int(shard): (int(term), int(index)) for shard, (term, index) in json.loads(data).items()}
    except (AttributeError, TypeError, ValueError, OverflowError, RecursionError) as error:
        raise Corrupt(f"the record of removed replicas cannot be read: {data[:40]!r}") from error
