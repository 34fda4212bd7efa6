"""Tests that the store repacks sparse pages and replaces a shard in little extra space (invariant 31)."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import lmdb
import pytest

from kvnode.storage.disk import OutOfSpace
from kvnode.storage.store import LmdbStore
from tests.support.sparse_store import MIB, make_sparse
from tests.unit.storage.test_compaction import compact

STEP_SIZE_BYTES = 64 * 1024


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbStore]:
    """Provide an empty store with checksums."""
    with closing(LmdbStore(tmp_path, 64 * MIB)) as store:
        yield store


def repack(store: LmdbStore) -> None:
    """Run a full repack pass."""
    position = b""
    while position := store.repack(position, STEP_SIZE_BYTES, iter):
        pass


@pytest.mark.parametrize("value_size_bytes", [20, 300, 1200])
def test_repack_frees_the_pages_of_scattered_deletes(store: LmdbStore, value_size_bytes: int) -> None:
    """The pass changes no row, needs little extra space, and is not due again afterwards."""
    expected = make_sparse(store, value_size_bytes)
    before = store.usage()
    due = [store.may_be_sparse]
    repack(store)
    assert [*due, store.may_be_sparse] == [True, False]
    assert store.usage().used_bytes < 0.8 * before.used_bytes
    assert store.usage().file_bytes < before.file_bytes + 8 * STEP_SIZE_BYTES
    assert dict(store.scan(0, b"", None)) == expected


def test_repack_leaves_dense_pages_alone(store: LmdbStore, tmp_path: Path) -> None:
    """Compacted rows would take more pages after a rewrite, so nothing is committed."""
    store.commit({0: [(b"%06d" % number, bytes(100)) for number in range(2000)]})
    compact(store)
    before = (tmp_path / "data.mdb").read_bytes()
    repack(store)
    assert not store.may_be_sparse
    assert (tmp_path / "data.mdb").read_bytes() == before


def test_deletes_of_a_failed_commit_do_not_make_a_repack_due(store: LmdbStore) -> None:
    """A flush that does not fit is repeated every second, and must not start a pass each time."""
    rows = make_sparse(store)
    repack(store)
    with pytest.raises(OutOfSpace):
        store.commit({0: [*((key, None) for key in rows), (b"large", bytes(64 * MIB))]})
    assert not store.may_be_sparse


def test_repack_is_due_after_a_restart(store: LmdbStore, tmp_path: Path) -> None:
    """The store does not remember its deletes."""
    make_sparse(store)
    store.close()
    with closing(LmdbStore(tmp_path, 64 * MIB)) as restarted:
        assert restarted.may_be_sparse


def test_repack_stops_at_a_corrupt_key(store: LmdbStore, tmp_path: Path) -> None:
    """The shard is reported as corrupt, and its rows are not moved."""
    first = min(make_sparse(store))
    store.close()
    with lmdb.open(str(tmp_path)) as env, env.begin(write=True) as txn:
        txn.put(b"\0\0" + first + b"x", bytes(300))
    with closing(LmdbStore(tmp_path, 64 * MIB)) as damaged:
        before = damaged.usage()
        repack(damaged)
        assert list(damaged.corrupt_shards) == [0]
        assert damaged.usage() == before


def test_replace_does_not_copy_unchanged_large_rows(store: LmdbStore) -> None:
    """Changed, missing and kept rows end up as they should, and the file hardly grows."""
    old = {b"%03d" % number: bytes([number]) * 50_000 for number in range(60)}
    store.commit({0: [*old.items(), (b"local", bytes(9000))], 1: [(b"000", bytes(9000))]})
    new = dict(list(old.items())[20:]) | {b"030": bytes(50_000), b"031": b"small", b"new": bytes(9000)}
    before = store.size_bytes
    store.replace(0, b"l", new.items())
    assert dict(store.scan(0, b"", None)) == new | {b"local": bytes(9000)}
    assert store.get(1, b"000") == bytes(9000)
    assert store.size_bytes < before + 200_000
