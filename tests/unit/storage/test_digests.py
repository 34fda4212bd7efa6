"""Tests that the store notices missing, extra and stale rows whose checksums are valid, and nothing else."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import lmdb
import pytest

from kvnode.errors import CorruptRow
from kvnode.storage.checksums import append_checksums
from kvnode.storage.disk import OutOfSpace
from kvnode.storage.long_keys import path_of
from kvnode.storage.store import LmdbStore, Row
from kvnode.storage.store_copy import CopyFailed
from kvnode.storage.store_reader import local_root
from tests.support.snapshot_rows import replace_rows
from tests.unit.storage.test_checksums import opened, scrubbed

ROOT = b"\0\1"
LONG_KEY = b"d" * 1200
ROWS = [*((b"d%03d" % number, b"new") for number in range(100)), (LONG_KEY, b"new"), (b"t1", b"")]
LOCAL_ROWS = [(b"l1", b"pending"), (b"l2", b"pending")]
LINKS, LONG_ROW = path_of(ROOT, LONG_KEY)
DAMAGES: dict[str, dict[bytes, bytes | None]] = {
    "missing": {ROOT + b"d050": None},
    "extra": {ROOT + b"d050x": b"new"},
    "stale": {ROOT + b"d050": b"old"},
    "other key without a value": {ROOT + b"t1": None, ROOT + b"t2": b""},
    "missing link": {LINKS[1][0]: None},
    "stale long key": {LONG_ROW: b"old"},
    "missing digest": {ROOT + b"l": None},
}


def write_damaged(directory: Path, damage: dict[bytes, bytes | None]) -> None:
    """Write three shards, and then change LMDB's rows directly."""
    with opened(directory) as store:
        store.commit(dict.fromkeys(range(3), ROWS + LOCAL_ROWS))
    with lmdb.open(str(directory)) as env, env.begin(write=True) as txn:
        for key, value in damage.items():
            assert txn.delete(key) if value is None else txn.put(key, append_checksums(key, value))


def snapshot_of(store: LmdbStore, shard: int) -> list[Row]:
    with store.snapshot(shard) as rows:
        return list(rows)


@pytest.mark.parametrize("damage", DAMAGES)
def test_one_pass_finds_the_damage_between_writes_and_a_snapshot_repairs_it(
    tmp_path: Path, damage: str
) -> None:
    write_damaged(tmp_path, DAMAGES[damage])
    with opened(tmp_path) as store:
        after = b""
        while after := store.scrub(after, 1000)[0]:
            store.commit({shard: [(b"d000", after), (b"d099", after)] for shard in range(3)})
        assert set(store.corrupt_shards) == {1}
        replace_rows(store, 1, ROWS)
        assert not scrubbed(store)


@pytest.mark.parametrize("damage", DAMAGES)
def test_snapshot_of_a_damaged_shard_fails_before_any_scrub(tmp_path: Path, damage: str) -> None:
    write_damaged(tmp_path, DAMAGES[damage])
    with opened(tmp_path) as store:
        assert snapshot_of(store, 0) == sorted(ROWS + LOCAL_ROWS)
        with pytest.raises(CorruptRow):
            snapshot_of(store, 1)
        assert set(store.corrupt_shards) == {1}


@pytest.mark.parametrize("damage", DAMAGES)
def test_overwriting_compacting_and_restarting_do_not_hide_the_damage(tmp_path: Path, damage: str) -> None:
    """The new values may have been computed from the wrong ones."""
    write_damaged(tmp_path, DAMAGES[damage])
    with opened(tmp_path) as store:
        store.commit({1: [*ROWS, (b"d050x", None), (b"t2", None)]})
        store.begin_compaction()
        assert store.compact(1 << 20, iter) is None
    with opened(tmp_path) as store:
        assert scrubbed(store) == {1}


@pytest.mark.parametrize("value", [None, b"old"])
def test_missing_or_stale_local_row_is_restored_by_the_repair(tmp_path: Path, value: bytes | None) -> None:
    write_damaged(tmp_path, {local_root(1) + b"l1": value})
    with opened(tmp_path) as store:
        assert scrubbed(store) == {1}
        store.switch(1, keeps_local=True, local_copy=LOCAL_ROWS.copy)
        assert (scrubbed(store), snapshot_of(store, 1)) == (set(), LOCAL_ROWS)


def test_scrub_finds_a_row_that_is_stored_twice(tmp_path: Path) -> None:
    key = ROOT + b"d050x"
    placeholder = ROOT + b"d050y"
    write_damaged(tmp_path, {placeholder: b"old"})
    with opened(tmp_path) as store:
        store.commit({1: [(key[2:], b"new")]})
    file = tmp_path / "data.mdb"
    old, new = (name + append_checksums(name, b"old") for name in (placeholder, key))
    file.write_bytes(file.read_bytes().replace(old, new))
    with opened(tmp_path) as store:
        assert scrubbed(store) == {1}


def test_snapshot_is_compared_with_the_digest_of_its_own_moment(tmp_path: Path) -> None:
    with opened(tmp_path) as store:
        store.commit({1: ROWS})
        with store.snapshot(1) as rows:
            store.commit({1: [(b"d050", None)]})
            replace_rows(store, 1, ROWS[:5])
            assert list(rows) == ROWS


def random_keys(rng: random.Random, kinds: list[bytes]) -> list[bytes]:
    return [rng.choice(kinds) * rng.choice([1, 1, 508, 1100]) + b"%d" % rng.randrange(12) for _ in range(12)]


def replacements(store: LmdbStore, rng: random.Random) -> Iterator[None]:
    """Replace shards forever, and yield after each transaction."""
    while True:
        shard = rng.randrange(3)
        while not store.sweep(shard, 3000, iter):
            yield
        rows = [(key, b"staged") for key in sorted({*random_keys(rng, [b"d", b"t"])})]
        for part in (rows[:4], rows[4:]):
            store.stage(shard, part)
            yield
        if rng.random() < 0.8:
            store.switch(shard, keeps_local=rng.random() < 0.5)
            yield


@pytest.mark.parametrize("seed", range(4))
def test_no_transaction_between_the_steps_of_a_scrub_causes_a_false_alarm(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)

    def changes() -> list[tuple[bytes, bytes | None]]:
        keys = random_keys(rng, [b"d", b"l", b"t"])
        return [(key, rng.choice([None, b"", rng.randbytes(9)])) for key in keys]

    def fail_commit() -> None:
        with pytest.raises(OutOfSpace):
            store.commit({0: changes(), 1: [*changes(), (b"d", bytes(1 << 24))]})

    def compact() -> None:
        with suppress(CopyFailed):
            if store.compact(20_000, iter) is not None:
                return
        store.begin_compaction()

    with opened(tmp_path) as store:
        steps: list[Callable[[], object]] = [
            lambda: store.commit({rng.randrange(3): changes()}),
            replacements(store, rng).__next__,
            compact,
            lambda: store.repack(b"", 20_000, iter),
            lambda: snapshot_of(store, rng.randrange(3)),
            fail_commit,
        ]
        after = b""
        for step in rng.choices(steps, [20, 8, 8, 2, 2, 1], k=150):
            step()
            after, _ = store.scrub(after, rng.choice([1, 1000, 10_000]))
            assert not store.corrupt_shards
        assert not scrubbed(store)
