"""Shrinks the server's limits, so that a short run reaches states that normally take days or many clients.

All nodes of a run get the same limits, because replicas must agree on what they evict. A limit that
is listed here must not be `Final`, because mypyc copies the value of a `Final` into the compiled code.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager

from kvclient._async import subscription
from kvnode import limits
from kvnode.api import kv_service
from kvnode.etcd import validation
from kvnode.etcd import watch as etcd_watch
from kvnode.etcd import watcher as etcd_watcher
from kvnode.shard import client_sessions
from kvnode.shard.keyspace import evaluate, view
from kvnode.watch import scan, watcher

Bounds = tuple[tuple[object, str, tuple[float, ...]], ...]
"""Limits, each with its module, its name and the values to choose from."""

SMALL: Bounds = (
    (limits, "TRANSACTION_OUTCOMES_PER_SHARD_MAX", (4, 32)),
    (limits, "TRANSACTIONS_PREPARED_PER_SHARD_MAX", (2, 4)),
    (limits, "TRANSACTION_WAITING_EVENTUAL_MAX", (1, 4)),
    (limits, "CLIENT_SESSIONS_PER_SHARD_MAX", (6, 12)),
    (limits, "CLIENT_RESULTS_PER_SESSION_MAX", (2, 8)),
    (client_sessions, "IDLE", (1000 << 16, 5000 << 16)),
    (limits, "PROPOSALS_PER_SHARD_MAX", (4, 16)),
    (limits, "PROPOSED_SIZE_BYTES_MAX", (16 * 1024, 64 * 1024)),
    (limits, "READS_PER_SHARD_MAX", (2, 8)),
    (limits, "LOCK_WAITERS_PER_SHARD_MAX", (1, 4)),
    (limits, "PENDING_EVENTUAL_PER_SHARD_MAX", (8, 32)),
    (limits, "FORWARDS_IN_FLIGHT_MAX", (2, 8)),
    (limits, "TRANSACTIONS_COORDINATED_MAX", (4, 16)),
    (limits, "WATCH_PAGE_EVENTS_MAX", (1, 1, 3)),
    (subscription, "CREDIT", (4 * 1024, 32 * 1024)),
    (watcher, "EXAMINED_PER_BATCH_MAX", (1, 8)),
    (scan, "EXAMINED_PER_BATCH_MAX", (2, 8)),
    (limits, "EXPIRE_MAX", (2, 4)),
    (limits, "FORWARDS_PER_PEER_MAX", (1, 4)),
    (limits, "RELAY_MESSAGE_SIZE_BYTES", (1, 512)),
    (kv_service, "STARTS_PER_ITERATION", (1, 2)),
)


SMALL_FOR_KEYSPACES: Bounds = (
    (view, "SLICE_COST", (1, 3)),
    (evaluate, "SLICE_COST", (1, 2, 5)),
    (etcd_watcher, "EXAMINED_PER_BATCH_MAX", (1, 4, 2_000)),
    (etcd_watch, "FRAGMENT_SIZE_BYTES", (100, 1_000)),
    (etcd_watch, "PROGRESS_NOTIFY_INTERVAL", (0.1, 1.0)),
    (validation, "HISTORY_SIZE_BYTES_MIN", (1,)),
    (limits, "WATCH_PAGE_EVENTS_MAX", (1, 3, 100)),
    (limits, "GC_TOMBSTONES_MAX", (3, 1_000)),
    (limits, "ENTRY_WORK_MAX", (400, 120_000)),
    # The response is stored for retries, so it must fit the reserve of the simulator's small disks.
    (limits, "KEYSPACE_WRITE_RESPONSE_SIZE_BYTES_MAX", (8 * 1024,)),
    (limits, "EXPIRE_MAX", (1, 2, 3, 256)),
)
"""The limits that every run with a keyspace sets."""


@contextmanager
def small_bounds(rng: random.Random, always: Bounds = ()) -> Iterator[None]:
    """Shrink the limits in `always` for the duration of the block, and in half of the runs some others."""
    share = rng.choice((0.0, 0.5))
    before = [(module, name, getattr(module, name)) for module, name, _ in (*SMALL, *always)]
    try:
        for module, name, values in SMALL:
            if rng.random() < share:
                setattr(module, name, rng.choice(values))
        for module, name, values in always:
            setattr(module, name, rng.choice(values))
        yield
    finally:
        for module, name, value in before:
            setattr(module, name, value)
