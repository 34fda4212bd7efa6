"""Tracks the latency and the reachability of each node, as one client sees them. Times are monotonic.

Invariants:
- A failed node gets no operations until it has responded to a background probe, unless all nodes have failed.
- After its backoff, a failed node is probed as soon as an operation would have been routed to it.
- A node counts as unreachable only for `UNREACHABLE_S` after a failed attempt to reach it.
"""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from typing import Final

from kvclient.errors import KvError, Unavailable

SMOOTHING: Final = 0.2
"""The weight of a new sample in the exponentially weighted moving average of the latency."""
EXPLORATION: Final = 1 / 64
"""The share of choices that are random, so that the client notices when a slow node becomes fast again."""
NEAR_FACTOR: Final = 1.5
NEAR_S: Final = 0.0005
"""A node counts as equally near if its latency is at most that factor and this margin above the lowest."""
NEAR_FOR_WRITES_S: Final = 0.003
"""The same margin for a write, which compares distances. It includes the zones of one region."""
TRIAL_INTERVAL_S: Final = 1.0
"""The interval at which one strong read measures a follower that is not known to be as near as the leader."""
AVOID_S_MIN: Final = 0.1
AVOID_S_MAX: Final = 2.0
UNREACHABLE_S: Final = 5.0
"""The time for which a failure to reach a node remains evidence.

It exceeds the longest backoff and a probe together, so the evidence never lapses while operations arrive.
A client that has been idle for longer tries the nodes again, because they may have recovered unnoticed.
"""


class NodeHealth:
    """The health of one node."""

    __slots__ = (
        "distance_s",
        "failures",
        "has_responded",
        "is_usable",
        "latency_s",
        "probe_at",
        "responded_at",
        "spread_read_s",
        "trial_at",
        "unreachable_error",
        "unreachable_since",
        "unreachable_until",
    )

    def __init__(self) -> None:
        self.is_usable = True
        self.latency_s = 0.0
        """The average latency of local reads. It is 0 until measured, so that a new node is tried."""
        self.distance_s = 0.0
        """The lowest recent latency, or 0. Unlike the average, it hardly depends on the load."""
        self.spread_read_s = 0.0
        """The latency of the latest strong read while the leader was busy, or 0 if that read failed."""
        self.trial_at = 0.0
        """The time at which a strong read may measure `spread_read_s` again."""
        self.failures = 0
        """The number of consecutive failures since the last successful operation."""
        self.probe_at = 0.0
        """The time at which an unusable node is due for a probe."""
        self.unreachable_until = 0.0
        self.unreachable_since = 0.0
        self.unreachable_error: KvError | None = None
        self.has_responded = False
        self.responded_at = -math.inf
        """The time of the latest successful operation."""

    @property
    def unreachable_because(self) -> str:
        """The message of the last failure to reach the node."""
        return "" if self.unreachable_error is None else self.unreachable_error.message

    def on_unreachable(self, now: float, error: KvError) -> None:
        """Record that the node accepted no connection or did not respond to a probe."""
        if now >= self.unreachable_until:
            self.unreachable_since = now
        # The error's traceback would keep the client alive.
        self.unreachable_error = Unavailable(
            error.message, reason=error.reason, definite=True, metadata=error.metadata, node=error.node
        )
        self.unreachable_until = now + UNREACHABLE_S

    def on_response(self, now: float) -> None:
        """Record a successful operation."""
        self.responded_at = now
        self.is_usable = True
        self.failures = 0
        self.unreachable_until = 0.0

    def on_probe_succeeded(self) -> None:
        """Mark the node as usable. Operations may still fail there, so the failure count is kept."""
        self.has_responded = True
        self.is_usable = True
        self.unreachable_until = 0.0

    def on_latency(self, seconds: float) -> None:
        """Record the latency of a read."""
        self.distance_s = min(seconds, 1.01 * self.distance_s or seconds)
        self.latency_s = (
            seconds if not self.latency_s else self.latency_s + SMOOTHING * (seconds - self.latency_s)
        )

    def on_failure(self, now: float, rng: random.Random) -> None:
        """Mark the node as unusable. Further failures before it recovers do not extend the backoff."""
        if self.is_usable:
            self.is_usable = False
            self.back_off(now, rng)

    def back_off(self, now: float, rng: random.Random) -> None:
        """Schedule the next probe, with a jittered backoff that doubles from 0.1 s to 2 s."""
        self.failures += 1
        backoff = min(AVOID_S_MAX, AVOID_S_MIN * 2.0 ** min(self.failures - 1, 8))
        self.probe_at = now + backoff * rng.uniform(0.75, 1.25)


