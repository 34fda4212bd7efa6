"""Fills an LMDB store so that most of its pages are partly empty."""

from __future__ import annotations

import random

from kvnode.storage.store import LmdbStore

MIB = 1 << 20


def make_sparse(store: LmdbStore, value_size_bytes: int = 300) -> dict[bytes, bytes]:
    """Write random keys to shard 0, delete 40 % of them, and return the other rows."""
    rng = random.Random(1)
    rows = [
        (rng.randbytes(16), rng.randbytes(value_size_bytes)) for _ in range(MIB // (value_size_bytes + 30))
    ]
    rows += [(rng.randbytes(16), rng.randbytes(5000)) for _ in range(5)]
    store.commit({0: rows})
    deleted = len(rows) * 4 // 10
    store.commit({0: [(key, None) for key, _ in rows[:deleted]]})
    return dict(rows[deleted:])
