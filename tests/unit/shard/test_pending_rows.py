"""Tests that the stored pending writes of a replica have no gaps after some were coalesced."""

from __future__ import annotations

from kvnode import limits
from kvnode.protocol.eventual.pending import PendingWrites
from kvnode.shard.pending_rows import PendingWriteRows, encode_rows
from kvnode.types import Origin

ME = Origin("a", 1)
COUNT = limits.PENDING_OVERWRITTEN_MAX + 3


def flush(pending: PendingWrites, rows: PendingWriteRows, store: dict[bytes, bytes]) -> int:
    """Apply the due changes to the store, and return their number."""
    changes = rows.due(pending.writes())
    for key, row in encode_rows(changes):
        if row is None:
            del store[key]
        else:
            store[key] = row
    rows.on_flushed()
    return len(changes)


def coalesced_after_a_flush() -> tuple[PendingWrites, PendingWriteRows, dict[bytes, bytes]]:
    """Flush `COUNT` puts of one key, and then coalesce the first two."""
    pending = PendingWrites(0, ME, COUNT, handoff_after=0.5)
    for number in range(COUNT):
        pending.accept(b"k", b"%d" % number, number, 0, 0.0)
    pending.on_durable(ME, COUNT)
    rows = PendingWriteRows()
    store: dict[bytes, bytes] = {}
    flush(pending, rows, store)
    pending.coalesce(1.0)
    assert pending.size == COUNT - 2
    return pending, rows, store


def test_flush_deletes_coalesced_writes_and_rewrites_only_their_successor() -> None:
    pending, rows, store = coalesced_after_a_flush()
    assert [flush(pending, rows, store) for _ in range(2)] == [3, 0]
    restarted = PendingWrites(0, Origin("a", 2), COUNT, handoff_after=0.5)
    for write in PendingWriteRows().read(store.items()):
        restarted.restore(write, 0, 0.0)
    assert (list(restarted.writes()), restarted.held(ME)) == (list(pending.writes()), COUNT)


def test_coalesced_writes_keep_their_rows_until_the_next_flush() -> None:
    """The stored successor does not account for their sequence numbers yet."""
    pending, rows, store = coalesced_after_a_flush()
    assert dict(rows.stored_rows(pending.writes())) == store
