"""Tests that the store never serves a row with a flipped bit, and that such a row hides no others."""

from __future__ import annotations

import itertools
from contextlib import closing, suppress
from pathlib import Path

import pytest

from kvnode.errors import CorruptRow
from kvnode.storage.memtable import Table
from kvnode.storage.store import LmdbStore
from tests.support.snapshot_rows import replace_rows

ROWS = [(b"d%03d" % number, b"value %d" % number) for number in range(300)]


def opened(directory: Path) -> closing[LmdbStore]:
    """Open the store as a context manager."""
    return closing(LmdbStore(directory, 1 << 24))


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Write the same rows to three shards."""
    with opened(tmp_path) as store:
        store.commit({0: ROWS, 1: ROWS, 2: ROWS})
    return tmp_path


def flip(directory: Path, row: int, bit: int) -> None:
    """Flip one bit of a row of shard 1. `bit` counts from the end of the value."""
    file = directory / "data.mdb"
    stored = b"\0\1" + b"".join(ROWS[row])
    file.write_bytes(
        file.read_bytes().replace(stored, (int.from_bytes(stored) ^ 1 << bit).to_bytes(len(stored)))
    )


def scrubbed(store: LmdbStore) -> set[int]:
    """Run a full scrub in small steps and return the corrupt shards."""
    after, _ = store.scrub(b"", 400)
    while after:
        after, _ = store.scrub(after, 400)
    return set(store.corrupt_shards)


def test_intact_rows_are_read_as_written_and_pass_a_scrub(directory: Path) -> None:
    with opened(directory) as store:
        assert [list(store.scan(shard, b"", None)) for shard in range(3)] == [ROWS] * 3
        assert (store.get(1, b"d004"), scrubbed(store)) == (b"value 4", set())


def test_corrupt_value_is_rejected_and_its_neighbours_are_served(directory: Path) -> None:
    """Scans that end right next to the corrupt row succeed."""
    flip(directory, 4, 0)
    with opened(directory) as store:
        assert list(store.scan(1, b"", b"d004")) == ROWS[:4]
        assert list(store.scan(1, b"d005", None, reverse=True)) == ROWS[:4:-1]
        with pytest.raises(CorruptRow):
            store.get(1, b"d004")
        assert scrubbed(store) == {1}


@pytest.mark.thorough
@pytest.mark.parametrize("row", [0, 9, 10, 15, 19, 20, 299])
def test_count_with_a_corrupt_key_is_exact_or_fails(directory: Path, row: int) -> None:
    """The key is at a bound, next to one or inside the range, and the memtable may have it as well."""
    whole = (directory / "data.mdb").read_bytes()
    for bit in range(48):
        (directory / "data.mdb").write_bytes(whole)
        flip(directory, row, 8 * len(ROWS[row][1]) + bit)
        with opened(directory) as store:
            rewritten = Table(1, store)
            rewritten.put(*ROWS[row])
            for table in (rewritten, *(Table(shard, store) for shard in range(3))):
                for start, end, count in ((b"d010", b"d020", 10), (b"d00:", b"d01:", 10), (b"", None, 300)):
                    with suppress(CorruptRow):
                        assert table.count(start, end, 1000) == (count, None)
            with suppress(CorruptRow):
                assert store.count(1, b"d010", None, 5) == (5, b"d015")


@pytest.mark.slow
@pytest.mark.parametrize("row", [0, 10, 150, 299])
def test_corrupt_key_causes_no_wrong_result_and_is_repaired_by_snapshot(directory: Path, row: int) -> None:
    """No key appears absent, no old key survives the snapshot, and the other shards lose nothing."""
    whole = (directory / "data.mdb").read_bytes()
    for bit in range(48):
        (directory / "data.mdb").write_bytes(whole)
        flip(directory, row, 8 * len(ROWS[row][1]) + bit)
        with opened(directory) as store:
            assert scrubbed(store) == {1}
            for reverse in (False, True):
                with pytest.raises(CorruptRow):
                    list(store.scan(1, b"", None, reverse))
            for shard, (key, value) in itertools.product(range(3), ROWS):
                with suppress(CorruptRow):
                    assert store.get(shard, key) == value
                with suppress(CorruptRow):
                    assert next(store.scan(shard, key, None)) == (key, value)
            replace_rows(store, 1, ROWS[:100])
            for shard, rows in enumerate((ROWS, ROWS[:100], ROWS)):
                assert (
                    list(store.scan(shard, b"", None))
                    == [(key, store.get(shard, key)) for key, _ in rows]
                    == rows
                )
            assert not scrubbed(store)
