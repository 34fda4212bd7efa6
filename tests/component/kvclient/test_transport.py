"""Tests the client on both transports, kvwire and grpcio."""

from __future__ import annotations

import asyncio
import socket
import sys
from contextlib import closing
from types import SimpleNamespace

import anyio
import grpc
import pytest

import kvclient
import kvwire
from kvclient import errors
from kvclient._backend import sync
from kvcommon.credentials import NO_CREDENTIALS
from kvcommon.transport import TRANSPORTS
from tests.support.fake_cluster import FakeCluster, Fault

NAMES = {"kvwire": "kvwire", "grpcio": "grpc-c"}
"""The name that each transport sends in its user agent."""


def transports_seen(cluster: FakeCluster) -> set[str]:
    """Return the transports that the nodes have seen in user agents."""
    agents = [metadata["user-agent"] for node in cluster.nodes.values() for metadata in node.metadata]
    return {transport for agent in agents for transport, name in NAMES.items() if name in agent}


@pytest.mark.parametrize("transport", TRANSPORTS)
async def test_connect_uses_the_transport_from_the_uri_for_all_rpcs(
    cluster: FakeCluster, transport: str
) -> None:
    """That includes the first request for the cluster map."""
    async with kvclient.connect(f"{cluster.uri}&transport={transport}") as kv:
        await kv.put("k", "v")
        assert not [
            result
            for result in await kv.batch().get("k").get("j").run()
            if isinstance(result, errors.KvError)
        ]
    assert transports_seen(cluster) == {transport}


@pytest.mark.parametrize("transport", TRANSPORTS)
async def test_connect_sync_uses_the_transport_from_the_uri_for_all_rpcs(
    cluster: FakeCluster, transport: str
) -> None:

    def put() -> None:
        with kvclient.connect_sync(f"{cluster.uri}&transport={transport}") as kv:
            kv.put("k", "v")
            assert not [
                result for result in kv.batch().get("k").get("j").run() if isinstance(result, errors.KvError)
            ]

    await asyncio.to_thread(put)
    assert transports_seen(cluster) == {transport}


@pytest.fixture
def _proxies(monkeypatch: pytest.MonkeyPatch) -> None:
    """Point all proxy variables at a closed port, and unset the variables that exempt hosts."""
    for name in ("http_proxy", "https_proxy", "grpc_proxy", "all_proxy"):
        monkeypatch.setenv(name, "http://127.0.0.1:1")
        monkeypatch.setenv(name.upper(), "http://127.0.0.1:1")
    for name in ("no_proxy", "no_grpc_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.usefixtures("_proxies")
@pytest.mark.parametrize("transport", TRANSPORTS)
async def test_connect_ignores_proxy_environment_variables(cluster: FakeCluster, transport: str) -> None:
    """A web proxy can rarely reach the private network that the nodes are in."""
    async with kvclient.connect(f"{cluster.uri}&transport={transport}") as kv:
        await kv.put("k", "v")


@pytest.mark.usefixtures("_proxies")
async def test_connect_sync_ignores_proxy_environment_variables(
    cluster: FakeCluster,
) -> None:

    def put() -> None:
        with kvclient.connect_sync(cluster.uri) as kv:
            kv.put("k", "v")

    await asyncio.to_thread(put)


@pytest.mark.parametrize("transport", TRANSPORTS)
async def test_put_that_cannot_connect_fails_with_a_definite_error(
    transport: str, monkeypatch: pytest.MonkeyPatch
) -> None:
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


def test_connect_sync_rejects_a_process_patched_by_eventlet(monkeypatch: pytest.MonkeyPatch) -> None:
    """The event loops of two channels cannot share one native thread. The test fakes `eventlet.patcher`."""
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
    """grpcio 1.86.1 turns the exception into an RPC error, which would swallow a signal-based time limit."""

    def interrupt(_: bytes) -> None:
        raise TimeoutError

    with closing(sync.open_channel(cluster.leader_of("k").address, "grpcio", NO_CREDENTIALS)) as channel:
        method = channel.unary_unary(
            "/kvapi.v1.Cluster/Topology", request_serializer=bytes, response_deserializer=interrupt
        )
        with pytest.raises(TimeoutError):
            await asyncio.to_thread(method, b"", timeout=30)


@pytest.mark.parametrize("is_future", [False, True])
async def test_blocking_grpcio_channel_reaches_a_server_that_has_refused_it(is_future: bool) -> None:
    """Before 1.81, grpcio needs a new channel for that. test_client_versions.py runs this test with 1.50."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        address = f"127.0.0.1:{unused.getsockname()[1]}"
    server = kvwire.server()
    with closing(sync.open_channel(address, "grpcio", NO_CREDENTIALS)) as channel:
        method = channel.unary_unary("/a.B/C", request_serializer=bytes, response_deserializer=bytes)

        def code() -> grpc.StatusCode:
            with pytest.raises(grpc.RpcError) as caught:
                method.future(b"", timeout=30).result() if is_future else method(b"", timeout=30)
            return caught.value.code()

        assert code() is grpc.StatusCode.UNAVAILABLE
        server.add_insecure_port(address)
        await server.start()
        try:
            async with asyncio.timeout(30):
                while await asyncio.to_thread(code) is not grpc.StatusCode.UNIMPLEMENTED:
                    await asyncio.sleep(0.05)
        finally:
            await server.stop(None)
