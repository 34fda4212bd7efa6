"""Every metric that a node shows: its name, its kind, its labels, its words.

Owns the names, which dashboards and alerts rely on, as Prometheus wants them: base units in the name, `_total` added to
counters. `metric_readers` says where each value comes from. Never a label whose values a client chooses: no key, no address.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

UNITS = ("seconds", "bytes", "ratio")
DURATION_BOUNDS_US = (
    *(100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000),
    *(1_000_000, 2_500_000, 5_000_000, 10_000_000),
)
"""Upper bounds of a duration's buckets, microseconds. They count whole buckets of `kvcommon.histogram`: a value within 1/32 of
a bound may count above it."""
COUNT_BOUNDS = tuple(1 << power for power in range(13))
"""Of the sizes of batches."""


@dataclass(frozen=True, slots=True, eq=False)
class Family:
    """One metric; with `labels`, one for each of their values. There is one object of each."""

    name: str
    """Of a counter without `_total`."""
    kind: Literal["counter", "gauge", "histogram", "info"]
    help: str
    labels: tuple[str, ...] = ()
    bounds: tuple[int, ...] = ()
    """Of a histogram's buckets, in what it counts: microseconds where its unit is seconds."""

    @property
    def unit(self) -> str:
        """The last word of its name, if that is a unit."""
        last = self.name.rpartition("_")[2]
        return last if last in UNITS else ""

    @property
    def divisor(self) -> int:
        """By which what a histogram counts is divided to have its unit."""
        return 1_000_000 if self.unit == "seconds" else 1


SECTIONS: dict[str, list[Family]] = {}
"""By what they are about, in order."""


def _section(title: str) -> None:
    SECTIONS[title] = []


def _add(family: Family) -> Family:
    SECTIONS[next(reversed(SECTIONS))].append(family)
    return family


def _gauge(name: str, text: str, *labels: str) -> Family:
    return _add(Family(name, "gauge", text, labels))


def _counter(name: str, text: str, *labels: str) -> Family:
    return _add(Family(name, "counter", text, labels))


def _info(name: str, text: str, *labels: str) -> Family:
    return _add(Family(name, "info", text, labels))


def _histogram(name: str, text: str, *labels: str, bounds: tuple[int, ...] = DURATION_BOUNDS_US) -> Family:
    return _add(Family(name, "histogram", text, labels, bounds))


_section("The node")
BUILD = _info(
    "kvnode_build", "The release, the interpreter and what carries gRPC.", "version", "python", "transport"
)
NODE = _info("kvnode_node", "The node's name and its cluster's identity.", "node", "cluster")
STATE = _gauge("kvnode_node_state", "1 for the state that the node says it is in, 0 for the others.", "state")
INCARNATION = _gauge("kvnode_incarnation", "How often the node was started with this data directory.")
READ = _gauge(
    "kvnode_metrics_read_seconds", "How long the event loop was kept by the reading of these metrics."
)

_section("Requests")
REQUESTS = _counter(
    "kvnode_requests",
    'How often requests ended so: outcome "OK", or the reason of the error, as "NO_LEADER".',
    *("operation", "consistency", "outcome"),
)
REQUEST_DURATION = _histogram(
    "kvnode_request_duration_seconds", "From a request's arrival to its answer.", "operation", "consistency"
)
STAGE_DURATION = _histogram(
    "kvnode_request_stage_duration_seconds",
    "The stages of requests, as docs/latency.md explains them.",
    *("operation", "consistency", "stage"),
)
IN_FLIGHT = _gauge("kvnode_requests_in_flight", "Requests that have arrived and are not answered yet.")
QUEUE_LENGTH = _gauge("kvnode_queue_length", "What waits, by queue, over all shards.", "queue")
QUEUE_FILL = _gauge(
    "kvnode_queue_fill_ratio",
    "How full a queue is, where it is fullest; at 1 requests are refused as OVERLOADED.",
    "queue",
)
PROPOSED_BYTES = _gauge("kvnode_proposed_bytes", "Size of the strong writes between proposal and answer.")

_section("gRPC (kvwire only)")
CONNECTIONS = _gauge("kvnode_grpc_connections", "Open connections of clients and peers.")
CONNECTIONS_OPENED = _counter("kvnode_grpc_connections_opened", "Connections that were ever opened.")
CALLS_IN_FLIGHT = _gauge("kvnode_grpc_calls_in_flight", "Calls under way, the peers' streams too.")
CALLS = _counter("kvnode_grpc_calls", "Calls that ever began.")
REFUSALS = _counter(
    "kvnode_grpc_rejected",
    "Calls that were refused, and connections that were closed, because of a limit.",
    "limit",
)
BUFFERED = _gauge("kvnode_grpc_buffered_bytes", "What is held in memory for all connections, in and out.")

