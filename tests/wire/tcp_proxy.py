"""A TCP proxy that counts the bytes in each direction and can pause the server's output."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Protocol

from tests.wire.pairs import HOST

CHUNK = 65536


class Listening(Protocol):
    """A server on the loopback address."""

    @property
    def port(self) -> int:
        """The port on which the server listens."""


class TcpProxy:
    """A proxy and its byte counters. Clients connect to `target`."""

    def __init__(self) -> None:
        self.target = ""
        self.to_server = self.to_client = 0
        self.connections = 0
        self._tasks: set[asyncio.Task[None]] = set()
        self._unpaused = asyncio.Event()
        self._unpaused.set()

    def hold(self) -> None:
        """Stop forwarding to the client, so that the server's socket fills up."""
        self._unpaused.clear()

    def release(self) -> None:
        """Resume forwarding to the client."""
        self._unpaused.set()

    async def relay(self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward one connection until either side closes it."""
        self.connections += 1
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        with contextlib.suppress(OSError, asyncio.CancelledError):
            server_reader, server_writer = await asyncio.open_connection(HOST, port)
            upstream = asyncio.ensure_future(self._forward_to_server(reader, server_writer))
            downstream = asyncio.ensure_future(self._forward_to_client(server_reader, writer))
            try:
                await asyncio.wait([upstream, downstream], return_when=asyncio.FIRST_COMPLETED)
            finally:
                upstream.cancel()
                downstream.cancel()
                server_writer.close()
                writer.close()
        self._tasks.discard(task)

    async def _forward_to_server(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(CHUNK):
            self.to_server += len(data)
            writer.write(data)
            await writer.drain()

    async def _forward_to_client(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(CHUNK):
            self.to_client += len(data)
            await self._unpaused.wait()
            writer.write(data)
            await writer.drain()

    async def close(self) -> None:
        """Close every connection."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@contextlib.asynccontextmanager
async def proxied(served: Listening) -> AsyncIterator[TcpProxy]:
    """Run a proxy in front of a server for the duration of a block."""
    proxy = TcpProxy()
    listening = await asyncio.start_server(lambda *streams: proxy.relay(served.port, *streams), HOST, 0)
    proxy.target = f"{HOST}:{listening.sockets[0].getsockname()[1]}"
    try:
        yield proxy
    finally:
        listening.close()
        await proxy.close()
