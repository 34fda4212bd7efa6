"""Reads keys and ranges from a replica, optionally overlaid with its pending eventual writes."""

from __future__ import annotations

from typing import Final, NamedTuple

from kvnode import limits, rules
from kvnode.protocol.eventual.conflict import Current, Stamp, resolve_conflict
from kvnode.shard.counters import changed
from kvnode.shard.replica import Replica
from kvnode.shard.version import Version
from kvnode.types import Origin

_PENDING_KEY_COST: Final = 32
"""Overlaying a key's pending writes takes about as long as counting this many stored keys."""


class VisibleVersion:
    """The version of a key that a replica returns to a reader."""

    __slots__ = ("tentative", "ttl_ms", "version")

    def __init__(self, version: Version, tentative: EventualOrigin | None, ttl_ms: int | None = None) -> None:
        self.version = version
        self.tentative = tentative
        """The eventual write that the value comes from, if that write has not been applied yet."""
        self.ttl_ms = ttl_ms
        """The remaining TTL, or None if the key does not expire."""


class EventualOrigin(NamedTuple):
    """Identifies the eventual write that a tentative value comes from."""

    origin: Origin
    sequence: int


def read_key(replica: Replica, key: bytes, tentative: bool) -> VisibleVersion | None:
    """Return the key's visible version, which may be a tombstone, or None if the replica has no version.

    If `tentative` is set, the result includes the effect of pending eventual writes.
    """
    return visible_version(replica, key, replica.machine.rows.version(key), tentative)


def visible_version(
    replica: Replica, key: bytes, version: Version | None, tentative: bool
) -> VisibleVersion | None:
    """Return the result of `read_key` for a key whose stored version has already been read."""
    visible = _overlay(replica, key, version) if tentative else None
    if visible is None and version is not None:
        visible = _stored(replica, version)
    return visible


def _stored(replica: Replica, version: Version) -> VisibleVersion:
    is_timed = version.expires or version.lease
    ttl_ms = replica.machine.expiry.left_ms(version, replica.lease_time_ms()) if is_timed else None
    return VisibleVersion(version, None, ttl_ms)


def _overlay(replica: Replica, key: bytes, version: Version | None) -> VisibleVersion | None:
    # Blocked writes are in the log but have no effect yet, so they are overlaid like pending writes.
    pending = [*replica.machine.eventual.blocked.at_key(key), *replica.pending_writes.at_key(key)]
    if not pending:
        return None
    replica.machine.meter.total += len(pending)
    visible: VisibleVersion | None = None
    current: Current | None = version.current if version else None
    for write in sorted(pending, key=lambda w: (w.hlc, w.origin)):
        stamp = Stamp(write.hlc, write.origin.node, write.origin.incarnation)
        adds = write.adds
        value = changed(visible.version if visible else version, write.change)
        if adds and value is None:
            continue
        if adds or resolve_conflict(stamp, write.base, current, replica.machine.rows.gc_threshold) is None:
            strong_index = current.strong_index if current else replica.machine.rows.gc_threshold
            latest = current.stamp if current and stamp.is_before(current.stamp) else stamp
            current = Current(latest, 0, strong_index)
            as_version = Version(
                value,
                hlc=write.hlc,
                strong_index=strong_index,
                node=write.origin.node,
                incarnation=write.origin.incarnation,
            )
            before = (visible or (version and _stored(replica, version))) if write.keep_ttl else None
            ttl_ms = before.ttl_ms if before and before.ttl_ms is not None else write.ttl_ms or None
            visible = VisibleVersion(as_version, EventualOrigin(write.origin, write.sequence), ttl_ms)
    return visible


def pending_keys(replica: Replica, start: bytes, end: bytes | None) -> list[bytes]:
    """Return the sorted keys in [start, end) whose tentative version may differ from the stored one."""
    blocked = replica.machine.eventual.blocked
    if not replica.pending_writes.size and not blocked:
        return []
    keys = dict.fromkeys([*replica.pending_writes.pending_keys(), *blocked.keys()])
    replica.machine.meter.total += len(keys) // limits.PENDING_LISTED_PER_UNIT
    return sorted([key for key in keys if start <= key and (end is None or key < end)])


def count_live(
    replica: Replica, start: bytes, end: bytes | None, tentative: bool, budget: int
) -> tuple[int, bytes | None]:
    """Count the keys in [start, end) that have a visible value.

    `budget` and the result are those of `Table.count`.
    """
    pending = pending_keys(replica, start, end) if tentative else []
    # Every step sorts the remaining pending keys, so the number of steps must stay small.
    pending_max = max(1 + budget // _PENDING_KEY_COST, len(pending) // 16)
    cut: bytes | None = None
    work = 0
    for at, key in enumerate(pending):
        if at == pending_max or work >= rules.STEP_WORK_MAX:
            cut = key
            break
        work += replica.pending_writes.count_at_key(key)
    if cut is not None:
        end = cut
    count, rest = replica.machine.rows.count(start, end, budget)
    if rest is None:
        rest = cut
    for key in pending:
        if rest is not None and key >= rest:
            break
        version = replica.machine.rows.version(key)
        visible = _overlay(replica, key, version)
        if visible is not None:
            count += (visible.version.value is not None) - (version is not None and version.value is not None)
    return count, rest
