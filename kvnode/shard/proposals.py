"""Tracks a leader's proposals by log index until their outcome is known."""

from __future__ import annotations

from collections.abc import Callable

from kvnode.protocol.waiter import Waiter
from kvnode.shard.apply_result import ApplyResult
from kvnode.types import Index, Term


class PendingProposal:
    """A proposal that is in the log and not yet applied."""

    def __init__(self, term: Term, token: Waiter[ApplyResult] | None) -> None:
        self.term = term
        self.token = token


class Proposals:
    """The pending proposals of one replica, including those whose callers have stopped waiting."""

    def __init__(self) -> None:
        self.by_index: dict[Index, PendingProposal] = {}

    def __len__(self) -> int:
        return len(self.by_index)

    def add(self, index: Index, proposal: PendingProposal) -> None:
        """Add a proposal at an index that has none."""
        self.by_index[index] = proposal

    def take(self, index: Index) -> PendingProposal | None:
        """Remove and return the proposal at `index`, if there is one."""
        proposal = self.by_index.get(index) if self.by_index else None
        if proposal is not None:
            del self.by_index[index]
        return proposal

    def take_all(self, which: Callable[[Index, PendingProposal], bool]) -> list[PendingProposal]:
        """Remove and return all proposals for which `which` returns True."""
        chosen = {index: proposal for index, proposal in self.by_index.items() if which(index, proposal)}
        for index in chosen:
            self.take(index)
        return list(chosen.values())
