"""Decides which seed address to ask next for the first cluster map.

Seeds are tried in the given order. The next one starts after a short delay, or as soon as the previous one
fails, so an unresponsive host costs a quarter of a second and not a whole timeout (Happy Eyeballs, RFC 8305,
section 5). When all have failed, a new round starts after a backoff. Times are monotonic seconds.

Invariant: any waiter can take the next step, so a cancelled caller never leaves the others stuck.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence

from kvclient import _retry
from kvclient.errors import KvError, Unavailable
from kvcommon.errors import TLS_ADVICE
from kvcommon.status import CONNECT_FAILED

STAGGER_S = 0.25
"""The delay before the next seed is tried while the previous one has not responded."""
PAUSE_S_MIN = 0.05
PAUSE_S_MAX = 1.0
"""The backoff between two rounds doubles up to this value."""


class SeedDiscovery:
    """A client's search for its first map. A request counts as lost after `timeout_s` seconds."""

    def __init__(self, endpoints: Sequence[str], timeout_s: float) -> None:
        self._endpoints = tuple(endpoints)
        self._timeout_s = timeout_s
        self._untried: list[str] = []
        """The seeds that this round has not tried yet."""
        self._in_flight: dict[str, float] = {}
        """The seeds with a request in flight, each with the time at which it counts as lost."""
        self._next_at = 0.0
        self._failed: dict[str, KvError] = {}
        self.rounds = 0
        """The number of rounds in which every seed failed."""
        self.permanent_error: KvError | None = None
        """An error that a retry cannot fix, such as a server that is not kvnode or that denies access."""

    def next(self, now: float) -> str | None:
        """Return the seed to try now, or None if it is too early."""
        for node in [node for node, until in self._in_flight.items() if until <= now]:
            del self._in_flight[node]
        if not self._untried and not self._in_flight and now >= self._next_at:
            self._untried = list(self._endpoints)
        if not self._untried or now < self._next_at:
            return None
        node = self._untried.pop(0)
        self._in_flight[node] = now + self._timeout_s
        self._next_at = now + STAGGER_S
        return node

    def next_at(self) -> float:
        """Return the time at which to call `next` again, unless a response arrives first."""
        if self._untried or not self._in_flight:
            return self._next_at
        return min(self._in_flight.values())

    def on_failure(self, node: str, error: KvError, now: float) -> None:
        """Record that a seed did not return a map."""
        self._in_flight.pop(node, None)
        self._failed[node] = error
        if not _retry.may_retry(error, is_repeatable=True):
            self.permanent_error = error
        self._next_at = now
        if not self._untried and not self._in_flight:
            self.rounds += 1
            self._next_at += min(PAUSE_S_MAX, PAUSE_S_MIN * 2.0 ** min(self.rounds - 1, 8))

    def failure(self) -> KvError:
        """Return the error for a caller that stops waiting for the map."""
        if self.permanent_error is not None:
            return copy.copy(self.permanent_error)  # Each caller needs its own traceback.
        failed = list(self._failed.values())
        if len(failed) == 1 == len(self._endpoints):
            return copy.copy(failed[0])
        details = [
            f"{node}: {self._failed[node].message}" if node in self._failed else node
            for node in self._endpoints
        ]
        unreachable = sum(error.reason == CONNECT_FAILED for error in failed)
        reason = CONNECT_FAILED if unreachable == len(self._endpoints) else None
        metadata = next((error.metadata for error in failed if TLS_ADVICE in error.metadata), None)
        return Unavailable(
            f"no node responds; {'; '.join(details)}", reason=reason, definite=True, metadata=metadata
        )
