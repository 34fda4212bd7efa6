"""The interface through which a replica asks its node how many bytes of eventual writes fit (invariant 31)."""

from __future__ import annotations

from typing import Protocol

from kvnode.types import Shard


class Room(Protocol):
    """Limits the pending writes that a node takes from its peers and puts into the log. `runtime.space` implements it."""

    def bytes_to_hold(self, shard: Shard) -> int: ...
    def on_held(self, size_bytes: int) -> None: ...
    def bytes_to_sequence(self, shard: Shard) -> int: ...
    def on_sequenced(self, shard: Shard, size_bytes: int) -> None: ...
