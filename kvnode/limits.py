"""Every bound of the server, in one place, checked when a request arrives.

A bound is part of the API: what it refuses is refused with its name and the number, before anything is stored.
"""

from typing import Final

from kvnode.errors import Overloaded


def admit(count: int, limit: int, what: str, *, shard: int | None = None, node: str | None = None) -> None:
    """Raises `Overloaded` if `count`, with the one that comes, is more than the limit."""
    if count > limit:
        where = {name: value for name, value in (("shard", shard), ("node", node)) if value is not None}
        place = ", ".join(f"{name} {value}" for name, value in where.items())
        raise Overloaded(f"{place}: {limit} {what}, which is the maximum", **where)


class SharedLimit:
    """Counts a resource that all callers share, and keeps a reserve for users who hold little of it (invariant 21).

    Any caller may use the whole limit. Above it, a user may still hold a sixteenth of the limit, until the total is twice the
    limit. A `user` is a name, or empty for a node or an anonymous caller, which have no reserve.
    """

    def __init__(self, what: str, *, shard: int | None = None, node: str | None = None) -> None:
        self.total = 0
        self._by_user: dict[str, int] = {}
        self._what = what
        self._shard = shard
        self._node = node

    def acquire(self, user: str, limit: int, amount: int = 1) -> None:
        """Count `amount` more for the user. Raises `Overloaded` if neither the limit nor the reserve has room for it."""
        held = self.held_by(user) + amount
        total = self.total + amount
        if total > limit and not (user and held <= limit // 16 and total <= 2 * limit):
            admit(total, limit, self._what, shard=self._shard, node=self._node)
        self._by_user[user] = held
        self.total = total

    def held_by(self, user: str) -> int:
        """Return the amount that is counted for the user."""
        return self._by_user.get(user, 0)

    def release(self, user: str, amount: int = 1) -> None:
        """Undo `acquire`."""
        self.total -= amount
        self._by_user[user] -= amount
        if not self._by_user[user]:
            del self._by_user[user]


KEY_SIZE_BYTES_MAX: Final = 400
"""Keys are LMDB keys with a prefix of shard and space; LMDB takes 511 bytes."""
VALUE_SIZE_BYTES_MAX: Final = 1024 * 1024
REQUEST_SIZE_BYTES_MAX: Final = 4 * 1024 * 1024
"""A whole request, also a batch. It bounds what one client can make the server buffer."""

BATCH_OPERATIONS_MAX: Final = 1_024
TRANSACTION_OPERATIONS_MAX: Final = 128
TRANSACTION_RESULTS_SIZE_BYTES_MAX = 2 * 1024 * 1024
"""What the reads of one branch may return from one shard: both branches of it fit into a peer's message."""
TRANSACTION_RESPONSE_SIZE_BYTES_MAX = 3 * 1024 * 1024
"""What a whole transaction may answer: less than clients receive by default (4 MiB); it becomes a part of one log entry."""
TRANSACTIONS_PREPARED_PER_SHARD_MAX = 1_024
TRANSACTIONS_PREPARED_SIZE_BYTES_MAX = 16 * 1024 * 1024
"""What the shard's prepared transactions stage, together. Beyond either: OVERLOADED."""
TRANSACTION_RANGES_PER_SHARD_MAX = 256
"""Prefixes locked by the shard's prepared transactions, together; each write looks at all of them. Beyond: OVERLOADED."""
TRANSACTIONS_ENDED_PER_SHARD_MAX = 16_384
"""Ends of transactions that a shard remembers, against late messages; older ones move its horizon."""
TRANSACTION_WAITING_EVENTUAL_MAX = 4_096
TRANSACTION_WAITING_EVENTUAL_SIZE_BYTES_MAX = 16 * 1024 * 1024
"""Eventual writes of one shard that wait for transactions to end; beyond either, the leader sequences none."""
LOCK_WAITERS_PER_SHARD_MAX = 1_024
"""Requests of one node that wait for locks of one shard. Beyond: OVERLOADED."""
TURNS_PER_KEY_MAX: Final = 4_096
"""Transactions that stand in line to read one key. Beyond: OVERLOADED."""
TRANSACTIONS_COORDINATED_MAX = 8_192
"""Of one node: transactions under way, and requests to shards for them, those that resolve too."""

CLIENT_SESSIONS_PER_SHARD_MAX = 10_000
CLIENT_SESSION_IDLE_MS_MAX: Final = 30 * 60 * 1000
"""By the stamps of the shard's log entries."""
CLIENT_RESULTS_PER_SESSION_MAX = 4_096
"""Results of one client's unacknowledged writes, in one shard: more than a client has under way."""
CLIENT_RESULTS_PER_SESSION_SIZE_BYTES_MAX = 4 * 1024 * 1024
"""The same in bytes, since the answers of transactions may be large; the largest of them fits."""
CLIENT_RESULTS_SIZE_BYTES_MAX = 32 * 1024 * 1024
"""Of all clients' results in one shard; the longest idle clients' go first."""

RANGE_LIMIT_DEFAULT: Final = 100
RANGE_LIMIT_MAX: Final = 1_000
RANGE_RESPONSE_SIZE_BYTES_MAX: Final = 3 * 1024 * 1024
"""A page ends early before its answer outgrows what clients receive by default (4 MiB)."""

BATCH_RESPONSE_SIZE_BYTES_MAX: Final = 8 * 1024 * 1024
"""Reads of a batch whose values do not fit any more fail with OVERLOADED, and are asked again."""

ACKS_MAX: Final = 7
"""`acks` of an eventual write: at most the replicas of a shard."""
SESSION_TOKEN_SIZE_BYTES_MAX: Final = 64 * 1024

PROPOSALS_PER_SHARD_MAX = 4_096
"""Strong writes of one shard between proposal and answer. Beyond: OVERLOADED. At 10,000/s this is 0.4 s of work."""
PROPOSED_SIZE_BYTES_MAX = 64 * 1024 * 1024
"""The same, in bytes, for the whole node."""
READS_PER_SHARD_MAX = 16_384
"""Strong reads of one shard that wait for a quorum round."""
PENDING_EVENTUAL_PER_SHARD_MAX = 65_536
"""Eventual writes held without a place in the log; a node cut off from the others fills this, then says OVERLOADED."""
DEADLINE_S_MAX: Final = 3_600.0
"""A caller that would wait for longer is treated as one without a deadline."""
REQUEST_WAIT_S_MAX: Final = 30.0
"""A request waits on a node for at most this long, whatever its deadline. The SDK then sends it again."""
PARKED_MAX = 32_768
"""Operations of all callers that wait on one node for a session, a lock or a turn. Beyond: OVERLOADED."""
PARKED_SIZE_BYTES_MAX = 128 * 1024 * 1024
"""Bytes that parked requests hold on one node: the requests, and the finished reads of batches. Beyond: OVERLOADED."""
PARKED_SIZE_BYTES_FREE: Final = 8 * 1024
"""So much of each request is not counted, so that large requests cannot keep small ones from waiting."""
FORWARDS_IN_FLIGHT_MAX = 4_096
"""Forwarded requests of one node; also its requests that wait for leaders. Renewals and parked reads have their own limits."""
FORWARDS_PER_PEER_MAX = 1_000
"""Forwards that are with one peer at a time, which is fewer than an idle peer admits. The others queue on this node."""
FORWARDS_UNQUEUED_PER_USER = 16
"""A user's first forwards in flight skip that queue, because the requests ahead of them may wait for locks."""
REQUEST_TIMEOUT_S_DEFAULT: Final = 10.0
"""For callers that set no deadline."""

PEER_MESSAGE_SIZE_BYTES_MAX: Final = 16 * 1024 * 1024
APPEND_SIZE_BYTES_MAX: Final = 1024 * 1024
"""Entries of one AppendRequest, over all its shards; one larger entry still goes alone."""
APPENDS_IN_FLIGHT_MAX = 8
"""Unanswered AppendRequests a peer: the pipeline's depth."""
EVENTUAL_BATCH_WRITES_MAX: Final = 1_024
SNAPSHOT_CHUNK_SIZE_BYTES: Final = 48 * 1024
SNAPSHOTS_SENT_AT_ONCE_MAX: Final = 2
"""By one node: each holds a read transaction of the store, and the log's tail behind it."""
LOG_TAIL_SIZE_BYTES_MAX: Final = 16 * 1024 * 1024
"""Flushed entries that a shard keeps in memory for slow followers, besides the bound on their number."""
LOG_TAIL_SIZE_BYTES_MAX_FOR_SNAPSHOT: Final = 64 * 1024 * 1024
"""The same while a follower installs a snapshot, so that it need not take the next one right after."""
EVENTUAL_BATCH_SIZE_BYTES_MAX: Final = 1024 * 1024
RANGE_ROWS_SCANNED_MAX = 20_000
"""Rows that one page of a range looks at, tombstones too; the page ends there, however few keys it has found."""
SUPERSEDED_KEPT_PER_SHARD = 1_024
"""The latest superseded eventual writes whose reason can still be asked for."""
PLACED_KEPT_PER_SHARD = 8_192
"""The latest applied eventual writes whose place in the log can still be asked for; older ones answer SETTLED."""
EVENTS_KEPT = 10_000
"""Failure detector's events kept durably."""
METRICS_CONNECTIONS_MAX: Final = 64
"""Of the server of metrics, open at once; one more is closed without a word."""
FAULTS_MAX: Final = 64
"""Injected faults of one node at a time: each message is held against all of them."""

SHARDS_MAX: Final = 1_024
NODES_MAX: Final = 100
NODE_NAME: Final = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}"
"""What a configuration may call a node. (A member's name may end with the number of its data directory besides: "n3~2".)"""

