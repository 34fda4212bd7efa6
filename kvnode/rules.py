"""The constants that decide what a log entry does. **A change to this module needs a new cluster version.**

Replicas that applied one entry with different values would diverge (invariant 13), so nothing here is a
tuning value. `kvnode.cluster_version` derives a digest from these constants, and builds whose digests differ
refuse each other's messages and data directories. `kvnode.limits` has the limits that nodes need not share.
"""

from typing import Final

from kvcommon import keyspaces

WAL_FORMAT: Final = 2
"""The layout of `storage.frame`. A directory with another one is refused instead of being called corrupt."""
STORE_FRAGMENT_SIZE_BYTES: Final = 4_072
"""The layout of `storage.fragments`. With its checksums and LMDB's header, a fragment fills 4 KiB."""
FROZEN_LOGS_CHECKSUM: Final = 0x7CD83A81
"""The CRC-32 of the newest `effects.txt` in tests/frozen/. It stands for the rules that are not constants."""

# ---- keys and time -----------------------------------------------------------------------------------------

KEY_SIZE_BYTES_MAX: Final = 4 * 1024
CLOCK_SKEW_MS_MAX: Final = 500
"""A timestamp that is further ahead of the leader's clock is clamped to the leader's time plus this."""
SUPERSEDED_WRITES_PER_SHARD_MAX = 1_024
"""The number of recent superseded eventual writes for which clients can still query the reason."""
SEEN_NODES_MAX: Final = 16
"""The nodes whose latest writes an eventual write or a version names. A shard has fewer replicas."""
WRITE_GAPS_MAX: Final = 8
"""The gaps for one node's missing eventual writes that a version records. The oldest ones are merged."""
EXPIRED_VALUE_SIZE_BYTES_MAX: Final = 32 * 1024
"""The largest value that the tombstone of a key with gaps keeps. A version's order has at most 64 KiB."""
ARCHIVED_KEY_SIZE_BYTES_MAX: Final = 64
"""An archived tombstone stores a digest in place of the rest of a longer key."""
SEQUENCE_NUMBER_REACHABLE_MAX: Final = (1 << 56) - 1
"""No cluster reaches a higher number, so a key with a higher one was named by the user.

Raising the offset to such a number could exhaust the number space.
"""
SEQUENCE_SCAN_WORK_MAX: Final = 2_000
"""The work of one sequential put's search for the newest name, where other keys share the prefix."""
SEQUENCE_SEARCH_WORK_MAX: Final = 20_000
"""The work of the searches of all sequential puts in one entry (invariant 48)."""

# ---- work and space ----------------------------------------------------------------------------------------

ENTRY_WORK_MAX = 120_000
"""The work of one transaction or write in one shard, in the units of `shard.budget`.

It suffices to delete about 24,000 small keys or 23 MiB. A keyspace's lease that has more continues in another
revision.
"""
STEP_WORK_MAX = 20_000
"""The work of a job that a later entry or page continues, such as expiry or garbage collection."""
APPLY_WORK_MAX = 5_000
"""The work of applying entries after which a node returns to its event loop. The last entry may exceed it.

A read of a past revision scans this much more history per slice, also when it is part of an entry.
"""
WRITE_COST: Final = 4
"""Writing a key with its event and its indexes takes about as long as reading this many rows."""
LINK_COST: Final = 4
LINK_SIZE_SHIFT: Final = 9
"""The store follows a link for about every 512 bytes of a key, which takes as long as reading four rows."""
READ_SIZE_SHIFT: Final = 10
COPY_SIZE_SHIFT: Final = 8
"""Reading 1 KiB is one unit of work, and so is keeping a copy of 256 bytes in memory."""
DELETE_PAGE_SIZE_BYTES: Final = 4096
DELETE_ROW_SIZE_BYTES: Final = 64
"""The space that a delete needs for the copy of its page, and for each row beyond its key."""
DELETES_WITHOUT_SPACE: Final = 16
"""An entry may always delete this many keys, so that a full store can be emptied."""
SMALL_RESPONSE_SIZE_BYTES: Final = 1024
"""A response of up to this size is stored for retries however little space is left, and stays in memory."""

# ---- client sessions ---------------------------------------------------------------------------------------

CLIENT_SESSIONS_PER_SHARD_MAX = 10_000
CLIENT_SESSION_IDLE_MS_MAX: Final = 30 * 60 * 1000
"""The idle time after which a client session expires, measured by the timestamps of the shard's log entries.
"""
CLIENT_RESULTS_PER_SESSION_MAX = 32_768
"""The unacknowledged write results kept per client and shard. It exceeds what a client has in flight."""
CLIENT_RESULTS_PER_SESSION_SIZE_BYTES_MAX = 4 * 1024 * 1024
"""The total size of the results kept per client and shard. The largest transaction response fits in it."""
CLIENT_RESULTS_SIZE_BYTES_MAX = 32 * 1024 * 1024
"""The total size of all clients' results in one shard.

The results of the longest idle client are evicted first.
"""
SPLIT_CLIENT_SESSIONS_SIZE_BYTES_MAX = 8 * 1024 * 1024
"""The sessions that all children of a split inherit together. A node loads them while writes are paused."""
RESULT_OVERHEAD_BYTES: Final = 120
"""The size that a stored result counts for in addition to its response."""
SESSION_MEMORY_BYTES: Final = 900
OUTCOME_MEMORY_BYTES: Final = 400
"""The memory of a client session without its results, and of a transaction's outcome."""
EVICTIONS_PER_ENTRY_MAX: Final = 2_000
"""The sessions, and the outcomes, that one entry evicts for lack of memory."""

