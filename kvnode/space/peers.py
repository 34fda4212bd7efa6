"""A leader's view of its followers' space.

Invariant: a shard accepts growth only if each voter of a majority has disk space for it after the entries
that the voter lacks. Every append response carries the follower's free space, which accounts for all entries
that it has taken. Each entry therefore counts either in that figure or in the lag.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from kvapi.v1.failure_detection_pb2 import SpaceReport
from kvnode.protocol.eventual.pending import UNLIMITED
from kvnode.protocol.raft.progress import Mode
from kvnode.protocol.raft.quorum import reached_by_majority
from kvnode.shard.replica import Replica
from kvnode.types import NodeName


def copies(replica: Replica) -> int:
    """Return how often the replica may store a new value. The history of a keyspace has a second copy."""
    return 2 if replica.machine.keyspaces.by_name else 1


def lag_bytes(leader: Replica, name: NodeName) -> int:
    """Return the space for the entries that a voter lacks, or `UNLIMITED` if some have been compacted."""
    log = leader.raft.log
    progress = leader.raft.progress.get(name)
    if progress is None:
        return 0
    # A new leader knows no match yet, but probes from where the follower's log probably ends.
    index = progress.next - 1 if progress.mode is Mode.PROBE else progress.match
    return log.size_bytes_after(index) * copies(leader) if index >= log.offset else UNLIMITED


class PeerSpace:
    """The latest reports of a node's peers. A peer that has sent none counts as having disk space."""

    def __init__(self, is_reachable: Callable[[NodeName], bool], lag_bytes_max: int) -> None:
        self._is_reachable = is_reachable
        self._lag_bytes_max = lag_bytes_max
        self.reports: dict[NodeName, SpaceReport] = {}
        self.free_store_bytes: dict[NodeName, int] = {}
        """The free disk space of the peers that have little."""

    def on_report(self, peer: NodeName, report: SpaceReport) -> None:
        """Record the report in a heartbeat."""
        self.reports[peer] = report
        self.on_disk_space(peer, report.room_bytes)

    def on_disk_space(self, peer: NodeName, free_store_bytes: int) -> None:
        """Record a peer's free disk space, which is encoded as in `SpaceReport.room_bytes`."""
        if free_store_bytes:
            self.free_store_bytes[peer] = free_store_bytes - 1
        elif self.free_store_bytes:
            self.free_store_bytes.pop(peer, None)

    def keep_only(self, names: Collection[NodeName]) -> None:
        """Forget the peers that no longer share a shard with this node."""
        self.reports = {name: report for name, report in self.reports.items() if name in names}
        self.free_store_bytes = {name: size for name, size in self.free_store_bytes.items() if name in names}

    def is_full(self, peer: NodeName) -> bool:
        """Return True if the peer has reached its limit."""
        return peer in self.reports and self.reports[peer].is_full

    def is_stuck(self, peer: NodeName) -> bool:
        """Return True if the peer falls behind for lack of space."""
        return peer in self.reports and self.reports[peer].is_stuck

    def too_small_for(self, leader: Replica, size_bytes: int) -> list[NodeName]:
        """Return the voters without space for `size_bytes`, if the shard has no majority without them."""
        fits = {name: self.free_store_bytes.get(name, UNLIMITED) >= size_bytes for name in leader.raft.voters}
        if leader.raft.configuration.has_won(
            {name: fits[name] and self._is_reachable(name) for name in fits}
        ):
            return []
        return sorted(name for name in fits if not fits[name])

    def growth_bytes_max(self, leader: Replica) -> int:
        """Return the growth that the shard may accept now."""
        if not self.free_store_bytes:
            return UNLIMITED
        sides = leader.raft.sides
        return min(
            reached_by_majority([self._growth_bytes_max_of(leader, name) for name in side]) for side in sides
        )

    def _growth_bytes_max_of(self, leader: Replica, name: NodeName) -> int:
        free_store_bytes = self.free_store_bytes.get(name, UNLIMITED)
        lacking_bytes = lag_bytes(leader, name)
        # Other leaders use the same disk space. While a voter lags, voters without space commit in its place.
        if lacking_bytes > min(free_store_bytes // 2, self._lag_bytes_max) or self.is_stuck(name):
            return 0
        return free_store_bytes - lacking_bytes
