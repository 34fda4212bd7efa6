"""A shared limit on the memory that all connections of a server use for buffers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol


class QuotaUser(Protocol):
    """A connection that is charged against a `MemoryQuota`."""

    buffered_bytes: int
    is_protected: bool
    """True if the connection is closed only when the unprotected ones use little of the quota."""

    def abort(self, reason: str) -> None:
        """Close the connection and release all its buffers."""
        ...


class MemoryQuota:
    """Tracks the bytes that the connections of one server buffer, and enforces a limit.

    When the limit is exceeded, the connection that buffers the most is closed, so the cost falls on the peer
    that fills the memory. Several servers may share a quota.
    """

    __slots__ = ("_advice", "_users", "buffered_bytes", "limit")

    def __init__(self, limit: int, users: Iterable[QuotaUser], advice: str = "") -> None:
        """Create a quota of `limit` bytes. `users` is iterated only when the limit is exceeded.

        `advice` is appended to the reason for which a connection is closed.
        """
        self.limit = limit
        self._users = [users]
        self._advice = advice
        self.buffered_bytes = 0

    def add_users(self, users: Iterable[QuotaUser]) -> None:
        """Also choose among these connections when the limit is exceeded."""
        self._users.append(users)

    def add(self, size: int) -> None:
        """Charge `size` bytes and enforce the limit. A negative size releases bytes."""
        self.buffered_bytes += size
        if self.buffered_bytes > self.limit and size > 0:
            self.make_room()

    def make_room(self) -> None:
        """Close the connection that buffers the most, if the limit is exceeded."""
        if self.buffered_bytes > self.limit:
            users = [user for group in self._users for user in group]
            unprotected = [user for user in users if not user.is_protected]
            if 4 * sum(user.buffered_bytes for user in unprotected) > self.limit:
                users = unprotected
            heaviest = max(users, key=lambda user: user.buffered_bytes, default=None)
            if heaviest is not None and heaviest.buffered_bytes > 0:
                heaviest.abort(
                    f"server memory quota exceeded: {self.buffered_bytes} bytes are buffered, "
                    f"{heaviest.buffered_bytes} of them for this connection{self._advice}"
                )
