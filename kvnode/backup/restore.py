"""From a backup to the data directory of a cluster of one, which has invited the other nodes of its configuration.

Invariant 25: no revision, clock or fencing token goes back. Keys keep their revisions, and every log continues at
`generation.first_index`. The logs begin behind the data, so a node that joins receives a snapshot.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader
from kvapi.v1.members_pb2 import ClusterCommand
from kvcommon.hashing import shard_of
from kvcommon.lease_ids import OWNER_SHIFT
from kvnode.config.settings import Config, ConfigError
from kvnode.membership import generation
from kvnode.membership.bootstrap import found_alone
from kvnode.protocol.lease_clock import expiry
from kvnode.protocol.placement.cluster_map import ClusterMap, take_name
from kvnode.protocol.raft.configuration import Configuration
from kvnode.runtime.wal_replay import IDENTITY_RECORD, MAP_RECORD, Identity, clock_record
from kvnode.shard.expiry import EXPIRING, LEASED
from kvnode.shard.leases import lease_id
from kvnode.shard.state import DATA, HISTORY
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.version import encode_version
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
    """Return the configured nodes that had been removed, and whose certificates would be valid again if they were members."""
    return (
        [name for name in config.cluster.members if name in header.removed_nodes]
        if config.security.credentials
        else []
    )


def check(config: Config, header: BackupHeader) -> None:
    """Raise `ConfigError` if the backup must not be restored with this configuration."""
    if config.cluster.id == header.cluster_id:
        why = f"is {header.cluster_id!r}, as that of the backup; a restored cluster is another one, and old nodes must not fit"
        raise ConfigError(
            [f'cluster.id {why}. Set it to "{header.cluster_id[:61]}-2", say, in the files of all nodes']
        )
    if config.node.name in barred_nodes(config, header):
        why = f"is {config.node.name}, which was removed from {header.cluster_id}; its old certificate would be a member's again"
        raise ConfigError(
            [f"node.name {why}. Restore on another node, or give this one a new name and certificate"]
        )


def first_map(
    config: Config,
    header: BackupHeader,
    uid: str,
    history: int,
    now_ms: int,
    allow_underreplicated: bool,
    trust_users: bool,
) -> ClusterMap:
    """Return the map of the restored cluster, which has invited the other configured nodes. `history` is 64 random bits."""
    cluster_map = found_alone(config, uid, history)
    barred = barred_nodes(config, header)
    for name, address in sorted(config.cluster.members.items()):
        if name != config.node.name and name not in barred:
            cluster_map.members.add(name=name, address=address)
            take_name(cluster_map, name)
    for name in header.nodes:  # A name that is taken and is no member's counts as removed.
        take_name(cluster_map, name)
    cluster_map.restored_members.extend(member.name for member in cluster_map.members)
    cluster_map.has_lost_history = True
    cluster_map.epoch = now_ms  # Clients take it for newer than theirs.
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
) -> None:
    """Into an empty disk and store. The map is written last: no node starts on what an error or a crash leaves."""
    me = cluster_map.members[0]
    shards = range(config.cluster.shards)
    data_format.raise_to(disk, cluster_map.level)
    log = Wal(disk, config.storage.segment_size_bytes)
    list(log.recover())
    log.write(
        [NodeRecord(IDENTITY_RECORD, Identity(config.cluster.id, me.name, me.uid, 0, len(shards)).encode())]
    )
    store.add_checksums()
    tables = [Table(shard, store) for shard in shards]
    states = [StateMachine(table) for table in tables]
    index = generation.first_index(max(header.cut, default=0), header.taken_ms, now_ms)
    history = max(now_ms << 16, header.hlc) + 1
    clock = max(history, _fill(store, states, chunks, history, index) + 1)
    for state in states:
        state.applied = index
        state.applied_term = TERM
        state.horizon = index
        state.clients.horizon = (
            clock  # A write that was begun before may be in the backup: it is not executed again.
        )
        state.clients.time = (
            clock  # Clients take their time from this node, which may be ahead of the other leaders.
        )
        state.sequences.raise_offset(header.sequence_offset)
        state.table.put(HISTORY, history.to_bytes(8, "big"))
        state.place.configure(Configuration((me.name,)).to_command())
        state.before_freeze()
    states[0].place.change_map(ClusterCommand(map=cluster_map))
    store.commit({shard: tables[shard].freeze().items() for shard in shards})
    promises = [HardStateRecord(shard, TERM, me.name, index) for shard in shards]
    log.write([*promises, clock_record(clock + 1), NodeRecord(MAP_RECORD, cluster_map.SerializeToString())])
    log.close()


def _fill(
    store: Store, states: list[StateMachine], chunks: Iterable[BackupChunk], history: Hlc, first_index: Index
) -> Hlc:
    """Store and count the keys. Return their latest stamp.

    Each lease is replaced by one with a new id in every shard that has keys of it. Its holder cannot renew that one, and an
    operator can revoke it.
    """
    rows: dict[Shard, list[Row]] = defaultdict(list)
    new_leases: dict[tuple[int, Shard], int] = {}
    latest = size = 0
    for chunk in chunks:
        columns = (
            chunk.keys,
            chunk.values,
            chunk.revisions,
            chunk.create_revisions,
            chunk.versions,
            chunk.hlcs,
            chunk.ttls_ms,
        )
        old_leases = chunk.leases or [0] * len(chunk.keys)
        for key, value, revision, created, number, hlc, ttl_ms, old_lease in zip(
            *columns, old_leases, strict=True
        ):
            shard = shard_of(key, len(states))
            state = states[shard]
            expires = lease = 0
            if old_lease:
                if (old_lease, shard) not in new_leases:
                    # No grant of this history has an index that is not above the first.
                    granted = lease_id(
                        history, first_index - len(new_leases), shard, old_lease >> OWNER_SHIFT
                    )
                    new_leases[old_lease, shard] = granted
                    state.expiry.leases.grant(granted, ttl_ms, 0)
                lease = new_leases[old_lease, shard]
                rows[shard].append((LEASED + lease.to_bytes(8, "big") + key, b""))
            elif ttl_ms:
                expires = expiry(0, ttl_ms)
                rows[shard].append((EXPIRING + expires.to_bytes(8, "big") + key, b""))
                state.expiry.keys += 1
            row = encode_version(revision, created, number, hlc, revision, "", 0, value, expires, lease)
            rows[shard].append((DATA + key, row))
            state.keys += 1
        latest = max(latest, max(chunk.hlcs, default=0))
        size += chunk.ByteSize()
        if size >= COMMIT_SIZE_BYTES:
            store.commit(rows)
            rows = defaultdict(list)
            size = 0
    store.commit(rows)
    return latest
