"""Rules for the new cluster generation that `kvnode restore` and `kvnode force-new-cluster` start.

The lost generation kept running after the point that the new one recovers. During that time it assigned
revisions and may have revoked permissions. The new generation must not reuse those revisions or grant those
permissions again (invariants 25 and 54).
"""

from __future__ import annotations

from kvapi.v1.access_pb2 import AccessRules
from kvnode.codec.messages import KeyspaceInfo
from kvnode.rules import REVISIONS_PER_MS_MAX
from kvnode.shard.keyspace.history import revision_bound
from kvnode.types import Index

CLOCK_TOLERANCE_MS = 60_000
UNKNOWN_ENTRIES = 1 << 40
"""More entries or revisions than a shard has in years. Used when the elapsed time cannot be determined."""
MICROSECONDS_MIN = 10**15
"""Every Unix time since 2001 has more microseconds. `revision_bound` needs three centuries to get there."""


def is_clock_behind(known_at_ms: int, now_ms: int) -> bool:
    """Return True if this host's clock is earlier than the data's timestamp, so that one must be wrong."""
    return now_ms < known_at_ms - CLOCK_TOLERANCE_MS


def first_index(last_known: Index, known_at_ms: int, now_ms: int) -> Index:
    """Return a log index above all indexes that the lost generation can have assigned.

    No shard commits a million entries a second, so the time in microseconds is such an index. It also exceeds
    the indexes of an earlier restore of the same data.

    Args:
        last_known: The highest index in the surviving data.
        known_at_ms: The timestamp of that data, in Unix milliseconds.
        now_ms: This host's time, in Unix milliseconds.
    """
    lost_max = _lost_max(1000, known_at_ms, now_ms)
    return max(now_ms * 1000, last_known + lost_max + 1)


def was_restored_by_0_1(info: KeyspaceInfo) -> bool:
    """Return True if a restore or a recovery by release 0.1 has raised the keyspace to `first_index`."""
    return info.revision - info.promoted_revision >= MICROSECONDS_MIN


def first_revision(info: KeyspaceInfo, known_at_ms: int, now_ms: int) -> int:
    """Return a revision above all that the lost generation can have issued in a keyspace.

    The times are those of `first_index`. The surviving revision matters if it is above `revision_bound`,
    which a wrong clock in this or an earlier restore can cause.
    """
    lost_max = _lost_max(REVISIONS_PER_MS_MAX, known_at_ms, now_ms)
    if is_clock_behind(known_at_ms, now_ms):
        # The clock still advances, which keeps two restores of one backup apart.
        lost_max += (now_ms - known_at_ms) * REVISIONS_PER_MS_MAX % UNKNOWN_ENTRIES
    bound = revision_bound(info, now_ms)
    if was_restored_by_0_1(info):
        # The revision is far above that bound, so only 0.1's rule orders the restores of different backups.
        bound = max(bound, first_index(info.revision, known_at_ms, now_ms))
    return max(bound, info.revision + lost_max) + 1


def _lost_max(per_ms: int, known_at_ms: int, now_ms: int) -> int:
    return UNKNOWN_ENTRIES if is_clock_behind(known_at_ms, now_ms) else max(0, now_ms - known_at_ms) * per_ms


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
