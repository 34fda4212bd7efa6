"""The interface through which a replica asks its node for disk space (invariant 31)."""

from __future__ import annotations

from typing import Protocol

from kvnode.codec.messages import LogEntry
from kvnode.types import Shard


class Room(Protocol):
    """Limits what a node takes from its peers and puts into the log. `runtime.space` implements it."""

    def entries_to_take(self, shard: Shard, entries: list[LogEntry], committed: int) -> int: ...
    def bytes_to_hold(self, shard: Shard) -> int: ...
    def on_held(self, size_bytes: int) -> None: ...
    def bytes_to_sequence(self, shard: Shard) -> int: ...
    def on_sequenced(self, shard: Shard, size_bytes: int) -> None: ...
