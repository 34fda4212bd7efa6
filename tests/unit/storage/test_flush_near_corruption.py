"""Tests that a flush next to an undetected corrupt key neither hides it nor spreads it (invariant 11)."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvnode.storage.store import LmdbStore, Row
from kvnode.storage.store_reader import local_root
from tests.support.snapshot_rows import sweep_all
from tests.unit.storage.test_checksums import opened, scrubbed
from tests.unit.storage.test_long_keys import flip
from tests.unit.storage.test_sides import rows_of, zero


def numbered(kind: bytes, numbers: range) -> list[Row]:
    return [(kind + b"%04d" % number, b"value") for number in numbers]


def assert_repairable(store: LmdbStore, expected: dict[int, list[Row]]) -> None:
    """Repair the shards that a scrub reports, and compare all shards with `expected`."""
    for _ in expected:
        for shard in scrubbed(store):
            local = [row for row in expected[shard] if row[0].startswith(b"l")]
            store.stage(shard, sorted({*expected[shard]} - {*local}))
            store.switch(shard, keeps_local=True, local_copy=local.copy)
            sweep_all(store, shard)
    assert not scrubbed(store)
    for shard, rows in expected.items():
        assert rows_of(store, shard) == sorted(rows)


@pytest.mark.parametrize("kind", [b"d", b"l"], ids=["replicated", "local"])
@pytest.mark.parametrize("is_zeroed", [False, True])
@pytest.mark.parametrize(("count", "row"), [(1, 0), (9, 0), (9, 8), (1200, 0), (1200, 600)])
@pytest.mark.parametrize("written", range(3))
def test_rows_that_are_written_around_a_corrupt_key_are_all_there_after_the_repair(
    tmp_path: Path, kind: bytes, is_zeroed: bool, count: int, row: int, written: int
) -> None:
    old = numbered(kind, range(1, 2 * count, 2))
    new = numbered(kind, range(0, 2 * count + 1, 2))
    root = local_root(1) if kind == b"l" else b"\0\1"
    with opened(tmp_path) as store:
        store.commit(dict.fromkeys(range(3), old))
        if is_zeroed:
            zero(tmp_path, root, [old[row]])
        else:
            flip(tmp_path, root + b"".join(old[row]), 1, 0x02)
        store.commit({written: new})
        assert_repairable(store, dict.fromkeys(range(3), old) | {written: old + new})


@pytest.mark.parametrize("kind", [b"d", b"l", b"d" * 600], ids=["replicated", "local", "long"])
@pytest.mark.parametrize("value", [b"value", None])
def test_write_does_not_hide_a_corrupt_key_that_equals_its_own(
    tmp_path: Path, kind: bytes, value: bytes | None
) -> None:
    rows = numbered(kind, range(6))
    key = kind + b"0007"
    with opened(tmp_path) as store:
        store.commit({0: rows})
    flip(tmp_path, b"0005value", 3, 0x02)
    with opened(tmp_path) as store:
        store.commit({0: [(key, value)]})
    with opened(tmp_path) as store:
        assert_repairable(store, {0: rows if value is None else [*rows, (key, value)]})
