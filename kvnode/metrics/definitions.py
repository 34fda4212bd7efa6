"""The name, type, labels and help text of every Prometheus metric that a node exports.

Dashboards and alerts rely on these names. They follow Prometheus's conventions: names end in a base unit, and
counters are exported with the suffix `_total`. No label may take values that clients control, such as keys or
addresses, because the number of series would be unbounded. `collectors.py` reads the values.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

UNITS = ("seconds", "bytes", "ratio")
DURATION_BOUNDS_US = (
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 5_000_000, 10_000_000,
)  # fmt: skip
"""The upper bounds of the duration buckets, in microseconds.

They aggregate whole buckets of `kvcommon.histogram`, so a value within 1/32 of a bound may be counted above
it.
"""
COUNT_BOUNDS = tuple(1 << power for power in range(13))
"""The upper bounds of the buckets for batch sizes."""


@dataclass(frozen=True, slots=True, eq=False)
class Family:
    """A metric family, with one series per combination of label values. Instances compare by identity."""

    name: str
    """The metric's name, without the `_total` suffix of a counter."""
    kind: Literal["counter", "gauge", "histogram", "info"]
    help: str
    labels: tuple[str, ...] = ()
    bounds: tuple[int, ...] = ()
    """The upper bounds of a histogram's buckets. They are in microseconds if the unit is seconds."""

    @property
    def unit(self) -> str:
        """The unit suffix of the name, or an empty string if it has none."""
        last = self.name.rpartition("_")[2]
        return last if last in UNITS else ""

    @property
    def divisor(self) -> int:
        """The divisor that converts a histogram's recorded values to the exported unit."""
        return 1_000_000 if self.unit == "seconds" else 1


SECTIONS: dict[str, list[Family]] = {}
"""The metric families by section title, in the order of docs/metrics.md."""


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


_section("Node")
BUILD = _info(
    "kvnode_build",
    "Versions of kvnode and Python, and the gRPC transport in use.",
    "version",
    "python",
    "transport",
)
NODE = _info("kvnode_node", "Name of the node and ID of its cluster.", "node", "cluster")
STATE = _gauge("kvnode_node_state", "1 for the node's current state, 0 for the other states.", "state")
INCARNATION = _gauge("kvnode_incarnation", "Number of times the node has started with this data directory.")
READ = _gauge("kvnode_metrics_read_seconds", "Time the event loop spent collecting these metrics.")

_section("Requests")
REQUESTS = _counter(
    "kvnode_requests",
    'Completed requests. The outcome is "OK" or an error reason such as "NO_LEADER".',
    "operation",
    "consistency",
    "outcome",
)
REQUEST_DURATION = _histogram(
    "kvnode_request_duration_seconds", "Request latency from arrival to response.", "operation", "consistency"
)
STAGE_DURATION = _histogram(
    "kvnode_request_stage_duration_seconds",
    "Time that requests spent in each stage. See docs/latency.md.",
    "operation",
    "consistency",
    "stage",
)
IN_FLIGHT = _gauge("kvnode_requests_in_flight", "Requests that have arrived and have not been answered yet.")
QUEUE_LENGTH = _gauge("kvnode_queue_length", "Items waiting in each queue, summed over all shards.", "queue")
QUEUE_FILL = _gauge(
    "kvnode_queue_fill_ratio",
    "Utilization of the fullest queue of each kind. At 1, requests are rejected as OVERLOADED.",
    "queue",
)
PROPOSED_BYTES = _gauge(
    "kvnode_proposed_bytes", "Size of the strong writes that are proposed and not yet answered."
)

_section("gRPC (kvwire only)")
CONNECTIONS = _gauge("kvnode_grpc_connections", "Open connections from clients and peers.")
CONNECTIONS_OPENED = _counter("kvnode_grpc_connections_opened", "Connections accepted.")
CALLS_IN_FLIGHT = _gauge("kvnode_grpc_calls_in_flight", "Calls in flight, including streams from peers.")
CALLS = _counter("kvnode_grpc_calls", "Calls started.")
GRPC_REJECTED = _counter(
    "kvnode_grpc_rejected", "Calls rejected and connections closed for exceeding a limit.", "limit"
)
BUFFERED = _gauge("kvnode_grpc_buffered_bytes", "Memory in the send and receive buffers of all connections.")

_section("Write-ahead log")
WAL_BATCHES = _counter("kvnode_wal_batches", "Group commits written durably to the WAL.")
WAL_RECORDS = _counter("kvnode_wal_records", "Records written durably to the WAL.")
WAL_BATCH_RECORDS = _histogram("kvnode_wal_batch_records", "Records per group commit.", bounds=COUNT_BOUNDS)
WAL_WRITE = _histogram(
    "kvnode_wal_write_duration_seconds", "Time to write a group commit, including its fsync."
)
WAL_FSYNC = _histogram("kvnode_wal_fsync_duration_seconds", "Time to fsync a group commit.")
WAL_WAIT = _gauge(
    "kvnode_wal_wait_seconds", "Time the current WAL write has waited for the disk, or 0 if the WAL is idle."
)

