"""Tests that a shard's rows are replaced in steps, and that only the switch changes what reads see."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import product
from pathlib import Path

import lmdb
import pytest

from kvnode.errors import Corrupt, CorruptRow
from kvnode.limits import SHARDS_MAX
from kvnode.storage import sides
from kvnode.storage.live_records import NODE_ROWS
from kvnode.storage.long_keys import path_of
from kvnode.storage.store import LmdbStore, Row, Store
from kvnode.storage.store_reader import local_root
from tests.support.memory_store import MemoryStore
from tests.support.snapshot_rows import replace_rows, sweep_all
from tests.unit.storage.test_checksums import opened, scrubbed
from tests.unit.storage.test_long_keys import flip

LONG = b"n" * 1200
OLD = [*((b"d%03d" % number, b"old %d" % number) for number in range(300)), (b"d" + LONG, b"old")]
NEW = [*((b"d%03d" % number, b"new %d" % number) for number in range(100, 500)), (b"e" + LONG, b"new")]


@pytest.fixture(params=["lmdb", "memory"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    """Provide each kind of store, with the old rows in shard 0."""
    made: Store = LmdbStore(tmp_path, 1 << 24) if request.param == "lmdb" else MemoryStore()
    with closing(made):
        made.commit({0: OLD})
        yield made


def rows_of(store: Store, shard: int = 0) -> list[Row]:
    """Return a shard's rows, after checking that all kinds of reads agree on them."""
    rows = list(store.scan(shard, b"", None))
    assert list(store.scan(shard, b"", None, reverse=True)) == rows[::-1]
    assert [(key, store.get(shard, key)) for key, _ in rows] == rows
    assert store.count(shard, b"", None, 10**6) == (len(rows), None)
    return rows


def test_staged_rows_are_invisible_until_the_switch(store: Store) -> None:
    store.stage(0, NEW[:200])
    store.stage(0, NEW[200:])
    assert rows_of(store) == OLD
    store.switch(0, keeps_local=True)
    assert rows_of(store) == NEW


def test_restage_changes_only_inactive_rows_and_returns_their_net_number(store: Store) -> None:
    assert store.restage({0: NEW, 1: NEW[:5]}) == {(0, b"d"): 400, (0, b"e"): 1, (1, b"d"): 5}
    overwritten = (NEW[0][0], bytes(100_000))
    added = store.restage({0: [overwritten, (NEW[1][0], None), (b"dabsent", None), (NEW[-1][0], None)]})
    assert (added, rows_of(store), rows_of(store, 1)) == ({(0, b"d"): -1, (0, b"e"): -1}, OLD, [])
    assert store.restage({0: [(overwritten[0], None)]}) == {(0, b"d"): -1}
    store.switch_all({0: []}, [])
    assert rows_of(store) == NEW[2:-1]


def test_switch_all_activates_the_rows_of_all_shards_with_the_row_of_the_node(store: Store) -> None:
    """Shard 0 keeps its local rows, shard 1 is new, and shard 2 has no staged rows."""
    store.commit({0: [(b"l1", b"pending")], 3: OLD})
    store.restage({0: NEW[:200], 1: NEW[200:]})
    store.switch_all({0: [(NEW[0][0], None)], 1: [(b"m", b"1")], 2: [(b"m", b"2")]}, [(b"M", b"map")])
    expected = [[*NEW[1:200], (b"l1", b"pending")], [*NEW[200:], (b"m", b"1")], [(b"m", b"2")], OLD]
    assert ([rows_of(store, shard) for shard in range(4)], store.get(NODE_ROWS, b"M")) == (expected, b"map")
    assert 0 in store.shards_with_inactive_rows
    for shard in range(3):
        sweep_all(store, shard)
    assert [rows_of(store, shard) for shard in range(4)] == expected
    assert (store.shards_with_inactive_rows, store.usage().inactive_bytes) == ([], 0)


def test_failed_switch_all_changes_no_shard(store: Store) -> None:
    def failing() -> Iterator[Row]:
        yield b"M", b"map"
        raise ZeroDivisionError

    store.restage({0: NEW, 1: NEW})
    with pytest.raises(ZeroDivisionError):
        store.switch_all({0: [(b"m", b"")], 1: []}, failing())
    assert (rows_of(store), rows_of(store, 1), store.get(NODE_ROWS, b"M")) == (OLD, [], None)
    store.switch_all({0: [], 1: []}, [])
    assert (rows_of(store), rows_of(store, 1)) == (NEW, NEW)


