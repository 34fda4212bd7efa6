"""Implements `kvnode force-new-cluster`: restarts a cluster that lost its quorum from one surviving node.

This breaks Raft's guarantees, so only an operator may run it, and only on a stopped node. Every entry in the
node's logs is treated as committed, and the node becomes the only voter of every shard. The cluster gets a
new generation id, so that the lost nodes are rejected if they return. Other nodes then join with empty data
directories.

The recovery commits the same transactions as a salvage, and aborts all others.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain

from kvapi.v1 import members_pb2, replication_pb2
from kvnode import rules
from kvnode.codec.messages import (
    Command,
    DecideCommand,
    ForgetCommand,
    KeyspaceStepCommand,
    ResolveCommand,
    SequenceCommand,
)
from kvnode.errors import UnusableDirectory
from kvnode.membership import generation
from kvnode.membership.replayed_log import ReplayedLog, commits_to_apply, transaction_losses
from kvnode.protocol.clock import stamp_at
from kvnode.protocol.placement.changes import awaits_handoff
from kvnode.protocol.placement.cluster_map import ClusterMap, member_of, names_in, successor
from kvnode.protocol.raft.configuration import ENTRY_CONFIGURATION, Configuration
from kvnode.protocol.raft.log import RaftLog
from kvnode.protocol.raft.role import ENTRY_COMMAND
from kvnode.protocol.two_phase_commit.messages import id_of
from kvnode.runtime.wal_replay import MAP_RECORD, Recovered, replay
from kvnode.shard.pending_rows import LOCAL, PendingWriteRows
from kvnode.shard.placement import CLUSTER_MAP
from kvnode.shard.row_layout import META, after_prefix
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.transaction_table import TransactionTable, TxnOutcome
from kvnode.storage.memtable import Change, Table
from kvnode.storage.records import EntryRecord, HardStateRecord, NodeRecord, Record
from kvnode.storage.store import Store
from kvnode.storage.wal import Wal
from kvnode.types import Entry, Hlc, Index, NodeName, Shard, Term, Txn


@dataclass(frozen=True, slots=True)
class Survivor:
    """The state recovered from the data directory of the surviving node."""

    me: NodeName
    cluster_id: str
    cluster_map: ClusterMap
    recovered: Recovered
    ends: dict[Shard, tuple[Term, Index]]
    """The term and index of the last log entry of each shard that the node hosts."""
    shards: dict[Shard, ReplayedLog]
    """The state of each of those shards after that entry. `force_new_cluster` changes it."""
    transaction_losses: list[str]
    """The transactions that the new cluster has only in part, as sentences for the operator."""

    @property
    def others(self) -> list[NodeName]:
        """The other members, which the new cluster drops."""
        return [member.name for member in self.cluster_map.members if member.name != self.me]

    @property
    def missing(self) -> list[Shard]:
        """The shards that have no replica on this node."""
        return [shard for shard in range(len(self.cluster_map.shards)) if shard not in self.ends]


def read_survivor(wal: Wal, store: Store, path: str) -> Survivor:
    """Read the surviving node's state, leaving the WAL ready for writes.

    Raises:
        UnusableDirectory: The directory at `path` does not belong to a cluster.
        Corrupt: The WAL or the store cannot be read, or a log cannot be applied.
    """
    recovered = replay(wal.recover())
    if recovered.identity is None or recovered.cluster_map is None:
        raise UnusableDirectory(f"{path} belongs to no cluster, so there is nothing to recover")
    recovered.follow_store(store)
    stored = store.get(0, CLUSTER_MAP)
    maps = [recovered.cluster_map, *([members_pb2.ClusterMap.FromString(stored)] if stored else [])]
    # Shard 0 may have committed a split to which this node has not switched.
    latest = max((each for each in maps if each.splits == maps[0].splits), key=lambda each: each.epoch)
    me = recovered.identity.node
    ends = {}
    shards = {}
    for shard, placement in enumerate(latest.shards):
        # Ignore shards that are still moving to this node, because their data may be incomplete.
        if me in names_in(placement.now):
            position = StateMachine.position(store.get(shard, META))
            entries = recovered.shard(shard).log(shard, position.index, position.term, 1 << 62)
            if entries.last_index:
                ends[shard] = (entries.last_term, entries.last_index)
                shards[shard] = ReplayedLog(shard, Table(shard, store), entries)
    losses = transaction_losses(shards)
    return Survivor(me, recovered.identity.cluster_id, latest, recovered, ends, shards, losses)


def force_new_cluster(
    survivor: Survivor, wal: Wal, store: Store, generation_id: int, now_ms: int, trust_users: bool
) -> None:
    """Make this node the only member of the cluster.

    After a crash or an error, the call can be repeated with a new result of `read_survivor`.

    Args:
        survivor: The result of `read_survivor`.
        wal: The node's WAL, which has already been replayed.
        store: The node's store.
        generation_id: A random 64-bit id for the new generation.
        now_ms: This host's time in Unix milliseconds.
        trust_users: If False, all users are suspended.

    Raises:
        Corrupt: A row that the recovery writes is corrupt. Nothing has been written.
    """
    new_map = _single_member_map(survivor, generation_id)
    if new_map.HasField("access"):
        new_map.access.CopyFrom(generation.inherited_rules(new_map.access, trust_users))
    records: list[Record] = [NodeRecord(MAP_RECORD, new_map.SerializeToString())]
    rows: dict[Shard, Iterable[Change]] = {}
    commits = commits_to_apply(survivor.shards, survivor.recovered.clock_bound)
    for shard in survivor.ends:
        entries = _last_entries(survivor, shard, new_map)
        records += [EntryRecord(shard, entry.index, entry.term, entry.kind, entry.data) for entry in entries]
        records.append(HardStateRecord(shard, entries[-1].term, survivor.me, entries[-1].index))
        rows[shard] = _recovered_rows(survivor, store, shard, entries, commits, now_ms)
    # One WAL batch switches to the new generation. The store then skips the indexes and the keyspaces'
    # revisions that the lost nodes may have used.
    wal.write(records)
    store.commit(rows)


def check_finished(log: RaftLog, flushed: Index, path: str) -> None:
    """Raise `UnusableDirectory` if `force_new_cluster` has written a shard's log, but not its rows.

    The node would reuse the revisions of the lost nodes (invariant 25). `flushed` is the store's position.
    """
    for index in range(flushed + 1, log.last_index + 1):
        entry = log.entry(index)
        if entry.kind == ENTRY_CONFIGURATION and Command.decode(entry.data).begins_history:
            raise UnusableDirectory(f"kvnode force-new-cluster did not finish in {path}: run it again")


def _last_entries(survivor: Survivor, shard: Shard, new_map: ClusterMap) -> list[Entry]:
    """Return the entries that end the shard's log in the old generation."""
    last_term, last = survivor.ends[shard]
    term = max(survivor.recovered.shard(shard).hard_state.term, last_term) + 1
    hlc = survivor.recovered.clock_bound
    configure = replication_pb2.Command(hlc=hlc, configure=Configuration((survivor.me,)).to_command())
    # Tokens and lease ids from the lost generation must not match anything in the new one.
    configure.begins_history = True
    entries = [Entry(last + 1, term, ENTRY_CONFIGURATION, configure.SerializeToString())]
    if shard == 0:
        # An expected epoch of 0 replaces the map unconditionally.
        change = replication_pb2.Command(
            hlc=hlc, cluster=members_pb2.ClusterCommand(expected_epoch=0, map=new_map)
        )
        entries.append(Entry(last + 2, term, ENTRY_COMMAND, change.SerializeToString()))
    return entries


