"""Tests that no state of the history's file reaches its caller (invariant 41)."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

import pytest

from kvnode.history.database import TIME_MS_MAX
from kvnode.history.store import DISK_SIZE_BYTES_MIN, FILE_NAME, MIB, RETRY_AFTER, HistoryStore
from tests.support import harness
from tests.support.histories import interval_at, trace_at

AMPLE = 64 * MIB


def opened(
    directory: Path, size_bytes_max: int = AMPLE, now: Callable[[], float] = lambda: 0.0
) -> HistoryStore:
    store = HistoryStore(directory, now)
    store.fit(size_bytes_max)
    return store


def fill(store: HistoryStore, from_s: int, count: int, trace_bytes: int = 2_000) -> None:
    for at_s in range(from_s, from_s + 5 * count, 5):
        traces = [trace_at(at_s, f"{at_s}/{number}", size_bytes=trace_bytes) for number in range(12)]
        store.add(interval_at(at_s), traces)


def intervals_in(store: HistoryStore) -> int:
    _, found, _ = store.use(lambda database: database.intervals(0, TIME_MS_MAX, 400, with_series=True))
    store.use(lambda database: database.traces("", 0, TIME_MS_MAX, 1000, ()))
    return sum(interval.observed_ms for interval in found) // 5000


def close(store: HistoryStore) -> None:
    store.use(lambda database: database.close())


def size_of(directory: Path) -> int:
    return sum(file.stat().st_size for file in directory.iterdir())


def _execute(file: Path, sql: str) -> None:
    with closing(sqlite3.connect(file)) as connection:
        connection.executescript(sql)


def _zero_the_middle(file: Path) -> None:
    content = file.read_bytes()
    file.write_bytes(content[:8192].ljust(len(content), b"\0"))


DAMAGE: dict[str, Callable[[Path], object]] = {
    "no database": lambda file: file.write_text("This is not a database.\n" * 50),
    "truncated": lambda file: file.write_bytes(file.read_bytes()[:10_000]),
    "zeroed pages": _zero_the_middle,
    "damaged row": lambda file: _execute(file, "update intervals set summary = x'0102'"),
    "row of another type": lambda file: _execute(file, "update traces set score = 'high'"),
    "missing table": lambda file: _execute(file, "drop table traces"),
    "another version": lambda file: _execute(file, "pragma user_version = 99"),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_corrupt_file_is_replaced(tmp_path: Path, damage: str) -> None:
    store = opened(tmp_path / "history")
    fill(store, 0, 20)
    close(store)
    DAMAGE[damage](tmp_path / "history" / FILE_NAME)
    store = opened(tmp_path / "history")
    assert intervals_in(store) in (0, 20)
    fill(store, 200, 2)
    close(store)
    store = opened(tmp_path / "history")
    assert (intervals_in(store), store.problem) == (2, "")


def test_history_stays_in_memory_if_its_directory_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "history").write_text("A file is in the way.")
    store = opened(tmp_path / "history")
    fill(store, 0, 3)
    assert (intervals_in(store), "its file cannot be used" in store.problem) == (3, True)


@pytest.mark.parametrize("is_stopping", [False, True])
def test_history_gives_way_and_returns_with_its_newest_rows(tmp_path: Path, is_stopping: bool) -> None:
    now = [0.0]
    store = opened(tmp_path / "history", now=lambda: now[0])
    fill(store, 0, 30)
    store.fit(DISK_SIZE_BYTES_MIN - 1)
    fill(store, 150, 10)
    store.fit(AMPLE)
    assert ((tmp_path / "history").exists(), intervals_in(store)) == (False, 40)
    assert "nearly full" in store.problem
    now[0] += 0 if is_stopping else RETRY_AFTER
    store.fit(AMPLE, is_last=is_stopping)
    close(store)
    store = opened(tmp_path / "history")
    assert (intervals_in(store), store.problem) == (40, "")


@pytest.mark.slow
def test_files_stay_within_their_size_and_shrink_with_it(tmp_path: Path) -> None:
    store = opened(tmp_path / "history", 16 * MIB)
    sizes = []
    for minute in range(25):
        fill(store, 60 * minute, 12, trace_bytes=30_000)
        sizes.append(size_of(tmp_path / "history"))
    store.fit(DISK_SIZE_BYTES_MIN)
    assert 4 * MIB < max(sizes) <= 16 * MIB
    assert size_of(tmp_path / "history") <= DISK_SIZE_BYTES_MIN


@pytest.mark.slow
def test_file_system_that_fills_up_gets_the_space_back() -> None:
    with harness.small_file_system(MIB) as directory:
        store = opened(directory / "history")
        fill(store, 0, 60, trace_bytes=4_000)
        assert ((directory / "history").exists(), intervals_in(store)) == (False, 60)


@pytest.mark.slow
def test_start_on_a_full_file_system_frees_it_and_keeps_the_newest_rows() -> None:
    with harness.small_file_system(16 * MIB) as directory:
        store = opened(directory / "history")
        fill(store, 0, 20)
        close(store)
        with suppress(OSError):
            (directory / "other").write_bytes(bytes(16 * MIB))
        store = opened(directory / "history", 0)
        assert ((directory / "history").exists(), intervals_in(store)) == (False, 20)


def test_file_that_cannot_be_opened_survives_until_its_space_is_needed(tmp_path: Path) -> None:
    """The directory is a symbolic link."""
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "history").symlink_to(tmp_path / "elsewhere")
    holder = opened(tmp_path / "history")
    fill(holder, 0, 2)
    store = opened(tmp_path / "history")
    assert ("locked" in store.problem, size_of(tmp_path / "elsewhere") > 0) == (True, True)
    store.fit(0)
    assert size_of(tmp_path / "elsewhere") == 0