def test_two_splits_survive_reopening_and_pass_a_scrub(tmp_path: Path) -> None:
    """The digests must follow the rows that are overwritten or deleted while they are inactive."""
    with opened(tmp_path) as store:
        store.commit({0: OLD})
    for shards, rows in ((range(2), NEW), (range(4), OLD)):
        with opened(tmp_path) as store:
            sweep_all(store, 0)
            sweep_all(store, 1)
            store.restage({shard: [(b"dgone", bytes(100_000)), *OLD] for shard in shards})
            store.restage({shard: [(b"dgone", None), *((key, None) for key, _ in OLD)] for shard in shards})
            store.switch_all(dict.fromkeys(shards, rows), [(b"M", b"%d" % len(shards))])
        with opened(tmp_path) as store:
            assert [rows_of(store, shard) for shard in shards] == [rows] * len(shards)
            assert (scrubbed(store), store.get(NODE_ROWS, b"M")) == (set(), b"%d" % len(shards))


def test_switch_keeps_the_local_rows_as_of_the_last_commit(store: Store) -> None:
    store.commit({0: [(b"l1", b"sequenced meanwhile")]})
    store.stage(0, NEW)
    store.commit({0: [(b"l1", None), (b"l2", b"pending"), (b"l" + LONG, b"pending")]})
    store.switch(0, keeps_local=True)
    sweep_all(store, 0)
    assert rows_of(store) == [*NEW, (b"l2", b"pending"), (b"l" + LONG, b"pending")]


def test_switch_needs_no_room_for_a_copy_of_the_local_rows(store: Store) -> None:
    """A node that is full of pending eventual writes could not catch up otherwise (invariant 31)."""
    store.commit({0: [(b"l%d" % number, bytes(100_000)) for number in range(10)]})
    before = store.size_bytes
    store.switch(0, keeps_local=True)
    assert store.size_bytes < before + 100_000


def test_reads_merge_the_local_rows_into_the_others(store: Store) -> None:
    keys = [b"k", b"l", b"l1", b"l2", b"m", b"z"]
    replace_rows(store, 0, [])
    store.commit({0: [(key, b"") for key in keys]})
    for start, end in product([b"", *keys], [*keys, None]):
        inside = [key for key in keys if start <= key and (end is None or key < end)]
        assert [key for key, _ in store.scan(0, start, end)] == inside
        assert [key for key, _ in store.scan(0, start, end, reverse=True)] == inside[::-1]
        for rows_max in (1, 3):
            rest = inside[rows_max] if len(inside) > rows_max else None
            assert store.count(0, start, end, rows_max) == (len(inside[:rows_max]), rest)


@pytest.mark.parametrize("byte", [0, 3, -1])
def test_repair_deletes_a_corrupt_local_row(tmp_path: Path, byte: int) -> None:
    """The next flush writes it again."""
    local = [(b"l%d" % number, b"pending") for number in range(3)]
    with opened(tmp_path) as store:
        store.commit({0: [*OLD, *local]})
    flip(tmp_path, b"\x20\0l1pending", byte)
    with opened(tmp_path) as store:
        assert scrubbed(store) == {0}
        replace_rows(store, 0, NEW)
        assert (scrubbed(store), rows_of(store)) == (set(), [*NEW, local[0], local[2]])


def test_sweep_deletes_an_abandoned_transfer_in_steps(store: Store) -> None:
    store.stage(0, NEW)
    assert store.usage().inactive_bytes > 0
    assert not store.sweep(0, 100, iter)
    sweep_all(store, 0)
    assert (rows_of(store), store.shards_with_inactive_rows, store.usage().inactive_bytes) == (OLD, [], 0)
    store.switch(0, keeps_local=True)
    assert rows_of(store) == []


def test_small_shard_does_not_inherit_the_size_of_its_snapshot(store: Store) -> None:
    """The node would count the new rows as inactive, and admit writes for which it has no room."""
    store.stage(0, [(b"d%d" % number, bytes(100_000)) for number in range(10)])
    store.switch(0, keeps_local=True)
    usage = store.usage()
    assert usage.used_bytes - usage.inactive_bytes >= 1_000_000


def test_scan_that_began_before_the_switch_outlives_the_old_rows(store: Store) -> None:
    store.stage(0, NEW)
    scan = store.scan(0, b"", None)
    store.switch(0, keeps_local=True)
    sweep_all(store, 0)
    assert list(scan) == OLD


