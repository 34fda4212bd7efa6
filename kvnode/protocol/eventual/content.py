"""Computes what an eventual write makes of a key's value and TTL, however late the write arrives.

A write that builds on the key names the TTL that its origin saw, and says how much of it was left. The log
can therefore separate the windows of a counter as the origin did (docs/protocols/eventual.md, "Expiry").

Invariant: time that has passed outside the log shortens only a TTL that the write's origin has seen or set
(invariant 19).
"""

from __future__ import annotations

from typing import Final

from kvnode.protocol.counter_value import plus
from kvnode.protocol.eventual.write import Write
from kvnode.protocol.lease_clock import expiry


class Content:
    """The value and the lifetime of a key. It is never modified."""

    def __init__(self, value: bytes | None, expires: int = 0, lease: int = 0, ttl_id: int = 0) -> None:
        self.value = value
        """The value, or None if the key does not exist."""
        self.expires = expires
        """The lease time at which the key expires, or 0. It is negative for a time before the clock began."""
        self.lease = lease
        self.ttl_id = ttl_id or expires or lease
        """See `WriteOrder.ttl_id`."""

    @property
    def is_temporary(self) -> bool:
        """True if the key exists, and has a TTL or a lease."""
        return self.value is not None and bool(self.expires or self.lease)

    def with_value(self, value: bytes | None) -> Content:
        """Return a content with the same lifetime."""
        return Content(value, self.expires, self.lease, self.ttl_id)

    def at(self, lease_time_ms: int) -> Content:
        """Return what is left of the content at a lease time."""
        return Content(None, ttl_id=self.ttl_id) if self.expires and self.expires <= lease_time_ms else self

    def has_ttl_seen_by(self, write: Write) -> bool:
        """Return True if the key has, or has expired by, the TTL that the write's origin saw."""
        return write.seen_ttl != 0 and write.seen_ttl == self.ttl_id


MISSING: Final = Content(None)


def expiry_of(ttl_ms: int, start_ms: int) -> int:
    """Return the `Content.expires` of a TTL that begins at the lease time `start_ms`, or 0 without a TTL."""
    return (expiry(start_ms, ttl_ms) or -1) if ttl_ms else 0


def changed(old: Content, write: Write, now_ms: int, age_ms: int, has_seen_old: bool) -> Content | None:
    """Return the content after a write, or None if it is an increment without a valid sum.

    Args:
        old: The key's content.
        write: The write.
        now_ms: The current lease time. The result may have expired before it.
        age_ms: The time that has certainly passed since the write was accepted.
        has_seen_old: True if the write has seen all writes that have led to `old`.
    """
    is_same_ttl = old.has_ttl_seen_by(write)
    if is_same_ttl and not write.kept_ttl_ms:
        old = MISSING
    change = write.change
    value = plus(old.value, change) if isinstance(change, int) else change
    if value is None:
        return None if write.adds else MISSING
    if write.keep_ttl and old.is_temporary:
        return old.with_value(value)
    if is_same_ttl and not write.decides_ttl and (age_ms > write.kept_ttl_ms or not write.ttl_ms):
        # The log has expired the key before the write arrived, but the write belongs to that TTL.
        return Content(value, expiry_of(write.kept_ttl_ms, now_ms - age_ms), ttl_id=old.ttl_id)
    if write.adds and old.value is not None and not (is_same_ttl if old.is_temporary else has_seen_old):
        # The sum includes writes that the origin does not know, so the origin cannot tell when it expires.
        if write.has_expired_after(age_ms):
            return old.with_value(value)
        return Content(value, expiry_of(write.ttl_ms, now_ms))
    return Content(value, expiry_of(write.ttl_ms, now_ms - age_ms), ttl_id=write.hlc if write.ttl_ms else 0)
