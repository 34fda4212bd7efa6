"""Starts and stops the outgoing traffic to peers, and keeps it in line with the cluster's members."""

from __future__ import annotations

from collections.abc import Awaitable
from dataclasses import dataclass

from kvnode.observability.wal_timings import WalTimings
from kvnode.peer.heartbeats import Heartbeats
from kvnode.peer.outbox import PeerOutbox
from kvnode.peer.snapshots import Snapshots
from kvnode.protocol.placement.cluster_map import ClusterMap, peers_in
from kvnode.runtime.lifecycle import Subsystem
from kvnode.types import NodeName


@dataclass(frozen=True)
class PeerConnections(Subsystem):
    """The lifecycle adapter for the senders that keep state for each peer, most of which are compiled."""

    me: NodeName
    heartbeats: Heartbeats
    outbox: PeerOutbox
    snapshots: Snapshots
    times: WalTimings

    def start(self) -> None:
        """Send the first heartbeats and start to replicate."""
        self.heartbeats.start()
        self.outbox.start()

    def on_cluster_map(self, cluster_map: ClusterMap) -> None:
        """Connect to new members and forget removed ones."""
        peers = peers_in(cluster_map, self.me)
        self.outbox.set_peers(peers)
        self.heartbeats.set_peers(peers)
        self.snapshots.set_peers(peers)
        self.times.set_peers(peers)

    def stop(self) -> Awaitable[object]:
        """Stop sending."""
        self.heartbeats.stop()
        return self.outbox.stop()
