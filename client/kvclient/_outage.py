"""Decides which node a client's watches probe while no node accepts connections. Times are monotonic.

All clients of a cluster share such an outage, and each of their connections costs a TLS handshake when the
nodes return. A client therefore probes one node at a time, and less often as the outage continues.
"""

from __future__ import annotations

import math
import random

from kvclient._routing import Router
from kvclient.errors import KvError
from kvcommon.status import CONNECT_FAILED

NO_CONNECTION_REASONS = (CONNECT_FAILED, "DEADLINE_EXCEEDED")
"""A probe can time out before its connection attempt does."""
INTERVAL_SHARE = 0.3
INTERVAL_S_MIN = 0.3
INTERVAL_S_MAX = 2.0
"""The time between two probes is `INTERVAL_SHARE` of the outage so far, within these bounds."""
JITTER = 0.2
PATIENCE_S = 5.0
"""The time for which the probes stay with a node that does not refuse them. A handshake may be queued."""
FORGET_AFTER_S = 10.0
"""A probe that is this late belongs to a new outage."""


class Outage:
    """The schedule of the probes during an outage of all nodes."""

    def __init__(self, router: Router, rng: random.Random, *, uses_tls: bool) -> None:
        self._uses_tls = uses_tls
        self._router = router
        self._rng = rng
        self.probe_at = -math.inf
        """The time of the next probe."""
        self._began = -math.inf
        self._node = ""
        self._node_since = -math.inf

    @property
    def is_total(self) -> bool:
        """True if every known node has failed to accept a connection, and none has responded since."""
        for node in self._router.nodes:
            record = self._router.health.of(node)
            error = record.unreachable_error
            if not record.unreachable_until or error is None or error.reason not in NO_CONNECTION_REASONS:
                return False
        return True

    def next_probe(self, now: float) -> str | None:
        """Return the node to probe now, or None if no probe is due."""
        if now < self.probe_at:
            return None
        if now >= self.probe_at + FORGET_AFTER_S:
            self._began = now
        nodes = self._router.nodes
        if self._node not in nodes:
            self._node = self._rng.choice(nodes)
        if not self._deserves_patience(now):
            self._node = nodes[(nodes.index(self._node) + 1) % len(nodes)]
            self._node_since = now
        interval = min(max(INTERVAL_SHARE * (now - self._began), INTERVAL_S_MIN), INTERVAL_S_MAX)
        # A dead end may never be reachable, so it must not delay the others.
        if self._router.is_dead_end(self._node):
            interval = INTERVAL_S_MIN
        self.probe_at = now + interval * self._rng.uniform(1 - JITTER, 1 + JITTER)
        return self._node

    def _deserves_patience(self, now: float) -> bool:
        is_refused = "connection refused" in self._router.health.of(self._node).unreachable_because.lower()
        if not self._uses_tls or is_refused or self._router.is_dead_end(self._node):
            return False
        return now < self._node_since + min(PATIENCE_S, self._node_since - self._began)

    def on_probe_done(self, node: str, error: KvError | None) -> None:
        """End the outage if the node has rejected the probe, so that the watches learn the reason too."""
        is_rejected = error is not None and error.reason not in NO_CONNECTION_REASONS
        if is_rejected and not self._router.may_be_foreign(node):
            self._router.health.of(node).unreachable_until = 0.0

    def has_just_ended_at(self, node: str, now: float) -> bool:
        """Return True if the last probe of a recent outage went to `node`."""
        return node == self._node and now < self.probe_at + INTERVAL_S_MAX
