"""A shard's *age*: the clock by which its keys and leases expire. Replicated milliseconds that no wall clock touches.

Entries carry the age at which they were proposed, and the shard is as old as the oldest that it has applied. A leader goes on
from there by its own monotonic clock, so the age stands still between leaders, and nothing begins anew.

Invariant 19 rests on this: *between the proposals of two entries of the log, the shard ages by no more than the time that has
passed* (on the fastest clock, and a millisecond for rounding). Within a term that is so because each entry reads the clock when
it is proposed. Between terms, because a clock starts at the age that its leader has applied, and only when that includes every
entry of earlier terms, all of which were proposed by then. An entry that is proposed before the clock starts carries no age,
and so has the one from which the clock will go on. tests/unit/protocol/test_lease_clock.py is the model of this argument.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvnode.types import Seconds, Term

STEP_MAX: Final[Seconds] = 0.5
"""Between two readings, which are 50 ms apart at most while the node runs. One that was paused could take no renewals, and
expires nobody on waking."""


class LeaseClock:
    """Of one replica; it runs only in the term in which it was started."""

    def __init__(self) -> None:
        self.term: Term = -1
        self._age_ms = self._read_at = 0.0
        self._monotonic: Callable[[], Seconds] = float

    def start(self, term: Term, age_ms: int, monotonic: Callable[[], Seconds]) -> None:
        """For the leader of `term`, once it has applied an entry of its own. `monotonic` must not be a cached time: one from
        before a request was sent would take from its time."""
        self.term, self._age_ms, self._monotonic, self._read_at = term, float(age_ms), monotonic, monotonic()

    def read(self, term: Term) -> int:
        """The age of an entry that is proposed now; 0: it has none."""
        if term != self.term:
            return 0
        now = self._monotonic()
        self._age_ms += min(now - self._read_at, STEP_MAX) * 1000
        self._read_at = now
        return int(self._age_ms)


def expiry(age_ms: int, ttl_ms: int) -> int:
    """The age at which something ends that gets `ttl_ms` at `age_ms`, which was rounded down."""
    return age_ms + ttl_ms + 1
