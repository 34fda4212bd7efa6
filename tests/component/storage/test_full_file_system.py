"""Tests the store on a small tmpfs that fills up."""

from __future__ import annotations

from contextlib import closing

import pytest

from kvnode.storage.disk import OutOfSpace
from kvnode.storage.store import LmdbStore
from tests.support.harness import small_file_system
from tests.support.sparse_store import MIB


def test_replace_that_does_not_fit_returns_the_space_it_took() -> None:
    """Otherwise the next snapshot could not even be staged."""
    with small_file_system(2 * MIB) as directory, closing(LmdbStore(directory, 64 * MIB)) as store:
        store.commit({0: [(b"old", bytes(100_000))]})
        before = store.size_bytes
        with pytest.raises(OutOfSpace):
            store.replace(0, b"", ((b"%03d" % number, bytes(50_000)) for number in range(60)))
        # The small commit that follows a failed transaction may copy a few pages.
        assert store.size_bytes <= before + 4 * store.usage().page_bytes
        store.commit({0: [(b"new", bytes(100_000))]})
        assert dict(store.scan(0, b"", None)) == {b"old": bytes(100_000), b"new": bytes(100_000)}
