"""How long those who come first will take: what one of them takes at best, by the latest ones.

Whoever would wait in vain even then is refused at once. Nobody is refused because of a few slow ones.
"""

from __future__ import annotations

from kvnode.types import Seconds

GROWTH = 1.1
"""How fast it follows when all take longer: twice the pace after some seven of them."""


def estimate_hold_time(before: Seconds, took: Seconds) -> Seconds:
    """The pace after one that took so long; `before` 0: there was none."""
    return min(took, before * GROWTH) if before else took
