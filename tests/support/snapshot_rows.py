"""Performs all the steps of a snapshot's validation or installation at once."""

from __future__ import annotations

from collections.abc import Iterable

from kvnode.shard.row_layout import Position
from kvnode.shard.row_validation import SnapshotValidator
from kvnode.storage.store import Row, Store
from kvnode.types import Shard


def checked(rows: Iterable[Row], expected: Position) -> list[Row]:
    """Return the rows. Raise `Corrupt` unless they are a valid snapshot at `expected`."""
    listed = list(rows)
    validator = SnapshotValidator(expected)
    validator.check(listed)
    validator.check_complete()
    return listed


def sweep_all(store: Store, shard: Shard, step_bytes: int = 2000) -> None:
    """Delete all inactive rows of a shard."""
    while not store.sweep(shard, step_bytes, iter):
        pass


def replace_rows(store: Store, shard: Shard, rows: Iterable[Row], *, keeps_local: bool = True) -> None:
    """Replace a shard's rows."""
    sweep_all(store, shard)
    store.stage(shard, rows)
    store.switch(shard, keeps_local)
    sweep_all(store, shard)
