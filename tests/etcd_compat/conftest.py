"""The cluster on which the programs run."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from kvctl.playground.cluster import Playground
from tests.support.cluster import start_cluster


@pytest.fixture
def served() -> Iterator[Playground]:
    """Run three nodes that serve an empty keyspace, with room for a fourth."""
    with start_cluster(shards=1, etcd=True) as cluster:
        yield cluster