CLOCK_SKEW_MS_MAX: Final = 500
"""How far a stamp may be ahead of the leader's clock before it counts as the leader's time plus this; replicas must agree
on it, so it is not a configuration."""
SEQUENCE_ENTRY_WRITES_MAX: Final = 256
SEQUENCE_ENTRY_SIZE_BYTES_MAX: Final = 256 * 1024
SEQUENCE_ENTRIES_IN_FLIGHT_MAX: Final = 4
"""Full log entries of eventual writes that are proposed and not applied, for each shard; or as much in smaller ones."""
COLLECT_TOMBSTONES_MAX = 1_000
"""Tombstones that one log entry collects: bounds the work of its apply."""
APPLY_ENTRIES_MAX: Final = 256
"""Entries applied in one turn of the event loop, so that a catching-up shard leaves time for heartbeats."""
APPLY_EVENTS_MAX: Final = 512
"""The same in keys, for entries that write many; the last one goes beyond it."""

WATCHES_MAX = 100_000
"""Of one node; a watch counts once for each of its shards. Beyond: OVERLOADED."""
WATCH_REQUESTS_SIZE_BYTES_MAX = 64 * 1024 * 1024
"""Of all of them: they are kept."""
WATCHES_RESERVED_PER_USER = 100
"""A user with fewer watches may exceed the two limits above by a tenth, so that one user cannot lock the others out."""
WATCH_FILTERS_ALIKE_MAX = 1_024
"""Different filters in one shard for the same key, or whose bounds begin alike: a write there looks at all of them."""
WATCH_PAGE_EVENTS_MAX = 256
WATCH_PAGE_SIZE_BYTES_MAX: Final = 64 * 1024
"""Of one response; a larger event goes alone."""
WATCH_STALENESS_MS_MIN: Final = 1_000
"""Staleness is known from heartbeats: with a bound near their interval a watch would end all the time."""
WATCH_STALENESS_MS_DEFAULT: Final = 5_000
WATCH_MARK_MS_MIN: Final = 100

KEY_TTL_MS_MIN = 100
KEY_TTL_MS_MAX = 100 * 366 * 86_400_000
LEASE_TTL_MS_MIN = 5_000
LEASE_TTL_MS_MAX = 86_400_000
"""An election must fit between two renewals."""
LEASE_TTL_MS_DEFAULT: Final = 15_000
LEASES_PER_SHARD_MAX: Final = 200_000
"""They are in memory. Beyond: OVERLOADED."""
RENEW_LEASES_MAX: Final = 10_000
RENEWALS_PER_CALLER_MAX = 250_000
"""Lease ids in the renewals in flight of one user, or of one connection without a user. Beyond: OVERLOADED."""
RENEW_CALL_WEIGHT: Final = 100
"""A renewal counts as this many more ids for each shard that it concerns."""
LEASES_PAGE_MAX = 256
EXPIRE_MAX = 256
"""Leases that one entry ends, and keys that it deletes: bounds the work of its apply."""
