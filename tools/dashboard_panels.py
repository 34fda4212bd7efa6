"""The panels of the Grafana dashboard, by section. `tools/dashboard.py` converts them to JSON."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from tools import operation_selectors

SELECTED = 'job="$job", instance=~"$instance"'
KV = f"{SELECTED}, {operation_selectors.REQUESTS}"
WRITES = f'{SELECTED}, {operation_selectors.WRITES}, consistency="strong"'
READS = f'{SELECTED}, {operation_selectors.READS}, consistency="strong"'
FAILURES = "CORRUPT|DEADLINE_EXCEEDED|INTERNAL|NO_LEADER|NO_SPACE|OUTCOME_UNKNOWN|OVERLOADED|UNAVAILABLE"
KV_FAILED = f'{KV}, outcome=~"{FAILURES}"'
KV_NOT_OK = f'{KV}, outcome!="OK"'


class Query(NamedTuple):
    """A PromQL expression and the legend format of its series."""

    expr: str
    legend: str


class Panel(NamedTuple):
    """One panel of the dashboard."""

    title: str
    description: str
    unit: str
    queries: Sequence[Query]
    kind: str = "timeseries"
    width: int = 8
    stacked: bool = False
    thresholds: Sequence[tuple[str, float | None]] = ()
    """Pairs of a color and the value at which it starts. The first pair has the value None."""


def rate(metric: str, labels: str = SELECTED) -> str:
    """Return the PromQL for a counter's rate per second."""
    return f"rate({metric}{{{labels}}}[$__rate_interval])"


def quantile(share: float, metric: str, labels: str = SELECTED, by: str = "") -> str:
    """Return the PromQL for a quantile of a histogram."""
    return f"histogram_quantile({share}, sum by (le{by and ', ' + by}) ({rate(metric + '_bucket', labels)}))"