def _writes_through_gaps(survivor: Survivor, store: Store, shard: Shard) -> Iterator[Command]:
    """Yield commands that sequence each origin's pending writes through its last gap. Apply each at once.

    The writes of a gap were in the lost part of the log, so the later ones would wait for them forever.
    """
    flushed = PendingWriteRows().read(store.scan(shard, LOCAL, after_prefix(LOCAL)))
    writes = (*flushed, *survivor.recovered.shard(shard).eventual)
    held = {(write.origin, write.sequence): write for write in writes}
    ordered = sorted(held)
    after_gap = {
        origin: sequence
        for origin, sequence in ordered
        if (origin, sequence - held[origin, sequence].skipped - 1) not in held
    }
    machine = survivor.shards[shard].machine
    sequenced = machine.eventual.sequenced
    for origin, sequence in ordered:
        if sequenced[origin] < sequence <= after_gap[origin] and sequenced[origin] + 1 < after_gap[origin]:
            sequenced[origin] = sequence - 1
            command = SequenceCommand(writes=[held[origin, sequence].to_message()])
            yield Command(hlc=survivor.recovered.clock_bound, sequence=command)
            if machine.eventual.blocked.work >= rules.ENTRY_WORK_MAX:
                yield from _deletion_steps(machine, survivor.recovered.clock_bound)


