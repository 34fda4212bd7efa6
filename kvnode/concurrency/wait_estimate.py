"""Estimates how long a transaction holds a key, in order to predict the wait in a queue.

The estimate is optimistic: it falls immediately and rises slowly. A request is rejected early only if it
would miss its deadline even in the best case, so a few slow transactions cause no rejections.
"""

from __future__ import annotations

from kvnode.types import Seconds

GROWTH = 1.1
"""The largest factor by which one sample raises the estimate. About seven slow samples double it."""


def estimate_hold_time(before: Seconds, took: Seconds) -> Seconds:
    """Return the estimate after a sample of `took` seconds. `before` is the previous estimate, or 0."""
    return min(took, before * GROWTH) if before else took
