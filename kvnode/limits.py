"""The server's fixed limits on request sizes, queue lengths and retained state.

Limits are part of the API. A request that exceeds one is rejected before anything is stored, with an error
that names the limit and its value. The limits on which all replicas must agree are in `kvnode.rules`.

A small cluster has one shard, so a limit per shard must suffice for a whole node (ADR 39). Admission control
and `kvnode.memory_budget` bound the sum over a node's shards.
"""

from typing import Final

from kvnode.errors import Overloaded


def reached(limit: int, what: str, *, shard: int | None = None, node: str | None = None) -> Overloaded:
    """Return the error for a request that finds a limit reached."""
    where = {name: value for name, value in (("shard", shard), ("node", node)) if value is not None}
    location = "".join(f"{name} {value}: " for name, value in where.items())
    advice = f"try again in {Overloaded.retry_after_ms} ms"
    return Overloaded(f"{location}{limit} {what}, which is the maximum; {advice}", **where)


def admit(count: int, limit: int, what: str, *, shard: int | None = None, node: str | None = None) -> None:
    """Raise `Overloaded` if `count`, which includes the new request, exceeds `limit`."""
    if count > limit:
        raise reached(limit, what, shard=shard, node=node)


VALUE_SIZE_BYTES_MAX: Final = 1536 * 1024
REQUEST_SIZE_BYTES_MAX: Final = 4 * 1024 * 1024
"""The size of a whole request or batch. It bounds how much a client can make the server buffer."""

REQUEST_PARTS_MAX: Final = 20_000
"""The nested messages and list items of one request. Decoding stops there. A valid request has far fewer."""

BATCH_OPERATIONS_MAX: Final = 1_024
TRANSACTION_OPERATIONS_MAX: Final = 128
TRANSACTION_RESPONSE_SIZE_BYTES_MAX = 3584 * 1024
"""The size of a transaction's response, which is stored in one log entry.

It fits two of the largest values, and is below the 4 MiB that gRPC clients accept by default.
"""
EARLY_COMMITS_PER_SHARD_MAX = 2_048
"""The early commits that a shard keeps, approximately. Each anchor has an equal share.

The share is the number of log entries by which the anchor's vote may follow its oldest undecided one.
"""
EARLY_COMMIT_RESPONSE_SIZE_BYTES_MAX = 2 * 1024
"""The size of the response that each participant keeps with an early commit."""
TRANSACTION_WAITING_EVENTUAL_MAX = 4_096
TRANSACTION_WAITING_EVENTUAL_SIZE_BYTES_MAX = 16 * 1024 * 1024
"""The eventual writes of a shard that are blocked by transactions.

Above this size or the count above, the leader sequences no more eventual writes.
"""
LOCK_WAITERS_PER_SHARD_MAX = 8_192
"""The requests on one node that wait for locks of one shard. Exceeding this gives OVERLOADED."""
RESERVATIONS_PER_KEY_MAX: Final = 4_096
"""The transactions that queue for a reservation on one key. Exceeding this gives OVERLOADED."""
TRANSACTIONS_COORDINATED_MAX = 8_192
"""The transactions that one node coordinates, and its shard requests for them, including those that resolve
them.
"""


RANGE_LIMIT_MAX: Final = 1_000
RANGE_RESPONSE_SIZE_BYTES_MAX: Final = 3840 * 1024
"""The size of a page's items. The whole response stays below the 4 MiB that gRPC clients accept by default.
"""