def _deletion_steps(machine: StateMachine, hlc: Hlc) -> Iterator[Command]:
    """Yield the commands that finish all deletions, which releases the writes that they block."""
    for name, keyspace in machine.keyspaces.by_name.items():
        while keyspace.deletion is not None:
            yield Command(hlc=hlc, keyspace_step=KeyspaceStepCommand(keyspace=name))


def _recovered_rows(
    survivor: Survivor,
    store: Store,
    shard: Shard,
    last_entries: list[Entry],
    commits: Mapping[Txn, TxnOutcome],
    now_ms: int,
) -> Iterable[Change]:
    """Return the rows that the shard's whole log and `commits` change, with all counters moved ahead."""
    replayed = survivor.shards[shard]
    machine = replayed.machine
    for entry in last_entries:
        replayed.apply(entry)
    alive_ms = survivor.recovered.alive_ms
    machine.applied = generation.first_index(last_entries[-1].index, alive_ms, now_ms)
    for keyspace in machine.keyspaces.by_name.values():
        keyspace.begin_generation(generation.first_revision(keyspace.info, alive_ms, now_ms))
    # These writes come after the jump, so that they reuse no revision of a keyspace (invariant 25).
    completions = _completions(shard, machine.transactions, commits, survivor.recovered.clock_bound)
    for command in chain(completions, _writes_through_gaps(survivor, store, shard)):
        replayed.apply(Entry(machine.applied + 1, machine.applied_term, ENTRY_COMMAND, command.encode()))
    # A stored result may report writes that another shard has lost. And a transaction that this shard has
    # lost may have taken effect in another, so its retry must not execute either (invariant 12).
    # The lost nodes may have run until now. If this clock is ahead, `SessionExpired` gives clients a start
    # time that the shard accepts, and no node's clock moves.
    machine.clients.forget_all(max(survivor.recovered.clock_bound, stamp_at(now_ms)))
    machine.before_freeze()
    return replayed.table.freeze().items()


def _completions(
    shard: Shard, transactions: TransactionTable, commits: Mapping[Txn, TxnOutcome], hlc: Hlc
) -> Iterator[Command]:
    """Yield the commands that end a shard's transactions. Apply each before taking the next.

    The running node cannot do this. A push aborts a transaction whose anchor has lost the decision, even if
    a participant has applied the commit. An anchor resends a commit forever to a shard that lost its vote.
    And a remaining lock could block more of the pending writes than one entry may apply (invariant 48).
    """
    for txn, vote in list(transactions.prepared.items()):
        end = commits.get(txn, TxnOutcome(committed=False))
        name = id_of(txn)
        if vote.command.anchor == shard:
            decide = DecideCommand(
                transaction=name, commit=end.committed, succeeded=end.succeeded, committed_at=end.committed_at
            )
            yield Command(hlc=hlc, decide=decide)
        else:
            resolve = ResolveCommand(
                transaction=name, commit=end.committed, succeeded=end.succeeded, committed_at=end.committed_at
            )
            yield Command(hlc=hlc, resolve=resolve)
    if transactions.unresolved_commits:
        names = [id_of(txn) for txn in transactions.unresolved_commits]
        yield Command(hlc=hlc, forget=ForgetCommand(transactions=names))


def _single_member_map(survivor: Survivor, generation_id: int) -> ClusterMap:
    new_map = successor(survivor.cluster_map)
    # Skip every epoch that the lost nodes or the rest of this log may contain.
    new_map.epoch += 1_000
    new_map.history = generation_id
    new_map.has_lost_history = True
    new_map.ClearField("split")
    mine = member_of(new_map, survivor.me)
    assert mine is not None
    if awaits_handoff(mine):
        mine.cordoned = False
    mine.ClearField("plan")
    kept = members_pb2.MapMember()
    kept.CopyFrom(mine)
    del new_map.members[:]
    new_map.members.append(kept)
    for shard in new_map.shards:
        shard.Clear()
        shard.now.voters.append(survivor.me)
    return new_map
