"""Fixtures of the SDK's tests."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

import kvclient
from kvclient._backend import async_ as backend
from kvclient.uri import parse_uri
from kvcommon.transport import TRANSPORTS, async_channel
from tests.support.fake_cluster import FakeCluster, Unadventurous


@pytest_asyncio.fixture
async def cluster() -> AsyncIterator[FakeCluster]:
    """Three nodes, four shards."""
    async with FakeCluster() as running:
        yield running


@pytest.fixture(params=TRANSPORTS)
def carried_by(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """What carries every asyncio client's calls, whatever its address says: either, one after the other."""
    monkeypatch.setattr(backend, "async_channel", lambda _, *rest: async_channel(request.param, *rest))


@pytest_asyncio.fixture
async def kv(cluster: FakeCluster) -> AsyncIterator[kvclient.AsyncClient]:
    """A client of `cluster` that has its map already, and always takes the nearest node."""
    async with kvclient.AsyncClient(parse_uri(cluster.uri), rng=Unadventurous()) as client:
        yield client