class Health:
    """The health of all nodes, by address."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._nodes: dict[str, NodeHealth] = {}
        self._due: dict[str, None] = {}
        self._turn = 0

    def of(self, node: str) -> NodeHealth:
        """Return the node's record, and create it if necessary."""
        record = self._nodes.get(node)
        if record is None:
            record = self._nodes.setdefault(node, NodeHealth())
        return record

    def is_usable(self, node: str, now: float) -> bool:
        """Return True if the node takes operations. Otherwise mark it for a probe if one is due."""
        record = self.of(node)
        if not record.is_usable and record.probe_at <= now:
            self._due[node] = None
        return record.is_usable

    def take_due(self, now: float, timeout_s: float) -> Sequence[str]:
        """Return the nodes to probe now. None of them is due again for `timeout_s` seconds."""
        if not self._due:
            return ()
        due = self._due
        self._due = {}
        for node in due:
            self.of(node).probe_at = now + timeout_s
        return tuple(due)

    def on_failure(self, node: str, now: float) -> None:
        """Record that the node was unreachable or refused to serve."""
        self.of(node).on_failure(now, self._rng)

    def on_probe_failed(self, node: str, now: float) -> None:
        """Mark the node as unusable and extend its backoff."""
        record = self.of(node)
        record.is_usable = False
        record.back_off(now, self._rng)

    def require_probe(self, node: str) -> None:
        """Keep operations away from a newly learned address until it has responded once."""
        if node not in self._nodes:
            self.of(node).is_usable = False

    def nearest(
        self,
        nodes: Sequence[str],
        now: float,
        avoid: str | None = None,
        preferred: str | None = None,
        is_write: bool = False,
    ) -> str | None:
        """Return the usable node with the lowest latency other than `avoid`, or `preferred` if it is as near.

        A read measures the latency, so it also tries unmeasured nodes, and occasionally a random one.
        """
        if is_write and preferred is not None and preferred != avoid and self.is_usable(preferred, now):
            if self.of(preferred).distance_s <= NEAR_FOR_WRITES_S and preferred in nodes:
                return preferred
        usable = [node for node in nodes if node != avoid and self.is_usable(node, now)]
        if len(usable) < 2:
            return usable[0] if usable else None
        if not is_write and self._rng.random() < EXPLORATION:
            return self._rng.choice(usable)
        if is_write and preferred is not None and preferred in usable:
            nearer_s = (self.of(preferred).distance_s - NEAR_FOR_WRITES_S) / NEAR_FACTOR
            usable = [node for node in usable if 0 < self.of(node).distance_s < nearer_s]
            if not usable:
                return preferred
        best = min(usable, key=lambda node: self.of(node).latency_s)
        if preferred is None or preferred not in usable:
            return best
        is_as_near = self.of(preferred).latency_s <= NEAR_FACTOR * self.of(best).latency_s + NEAR_S
        return preferred if is_as_near else best

    def spread(self, replicas: Sequence[str], leader: str, now: float) -> str:
        """Return the replica whose turn it is to serve a strong read, or the leader in its place.

        A follower takes its turns only while it answers about as fast as the busy leader. One that is far
        away, lags or has lost its leader therefore delays one read per `TRIAL_INTERVAL_S`.
        """
        self._turn += 1
        node = replicas[self._turn % len(replicas)]
        if node == leader or not self.is_usable(node, now):
            return leader
        record = self.of(node)
        if 0 < record.spread_read_s <= NEAR_FACTOR * self.of(leader).spread_read_s + NEAR_FOR_WRITES_S:
            return node
        if now < record.trial_at:
            return leader
        record.trial_at = now + TRIAL_INTERVAL_S
        return node

    def next_to_probe(self, nodes: Sequence[str], avoid: str | None = None) -> str:
        """Return the node that is due for a probe first, but prefer those that accept connections.

        Return `avoid` only if there is no other.
        """
        others = [node for node in nodes if node != avoid]
        others = [node for node in others if not self.of(node).unreachable_until] or others
        return min(others, key=lambda node: self.of(node).probe_at) if others else nodes[0]
