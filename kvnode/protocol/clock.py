"""A hybrid logical clock, whose timestamps order versions and stay close to wall time.

The clock keeps the node's last timestamp and a durable upper bound on its timestamps. The caller passes in
the wall time.

A timestamp has 64 bits: Unix milliseconds << 16 | counter. The physical part is the highest wall time seen
locally or received. The counter orders events within it and overflows into the milliseconds (Kulkarni et al.,
"Logical Physical Clocks", OPODIS 2014). Rejecting remote timestamps that are far ahead preserves the paper's
bound on the distance from wall time.

Invariants:

- A node's timestamps strictly increase, whatever its wall clock does, and across restarts. After a clean stop
  they continue where they ended. After a crash they continue from the bound, a few seconds ahead.
- Every issued timestamp is below the durable bound. A node that restarts at the bound is therefore above all
  its earlier timestamps, without having persisted each one.
- A remote timestamp more than `max_skew_ms` ahead of wall time never advances the clock. Otherwise one broken
  clock would drag the whole cluster, and every later write, into the future.
"""

from __future__ import annotations

from typing import Final

from kvnode.invariant import InvariantViolated, invariant
from kvnode.types import Hlc

COUNTER_BITS: Final = 16
BOUND_AHEAD_MS: Final = 4_000
"""The distance by which a new bound is set ahead.

A larger value needs fewer disk writes. But a crash can put the clock this far ahead of wall time, and until
wall time catches up this node's eventual writes win against those of all other nodes.
"""
BOUND_LEFT_MS_MIN: Final = 2_000
"""A new bound is requested when less than this remains, which gives the disk time to write it."""
BOUND_RESERVE_MS: Final = 1_000
"""The physical part stops this far below the bound, which leaves 65 million timestamps for a slow disk."""
BOUND_COUNTING_MS: Final = 1_250
"""The distance of a new bound from a clock that a restart has put ahead of wall time.

Such a clock only increments its counter. With `BOUND_AHEAD_MS` instead, a node in a crash loop would run
further ahead by that amount at every start.
"""
WALL_MS_MAX: Final = (1 << 48) - 1


def stamp_at(wall_ms: int) -> Hlc:
    """Return the smallest timestamp of a Unix millisecond."""
    return wall_ms << COUNTER_BITS


def physical_ms(stamp: Hlc) -> int:
    """Return a timestamp's physical part in Unix milliseconds."""
    return stamp >> COUNTER_BITS


class HybridLogicalClock:
    """The clock of one node.

    A new clock issues no timestamps until it has a bound. Call `restore`, persist `wanted_bound`, and then
    call `set_bound`.
    """

    def __init__(self, max_skew_ms: int) -> None:
        invariant(max_skew_ms >= 0, f"max_skew_ms is {max_skew_ms}, must not be negative")
        self._max_skew_ms = max_skew_ms
        self._last: Hlc = 0
        """The latest timestamp issued or observed."""
        self._bound: Hlc = 0
        self.ahead_ms_max = 0
        """The furthest that any remote timestamp, accepted or not, has been ahead of the wall clock since
        startup.
        """
        self.refusals = 0
        """The number of remote timestamps rejected for being too far ahead."""

    @property
    def bound(self) -> Hlc:
        """The durable upper bound, which no timestamp reaches. It is 0 until a bound is durable."""
        return self._bound

    @property
    def last(self) -> Hlc:
        """The latest timestamp issued or observed. Every new timestamp is greater."""
        return self._last

    def now(self, wall_ms: int) -> Hlc:
        """Return a timestamp above all earlier ones, as close to `wall_ms` (Unix ms) as the bound allows.

        This is the "send or local event" rule of Kulkarni et al. 2014. Exhausting the bound violates an
        invariant: either the first bound is not durable yet, or the disk has written no new bound during 65
        million timestamps.
        """
        self._check_wall(wall_ms)
        # Wall time can pass the bound after a forward jump or with a slow disk. The physical part then stays
        # below the bound, and only the counter advances.
        reachable_ms = min(wall_ms, physical_ms(self._bound) - BOUND_RESERVE_MS)
        stamp = max(stamp_at(reachable_ms), self._last + 1)
        if stamp >= self._bound:
            raise InvariantViolated(
                f"the clock's bound {self._bound} is exhausted: a new bound must be durable first"
            )
        self._last = stamp
        return stamp

    def observe(self, remote: Hlc, wall_ms: int) -> bool:
        """Advance the clock to a received timestamp. Return False, without advancing, if it is rejected.

        A timestamp is rejected if it is more than `max_skew_ms` ahead of `wall_ms`, or if the durable bound
        does not cover it yet. In the second case, which needs a slow disk, the caller may retry once a new
        bound is durable.
        """
        self._check_wall(wall_ms)
        ahead_ms = physical_ms(remote) - wall_ms
        if ahead_ms > self.ahead_ms_max:
            self.ahead_ms_max = ahead_ms
        if ahead_ms > self._max_skew_ms:
            self.refusals += 1
            return False
        if remote <= self._last:
            return True
        if physical_ms(remote) >= physical_ms(self._bound) - BOUND_RESERVE_MS:
            return False
        self._last = remote
        return True

    def wanted_bound(self, wall_ms: int) -> Hlc | None:
        """Return a new bound to persist if the current one is close to exhaustion, otherwise None.

        The new bound is `BOUND_AHEAD_MS` ahead of wall time and of accepted remote timestamps. Above the last
        timestamp it only needs space for the counter. Every call returns a bound until `set_bound` is called,
        so the caller must keep only one write in flight.
        """
        self._check_wall(wall_ms)
        # Timestamps follow wall time, and remote timestamps up to the maximum skew. Only a restart puts them
        # further ahead.
        reached = max(stamp_at(wall_ms), min(self._last, stamp_at(wall_ms + self._max_skew_ms)))
        may_follow = self._bound - reached >= stamp_at(BOUND_LEFT_MS_MIN)
        if may_follow and self._bound - self._last >= stamp_at(BOUND_RESERVE_MS):
            return None
        return max(reached + stamp_at(BOUND_AHEAD_MS), self._last + stamp_at(BOUND_COUNTING_MS))

    def seal(self) -> Hlc:
        """Stop issuing timestamps, and return the bound to write in the final record of a clean shutdown.

        Requesting a timestamp afterwards violates an invariant, because the next incarnation could issue it
        again.
        """
        self._bound = self._last + 1
        return self._bound

    def set_bound(self, bound: Hlc) -> None:
        """Record that `bound` is durable. It must not decrease, or a restart could repeat timestamps."""
        invariant(bound >= self._bound, f"the clock's bound went back from {self._bound} to {bound}")
        self._bound = bound

    def restore(self, bound: Hlc) -> None:
        """Continue after a restart, so that every timestamp is at least the previous incarnation's durable
        `bound`.
        """
        self.set_bound(bound)
        # The previous incarnation's timestamps are below the bound, so the first new one may equal it.
        self._last = max(self._last, bound - 1)

    @staticmethod
    def _check_wall(wall_ms: int) -> None:
        # Leave a margin at the top, so that a bound also fits into 64 bits.
        if not 0 <= wall_ms <= WALL_MS_MAX - 2 * BOUND_AHEAD_MS:
            raise InvariantViolated(f"wall time {wall_ms} ms does not fit 48 bits")
