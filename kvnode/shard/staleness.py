"""Bounds the staleness of a follower's reads, using the commit indexes in the leader's heartbeats."""

from __future__ import annotations

from typing import Final

from kvnode.types import Index, Seconds

CANDIDATES_MAX: Final = 100


class _Commit:
    """A leader's commit index, and a local time at which no later entry was committed yet."""

    def __init__(self, index: Index, at: Seconds) -> None:
        self.index = index
        self.at = at


class StalenessTracker:
    """Tracks the latest local time at which a follower's applied state is known to have been current."""

    def __init__(self) -> None:
        self._commits: list[_Commit] = []
        self.at: Seconds | None = None
        """The applied state includes everything committed before this local time.

        None if no such time is known.
        """

    def on_commit(self, index: Index, at: Seconds, applied: Index) -> None:
        """Record that the leader's commit index was `index` at local time `at` or later."""
        self._commits.append(_Commit(index, at))
        self.on_applied(applied)

    def on_applied(self, applied: Index) -> None:
        """Advance `at` to the latest report whose commit index has been applied."""
        if self._commits:
            waiting: list[_Commit] = []
            for commit in self._commits:
                if commit.index > applied:
                    waiting.append(commit)
                elif self.at is None or commit.at > self.at:
                    self.at = commit.at
            self._commits = waiting if len(waiting) <= CANDIDATES_MAX else waiting[-CANDIDATES_MAX:]