@pytest.mark.parametrize("shard", [0, SHARDS_MAX - 1])
@pytest.mark.parametrize("steps", range(1, 7))
def test_restart_after_any_step_finds_the_old_or_the_new_rows(tmp_path: Path, shard: int, steps: int) -> None:
    """The steps replace the rows twice, so that both sides have their turn."""
    with opened(tmp_path) as store:
        store.commit({1: OLD, shard: OLD})
        actions = [
            lambda: store.stage(shard, NEW),
            lambda: store.switch(shard, keeps_local=True),
            lambda: store.sweep(shard, 2000, iter),
            lambda: (sweep_all(store, shard), store.stage(shard, OLD)),
            lambda: store.switch(shard, keeps_local=True),
            lambda: store.sweep(shard, 2000, iter),
        ]
        for action in actions[:steps]:
            action()
    for is_read_only in (True, False):
        with closing(LmdbStore(tmp_path, 1 << 24, is_read_only=is_read_only)) as store:
            assert (rows_of(store, shard), rows_of(store, 1)) == (NEW if 2 <= steps <= 4 else OLD, OLD)
            assert store.shards_with_inactive_rows == [shard]


def switched(directory: Path) -> None:
    """Write a store whose shard 0 has the new rows, and the old ones on its inactive side."""
    with opened(directory) as store:
        store.commit({0: OLD})
        store.stage(0, NEW)
        store.switch(0, keeps_local=True)


@pytest.mark.parametrize("key", sides.RECORD_KEYS)
@pytest.mark.parametrize("byte", [0, 8, -1])
def test_one_corrupt_copy_of_the_record_does_not_change_sides(tmp_path: Path, key: bytes, byte: int) -> None:
    switched(tmp_path)
    flip(tmp_path, key + (1).to_bytes(8) + bytes(2), byte)
    with opened(tmp_path) as store:
        assert store.get(0, b"d100") == b"new 100"


