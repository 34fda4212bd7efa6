"""Counts the bytes of a node's proposals that are in flight."""

from __future__ import annotations

from kvnode.shard.replica import Replica


class ProposalBytes:
    """The size of all unresolved proposals, shared by the proposer and the space accounting."""

    def __init__(self) -> None:
        self.total = 0

    def track(self, replica: Replica) -> None:
        """Include the proposals of a replica from now on."""
        replica.proposals.on_size = self._add

    def _add(self, change_bytes: int) -> None:
        self.total += change_bytes
