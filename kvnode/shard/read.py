"""What a replica shows of a key: its version, and over that, for who wants them, the eventual writes that it holds; pure."""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from typing import NamedTuple

from kvnode.protocol.eventual.conflict import Current, Stamp, resolve_conflict
from kvnode.shard.counters import changed
from kvnode.shard.replica import Replica
from kvnode.shard.version import Version
from kvnode.types import Origin


class VisibleVersion:
    """What a replica shows for a key."""

    __slots__ = ("tentative", "ttl_ms", "version")

    def __init__(self, version: Version, tentative: EventualOrigin | None, ttl_ms: int | None = None) -> None:
        self.version = version
        self.tentative = tentative
        """Of a held write without a place in the log."""
        self.ttl_ms = ttl_ms
        """What is left of its time."""


class EventualOrigin(NamedTuple):
    """Which eventual write a tentative value comes from."""

    origin: Origin
    sequence: int


def read_key(replica: Replica, key: bytes, tentative: bool) -> VisibleVersion | None:
    """The key as this replica shows it, a deletion too; None: nothing is known of it. `tentative`: with the eventual writes
    it holds."""
    version = replica.machine.version(key)
    shown = _overlay(replica, key, version) if tentative else None
    if shown is None and version is not None:
        shown = _stored(replica, version)
    return shown


def _stored(replica: Replica, version: Version) -> VisibleVersion:
    is_timed = version.expires or version.lease
    return VisibleVersion(
        version, None, replica.machine.expiry.left_ms(version, replica.age_ms()) if is_timed else None
    )


def _overlay(replica: Replica, key: bytes, version: Version | None) -> VisibleVersion | None:
    # (What waits for a transaction to end has its place in the log, and no effect yet.)
    held = [*replica.machine.waiting.at_key(key), *replica.holder.at_key(key)]
    if not held:
        return None
    shown: VisibleVersion | None = None
    current: Current | None = version.current if version else None
    for write in sorted(held, key=lambda w: (w.hlc, w.origin)):
        stamp = Stamp(write.hlc, write.origin.node, write.origin.incarnation)
        adds = write.adds
        value = changed(shown.version if shown else version, write.change)
        if adds and value is None:
            continue
        if adds or resolve_conflict(stamp, write.base, current, replica.machine.horizon) is None:
            strong_index = current.strong_index if current else replica.machine.horizon
            current = Current(
                current.stamp if current and stamp.is_before(current.stamp) else stamp, 0, strong_index
            )
            as_version = Version(
                0, 0, 0, write.hlc, strong_index, write.origin.node, write.origin.incarnation, value
            )
            before = (shown or (version and _stored(replica, version))) if write.keep_ttl else None
            ttl_ms = before.ttl_ms if before and before.ttl_ms is not None else write.ttl_ms or None
            shown = VisibleVersion(as_version, EventualOrigin(write.origin, write.sequence), ttl_ms)
    return shown


def scan(
    replica: Replica, start: bytes, end: bytes | None, tentative: bool, reverse: bool = False
) -> Iterator[tuple[bytes, VisibleVersion | None]]:
    """The keys of [start, end) in order, or backwards, None for those that do not exist (any more), so that whoever reads
    can count what it cost; valid while only synchronous code runs."""
    rows: Iterator[tuple[bytes, Version | None]] = replica.machine.scan(start, end, reverse)
    waiting = replica.machine.waiting
    if tentative and (replica.holder.size or waiting):
        keys = dict.fromkeys([*replica.holder.keys_held(), *waiting.keys()])
        held = sorted((key for key in keys if start <= key and (end is None or key < end)), reverse=reverse)
        rows = _merge(rows, iter([(key, None) for key in held]), reverse)
    for key, version in rows:
        shown = _overlay(replica, key, version) if tentative else None
        if shown is None and version is not None:
            shown = _stored(replica, version)
        yield key, shown if shown is not None and shown.version.value is not None else None


def _merge(
    rows: Iterator[tuple[bytes, Version | None]], held: Iterator[tuple[bytes, Version | None]], reverse: bool
) -> Iterator[tuple[bytes, Version | None]]:
    """Rows and held keys in key order, each key once; the row wins."""
    last: bytes | None = None
    for key, version in heapq.merge(rows, held, key=lambda row: row[0], reverse=reverse):
        if key != last:
            yield key, version
        last = key
