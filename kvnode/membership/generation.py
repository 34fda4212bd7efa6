"""Rules for a new generation of a cluster, which `kvnode restore` and `kvnode force-new-cluster` begin after data was lost.

The lost generation went on after the last moment of which the new one knows. It gave out revisions, and it may have taken
rights away. The new generation must not repeat those revisions or grant those rights again (invariants 25 and 27).
"""

from __future__ import annotations

from kvapi.v1.access_pb2 import AccessRules
from kvnode.types import Index

CLOCK_TOLERANCE_MS = 60_000
UNKNOWN_ENTRIES = 1 << 40
"""More log entries than a shard takes in years. It stands in for the elapsed time where the clocks contradict each other."""


def is_clock_behind(known_at_ms: int, now_ms: int) -> bool:
    """Return True if this host's time is earlier than the date of the data, so that one of the two must be wrong."""
    return now_ms < known_at_ms - CLOCK_TOLERANCE_MS


def first_index(last_known: Index, known_at_ms: int, now_ms: int) -> Index:
    """Return a log index above all that the lost generation can have given out.

    No shard takes a million entries a second, so the time in microseconds is such an index. It is also above those of an
    earlier restore of the same data.

    Args:
        last_known: The highest index in the surviving data.
        known_at_ms: The date of that data, in Unix milliseconds.
        now_ms: This host's time, in Unix milliseconds.
    """
    lost_max = (
        UNKNOWN_ENTRIES if is_clock_behind(known_at_ms, now_ms) else max(0, now_ms - known_at_ms) * 1000
    )
    return max(now_ms * 1000, last_known + lost_max + 1)


def inherited_rules(rules: AccessRules, trust_users: bool) -> AccessRules:
    """Return the access rules for the new generation: without tokens, and with all users suspended unless `trust_users`."""
    inherited = AccessRules()
    inherited.CopyFrom(rules)
    inherited.ClearField("tokens")
    for user in inherited.users:
        user.suspended = user.suspended or not trust_users
    if inherited != rules:
        inherited.epoch += 1
    return inherited
