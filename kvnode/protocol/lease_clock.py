"""A shard's lease time (`Command.age_ms`): the replicated clock by which its keys and leases expire.

Lease time is counted in milliseconds and is independent of wall clocks. Each entry carries the lease time at
which it was proposed, and the shard's lease time is the highest one applied. A leader continues from there
with its monotonic clock. Lease time therefore pauses while there is no leader, and TTLs do not restart after
an election.

Invariant 19 relies on this property: between the proposals of two log entries, lease time advances by no more
than the real time that passed, as measured by the fastest clock, plus a millisecond for rounding.

- Within a term it holds because each entry reads the clock when it is proposed.
- Across terms it holds because a leader's clock starts at the applied lease time, and only after the leader
  has applied every entry of earlier terms, all of which were proposed before then.
- An entry proposed before the clock starts carries no lease time, and so has the value at which the clock
  will start.

tests/unit/protocol/test_lease_clock.py models this argument.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvnode.types import Seconds, Term

STEP_MAX: Final[Seconds] = 0.5
"""The most that lease time advances between two readings, which are normally at most 50 ms apart.

A paused node could not accept renewals, so it must not expire leases when it resumes.
"""


class LeaseClock:
    """The leader's source of lease time. It runs only in the term in which it was started."""

    def __init__(self) -> None:
        self.term: Term = -1
        self._lease_time_ms = 0.0
        self._read_at = 0.0
        self._monotonic: Callable[[], Seconds] = float

    def start(self, term: Term, lease_time_ms: int, monotonic: Callable[[], Seconds]) -> None:
        """Start the clock at `lease_time_ms`, once the leader of `term` has applied an entry of that term.

        `monotonic` must not return a cached time. A reading from before a request was sent would shorten its
        TTL.
        """
        self.term = term
        self._lease_time_ms = float(lease_time_ms)
        self._monotonic = monotonic
        self._read_at = monotonic()

    def read(self, term: Term) -> int:
        """Return the lease time for an entry proposed now, or 0 if the clock is not running in `term`."""
        if term != self.term:
            return 0
        now = self._monotonic()
        self._lease_time_ms += min(now - self._read_at, STEP_MAX) * 1000
        self._read_at = now
        return int(self._lease_time_ms)

    def advance_to(self, lease_time_ms: int) -> None:
        """Jump forward to `lease_time_ms`. This breaks invariant 19, so only fault injection may call it."""
        self._lease_time_ms = max(self._lease_time_ms, float(lease_time_ms))


def expiry(lease_time_ms: int, ttl_ms: int) -> int:
    """Return when a TTL set at `lease_time_ms` expires, in lease time. The extra 1 ms offsets rounding."""
    return lease_time_ms + ttl_ms + 1