BATCH_RESPONSE_SIZE_BYTES_MAX: Final = 8 * 1024 * 1024
"""The total size of the results of a batch's reads.

When a read does not fit, all unfinished reads fail with OVERLOADED, and the client retries them.
"""
BATCH_RANGES_MAX: Final = 16
"""The ranges of one batch that run at a time. This bounds the batch's share of one event loop iteration."""
SMALL_REQUEST_OPERATIONS_MAX: Final = 32
"""A request with more operations is large, and its flow's small requests do not queue behind it."""
BATCH_SHARED_WRITES_SIZE_BYTES: Final = 256 * 1024
"""The size of keys and values after which a batch's further writes to a shard take another log entry."""
BATCH_SHARED_GETS_SIZE_BYTES: Final = 64 * 1024
"""The size of results after which a shard's remaining gets are read and counted one by one."""
BATCH_FORWARDED_GETS_MAX: Final = 128
"""The gets of one batch that other nodes serve at a time. Those nodes do not know when the response is full.
"""
RESPONSES_SIZE_BYTES_MAX = 32 * 1024 * 1024
"""The large responses that a node builds or that clients have not read yet. Further large reads wait.

Watch streams have a second limit of this size. See `runtime.response_memory`.
"""
RESPONSE_SIZE_BYTES_FREE: Final = 32 * 1024
"""A response of at most this size is not counted, and never waits."""
GRPCIO_CALLS_MAX = 4_096
"""The open calls of a grpcio server, as a `SharedLimit`. One with an unread small response takes 85 KiB.

As many rejections may be unsent. See `api.grpcio_limits`.
"""

ACKS_MAX: Final = 7
"""The highest `acks` of an eventual write, which is also the highest replication factor."""
MEMBER_NAME_SIZE_MAX: Final = 80
"""The length of a node's name together with the number of its data directory."""
SESSION_TOKEN_SIZE_BYTES_MAX: Final = 64 * 1024

PROPOSALS_PER_SHARD_MAX = 32_768
"""The strong writes of one shard that are proposed but not yet answered.

Exceeding it gives OVERLOADED. Admission control and the size of the log usually reject writes earlier.
"""
READS_PER_SHARD_MAX = 131_072
"""The strong reads of one shard that wait for a quorum round."""
PENDING_EVENTUAL_PER_SHARD_MAX = 65_536
"""The eventual writes of one shard that are not in its log yet.

A partitioned node reaches this limit and then returns OVERLOADED.
"""
PENDING_EVENTUAL_MAX = 65_536
"""The pending eventual writes of a node above which only shards with less than an equal share accept more.

Each flush examines all of them in one iteration of the event loop. Writes that a peer has accepted count, but
are not rejected, because the leader needs them in order to reduce that peer's backlog.
"""
PENDING_EVENTUAL_SIZE_BYTES_MAX = 64 * 1024 * 1024
"""The same limit for the size of those writes, which stay in memory."""
PENDING_PACED_SIZE_BYTES_MAX = 12 * 1024 * 1024
"""The pending writes that a node accepts for a shard while they are entering its log.

They enter it in order, so a longer backlog would delay the strong reads of every flow's own writes.
"""
PENDING_EVENTUAL_PER_KEY_MAX = 4_096
"""The pending writes of a key above which a node accepts no more. A read combines them all in one step.

Puts and deletes stay below it, because they are coalesced. Increments are not.
"""
AWAITED_WRITES_MAX = 1_024
"""The eventual writes of its client for which one strong request waits in one shard."""
PENDING_OVERWRITTEN_MAX = 256
PENDING_OVERWRITTEN_SIZE_BYTES_MAX = 256 * 1024
"""The pending writes of a replica that later ones overwrite. Beyond either limit, they are coalesced."""
PENDING_LISTED_PER_UNIT: Final = 4
"""The pending eventual writes that a request lists for one unit of work."""
DEADLINE_S_MAX: Final = 3_600.0
"""A longer deadline is treated as no deadline."""
REQUEST_WAIT_S_MAX: Final = 30.0
"""The longest time that a request waits on a node, regardless of its deadline. The SDK then resends it."""
PARKED_MAX = 32_768
"""The operations on one node that wait for a session, a lock or a key reservation.

Exceeding this gives OVERLOADED.
"""
PARKED_SIZE_BYTES_MAX = 128 * 1024 * 1024
"""The memory that parked requests hold on one node, including the finished reads of batches.

Exceeding this gives OVERLOADED.
"""
PARKED_SIZE_BYTES_FREE: Final = 8 * 1024
"""The bytes of each request that are not counted, so that large requests cannot keep small ones from parking.
"""
FORWARDS_IN_FLIGHT_MAX = 4_096
"""The requests that one node has forwarded, that it serves for other nodes, or that wait for a leader.

Lease renewals and parked reads have their own limits.
"""
REQUEST_TIMEOUT_S_DEFAULT: Final = 10.0
"""The timeout of requests that have no deadline."""

