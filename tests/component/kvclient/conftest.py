"""Fixtures for the SDK's component tests."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

import kvclient
from kvclient._backend import async_ as backend
from kvclient.uri import parse_uri
from kvcommon.transport import TRANSPORTS, async_channel
from tests.support.fake_cluster import ConstantRandom, FakeCluster


@pytest_asyncio.fixture
async def cluster() -> AsyncIterator[FakeCluster]:
    """Run a fake cluster with three nodes and four shards."""
    async with FakeCluster() as running:
        yield running


@pytest.fixture(params=TRANSPORTS)
def each_transport(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the test once for each transport, which all asyncio clients then use regardless of their URI."""
    monkeypatch.setattr(backend, "async_channel", lambda _, *rest: async_channel(request.param, *rest))


@pytest_asyncio.fixture
async def kv(cluster: FakeCluster) -> AsyncIterator[kvclient.AsyncClient]:
    """Yield a client of `cluster` that has loaded the cluster map and always picks the nearest node."""
    async with kvclient.AsyncClient(parse_uri(cluster.uri), rng=ConstantRandom()) as client:
        yield client
