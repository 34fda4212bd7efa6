"""Bounds the unflushed records of a node, which take both memory and the WAL (invariants 15 and 31).

An entry is first uncommitted, then committed, then applied, and finally flushed. Each stage has its own limit
in `Layout`, and waits only for the later stages, so the limits cannot deadlock. A stage accepts an entry of
any size while it is below its limit.

A follower always takes its leader's uncommitted entries up to the first one of that leader's term, because
none of them can commit before that (Ongaro 2014, section 3.6.2). The leader's own limits bound them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvnode.codec.messages import LogEntry
from kvnode.shard.replica import Replica
from kvnode.shard.space_budget import ENTRY_OVERHEAD_BYTES
from kvnode.space.capacity import Layout
from kvnode.types import Index, Shard

_LEADERS_SHARE: Final = 4
"""A node may always propose this fraction of its limit, so that a stalled shard does not block the others."""


def _bytes_after(replica: Replica, index: Index) -> int:
    log = replica.raft.log
    return log.size_bytes_after(index) + ENTRY_OVERHEAD_BYTES * max(0, log.last_index - index)


def unapplied_bytes(replica: Replica) -> int:
    """Return the size of the replica's entries that are not applied."""
    return _bytes_after(replica, replica.applied)


def pending_totals(replicas: Iterable[Replica]) -> tuple[int, int]:
    """Return the number and the size of the replicas' pending eventual writes."""
    count = 0
    size_bytes = 0
    for replica in replicas:
        count += replica.pending_writes.size
        size_bytes += replica.pending_writes.size_bytes
    return count, size_bytes


class LogBudget:
    """Decides how many more bytes each stage of a node's log may take."""

    def __init__(self, layout: Layout, replicas: dict[Shard, Replica]) -> None:
        self._layout = layout
        self._replicas = replicas
        self.eventual_bytes = 0
        """The size of the records of the eventual writes that no flush has covered."""
        self._unapplied_bytes_max = 0
        """An estimate that only grows between two calls of `measure`, which spares each write a sum."""

    def measure(self) -> int:
        """Return the size of all unapplied entries."""
        self._unapplied_bytes_max = sum(unapplied_bytes(replica) for replica in self._replicas.values())
        return self._unapplied_bytes_max

    def proposed_bytes(self) -> int:
        """Return the size of the unapplied entries of the shards that this node leads."""
        return sum(unapplied_bytes(replica) for replica in self._replicas.values() if replica.is_leader)

    def applied_bytes(self) -> int:
        """Return the size of the applied entries that a flush can store."""
        return sum(
            _bytes_after(replica, replica.flushed) - unapplied_bytes(replica)
            for replica in self._replicas.values()
            if not (replica.is_damaged or replica.installing)
        )

    def free_eventual_log_bytes(self) -> int:
        """Return the size of the eventual writes that the node may record before the next flush ends."""
        return self._layout.eventual_bytes - self.eventual_bytes

    def free_proposal_log_bytes(self) -> int:
        """Return the size of the entries that this node's leaders may propose now."""
        limit_bytes = self._layout.proposed_bytes
        if 2 * self._unapplied_bytes_max < limit_bytes:
            return limit_bytes - self._unapplied_bytes_max
        return max(limit_bytes - self.measure(), limit_bytes // _LEADERS_SHARE - self.proposed_bytes())

    def on_appended(self, size_bytes: int) -> None:
        """Record that a replica has appended an entry with `size_bytes` of data."""
        self._unapplied_bytes_max += size_bytes + ENTRY_OVERHEAD_BYTES

    def fits_share(self, replica: Replica, entries: list[LogEntry]) -> bool:
        """Return True if a follower stays within its equal share, which other shards cannot take from it."""
        size_bytes = unapplied_bytes(replica)
        for entry in entries:
            size_bytes += len(entry.data) + ENTRY_OVERHEAD_BYTES
        return 2 * size_bytes * len(self._replicas) <= self._layout.committed_bytes

    def entries_to_take(self, replica: Replica, entries: list[LogEntry], committed: int, term: int) -> int:
        """Return how many new entries of the leader of `term` fit. The first `committed` are committed."""
        free_committed_bytes = self._layout.committed_bytes
        free_uncommitted_bytes = self._layout.uncommitted_bytes
        for each in self._replicas.values():
            uncommitted_bytes = _bytes_after(each, max(each.applied, each.raft.commit))
            free_uncommitted_bytes -= uncommitted_bytes
            if replica.is_damaged or not each.is_damaged:  # A repair must not hold up the intact shards.
                free_committed_bytes -= unapplied_bytes(each) - uncommitted_bytes
        can_commit = committed < 0 and replica.raft.log.last_term == term
        for count, entry in enumerate(entries):
            if free_committed_bytes <= 0 or (can_commit and free_uncommitted_bytes <= 0):
                return count
            if count < committed:
                free_committed_bytes -= len(entry.data) + ENTRY_OVERHEAD_BYTES
            else:
                free_uncommitted_bytes -= len(entry.data) + ENTRY_OVERHEAD_BYTES
                can_commit = entry.term == term
        return len(entries)
