"""Tests compaction of the LMDB file between commits, with open readers, and across a crash at any step."""

from __future__ import annotations

import errno
import os
import random
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from kvnode.storage.disk import DiskFailed
from kvnode.storage.store import LmdbStore
from kvnode.storage.store_copy import CopyFailed
from tests.support.snapshot_rows import replace_rows
from tests.unit.storage.conftest import failing_with

MAP_SIZE_BYTES = 64 << 20
STEP_SIZE_BYTES = 20_000


def key(number: int) -> bytes:
    """Return a key that sorts by its number."""
    return b"%04d" % number


def rows(store: LmdbStore) -> dict[bytes, bytes]:
    """Read all rows of shard 0."""
    return dict(store.scan(0, b"", None))


def compact(store: LmdbStore) -> None:
    """Run a whole compaction."""
    store.begin_compaction()
    while store.compact(STEP_SIZE_BYTES, iter) is not None:
        pass
    store.discard_compaction()


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbStore]:
    """Provide a store in which nine of ten rows were deleted."""
    with closing(LmdbStore(tmp_path / "store", MAP_SIZE_BYTES)) as store:
        store.commit({0: [(key(number), bytes(3000)) for number in range(1000)]})
        store.commit({0: [(key(number), None) for number in range(1000) if number % 10]})
        yield store


def test_compaction_shrinks_the_file_to_the_bytes_in_use(store: LmdbStore) -> None:
    """Deletes reduce the bytes in use at once, but only a compaction shrinks the file."""
    before = store.usage()
    assert before.used_bytes < before.file_bytes / 5
    for _ in range(2):
        compact(store)
        assert store.usage().file_bytes < before.file_bytes / 5
        assert len(rows(store)) == 100


def test_compaction_keeps_commits_between_its_steps_and_survives_a_crash_at_each(
    store: LmdbStore, tmp_path: Path
) -> None:
    """After each step and the commit that follows it, the files hold exactly the committed rows."""
    rng = random.Random(1)
    expected = rows(store)
    store.begin_compaction()
    steps = 0
    is_done = False
    while not is_done:
        is_done = store.compact(STEP_SIZE_BYTES, iter) is None
        changes = {key(rng.randrange(100) * 10): rng.choice((None, rng.randbytes(50))) for _ in range(5)}
        store.commit({0: changes.items()})
        expected = {name: value for name, value in (expected | changes).items() if value is not None}
        steps += 1
        crashed = shutil.copytree(tmp_path / "store", tmp_path / f"crash-{steps}")
        with closing(LmdbStore(crashed, MAP_SIZE_BYTES)) as restarted:
            assert rows(restarted) == rows(store) == expected
        assert sorted(path.name for path in crashed.iterdir()) == ["data.mdb", "lock.mdb", "undo"]
    assert steps > 5


def test_reader_outlives_a_compaction_and_then_frees_the_old_file(store: LmdbStore, tmp_path: Path) -> None:
    """A backup or a snapshot keeps its view, and the replaced file is unmapped when it ends."""

    def old_file_is_mapped() -> bool:
        return f"{tmp_path}/store/data.mdb (deleted)" in Path("/proc/self/maps").read_text()

    expected = rows(store)
    with store.snapshot(0) as view:
        for name in list(expected)[:2]:
            store.commit({0: [(name, None)]})
        assert store.usage().has_old_reader
        compact(store)
        assert old_file_is_mapped()
        assert dict(view) == expected
    assert not old_file_is_mapped()
    assert not store.usage().has_old_reader


def test_replacing_a_shard_abandons_the_compaction(store: LmdbStore) -> None:
    """The copy must not bring back the rows from before a snapshot."""
    store.begin_compaction()
    store.compact(STEP_SIZE_BYTES, iter)
    replace_rows(store, 0, [(b"new", b"1")])
    with pytest.raises(CopyFailed, match="replaced"):
        store.compact(STEP_SIZE_BYTES, iter)
    assert rows(store) == {b"new": b"1"}


def test_copy_that_does_not_fit_leaves_the_store_unchanged(store: LmdbStore, tmp_path: Path) -> None:
    """The copy's files are removed, and the next compaction succeeds."""
    expected = rows(store)
    store.begin_compaction()
    assert store._copy is not None
    store._copy.env.set_mapsize(64 * 1024)
    with pytest.raises(CopyFailed, match="cannot copy the store"):
        store.compact(MAP_SIZE_BYTES, iter)
    store.discard_compaction()
    assert sorted(path.name for path in (tmp_path / "store").iterdir()) == ["data.mdb", "lock.mdb", "undo"]
    compact(store)
    assert rows(store) == expected


@pytest.mark.parametrize("call", ["rename", "fsync"])
def test_store_takes_no_commit_after_its_file_could_not_be_replaced(
    store: LmdbStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    """A commit might go to a file that a restart does not find. Either file has all earlier rows."""
    expected = rows(store)
    store.begin_compaction()
    with monkeypatch.context() as patch:
        patch.setattr(os, call, failing_with(errno.EIO))
        with pytest.raises(DiskFailed, match="cannot replace the store"):
            store.compact(MAP_SIZE_BYTES, iter)
    store.discard_compaction()
    with pytest.raises(DiskFailed, match="cannot replace the store"):
        store.commit({0: [(b"later", b"1")]})
    with closing(
        LmdbStore(shutil.copytree(tmp_path / "store", tmp_path / "restart"), MAP_SIZE_BYTES)
    ) as restarted:
        assert rows(restarted) == expected
