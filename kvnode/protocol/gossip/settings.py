"""The settings of the gossip protocol."""

from __future__ import annotations

from dataclasses import dataclass

from kvnode.invariant import invariant


@dataclass(frozen=True, slots=True)
class GossipSettings:
    """The `[gossip]` section of the configuration."""

    interval_ms: int = 1000
    """The interval between rounds while there are updates. It is five times longer when there are none.

    An update reaches n nodes in about log2(n) rounds.
    """
    fanout: int = 2
    """The number of peers per round while there are updates.

    More is faster and more robust, but adds traffic.
    """

    def __post_init__(self) -> None:
        invariant(self.interval_ms > 0, "interval_ms must be positive")
        invariant(self.fanout > 0, "fanout must be positive")
