"""Tracks local requests that wait for a change in a shard, such as an applied index or a new leader.

Proposals are tracked separately, in `proposals`. A request that stops waiting must call `forget`, so that its
waiter does not leak.
"""

from __future__ import annotations

from kvnode.errors import KvnodeError
from kvnode.protocol.waiter import Waiter
from kvnode.shard.ready import Reply
from kvnode.types import Index, NodeName, Term

LeaderView = tuple[NodeName, Term, bool]
"""The known leader, the term, and whether a leadership transfer is in progress."""


class ShardWaiters:
    """The waiters of one shard, grouped by the event that they wait for."""

    def __init__(self, applied: Index) -> None:
        self._for_applied: dict[Waiter[Index], Index] = {}
        self._for_change: dict[Waiter[None], None] = {}
        self._for_end: dict[Waiter[None], None] = {}
        self._for_leader: dict[Waiter[None], None] = {}
        self._last_applied = applied
        self._last_releases = 0
        self._last_view: LeaderView = ("", 0, False)
        self._closed: KvnodeError | None = None

    def close(self, error: KvnodeError) -> None:
        """Make every later attempt to wait raise `error`, because the node is removing its replica."""
        self._closed = error

    @property
    def is_closed(self) -> bool:
        """True once `close` has been called."""
        return self._closed is not None

    @property
    def awaits_release(self) -> bool:
        """True if a waiter was registered with `for_end`."""
        return bool(self._for_end)

    def _check_open(self) -> None:
        if self._closed is not None:
            raise self._closed

    def for_applied(self, index: Index, waiter: Waiter[Index]) -> None:
        """Register a waiter that receives `index` once that entry is applied."""
        self._check_open()
        self._for_applied[waiter] = index

    def for_change(self, waiter: Waiter[None]) -> None:
        """Register a waiter that receives None once an entry is applied or a pending write is durable."""
        self._check_open()
        self._for_change[waiter] = None

    def for_end(self, waiter: Waiter[None]) -> None:
        """Register a waiter that receives None once a transaction releases its locks in this shard."""
        self._check_open()
        self._for_end[waiter] = None

    def for_leader(self, waiter: Waiter[None]) -> None:
        """Register a waiter that receives None when the leader changes or a leadership transfer starts or
        ends.
        """
        self._check_open()
        self._for_leader[waiter] = None

    def forget(self, waiter: object) -> None:
        """Remove a waiter whose request has stopped waiting."""
        if waiter in self._for_applied:
            del self._for_applied[waiter]
        if waiter in self._for_change:
            del self._for_change[waiter]
        if waiter in self._for_end:
            del self._for_end[waiter]
        if waiter in self._for_leader:
            del self._for_leader[waiter]

    def released_by_state(self, applied: Index, has_new_pending: bool, releases: int = 0) -> list[Reply]:
        """Remove the waiters that the given state satisfies, and return their replies.

        Args:
            applied: The applied index.
            has_new_pending: Whether a pending eventual write has become durable since the last call.
            releases: The current value of `TransactionTable.releases`.
        """
        released: list[Reply] = []
        if self._for_change and (has_new_pending or applied > self._last_applied):
            released.extend(Reply(waiter, None) for waiter in self._for_change)
            self._for_change.clear()
        self._last_applied = applied
        if self._for_end and releases != self._last_releases:
            released.extend(Reply(waiter, None) for waiter in self._for_end)
            self._for_end.clear()
        self._last_releases = releases
        if self._for_applied:
            for waiter, index in [wait for wait in self._for_applied.items() if wait[1] <= applied]:
                del self._for_applied[waiter]
                released.append(Reply(waiter, index))
        return released

    def released_by_leader(self, view: LeaderView) -> list[Reply]:
        """If `view` has changed, remove the waiters for a leader change and return their replies."""
        if view == self._last_view:
            return []
        self._last_view = view
        released = [Reply(waiter, None) for waiter in self._for_leader]
        self._for_leader.clear()
        return released

    def released_by_stop(self, error: KvnodeError) -> list[Reply]:
        """Remove all waiters and return replies that fail them with `error`."""
        waiting = (self._for_applied, self._for_change, self._for_end, self._for_leader)
        released = [Reply(waiter, error) for waiters in waiting for waiter in waiters]
        for waiters in waiting:
            waiters.clear()
        return released
