"""What a majority is, told independently of the product: of each side, while a shard's voters change."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from kvnode.protocol.raft.configuration import Configuration
from kvnode.types import Index, NodeName

if TYPE_CHECKING:
    from kvnode.protocol.raft.core import Raft


def is_majority(configuration: Configuration, names: Collection[NodeName]) -> bool:
    """Whether these can decide."""
    sides = [side for side in (configuration.voters, configuration.outgoing) if side]
    return all(2 * sum(name in names for name in side) > len(side) for side in sides)


def heard_by_majority(configuration: Configuration, moments: Mapping[NodeName, float]) -> float:
    """The latest moment that a majority has reached."""
    return max(
        (
            moment
            for moment in moments.values()
            if is_majority(configuration, [n for n, at in moments.items() if at >= moment])
        ),
        default=float("-inf"),
    )


def could_commit(raft: Raft, index: Index, holders: Collection[NodeName]) -> bool:
    """Whether a leader may have counted these as a majority for the entry: by the configuration that was in force there, or by
    a later one that this replica knows."""
    known = raft.configurations._known
    first = max((place for place, _ in known if place <= index), default=known[0][0])
    return any(is_majority(configuration, holders) for place, configuration in known if place >= first)