def test_copies_of_the_record_share_no_page(tmp_path: Path) -> None:
    switched(tmp_path)
    with opened(tmp_path) as store:
        store.begin_compaction()
        assert store.compact(1 << 20, iter) is None
        page_bytes = store.usage().page_bytes
    data = (tmp_path / "data.mdb").read_bytes()
    first, second = (data.index(key + (1).to_bytes(8)) // page_bytes for key in sides.RECORD_KEYS)
    assert first != second


def test_corrupt_keys_are_not_mistaken_for_a_lost_record(tmp_path: Path) -> None:
    """The node's own rows are next to the place of the record, which this store has never had."""
    keys = [b"event 1", b"event 2"]
    with opened(tmp_path) as store:
        store.commit({0: OLD, 0xFFFF: [(key, b"") for key in keys]})
    for key in keys:
        flip(tmp_path, key, 1)
    with opened(tmp_path) as store:
        assert store.get(0, b"d100") == b"old 100"


@pytest.mark.parametrize("rows", [NEW, []], ids=["snapshot", "removal"])
def test_store_whose_record_is_lost_does_not_open(tmp_path: Path, rows: list[Row]) -> None:
    with opened(tmp_path) as store:
        store.commit({0: OLD})
        store.stage(0, rows)
        store.switch(0, keeps_local=True)
    for key in sides.RECORD_KEYS:
        flip(tmp_path, key, 3)
    with pytest.raises(Corrupt, match="the rows that locate its shards"):
        opened(tmp_path)


def test_store_whose_record_has_vanished_does_not_open(tmp_path: Path) -> None:
    """A corrupt page can hide both copies. The node would serve the old rows, and sweep the new ones."""
    switched(tmp_path)
    with lmdb.open(str(tmp_path)) as env, env.begin(write=True) as txn:
        for key in (*sides.RECORD_KEYS, *sides.FILLER_KEYS):
            txn.delete(key)
    with pytest.raises(Corrupt, match="the rows that locate its shards"):
        opened(tmp_path)


def test_compaction_and_repacking_keep_both_sides(tmp_path: Path) -> None:
    switched(tmp_path)
    with opened(tmp_path) as store:
        assert store.repack(b"", 1 << 20, iter) == b""
        store.begin_compaction()
        assert store.compact(1 << 20, iter) is None
    with opened(tmp_path) as store:
        assert (rows_of(store), store.shards_with_inactive_rows) == (NEW, [0])


@pytest.mark.parametrize("byte", [0, 1, 3, -1])
def test_corrupt_inactive_row_marks_no_shard_and_is_swept(tmp_path: Path, byte: int) -> None:
    switched(tmp_path)
    flip(tmp_path, b"\0\0d150old 150", byte, 0x40)
    with opened(tmp_path) as store:
        assert not scrubbed(store)
        sweep_all(store, 0)
        assert (scrubbed(store), rows_of(store)) == (set(), NEW)


@pytest.mark.parametrize("row", [0, 299])
@pytest.mark.parametrize(("byte", "mask"), [(0, 0x80), (0, 0x40), (1, 0x01), (2, 0x40), (5, 0x10)])
@pytest.mark.parametrize("switches", [0, 1])
def test_corrupt_key_at_an_edge_of_an_inactive_side_harms_no_shard_after_a_restart(
    tmp_path: Path, row: int, byte: int, mask: int, switches: int
) -> None:
    active = [(b"d", b"active"), (b"l1", b"pending")]
    with opened(tmp_path) as store:
        for _ in range(switches):
            store.switch(0, keeps_local=True)
        store.commit({0: active, 1: active})
        store.stage(0, OLD[:300])
    flip(tmp_path, bytes([0x40 * (1 - switches), 0]) + b"".join(OLD[row]), byte, mask)
    with opened(tmp_path) as store:
        assert store.shards_with_inactive_rows == [0]
        assert (rows_of(store, 0), rows_of(store, 1), scrubbed(store)) == (active, active, set())


def test_zeroed_row_of_another_shard_is_not_deleted_as_inactive(tmp_path: Path) -> None:
    """Its key looks like one of shard 0. Without the row, its own shard would silently lack a key."""
    with opened(tmp_path) as store:
        store.commit({0: OLD[:20], 1: OLD[:20]})
        store.switch(0, keeps_local=True)
    zero(tmp_path, b"\0\1", OLD[:1])
    with opened(tmp_path) as store:
        sweep_all(store, 0)
        with pytest.raises(CorruptRow):
            list(store.scan(1, b"", None))


@pytest.mark.parametrize("step_bytes", [1, 1 << 20])
def test_zeroed_rows_within_a_shard_count_for_it_and_are_repaired(tmp_path: Path, step_bytes: int) -> None:
    with opened(tmp_path) as store:
        store.commit({0: OLD[:20], 1: OLD[:20], 2: OLD[:20]})
    zero(tmp_path, b"\0\1", OLD[9:12])
    with opened(tmp_path) as store:
        with pytest.raises(CorruptRow):
            list(store.scan(1, b"", None))
        assert set(store.corrupt_shards) == scrubbed(store) == {1}
        store.stage(1, NEW)
        store.switch(1, keeps_local=True)
        while not store.sweep(1, step_bytes, iter):
            pass
        assert not scrubbed(store)
        assert [rows_of(store, shard) for shard in range(3)] == [OLD[:20], NEW, OLD[:20]]


@pytest.mark.parametrize("row", [0, 150, 299])
@pytest.mark.parametrize("part", ["prefix", "key", "value", "zeros"])
def test_switch_restores_a_corrupt_local_row(tmp_path: Path, row: int, part: str) -> None:
    local = [(b"l%03d" % number, b"pending %d" % number) for number in range(300)]
    with opened(tmp_path) as store:
        store.commit({0: OLD, 1: [*OLD, *local], 2: OLD})
    if part == "zeros":
        zero(tmp_path, local_root(1), [local[row]])
    else:
        flip(tmp_path, local_root(1) + b"".join(local[row]), {"prefix": 1, "key": 3, "value": -1}[part], 0x40)
    with opened(tmp_path) as store:
        with pytest.raises(CorruptRow):
            rows_of(store, 1)
        store.switch(1, keeps_local=True, local_copy=lambda: local)
        for neighbor in scrubbed(store) - {1}:  # A zeroed row at an edge may also be a neighbor's.
            replace_rows(store, neighbor, OLD)
    with opened(tmp_path) as store:
        assert rows_of(store, 1) == local


def zero(directory: Path, root: bytes, rows: list[Row], *, only_keys: bool = False) -> None:
    """Overwrite rows with zeros, together with their headers and checksums. The store may be open."""
    with (directory / "data.mdb").open("r+b") as file:
        data = file.read()
        for key, value in rows:
            for found in re.finditer(re.escape(root + key + value), data):
                file.seek(found.start() - (0 if only_keys else 8))
                file.write(bytes(len(root + key) + (0 if only_keys else len(value) + 16)))


@pytest.mark.parametrize("only_keys", [False, True])
@pytest.mark.parametrize("switched", [(), (1,), (0, 1, 2)])
@pytest.mark.parametrize("shard", range(3))
@pytest.mark.parametrize("lost", [OLD[:1], OLD[17:20], OLD[:20]], ids=["first", "last", "all"])
def test_zeroed_rows_at_an_edge_are_never_skipped_and_are_repaired(
    tmp_path: Path, lost: list[Row], shard: int, switched: tuple[int, ...], only_keys: bool
) -> None:
    """The rows may also be those of a neighbor, whose repair must not make them disappear."""
    with opened(tmp_path) as store:
        for each in switched:
            replace_rows(store, each, [])
        store.commit(dict.fromkeys(range(3), OLD[:20]))
        zero(tmp_path, bytes([0x40 * (shard in switched), shard]), lost, only_keys=only_keys)
        repaired: list[int] = []
        while corrupt := scrubbed(store):
            if shard not in repaired:
                with pytest.raises(CorruptRow):
                    list(store.scan(shard, b"", None))
            repaired.append(min(corrupt, key=lambda each: each == shard))
            assert len(repaired) == len(set(repaired))
            replace_rows(store, repaired[-1], NEW)
        assert shard in repaired
        for each in range(3):
            assert rows_of(store, each) == (NEW if each in repaired else OLD[:20])


def test_zeroed_row_stays_corrupt_after_the_repair_of_its_neighbor_and_a_restart(tmp_path: Path) -> None:
    with opened(tmp_path) as store:
        store.commit(dict.fromkeys(range(3), OLD[:20]))
    zero(tmp_path, b"\0\1", OLD[:1])
    with opened(tmp_path) as store:
        replace_rows(store, 0, NEW)
    with opened(tmp_path) as store:
        with pytest.raises(CorruptRow):
            store.get(1, OLD[0][0])
        assert (scrubbed(store), rows_of(store, 0), rows_of(store, 2)) == ({1}, NEW, OLD[:20])


def test_zeroed_row_of_a_long_key_is_not_skipped_after_the_repair_of_another_shard(tmp_path: Path) -> None:
    """The row is the only one with its prefix, so nothing shows that the prefix had rows."""
    with opened(tmp_path) as store:
        store.commit({0: OLD[:20], 1: [(b"d" * 600, b"long")], 2: OLD[:20]})
    zero(tmp_path, b"", [(path_of(b"\0\1", b"d" * 600)[1], b"long")])
    with opened(tmp_path) as store:
        replace_rows(store, 2, NEW)
        with pytest.raises(CorruptRow):
            list(store.scan(1, b"", None))
        for shard in scrubbed(store):
            replace_rows(store, shard, NEW)
        assert (scrubbed(store), rows_of(store, 1)) == (set(), NEW)


def test_sweep_continues_after_a_corrupt_key_that_precedes_a_zeroed_row(tmp_path: Path) -> None:
    """The rows that it left would become part of the next snapshot."""
    with opened(tmp_path) as store:
        store.commit({0: [(b"d%04d" % number, b"old") for number in range(2000)]})
        store.switch(0, keeps_local=True)
    flip(tmp_path, b"\0\0d1000old", 3)
    zero(tmp_path, b"\0\0", [(b"d1001", b"old")])
    with opened(tmp_path) as store:
        assert store.sweep(0, 1 << 20, iter)
        store.switch(0, keeps_local=True)
        assert rows_of(store) == []


@pytest.mark.parametrize("row", [0, 297, 298, 299])
@pytest.mark.parametrize(("byte", "mask"), [(0, 0x80), (0, 0x40), (2, 0x40), (5, 0x10)])
@pytest.mark.parametrize("switches", [0, 1])
def test_corrupt_key_next_to_the_staged_rows_hides_nothing_and_is_repaired_by_the_switch(
    tmp_path: Path, row: int, byte: int, mask: int, switches: int
) -> None:
    """The two sides share a page, in which the corrupt key could misdirect the writes."""
    with opened(tmp_path) as store:
        for _ in range(switches):
            store.switch(0, keeps_local=True)
        store.commit({0: OLD[:300]})
    flip(tmp_path, bytes([0x40 * switches, 0]) + b"".join(OLD[row]), byte, mask)
    with opened(tmp_path) as store:
        store.stage(0, NEW)
        for key, value in OLD[:300]:
            with suppress(CorruptRow):
                assert store.get(0, key) == value
        with pytest.raises(CorruptRow):
            list(store.scan(0, b"", None))
        assert scrubbed(store) == {0}
        store.switch(0, keeps_local=True)
        assert (scrubbed(store), rows_of(store)) == (set(), NEW)
        replace_rows(store, 0, [])
        assert (scrubbed(store), rows_of(store)) == (set(), [])
