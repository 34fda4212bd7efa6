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

from kvnode.types import Index, Seconds, Term

STEP_MAX: Final[Seconds] = 0.5
"""The most that lease time advances between two readings, which are normally at most 50 ms apart.

A paused node could not accept renewals, so it must not expire leases when it resumes.
"""
STALLED_AFTER: Final[Seconds] = 1.5
"""A replica counts time by itself after this long without the log, which carries lease time every second."""
_READING_AGE_MAX: Final[Seconds] = 0.1
"""A margin for a start time that was read shortly before the event that it stands for."""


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


def stalled_ms(elapsed: Seconds, drift_max: float) -> int:
    """Return the real time that has certainly passed in a wait for the log, or 0 if the wait is normal.

    Args:
        elapsed: The wait's duration by the local monotonic clock.
        drift_max: The fraction by which that clock may be fast.
    """
    return 0 if elapsed < STALLED_AFTER else certain_ms(elapsed, drift_max)


def certain_ms(elapsed: Seconds, drift_max: float) -> int:
    """Return the result of `stalled_ms`, also for a short wait."""
    return max(0, int((elapsed - _READING_AGE_MAX) * (1 - drift_max) * 1000))


class LeaseTimeEstimate:
    """Continues lease time on a replica that receives no entries, so that it can hide expired keys.

    A key that the replica had applied at some local time was written before that time. Its TTL has therefore
    ended once the rest of it has passed on the local clock (invariant 19). The estimate deletes nothing.
    """

    def __init__(self, applied: Index, lease_time_ms: int, now: Seconds, drift_max: float) -> None:
        self._drift_max = drift_max
        self._latest = (applied, lease_time_ms, now)
        self._latest_current = self._latest
        """The last reading without a backlog. It keeps hidden keys hidden while the replica catches up."""

    def on_applied(self, applied: Index, lease_time_ms: int, now: Seconds, is_current: bool) -> None:
        """Record the applied state. `is_current` is False if further entries are known to be committed."""
        self._latest = (applied, lease_time_ms, now)
        if is_current:
            self._latest_current = self._latest

    def read(self, written: Index, now: Seconds) -> int:
        """Return the lease time that a key has certainly reached which was written by the entry `written`."""
        reached_ms = 0
        for applied, lease_time_ms, at in (self._latest, self._latest_current):
            if written <= applied:
                reached_ms = max(reached_ms, lease_time_ms + stalled_ms(now - at, self._drift_max))
        return reached_ms


def expiry(lease_time_ms: int, ttl_ms: int) -> int:
    """Return when a TTL set at `lease_time_ms` expires, in lease time. The extra 1 ms offsets rounding."""
    return lease_time_ms + ttl_ms + 1
