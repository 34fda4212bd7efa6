"""From a backup to the data directory of a cluster of one, which has invited the other nodes of its configuration.

Invariant 25: no revision, clock or token goes back. Keys keep their revisions, and every log goes on at the time of the restore
in microseconds. No shard takes a million entries a second, so that is above whatever the lost cluster gave out after the
backup, and above whatever an earlier restore of the same file did. The logs begin behind the data: who joins gets a snapshot.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader
from kvapi.v1.members_pb2 import ClusterCommand
from kvclient.hashing import shard_of
from kvnode.config.settings import Config, ConfigError
from kvnode.members.newcomer import found_alone
from kvnode.protocol.lease_clock import expiry
from kvnode.protocol.placement.cluster_map import ClusterMap, take_name
from kvnode.protocol.raft.configuration import Configuration
from kvnode.runtime.recovery import IDENTITY_RECORD, MAP_RECORD, Identity, clock_record
from kvnode.shard.expiry import EXPIRING
from kvnode.shard.state import DATA, HISTORY, State
from kvnode.shard.version import encode_version
from kvnode.storage import data_format
from kvnode.storage.disk import Disk
from kvnode.storage.log import Log
from kvnode.storage.records import HardStateRecord, NodeRecord
from kvnode.storage.store import Row, Store
from kvnode.storage.table import Table
from kvnode.types import Hlc, Shard

COMMIT_SIZE_BYTES = 8 * 1024 * 1024
AHEAD_MS_MAX = 60_000
"""How far a backup's clock may be ahead of this host's."""
TERM = 1


def check(config: Config, header: BackupHeader, now_ms: int) -> None:
    """Raises `ConfigError` where the backup must not be restored so."""
    if config.cluster.id == header.cluster_id:
        why = f"is {header.cluster_id!r}, as that of the backup; a restored cluster is another one, and old nodes must not fit"
        raise ConfigError([f'cluster.id {why}. Set it to "{header.cluster_id[:61]}-2", say, in the files of all nodes'])
    if (ahead_ms := max(header.hlc >> 16, max(header.cut, default=0) // 1000) - now_ms) > AHEAD_MS_MAX:
        raise ConfigError([f"the backup is {ahead_ms // 1000:,} s ahead of this host's clock, on which revisions rest: set it"])


def first_map(config: Config, header: BackupHeader, uid: str, history: int, now_ms: int, serves_alone: bool) -> ClusterMap:
    """With the backup's users and roles; `history`: 64 random bits."""
    cluster_map = found_alone(config, uid, history)
    for name, address in sorted(config.cluster.members.items()):
        if name != config.node.name:
            cluster_map.members.add(name=name, address=address)
            take_name(cluster_map, name)
    cluster_map.epoch = now_ms  # Clients take it for newer than theirs.
    cluster_map.access.CopyFrom(header.access)
    cluster_map.restoring = not serves_alone and len(cluster_map.members) > 1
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
    me, shards = cluster_map.members[0], range(config.cluster.shards)
    data_format.raise_to(disk, cluster_map.level)
    log = Log(disk, config.storage.segment_size_bytes)
    list(log.recover())
    log.write([NodeRecord(IDENTITY_RECORD, Identity(config.cluster.id, me.name, me.uid, 0, len(shards)).encode())])
    store.add_checksums()
    tables = [Table(shard, store) for shard in shards]
    states = [State(table) for table in tables]
    clock = max(now_ms << 16, header.hlc, _fill(store, states, chunks)) + 1
    index = max(now_ms * 1000, max(header.cut, default=0) + 1)
    for state in states:
        state.applied, state.applied_term, state.horizon = index, TERM, index
        state.clients.horizon = clock  # A write that was begun before may be in the backup: it is not executed again.
        state.table.put(HISTORY, clock.to_bytes(8, "big"))
        state.place.configure(Configuration((me.name,)).to_command())
        state.before_freeze()
    states[0].place.change_map(ClusterCommand(map=cluster_map))
    store.commit({shard: tables[shard].freeze().items() for shard in shards})
    promises = [HardStateRecord(shard, TERM, me.name, index) for shard in shards]
    log.write([*promises, clock_record(clock + 1), NodeRecord(MAP_RECORD, cluster_map.SerializeToString())])
    log.close()


def _fill(store: Store, states: list[State], chunks: Iterable[BackupChunk]) -> Hlc:
    """Stores and counts the keys; answers their latest stamp."""
    rows: dict[Shard, list[Row]] = defaultdict(list)
    latest = size = 0
    for chunk in chunks:
        columns = chunk.keys, chunk.values, chunk.revisions, chunk.create_revisions, chunk.versions, chunk.hlcs, chunk.ttls_ms
        for key, value, revision, created, number, hlc, ttl_ms in zip(*columns, strict=True):
            shard, expires = shard_of(key, len(states)), expiry(0, ttl_ms) if ttl_ms else 0
            rows[shard].append((DATA + key, encode_version(revision, created, number, hlc, revision, "", 0, value, expires)))
            states[shard].keys += 1
            if expires:
                rows[shard].append((EXPIRING + expires.to_bytes(8, "big") + key, b""))
                states[shard].expiry.keys += 1
        latest, size = max(latest, max(chunk.hlcs, default=0)), size + chunk.ByteSize()
        if size >= COMMIT_SIZE_BYTES:
            store.commit(rows)
            rows, size = defaultdict(list), 0
    store.commit(rows)
    return latest
