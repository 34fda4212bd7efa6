"""What carries a client's calls."""

from __future__ import annotations

import asyncio
import sys
from contextlib import closing
from types import SimpleNamespace

import anyio
import pytest

import kvclient
from kvclient import errors
from kvclient._backend import sync
from kvcommon.credentials import PLAIN
from kvcommon.transport import TRANSPORTS
from tests.support.fake_cluster import FakeCluster, Fault

NAMES = {"kvwire": "kvwire", "grpcio": "grpc-c"}
"""What each transport calls itself, in the user agent."""


def carriers(cluster: FakeCluster) -> set[str]:
    """What the nodes saw."""
    agents = [metadata["user-agent"] for node in cluster.nodes.values() for metadata in node.metadata]
    return {transport for agent in agents for transport, name in NAMES.items() if name in agent}


@pytest.mark.parametrize("transport", TRANSPORTS)
async def test_connect_transport_in_the_address_carries_all_calls(
    cluster: FakeCluster, transport: str
) -> None:
    """The first question for the map as well as operations and batches."""
    async with kvclient.connect(f"{cluster.uri}&transport={transport}") as kv:
        await kv.put("k", "v")
        assert not [
            one for one in await kv.batch().get("k").get("j").run() if isinstance(one, errors.KvError)
        ]
    assert carriers(cluster) == {transport}


@pytest.mark.parametrize("transport", TRANSPORTS)
async def test_connect_sync_transport_in_the_address_carries_all_calls(
    cluster: FakeCluster, transport: str
) -> None:
    """One address serves both kinds of clients."""

    def put() -> None:
        with kvclient.connect_sync(f"{cluster.uri}&transport={transport}") as kv:
            kv.put("k", "v")
            assert not [one for one in kv.batch().get("k").get("j").run() if isinstance(one, errors.KvError)]

    await asyncio.to_thread(put)
    assert carriers(cluster) == {transport}


@pytest.fixture
def _proxies(monkeypatch: pytest.MonkeyPatch) -> None:
    """The environment names a proxy, as on most companies' machines, and no exceptions; nothing listens there."""
    for name in ("http_proxy", "https_proxy", "grpc_proxy", "all_proxy"):
        monkeypatch.setenv(name, "http://127.0.0.1:1")
        monkeypatch.setenv(name.upper(), "http://127.0.0.1:1")
    for name in ("no_proxy", "no_grpc_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.usefixtures("_proxies")
@pytest.mark.parametrize("transport", TRANSPORTS)
async def test_connect_with_a_proxy_in_the_environment_goes_straight_to_the_node(
    cluster: FakeCluster, transport: str
) -> None:
    """A proxy is for the web, and seldom lets anybody back into the private network where the nodes are."""
    async with kvclient.connect(f"{cluster.uri}&transport={transport}") as kv:
        await kv.put("k", "v")


@pytest.mark.usefixtures("_proxies")
async def test_connect_sync_with_a_proxy_in_the_environment_goes_straight_to_the_node(
    cluster: FakeCluster,
) -> None:
    """The same on threads."""

    def put() -> None:
        with kvclient.connect_sync(cluster.uri) as kv:
            kv.put("k", "v")

    await asyncio.to_thread(put)


@pytest.mark.parametrize("transport", TRANSPORTS)
async def test_put_nobody_listening_certainly_did_not_happen(
    transport: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The transport's own word that it could not connect makes a failed write definite."""
    async with (
        FakeCluster(nodes=2) as cluster,
        kvclient.connect(f"{cluster.uri}&transport={transport}") as kv,
    ):
        await kv.put("k", "1", consistency="eventual")
        for node in cluster.nodes.values():
            await node.stop()
        for connection in kv._context.executor.pool.connections.values():
            while connection.channel.get_state().name == "READY":
                await asyncio.sleep(0)
        # The first backoff would outlast the timeout, so the client raises when it has tried each node.
        monkeypatch.setattr("kvclient._retry.BACKOFF_S_MIN", 3600)
        monkeypatch.setattr("kvclient._retry.BACKOFF_S_MAX", 3600)
        with pytest.raises(errors.Unavailable) as caught:
            await kv.put("k", "2", consistency="eventual", timeout=60)
        assert caught.value.definite
        assert caught.value.reason == "CONNECT_FAILED"


def test_connect_sync_under_eventlet_is_refused_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    """The event loops of two channels cannot share one native thread. The test stands in for eventlet's one function."""
    monkeypatch.setitem(
        sys.modules, "eventlet.patcher", SimpleNamespace(is_monkey_patched=lambda module: module == "thread")
    )
    with pytest.raises(errors.InvalidArgument, match="eventlet has patched this process"):
        kvclient.connect_sync("kv://127.0.0.1:1").open()


@pytest.mark.parametrize("transport", TRANSPORTS)
async def test_cancel_scope_absorbs_the_cancellation_of_its_call(
    cluster: FakeCluster, transport: str
) -> None:
    """grpcio 1.86.1 replaces a cancellation by a new one, which anyio 4.16.0 lets escape from its scope."""
    async with kvclient.connect(f"{cluster.uri}&transport={transport}") as kv:
        node = cluster.leader_of("k")
        stall = asyncio.Event()
        await kv.get("k")
        node.faults.append(Fault(stall=stall))

        async def cancel_when_received() -> None:
            await asyncio.sleep(0)
            while node.faults:
                await asyncio.sleep(0.001)
            scope.cancel()

        with anyio.CancelScope() as scope:
            cancelling = asyncio.create_task(cancel_when_received())
            await kv.get("k")
        stall.set()
        await cancelling
        assert scope.cancelled_caught


async def test_exception_of_a_signal_handler_in_a_codec_reaches_the_caller(cluster: FakeCluster) -> None:
    """grpcio 1.86.1 turns it into an error of the call, so that a time limit would be lost."""

    def interrupt(_: bytes) -> None:
        raise TimeoutError

    with closing(sync.open_channel(cluster.leader_of("k").address, "grpcio", PLAIN)) as channel:
        method = channel.unary_unary(
            "/kvapi.v1.Cluster/Topology", request_serializer=bytes, response_deserializer=interrupt
        )
        with pytest.raises(TimeoutError):
            await asyncio.to_thread(method, b"", timeout=30)
