"""Quorum arithmetic, written independently of the product. Joint consensus needs a majority of both sides."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from kvnode.protocol.raft.configuration import Configuration
from kvnode.types import Index, NodeName

if TYPE_CHECKING:
    from kvnode.protocol.raft.core import Raft


def is_majority(configuration: Configuration, names: Collection[NodeName]) -> bool:
    """Return True if the named nodes form a quorum."""
    sides = [side for side in (configuration.voters, configuration.outgoing) if side]
    return all(2 * sum(name in names for name in side) > len(side) for side in sides)


def quorum_time(configuration: Configuration, times: Mapping[NodeName, float]) -> float:
    """Return the latest time that a quorum of the nodes has reached."""
    return max(
        (
            time
            for time in times.values()
            if is_majority(configuration, [n for n, at in times.items() if at >= time])
        ),
        default=float("-inf"),
    )


def could_commit(raft: Raft, index: Index, holders: Collection[NodeName]) -> bool:
    """Return True if `holders` could have committed the entry at `index`.

    They must be a quorum of the configuration at that index, or of a later one that this replica knows.
    """
    known = raft.configurations._known
    first = max((start for start, _ in known if start <= index), default=known[0][0])
    return any(is_majority(configuration, holders) for start, configuration in known if start >= first)