_section("The log")
LOG_BATCHES = _counter("kvnode_wal_batches", "Group commits that became durable.")
LOG_RECORDS = _counter("kvnode_wal_records", "Records that became durable.")
LOG_BATCH_RECORDS = _histogram(
    "kvnode_wal_batch_records", "Records of one group commit.", bounds=COUNT_BOUNDS
)
WAL_WRITE = _histogram(
    "kvnode_wal_write_duration_seconds", "The write of a group commit, its fsync included."
)
LOG_FSYNC = _histogram("kvnode_wal_fsync_duration_seconds", "The fsync of a group commit.")
LOG_WAIT = _gauge(
    "kvnode_wal_wait_seconds", "For how long the write under way has been waiting for the disk; 0: none is."
)

_section("Replication")
SHARD_LEADER = _gauge("kvnode_shard_leader", "1 if this node leads the shard, else 0.", "shard")
SHARD_LEADER_KNOWN = _gauge(
    "kvnode_shard_leader_known", "1 if this node knows who leads the shard, else 0.", "shard"
)
SHARD_TERM = _gauge("kvnode_shard_term", "The shard's Raft term.", "shard")
ELECTIONS_STARTED = _counter(
    "kvnode_elections_started", "Elections of the shard that this node began.", "shard"
)
ELECTIONS_WON = _counter(
    "kvnode_elections_won", "Elections of the shard that this node won: its leaderships.", "shard"
)
COMMIT_INDEX = _gauge(
    "kvnode_shard_commit_index", "Entries of the shard's log that are known to be committed.", "shard"
)
APPLY_LAG = _gauge(
    "kvnode_shard_apply_lag_entries", "Committed entries that are not applied here yet.", "shard"
)
STALENESS = _gauge(
    "kvnode_shard_staleness_seconds",
    "How far this replica may be behind its leader; absent while no bound is known.",
    "shard",
)
REPLICATION_LAG = _gauge(
    "kvnode_replication_lag_entries",
    "Leader only: entries that a follower is not known to hold.",
    "shard",
    "peer",
)
SNAPSHOTS_SENT = _counter(
    "kvnode_snapshots_sent", 'Snapshots sent to peers; outcome "ok" or "failed".', "outcome"
)
SNAPSHOTS_INSTALLED = _counter(
    "kvnode_snapshots_installed", 'Snapshots got from leaders; outcome "ok" or "failed".', "outcome"
)

_section("Peers and clocks")
PEER_STATE = _gauge(
    "kvnode_peer_state", "1 for the state that the peer is in, 0 for the others.", "peer", "state"
)
PEER_PHI = _gauge(
    "kvnode_peer_phi", "Suspicion that the peer has failed: -log10 of the chance that it is well.", "peer"
)
PEER_SUSPECTED = _gauge(
    "kvnode_peer_suspected", "1 if the peer is suspected or failed, or its disk or event loop hangs.", "peer"
)
PEER_SILENCE = _gauge(
    "kvnode_peer_last_heard_seconds", "Since the peer was heard last; absent before that.", "peer"
)
CLOCK_AHEAD = _gauge(
    "kvnode_clock_ahead_seconds",
    "How far the hybrid logical clock is ahead of this machine's: somebody's clock is ahead by so much.",
)
CLOCK_SKEW_MAX = _gauge(
    "kvnode_clock_skew_max_seconds",
    "The furthest that a message's stamp was ahead of this machine's clock since the start.",
)
CLOCK_REFUSALS = _counter("kvnode_clock_rejected", "Stamps that were further ahead than clock.skew_ms_max.")

_section("Eventual writes and transactions")
SUPERSEDED = _counter(
    "kvnode_superseded_writes",
    "Eventual writes that took no effect since the shard was created; each replica counts all of them.",
    "shard",
)
PREPARED = _gauge(
    "kvnode_transactions_prepared", "Transactions that hold locks in shards that this node leads."
)
OLDEST_TRANSACTION = _gauge(
    "kvnode_transaction_oldest_seconds",
    "For how long the oldest of them has been known here; 0: there is none.",
)
LOCKS = _gauge("kvnode_txn_locks", "Locks of keys and ranges in shards that this node leads.")

