"""Tests that values of more than a page are stored in fragments, which reuse any free pages."""

from __future__ import annotations

import random
from pathlib import Path

import lmdb
import pytest

from kvnode.config.settings import Storage
from kvnode.errors import CorruptRow
from kvnode.space.capacity import layout_of
from kvnode.space.measurements import SpaceMeasurements
from kvnode.storage.checksums import append_checksums
from kvnode.storage.disk import RealDisk
from kvnode.storage.fragments import SIZE_BYTES, node_of
from kvnode.storage.live_records import NODE_ROWS
from kvnode.storage.memtable import Table
from kvnode.storage.store import LmdbStore
from kvnode.storage.store_reader import local_root
from tests.support.snapshot_rows import replace_rows
from tests.unit.storage.test_checksums import opened, scrubbed
from tests.unit.storage.test_digests import ROOT, snapshot_of

SIZES = [0, *(pages * SIZE_BYTES + more for pages in (1, 2) for more in (-9, -8, -7, -1, 0, 1)), 100_000]
KEYS = [b"d1", b"d2", b"d" * 1200, b"l1", b"l" * 600, b"t"]
LARGE = random.Random(0).randbytes(5 * SIZE_BYTES)


def lmdb_rows(store: LmdbStore) -> int:
    return int(store._env.stat()["entries"])


@pytest.mark.parametrize("seed", range(3))
def test_store_agrees_with_a_dict_and_leaves_nothing_behind(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    model: dict[bytes, bytes] = {}
    with opened(tmp_path) as store:
        for _ in range(25):
            changes = {
                key: None if rng.random() < 0.2 else rng.randbytes(rng.choice(SIZES))
                for key in rng.sample(KEYS, 3)
            }
            store.commit({1: changes.items()})
            model = {key: value for key, value in (model | changes).items() if value is not None}
            rows = sorted(model.items())
            assert [store.get(1, key) for key in KEYS] == [model.get(key) for key in KEYS]
            assert list(store.scan(1, b"", None)) == snapshot_of(store, 1) == rows
            assert list(store.scan(1, b"", None, reverse=True)) == rows[::-1]
            assert store.count(1, b"", None, 10_000) == (len(rows), None)
        assert not scrubbed(store)
        store.commit({1: dict.fromkeys(KEYS).items()})
        assert lmdb_rows(store) == 0


def test_snapshot_and_compaction_keep_large_values(tmp_path: Path) -> None:
    rows = [(b"d%06d" % size, LARGE[:size]) for size in SIZES]
    with opened(tmp_path) as store:
        store.commit({1: [(b"dold", LARGE)]})
        replace_rows(store, 1, rows)
        store.begin_compaction()
        while store.compact(SIZE_BYTES, iter) is not None:
            rows[0] = (rows[0][0], b"" if rows[0][1] else LARGE)
            store.commit({1: rows[:1]})
        assert snapshot_of(store, 1) == rows
        assert not scrubbed(store)


def test_rows_outside_all_shards_have_no_fragments(tmp_path: Path) -> None:
    rows = [(b"a", LARGE[:SIZE_BYTES]), (b"b", LARGE)]
    with opened(tmp_path) as store:
        store.commit({NODE_ROWS: rows})
        assert list(store.scan(NODE_ROWS, b"a", b"\xfe")) == rows


def test_large_values_reuse_the_pages_of_scattered_deletes(tmp_path: Path) -> None:
    """With lmdb 3.0.0, a value in one row needs adjacent pages, so the file would grow by all new values."""
    keys = [b"d%04d" % number for number in range(600)]
    with opened(tmp_path) as store:
        store.commit({1: [(key, bytes(7_000)) for key in keys]})
        store.commit({1: [(key, None) for number, key in enumerate(keys) if number % 4]})
        for _ in range(2):  # LMDB reuses pages two commits later.
            store.commit({1: [(b"t", b"")]})
        before = store.size_bytes
        for number in range(4):
            store.commit({1: [(b"e%d" % number, bytes(500_000))]})
        assert store.size_bytes - before < 100_000


def test_flush_cost_covers_scattered_deletes_of_large_values(tmp_path: Path) -> None:
    """Each delete copies the leaf of the value's head and the leaf of its fragments (invariant 31)."""
    keys = [b"d%04d" % number for number in range(1_500)]
    with opened(tmp_path) as store:
        store.commit({1: [(key, bytes(5_000)) for key in keys]})
        table = Table(1, store)
        for key in keys[50::100]:
            table.delete(key)
        measured = SpaceMeasurements(layout_of(Storage(), 1 << 30), RealDisk(tmp_path), store, {1: table})
        estimate_bytes = measured.flush_cost_bytes()
        before = store.size_bytes
        store.commit({1: table.freeze().items()})
        # The estimate omits the branch pages and a few siblings of leaves that are merged.
        branch_bytes = store._env.stat()["branch_pages"] * measured.usage.page_bytes
        assert estimate_bytes / 2 < store.size_bytes - before - branch_bytes < estimate_bytes * 5 / 4


def damage(directory: Path, key: bytes, kind: str) -> None:
    """Change the second fragment of the head with this LMDB key."""
    fragment = node_of(key) + b"\0\2"
    with lmdb.open(str(directory)) as env, env.begin(write=True) as txn:
        stored = txn.pop(fragment)
        assert stored
        if kind == "stale":
            txn.put(fragment, append_checksums(fragment, bytes(SIZE_BYTES)))
        elif kind == "flipped":
            txn.put(fragment, bytes([stored[0] ^ 1]) + stored[1:])


@pytest.mark.parametrize("kind", ["missing", "stale", "flipped"])
def test_damaged_fragment_fails_only_the_reads_of_its_value(tmp_path: Path, kind: str) -> None:
    rows = [(b"d1", LARGE), (b"d2", LARGE), (b"d3", LARGE)]
    with opened(tmp_path) as store:
        store.commit({1: rows})
    damage(tmp_path, ROOT + b"d2", kind)
    with opened(tmp_path) as store:
        assert store.get(1, b"d1") == store.get(1, b"d3") == LARGE
        with pytest.raises(CorruptRow):
            store.get(1, b"d2")
        with pytest.raises(CorruptRow):
            list(store.scan(1, b"", None))
        assert set(store.corrupt_shards) == {1}
        skipped = store.skip_corrupt_rows()
        assert (list(store.scan(1, b"", None)), skipped) == (rows[::2], {1: {b"d2": None}})
        replace_rows(store, 1, rows)
        assert snapshot_of(store, 1) == rows
        assert not scrubbed(store)


@pytest.mark.parametrize("is_pending", [False, True])
@pytest.mark.parametrize("kind", ["missing", "stale", "flipped"])
def test_repair_restores_or_deletes_a_damaged_local_value(
    tmp_path: Path, kind: str, is_pending: bool
) -> None:
    rows = [(b"l1", LARGE), (b"l2", LARGE)]
    with opened(tmp_path) as store:
        store.commit({1: rows})
    damage(tmp_path, local_root(1) + b"l2", kind)
    kept = rows if is_pending else rows[:1]
    with opened(tmp_path) as store:
        assert scrubbed(store)
        store.switch(1, keeps_local=True, local_copy=lambda: kept)
        assert list(store.scan(1, b"", None)) == kept
        assert not scrubbed(store)
