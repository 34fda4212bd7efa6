"""Tests of the SDK over idle connections that a NAT, VPN or proxy has silently dropped."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

import kvclient
from tests.support.fake_cluster import FakeCluster, FakeNode

pytestmark = pytest.mark.usefixtures("real_clock")
TIMEOUT_S = 50
"""A guard timeout that is shorter than grpcio's default ping timeout of one minute."""


class Nat:
    """A TCP proxy that can silently drop the traffic of its open connections, as an expired NAT does."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._forgotten = asyncio.Event()
        self._relays: set[asyncio.Task[None]] = set()

    async def connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Start forwarding one connection."""
        server_reader, server_writer = await asyncio.open_connection("127.0.0.1", self._port)
        forgotten = self._forgotten
        for source, sink in ((reader, server_writer), (server_reader, writer)):
            task = asyncio.create_task(self._relay(source, sink, forgotten))
            self._relays.add(task)

    async def _relay(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, forgotten: asyncio.Event
    ) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(65_536):
                if not forgotten.is_set():
                    writer.write(data)
            writer.close()

    def forget(self) -> None:
        """Drop all further traffic of the current connections without closing them."""
        self._forgotten.set()
        self._forgotten = asyncio.Event()

    async def close(self) -> None:
        """Cancel all forwarding tasks."""
        for task in self._relays:
            task.cancel()
        await asyncio.gather(*self._relays, return_exceptions=True)


@contextlib.asynccontextmanager
async def behind_a_nat(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Nat, str]]:
    """Run a node that advertises only the NAT's address. Yield the NAT and the URI."""
    async with FakeCluster(nodes=1) as cluster:
        nat = Nat(cluster.nodes["n1"].port)
        listening = await asyncio.start_server(nat.connect, "127.0.0.1", 0)
        address = f"127.0.0.1:{listening.sockets[0].getsockname()[1]}"
        monkeypatch.setattr(FakeNode, "address", address)
        try:
            yield nat, f"kv://{address}"
        finally:
            listening.close()
            await nat.close()


def make_client(kind: str, uri: str) -> tuple[Callable[..., Awaitable[Any]], Callable[[], Awaitable[Any]]]:
    """Create a client of the given kind, and return async functions to put a key and to close it."""
    if kind == "threads":
        blocking = kvclient.connect_sync(f"{uri}?timeout={TIMEOUT_S}")
        return lambda *put: asyncio.to_thread(blocking.put, *put), lambda: asyncio.to_thread(blocking.close)
    client = kvclient.connect(f"{uri}?timeout={TIMEOUT_S}&transport={kind}")
    return client.put, client.close


@pytest.mark.parametrize("kind", ["kvwire", "grpcio", "threads"])
async def test_silently_dropped_connection_is_replaced(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The SDK retries the write on a new connection, so the application sees no OutcomeUnknown."""
    async with behind_a_nat(monkeypatch) as (nat, uri):
        put, close = make_client(kind, uri)
        try:
            await put("k", "1")
            nat.forget()
            await put("k", "2")
        finally:
            await close()
