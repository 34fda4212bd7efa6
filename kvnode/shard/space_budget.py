"""The interface through which a replica asks its node for disk space (invariant 31)."""

from __future__ import annotations

from enum import Enum
from typing import Final, Protocol

from kvnode.codec.messages import LogEntry
from kvnode.types import NodeName, Shard, Term

ENTRY_OVERHEAD_BYTES: Final = 224
"""The approximate memory of an unflushed entry's objects, without its data."""


class Growth(Enum):
    """The possible effect of a write on the size of the store."""

    ADDS = "adds"
    """The write may store a value or a lease. A full node rejects it."""
    RESIDUE = "residue"
    """The write frees nothing and temporarily adds a tombstone or a result. It may use half of the reserve.
    """
    FREES = "frees"
    """The write deletes a key that exists. Its `SpaceAllowance` limits what it stores in the key's place."""
    ESSENTIAL = "essential"
    """The write completes earlier work or keeps the cluster running. A full node accepts it."""


class SpaceBudget(Protocol):
    """Limits what a node takes from its peers, logs and applies. `space.accounting` implements it."""

    flush_budget_bytes: int
    """The bytes by which applying entries may still enlarge the next flush. Replicas subtract from it."""
    free_applied_log_bytes: int
    """The size of the entries that may still be applied before a flush ends. Replicas subtract from it."""
    reported_bytes: int
    """The `room_bytes` for append responses."""
    page_bytes: int
    """The bytes that a flush needs for each changed row, because it copies the row's page."""

    def on_peer_disk_space(self, peer: NodeName, reported_bytes: int) -> None: ...
    def entries_to_take(self, shard: Shard, entries: list[LogEntry], committed: int, term: Term) -> int: ...
    def bytes_to_hold(self, shard: Shard) -> int: ...
    def on_admitted(self, size_bytes: int) -> None: ...
    def on_recorded(self, size_bytes: int) -> None: ...
    def bytes_to_sequence(self, shard: Shard) -> int: ...
    def bytes_to_propose(self) -> int: ...
    def on_sequenced(self, shard: Shard, size_bytes: int) -> None: ...
