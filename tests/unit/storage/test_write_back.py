"""Tests that a commit which is written back in slices stays atomic and durable under power failures."""

from __future__ import annotations

import errno
import os
import random
import resource
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import pytest

from kvcommon import portable
from kvnode.storage import write_back
from kvnode.storage.disk import SECTOR_SIZE_BYTES, DiskFailed, OutOfSpace
from kvnode.storage.store import IO_ERRORS_MAX, LmdbStore, Row

MIB = 1024 * 1024
NAMES = (write_back.DATA_NAME, write_back.UNDO_NAME)
Files = dict[str, bytes]
Rows = dict[bytes, bytes]


class VolatileDisk:
    """Follows the syncs of a store, and collects what a power failure just before each one could leave."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._directory = directory
        self._rng = random.Random(1)
        self.durable = self._cached()
        self.images: list[Files] = []
        monkeypatch.setattr(portable, "sync_data", self._sync)

    def _cached(self) -> Files:
        return {name: (self._directory / name).read_bytes() for name in NAMES}

    def _sync(self, descriptor: int) -> None:
        for name in NAMES:
            if os.path.samestat(os.fstat(descriptor), (self._directory / name).stat()):
                cached = self._cached()
                self.images.append(cached)
                for share in (0, 0.5):
                    self.images.append({each: self._torn(each, cached[each], share) for each in NAMES})
                self.durable[name] = cached[name]

    def _torn(self, name: str, cached: bytes, share: float) -> bytes:
        """Return the file with its first sector, LMDB's meta pages, and `share` of its other new sectors."""
        durable = self.durable[name].ljust(len(cached), b"\0")
        first_bytes = 2 * os.sysconf("SC_PAGE_SIZE") if name == write_back.DATA_NAME else SECTOR_SIZE_BYTES
        return b"".join(
            (cached if at < first_bytes or self._rng.random() < share else durable)[
                at : at + SECTOR_SIZE_BYTES
            ]
            for at in range(0, len(cached), SECTOR_SIZE_BYTES)
        )


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbStore]:
    with closing(LmdbStore(tmp_path / "store", 2 * MIB)) as opened:
        opened.commit({0: version(0).items()})
        yield opened


def version(number: int) -> Rows:
    return {b"%03d" % key: b"%d" % number * 900 for key in range(200)}


def rows_in(files: Files, directory: Path, *, is_read_only: bool = False) -> Rows:
    directory.mkdir(exist_ok=True)
    for name, data in files.items():
        (directory / name).write_bytes(data)
    with closing(LmdbStore(directory, 2 * MIB, is_read_only=is_read_only)) as restarted:
        return dict(restarted.scan(0, b"", None))


@pytest.mark.parametrize("is_read_only", [False, True])
def test_power_failure_leaves_the_old_or_the_new_rows(
    store: LmdbStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_read_only: bool
) -> None:
    """Four commits use both meta pages, and reuse the pages that earlier ones have freed."""
    disk = VolatileDisk(tmp_path / "store", monkeypatch)
    for number in range(1, 5):
        disk.images.clear()
        store.commit({0: version(number).items()})
        assert disk.images
        for image in disk.images:
            found = rows_in(image, tmp_path / "crashed", is_read_only=is_read_only)
            assert found in (version(number - 1), version(number))
        assert rows_in(disk.durable, tmp_path / "crashed", is_read_only=is_read_only) == version(number)