_section("Watches")
WATCHES = _gauge("kvnode_watches", "Watches that this node serves; each counts once for each of its shards.")
WATCH_STREAMS = _gauge("kvnode_watch_streams", "Calls that carry them.")
WATCH_EVENTS = _counter("kvnode_watch_events", "Events and rows that were sent to watches.")
WATCH_DELAY = _histogram(
    "kvnode_watch_delay_seconds",
    "From an event's apply until it is sent, without the time in which its caller did not read.",
)
WATCH_RESYNCS = _counter(
    "kvnode_watch_resyncs", "How often a watch got a shard's rows again, since its history was gone."
)
WATCH_ENDS = _counter(
    "kvnode_watch_ends", 'Watches that this node ended or refused, by the reason, as "COMPACTED".', "reason"
)
WATCH_HISTORY = _gauge(
    "kvnode_watch_history_bytes", "Memory of the latest changes, from which watches go on."
)

_section("Expiry")
LEASES = _gauge("kvnode_leases", "Leases that live in shards that this node leads.")
EXPIRING = _gauge("kvnode_expiring_keys", "Keys with a time of their own in shards that this node leads.")
EXPIRED = _counter(
    "kvnode_expired_keys",
    "Keys that were deleted for their time, or their lease's end; each replica counts all.",
    "shard",
)
TOMBSTONES = _gauge("kvnode_tombstones", "Deleted keys that this node's replicas still remember.")

_section("Security")
CERTIFICATE_EXPIRES = _gauge(
    "kvnode_certificate_expires_seconds",
    'Until the end of the certificate of kind "node" or "authority", or of a "user" or "token" used in the last ten minutes.',
    *("kind", "user"),
)
CERTIFICATE_WARNING = _gauge(
    "kvnode_certificate_warning_seconds",
    "How long before that end a renewal is overdue: a fifth of the lifetime, and at most 30 days.",
    *("kind", "user"),
)
PLAIN_CALLS = _counter(
    "kvnode_plaintext_calls", "Grows while anybody is let in without TLS by a node that has certificates."
)
AUDIT = _counter("kvnode_audit_events", 'Events of the audit log, as "refused" or "change".', "event")
AUDIT_LOST = _counter("kvnode_audit_dropped", "Those of them that came too fast to be written.", "event")

_section("Storage")
LOG_SIZE = _gauge("kvnode_wal_size_bytes", "The log on disk.")
STORE_SIZE = _gauge("kvnode_store_size_bytes", "The store's file on disk, including its free pages.")
STORE_USED = _gauge("kvnode_store_used_bytes", "Bytes in use in the store and the memtables.")
STORE_LIMIT = _gauge(
    "kvnode_store_limit_bytes", "The bytes in use at which the node rejects writes that add data."
)
STORE_FULL = _gauge("kvnode_store_full", "1 while the node rejects writes that add data, else 0.")
DISK_FREE = _gauge("kvnode_disk_free_bytes", "What the data directory's file system, or the quota, leaves.")
OUT_OF_SPACE = _gauge(
    "kvnode_out_of_space", "1 while the node has no space for any write, not even a delete, else 0."
)
MEMTABLE_SIZE = _gauge(
    "kvnode_memtable_size_bytes", "Writes in memory that the next flush brings into the store."
)
SHARD_KEYS = _gauge("kvnode_shard_keys", "Live keys of the shard.", "shard")
SCRUBBED = _counter("kvnode_scrubbed_bytes", "Stored rows whose checksums the background scrub has checked.")
DAMAGED = _gauge(
    "kvnode_corrupt_shards", "Shards with a row that fails its checksum here, and that are not repaired yet."
)
REPAIRS = _counter("kvnode_repairs", "How often a damaged shard was replaced by another replica's.")
CUTS = _gauge(
    "kvnode_backups_in_progress", "Backups and exports for which this node keeps a view of its shards."
)
FLUSH = _histogram("kvnode_flush_duration_seconds", "Flushes of the memory tables into the store.")

_section("The process")
LOOP_LAG = _histogram(
    "kvnode_event_loop_lag_seconds", "How late the event loop ran what was due, measured ten times a second."
)
LOOP_LAG_RECENT = _gauge(
    "kvnode_event_loop_lag_recent_seconds", "The greatest of these in the last 15 to 30 seconds."
)
GC_PAUSE = _histogram(
    "kvnode_gc_pause_seconds", "Full collections of Python's garbage collector: nothing else runs meanwhile."
)

FAMILIES = tuple(family for section in SECTIONS.values() for family in section)
"""All of them, in order."""
