"""Rules for the new cluster generation that `kvnode restore` and `kvnode force-new-cluster` start.

The lost generation kept running after the point that the new one recovers. During that time it assigned
revisions and may have revoked permissions. The new generation must not reuse those revisions or grant those
permissions again (invariants 25 and 27).
"""

from __future__ import annotations

from kvapi.v1.access_pb2 import AccessRules
from kvnode.types import Index

CLOCK_TOLERANCE_MS = 60_000
UNKNOWN_ENTRIES = 1 << 40
"""More log entries than a shard commits in years. Used when the elapsed time cannot be determined."""


def is_clock_behind(known_at_ms: int, now_ms: int) -> bool:
    """Return True if this host's clock is earlier than the data's timestamp, so that one must be wrong."""
    return now_ms < known_at_ms - CLOCK_TOLERANCE_MS


def first_index(last_known: Index, known_at_ms: int, now_ms: int) -> Index:
    """Return a log index above all indexes that the lost generation can have assigned.

    No shard commits a million entries a second, so the time in microseconds is such an index. It also exceeds
    the indexes of an earlier restore of the same data. The same holds for the revisions of a keyspace.

    Args:
        last_known: The highest index in the surviving data.
        known_at_ms: The timestamp of that data, in Unix milliseconds.
        now_ms: This host's time, in Unix milliseconds.
    """
    lost_max = (
        UNKNOWN_ENTRIES if is_clock_behind(known_at_ms, now_ms) else max(0, now_ms - known_at_ms) * 1000
    )
    return max(now_ms * 1000, last_known + lost_max + 1)


def inherited_rules(rules: AccessRules, trust_users: bool) -> AccessRules:
    """Return the new generation's access rules: no tokens, and all users suspended unless `trust_users`."""
    inherited = AccessRules()
    inherited.CopyFrom(rules)
    inherited.ClearField("tokens")
    for user in inherited.users:
        user.suspended = user.suspended or not trust_users
    if inherited != rules:
        inherited.epoch += 1
    return inherited
