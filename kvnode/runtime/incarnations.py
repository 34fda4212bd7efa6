"""Tells a data directory from old copies of it: which start of each one was met last.

Each start of a node puts a random mark at the end of a list in its directory. Peers remember the last mark that they met of
each directory. A node whose list lacks that mark has forgotten what it promised since, a vote or an entry: it comes from a
copy, and must never take part again. (A copy made after the last start, with both started since, shows by two marks for the
same start.)
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvnode.errors import Corrupt, OldCopy, Unavailable
from kvnode.types import NodeName

KEPT = 64
"""Marks in a directory's list: a peer that was away for more starts than that takes the node for a copy."""


class Incarnation(NamedTuple):
    """A start of a node."""

    incarnation: int
    mark: int


class IncarnationTracker:
    """What one node remembers of the others, by the ids of their data directories."""

    def __init__(self, known: dict[str, Incarnation], on_news: Callable[[], None]) -> None:
        """`on_news` has `encode()` written to the disk."""
        self._known = known
        self._on_news = on_news

    def check(self, name: NodeName, uid: str, incarnation: int, marks: Sequence[int]) -> None:
        """A message of that start of a directory; `marks`: those of its latest starts, where it says them.

        Raises `OldCopy`, or `Unavailable` for one that has not introduced itself yet.
        """
        known = self._known.get(uid)
        if known is not None and incarnation == known.incarnation and (not marks or marks[-1] == known.mark):
            return
        if known is not None and (incarnation <= known.incarnation or (marks and known.mark not in marks)):
            raise OldCopy(
                f"{name} has run since this copy of its data directory was made, and the copy has forgotten what it "
                f"promised then. Never start it again: if the directory itself is lost, give {name} an empty one, and: "
                f"kvctl node replace {name}",
                node=name,
            )
        if not marks:
            raise Unavailable(f"{name} has just started, and has not said so yet")
        self._known[uid] = Incarnation(incarnation, marks[-1])
        self._on_news()

    def is_new(self, uid: str, incarnation: int, marks: Sequence[int]) -> bool:
        """Return whether `check` would record this as the directory's latest start."""
        known = self._known.get(uid)
        return known is None or (incarnation > known.incarnation and known.mark in marks)

    def forget_others(self, uids: Sequence[str]) -> None:
        """Only these directories are members' still."""
        for uid in [uid for uid in self._known if uid not in uids]:
            del self._known[uid]

    def encode(self) -> bytes:
        """As stored."""
        return json.dumps(self._known).encode()


def decode_lives(data: bytes) -> dict[str, Incarnation]:
    """What `encode` wrote. Raises `Corrupt`."""
    try:
        return {
            str(uid): Incarnation(int(incarnation), int(mark))
            for uid, (incarnation, mark) in json.loads(data).items()
        }
    except (AttributeError, TypeError, ValueError, OverflowError, RecursionError) as error:
        raise Corrupt(f"the record of the peers' starts cannot be read: {data[:40]!r}") from error
