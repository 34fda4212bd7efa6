"""Shrinks the server's limits, so that a short run reaches states that normally take days or many clients.

FoundationDB calls this buggify. Every constant of `kvnode.limits` and `kvnode.rules` is in `SMALL` or in
`EXEMPT`. All nodes of a run get the same limits, because replicas must agree on what they evict.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from kvclient._async import subscription
from kvnode import limits, rules
from kvnode.etcd import encoding, validation
from kvnode.etcd import watch as etcd_watch
from kvnode.etcd import watcher as etcd_watcher
from kvnode.runtime import flusher
from kvnode.shard import client_sessions
from kvnode.shard.keyspace import change_index
from kvnode.watch import scan, watcher

KIB = 1024
SHARED = "shared"
SHARED_PROBABILITY = 0.5
OWN_PROBABILITY = 0.25
"""The probabilities that a run which shrinks limits shrinks one of the stream `SHARED`, or another one."""


class Bound(NamedTuple):
    """A limit, and the small values from which a run chooses."""

    name: str
    values: tuple[float, ...]
    module: object = limits
    stream: str = ""
    """The random stream that decides about the limit. By default, each limit has its own.

    Limits that must keep their proportions name the same stream, and are then shrunk together. The limits of
    `SHARED` draw from one stream in turn, so adding one there would change the runs of all saved seeds.
    """


Bounds = tuple[Bound, ...]

SMALL: Bounds = (
    Bound("TRANSACTION_OUTCOMES_PER_SHARD_MAX", (4, 32), rules, stream=SHARED),
    Bound("TRANSACTIONS_PREPARED_PER_SHARD_MAX", (2, 4), rules, stream=SHARED),
    Bound("TRANSACTION_WAITING_EVENTUAL_MAX", (1, 4), stream=SHARED),
    Bound("CLIENT_SESSIONS_PER_SHARD_MAX", (6, 12), rules, stream=SHARED),
    Bound("CLIENT_RESULTS_PER_SESSION_MAX", (2, 8), rules, stream=SHARED),
    Bound("IDLE", (1000 << 16, 5000 << 16), client_sessions, stream=SHARED),
    Bound("PROPOSALS_PER_SHARD_MAX", (4, 16), stream=SHARED),
    Bound("READS_PER_SHARD_MAX", (2, 8), stream=SHARED),
    Bound("LOCK_WAITERS_PER_SHARD_MAX", (1, 4), stream=SHARED),
    Bound("PENDING_EVENTUAL_PER_SHARD_MAX", (8, 32), stream=SHARED),
    Bound("FORWARDS_IN_FLIGHT_MAX", (2, 8), stream=SHARED),
    Bound("TRANSACTIONS_COORDINATED_MAX", (4, 16), stream=SHARED),
    Bound("WATCH_PAGE_EVENTS_MAX", (1, 1, 3), stream=SHARED),
    Bound("CREDIT", (4 * 1024, 32 * 1024), subscription, stream=SHARED),
    Bound("EXAMINED_PER_BATCH_MAX", (1, 8), watcher, stream=SHARED),
    Bound("EXAMINED_PER_BATCH_MAX", (2, 8), scan, stream=SHARED),
    Bound("EXPIRE_MAX", (2, 4), rules, stream=SHARED),
    Bound("WRITE_SEATS", (1, 4), stream=SHARED),
    Bound("RELAY_MESSAGE_SIZE_BYTES", (1, 512), stream=SHARED),
    Bound("TURN_WORK", (60, 120), stream=SHARED),
    Bound("TRANSACTION_RESULTS_SIZE_BYTES_MAX", (8 * KIB,), rules, stream="results"),
    Bound("TRANSACTION_RESPONSE_SIZE_BYTES_MAX", (14 * KIB,), stream="results"),
    Bound("KEYSPACE_WRITE_RESPONSE_SIZE_BYTES_MAX", (8 * KIB,), rules, stream="results"),
    Bound("CLIENT_RESULTS_PER_SESSION_SIZE_BYTES_MAX", (16 * KIB,), rules, stream="results"),
    Bound("CLIENT_RESULTS_SIZE_BYTES_MAX", (16 * KIB, 24 * KIB), rules, stream="results"),
    Bound("SPLIT_CLIENT_SESSIONS_SIZE_BYTES_MAX", (1, 8 * KIB), rules),
    Bound("TRANSACTIONS_PREPARED_SIZE_BYTES_MAX", (2 * KIB, 16 * KIB), rules),
    Bound("TRANSACTION_RANGES_PER_SHARD_MAX", (2, 4), rules),
    Bound("TRANSACTION_WAITING_EVENTUAL_SIZE_BYTES_MAX", (64, 512)),
    Bound("RESERVATIONS_PER_KEY_MAX", (1, 2)),
    Bound("PARKED_MAX", (2, 8)),
    Bound("PARKED_SIZE_BYTES_MAX", (1, 16 * KIB)),
    Bound("RELAY_PART_SIZE_BYTES", (64, KIB)),
    Bound("RELAY_BACKLOG_SIZE_BYTES_MAX", (KIB, 16 * KIB)),
    Bound("PENDING_EVENTUAL_MAX", (16, 64)),
    Bound("PENDING_EVENTUAL_SIZE_BYTES_MAX", (16 * KIB, 256 * KIB)),
    Bound("PENDING_EVENTUAL_PER_KEY_MAX", (8, 32)),
    Bound("PENDING_OVERWRITTEN_MAX", (0, 2)),
    Bound("PENDING_OVERWRITTEN_SIZE_BYTES_MAX", (0, 256)),
    Bound("APPENDS_IN_FLIGHT_MAX", (1, 2)),
    Bound("EVENTUAL_BATCH_WRITES_MAX", (2, 8)),
    Bound("EVENTUAL_BATCH_SIZE_BYTES_MAX", (256, 4 * KIB)),
    Bound("SNAPSHOT_CHUNK_SIZE_BYTES", (KIB, 4 * KIB)),
    Bound("SNAPSHOT_STEP_SIZE_BYTES", (KIB, 8 * KIB)),
    Bound("SNAPSHOTS_SENT_AT_ONCE_MAX", (1,)),
    Bound("PAUSE_SIZE_BYTES_MIN", (0, 128 * KIB), flusher),
    # The workloads' transactions read their ranges in one page.
    Bound("STEP_WORK_MAX", (64, 256), rules),
    Bound("ENTRY_WORK_MAX", (400,), rules),
    Bound("APPLY_WORK_MAX", (1, 50), rules),
    Bound("REQUESTS_WORK_MAX", (1, 20, 200)),
    Bound("SUPERSEDED_WRITES_PER_SHARD_MAX", (2, 16), rules),
    Bound("SEQUENCED_WRITES_PER_SHARD_MAX", (4, 32)),
    Bound("LOG_TAILS_SIZE_BYTES_MAX", (4 * KIB, 64 * KIB)),
    Bound("CLIENT_SESSIONS_SIZE_BYTES_MAX", (48 * KIB,)),
    Bound("OUTCOMES_SIZE_BYTES_MAX", (16 * KIB, 64 * KIB)),
    Bound("PENDING_PACED_SIZE_BYTES_MAX", (2 * KIB,)),
    Bound("EVENTS_KEPT", (4, 16)),
    Bound("GC_TOMBSTONES_MAX", (3, 16)),
    Bound("DELETE_PREFIX_KEYS_MAX", (1, 3)),
    # All watches of the workloads must fit in the end, but not together with the abandoned ones.
    Bound("WATCHES_MAX", (40,)),
    Bound("EARLY_COMMITS_PER_SHARD_MAX", (0, 12)),
    Bound("EARLY_COMMIT_RESPONSE_SIZE_BYTES_MAX", (0, 256)),
    Bound("WATCH_REQUESTS_SIZE_BYTES_MAX", (8 * KIB,)),
    Bound("WATCH_FILTERS_PER_PREFIX_MAX", (6,)),
    Bound("RENEWALS_PER_CALLER_MAX", (500, 1_000)),
    Bound("LEASES_PAGE_MAX", (1, 3)),
    Bound("KEYSPACE_RESPONSES_SIZE_BYTES_MAX", (1024 * KIB,)),
    Bound("KEYSPACE_FURTHER_RANGES_SIZE_BYTES_MAX", (512 * KIB,), rules),
    Bound("KEYSPACE_INDEXES_SIZE_BYTES_MAX", (0, 2 * KIB), stream="index"),
)
"""The limits of which a run shrinks a random subset."""

COMPILED = "It is `Final`, so compiled code has a copy of its value, and the two builds would differ."
EXEMPT: dict[str, tuple[str, ...]] = {
    "It defines which requests are valid, so the clients rely on its value.": (
        "KEY_SIZE_BYTES_MAX",
        "VALUE_SIZE_BYTES_MAX",
        "REQUEST_SIZE_BYTES_MAX",
        "REQUEST_PARTS_MAX",
        "BATCH_OPERATIONS_MAX",
        "TRANSACTION_OPERATIONS_MAX",
        "RANGE_LIMIT_MAX",
        "ACKS_MAX",
        "MEMBER_NAME_SIZE_MAX",
        "SEEN_NODES_MAX",
        "EXPIRED_VALUE_SIZE_BYTES_MAX",
        "AWAITED_WRITES_MAX",
        "WRITE_GAPS_MAX",
        "SESSION_TOKEN_SIZE_BYTES_MAX",
        "DEADLINE_S_MAX",
        "WATCH_STALENESS_MS_MIN",
        "WATCH_PROGRESS_INTERVAL_MS_MIN",
        "KEY_TTL_MS_MIN",
        "KEY_TTL_MS_MAX",
        "LEASE_TTL_MS_MIN",
        "LEASE_TTL_MS_MAX",
        "RENEW_LEASES_MAX",
        "RENEW_KEYS_MAX",
        "KEYSPACE_REQUEST_SIZE_BYTES_MAX",
        "KEYSPACE_REQUEST_PARTS_MAX",
        "KEYSPACE_LEASE_TTL_S_MAX",
        "KEYSPACE_REQUEST_SIZE_BYTES_CEILING",
        "KEYSPACE_LEASE_TTL_S_MIN",
    ),
    "It is a default or a weight, and not a limit.": (
        "RANGE_LIMIT_DEFAULT",
        "REQUEST_TIMEOUT_S_DEFAULT",
        "WATCH_STALENESS_MS_DEFAULT",
        "LEASE_TTL_MS_DEFAULT",
        "RELAY_CALL_OVERHEAD_BYTES",
        "PENDING_LISTED_PER_UNIT",
        "LIGHT_FLOW_DIVISOR",
        "RENEW_CALL_WEIGHT",
        "RENEW_KEY_WEIGHT",
        "WRITE_COST",
        "LINK_COST",
        "LINK_SIZE_SHIFT",
        "READ_SIZE_SHIFT",
        "COPY_SIZE_SHIFT",
        "DELETE_PAGE_SIZE_BYTES",
        "DELETE_ROW_SIZE_BYTES",
        "RESULT_OVERHEAD_BYTES",
        "KEYSPACE_REQUEST_SIZE_BYTES_DEFAULT",
        "KEYSPACE_RANGE_COST",
        "KEYSPACE_OPERATION_COST",
        "KEYSPACE_ITEM_OVERHEAD_BYTES",
        "HISTORY_AGE_MS_DEFAULT",
        "HISTORY_REVISIONS_DEFAULT",
        "HISTORY_SIZE_BYTES_MAX_DEFAULT",
        "HISTORY_ROW_OVERHEAD_BYTES",
        "HISTORY_CHANGE_OVERHEAD_BYTES",
    ),
    "It defines the revisions that a restore skips.": ("REVISIONS_PER_MS_MAX", "REVISIONS_EPOCH_MS"),
    "It identifies a format.": ("FROZEN_LOGS_CHECKSUM", "WAL_FORMAT", "STORE_FRAGMENT_SIZE_BYTES"),
    "It restricts the configuration, which the seed chooses.": ("SHARDS_MAX", "NODES_MAX", "NODE_NAME"),
    "It belongs to a part that is not simulated.": (
        "PEER_MESSAGE_SIZE_BYTES_MAX",
        "METRICS_CONNECTIONS_MAX",
        "FAULTS_MAX",
        "RESPONSES_SIZE_BYTES_MAX",
        "WATCH_REPLIES_MAX",
        "WATCH_REPLIES_RESERVED_PER_STREAM",
        "REMOTE_WATCH_BATCHES_MAX",
        "GRPCIO_CALLS_MAX",
        "ACTIVITY_EVENTS_PER_SECOND_MAX",
        "ACTIVITY_ROWS_MAX",
        "ACTIVITY_KEYS_SIZE_BYTES_MAX",
    ),
    "It is read once, and `SMALL` has the derived `IDLE`.": ("CLIENT_SESSION_IDLE_MS_MAX",),
    "The clock faults exceed it already.": ("CLOCK_SKEW_MS_MAX",),
    "The checker compares a lease's list with all its keys.": ("KEYSPACE_LEASE_KEYS_LISTED_MAX",),
    "It matters only to keyspaces, and `SMALL_FOR_KEYSPACES` sets it.": (
        "KEYSPACE_DELETE_WORK_MAX",
        "KEYSPACE_SLICE_COST",
    ),
    COMPILED: (
        "RANGE_RESPONSE_SIZE_BYTES_MAX",
        "BATCH_RESPONSE_SIZE_BYTES_MAX",
        "BATCH_RANGES_MAX",
        "REQUESTS_SIZE_BYTES_MAX",
        "BATCH_SHARED_GETS_SIZE_BYTES",
        "BATCH_SHARED_WRITES_SIZE_BYTES",
        "SMALL_REQUEST_OPERATIONS_MAX",
        "BATCH_FORWARDED_GETS_MAX",
        "REQUEST_WAIT_S_MAX",
        "PARKED_SIZE_BYTES_FREE",
        "RESPONSE_SIZE_BYTES_FREE",
        "APPEND_SIZE_BYTES_MAX",
        "LOG_SIZE_BYTES_MAX",
        "SESSION_MEMORY_BYTES",
        "OUTCOME_MEMORY_BYTES",
        "EVICTIONS_PER_ENTRY_MAX",
        "SEQUENCE_ENTRY_WRITES_MAX",
        "SEQUENCE_ENTRY_SIZE_BYTES_MAX",
        "SEQUENCE_ENTRIES_IN_FLIGHT_MAX",
        "WATCH_PAGE_SIZE_BYTES_MAX",
        "LEASES_PER_SHARD_MAX",
        "TRANSACTION_RANGE_SIZE_BYTES_MAX",
        "SEQUENCE_NUMBER_REACHABLE_MAX",
        "SEQUENCE_SCAN_WORK_MAX",
        "SEQUENCE_SEARCH_WORK_MAX",
        "DELETES_WITHOUT_SPACE",
        "SMALL_RESPONSE_SIZE_BYTES",
        "CACHED_VALUE_SIZE_BYTES_MAX",
        "READ_LOCKS_LISTED_MAX",
        "OVERDUE_MS",
        "ARCHIVED_KEY_SIZE_BYTES_MAX",
        "LEASE_PREFIX_SEEKS_MAX",
        "LEASE_LOCKS_SEARCHED_MAX",
        "KEYSPACE_ENDPOINTS_MAX",
        "KEYSPACE_DELETION_SIZE_BYTES_MAX",
        "KEYSPACE_DELETION_WITHOUT_SPACE_BYTES",
    ),
}
"""The limits that no run shrinks, by the reason."""

SMALL_FOR_KEYSPACES: Bounds = (
    Bound("KEYSPACE_SLICE_COST", (1, 2, 3, 5), rules),
    Bound("SLICE_SIZE_BYTES", (1, 200), encoding),
    Bound("EXAMINED_PER_BATCH_MAX", (1, 4, 2_000), etcd_watcher),
    Bound("FRAGMENT_SIZE_BYTES", (100, 1_000), etcd_watch),
    Bound("PROGRESS_NOTIFY_INTERVAL", (0.1, 1.0), etcd_watch),
    Bound("HISTORY_SIZE_BYTES_MIN", (1,), validation),
    Bound("WATCH_PAGE_EVENTS_MAX", (1, 3, 100)),
    Bound("GC_TOMBSTONES_MAX", (3, 1_000)),
    Bound("ENTRY_WORK_MAX", (400, 120_000), rules),
    # The response is stored for retries, so it must fit the reserve of the simulator's small disks.
    Bound("KEYSPACE_WRITE_RESPONSE_SIZE_BYTES_MAX", (8 * KIB,), rules),
    Bound("EXPIRE_MAX", (1, 2, 3, 256), rules),
    Bound("KEYSPACE_DELETE_WORK_MAX", (4, 12, 20_000), rules),
    Bound("SEGMENT_CHANGES_MAX", (1, 5, 4_096), change_index),
)
"""The limits that every run with a keyspace sets."""

SMALL_RESULTS: Bounds = tuple(bound for bound in SMALL if bound.stream == "results")
"""The limits that every run with a hostile tenant sets, so that a few pops evict the stored results."""


def choose_bounds(seed: str, always: Bounds = ()) -> list[tuple[Bound, float]]:
    """Return the values of the limits in `always`, and in half of the runs also of some in `SMALL`.

    If a limit occurs twice, the later value applies.
    """
    shared = random.Random(f"{seed}/bounds")
    is_shrinking = shared.choice((False, True))
    chosen = []
    for bound in SMALL:
        if bound.stream == SHARED:
            rng = shared
            probability = SHARED_PROBABILITY
        else:
            rng = random.Random(f"{seed}/bounds/{bound.stream or bound.name}")
            probability = OWN_PROBABILITY
        if rng.random() < probability and is_shrinking:
            chosen.append((bound, rng.choice(bound.values)))
    return chosen + [(bound, shared.choice(bound.values)) for bound in always]


@contextmanager
def small_bounds(chosen: Sequence[tuple[Bound, float]]) -> Iterator[None]:
    """Set the limits for the duration of the block."""
    before = [(bound, getattr(bound.module, bound.name)) for bound, _ in chosen]
    try:
        for bound, value in chosen:
            setattr(bound.module, bound.name, value)
        yield
    finally:
        for bound, value in before:
            setattr(bound.module, bound.name, value)