def test_power_failure_in_any_step_of_a_snapshot_leaves_the_old_or_the_new_rows(
    store: LmdbStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = VolatileDisk(tmp_path / "store", monkeypatch)
    new = list(version(1).items())
    steps: list[tuple[Callable[[], object], list[Rows]]] = [
        (lambda: store.stage(0, new[:100]), [version(0)]),
        (lambda: store.stage(0, new[100:]), [version(0)]),
        (lambda: store.switch(0, keeps_local=True), [version(0), version(1)]),
        (lambda: store.sweep(0, MIB, iter), [version(1)]),
    ]
    for step, allowed in steps:
        disk.images.clear()
        step()
        assert disk.images
        assert all(rows_in(image, tmp_path / "crashed") in allowed for image in disk.images)
        assert rows_in(disk.durable, tmp_path / "crashed") == allowed[-1]


def test_commit_that_does_not_fit_is_safe_from_power_failures_too(
    store: LmdbStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store then commits a scratch row, which lets LMDB reuse more pages."""
    disk = VolatileDisk(tmp_path / "store", monkeypatch)
    with pytest.raises(OutOfSpace):
        store.commit({0: [(b"large", bytes(2 * MIB))]})
    assert disk.images
    for image in [*disk.images, disk.durable]:
        assert rows_in(image, tmp_path / "crashed") == version(0)


def test_copy_of_a_failed_commit_is_not_restored_into_a_compacted_file(
    store: LmdbStore, tmp_path: Path
) -> None:
    directory = tmp_path / "store"
    store.commit({0: version(1).items()})
    start = write_back.Start(str(directory / write_back.DATA_NAME))
    with suppress(LookupError), store._write_back.atomically(start):
        raise LookupError
    store.begin_compaction()
    assert store.compact(2 * MIB, iter) is None
    assert rows_in({name: (directory / name).read_bytes() for name in NAMES}, tmp_path / "new") == version(1)


def test_no_space_for_the_copy_is_not_fatal(store: LmdbStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """Btrfs needs new blocks even to overwrite a file."""

    def fail(_: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as full:
        full.setattr(portable, "sync_data", fail)
        with pytest.raises(OutOfSpace):
            store.commit({0: version(1).items()})
    assert dict(store.scan(0, b"", None)) == version(0)
    store.commit({0: version(2).items()})


def test_commit_succeeds_if_the_disk_fills_up_before_the_copy_is_erased(
    store: LmdbStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    syncs: list[int] = []

    def fail_third(descriptor: int) -> None:
        syncs.append(descriptor)
        if len(syncs) == 3:
            (tmp_path / "store" / write_back.UNDO_NAME).write_bytes(copy[0])
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        copy.append((tmp_path / "store" / write_back.UNDO_NAME).read_bytes())

    copy: list[bytes] = []
    monkeypatch.setattr(portable, "sync_data", fail_third)
    store.commit({0: version(1).items()})
    assert len(syncs) == 3
    files = {name: (tmp_path / "store" / name).read_bytes() for name in NAMES}
    assert rows_in(files, tmp_path / "restarted") == version(1)
    store.commit({0: version(2).items()})


def write_too_much(write: Callable[[list[Row]], None]) -> None:
    """Cause a short write on a disk with space, by a file size limit. lmdb 3.0.0 reports it as EIO."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (MIB + 100, before[1]))
    try:
        write([(b"dlarge", bytes(MIB))])
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


@pytest.mark.parametrize("is_snapshot", [False, True])
def test_repeated_io_error_is_fatal_although_other_transactions_succeed(
    store: LmdbStore, is_snapshot: bool
) -> None:
    write = partial(store.stage, 0) if is_snapshot else lambda rows: store.commit({0: rows})
    for _ in range(IO_ERRORS_MAX):
        with pytest.raises(OutOfSpace, match=os.strerror(errno.EIO)):
            write_too_much(write)
        store.commit({0 if is_snapshot else 1: [(b"small", b"")]})
    with pytest.raises(DiskFailed):
        write_too_much(write)


@pytest.mark.parametrize("is_disk_full", [False, True])
def test_io_errors_are_forgotten_after_a_successful_retry_or_on_a_full_disk(
    store: LmdbStore, monkeypatch: pytest.MonkeyPatch, is_disk_full: bool
) -> None:
    def fail() -> None:
        with pytest.raises(OutOfSpace):
            write_too_much(lambda rows: store.commit({0: rows}))

    for _ in range(2):
        for _ in range(IO_ERRORS_MAX):
            fail()
        if is_disk_full:
            with monkeypatch.context() as patch:
                patch.setattr("kvnode.storage.store.FULL_SIZE_BYTES", 1 << 62)
                fail()
        else:
            store.commit({0: [(b"small", b"")]})


def test_rows_count_as_used_only_when_their_commit_returns(
    store: LmdbStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node counts them in the frozen memtable until then."""
    seen = {store.usage().used_bytes}
    monkeypatch.setattr(portable, "sync_data", lambda _: seen.add(store.usage().used_bytes))
    store.commit({1: version(1).items()})
    (before,) = seen
    assert store.usage().used_bytes > before


def test_running_commit_is_not_undone_by_a_reader(
    store: LmdbStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = str(tmp_path / "store")
    monkeypatch.setattr(portable, "bytes_written_by_thread", iter((0, MIB)).__next__)
    monkeypatch.setattr(
        portable, "write_back", lambda *_: write_back.undo_interrupted_commit(directory, may_be_in_use=True)
    )
    store.commit({0: version(1).items()})
    files = {name: Path(directory, name).read_bytes() for name in NAMES}
    assert rows_in(files, tmp_path / "restarted") == version(1)


def test_write_error_in_a_slice_is_fatal_and_the_next_start_undoes_the_commit(
    store: LmdbStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel reports the error only once, and its cache keeps pages that the disk does not have."""

    def fail(*_: int) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(portable, "bytes_written_by_thread", iter((0, MIB)).__next__)
    monkeypatch.setattr(portable, "write_back", fail)
    for _ in range(2):
        with pytest.raises(DiskFailed, match="cannot sync the store"):
            store.commit({0: version(1).items()})
    files = {name: (tmp_path / "store" / name).read_bytes() for name in NAMES}
    assert rows_in(files, tmp_path / "restarted") == version(0)


def test_large_commit_is_written_back_in_slices_that_cover_the_file(
    store: LmdbStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = portable.write_back
    slices: list[tuple[int, int]] = []

    def record(descriptor: int, offset: int, size_bytes: int) -> None:
        real(descriptor, offset, size_bytes)
        slices.append((offset, offset + size_bytes))

    monkeypatch.setattr(portable, "write_back", record)
    store.commit({0: [(b"large", bytes(MIB))]})
    if not (portable.PROC / "thread-self/io").exists():  # Such a system gets one plain sync.
        assert not slices
        return
    assert max(end - start for start, end in slices) <= write_back.APPENDED_SLICE_BYTES
    assert [start for start, _ in slices] == [0, *(end for _, end in slices[:-1])]
    assert slices[-1][1] >= (tmp_path / "store" / write_back.DATA_NAME).stat().st_size