# ---- transactions ------------------------------------------------------------------------------------------

TRANSACTION_RESULTS_SIZE_BYTES_MAX = 3584 * 1024
"""The read results of one branch from one shard, which may fill the whole response.

The results of both branches must fit in a peer message.
"""
TRANSACTION_RANGE_SIZE_BYTES_MAX: Final = 1024 * 1024
"""The size at which a shard ends the page of a range in a transaction."""
TRANSACTIONS_PREPARED_PER_SHARD_MAX = 1_024
TRANSACTIONS_PREPARED_SIZE_BYTES_MAX = 16 * 1024 * 1024
"""The staged writes of all prepared transactions of a shard.

Exceeding this size or the count above gives OVERLOADED.
"""
TRANSACTION_RANGES_PER_SHARD_MAX = 256
"""The prefixes locked by all prepared transactions of a shard.

A delete of a range in a keyspace checks all of them. Exceeding this gives OVERLOADED.
"""
TRANSACTION_OUTCOMES_PER_SHARD_MAX = 16_384
"""The transaction outcomes that a shard remembers in order to handle late messages.

Dropping an older one advances the shard's GC threshold for transactions.
"""
RANGE_LIMIT_DEFAULT: Final = 100
CACHED_VALUE_SIZE_BYTES_MAX: Final = 16 * 1024
"""A transaction reads a larger value again for each use, and is charged for that."""
READ_LOCKS_LISTED_MAX: Final = 128
"""The shared key locks that a write of a range waits for at a time."""

# ---- leases and expiry -------------------------------------------------------------------------------------

EXPIRE_MAX = 256
"""The leases and keys that one log entry expires. This bounds the time to apply the entry."""
OVERDUE_MS: Final = 200
"""A transaction may not lock a key that should have expired this long ago."""
LEASE_PREFIX_SEEKS_MAX: Final = 1_000
"""The keys of a lease may lie in this many of a caller's prefixes. This bounds the work of checking them."""
LEASE_LOCKS_SEARCHED_MAX: Final = 1_000
"""A shard with more locks does not find out which of them concern a large lease, which therefore waits."""

# ---- keyspaces ---------------------------------------------------------------------------------------------

KEYSPACE_REQUEST_SIZE_BYTES_DEFAULT: Final = 1536 * 1024
KEYSPACE_REQUEST_SIZE_BYTES_CEILING: Final = keyspaces.REQUEST_SIZE_BYTES_CEILING
KEYSPACE_ENDPOINTS_MAX: Final = 200
"""The addresses that a keyspace lists. This is twice the number of nodes that a cluster may have."""
KEYSPACE_WRITE_RESPONSE_SIZE_BYTES_MAX = 3 * 1024 * 1024
"""The keys and values in the response to a write in a keyspace, which is stored for retries.

A keyspace that raises its limit on the size of requests raises this one by as much.
"""
KEYSPACE_FURTHER_RANGES_SIZE_BYTES_MAX = 8 * 1024 * 1024
"""The results of an etcd transaction without its largest one. It may read the same keys many times."""
KEYSPACE_DELETE_WORK_MAX = 20_000
"""The work of deleting a keyspace's ranges, or the keys of its lease, in one entry. More is done in steps."""
KEYSPACE_DELETION_SIZE_BYTES_MAX: Final = 2 * KEYSPACE_REQUEST_SIZE_BYTES_CEILING
"""A snapshot never splits a row, so that of a deletion must not exceed the largest row of the history."""
KEYSPACE_DELETION_WITHOUT_SPACE_BYTES: Final = 64 * 1024
"""A full store accepts a deletion's row of this size. Any single range fits, and so do 128 usual keys."""
KEYSPACE_LEASE_TTL_S_MIN: Final = 2
"""etcd's minimum. It is shorter than an election, but lease time pauses while a shard has no leader."""
KEYSPACE_LEASE_TTL_S_MAX: Final = 9_000_000_000
KEYSPACE_RANGE_COST: Final = 5
"""Starting the scan of a range takes about as long as reading this many rows."""
KEYSPACE_OPERATION_COST: Final = 5
"""Starting a scan and building a response takes about as long as reading this many rows."""
KEYSPACE_ITEM_OVERHEAD_BYTES: Final = 32
"""The size that a returned key counts for in addition to its key and value."""
KEYSPACE_SLICE_COST = 1_000
"""The work of one slice of a read. It takes about two milliseconds."""

# ---- histories of keyspaces --------------------------------------------------------------------------------

HISTORY_AGE_MS_DEFAULT: Final = 15 * 60 * 1000
"""Kubernetes compacts to between five and ten minutes, and expects at least that much history."""
HISTORY_REVISIONS_DEFAULT: Final = 10_000
HISTORY_SIZE_BYTES_MAX_DEFAULT: Final = 256 * 1024 * 1024
HISTORY_ROW_OVERHEAD_BYTES: Final = 24
"""The approximate space that the store needs for a row in addition to its key and value."""
HISTORY_CHANGE_OVERHEAD_BYTES: Final = 160
"""The approximate size of a change without its key and its values."""
REVISIONS_PER_MS_MAX: Final = 100
"""No keyspace sustains this rate. A restore relies on that to skip the revisions of the lost cluster."""
REVISIONS_EPOCH_MS: Final = 1_767_225_600_000
"""The start of 2026. Counted from there, revisions keep to lua-cjson's 14 digits until September 2057."""


def scan_cost(key: bytes) -> int:
    """Return the number of rows that a key counts as in the limits on the work of a scan."""
    return 1 + LINK_COST * (len(key) >> LINK_SIZE_SHIFT)
