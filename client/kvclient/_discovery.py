"""The search for a first map of the cluster: which given address is asked next, while nobody has answered yet.

Owns the order and the pace. Never sends; `now` is monotonic seconds. Addresses are asked in the order in which they were given,
each a moment after the one before, or as soon as that one failed: a host that says nothing costs a quarter of a second, not its
whole time-out (the idea of "happy eyeballs", RFC 8305, section 5). When all have failed, a pause, and another round.

Invariant: whoever waits can take the next step, so that no caller who leaves, at whatever point, leaves the others waiting.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Sequence

from kvclient import _retry
from kvclient._status import CONNECT_FAILED
from kvclient.errors import TLS_ADVICE, KvError, Unavailable

STAGGER_S = 0.25
"""Between two addresses, while the first one says nothing."""
PAUSE_S_MIN = 0.05
PAUSE_S_MAX = 1.0
"""Between two rounds; doubling."""


class SeedDiscovery:
    """One client's, until it has a map."""

    def __init__(self, endpoints: Sequence[str], ask_s: float) -> None:
        """`ask_s`: after how long an address that was asked counts as one whose failure will not be told any more."""
        self._endpoints = tuple(endpoints)
        self._ask_s = ask_s
        self._left: list[str] = []
        """Of this round, not yet asked."""
        self._asked: dict[str, float] = {}
        """Asked, and until when they may answer."""
        self._next_at = 0.0
        self._failed: dict[str, KvError] = {}
        self.rounds = 0
        """In which every address failed."""
        self.permanent_error: KvError | None = None
        """What somebody answered who will not answer otherwise the next time: no kvnode, or one that does not want us."""

    def next(self, now: float) -> str | None:
        """The address to ask now; None: not yet."""
        for node in [node for node, until in self._asked.items() if until <= now]:
            del self._asked[node]
        if not self._left and not self._asked and now >= self._next_at:
            self._left = list(self._endpoints)
        if not self._left or now < self._next_at:
            return None
        node = self._left.pop(0)
        self._asked[node] = now + self._ask_s
        self._next_at = now + STAGGER_S
        return node

    def next_at(self) -> float:
        """When to call `next` again, unless an answer comes before."""
        if self._left or not self._asked:
            return self._next_at
        return min(self._asked.values(), default=math.inf)

    def on_failure(self, node: str, error: KvError, now: float) -> None:
        """An address did not give us a map."""
        self._asked.pop(node, None)
        self._failed[node] = error
        if not _retry.may_retry(error, is_repeatable=True):
            self.permanent_error = error
        self._next_at = now
        if not self._left and not self._asked:
            self.rounds += 1
            self._next_at += min(PAUSE_S_MAX, PAUSE_S_MIN * 2.0 ** min(self.rounds - 1, 8))

    def failure(self) -> KvError:
        """Why there is no map yet, as an error of whoever waited for it."""
        if self.permanent_error is not None:
            return copy.copy(self.permanent_error)  # Many may raise it, each with a traceback of its own.
        failed = list(self._failed.values())
        if len(failed) == 1 == len(self._endpoints):
            return copy.copy(failed[0])
        silent = len(failed) < len(self._endpoints)
        said = [
            f"{node}: {self._failed[node].message}" if node in self._failed else node
            for node in self._endpoints
        ]
        reason = (
            CONNECT_FAILED if not silent and all(error.reason == CONNECT_FAILED for error in failed) else None
        )
        metadata = next((error.metadata for error in failed if TLS_ADVICE in error.metadata), None)
        return Unavailable(
            f"no node answers; {'; '.join(said)}", reason=reason, definite=True, metadata=metadata
        )
