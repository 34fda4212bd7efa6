"""Tests that keys which are too long for LMDB behave like all others, also when their rows are corrupt."""

from __future__ import annotations

import random
import tempfile
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import lmdb
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode import rules
from kvnode.errors import CorruptRow
from kvnode.storage import checksums
from kvnode.storage.long_keys import path_of
from kvnode.storage.memtable import Table
from kvnode.storage.sides import FILLER_KEYS, RECORD_KEYS
from kvnode.storage.store import LmdbStore
from tests.support.snapshot_rows import replace_rows

ROOT = b"\0\1"
KEY_SIZE_BYTES_MAX = 9 + rules.KEY_SIZE_BYTES_MAX  # The index rows put nine bytes before a key.
LINKS = [len(path_of(ROOT, bytes(size))[0]) for size in range(KEY_SIZE_BYTES_MAX + 1)]
BOUNDARIES = [LINKS.index(count) for count in range(1, LINKS[-1] + 1)]
"""The key sizes that need one more link than the size before."""

keys = st.builds(
    lambda fill, size, tail, more: (fill * (size - 2) + b"".join(tail) + fill * more)[:KEY_SIZE_BYTES_MAX],
    st.sampled_from([b"\0", b"l", b"\xff"]),
    st.sampled_from([3, *BOUNDARIES, KEY_SIZE_BYTES_MAX]),
    st.lists(st.sampled_from([b"\0", b"l", b"\xff"]), max_size=4),
    st.sampled_from([0, 0, 0, 600]),
)
values = st.sampled_from([b"", b"small", b"large" * 1000])


def opened(directory: Path | str) -> closing[LmdbStore]:
    """Open the store as a context manager."""
    return closing(LmdbStore(directory, 1 << 26))


@pytest.fixture
def store(tmp_path: Path) -> Iterator[LmdbStore]:
    with opened(tmp_path) as store:
        yield store


def counted(store: LmdbStore, start: bytes, end: bytes | None, rows_max: int) -> int:
    """Count the rows of shard 1 in as many steps as the store needs."""
    total = 0
    rest: bytes | None = start
    while rest is not None:
        position = rest
        count, rest = store.count(1, position, end, rows_max)
        assert count <= rows_max
        assert rest is None or rest > position
        total += count
    return total


def scrubbed(store: LmdbStore) -> set[int]:
    """Run a full scrub, one row at a time, and return the corrupt shards."""
    after = b""
    while after := store.scrub(after, 1)[0]:
        pass
    return set(store.corrupt_shards)


def check(store: LmdbStore, model: dict[bytes, bytes], bounds: list[bytes]) -> None:
    """Compare every kind of read of shard 1 with the model."""
    assert [store.get(1, key) for key in bounds] == [model.get(key) for key in bounds]
    with store.snapshot(1) as rows:
        assert list(rows) == sorted(model.items())
    for start, end in zip([b"", *bounds], [*bounds, None], strict=True):
        inside = sorted(row for row in model.items() if start <= row[0] and (end is None or row[0] < end))
        assert list(store.scan(1, start, end)) == inside
        assert list(store.scan(1, start, end, True)) == inside[::-1]
        assert counted(store, start, end, 1) == counted(store, start, end, 1000) == len(inside)


@pytest.mark.slow
@given(data=st.data(), pool=st.lists(keys, min_size=1, max_size=12))
@settings(deadline=None)
def test_store_agrees_with_a_sorted_dict(data: st.DataObject, pool: list[bytes]) -> None:
    """Commits interleave with snapshots, repacks and the steps of a compaction."""
    known = st.sampled_from(pool)
    neighbour = sorted(dict.fromkeys(pool, b"other shard").items())
    model: dict[bytes, bytes] = {}
    with tempfile.TemporaryDirectory() as directory, opened(directory) as store:
        store.commit({0: neighbour, 2: neighbour})
        store.begin_compaction()
        for step in data.draw(
            st.lists(st.sampled_from(["commit", "commit", "replace", "repack"]), max_size=6)
        ):
            if step == "commit":
                changes = data.draw(st.lists(st.tuples(known, st.none() | values), max_size=12))
                store.commit({1: changes})
                model = {key: value for key, value in (model | dict(changes)).items() if value is not None}
            elif step == "replace":
                drawn = data.draw(st.dictionaries(known, values))
                rows = {key: value for key, value in drawn.items() if not key.startswith(b"l")}
                replace_rows(store, 1, sorted(rows.items()))
                model = {key: value for key, value in model.items() if key.startswith(b"l")} | rows
                store.begin_compaction()
            else:
                store.repack(b"", 1 << 20, iter)
            if store.compact(data.draw(st.sampled_from([1, 5000, 1 << 20])), iter) is None:
                store.begin_compaction()
            check(store, model, data.draw(st.lists(known | keys, max_size=6)))
        while store.compact(1 << 20, iter) is not None:
            pass
        check(store, model, pool)
        assert not scrubbed(store)
        assert list(store.scan(0, b"", None)) == list(store.scan(2, b"", None)) == neighbour
        store.commit({shard: [(key, None) for key in pool] for shard in range(3)})
        with store._env.begin() as txn:
            assert {*txn.cursor().iternext(values=False)} <= {*RECORD_KEYS, *FILLER_KEYS}