_section("Replication")
SHARD_LEADER = _gauge("kvnode_shard_leader", "1 if this node leads the shard, else 0.", "shard")
SHARD_LEADER_KNOWN = _gauge(
    "kvnode_shard_leader_known", "1 if this node knows the shard's leader, else 0.", "shard"
)
SHARD_TERM = _gauge("kvnode_shard_term", "Current Raft term of the shard.", "shard")
ELECTIONS_STARTED = _counter("kvnode_elections_started", "Elections that this node started.", "shard")
ELECTIONS_WON = _counter("kvnode_elections_won", "Elections that this node won.", "shard")
COMMIT_INDEX = _gauge("kvnode_shard_commit_index", "Highest log index known to be committed.", "shard")
APPLY_LAG = _gauge(
    "kvnode_shard_apply_lag_entries", "Committed entries that this replica has not applied yet.", "shard"
)
STALENESS = _gauge(
    "kvnode_shard_staleness_seconds",
    "Upper bound on this replica's lag behind its leader. Absent if no bound is known.",
    "shard",
)
REPLICATION_LAG = _gauge(
    "kvnode_replication_lag_entries",
    "Log entries that a follower has not acknowledged. Only the leader reports it.",
    "shard",
    "peer",
)
CATCH_UP_ENTRIES = _counter(
    "kvnode_catch_up_entries", "Log entries that this node read from its WAL for lagging followers."
)
WAL_RETAINED = _gauge(
    "kvnode_wal_retained_bytes", "Disk space of the flushed WAL segments that are kept for lagging followers."
)
SNAPSHOTS_SENT = _counter(
    "kvnode_snapshots_sent", 'Snapshots sent to peers. The outcome is "ok" or "failed".', "outcome"
)
SNAPSHOTS_INSTALLED = _counter(
    "kvnode_snapshots_installed",
    'Snapshots received from leaders. The outcome is "ok" or "failed".',
    "outcome",
)

_section("Peers and clocks")
DEGRADED = _gauge(
    "kvnode_degraded",
    '1 if the node is much slower than its peers, else 0. The cause is "disk", "event_loop" or "network".',
    "cause",
)
DELAY = _gauge(
    "kvnode_delay_seconds", "The recent delay that the node compares with those of its peers.", "cause"
)
PEER_STATE = _gauge(
    "kvnode_peer_state", "1 for the peer's current state, 0 for the other states.", "peer", "state"
)
PEER_PHI = _gauge(
    "kvnode_peer_phi",
    "Suspicion level of the phi accrual failure detector. It grows while the peer is silent.",
    "peer",
)
PEER_SUSPECTED = _gauge(
    "kvnode_peer_suspected",
    "1 if the peer is suspected or failed, or its disk or event loop is stalled, else 0.",
    "peer",
)
PEER_LAST_HEARD = _gauge(
    "kvnode_peer_last_heard_seconds",
    "Time since the peer was last heard from. Absent until its first message.",
    "peer",
)
CLOCK_AHEAD = _gauge(
    "kvnode_clock_ahead_seconds",
    "Lead of the hybrid logical clock over this node's wall clock, caused by a clock that runs ahead.",
)
CLOCK_SKEW_MAX = _gauge(
    "kvnode_clock_skew_max_seconds",
    "Largest lead of a received timestamp over this node's wall clock since the node started.",
)
CLOCK_REJECTED = _counter(
    "kvnode_clock_rejected", "Timestamps rejected for being more than clock.skew_ms_max in the future."
)

_section("Eventual writes and transactions")
SUPERSEDED = _counter(
    "kvnode_superseded_writes",
    "Eventual writes that had no effect since the shard was created. Every replica counts all of them.",
    "shard",
)
QUARANTINED = _gauge(
    "kvnode_quarantined_writes",
    "Eventual writes that outlived the shard's memory of deletions. Every replica counts all of them.",
    "shard",
)
ARCHIVED = _gauge(
    "kvnode_archived_tombstones", "Deletions that this node's replicas remember for absent members."
)
ARCHIVED_SIZE = _gauge("kvnode_archived_tombstones_size_bytes", "Size of this node's archived tombstones.")
RETENTION_USED = _gauge(
    "kvnode_tombstone_retention_ratio",
    "Used part of the time or space for archived tombstones, whichever is larger. Followers report 0.",
    "shard",
)
PREPARED = _gauge(
    "kvnode_transactions_prepared", "Prepared transactions that hold locks in shards that this node leads."
)
OLDEST_TRANSACTION = _gauge(
    "kvnode_transaction_oldest_seconds",
    "Age on this node of the oldest prepared transaction, or 0 if there is none.",
)
TXN_LOCKS = _gauge("kvnode_txn_locks", "Transaction locks on keys and ranges in shards that this node leads.")

