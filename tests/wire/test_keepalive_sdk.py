"""The SDK over connections that something in between forgot while they were idle, as a NAT, a VPN or a proxy does."""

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
"""A guard that is shorter than the minute for which grpcio waits for the answer to a ping by default."""


class Nat:
    """Passes connections on to a port. `forget()` leaves open those that there are, and passes nothing more over them."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._forgotten = asyncio.Event()
        self._relays: set[asyncio.Task[None]] = set()

    async def connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """One connection."""
        beyond, outlet = await asyncio.open_connection("127.0.0.1", self._port)
        forgotten = self._forgotten
        for source, sink in ((reader, outlet), (beyond, writer)):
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
        """All connections that there are."""
        self._forgotten.set()
        self._forgotten = asyncio.Event()

    async def close(self) -> None:
        """End all relays."""
        for task in self._relays:
            task.cancel()
        await asyncio.gather(*self._relays, return_exceptions=True)


@contextlib.asynccontextmanager
async def behind_a_nat(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Nat, str]]:
    """A node that is reached, and known, by the NAT's address alone."""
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


def call_of(kind: str, uri: str) -> tuple[Callable[..., Awaitable[Any]], Callable[[], Awaitable[Any]]]:
    """How to put a key with a client of that kind, and how to close it."""
    if kind == "threads":
        blocking = kvclient.connect_sync(f"{uri}?timeout={TIMEOUT_S}")
        return lambda *put: asyncio.to_thread(blocking.put, *put), lambda: asyncio.to_thread(blocking.close)
    client = kvclient.connect(f"{uri}?timeout={TIMEOUT_S}&transport={kind}")
    return client.put, client.close


@pytest.mark.parametrize("kind", ["kvwire", "grpcio", "threads"])
async def test_connection_forgotten_while_idle_is_replaced(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The write that finds out is sent again over a new connection, and succeeds: nobody hears of an unknown outcome."""
    async with behind_a_nat(monkeypatch) as (nat, uri):
        put, close = call_of(kind, uri)
        try:
            await put("k", "1")
            nat.forget()
            await put("k", "2")
        finally:
            await close()
