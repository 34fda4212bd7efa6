"""Tests that the store finds exactly the uncached pages of a read, on a real file whose pages are evicted."""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from itertools import islice
from pathlib import Path

import lmdb
import pytest

from kvcommon import portable
from kvnode.storage import read_ahead
from kvnode.storage import store as store_module
from kvnode.storage.page_cache import PageCache, Probe
from kvnode.storage.store import LmdbStore
from kvnode.storage.write_back import DATA_NAME
from kvnode.types import Span
from tests.support.harness import until

MIB = 1024 * 1024
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
WORK_MAX = 120_000
Evict = Callable[[], LmdbStore]

pytestmark = pytest.mark.skipif(not (portable.PROC / "self/maps").exists(), reason="needs Linux")


def key(number: int) -> bytes:
    """Return keys in order. Those from 3,000 on are too long for LMDB."""
    return (b"k" * 400 if number < 3_000 else b"m" * 700) + b"%05d" % number


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a store with several levels, in which some values have overflow pages."""
    path = tmp_path_factory.mktemp("store")
    rng = random.Random(1)
    rows = [(key(number), bytes(rng.choice((20, 1_000, 1_000, 9_000)))) for number in range(0, 3_400, 2)]
    rng.shuffle(rows)
    with closing(LmdbStore(path, 64 * MIB)) as store:
        store.commit({0: rows, 1: rows})
    return path


@pytest.fixture
def evicted(directory: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Evict]:
    """Return a function that opens the store again, with none of its pages cached."""
    monkeypatch.setattr(read_ahead, "MEMORY_SHARE", 0)
    monkeypatch.setattr(store_module, "COLD_FILE_BYTES_MIN", 1)
    opened: list[LmdbStore] = []

    def evict() -> LmdbStore:
        while opened:
            opened.pop().close()
        opened.append(LmdbStore(directory, 64 * MIB))
        with open(directory / DATA_NAME, "rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return opened[0]

    if evict().uncached_share() < 0.5:
        pytest.skip("the temporary directory is in memory")
    yield evict
    opened.pop().close()


def load(store: LmdbStore, rows: bytes | Span) -> set[int]:
    """Load the rows as the prefetcher does, and return the offsets of the pages that were read."""
    loaded: set[int] = set()
    for _ in range(16):
        pages, _ = store.missing_pages(1, rows, WORK_MAX)
        if not pages:
            return loaded
        store.load(pages)
        for offset, size_bytes in pages:
            loaded.update(range(offset, offset + size_bytes, PAGE_BYTES))
    raise AssertionError("pages are still missing after 16 rounds")


def cached(store: LmdbStore) -> set[int]:
    return {offset for offset in range(0, store.size_bytes, PAGE_BYTES) if store.has([(offset, PAGE_BYTES)])}


@contextmanager
def reads_only_prefetched(store: LmdbStore, *rows: bytes | Span) -> Iterator[int]:
    """Load the rows, yield the bytes read, and assert that the block reads no other page from the disk.

    Counting page faults would not do, because the kernel may evict code or a loaded page at any time.
    """
    before = cached(store)
    loaded = set().union(*(load(store, each) for each in rows))
    yield len(loaded) * PAGE_BYTES
    assert not cached(store) - before - loaded, rows


def test_read_of_a_key_that_was_not_loaded_is_noticed(evicted: Evict) -> None:
    store = evicted()
    with pytest.raises(AssertionError), reads_only_prefetched(store, key(0)):
        store.get(1, key(1_500))


def test_get_of_a_loaded_key_does_not_read_the_disk(evicted: Evict) -> None:
    """Odd numbers are absent keys, whose neighbors are verified."""
    for number in [0, 1, 3_398, 3_399, *random.Random(2).sample(range(3_400), 40)]:
        store = evicted()
        with reads_only_prefetched(store, key(number)) as loaded_bytes:
            assert (store.get(1, key(number)) is None) == bool(number % 2)
        assert loaded_bytes < 64 * 1024


@pytest.mark.parametrize("reverse", [False, True])
def test_scan_of_a_loaded_span_does_not_read_the_disk(evicted: Evict, reverse: bool) -> None:
    rng = random.Random(3)
    for first in [0, 2_990, 3_100, *rng.sample(range(3_000), 20)]:
        span = Span(
            key(first), key(first + rng.choice((1, 30, 900))), rng.choice((1, 100)), WORK_MAX, reverse
        )
        store = evicted()
        with reads_only_prefetched(store, span) as loaded_bytes:
            list(islice(store.scan(1, span.start, span.end, reverse), span.rows_max))
        assert loaded_bytes < 2 * MIB


def test_span_of_a_whole_shard_takes_few_rounds(evicted: Evict) -> None:
    """It has more branch pages than `load` has rounds."""
    store = evicted()
    with reads_only_prefetched(store, Span(b"", b"z", WORK_MAX, WORK_MAX)):
        assert len(list(store.scan(1, b"", b"z"))) == 1_700


def test_large_neighbor_does_not_use_up_the_work_of_a_span(evicted: Evict) -> None:
    sizes = {name: len(value) for name, value in evicted().scan(1, key(0), key(200))}
    for number in [number for number in range(2, 200, 2) if sizes[key(number - 2)] == 9_000]:
        store = evicted()
        with reads_only_prefetched(store, Span(key(number), b"z", 1, 1)):
            next(store.scan(1, key(number), b"z"))


def test_span_covers_the_row_after_the_one_that_uses_up_its_work(evicted: Evict) -> None:
    """A page and a step of a count read that row to find out where the next one begins."""
    sizes = {name: len(value) for name, value in evicted().scan(1, key(0), key(200))}
    for number in [number for number in range(0, 198, 2) if sizes[key(number + 2)] == 9_000]:
        store = evicted()
        with reads_only_prefetched(store, Span(key(number), b"z", 100, 0)):
            list(islice(store.scan(1, key(number), b"z"), 2))


def test_span_of_a_snapshot_covers_the_pages_that_later_commits_have_copied(evicted: Evict) -> None:
    store = evicted()
    rows = list(store.scan(1, b"", b"z"))
    span = Span(b"", b"z", WORK_MAX, WORK_MAX)
    store = evicted()
    with store.snapshot(1) as old:
        span.tree = store.newest_tree()
        store.commit({1: [row for row in rows if len(row[1]) == 9_000]})
        with reads_only_prefetched(store, span):
            assert list(old) == rows


def test_count_needs_no_overflow_pages(evicted: Evict) -> None:
    key_pages = load(evicted(), Span(key(0), key(1_000), 1_000, WORK_MAX, keys_only=True))
    assert len(key_pages) < len(load(evicted(), Span(key(0), key(1_000), 1_000, WORK_MAX))) / 2


def test_requested_pages_arrive_in_the_background(evicted: Evict) -> None:
    store = evicted()
    pages, _ = store.missing_pages(1, key(1_500), WORK_MAX)
    assert not store.has(pages)
    assert store.request(pages)
    until(lambda: store.has(pages), what="the requested pages")


def test_probe_does_not_read_the_disk(evicted: Evict) -> None:
    store = evicted()
    with reads_only_prefetched(store):
        assert store.missing_pages(1, Span(b"", b"z", 1_000, WORK_MAX), WORK_MAX)[0]
        assert store.missing_pages(1, key(1_500), WORK_MAX)[0]


def test_sample_tells_a_cached_file_from_an_evicted_one(evicted: Evict, directory: Path) -> None:
    store = evicted()
    (directory / DATA_NAME).read_bytes()
    assert store.uncached_share() < 0.1


def test_only_a_file_that_fits_into_the_memory_is_warmed(
    evicted: Evict, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = evicted()
    assert store.uncached_share() > 0.5
    assert store.pages_to_warm() == []
    monkeypatch.setattr(read_ahead, "MEMORY_SHARE", 1)
    store = evicted()
    assert store.uncached_share() > 0.5
    for _ in range(1_000):
        pages = store.pages_to_warm()
        store.request(pages)
        store.load(pages)
        store.uncached_share()
    assert store.uncached_share() < 0.1


def test_probe_ends_without_an_error_in_pages_of_random_bytes(directory: Path, tmp_path: Path) -> None:
    """Only the probe looks at these pages. LMDB reads nothing but the meta pages, which are intact."""
    intact = (directory / DATA_NAME).read_bytes()
    rng = random.Random(4)
    for attempt in range(3):
        pages = [intact[at : at + PAGE_BYTES] for at in range(0, len(intact), PAGE_BYTES)]
        pages[2:] = [rng.randbytes(PAGE_BYTES) if rng.random() < 0.2 else page for page in pages[2:]]
        (tmp_path / str(attempt)).mkdir()
        (tmp_path / str(attempt) / DATA_NAME).write_bytes(b"".join(pages))
        with lmdb.open(str(tmp_path / str(attempt))) as env:
            cache = PageCache(env, str(tmp_path / str(attempt) / DATA_NAME))
            for number in range(0, 3_400, 17):
                probe = Probe(cache, 1_000)
                probe.row(b"\0\1" + key(number)[:500])
                probe.span(b"\0\1", Span(key(number), b"z", 100, WORK_MAX))
                assert all(offset + size_bytes <= len(intact) for offset, size_bytes in probe.missing)
