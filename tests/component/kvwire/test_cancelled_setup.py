"""Tests connections whose setup is cancelled just after `connection_made`.

uvloop 0.24.0 then closes the socket without `connection_lost`, and the transport raises on every write
(findings/uvloop_cancelled_setup.sh).
"""

from __future__ import annotations

import asyncio
import socket
from typing import Any

import pytest
import uvloop

import kvwire
from kvwire.client.subchannel import ClientProtocol
from kvwire.core.protocol import H2Protocol
from kvwire.server.server import ServerProtocol
from tests.wire import frames as h2


async def wait_until_made(protocol_class: type[H2Protocol], monkeypatch: pytest.MonkeyPatch) -> H2Protocol:
    """Return the next connected protocol, before the task that has connected it runs again."""
    made: asyncio.Future[H2Protocol] = asyncio.get_running_loop().create_future()

    def connection_made(protocol: H2Protocol, transport: Any) -> None:
        H2Protocol.connection_made(protocol, transport)
        made.set_result(protocol)

    monkeypatch.setattr(protocol_class, "connection_made", connection_made)
    return await made


def test_server_that_stops_during_the_setup_forgets_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        errors: list[Any] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        server = kvwire.server()
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        with socket.create_connection(("127.0.0.1", port)) as client:
            client.send(h2.PREFACE + h2.settings() + h2.request(1, "/service/Method"))
            await wait_until_made(ServerProtocol, monkeypatch)
            await server.stop(None)
        assert errors == []
        assert server.connections == 0

    uvloop.run(run())


def test_cancelled_attempt_to_connect_forgets_the_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            channel = kvwire.insecure_channel(f"127.0.0.1:{listener.getsockname()[1]}")
            before = asyncio.all_tasks()
            channel.get_state(try_to_connect=True)
            protocol = await wait_until_made(ClientProtocol, monkeypatch)
            tasks = asyncio.all_tasks() - before
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            assert protocol.transport is None
            await channel.close()

    uvloop.run(run())
