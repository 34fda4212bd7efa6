"""Tests of how a kvwire server schedules TLS handshakes and admits connections under load."""

from __future__ import annotations

import asyncio
import socket
import ssl
import threading
from contextlib import ExitStack, closing, suppress
from itertools import count
from unittest.mock import Mock, patch

import pytest

import kvwire
from kvwire.core import limits
from kvwire.server.handshakes import TLS_RECORD, Handshakes
from tests.wire.certificates import authority
from tests.wire.clock import GUARD_S_REAL, VirtualClock
from tests.wire.frames import PREFACE, settings
from tests.wire.pairs import path, service, soon, unary_unary


async def test_handshakes_rotate_between_hosts_and_start_newest_first() -> None:
    """The first handshake starts immediately, and one whose client has disconnected is skipped."""
    names = {}
    begun = asyncio.Queue[socket.socket]()
    credentials = kvwire.ssl_server_credentials([authority().server])
    handshakes = Handshakes(
        asyncio.get_running_loop(), credentials, lambda sock, is_secure: begun.put_nowait(sock)
    )
    with ExitStack() as stack, closing(handshakes):
        for name in ("first", "old", "gone", "silent", "new", "other host"):
            client, accepted = map(stack.enter_context, socket.socketpair())
            accepted.setblocking(False)
            names[accepted] = name
            client.sendall(b"" if name == "silent" else TLS_RECORD)
            handshakes.add(accepted, "b" if name == "other host" else "a")
            if name == "gone":
                client.close()
        assert [names[await soon(begun.get())] for _ in range(4)] == ["first", "new", "other host", "old"]
        assert [name for sock, name in names.items() if sock.fileno() < 0] == ["gone"]


async def test_handshake_queue_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each entry holds a file descriptor. A host with many connections loses only its own."""
    monkeypatch.setattr(limits, "HANDSHAKES_WAITING_MAX", 3)
    names = {}
    credentials = kvwire.ssl_server_credentials([authority().server])
    handshakes = Handshakes(asyncio.get_running_loop(), credentials, lambda sock, is_secure: None)
    with ExitStack() as stack, closing(handshakes):
        for name in ("first", "other host", "old", "silent", "silent too", "last"):
            client, accepted = map(stack.enter_context, socket.socketpair())
            accepted.setblocking(False)
            names[accepted] = name
            client.sendall(b"" if name.startswith("silent") else TLS_RECORD)
            handshakes.add(accepted, "b" if name == "other host" else "a")
        assert [name for sock, name in names.items() if sock.fileno() < 0] == ["old", "silent"]


@pytest.mark.parametrize(("computed_s", "pause_s"), [(0.001, 0.03), (0.006, 0.05), (1.0, 0.1)])
async def test_busy_process_pauses_longer_after_costly_handshakes(computed_s: float, pause_s: float) -> None:
    """Handshakes get a share of the CPU time, but the pause is capped so that some always start."""
    loop = Mock(time=float)
    handshakes = Handshakes(
        loop, kvwire.ssl_server_credentials([authority().server]), lambda sock, is_secure: None
    )
    handshakes.on_handshake_done(computed_s)
    with ExitStack() as stack, patch("time.process_time", count().__next__):
        client, accepted = map(stack.enter_context, socket.socketpair())
        client.sendall(TLS_RECORD)
        handshakes.add(accepted, "a")
    assert loop.call_later.call_args.args[0] == pytest.approx(pause_s)


async def test_slow_handshake_does_not_block_event_loop_and_retry_waits_for_it(
    virtual_clock: VirtualClock,
) -> None:
    """The client's first attempt times out, and its second attempt stays queued until it succeeds."""
    credentials = kvwire.ssl_server_credentials([authority().server])
    resume = threading.Event()
    begun = []
    assert credentials.context is not None
    loop = asyncio.get_running_loop()

    def compute(*_: object) -> None:
        loop.call_soon_threadsafe(start_clock)
        begun.append(resume.wait(GUARD_S_REAL))

    def start_clock() -> None:
        if not resume.is_set():
            virtual_clock.waits_for_threads = False
            loop.call_later(1.2, finish)

    def finish() -> None:
        virtual_clock.waits_for_threads = True
        resume.set()

    credentials.context.sni_callback = compute
    server = kvwire.server()
    port = server.add_secure_port("127.0.0.1:0", credentials)
    await server.start()
    options = [(f"grpc.{which}_reconnect_backoff_ms", 200) for which in ("initial", "min", "max")]
    options.append(("grpc.ssl_target_name_override", "localhost"))
    try:
        async with kvwire.secure_channel(
            f"127.0.0.1:{port}", kvwire.ssl_channel_credentials(authority().root), options
        ) as channel:
            await soon(channel.channel_ready())
        assert begun in ([True], [True, True])
    finally:
        resume.set()
        await server.stop(0)


async def test_connection_limit_evicts_unauthenticated_connections_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The oldest connection stays open because the header filter has authenticated it."""
    monkeypatch.setattr(limits, "CONNECTIONS_MAX", 2)

    async def peer(request: bytes, context: kvwire.ServerCall) -> bytes:
        return context.peer().encode()

    def gate(call: kvwire.ServerCall) -> bool:
        if call.path == path("Known"):
            server.unauthenticated.pop(call.protocol, None)
        return True

    server = kvwire.server(handlers=[service(Known=unary_unary(peer), Open=unary_unary(peer))])
    server.header_filter, address = gate, f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    known, anonymous, late = channels = [kvwire.insecure_channel(address) for _ in range(3)]
    try:
        first = await soon(known.unary_unary(path("Known"))(b""))
        await soon(anonymous.unary_unary(path("Open"))(b""))
        await soon(late.unary_unary(path("Known"))(b""))
        assert await soon(known.unary_unary(path("Known"))(b"")) == first
        assert not server.unauthenticated
    finally:
        await asyncio.gather(*(channel.close() for channel in channels), server.stop(0))


async def test_handshake_started_before_certificate_reload_is_dropped() -> None:
    """That handshake used CAs that may no longer be trusted."""
    credentials, reloaded = (kvwire.ssl_server_credentials([authority().server]) for _ in range(2))
    assert credentials.context is not None
    credentials.context.sni_callback = lambda *_: setattr(credentials, "context", reloaded.context)
    client = ssl.create_default_context(cadata=authority().root.decode())
    client.set_alpn_protocols(["h2"])
    server = kvwire.server()
    port = server.add_secure_port("127.0.0.1:0", credentials)
    await server.start()

    async def is_answered() -> bool:
        with suppress(ConnectionError):
            reader, writer = await asyncio.open_connection(
                "127.0.0.1", port, ssl=client, server_hostname="localhost"
            )
            with closing(writer):
                writer.write(PREFACE + settings())
                return bool(await soon(reader.read(1)))
        return False

    try:
        assert [await is_answered(), await is_answered()] == [False, True]
    finally:
        await server.stop(0)
