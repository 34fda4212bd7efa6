"""Tests the `Store` contract on LMDB and on the in-memory fake, and the behaviour specific to each."""

from __future__ import annotations

import os
import random
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import lmdb
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kvcommon import portable
from kvnode.errors import Corrupt
from kvnode.storage import store as store_module
from kvnode.storage.disk import DiskFailed, OutOfSpace
from kvnode.storage.store import LmdbStore, Store, successor
from tests.support.memory_store import MemoryStore
from tests.support.snapshot_rows import replace_rows

KEY_SIZE_BYTES_MAX = 8192
MIB = 1024 * 1024


@pytest.fixture(params=["lmdb", "memory"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    """Provide an empty store of each implementation."""
    made: Store = LmdbStore(tmp_path / "store", 64 * MIB) if request.param == "lmdb" else MemoryStore()
    yield made
    made.close()


def test_store_committed_rows_are_read_by_shard(store: Store) -> None:
    """Shards are isolated, an absent key reads as None, and an empty value is a valid value."""
    assert store.get(0, b"a") is None
    store.commit({0: [(b"a", b"1"), (b"b", b"")], 1: [(b"a", b"2")]})
    assert store.get(0, b"a") == b"1"
    assert store.get(0, b"b") == b""
    assert store.get(1, b"a") == b"2"
    assert store.get(1, b"b") is None
    store.commit({0: [(b"a", None), (b"never there", None)], 1: [(b"a", b"3")]})
    assert store.get(0, b"a") is None
    assert store.get(1, b"a") == b"3"


def test_store_scan_yields_the_interval_in_byte_order(store: Store) -> None:
    """A scan covers [start, end) and never leaves its shard."""
    keys = [b"\x00", b"a", b"a\x00", b"ab", b"b", b"\xff", b"\xff\xff"]
    store.commit({3: [(key, b"v" + key) for key in reversed(keys)], 2: [(b"z", b"")], 4: [(b"\x00", b"")]})
    assert [key for key, _ in store.scan(3, b"", None)] == keys
    assert list(store.scan(3, b"a", b"b")) == [(key, b"v" + key) for key in (b"a", b"a\x00", b"ab")]
    assert list(store.scan(3, b"aa", b"aa")) == []
    assert [key for key, _ in store.scan(3, b"b", None)] == [b"b", b"\xff", b"\xff\xff"]
    assert list(store.scan(9, b"", None)) == []
    assert [key for key, _ in store.scan(2, b"", None)] == [b"z"]


def test_store_scan_of_the_last_shard_ends(store: Store) -> None:
    """The key prefix after that of shard 32767 belongs to the long keys of shard 0."""
    store.commit({32767: [(b"\xff" * 3, b"x")], 32766: [(b"a", b"y")], 0: [(bytes(600), b"")]})
    assert list(store.scan(32767, b"", None)) == [(b"\xff" * 3, b"x")]
    assert list(store.scan(32767, b"", None, True)) == [(b"\xff" * 3, b"x")]
    assert store.count(32767, b"", None, 5) == (1, None)
    assert list(store.scan(32766, b"", None)) == [(b"a", b"y")]


def test_store_accepts_largest_key_and_value(store: Store) -> None:
    store.commit({1: [(b"k" * KEY_SIZE_BYTES_MAX, b"v" * MIB)]})
    assert store.get(1, b"k" * KEY_SIZE_BYTES_MAX) == b"v" * MIB


def test_store_commit_accepts_any_iterable_and_many_rows(store: Store) -> None:
    """The rows span several chunks, and the last change of a key wins."""
    store.commit({1: ((b"%06d" % i, b"%d" % i) for i in range(1000)), 2: {b"x": None, b"y": b"1"}.items()})
    store.commit(
        {1: [(b"%06d" % i, None) for i in range(0, 1000, 2)] + [(b"000001", b"a"), (b"000001", b"b")]}
    )
    assert len(list(store.scan(1, b"", None))) == 500
    assert store.get(1, b"000001") == b"b"
    assert list(store.scan(2, b"", None)) == [(b"y", b"1")]


def test_store_commit_applies_changes_of_one_key_in_order(store: Store) -> None:
    store.commit(
        {
            1: [
                (b"a", None),
                (b"a", b"1"),
                (b"b", b"1"),
                (b"b", None),
                (b"c", b"1"),
                (b"c", None),
                (b"c", b"2"),
            ]
        }
    )
    assert list(store.scan(1, b"", None)) == [(b"a", b"1"), (b"c", b"2")]


def test_store_commit_that_raises_halfway_changes_nothing(store: Store) -> None:
    """An exception from the caller's iterator aborts the transaction, and the next commit works."""

    def rows() -> Iterator[tuple[bytes, bytes]]:
        for i in range(600):
            yield b"%d" % i, b""
        raise ValueError("no more")

    with pytest.raises(ValueError, match="no more"):
        store.commit({0: [(b"a", b"")], 1: rows()})
    with pytest.raises(ValueError, match="no more"):
        replace_rows(store, 0, rows())
    assert list(store.scan(0, b"", None)) == list(store.scan(1, b"", None)) == []
    store.commit({0: [(b"a", b"")]})
    assert store.get(0, b"a") == b""


def test_store_scan_is_unaffected_by_later_commits(store: Store) -> None:
    store.commit({1: [(b"%03d" % i, b"old") for i in range(100)]})
    scan = store.scan(1, b"", None)
    first = [next(scan) for _ in range(50)]
    store.commit({1: [(b"%03d" % i, None if i % 2 else b"new") for i in range(100)]})
    assert store.get(1, b"000") == b"new"
    assert store.get(1, b"001") is None
    assert first + list(scan) == [(b"%03d" % i, b"old") for i in range(100)]


def test_store_closed_snapshot_frees_its_reader_although_rows_are_referenced(store: Store) -> None:
    """The traceback of a failed transfer keeps the rows alive, which must not exhaust the readers."""
    store.commit({1: [(b"a", b"1"), (b"b", b"2")]})
    kept = []
    for _ in range(store_module.READERS_MAX + 1):
        with store.snapshot(1) as rows:
            assert next(iter(rows)) == (b"a", b"1")
            kept.append(rows)
    assert store.get(1, b"b") == b"2"


def test_store_snapshot_is_unaffected_by_later_commits(store: Store) -> None:
    store.commit({1: [(b"a", b"1"), (b"b", b"1")], 2: [(b"c", b"")]})
    with store.snapshot(1) as rows:
        store.commit({1: [(b"a", None), (b"z", b"2")]})
        replace_rows(store, 1, [(b"q", b"")])
        assert list(rows) == [(b"a", b"1"), (b"b", b"1")]
    with store.snapshot(1) as rows:
        assert list(rows) == [(b"q", b"")]
    with store.snapshot(7) as rows:
        assert list(rows) == []


@pytest.mark.parametrize("keeps_local", [False, True])
def test_store_replacement_deletes_all_but_the_local_rows(store: Store, keeps_local: bool) -> None:
    """Other shards are unaffected."""
    keys = [b"a", b"k\xff", b"l", b"la", b"l\xff", b"m", b"\xff", b"\xff\xff"]
    store.commit({1: [(key, b"old") for key in keys], 0: [(b"a", b"0")], 2: [(b"a", b"2")]})
    new = {b"a": b"new", b"ma": b"new", b"\xff\xfe": b"new"}
    replace_rows(store, 1, new.items(), keeps_local=keeps_local)
    expected = {key: b"old" for key in keys if keeps_local and key.startswith(b"l")} | new
    assert dict(store.scan(1, b"", None)) == expected
    assert (store.get(0, b"a"), store.get(2, b"a")) == (b"0", b"2")


@given(
    commits=st.lists(
        st.dictionaries(
            st.integers(0, 2),
            st.lists(
                st.tuples(st.binary(min_size=1, max_size=3), st.none() | st.binary(max_size=4)), max_size=8
            ),
        ),
        max_size=5,
    ),
    start=st.binary(max_size=2),
    end=st.none() | st.binary(max_size=2),
)
@settings(max_examples=15, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_store_lmdb_and_memory_agree(
    tmp_path: Path,
    commits: list[dict[int, list[tuple[bytes, bytes | None]]]],
    start: bytes,
    end: bytes | None,
) -> None:
    with closing(LmdbStore(tmp_path / "store", 16 * MIB)) as real:
        fake = MemoryStore()
        for shard in range(3):
            replace_rows(real, shard, [], keeps_local=False)
        for rows in commits:
            real.commit(rows)
            fake.commit(rows)
        for shard in range(3):
            rows = list(real.scan(shard, start, end))
            assert rows == list(fake.scan(shard, start, end))
            assert (
                rows[::-1]
                == list(real.scan(shard, start, end, reverse=True))
                == list(fake.scan(shard, start, end, True))
            )
            for rows_max in (1, 2, 1000):
                assert real.count(shard, start, end, rows_max) == fake.count(shard, start, end, rows_max)


def test_store_lmdb_keeps_commits_after_reopen(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path, 16 * MIB)
    store.commit({1: [(b"a", b"1")]})
    store.close()
    store = LmdbStore(tmp_path, 16 * MIB)
    assert store.get(1, b"a") == b"1"
    store.close()


def test_store_lmdb_syncs_its_directory_entries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a power failure could lose the store's files after the WAL was compacted.

    A read-only store syncs and creates nothing.
    """
    synced: list[tuple[str, list[str]]] = []
    monkeypatch.setattr(
        portable, "sync_directory", lambda path: synced.append((path, sorted(os.listdir(path))))
    )
    LmdbStore(tmp_path / "store", 1024**3).close()
    assert synced == [(str(tmp_path / "store"), ["data.mdb", "lock.mdb", "undo"])]
    (tmp_path / "store" / "lock.mdb").unlink()
    LmdbStore(tmp_path / "store", 1024**3, is_read_only=True).close()
    assert len(synced) == 1
    assert sorted(os.listdir(tmp_path / "store")) == ["data.mdb", "undo"]


def test_store_without_space_is_unchanged_and_stays_usable(tmp_path: Path) -> None:
    for store in (LmdbStore(tmp_path, MIB), MemoryStore(size_bytes_max=MIB)):
        store.commit({1: [(b"a", b"1")]})
        with pytest.raises(OutOfSpace, match="nothing was changed"):
            store.commit({1: [(b"a", b"2"), *((b"%d" % i, bytes(1000)) for i in range(2000))]})
        with pytest.raises(OutOfSpace):
            replace_rows(store, 1, ((b"%d" % i, bytes(1000)) for i in range(2000)))
        assert list(store.scan(1, b"", None)) == [(b"a", b"1")]
        store.commit({1: [(b"a", b"3")]})
        assert store.get(1, b"a") == b"3"
        store.close()


def test_store_cannot_reuse_the_space_that_the_same_commit_frees(tmp_path: Path) -> None:
    for store in (LmdbStore(tmp_path, MIB), MemoryStore(size_bytes_max=MIB)):
        store.commit({1: [(b"a", bytes(600_000))]})
        with pytest.raises(OutOfSpace):
            store.commit({1: [(b"a", None), (b"b", bytes(600_000))]})
        store.close()


class _FailingEnvironment:
    """An LMDB environment in which every transaction fails with the given error."""

    def __init__(self, error: lmdb.Error) -> None:
        self._error = error

    def begin(self, **_: object) -> None:
        raise self._error

    def close(self) -> None:
        pass


@pytest.mark.parametrize(
    ("error", "raised"),
    [
        (lmdb.DiskError("No space left on device"), OutOfSpace),
        (lmdb.Error("mdb_txn_commit: Disk quota exceeded"), OutOfSpace),
        (lmdb.Error("mdb_txn_commit: Input/output error"), OutOfSpace),
        (lmdb.Error("mdb_txn_commit: Read-only file system"), DiskFailed),
        (lmdb.PanicError("meta"), DiskFailed),
    ],
)
def test_store_translates_lmdb_errors(tmp_path: Path, error: lmdb.Error, raised: type[Exception]) -> None:
    """OutOfSpace is recoverable, and any other error is permanent."""
    store = LmdbStore(tmp_path, MIB)
    environment = store._env
    store._reader.env = _FailingEnvironment(error)
    with pytest.raises(raised):
        store.commit({1: [(b"a", b"1")]})
    store._reader.env = environment
    if raised is DiskFailed:
        with pytest.raises(DiskFailed):
            store.commit({1: [(b"a", b"1")]})
    else:
        store.commit({1: [(b"a", b"1")]})
    store.close()


def test_store_lmdb_short_write_on_full_disk_is_out_of_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """LMDB reports an I/O error, so the store checks the free space to tell the two apart."""
    store = LmdbStore(tmp_path, MIB)
    environment = store._env
    store._reader.env = _FailingEnvironment(lmdb.Error("mdb_txn_commit: Input/output error"))
    full = os.statvfs_result([4096, 4096, 100, 7, 7, 100, 7, 7, 0, 255])
    with monkeypatch.context() as patch:
        patch.setattr(os, "statvfs", lambda _: full)
        with pytest.raises(OutOfSpace):
            store.commit({1: [(b"a", b"1")]})
    store._reader.env = environment
    store.commit({1: [(b"a", b"1")]})
    store.close()


def test_store_memory_failed_commit_may_or_may_not_survive_a_crash() -> None:
    outcomes = []
    for seed in range(20):
        store = MemoryStore(random.Random(seed))
        store.commit({1: [(b"a", b"1")]})
        store.fail_next_commit()
        with pytest.raises(DiskFailed):
            store.commit({1: [(b"a", b"2")]})
        with pytest.raises(DiskFailed):
            store.commit({1: [(b"a", b"3")]})
        assert store.get(1, b"a") == b"1"
        store.crash()
        outcomes.append(store.get(1, b"a"))
        store.commit({1: [(b"a", b"4")]})
        assert store.get(1, b"a") == b"4"
    assert b"1" in outcomes
    assert b"2" in outcomes
    assert b"3" not in outcomes


def test_store_lmdb_with_invalid_file_is_corrupt(tmp_path: Path) -> None:
    """The file is not overwritten."""
    (tmp_path / "data.mdb").write_bytes(b"\x07" * 8192)
    with pytest.raises(Corrupt, match="restore the whole data directory"):
        LmdbStore(tmp_path, MIB)
    assert (tmp_path / "data.mdb").read_bytes() == b"\x07" * 8192


def test_store_lmdb_reads_do_not_keep_old_pages(tmp_path: Path) -> None:
    """Each commit releases the shared read transaction, so rewriting the same rows does not grow the file."""
    store = LmdbStore(tmp_path, 64 * MIB)
    for _ in range(30):
        store.commit({1: [(b"%03d" % i, bytes(1000)) for i in range(100)]})
        store.get(1, b"000")
    assert store.size_bytes < 2 * MIB
    store.close()


def test_store_lmdb_reads_during_commits_see_whole_transactions(tmp_path: Path) -> None:
    """Reads never see half of a transaction, and they see a finished commit immediately."""
    store = LmdbStore(tmp_path, 16 * MIB)
    store.commit({1: [(b"a", b"0"), (b"b", b"0")]})
    finished = 0

    def write() -> None:
        nonlocal finished
        for i in range(1, 100):
            store.commit({1: [(b"a", b"%d" % i), (b"b", b"%d" % i)]})
            finished = i

    thread = threading.Thread(target=write)
    thread.start()
    while thread.is_alive():
        before = finished
        (_, a), (_, b) = store.scan(1, b"", None)
        assert a == b
        assert int(a) >= before
        assert int(store.get(1, b"a") or b"") >= before
    thread.join()
    store.close()


@pytest.mark.parametrize(
    ("prefix", "after"), [(b"a", b"b"), (b"a\xff", b"b"), (b"\xff", None), (b"", None), (b"a\x00", b"a\x01")]
)
def test_successor_is_first_key_after_prefix(prefix: bytes, after: bytes | None) -> None:
    assert successor(prefix) == after


READS: dict[str, Callable[[LmdbStore], object]] = {
    "get": lambda store: store.get(1, b"0500"),
    "scan": lambda store: next(store.scan(1, b"0500", None)),
    "count": lambda store: store.count(1, b"0500", None, 1),
    "scrub": lambda store: store.scrub(b"\0\1" + b"0500", 1),
}


@pytest.mark.parametrize("read", READS)
def test_store_lmdb_page_that_is_lost_is_corrupt_and_other_pages_stay_readable(
    tmp_path: Path, read: str
) -> None:
    """LMDB fails all later reads of a transaction that hit the page, and all reads share one transaction."""
    with closing(LmdbStore(tmp_path, 8 * MIB)) as store:
        store.commit(
            {
                1: [(b"%04d" % number, b"value of %04d" % number) for number in range(1000)],
                2: [(b"k", b"whole")],
            }
        )
        page_bytes = store.usage().page_bytes
    data = (tmp_path / "data.mdb").read_bytes()
    pages = (data[start : start + page_bytes] for start in range(0, len(data), page_bytes))
    (tmp_path / "data.mdb").write_bytes(
        b"".join(bytes(page_bytes) if b"value of 0500" in page else page for page in pages)
    )
    with closing(LmdbStore(tmp_path, 8 * MIB)) as store:
        for _ in range(2):
            with pytest.raises(Corrupt, match="cannot read the store"):
                READS[read](store)
            assert store.get(2, b"k") == b"whole"


@pytest.mark.parametrize("read", READS)
def test_store_lmdb_read_error_is_a_disk_failure(tmp_path: Path, read: str) -> None:
    """No error of the lmdb package reaches the caller."""
    with closing(LmdbStore(tmp_path, MIB)) as store, closing(store._env):
        store._reader.env = _FailingEnvironment(lmdb.Error("mdb_txn_begin: Input/output error"))
        with pytest.raises(DiskFailed, match="cannot read the store"):
            READS[read](store)
