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
from kvnode.shard import client_sessions
from kvnode.watch import scan, watcher

SMALL: tuple[tuple[object, str, tuple[int, ...]], ...] = (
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


@contextmanager
def small_bounds(rng: random.Random) -> Iterator[None]:
    """In half of the runs, shrink a random subset of the limits for the duration of the block."""
    share = rng.choice((0.0, 0.5))
    before = [(module, name, getattr(module, name)) for module, name, _ in SMALL]
    try:
        for module, name, values in SMALL:
            if rng.random() < share:
                setattr(module, name, rng.choice(values))
        yield
    finally:
        for module, name, value in before:
            setattr(module, name, value)