def test_keys_around_every_boundary_are_ordered_and_leave_nothing_behind(store: LmdbStore) -> None:
    sizes = [boundary + offset for boundary in BOUNDARIES for offset in (-2, -1, 0)]
    model = {b"k" * size + last: b"%d" % size for size in sizes for last in (b"\0", b"k", b"\xff")}
    bounds = random.Random(1).sample(list(model), len(model))
    store.commit({1: model.items()})
    check(store, model, bounds)
    store.commit({1: [(key, None) for key in bounds[::2]]})
    check(store, {key: model[key] for key in bounds[1::2]}, bounds)
    store.commit({1: [(key, None) for key in bounds[1::2]]})
    assert store.usage().used_bytes == 0


def test_compaction_copies_the_links_that_change_behind_its_position(store: LmdbStore) -> None:
    old, new, last = b"a" * 4000, b"b" * 4000, b"z" * 600
    store.commit({1: [(old, b"1"), (last, bytes(100_000))]})
    store.begin_compaction()
    assert store.compact(50_000, iter) is not None
    store.commit({1: [(old, None), (new, b"2")]})
    assert store.compact(1 << 20, iter) is None
    check(store, {new: b"2", last: bytes(100_000)}, [old, new])


def test_shared_prefix_is_stored_once(store: LmdbStore) -> None:
    store.commit({1: [(b"n" * 4000 + b"%04d" % number, b"") for number in range(1000)]})
    assert store.usage().used_bytes < 1000 * 1000


def test_unrelated_long_keys_take_less_than_thrice_their_size(store: LmdbStore) -> None:
    """The memtable's size stands in for the space that its flush needs, so the two must stay comparable."""
    rng = random.Random(1)
    store.commit({1: [(rng.randbytes(4096), b"") for _ in range(200)]})
    assert store.usage().used_bytes < 3 * 200 * 4096


def test_count_of_long_keys_takes_smaller_steps(store: LmdbStore) -> None:
    rows = [(b"%03d" % number + b"k" * 4000, b"") for number in range(100)]
    store.commit({1: rows})
    count, rest = Table(1, store).count(b"", None, 1000)
    assert 0 < count < 10
    assert rest == rows[count][0]


# ---- corruption --------------------------------------------------------------------------------------------

ROWS = [(b"d" + b"n" * 1200 + b"%03d" % number, b"value %d" % number) for number in range(60)]
PATH = [*(link for link, _ in path_of(ROOT, ROWS[30][0])[0]), path_of(ROOT, ROWS[30][0])[1]]
"""The LMDB keys of the two links that all rows share, and of one row."""


def flip(directory: Path, stored: bytes, byte: int, mask: int = 0x80) -> None:
    """Flip a bit in the place where the file has the bytes `stored`."""
    file = directory / "data.mdb"
    changed = bytearray(stored)
    changed[byte] ^= mask
    assert stored in file.read_bytes()
    file.write_bytes(file.read_bytes().replace(stored, changed))


def stored_row(key: bytes) -> bytes:
    """Return the bytes of one row of `PATH` in a leaf page."""
    return key + checksums.append_checksums(key, ROWS[30][1] if key == PATH[-1] else b"")


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Write the same rows to three shards."""
    with opened(tmp_path) as store:
        store.commit({0: ROWS, 1: ROWS, 2: ROWS})
    return tmp_path


@pytest.mark.parametrize("byte", [0, 1, 2, 10, 100])
@pytest.mark.parametrize("level", range(len(PATH)))
def test_corrupt_key_on_the_path_causes_no_wrong_result_and_is_repaired_by_snapshot(
    directory: Path, level: int, byte: int
) -> None:
    flip(directory, stored_row(PATH[level]), byte)
    with opened(directory) as store:
        assert scrubbed(store) == {1}
        for reverse in (False, True):
            with pytest.raises(CorruptRow):
                list(store.scan(1, b"", None, reverse))
        with pytest.raises(CorruptRow):
            counted(store, b"", None, 1000)
        for key, value in ROWS:
            with suppress(CorruptRow):
                assert store.get(1, key) == value
            with suppress(CorruptRow):
                assert next(store.scan(1, key, None)) == (key, value)
        replace_rows(store, 1, ROWS[:10])
        check(store, dict(ROWS[:10]), [key for key, _ in ROWS])
        assert list(store.scan(0, b"", None)) == list(store.scan(2, b"", None)) == ROWS
        assert not scrubbed(store)


def test_link_with_a_corrupt_size_is_not_counted_as_one_row(tmp_path: Path) -> None:
    with opened(tmp_path) as store:
        store.commit({1: [(b"a", b""), (b"b", b""), *ROWS, (b"y", b""), (b"z", b"")]})
    with lmdb.open(str(tmp_path)) as env, env.begin(write=True) as txn:
        txn.put(PATH[0][:255], txn.pop(PATH[0]) or b"")
    with opened(tmp_path) as store, pytest.raises(CorruptRow):
        store.count(1, b"", None, 1000)


def test_link_stays_while_a_corrupt_row_may_belong_to_its_child(directory: Path) -> None:
    """Without the link, a scan would report the corrupt row as absent."""
    flip(directory, stored_row(PATH[-1]), 20)
    with opened(directory) as store:
        store.commit({1: [(key, None) for key, _ in ROWS if key != ROWS[30][0]]})
        with pytest.raises(CorruptRow):
            list(store.scan(1, b"", None))


def test_salvage_names_the_whole_key_of_a_corrupt_value(directory: Path) -> None:
    flip(directory, stored_row(PATH[-1]), len(PATH[-1]))
    with opened(directory) as store:
        skipped = store.skip_corrupt_rows()
        assert list(store.scan(1, b"", None)) == ROWS[:30] + ROWS[31:]
        assert store.get(1, ROWS[30][0]) is None
        assert skipped == {1: {ROWS[30][0]: None}}
