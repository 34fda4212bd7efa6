"""A cluster that has lost the majority of its disks goes on from one node that has the data: `kvnode force-new-cluster`.

This gives up what Raft guarantees, and so only a person may do it, on a node that does not run. Everything that the node's logs
hold is taken for committed; it becomes the only voter of every shard, and the cluster gets another `history`, so that the lost
nodes, should they turn up again, are refused. Other nodes then join as empty ones.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from kvapi.v1 import members_pb2, replication_pb2
from kvnode.errors import UnusableDirectory
from kvnode.membership import generation
from kvnode.protocol.placement.cluster_map import ClusterMap, member_of, successor
from kvnode.protocol.raft.configuration import ENTRY_CONFIGURATION, Configuration
from kvnode.protocol.raft.role import ENTRY_COMMAND
from kvnode.runtime.wal_replay import MAP_RECORD, Recovered, replay
from kvnode.shard.placement import CLUSTER_MAP
from kvnode.shard.state import META
from kvnode.shard.state_machine import StateMachine
from kvnode.storage.memtable import Change, Table
from kvnode.storage.records import EntryRecord, HardStateRecord, NodeRecord, Record
from kvnode.storage.store import Store
from kvnode.storage.wal import Wal
from kvnode.types import Entry, Index, NodeName, Shard, Term


@dataclass(frozen=True, slots=True)
class Survivor:
    """What is on the disk of the node that shall go on."""

    me: NodeName
    cluster_id: str
    cluster_map: ClusterMap
    recovered: Recovered
    ends: dict[Shard, tuple[Term, Index]]
    """Where the log of each shard that it holds ends."""

    @property
    def others(self) -> list[NodeName]:
        """Members that are given up."""
        return [member.name for member in self.cluster_map.members if member.name != self.me]

    @property
    def missing(self) -> list[Shard]:
        """Shards that have no copy here."""
        return [shard for shard in range(len(self.cluster_map.shards)) if shard not in self.ends]


def examine(log: Wal, store: Store, where: str) -> Survivor:
    """Reads what there is; the log may be written afterwards. Raises `UnusableDirectory`, `Corrupt`."""
    recovered = replay(log.recover())
    if recovered.identity is None or recovered.cluster_map is None:
        raise UnusableDirectory(f"{where} belongs to no cluster: there is nothing to recover from")
    stored = store.get(0, CLUSTER_MAP)
    maps = [recovered.cluster_map, *([members_pb2.ClusterMap.FromString(stored)] if stored else [])]
    latest = max(maps, key=lambda one: one.epoch)
    me = recovered.identity.node
    ends = {}
    for shard, place in enumerate(latest.shards):
        # (Of a shard that is on its way here only a part may have come.)
        if me in [*place.now.voters, *place.now.followers]:
            position = StateMachine.position(store.get(shard, META))
            entries = recovered.shard(shard).log(shard, position.index, position.term, 1 << 62)
            if entries.last_index:
                ends[shard] = (entries.last_term, entries.last_index)
    return Survivor(me, recovered.identity.cluster_id, latest, recovered, ends)


def force_new_cluster(
    survivor: Survivor, log: Wal, store: Store, history: int, now_ms: int, trust_users: bool
) -> None:
    """Make this node the whole cluster. After a crash or an error it may be repeated.

    Args:
        survivor: What `examine` has found.
        log: The node's log, which has been read.
        store: The node's store.
        history: 64 random bits.
        now_ms: This host's time in Unix milliseconds.
        trust_users: See `generation.inherited_rules`.

    Raises:
        Corrupt: A shard's log cannot be applied. Nothing has been written then.
    """
    new_map = _map_of_one(survivor, history)
    if new_map.HasField("access"):
        new_map.access.CopyFrom(generation.inherited_rules(new_map.access, trust_users))
    records: list[Record] = [NodeRecord(MAP_RECORD, new_map.SerializeToString())]
    rows: dict[Shard, Iterable[Change]] = {}
    for shard in survivor.ends:
        entries = _last_entries(survivor, shard, new_map)
        records += [EntryRecord(shard, one.index, one.term, one.kind, one.data) for one in entries]
        records.append(HardStateRecord(shard, entries[-1].term, survivor.me, entries[-1].index))
        index = generation.first_index(entries[-1].index, survivor.recovered.alive_ms, now_ms)
        rows[shard] = _rows_at(index, survivor, shard, store, entries)
    # One batch switches to the new generation. The store then jumps over the indexes that the lost nodes may have used.
    log.write(records)
    store.commit(rows)


def _last_entries(survivor: Survivor, shard: Shard, new_map: ClusterMap) -> list[Entry]:
    """Return the entries that end the shard's log in the old generation."""
    last_term, last = survivor.ends[shard]
    term = max(survivor.recovered.shard(shard).hard_state.term, last_term) + 1
    hlc = survivor.recovered.clock_bound
    configure = replication_pb2.Command(hlc=hlc, configure=Configuration((survivor.me,)).to_command())
    configure.begins_history = True  # Tokens and lease ids of what is lost name nothing new.
    entries = [Entry(last + 1, term, ENTRY_CONFIGURATION, configure.SerializeToString())]
    if shard == 0:
        # This map replaces whichever one the log has come to.
        change = replication_pb2.Command(
            hlc=hlc, cluster=members_pb2.ClusterCommand(expected_epoch=0, map=new_map)
        )
        entries.append(Entry(last + 2, term, ENTRY_COMMAND, change.SerializeToString()))
    return entries


def _rows_at(
    index: Index, survivor: Survivor, shard: Shard, store: Store, last_entries: list[Entry]
) -> Iterable[Change]:
    """Apply the shard's whole log in memory. Return the changed rows, with `index` as the applied index."""
    table = Table(shard, store)
    machine = StateMachine(table)
    raft_log = survivor.recovered.shard(shard).log(shard, machine.applied, machine.applied_term, 1 << 62)
    unapplied = [raft_log.entry(at) for at in range(machine.applied + 1, raft_log.last_index + 1)]
    for entry in unapplied + last_entries:
        machine.apply(entry)
        machine.events.reset(entry.index)
    machine.applied = index
    machine.before_freeze()
    return table.freeze().items()


def _map_of_one(survivor: Survivor, history: int) -> ClusterMap:
    new_map = successor(survivor.cluster_map)
    # Above every epoch that the lost nodes, or the rest of this log, may know.
    new_map.epoch += 1_000
    new_map.history = history
    new_map.has_lost_history = True
    mine = member_of(new_map, survivor.me)
    assert mine is not None
    mine.ClearField("plan")
    kept = members_pb2.MapMember()
    kept.CopyFrom(mine)
    del new_map.members[:]
    new_map.members.append(kept)
    for shard in new_map.shards:
        shard.Clear()
        shard.now.voters.append(survivor.me)
    return new_map
