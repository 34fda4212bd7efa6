"""Divides a node's memory among its buffers (invariant 15, ADR 37).

Each buffer has a share of `node.memory_bytes`, and the shares add up to the whole. No share depends on the
number of shards. Most buffers also have a ceiling in `kvnode.limits`, above which more memory would not help.
"""

from __future__ import annotations

from typing import Final

from kvnode import limits
from kvnode.invariant import invariant

MIB: Final = 1024 * 1024
SIZE_BYTES_MIN: Final = 128 * MIB
SIZE_BYTES_ADVISED: Final = 512 * MIB
"""The budget that has room for the largest valid requests beside full buffers."""
AMPLE_BYTES: Final = 1 << 40
"""A budget with which every buffer reaches its ceiling."""
PROCESS_BYTES: Final = 64 * MIB
"""The interpreter, the code and the buffers of fixed size, such as traces and histograms."""

# The shares of the remaining memory. With 512 MiB, one share is 8 MiB.
_LOG: Final = 6
_LOG_TAILS: Final = 2
_MEMTABLES: Final = 6
_DIRTY_PAGES: Final = 7
_EVENTS: Final = 4
_CLIENT_SESSIONS: Final = 3
_OUTCOMES: Final = 2
_LEASES: Final = 3
_PENDING_WRITES: Final = 4
_KEYSPACE_INDEXES: Final = 2
_WATCHES: Final = 3
_REQUESTS: Final = 6
_RESPONSES: Final = 8
_SHARES: Final = 56

invariant(
    _LOG
    + _LOG_TAILS
    + _MEMTABLES
    + _DIRTY_PAGES
    + _EVENTS
    + _CLIENT_SESSIONS
    + _OUTCOMES
    + _LEASES
    + _PENDING_WRITES
    + _KEYSPACE_INDEXES
    + _WATCHES
    + _REQUESTS
    + _RESPONSES
    == _SHARES,
    "the shares of the buffers must add up to the budget",
)

LEASE_BYTES: Final = 500
PENDING_WRITE_BYTES: Final = 900
"""The memory of a lease, and of a pending eventual write without its key and value, with their indexes."""


def fair_share(sizes: list[int], total_max: int) -> int:
    """Return the size to which the largest of `sizes` must shrink, or `AMPLE_BYTES` if all of them fit.

    This is max-min fairness (Bertsekas and Gallager, *Data Networks*, 1992, section 6.5.2).
    """
    if sum(sizes) > total_max:
        for done, size in enumerate(sorted(sizes)):
            share = total_max // (len(sizes) - done)
            if size > share:
                return share
            total_max -= size
    return AMPLE_BYTES


class MemoryBudget:
    """The limits of a node's buffers, in bytes unless a name says otherwise. All shards share them."""

    def __init__(self, size_bytes: int = AMPLE_BYTES) -> None:
        self.size_bytes = max(size_bytes, SIZE_BYTES_MIN)
        self._share_bytes = (self.size_bytes - PROCESS_BYTES) // _SHARES

    # ---- the log and the store -----------------------------------------------------------------------------

    @property
    def log_bytes(self) -> int:
        """The entries that are not flushed yet."""
        return min(limits.LOG_SIZE_BYTES_MAX, _LOG * self._share_bytes)

    @property
    def log_tails_bytes(self) -> int:
        """The flushed entries that are kept for lagging followers."""
        return min(limits.LOG_TAILS_SIZE_BYTES_MAX, _LOG_TAILS * self._share_bytes)

    @property
    def memtable_bytes(self) -> int:
        """The active memtables. The frozen ones take as much again."""
        return _MEMTABLES * self._share_bytes // 2

    @property
    def dirty_pages_bytes(self) -> int:
        """The pages that one transaction of the store changes. LMDB keeps them in memory until it commits."""
        return _DIRTY_PAGES * self._share_bytes

    # ---- state of the replicas -----------------------------------------------------------------------------

    @property
    def events_bytes(self) -> int:
        """The recent events for watches. They take twice as much while watches read snapshots."""
        return _EVENTS * self._share_bytes // 2

    @property
    def client_sessions_bytes(self) -> int:
        """The results that are remembered for retries."""
        return min(limits.CLIENT_SESSIONS_SIZE_BYTES_MAX, _CLIENT_SESSIONS * self._share_bytes)

    @property
    def outcomes_bytes(self) -> int:
        """The outcomes of past transactions. Those of past eventual writes take as much again."""
        return min(limits.OUTCOMES_SIZE_BYTES_MAX, _OUTCOMES * self._share_bytes // 2)

    @property
    def leases_max(self) -> int:
        """The number of leases. The reserve for users who hold few can double it."""
        return _LEASES * self._share_bytes // LEASE_BYTES

    def pending_room_bytes(self, count: int, size_bytes: int) -> int:
        """Return the memory that is left beside `count` pending eventual writes with this total size."""
        return _PENDING_WRITES * self._share_bytes - size_bytes - count * PENDING_WRITE_BYTES

    def pending_bytes_fill(self, count: int, size_bytes: int) -> float:
        """Return the fraction of their memory or their ceiling that these pending eventual writes take."""
        used = 1 - self.pending_room_bytes(count, size_bytes) / self.pending_room_bytes(0, 0)
        return max(used, size_bytes / limits.PENDING_EVENTUAL_SIZE_BYTES_MAX)

    def is_pending_full(self, count: int, size_bytes: int) -> bool:
        """Return True if a node with these pending eventual writes has reached a limit."""
        return count >= limits.PENDING_EVENTUAL_MAX or self.pending_bytes_fill(count, size_bytes) >= 1

    @property
    def keyspace_indexes_bytes(self) -> int:
        """The indexes of the keyspaces' histories."""
        return min(limits.KEYSPACE_INDEXES_SIZE_BYTES_MAX, _KEYSPACE_INDEXES * self._share_bytes)

    # ---- calls ---------------------------------------------------------------------------------------------
