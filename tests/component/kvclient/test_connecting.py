"""Tests that a write which times out is definite if it was waiting for its connection, and only then."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace
from typing import Any

import pytest
import pytest_asyncio

import kvclient
from kvclient import errors
from kvcommon.transport import TRANSPORTS
from tests.support.fake_cluster import FakeCluster, Fault
from tests.wire.tcp_proxy import TcpProxy, proxied

WRITES: dict[str, Callable[[Any, float], Any]] = {
    "put": lambda kv, timeout: kv.put("k", "v", timeout=timeout),
    "increment": lambda kv, timeout: kv.increment("k", consistency="eventual", timeout=timeout),
    "put_many": lambda kv, timeout: kv.put_many({"k": "v", "j": "v"}, timeout=timeout),
    "txn": lambda kv, timeout: kv.txn().then(kvclient.Put("k", "v")).commit(timeout=timeout),
}


@pytest_asyncio.fixture
async def cluster() -> AsyncIterator[FakeCluster]:
    """Run a fake cluster with one node."""
    async with FakeCluster(nodes=1) as running:
        yield running


@pytest_asyncio.fixture
async def proxy(cluster: FakeCluster) -> AsyncIterator[TcpProxy]:
    """Put the node behind a proxy."""
    node = cluster.leader_of("k")
    async with proxied(SimpleNamespace(port=node.port)) as running:
        node.port = int(running.target.rpartition(":")[2])
        yield running


async def run(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a method of either the blocking or the asyncio client."""
    result = await asyncio.to_thread(function, *arguments)
    return await result if asyncio.iscoroutine(result) else result


@pytest_asyncio.fixture(params=[f"{kind}-{name}" for kind in ("async", "sync") for name in TRANSPORTS])
async def kv(request: pytest.FixtureRequest, proxy: TcpProxy) -> AsyncIterator[Any]:
    """Yield a client that has the cluster map and needs a new connection."""
    kind, transport = request.param.split("-")
    connect: Any = kvclient.connect if kind == "async" else kvclient.connect_sync
    client = connect(f"kv://{proxy.target}?transport={transport}")
    await run(client.get, "k")
    client._context.executor.pool.replace(proxy.target, 0.0)
    yield client
    await run(client.close)


@pytest.mark.parametrize("write", WRITES)
async def test_write_that_times_out_while_connecting_is_definite(
    kv: Any, proxy: TcpProxy, write: str
) -> None:
    proxy.hold()
    with pytest.raises(errors.QueueTimeout):
        await run(WRITES[write], kv, 0.1)
    proxy.release()
    assert await run(kv.get, "k") is None


@pytest.mark.parametrize("write", ["increment", "put_many"])
async def test_write_that_times_out_after_connecting_is_unknown(
    kv: Any, cluster: FakeCluster, write: str
) -> None:
    stall = asyncio.Event()
    cluster.leader_of("k").faults.extend([Fault(stall=stall)] * 5)
    with pytest.raises(errors.OutcomeUnknown) as caught:
        await run(WRITES[write], kv, 0.5)
    stall.set()
    assert "if_revision" not in str(caught.value)