PEER_MESSAGE_SIZE_BYTES_MAX: Final = 24 * 1024 * 1024
"""It fits two of a keyspace's largest values, because a row of its history and an event are never split."""
RELAY_MESSAGE_SIZE_BYTES = 1024 * 1024
"""A relay message takes no further calls or results once it has this size."""
RELAY_PART_SIZE_BYTES = 1024 * 1024
"""A larger response to a relayed call is sent in parts of this size, between the results of other calls."""
RELAY_CALL_OVERHEAD_BYTES: Final = 128
"""The size that a relayed call or result counts for, in addition to its request or response."""
RELAY_BACKLOG_SIZE_BYTES_MAX = 64 * 1024 * 1024
"""The calls on one relay stream that the peer has not read yet. Further calls fail without being sent."""
APPEND_SIZE_BYTES_MAX: Final = 1024 * 1024
"""The size of the entries in one AppendRequest, over all its shards. A larger entry is sent by itself."""
APPENDS_IN_FLIGHT_MAX = 8
"""The unanswered AppendRequests per peer, which is the depth of the replication pipeline."""
EVENTUAL_BATCH_WRITES_MAX: Final = 1_024
SNAPSHOT_CHUNK_SIZE_BYTES: Final = 48 * 1024
SNAPSHOT_STEP_SIZE_BYTES: Final = 4 * 1024 * 1024
"""The rows of a snapshot that one transaction of the store writes or deletes while no flush is running."""
SNAPSHOTS_SENT_AT_ONCE_MAX: Final = 2
"""The snapshots that one node sends at a time. Each pins a read transaction and the log entries after it."""
LOG_SIZE_BYTES_MAX: Final = 96 * 1024 * 1024
"""The largest size that a node chooses for its unflushed log."""
LOG_TAILS_SIZE_BYTES_MAX = 64 * 1024 * 1024
"""The flushed entries that a node keeps in memory for lagging followers.

The setting `replication.entries_retained` limits their number in each shard.
"""
CLIENT_SESSIONS_SIZE_BYTES_MAX = 64 * 1024 * 1024
"""The memory of the results that the replicas of a node remember for retries."""
OUTCOMES_SIZE_BYTES_MAX = 12 * 1024 * 1024
"""The memory of the outcomes of past transactions on a node, and also of those of past eventual writes."""
EVENTUAL_BATCH_SIZE_BYTES_MAX: Final = 1024 * 1024
SEQUENCED_WRITES_PER_SHARD_MAX = 65_536
"""The number of recent eventual writes whose log index can still be queried.

Older ones are reported as SETTLED.
"""
EVENTS_KEPT = 10_000
"""The number of failure detector events that are kept on disk."""
METRICS_CONNECTIONS_MAX: Final = 64
"""The open connections to the metrics server. Further connections are closed without a response."""
FAULTS_MAX: Final = 64
"""The injected faults that are active on one node. Every message is checked against all of them."""

SHARDS_MAX: Final = 1_024
NODES_MAX: Final = 100
NODE_NAME: Final = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}"
"""The pattern of configured node names. A member name may add the number of its data directory, as in "n3~2".
"""

SEQUENCE_ENTRY_WRITES_MAX: Final = 256
SEQUENCE_ENTRY_SIZE_BYTES_MAX: Final = 256 * 1024
SEQUENCE_ENTRIES_IN_FLIGHT_MAX: Final = 4
"""The full log entries of eventual writes that a shard may have proposed but not applied, or the same amount
in smaller entries.
"""
GC_TOMBSTONES_MAX = 1_000
"""The tombstones that one log entry garbage-collects. This bounds the time to apply the entry."""
DELETE_PREFIX_KEYS_MAX = 1_000
"""The keys that one log entry deletes from a prefix."""

TURN_WORK = 2_400
"""The work after which further requests start in the next loop iteration. It is about 40 puts."""
REQUESTS_WORK_MAX = 10_000
"""The work after which requests that have started also wait for the next iteration."""
WRITE_SEATS = 256
"""The writes of a node's clients that may wait for its WAL. Further ones wait in the scheduler."""
LIGHT_FLOW_DIVISOR = 3
"""Divides `TURN_WORK` and `WRITE_SEATS` while a light flow runs beside heavy ones."""
REQUESTS_SIZE_BYTES_MAX: Final = 256 * 1024 * 1024
"""The memory of the large requests that are queued or running on one node."""

