"""What clients and servers must reckon alike about leases: where one lives, and for how long its holder may count on it."""

from __future__ import annotations

import time

SHARD_BITS = 10
"""A lease's id ends with its shard."""
OWNER_SHIFT = 51
OWNER_MAX = 4095
"""It begins with the number of the user who was granted it, or 0."""


def shard_of_lease(lease: int) -> int:
    """Whose log has granted it."""
    return lease & ((1 << SHARD_BITS) - 1)


def holds_until(sent: float, ttl: float, drift: float) -> float:
    """Until when a lease lives for certain, on its holder's clock, in seconds (Gray and Cheriton 1989, section 5).

    `sent` was read before the grant or renewal was sent that has been answered. The holder's clock may be slow by the share
    `drift`, and the leaders' as fast.
    """
    return sent + ttl * (1 - drift) / (1 + drift)


def boot_time() -> float:
    """Seconds on a clock that goes on while the machine sleeps, where it has one."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) if hasattr(time, "CLOCK_BOOTTIME") else time.monotonic()
