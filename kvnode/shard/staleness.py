"""Since when a follower is known to have everything that its leader had: what bounds the staleness of its reads."""

from __future__ import annotations

from typing import Final, NamedTuple

from kvnode.types import Index, Seconds

CANDIDATES_MAX: Final = 100


class _Commit(NamedTuple):
    """A leader's commit index, and a local time at which nothing beyond it was committed yet."""

    index: Index  # type: ignore[assignment]
    at: Seconds


class StalenessTracker:
    """Of one replica; local times, seconds."""

    def __init__(self) -> None:
        self._commits: list[_Commit] = []
        self.at: Seconds | None = None
        """The applied state was the leader's, or newer, at that time. None: nothing is known."""

    def on_commit(self, index: Index, at: Seconds, applied: Index) -> None:
        """A leader said at `at`, or later, that it has committed up to `index`."""
        self._commits.append(_Commit(index, at))
        self.on_applied(applied)

    def on_applied(self, applied: Index) -> None:
        """So much is applied now."""
        if self._commits:
            reached = [commit.at for commit in self._commits if commit.index <= applied]
            if reached:
                self.at = max(reached if self.at is None else [self.at, *reached])
            self._commits = [commit for commit in self._commits if commit.index > applied][-CANDIDATES_MAX:]
