"""Serves `Cluster.Status` and `Cluster.Compact`, which concern only the node that receives them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from kvapi.v1 import cluster_pb2, gossip_pb2
from kvcommon import portable
from kvcommon.credential_expiry import Urgency
from kvnode import __version__, is_compiled
from kvnode.history.service import History
from kvnode.membership.split_restore import SplitRestoreDetector
from kvnode.peer.scrubber import Scrubber
from kvnode.peer.snapshot_progress import SnapshotProgress
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.routing.responses import ROLES
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.compaction import Compaction
from kvnode.runtime.driver import Driver
from kvnode.runtime.tombstone_retention import TombstoneRetention
from kvnode.security.authenticator import Authenticator
from kvnode.shard.replica import Replica
from kvnode.space.accounting import Space
from kvnode.storage.disk import Disk
from kvnode.storage.store import Store
from kvnode.storage.wal import Wal
from kvnode.types import NodeName, Origin, Seconds, Shard


@dataclass(frozen=True, kw_only=True)
class StatusHandlers:
    """Reports the state of this node's replicas, disk, peer connections and certificate."""

    me: Origin
    transport_name: str
    started_at: Seconds
    loop: asyncio.AbstractEventLoop
    own_member: Callable[[], cluster_pb2.Member]
    shard_map: ShardMap
    cluster_map: Callable[[], ClusterMap]
    detector: FailureDetector
    gossiped_record: Callable[[NodeName], gossip_pb2.MemberRecord | None]
    driver: Driver
    stored_replicas: Mapping[Shard, Replica]
    disk: Disk
    wal: Wal
    store: Store
    space: Space
    tombstone_retention: TombstoneRetention
    compaction: Compaction
    scrubber: Scrubber
    snapshot_progress: SnapshotProgress
    split_restore: SplitRestoreDetector
    authenticator: Authenticator
    etcd_ports: Mapping[str, cluster_pb2.EtcdPortStatus]
    history: History | None

    async def compact(self, request: cluster_pb2.CompactRequest) -> cluster_pb2.CompactResponse:
        """Start a compaction of the store, unless one is running."""
        self.compaction.compact()
        return cluster_pb2.CompactResponse(incarnation=self.me.incarnation)

    def _unreachable_peers(self) -> dict[NodeName, str]:
        reachability = self.detector.reachability
        return {
            name: link.advertised or self.shard_map.address(name)
            for name, link in reachability.links.items()
            if reachability.cannot_call(name, self.loop.time())
        }

    def _gossiped_peers(self) -> dict[NodeName, cluster_pb2.GossipedPeer]:
        reachability = self.detector.reachability
        reached_by_others = reachability.reached_only_by_others(self.loop.time())
        peers: dict[NodeName, cluster_pb2.GossipedPeer] = {}
        for name in reachability.links:
            record = self.gossiped_record(name)
            if record is None:
                continue
            # A stopped member's record keeps its last state, so the state counts only while it is reached.
            if name in reached_by_others:
                peers[name] = cluster_pb2.GossipedPeer(suspected_by=record.suspected_by, state=record.state)
            elif record.suspected_by:
                peers[name] = cluster_pb2.GossipedPeer(suspected_by=record.suspected_by)
        return peers

    async def status(self, request: cluster_pb2.StatusRequest) -> cluster_pb2.StatusResponse:
        """Return the status of this node."""
        tls = self.authenticator.tls
        now = time.time()
        urgency, warning = max(self.authenticator.expiry_warnings(now).values(), default=(Urgency.OK, None))
        return cluster_pb2.StatusResponse(
            node=self.own_member(),
            unreachable_peers=self._unreachable_peers(),
            broken_links=self.detector.reachability.broken_peers(self.loop.time()),
            gossiped_peers=self._gossiped_peers(),
            etcd_ports=self.etcd_ports,
            episodes=() if self.history is None else self.history.slowness,
            accepts_anonymous=tls is None or self.authenticator.settings.tls_mode != "require",
            version=__version__,
            compiled=is_compiled(),
            uptime_ms=int((self.loop.time() - self.started_at) * 1000),
            shards=[self._shard_status(replica) for replica in self.driver.replicas.values()],
            handoff_eventual=sum(
                replica.pending_writes.size
                for shard, replica in self.stored_replicas.items()
                if shard not in self.driver.replicas
            ),
            log_size_bytes=self.wal.size_bytes,
            store_size_bytes=self.store.size_bytes,
            store_used_bytes=self.space.measured.used_bytes,
            store_limit_bytes=self.space.measured.capacity.limit_bytes,
            store_full=not self.space.has_disk_space(self.me.node),
            store_full_reason=self.space.explain() if self.space.is_full else "",
            compaction=self.compaction.status,
            snapshots=self.snapshot_progress.statuses(),
            free_bytes=self.disk.free_bytes(),
            memory_bytes=portable.resident_memory_bytes(),
            out_of_space=self.driver.out_of_space,
            transport=self.transport_name,
            damaged_shards=self.scrubber.corrupt_shards,
            last_backup_s=self.cluster_map().last_backup_s,
            last_cut_s=self.cluster_map().last_cut_s,
            restoring=self.shard_map.is_restoring,
            split_restore=self.split_restore.problem,
            certificate_expires_s=int(min(certificate.expires for certificate in tls.path) - now)
            if tls
            else None,
            certificate_warning=warning,
            certificate_critical=urgency is Urgency.CRITICAL,
        )

    def _shard_status(self, replica: Replica) -> cluster_pb2.ShardStatus:
        raft = replica.raft
        machine = replica.machine
        retention = self.tombstone_retention.usage(replica)
        return cluster_pb2.ShardStatus(
            shard=replica.shard,
            role=ROLES[raft.role],
            term=raft.term,
            leader=raft.leader,
            last_index=raft.log.last_index,
            commit_index=raft.commit,
            applied_index=machine.applied,
            flushed_index=replica.flushed,
            first_index=raft.log.first_index,
            state_hash=machine.state_hash,
            pending_eventual=replica.pending_writes.size,
            superseded=machine.eventual.superseded.total,
            keys=machine.rows.keys,
            lag={peer: raft.lag(peer) for peer in raft.progress},
            archived_tombstones=machine.rows.archive.count,
            archived_tombstones_size_bytes=machine.rows.archive.size_bytes,
            tombstone_retention_ratio=retention.ratio,
            awaited_members=retention.awaited,
            quarantined=machine.eventual.quarantine.count,
        )