WATCHES_MAX = 100_000
"""The watches on one node, counting each watch once per shard. Exceeding this gives OVERLOADED."""
WATCH_REQUESTS_SIZE_BYTES_MAX = 64 * 1024 * 1024
"""The total size of the requests of a node's watches, which stay in memory."""
WATCH_REPLIES_MAX = 100_000
"""The replies to requests that are queued on all watch streams of a node, because clients do not read."""
WATCH_REPLIES_RESERVED_PER_STREAM = 64
"""A stream with no more queued replies than this is not affected by `WATCH_REPLIES_MAX`."""
REMOTE_WATCH_BATCHES_MAX = 1_024
"""The fetched batches of events that wait for their streams.

Beyond this, a stalled stream keeps only one. Beyond twice this, so does every stream.
"""
WATCH_FILTERS_PER_PREFIX_MAX = 1_024
"""The distinct filters of a shard that share a key or the common prefix of their bounds.

A write to such a key checks all of them.
"""
WATCH_PAGE_EVENTS_MAX = 256
WATCH_PAGE_SIZE_BYTES_MAX: Final = 64 * 1024
"""The size of one watch response. A larger event is sent by itself."""
WATCH_STALENESS_MS_MIN: Final = 1_000
"""Staleness is measured by heartbeats, so a bound near the heartbeat interval would fail watches constantly.
"""
WATCH_STALENESS_MS_DEFAULT: Final = 5_000
WATCH_PROGRESS_INTERVAL_MS_MIN: Final = 100

KEY_TTL_MS_MIN = 100
KEY_TTL_MS_MAX = 100 * 366 * 86_400_000
LEASE_TTL_MS_MIN = 5_000
"""The shortest lease TTL. An election must fit between two renewals."""
LEASE_TTL_MS_MAX = 86_400_000
LEASE_TTL_MS_DEFAULT: Final = 15_000
LEASES_PER_SHARD_MAX: Final = 1_600_000
"""The leases of one shard, which are all kept in memory. Users share it as a `SharedLimit`.

Each write in flight counts as one lease, so a busy shard rejects grants slightly earlier.
"""
RENEW_LEASES_MAX: Final = 10_000
RENEW_KEYS_MAX = 500
"""The keys that one renewal checks. This many of the longest keys fit into a request."""
RENEWALS_PER_CALLER_MAX = 250_000
"""The lease ids in the in-flight renewals of one user, or of one anonymous connection.

Exceeding this gives OVERLOADED.
"""
RENEW_CALL_WEIGHT: Final = 100
"""A renewal counts as this many additional lease ids for each shard that it involves."""
RENEW_KEY_WEIGHT: Final = 2
"""A key that a renewal checks counts as this many lease ids, and as one more for each 64 bytes."""
LEASES_PAGE_MAX = 256

ACTIVITY_EVENTS_PER_SECOND_MAX = 128
"""The events that each of the two samples of `Cluster.Activity` keeps for each of at most 11 seconds.

With the longest keys, the samples take 12 MiB.
"""
ACTIVITY_ROWS_MAX = 100
ACTIVITY_KEYS_SIZE_BYTES_MAX = 16 * 1024
"""The keys or users that a response lists from each sample, and the size of these keys."""

KEYSPACE_LEASE_KEYS_LISTED_MAX = 100_000
KEYSPACE_RESPONSES_SIZE_BYTES_MAX = 512 * 1024 * 1024
"""The size of a response to a read of a keyspace. Reads wait while unfinished ones exceed it together."""
KEYSPACE_REQUEST_SIZE_BYTES_MAX: Final = 11 * 1024 * 1024
KEYSPACE_REQUEST_PARTS_MAX: Final = 51_000
"""These replace the limits of native requests. They fit the ceilings of `kvcommon.keyspaces`."""
KEYSPACE_INDEXES_SIZE_BYTES_MAX = 64 * 1024 * 1024
"""The indexes of the histories of all keyspaces on one node. Reads scan the changes that do not fit."""
