"""Tests of a client that is opening a new connection while the old one drains after a GOAWAY."""

from __future__ import annotations

import asyncio
import ssl

import grpc
import pytest

from tests.wire import raw
from tests.wire.certificates import authority
from tests.wire.clock import eventually
from tests.wire.frames import goaway, settings
from tests.wire.pairs import FOREVER_S, HOST, Context, Rig, Wire, path, service, soon, unary_unary
from tests.wire.test_goaway_clients import Calls, reply

READY = grpc.ChannelConnectivity.READY
OK = grpc.StatusCode.OK
UNAVAILABLE = grpc.StatusCode.UNAVAILABLE


@pytest.mark.usefixtures("virtual_clock")
@pytest.mark.parametrize("answers", [True, False])
@pytest.mark.parametrize("ending", ["its call ends", "it is lost"])
async def test_end_of_old_connection_does_not_affect_new_attempt(
    client_wire: Wire, ending: str, answers: bool
) -> None:
    """The attempt succeeds when the server's SETTINGS arrive, and otherwise fails at the connect timeout."""
    async with raw.listen(greets=False) as listener:
        options = [("grpc.min_reconnect_backoff_ms", 250), ("grpc.initial_reconnect_backoff_ms", 250)]
        channel = client_wire.insecure_channel(listener.address, options=options)
        try:
            calls = Calls(listener, channel)
            old_call = calls.begin()
            old = await listener.accept()
            await old.send(settings())
            stream = await calls.arrived(old)
            await old.send(goaway(stream))
            await old.settled()
            new_call = calls.begin()
            new = await listener.accept()
            if ending == "its call ends":
                await reply(old, stream)
                assert await soon(old_call) is OK
                await old.end()
            else:
                old.writer.transport.abort()
                assert await soon(old_call) is UNAVAILABLE
            if answers:
                await new.send(settings())
                await reply(new, await calls.arrived(new))
                assert await soon(new_call) is OK
                assert len(listener.peers) == 2
            else:
                assert await soon(new_call) is UNAVAILABLE
        finally:
            await channel.close()


async def test_slow_tls_shutdown_of_old_connection_does_not_fail_new_one(client_wire: Wire) -> None:
    """The old connection is lost while it waits for close_notify and the new one is being established."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.set_alpn_protocols(["h2"])
    authority().ca.issue_cert("localhost").configure_cert(tls)
    async with raw.listen(greets=False, tls=tls) as listener:
        credentials = client_wire.ssl_channel_credentials(authority().root)
        channel = client_wire.secure_channel(f"localhost:{listener.port}", credentials)
        try:
            calls = Calls(listener, channel)
            code = calls.begin()
            old = await listener.accept()
            await old.send(settings())
            stream = await calls.arrived(old)
            await reply(old, stream)
            assert await soon(code) is OK
            await old.stop_reading()
            await old.send(goaway(stream))
            if channel.get_state() is READY:
                await soon(channel.wait_for_state_change(READY))
            code = calls.begin()
            new = await listener.accept()
            old.writer.transport.abort()
            await asyncio.sleep(0.05)
            await new.send(settings())
            await reply(new, await calls.arrived(new))
            assert await soon(code) is OK
        finally:
            await channel.close()


@pytest.mark.slow
async def test_rolling_restart_under_load_fails_no_call(rig: Rig) -> None:
    """The new server listens on the same port before the old one stops.

    Calls in flight complete, and calls that race with the GOAWAY are retried transparently. A grpcio server
    cancels calls that it accepted late and resets connections that it has not yet accepted.
    """
    is_abrupt = rig.pair.server.name == "grpcio"
    permitted = {OK, grpc.StatusCode.CANCELLED, grpc.StatusCode.UNAVAILABLE} if is_abrupt else {OK}

    async def echo(request: bytes, context: Context) -> bytes:
        await asyncio.sleep(0.001)
        return request

    async def serve(port: int) -> tuple[grpc.aio.Server, int]:
        server = rig.pair.server.server()
        server.add_generic_rpc_handlers([service(Echo=unary_unary(echo))])
        port = server.add_insecure_port(f"{HOST}:{port}")
        await server.start()
        return server, port

    async def call_repeatedly() -> None:
        nonlocal answered
        while not stop_calling.is_set():
            call = method(b"x", timeout=FOREVER_S)
            assert await call.code() in permitted, await call.details()
            answered += 1

    stop_calling = asyncio.Event()
    answered = 0
    server, port = await serve(0)
    try:
        method = rig.connect(f"{HOST}:{port}").unary_unary(path("Echo"))
        callers = [asyncio.ensure_future(call_repeatedly()) for _ in range(20)]
        for _ in range(5):
            answered = 0
            await eventually(lambda: answered >= 60 or any(caller.done() for caller in callers))  # noqa: B023
            old, (server, same) = server, await serve(port)
            assert same == port
            await soon(old.stop(FOREVER_S))
        stop_calling.set()
        await soon(asyncio.gather(*callers))
    finally:
        stop_calling.set()
        await soon(server.stop(None))