GOOD_BAD = (("green", None), ("red", 1))
SECTIONS: dict[str, Sequence[Panel]] = {
    "At a glance": (
        Panel(
            "Nodes up",
            "Nodes that Prometheus can scrape.",
            "none",
            [Query('sum(up{job="$job"})', "")],
            "stat",
            4,
        ),
        Panel(
            "Shards without a leader",
            "Strong requests to a shard without a leader fail.",
            "none",
            [Query('count(sum by (shard) (kvnode_shard_leader{job="$job"}) < 1) or vector(0)', "")],
            "stat",
            4,
            thresholds=GOOD_BAD,
        ),
        Panel(
            "Requests",
            "Puts, gets, deletes, range reads and transactions per second, including those in batches.",
            "reqps",
            [Query(f"sum({rate('kvnode_requests_total', KV)})", "")],
            "stat",
            4,
        ),
        Panel(
            "Error ratio",
            "The share of requests that failed because of the cluster. Conflicts and invalid requests "
            "do not count.",
            "percentunit",
            [
                Query(
                    f"sum({rate('kvnode_requests_total', KV_FAILED)})"
                    f" / sum({rate('kvnode_requests_total', KV)}) or vector(0)",
                    "",
                )
            ],
            "stat",
            4,
            thresholds=(("green", None), ("orange", 0.001), ("red", 0.01)),
        ),
        Panel(
            "Strong writes, p99",
            "The 99th percentile latency of strong writes.",
            "s",
            [Query(quantile(0.99, "kvnode_request_duration_seconds", WRITES), "")],
            "stat",
            4,
        ),
        Panel(
            "Minimum free disk space",
            "The free disk space of the node that has the least.",
            "bytes",
            [Query(f"min(kvnode_disk_free_bytes{{{SELECTED}}})", "")],
            "stat",
            4,
        ),
    ),
    "Traffic and errors": (
        Panel(
            "Requests by operation",
            "Requests per second, by operation and consistency.",
            "reqps",
            [
                Query(
                    f"sum by (operation, consistency) ({rate('kvnode_requests_total', KV)})",
                    "{{operation}} {{consistency}}",
                )
            ],
            stacked=True,
        ),
        Panel(
            "Errors by outcome",
            "Errors per second. COMPARE_FAILED, CONFLICT and WOULD_BLOCK are normal results of contention.",
            "reqps",
            [Query(f"sum by (outcome) ({rate('kvnode_requests_total', KV_NOT_OK)})", "{{outcome}}")],
            stacked=True,
        ),
        Panel(
            "In flight",
            "Requests that have arrived and have not been answered yet.",
            "none",
            [Query(f"kvnode_requests_in_flight{{{SELECTED}}}", "{{instance}}")],
        ),
        Panel(
            "Queue utilization",
            "The highest utilization of each queue. At 100 %, requests are rejected as OVERLOADED.",
            "percentunit",
            [Query(f"max by (queue) (kvnode_queue_fill_ratio{{{SELECTED}}})", "{{queue}}")],
        ),
        Panel(
            "Connections and calls",
            "Open gRPC connections and calls in flight, from clients and peers.",
            "none",
            [
                Query(f"kvnode_grpc_connections{{{SELECTED}}}", "{{instance}} connections"),
                Query(f"kvnode_grpc_calls_in_flight{{{SELECTED}}}", "{{instance}} calls"),
            ],
        ),
        Panel(
            "Rejected by gRPC limits",
            "Calls and connections per second that exceeded a transport limit.",
            "reqps",
            [
                Query(
                    f"sum by (instance, limit) ({rate('kvnode_grpc_rejected_total')}) > 0",
                    "{{instance}} {{limit}}",
                )
            ],
        ),
    ),
    "Latency": (
        Panel(
            "Strong writes",
            "Latency of strong writes, from arrival at a node to the response.",
            "s",
            [
                Query(quantile(share, "kvnode_request_duration_seconds", WRITES), name)
                for share, name in ((0.5, "p50"), (0.95, "p95"), (0.99, "p99"), (0.999, "p99.9"))
            ],
        ),
        Panel(
            "Strong reads",
            "Latency of strong reads, from arrival at a node to the response.",
            "s",
            [
                Query(quantile(share, "kvnode_request_duration_seconds", READS), name)
                for share, name in ((0.5, "p50"), (0.95, "p95"), (0.99, "p99"), (0.999, "p99.9"))
            ],
        ),
        Panel(
            "p99 by operation",
            "The 99th percentile latency for each operation and consistency.",
            "s",
            [
                Query(
                    quantile(0.99, "kvnode_request_duration_seconds", KV, "operation, consistency"),
                    "{{operation}} {{consistency}}",
                )
            ],
        ),
        Panel(
            "Where strong writes spend their time",
            "The mean duration of each stage. The stages add up to the mean latency.",
            "s",
            [
                Query(
                    f"sum by (stage) ({rate('kvnode_request_stage_duration_seconds_sum', WRITES)})"
                    f" / scalar(sum({rate('kvnode_request_duration_seconds_count', WRITES)}))",
                    "{{stage}}",
                )
            ],
            width=12,
            stacked=True,
        ),
        Panel(
            "Stages of strong writes, p99",
            "The 99th percentile of each stage. Use `kvctl trace explain` to examine single requests.",
            "s",
            [Query(quantile(0.99, "kvnode_request_stage_duration_seconds", WRITES, "stage"), "{{stage}}")],
            width=12,
        ),
    ),
    "Write-ahead log": (
        Panel(
            "fsync",
            "Duration of WAL fsyncs. A strong write waits for the fsyncs of a quorum, including the leader.",
            "s",
            [
                Query(quantile(0.5, "kvnode_wal_fsync_duration_seconds", by="instance"), "{{instance}} p50"),
                Query(quantile(0.99, "kvnode_wal_fsync_duration_seconds", by="instance"), "{{instance}} p99"),
            ],
        ),
        Panel(
            "Group commits",
            "WAL group commits per second.",
            "ops",
            [Query(rate("kvnode_wal_batches_total"), "{{instance}}")],
        ),
        Panel(
            "Records per group commit",
            "The mean batch size. With larger batches, more writes share one fsync.",
            "none",
            [
                Query(
                    f"{rate('kvnode_wal_batch_records_sum')} / {rate('kvnode_wal_batch_records_count')}",
                    "{{instance}}",
                )
            ],
        ),
    ),
    "Replication": (
        Panel(
            "Leaderships",
            "The number of shards that each node leads.",
            "none",
            [Query(f"sum by (instance) (kvnode_shard_leader{{{SELECTED}}})", "{{instance}}")],
            stacked=True,
        ),
        Panel(
            "Elections won",
            "Each election won is a change of a shard's leader.",
            "none",
            [
                Query(
                    "sum by (instance) "
                    f"(increase(kvnode_elections_won_total{{{SELECTED}}}[$__rate_interval]))",
                    "{{instance}}",
                )
            ],
        ),
        Panel(
            "Follower lag",
            "Log entries that a follower has not acknowledged, in the shard where it lags most.",
            "none",
            [Query(f"max by (peer) (kvnode_replication_lag_entries{{{SELECTED}}})", "{{peer}}")],
        ),
        Panel(
            "Staleness",
            "An upper bound on how far each node's most stale replica lags behind its leader.",
            "s",
            [Query(f"max by (instance) (kvnode_shard_staleness_seconds{{{SELECTED}}})", "{{instance}}")],
        ),
        Panel(
            "Suspicion (phi)",
            "Each node's suspicion of its peers. Indirect probes start at 5, and a peer is FAILED at 8.",
            "none",
            [Query(f"kvnode_peer_phi{{{SELECTED}}}", "{{peer}} as seen by {{instance}}")],
            thresholds=(("green", None), ("orange", 5), ("red", 8)),
        ),
        Panel(
            "Clock skew",
            "How far the hybrid logical clock is ahead of each node's wall clock.",
            "s",
            [Query(f"kvnode_clock_ahead_seconds{{{SELECTED}}}", "{{instance}}")],
        ),
        Panel(
            "Eventual writes",
            "Pending eventual writes that are not in the log yet, and superseded writes per second.",
            "none",
            [
                Query(
                    f'sum by (instance) (kvnode_queue_length{{{SELECTED}, queue="eventual"}})',
                    "{{instance}} pending",
                ),
                Query(f"sum(max by (shard) ({rate('kvnode_superseded_writes_total')}))", "superseded"),
            ],
        ),
        Panel(
            "Transactions that hold locks",
            "Prepared transactions in the shards that each node leads, and the age of the oldest.",
            "none",
            [
                Query(f"kvnode_transactions_prepared{{{SELECTED}}}", "{{instance}}"),
                Query(f"max(kvnode_transaction_oldest_seconds{{{SELECTED}}})", "oldest, s"),
            ],
        ),
        Panel(
            "Snapshots",
            "Snapshots that were sent to followers and installed from leaders.",
            "none",
            [
                Query(
                    "sum by (outcome) "
                    f"(increase(kvnode_snapshots_sent_total{{{SELECTED}}}[$__rate_interval]))",
                    "sent, {{outcome}}",
                ),
                Query(
                    "sum by (outcome) "
                    f"(increase(kvnode_snapshots_installed_total{{{SELECTED}}}[$__rate_interval]))",
                    "installed, {{outcome}}",
                ),
            ],
        ),
    ),
    "Process and disk": (
        Panel(
            "Event loop lag",
            "How late the event loop runs its timers. Every request on the node is delayed by this much.",
            "s",
            [
                Query(quantile(0.99, "kvnode_event_loop_lag_seconds", by="instance"), "{{instance}} p99"),
                Query(f"kvnode_event_loop_lag_recent_seconds{{{SELECTED}}}", "{{instance}} longest"),
            ],
        ),
        Panel(
            "Garbage collection",
            "The share of time spent in full collections of Python's garbage collector.",
            "percentunit",
            [Query(rate("kvnode_gc_pause_seconds_sum"), "{{instance}}")],
        ),
        Panel(
            "CPU",
            "CPU usage, where 1 is one full core.",
            "none",
            [Query(rate("process_cpu_seconds_total"), "{{instance}}")],
        ),
        Panel(
            "Memory",
            "The resident memory of the process.",
            "bytes",
            [Query(f"process_resident_memory_bytes{{{SELECTED}}}", "{{instance}}")],
        ),
        Panel(
            "Disk free",
            "The free space in the file system or under the quota, whichever is less.",
            "bytes",
            [Query(f"kvnode_disk_free_bytes{{{SELECTED}}}", "{{instance}}")],
        ),
        Panel(
            "WAL and store size",
            "The sizes of the write-ahead log and the store on disk.",
            "bytes",
            [
                Query(f"kvnode_wal_size_bytes{{{SELECTED}}}", "{{instance}} WAL"),
                Query(f"kvnode_wal_retained_bytes{{{SELECTED}}}", "{{instance}} WAL for lagging followers"),
                Query(f"kvnode_store_size_bytes{{{SELECTED}}}", "{{instance}} store"),
                Query(f"kvnode_store_used_bytes{{{SELECTED}}}", "{{instance}} store in use"),
            ],
        ),
    ),
}
