"""Reads keys and ranges from a replica, optionally overlaid with its pending eventual writes."""

from __future__ import annotations

from functools import partial
from typing import Final

from kvnode import limits, rules
from kvnode.protocol.eventual.write import Ttl
from kvnode.shard.eventual_writes import NOTHING_ARRIVED, register_of
from kvnode.shard.replica import Replica
from kvnode.shard.row_writer import ttl_id_of
from kvnode.shard.version import Version, decode_version
from kvnode.types import Origin

_PENDING_KEY_COST: Final = 32
"""Overlaying a key's pending writes takes about as long as counting this many stored keys."""
_NOT_IN_LOG: Final = 1 << 61
"""The place of a pending write, which is beyond every log index."""


class VisibleVersion:
    """The version of a key that a replica returns to a reader."""

    __slots__ = ("tentative", "ttl_ms", "version")

    def __init__(
        self, version: Version, tentative: dict[Origin, int] | None, ttl_ms: int | None = None
    ) -> None:
        self.version = version
        self.tentative = tentative
        """Each origin's last write that has led to the value and has not been applied yet, if any."""
        self.ttl_ms = ttl_ms
        """The remaining TTL, or None if the key does not expire."""


def read_key(replica: Replica, key: bytes, tentative: bool) -> VisibleVersion | None:
    """Return the key's visible version, which may be a tombstone, or None if the replica has no version.

    If `tentative` is set, the result anticipates the log. It includes the effect of pending eventual writes,
    and of a TTL that has certainly ended.
    """
    return visible_version(replica, key, replica.machine.rows.version(key), tentative)


def visible_version(
    replica: Replica, key: bytes, version: Version | None, tentative: bool
) -> VisibleVersion | None:
    """Return the result of `read_key` for a key whose stored version has already been read."""
    stored = None if version is None else _stored(replica, version, tentative)
    return _overlay(replica, key, version, stored) if tentative else stored


def _stored(replica: Replica, version: Version, tentative: bool) -> VisibleVersion:
    if not (version.expires or version.lease):
        return VisibleVersion(version, None)
    left_ms = _certain_ttl_ms(replica, version) if tentative else None
    if left_ms is not None and left_ms < 0:
        return VisibleVersion(Version(None, hlc=version.hlc), None)
    ttl_ms = replica.machine.expiry.left_ms(version, replica.lease_time_ms()) or 0
    return VisibleVersion(version, None, ttl_ms if left_ms is None else min(ttl_ms, left_ms))


def _certain_ttl_ms(replica: Replica, version: Version) -> int | None:
    """Return an upper bound on the remaining TTL, which is negative only if the log is stalled.

    A lease has no such bound, because its holder may be renewing it elsewhere.
    """
    if not version.expires:
        return None
    applied_ms = replica.machine.expiry.lease_time_ms
    reached_ms = replica.lease_time_estimate.read(version.effective_index, replica.monotonic())
    return (
        version.expires - 1 - reached_ms
        if reached_ms > applied_ms
        else max(0, version.expires - 1 - applied_ms)
    )


def with_seen_ttl(replica: Replica, key: bytes, ttl: Ttl) -> Ttl:
    """Complete the options of a write that builds on a key with the TTL that the key has on this replica."""
    version = replica.machine.rows.version(key)
    deciding = replica.pending_writes.last_deciding_ttl(key, replica.monotonic())
    if deciding is not None:
        write, age_ms = deciding
        if not write.ttl_ms:
            return ttl
        return Ttl(ttl.ttl_ms, ttl.keep, max(0, write.ttl_ms + 1 - age_ms), write.hlc)
    if version is None or not (version.expires or version.lease):
        return ttl
    left_ms = _stored(replica, version, True).ttl_ms
    return Ttl(ttl.ttl_ms, ttl.keep, 0 if left_ms is None else left_ms + 1, ttl_id_of(version))


def _overlay(
    replica: Replica, key: bytes, version: Version | None, stored: VisibleVersion | None
) -> VisibleVersion | None:
    """Replay the key's pending writes on its stored version, each at the time at which it was accepted."""
    # Blocked writes are in the log but have no effect yet, so they are overlaid like pending writes.
    writes = [(write, write.waited_ms) for write in replica.machine.eventual.blocked.at_key(key)]
    if replica.pending_writes.count_at_key(key):
        pending = replica.pending_writes.at_key(key, replica.monotonic())
        writes += sorted(pending, key=lambda each: (each[0].hlc, each[0].origin))
    if not writes:
        return stored
    replica.machine.meter.total += len(writes)
    archive = replica.machine.rows.archive
    register = register_of(key, archive.get(key) if version is None else version, archive)
    now_ms = replica.machine.expiry.lease_time_ms
    stored_ms = None if stored is None else stored.ttl_ms
    if version is not None and version.expires:
        now_ms = (
            version.expires
            - 1
            - ((_certain_ttl_ms(replica, version) or 0) if stored_ms is None else stored_ms)
        )
    register.now_ms = now_ms
    arrived = NOTHING_ARRIVED if writes[0][0].place else replica.machine.eventual.sequenced
    sources: dict[Origin, int] = {}
    for write, age_ms in writes:
        if not register.content.has_ttl_seen_by(write):
            register.content = register.content.at(now_ms - age_ms)
        place = write.place or _NOT_IN_LOG
        if register.add(write, place, replica.raft.term, write.hlc, age_ms, arrived) is None:
            sources[write.origin] = write.sequence
    if not sources:
        return stored
    content = register.content.at(now_ms)
    left_ms = content.expires - 1 - now_ms if content.expires else None
    return VisibleVersion(
        Version(content.value, hlc=register.hlc), sources, stored_ms if content.lease else left_ms
    )


def _has_value(visible: VisibleVersion | None) -> bool:
    return visible is not None and visible.version.value is not None


def _is_absent(replica: Replica, row: bytes) -> bool:
    return not _has_value(_stored(replica, decode_version(row), True))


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
    rows = replica.machine.rows
    reached_ms = replica.lease_time_estimate.read(0, replica.monotonic())
    if tentative and rows.expiry.keys and reached_ms > rows.expiry.lease_time_ms:
        count, rest = rows.count_by_rows(start, end, budget, partial(_is_absent, replica))
    else:
        count, rest = rows.count(start, end, budget)
    if rest is None:
        rest = cut
    for key in pending:
        if rest is not None and key >= rest:
            break
        version = rows.version(key)
        stored = None if version is None else _stored(replica, version, True)
        count += _has_value(_overlay(replica, key, version, stored)) - _has_value(stored)
    return count, rest
