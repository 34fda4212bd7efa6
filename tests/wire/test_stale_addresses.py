"""Tests that nodes can open new connections to their peers while the name servers fail."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Sequence
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
import pytest_asyncio

import kvwire
from kvclient._backend import channels
from kvcommon.credentials import NO_CREDENTIALS
from kvnode.peer import grpc_transport
from kvwire.core.options import Options
from tests.wire.pairs import Context, path, service, soon, unary_unary

SERVED = "127.0.0.1"
UNSERVED = "127.0.0.9"
STALE_OPTIONS = (("kvwire.use_stale_addresses", 1),)
FAILURE = socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")


async def echo(request: bytes, context: Context) -> bytes:
    return request


class NamedServer:
    """A server on `SERVED` with a host name of its own, and the name server for it."""

    def __init__(self, target: str) -> None:
        self.target = target
        self.answer: str | OSError | asyncio.Future[str] = SERVED
        self.lookups = 0

    async def getaddrinfo(self, host: str, port: int, **_: Any) -> Any:
        self.lookups += 1
        if isinstance(self.answer, OSError):
            raise self.answer
        found = self.answer if isinstance(self.answer, str) else await self.answer
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (found, port))]

    async def call(self, options: Sequence[tuple[str, Any]] = STALE_OPTIONS) -> str:
        """Make a call on a new channel, and return "ok" or the error's details."""
        async with kvwire.insecure_channel(self.target, options=options) as channel:
            try:
                await soon(channel.unary_unary(path("Echo"))(b""))
            except grpc.RpcError as error:
                return error.details() or ""
        return "ok"


@pytest_asyncio.fixture(name="peer")
async def _peer(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[NamedServer]:
    server = kvwire.server()
    server.add_generic_rpc_handlers((service(Echo=unary_unary(echo)),))
    peer = NamedServer(f"peer.test:{server.add_insecure_port(f'{SERVED}:0')}")
    await server.start()
    monkeypatch.setattr("kvwire.client.stale_addresses._answers", {})
    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", peer.getaddrinfo)
    yield peer
    await server.stop(None)


async def test_new_channel_uses_the_last_answer_while_lookups_fail(peer: NamedServer) -> None:
    peer.answer = FAILURE
    assert "Temporary failure" in await peer.call()
    peer.answer = SERVED
    assert await peer.call() == "ok"
    peer.answer = FAILURE
    assert await peer.call() == "ok"


async def test_client_uses_no_stale_address(peer: NamedServer) -> None:
    """Without TLS, a client could write to another cluster that has the address now."""
    assert await peer.call() == "ok"
    peer.answer = FAILURE
    assert "Temporary failure" in await peer.call(channels.OPTIONS)


async def test_slow_lookup_is_shared_and_its_late_answer_is_kept(peer: NamedServer) -> None:
    assert await peer.call() == "ok"
    peer.answer = late = asyncio.get_running_loop().create_future()
    assert [await peer.call(), await peer.call()] == ["ok", "ok"]
    assert peer.lookups == 2
    late.set_result(UNSERVED)
    peer.answer = FAILURE
    assert "Connection refused" in await peer.call()


async def test_name_that_no_longer_exists_is_forgotten(peer: NamedServer) -> None:
    assert await peer.call() == "ok"
    peer.answer = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    assert "not known" in await peer.call()
    peer.answer = FAILURE
    assert "Temporary failure" in await peer.call()


@pytest.mark.parametrize("has_tls", [False, True])
async def test_node_uses_stale_addresses_only_with_tls(
    has_tls: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without TLS, it would stay connected to a node that has taken over its peer's address."""
    used = []

    def open_channel(carrier: str, address: str, options: Any, *_: object) -> kvwire.Channel:
        used.append(Options(options).uses_stale_addresses)
        return kvwire.insecure_channel(address)

    monkeypatch.setattr(grpc_transport, "async_channel", open_channel)
    credentials: Any = SimpleNamespace(ca_certs=b"a certificate") if has_tls else NO_CREDENTIALS
    loop = asyncio.get_running_loop()
    await grpc_transport.GrpcTransport({"n2": "n2.test:7401"}, "kvwire", loop, 1.0, credentials).close()
    assert used == [has_tls, has_tls]
