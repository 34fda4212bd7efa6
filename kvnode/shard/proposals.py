"""A leader's proposals whose fate is not known yet: who waits for which index, and how many bytes that is."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvnode.types import Index, Term


class PendingProposal:
    """A proposal on its way through the log."""

    def __init__(self, term: Term, token: Any, size_bytes: int) -> None:
        self.term = term
        self.token = token
        self.size_bytes = size_bytes


class Proposals:
    """Of one replica, whether or not their callers still wait."""

    def __init__(self) -> None:
        self.by_index: dict[Index, PendingProposal] = {}
        self.size_bytes = 0
        self.on_size: Callable[[int], None] = lambda change_bytes: None

    def __len__(self) -> int:
        return len(self.by_index)

    def add(self, index: Index, waiting: PendingProposal) -> None:
        """One more, at an index that has none."""
        self.by_index[index] = waiting
        self._count(waiting.size_bytes)

    def take(self, index: Index) -> PendingProposal | None:
        """The one at this index, which waits no more."""
        waiting = self.by_index.get(index) if self.by_index else None
        if waiting is not None:
            del self.by_index[index]
            self._count(-waiting.size_bytes)
        return waiting

    def take_all(self, which: Callable[[Index, PendingProposal], bool]) -> list[PendingProposal]:
        """The same for several."""
        chosen = {index: waiting for index, waiting in self.by_index.items() if which(index, waiting)}
        for index in chosen:
            self.take(index)
        return list(chosen.values())

    def _count(self, change_bytes: int) -> None:
        self.size_bytes += change_bytes
        self.on_size(change_bytes)
