"""Bounds the committed entries that a follower holds in memory and has not applied (invariant 15).

Invariant: while a node's backlog is at its limit, only a replica with less than an equal share takes entries.
The backlog therefore stays below twice the limit, plus the entries that were in flight.

Uncommitted entries do not count, because their leader bounds them. A new leader's first entry, without which
they cannot commit, thus waits only for work that the follower can do by itself.
"""

from __future__ import annotations

from typing import Final

from kvnode import limits
from kvnode.shard.replica import Replica
from kvnode.types import Shard

_ENTRY_OVERHEAD_BYTES: Final = 160
"""The approximate memory of an entry's objects, without its data."""


def _size_bytes(replica: Replica) -> int:
    log = replica.raft.log
    commit = max(replica.applied, replica.raft.commit)
    data_bytes = log.size_bytes_after(replica.applied) - log.size_bytes_after(commit)
    return data_bytes + _ENTRY_OVERHEAD_BYTES * (commit - replica.applied)


def is_backlog_full(replica: Replica, replicas: dict[Shard, Replica]) -> bool:
    """Return True if one of a node's replicas must apply entries before it takes more."""
    size_bytes_max = limits.APPLY_BACKLOG_SIZE_BYTES_MAX
    return (
        _size_bytes(replica) * len(replicas) >= size_bytes_max
        and sum(_size_bytes(each) for each in replicas.values()) >= size_bytes_max
    )
