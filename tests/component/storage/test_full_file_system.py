"""Tests the store on a small tmpfs that fills up."""

from __future__ import annotations

from contextlib import closing, suppress
from itertools import count, islice

import pytest

from kvnode.storage.disk import OutOfSpace
from kvnode.storage.store import LmdbStore
from tests.support.harness import small_file_system
from tests.support.snapshot_rows import sweep_all
from tests.support.sparse_store import MIB


def test_step_that_does_not_fit_returns_the_space_it_took() -> None:
    """Otherwise the WAL could not get its next segment."""
    with small_file_system(2 * MIB) as directory, closing(LmdbStore(directory, 64 * MIB)) as store:
        store.commit({0: [(b"old", bytes(100_000))]})
        before = store.size_bytes
        with pytest.raises(OutOfSpace):
            store.stage(0, ((b"%03d" % number, bytes(50_000)) for number in range(60)))
        # The small commit that follows a failed transaction may copy a few pages.
        assert store.size_bytes <= before + 4 * store.usage().page_bytes
        store.commit({0: [(b"new", bytes(100_000))]})
        assert dict(store.scan(0, b"", None)) == {b"old": bytes(100_000), b"new": bytes(100_000)}


@pytest.mark.parametrize("value_size_bytes", [100, 20_000])
def test_snapshot_that_has_filled_the_file_system_can_be_swept(value_size_bytes: int) -> None:
    """Another program may take the space that the node has counted on. Later writes reuse the pages."""
    step_bytes = 64 * 1024
    rows = ((b"%06d" % number, bytes(value_size_bytes)) for number in count())
    with small_file_system(2 * MIB) as directory, closing(LmdbStore(directory, 64 * MIB)) as store:
        store.commit({0: [(b"old", b"1")]})
        with suppress(OutOfSpace):
            while True:
                store.stage(0, islice(rows, step_bytes // value_size_bytes))
        sweep_all(store, 0, step_bytes)
        store.commit({0: islice(rows, MIB // 2 // value_size_bytes)})
        assert store.get(0, b"old") == b"1"
