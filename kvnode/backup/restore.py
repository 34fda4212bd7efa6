"""Restores a backup into an empty data directory.

The restored node starts as a single-node cluster, which the other configured nodes then join.

No revision, clock or fencing token goes backward (invariant 25). Keys keep their revisions. Every log
continues at `generation.first_index`, and every keyspace at `generation.first_revision`. The logs start after
the restored data, so a joining node receives a snapshot.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import partial

from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader, BackupKeyspace
from kvapi.v1.members_pb2 import ClusterCommand
from kvcommon.backup_format import optional_columns
from kvcommon.hashing import shard_of
from kvcommon.keyspaces import prefix_of
from kvcommon.lease_ids import OWNER_SHIFT
from kvnode.codec.messages import KeyspaceInfo
from kvnode.config.settings import Config, ConfigError
from kvnode.membership import generation
from kvnode.membership.bootstrap import single_node_map
from kvnode.protocol.lease_clock import expiry
from kvnode.protocol.placement.cluster_map import ClusterMap, record_member_name
from kvnode.protocol.raft.configuration import Configuration
from kvnode.runtime.wal_replay import IDENTITY_RECORD, MAP_RECORD, Identity, clock_record
from kvnode.shard.expiry import EXPIRING, LEASED
from kvnode.shard.keyspace.history import FOLLOWING
from kvnode.shard.keyspace.leases import etcd_id_of, lease_name, suspend_lease
from kvnode.shard.leases import lease_id
from kvnode.shard.row_layout import DATA, HISTORY
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.version import Version, row_of
from kvnode.space.capacity import check_new_directory, layout_of
from kvnode.storage import data_format
from kvnode.storage.disk import Disk
from kvnode.storage.memtable import Table
from kvnode.storage.records import HardStateRecord, NodeRecord
from kvnode.storage.store import Row, Store
from kvnode.storage.wal import Wal
from kvnode.types import Hlc, Index, Shard

COMMIT_SIZE_BYTES = 8 * 1024 * 1024
TERM = 1


def barred_nodes(config: Config, header: BackupHeader) -> list[str]:
    """Return the configured nodes that were removed earlier and must not rejoin.

    Their old certificates would become valid again if they were members.
    """
    if not config.security.credentials:
        return []
    return [name for name in config.cluster.members if name in header.removed_nodes]


def check(config: Config, header: BackupHeader) -> None:
    """Raise `ConfigError` if the backup must not be restored with this configuration."""
    if config.cluster.id == header.cluster_id:
        raise ConfigError(
            [
                f"cluster.id is {header.cluster_id!r}, the same as in the backup. A restored cluster needs a "
                "new id, so that the old nodes cannot join it. Set a new id on all nodes, for example "
                f'"{header.cluster_id[:61]}-2"'
            ]
        )
    if config.node.name in barred_nodes(config, header):
        raise ConfigError(
            [
                f"node.name is {config.node.name}, which was removed from {header.cluster_id}, and its old "
                "certificate would become valid again. Restore on another node, or give this one a new name "
                "and certificate"
            ]
        )


def first_map(
    config: Config,
    header: BackupHeader,
    uid: str,
    generation_id: int,
    now_ms: int,
    allow_underreplicated: bool,
    trust_users: bool,
) -> ClusterMap:
    """Return the initial map of the restored cluster, in which the other configured nodes are invited."""
    cluster_map = single_node_map(config, uid, generation_id)
    barred = barred_nodes(config, header)
    for name, address in sorted(config.cluster.members.items()):
        if name != config.node.name and name not in barred:
            cluster_map.members.add(name=name, address=address)
            record_member_name(cluster_map, name)
    for name in header.nodes:  # A name that is taken but does not belong to a member counts as removed.
        record_member_name(cluster_map, name)
    cluster_map.restored_members.extend(member.name for member in cluster_map.members)
    cluster_map.has_lost_history = True
    cluster_map.epoch = now_ms  # Clients must see this map as newer than the one that they have cached.
    cluster_map.access.CopyFrom(generation.inherited_rules(header.access, trust_users))
    cluster_map.restoring = not allow_underreplicated and len(cluster_map.members) > 1
    return cluster_map


def restore(
    config: Config,
    cluster_map: ClusterMap,
    header: BackupHeader,
    chunks: Iterable[BackupChunk],
    disk: Disk,
    store: Store,
    now_ms: int,
) -> list[KeyspaceInfo]:
    """Write the backup's data to an empty disk and store, and return the restored keyspaces.

    The cluster map is written last, so that no node can start on the remains of a failed restore.
    """
    me = cluster_map.members[0]
    shards = range(len(cluster_map.shards))
    check_new_directory(disk.usage(), layout_of(config.storage, 0), str(config.node.data_dir))
    data_format.upgrade_to(disk, cluster_map.level)
    wal = Wal(disk, config.storage.segment_size_bytes)
    list(wal.recover())
    wal.write(
        [NodeRecord(IDENTITY_RECORD, Identity(config.cluster.id, me.name, me.uid, 0, len(shards)).encode())]
    )
    tables = [Table(shard, store) for shard in shards]
    states = [StateMachine(table) for table in tables]
    index = generation.first_index(max(header.cut, default=0), header.taken_ms, now_ms)
    first_unused = partial(generation.first_revision, known_at_ms=header.taken_ms, now_ms=now_ms)
    generation_hlc = max(now_ms << 16, header.hlc) + 1
    latest = _Loader(store, states, generation_hlc, index, first_unused).load(chunks)
    clock = max(generation_hlc, latest + 1)
    for state in states:
        state.applied = index
        state.applied_term = TERM
        state.rows.gc_threshold = index
        # A write that started earlier may be in the backup, so its retry must not be executed.
        state.clients.horizon = clock
        # Clients take their time from this node, which may be ahead of the other leaders.
        state.clients.time = clock
        state.sequences.raise_offset(header.sequence_offset)
        state.table.put(HISTORY, generation_hlc.to_bytes(8, "big"))
        state.placement.configure(Configuration((me.name,)).to_command())
        state.before_freeze()
    states[0].placement.change_map(ClusterCommand(map=cluster_map))
    store.commit({shard: tables[shard].freeze().items() for shard in shards})
    hard_states = [HardStateRecord(shard, TERM, me.name, index) for shard in shards]
    wal.write(
        [*hard_states, clock_record(clock + 1), NodeRecord(MAP_RECORD, cluster_map.SerializeToString())]
    )
    wal.close()
    return [keyspace.info for state in states for keyspace in state.keyspaces.by_name.values()]


class _Loader:
    """Stores and counts the keys, leases and keyspaces of a backup.

    Each lease is replaced by a lease with a new native id in every shard that has keys attached to it. The
    old holder cannot renew the new lease, and an operator can revoke it. A keyspace's lease keeps the id that
    etcd's clients know, so they can renew it, as they can after a restore of etcd.
    """

    def __init__(
        self,
        store: Store,
        states: list[StateMachine],
        generation_hlc: Hlc,
        first_index: Index,
        first_unused: Callable[[KeyspaceInfo], int],
    ) -> None:
        """`first_unused` takes a keyspace of the backup, and returns a revision that it has never issued."""
        self._store = store
        self._states = states
        self._generation_hlc = generation_hlc
        self._first_index = first_index
        self._first_unused = first_unused
        self._rows: dict[Shard, list[Row]] = defaultdict(list)
        self._new_leases: dict[tuple[int, Shard], int] = {}

    def load(self, chunks: Iterable[BackupChunk]) -> Hlc:
        """Store the chunks. Return the highest HLC timestamp of their keys."""
        latest = 0
        size = 0
        for chunk in chunks:
            for keyspace in chunk.keyspaces:
                self._add_keyspace(keyspace)
            self._add_keys(chunk)
            latest = max(latest, max(chunk.hlcs, default=0))
            size += chunk.ByteSize()
            if size >= COMMIT_SIZE_BYTES:
                self._store.commit(self._rows)
                self._rows = defaultdict(list)
                size = 0
        self._store.commit(self._rows)
        return latest

    def _add_keyspace(self, saved: BackupKeyspace) -> None:
        info = KeyspaceInfo.decode(saved.info.SerializeToString())
        shard = shard_of(prefix_of(info.name), len(self._states))
        state = self._states[shard]
        keyspace = state.keyspaces.by_name.get(info.name)
        if keyspace is None:
            keyspace = state.keyspaces.create(info.name, info.created, info.state)
            keyspace.retain(info.retention or keyspace.retention)
            keyspace.set_limits(info.request_limits)
            keyspace.info.promoted_revision = info.promoted_revision
            if info.state == FOLLOWING and info.compacted > 0:  # Its initial copy is complete.
                keyspace.skip_to(info.revision)
            # The first unused revision goes to the writes that have none in the backup.
            keyspace.begin_generation(self._first_unused(info) + 1)
            keyspace.info.oldest_revision = keyspace.info.revision + 1
        for lease in saved.leases:
            granted = self._replace_lease(lease.lease, shard, lease.ttl_ms)
            state.expiry.names.add(granted, lease_name(keyspace, lease.id), lease.ttl_ms)
            if info.state == FOLLOWING:
                suspend_lease(state.expiry, granted)

    def _replace_lease(self, old_lease: int, shard: Shard, ttl_ms: int) -> int:
        if (old_lease, shard) not in self._new_leases:
            # These ids cannot collide: all later grants in this generation have indexes above `first_index`.
            index = self._first_index - len(self._new_leases)
            granted = lease_id(self._generation_hlc, index, shard, old_lease >> OWNER_SHIFT)
            self._new_leases[old_lease, shard] = granted
            self._states[shard].expiry.leases.grant(granted, ttl_ms, 0)
        return self._new_leases[old_lease, shard]

    def _add_keys(self, chunk: BackupChunk) -> None:
        rows = self._rows
        columns = (
            chunk.keys,
            chunk.values,
            chunk.revisions,
            chunk.create_revisions,
            chunk.versions,
            chunk.hlcs,
            chunk.ttls_ms,
            *(column or [0] * len(chunk.keys) for column in optional_columns(chunk)),
        )
        for key, value, revision, created, version, hlc, ttl_ms, old_lease, *in_keyspace in zip(
            *columns, strict=True
        ):
            shard = shard_of(key, len(self._states))
            state = self._states[shard]
            new = Version(
                value,
                revision=revision,
                create_revision=created,
                version=version,
                hlc=hlc,
                strong_index=revision,
            )
            if old_lease:
                lease = new.lease = self._replace_lease(old_lease, shard, ttl_ms)
                rows[shard].append((LEASED + lease.to_bytes(8, "big") + key, b""))
            elif ttl_ms:
                new.expires = expiry(0, ttl_ms)
                rows[shard].append((EXPIRING + new.expires.to_bytes(8, "big") + key, b""))
                state.expiry.keys += 1
            if (keyspace := state.keyspaces.of_key(key)) is not None:
                new.keyspace_revision = in_keyspace[0] or max(1, keyspace.info.revision - 1)
                new.keyspace_create_revision = in_keyspace[1] or new.keyspace_revision
                new.keyspace_lease = etcd_id_of(state.expiry, keyspace, new.lease)
                keyspace.count_write(key, value, None)
            rows[shard].append((DATA + key, row_of(new)))
            state.rows.keys += 1
