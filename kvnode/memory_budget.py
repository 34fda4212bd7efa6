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
"""The memory budget that fits the largest valid requests beside full buffers."""
AMPLE_BYTES: Final = 1 << 40
"""A budget with which every buffer reaches its ceiling."""
PROCESS_BYTES: Final = 64 * MIB
"""The interpreter, the code and the buffers of fixed size, such as traces and histograms."""

# The shares of the remaining memory. With 512 MiB, one share is 8 MiB.
_LOG: Final = 6
_LOG_TAILS: Final = 1
_MEMTABLES: Final = 6
_DIRTY_PAGES: Final = 7
_EVENTS: Final = 4
_CLIENT_SESSIONS: Final = 3
_OUTCOMES: Final = 2
_LEASES: Final = 3
_PENDING_WRITES: Final = 4
_KEYSPACE_INDEXES: Final = 1
_WATCHES: Final = 3
_RESUMED_WATCHES: Final = 2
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
    + _RESUMED_WATCHES
    + _REQUESTS
    + _RESPONSES
    == _SHARES,
    "the shares of the buffers must add up to the budget",
)

LEASE_BYTES: Final = 500
PENDING_WRITE_BYTES: Final = 900
"""The memory of a lease, and of a pending eventual write without its key and value, with their indexes."""
OPERATION_BYTES: Final = 4 * 1024
"""The memory of an operation that is running or parked, without its keys and values."""
_RENEWED_LEASE_BYTES: Final = 64
_CONNECTION_BYTES: Final = 16 * 1024
_GRPCIO_CALL_BYTES: Final = 96 * 1024
_WATCH_BYTES: Final = 4 * 1024
_WATCH_REPLY_BYTES: Final = 256
_LARGEST_BYTES: Final = limits.KEYSPACE_REQUEST_SIZE_BYTES_MAX
"""The largest request, which also bounds a value."""
MEMORY_ADVICE: Final = "raise node.memory_bytes and the node's memory limit"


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

    def free_pending_memory_bytes(self, count: int, size_bytes: int) -> int:
        """Return the memory that is left beside `count` pending eventual writes with this total size."""
        return _PENDING_WRITES * self._share_bytes - size_bytes - count * PENDING_WRITE_BYTES

    def pending_bytes_fill(self, count: int, size_bytes: int) -> float:
        """Return the fraction of their memory or their ceiling that these pending eventual writes take."""
        used = 1 - self.free_pending_memory_bytes(count, size_bytes) / self.free_pending_memory_bytes(0, 0)
        return max(used, size_bytes / limits.PENDING_EVENTUAL_SIZE_BYTES_MAX)

    def is_pending_full(self, count: int, size_bytes: int) -> bool:
        """Return True if a node with these pending eventual writes has reached a limit."""
        return count >= limits.PENDING_EVENTUAL_MAX or self.pending_bytes_fill(count, size_bytes) >= 1

    @property
    def keyspace_indexes_bytes(self) -> int:
        """The indexes of the keyspaces' histories."""
        return min(limits.KEYSPACE_INDEXES_SIZE_BYTES_MAX, _KEYSPACE_INDEXES * self._share_bytes)

    # ---- calls ---------------------------------------------------------------------------------------------

    # A request or a response passes through several of these limits, so they overlap and do not add up.

    @property
    def requests_bytes(self) -> int:
        """The large requests that are queued or running. A node holds a running one at least twice."""
        return min(limits.REQUESTS_SIZE_BYTES_MAX, _REQUESTS * self._share_bytes * 5 // 8)

    @property
    def request_credit_bytes(self) -> int:
        """The flow-control credit for large requests, until their calls end. Further requests wait."""
        return _REQUESTS * self._share_bytes // 6

    @property
    def slow_request_credit_bytes(self) -> int:
        """The same for requests that arrive slowly."""
        return _REQUESTS * self._share_bytes // 4

    @property
    def arriving_requests_bytes(self) -> int:
        """The parts of requests that clients may send without asking for credit."""
        return _REQUESTS * self._share_bytes // 3

    @property
    def parked_bytes(self) -> int:
        """The memory of parked requests. The largest request can always park."""
        return min(limits.PARKED_SIZE_BYTES_MAX, max(_REQUESTS * self._share_bytes // 4, _LARGEST_BYTES))

    @property
    def parked_max(self) -> int:
        """The number of parked operations."""
        return min(limits.PARKED_MAX, _REQUESTS * self._share_bytes // 2 // OPERATION_BYTES)

    @property
    def relay_backlog_bytes(self) -> int:
        """The forwarded calls that one peer has not read. The limit covers all admitted requests."""
        return min(limits.RELAY_BACKLOG_SIZE_BYTES_MAX, self.requests_bytes + _LARGEST_BYTES)

    @property
    def renewals_per_caller_max(self) -> int:
        """The lease ids in the renewals of one caller. The largest renewal always fits."""
        largest = 2 * limits.RENEW_LEASES_MAX + limits.SHARDS_MAX * limits.RENEW_CALL_WEIGHT
        return min(limits.RENEWALS_PER_CALLER_MAX, max(self._share_bytes // _RENEWED_LEASE_BYTES, largest))

    @property
    def connections_max(self) -> int:
        """The connections of one port, if its server allows as many."""
        return _REQUESTS * self._share_bytes // _CONNECTION_BYTES

    @property
    def grpcio_calls_max(self) -> int:
        """The open calls of a grpcio server."""
        return min(limits.GRPCIO_CALLS_MAX, _REQUESTS * self._share_bytes // _GRPCIO_CALL_BYTES)

    @property
    def grpcio_reads_max(self) -> int:
        """The requests that a grpcio server receives at a time. It does not tell their sizes in advance."""
        return self.requests_bytes // limits.VALUE_SIZE_BYTES_MAX

    @property
    def transport_bytes(self) -> int:
        """Everything that kvwire buffers on all ports, above which it closes connections."""
        size_bytes = (_REQUESTS + _RESPONSES // 2) * self._share_bytes
        return max(size_bytes, 2 * limits.PEER_MESSAGE_SIZE_BYTES_MAX)

    @property
    def responses_bytes(self) -> int:
        """The large responses above which only connections that hold little get more memory."""
        return min(limits.RESPONSES_SIZE_BYTES_MAX, _RESPONSES * self._share_bytes // 6)

    @property
    def responses_with_reserves_bytes(self) -> int:
        """The large responses above which no read gets memory."""
        return _RESPONSES * self._share_bytes * 3 // 8

    @property
    def relayed_responses_bytes(self) -> int:
        """The results that one peer has not read, above which its large reads are repeated later."""
        return min(limits.KEYSPACE_RESPONSES_SIZE_BYTES_MAX // 2, _RESPONSES * self._share_bytes // 4)

    @property
    def keyspace_response_bytes(self) -> int:
        """One response to a read of a keyspace. It is in memory twice at the end of the read."""
        size_bytes = max(_RESPONSES * self._share_bytes * 5 // 8, 2 * _LARGEST_BYTES)
        return min(limits.KEYSPACE_RESPONSES_SIZE_BYTES_MAX, size_bytes)

    @property
    def keyspace_reads_bytes(self) -> int:
        """The unfinished responses of keyspaces beside the largest, above which reads wait for memory."""
        return _RESPONSES * self._share_bytes // 8

    @property
    def gateway_bytes(self) -> int:
        """The requests and responses of one JSON gateway, if its server allows as much."""
        return max(_RESPONSES * self._share_bytes, 4 * _LARGEST_BYTES)

    @property
    def watches_max(self) -> int:
        """The number of watches, counting each once per shard."""
        return min(limits.WATCHES_MAX, _WATCHES * self._share_bytes // _WATCH_BYTES)

    def with_resumed_watches(self, limit: int) -> int:
        """Return a limit on watches with the reserve for resumed ones, such as those of a failed node."""
        return limit + limit * _RESUMED_WATCHES // _WATCHES

    @property
    def watch_requests_bytes(self) -> int:
        """The requests of the open watches."""
        return min(limits.WATCH_REQUESTS_SIZE_BYTES_MAX, _WATCHES * self._share_bytes // 6)

    @property
    def watch_responses_bytes(self) -> int:
        """The counterpart of `responses_bytes` for watch streams."""
        return min(limits.RESPONSES_SIZE_BYTES_MAX, _WATCHES * self._share_bytes // 6)

    @property
    def watch_responses_with_reserves_bytes(self) -> int:
        """The counterpart of `responses_with_reserves_bytes` for watch streams."""
        return _WATCHES * self._share_bytes // 2

    @property
    def watch_replies_max(self) -> int:
        """The number of replies that are queued on watch streams."""
        return min(limits.WATCH_REPLIES_MAX, _WATCHES * self._share_bytes // 6 // _WATCH_REPLY_BYTES)

    @property
    def remote_watch_batches_max(self) -> int:
        """The number of small batches of events that watches have fetched from other nodes."""
        batches = _WATCHES * self._share_bytes // 6 // limits.RESPONSE_SIZE_BYTES_FREE
        return min(limits.REMOTE_WATCH_BATCHES_MAX, batches)