_section("Watches")
WATCHES = _gauge("kvnode_watches", "Watches that this node serves, counted once per watched shard.")
WATCH_STREAMS = _gauge("kvnode_watch_streams", "Open gRPC streams that carry watches.")
WATCH_EVENTS = _counter("kvnode_watch_events", "Events and snapshot rows sent to watches.")
WATCH_DELAY = _histogram(
    "kvnode_watch_delay_seconds",
    "Time from applying an event to sending it, excluding time blocked by a slow client.",
)
WATCH_RESYNCS = _counter(
    "kvnode_watch_resyncs", "Snapshots resent to watches whose events were no longer retained."
)
WATCH_ENDS = _counter(
    "kvnode_watch_ends", 'Watches that this node ended or rejected, by reason, such as "COMPACTED".', "reason"
)
WATCH_HISTORY = _gauge(
    "kvnode_watch_history_bytes", "Memory used by the recent events from which watches can resume."
)

_section("Expiry")
LEASES = _gauge("kvnode_leases", "Live leases in shards that this node leads.")
EXPIRING = _gauge("kvnode_expiring_keys", "Keys with their own TTL in shards that this node leads.")
EXPIRED = _counter(
    "kvnode_expired_keys",
    "Keys deleted because their TTL or lease ended. Every replica counts all of them.",
    "shard",
)
TOMBSTONES = _gauge("kvnode_tombstones", "Tombstones of deleted keys that this node's replicas retain.")

_section("Security")
CERTIFICATE_EXPIRES = _gauge(
    "kvnode_certificate_expires_seconds",
    'Time until a credential expires. The kind is "node", "authority", or a "user" certificate or '
    '"token" that was used in the last ten minutes. For the kinds "port" and "client CA", `user` is the '
    "keyspace.",
    "kind",
    "user",
)
CERTIFICATE_WARNING = _gauge(
    "kvnode_certificate_warning_seconds",
    "Remaining validity below which renewal is overdue: a fifth of the lifetime, at most 30 days.",
    "kind",
    "user",
)
PLAINTEXT_CALLS = _counter(
    "kvnode_plaintext_calls", "Increases while a node that has certificates accepts calls without TLS."
)
AUDIT = _counter("kvnode_audit_events", 'Audit events by type, such as "refused" or "change".', "event")
AUDIT_DROPPED = _counter(
    "kvnode_audit_dropped", "Audit events dropped because they arrived too fast to be written.", "event"
)

_section("Storage")
WAL_SIZE = _gauge("kvnode_wal_size_bytes", "Size of the WAL on disk.")
STORE_SIZE = _gauge("kvnode_store_size_bytes", "Size of the store's file on disk, including free pages.")
STORE_USED = _gauge("kvnode_store_used_bytes", "Bytes in use in the store and the memtables.")
STORE_LIMIT = _gauge(
    "kvnode_store_limit_bytes", "Store usage at which the node rejects writes that add data."
)
STORE_FULL = _gauge("kvnode_store_full", "1 while the node rejects writes that add data, else 0.")
DISK_FREE = _gauge(
    "kvnode_disk_free_bytes", "Free space for the data directory, limited by the file system or the quota."
)
OUT_OF_SPACE = _gauge(
    "kvnode_out_of_space", "1 while the node has no space for any write, not even a delete, else 0."
)
MEMTABLE_SIZE = _gauge(
    "kvnode_memtable_size_bytes", "Size of the writes in the memtables that are not flushed yet."
)
SHARD_KEYS = _gauge("kvnode_shard_keys", "Live keys in the shard.", "shard")
SCRUBBED = _counter(
    "kvnode_scrubbed_bytes", "Bytes of stored rows whose checksums the scrubber has verified."
)
CORRUPT_SHARDS = _gauge(
    "kvnode_corrupt_shards", "Replicas on this node that have a corrupt row and are not repaired yet."
)
REPAIRS = _counter("kvnode_repairs", "Corrupt replicas that were replaced with a snapshot from a peer.")
BACKUPS_IN_PROGRESS = _gauge(
    "kvnode_backups_in_progress", "Backups and exports for which this node retains shard snapshots."
)
LAST_BACKUP = _gauge(
    "kvnode_last_backup_timestamp_seconds",
    "Unix time of the cluster's latest backup that kvctl has stored and verified, or 0 if there is none.",
)
LAST_CUT = _gauge(
    "kvnode_last_cut_timestamp_seconds",
    "Unix time of the latest restorable cut of a continuous backup, or 0. It is reported once a minute.",
)
FLUSH = _histogram("kvnode_flush_duration_seconds", "Time to flush the memtables to the store.")

_section("Process")
LOOP_LAG = _histogram(
    "kvnode_event_loop_lag_seconds", "Scheduling delay of the event loop, sampled ten times per second."
)
LOOP_LAG_RECENT = _gauge(
    "kvnode_event_loop_lag_recent_seconds", "Largest event loop delay in the last 15 to 30 seconds."
)
GC_PAUSE = _histogram(
    "kvnode_gc_pause_seconds", "Duration of full Python garbage collections, which pause the process."
)

FAMILIES = tuple(family for section in SECTIONS.values() for family in section)
"""All metric families, in section order."""
