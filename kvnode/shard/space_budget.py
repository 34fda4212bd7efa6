"""The interface through which a replica asks its node for disk space (invariant 31)."""

from __future__ import annotations

from enum import Enum
from typing import Protocol

from kvnode.codec.messages import LogEntry
from kvnode.types import Shard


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
    """The write completes earlier work or keeps the cluster running. It is accepted while the WAL has space.
    """


class Room(Protocol):
    """Limits what a node takes from its peers, logs and applies. `runtime.space` implements it."""

    apply_room_bytes: int
    """The bytes by which applying entries may still enlarge the next flush. Replicas subtract from it."""
    page_bytes: int
    """The bytes that a flush needs for each changed row, because it copies the row's page."""

    def blocks_wal(self, shard: Shard) -> bool: ...
    def entries_to_take(self, shard: Shard, entries: list[LogEntry], committed: int) -> int: ...
    def bytes_to_hold(self, shard: Shard) -> int: ...
    def on_held(self, size_bytes: int) -> None: ...
    def bytes_to_sequence(self, shard: Shard) -> int: ...
    def on_sequenced(self, shard: Shard, size_bytes: int) -> None: ...
