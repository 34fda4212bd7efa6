"""The layout of lease ids and the calculation of lease deadlines, which clients and servers share."""

from __future__ import annotations

SHARD_BITS = 10
"""The lowest bits of a lease id are its shard."""
OWNER_SHIFT = 51
OWNER_MAX = 4095
"""The highest bits of a lease id are the number of the user who owns it, or 0."""
MIGRATED_OWNER = OWNER_MAX
"""The owner of the leases that were copied from etcd, where leases have none. No user has this number."""


def shard_of_lease(lease: int) -> int:
    """Return the shard that granted a lease."""
    return lease & ((1 << SHARD_BITS) - 1)


def holds_until(sent: float, ttl: float, drift: float) -> float:
    """Return the time until which a lease is certain to be live, in seconds on its holder's clock.

    `sent` was read before the last successful grant or renewal was sent. The holder's clock may be slow by
    the fraction `drift`, and the leader's clock fast by as much (Gray and Cheriton 1989, section 5).
    """
    return sent + ttl * (1 - drift) / (1 + drift)
