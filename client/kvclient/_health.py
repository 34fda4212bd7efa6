"""How well each node serves, as this client sees it: smoothed latency, and whether it answers at all.

Owns one small record a node, and who is due to be asked whether it is back. Never sends; `now` is monotonic seconds.

Invariants:
- A node that failed gets no operation until it has answered a question that nobody waits for; unless all have failed.
- It is never forgotten: after its back-off it is due, as soon as an operation would have gone to it.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

SMOOTHING = 0.2
"""Weight of a new sample in the exponentially weighted moving average of the latency."""
EXPLORATION = 1 / 64
"""Share of choices that go to a node at random, so that a node that was slow once is noticed when it is fast again."""
AVOID_S_MIN = 0.1
AVOID_S_MAX = 2.0


class NodeHealth:
    """One node's record."""

    __slots__ = ("probe_at", "failures", "is_usable", "latency_s")

    def __init__(self) -> None:
        self.is_usable = True
        self.latency_s = 0.0
        """Of reads that the node answers by itself; 0 until one was measured, which makes a new node attractive."""
        self.failures = 0
        """In a row, without an operation that it answered in between."""
        self.probe_at = 0.0
        """When an unusable node is due to be asked whether it is back."""

    def on_response(self) -> None:
        """It answered an operation."""
        self.is_usable = True
        self.failures = 0

    def on_probe_succeeded(self) -> None:
        """It answered a question about itself. Operations may fail there still, so its failures count on."""
        self.is_usable = True

    def on_latency(self, seconds: float) -> None:
        """It answered a read after `seconds`."""
        self.latency_s = (
            seconds if not self.latency_s else self.latency_s + SMOOTHING * (seconds - self.latency_s)
        )

    def on_failure(self, now: float, rng: random.Random) -> None:
        """It could not be reached, or refused to serve. All operations that fail there until it is back are one failure."""
        if self.is_usable:
            self.is_usable = False
            self.back_off(now, rng)

    def back_off(self, now: float, rng: random.Random) -> None:
        """Ask it after 0.1 s whether it is back, doubling to 2 s, with jitter."""
        self.failures += 1
        self.probe_at = now + min(AVOID_S_MAX, AVOID_S_MIN * 2.0 ** min(self.failures - 1, 8)) * rng.uniform(
            0.75, 1.25
        )


class Health:
    """The records of all nodes, by address."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._nodes: dict[str, NodeHealth] = {}
        self._due: dict[str, None] = {}

    def of(self, node: str) -> NodeHealth:
        """The node's record."""
        record = self._nodes.get(node)
        if record is None:
            record = self._nodes.setdefault(node, NodeHealth())
        return record

    def is_usable(self, node: str, now: float) -> bool:
        """Whether it takes operations. One that does not, and whose time has come, is due from now on."""
        record = self.of(node)
        if not record.is_usable and record.probe_at <= now:
            self._due[node] = None
        return record.is_usable

    def take_due(self, now: float, patience_s: float) -> Sequence[str]:
        """The nodes to ask now whether they are back, each once in `patience_s` seconds."""
        if not self._due:
            return ()
        due = self._due
        self._due = {}
        for node in due:
            self.of(node).probe_at = now + patience_s
        return tuple(due)

    def on_failure(self, node: str, now: float) -> None:
        """The node could not be reached or refused to serve."""
        self.of(node).on_failure(now, self._rng)

    def on_probe_failed(self, node: str, now: float) -> None:
        """The node was asked whether it is back, and did not say so."""
        record = self.of(node)
        record.is_usable = False
        record.back_off(now, self._rng)

    def require_probe(self, node: str) -> None:
        """The address was only heard of: it must answer once before operations go there."""
        if node not in self._nodes:
            self.of(node).is_usable = False

    def nearest(self, nodes: Sequence[str], now: float, not_this: str | None = None) -> str | None:
        """The usable node with the lowest latency, now and then another; None: there is none. Never `not_this`."""
        usable = [node for node in nodes if node != not_this and self.is_usable(node, now)]
        if len(usable) < 2:
            return usable[0] if usable else None
        if self._rng.random() < EXPLORATION:
            return self._rng.choice(usable)
        return min(usable, key=lambda node: self.of(node).latency_s)

    def next_to_probe(self, nodes: Sequence[str], not_this: str | None = None) -> str:
        """Where nobody is usable: the node that is due first. `not_this` only if it is the only one."""
        others = [node for node in nodes if node != not_this]
        return min(others, key=lambda node: self.of(node).probe_at) if others else nodes[0]
