"""Tests of how a kvwire server schedules TLS handshakes and admits connections under load."""

from __future__ import annotations

import asyncio
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from itertools import count
from unittest.mock import Mock, patch

import pytest

import kvwire
from kvwire.core import limits
from kvwire.server.handshakes import BUSY_REQUESTS, BUSY_SECONDS, TLS_RECORD, Demand, Handshakes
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


def test_server_is_busy_only_with_more_requests_than_its_new_clients_explain() -> None:
    served = 0
    demand = Demand(lambda: served)
    assert not demand.is_busy(0.0)
    for _ in range(10 * BUSY_REQUESTS):
        demand.on_handshake_done()
        served += 1
    assert not demand.is_busy(0.0)
    served += 2 * BUSY_REQUESTS
    assert [demand.is_busy(windows * BUSY_SECONDS) for windows in (0.5, 1, 1.5, 2)] == [
        True,
        True,
        True,
        False,
    ]


@pytest.mark.parametrize(("requests", "pause_s"), [(0, 0.002), (BUSY_REQUESTS + 1, 0.03)])
async def test_only_a_busy_server_paces_handshakes(requests: int, pause_s: float) -> None:
    loop = Mock(time=float)
    credentials = kvwire.ssl_server_credentials([authority().server])
    handshakes = Handshakes(loop, credentials, lambda sock, is_secure: None, count(step=requests).__next__)
    with ExitStack() as stack, patch("time.process_time", count().__next__):
        for host in ("a", "b"):
            client, accepted = map(stack.enter_context, socket.socketpair())
            client.sendall(TLS_RECORD)
            handshakes.add(accepted, host)
        _, resume, cpu_time = loop.call_later.call_args.args
        loop.run_in_executor.return_value.add_done_callback = lambda callback: callback(None)
        resume(cpu_time)
    assert [call.args[0] for call in loop.call_later.call_args_list] == [0.002, pause_s]


async def test_idle_server_starts_no_handshake_while_its_thread_is_occupied(
    virtual_clock: VirtualClock,
) -> None:
    virtual_clock.waits_for_threads = False
    begun = asyncio.Queue[socket.socket]()
    credentials = kvwire.ssl_server_credentials([authority().server])
    resume = threading.Event()
    with ExitStack() as stack:
        thread = stack.enter_context(ThreadPoolExecutor(1))
        thread.submit(resume.wait, GUARD_S_REAL)
        handshakes = Handshakes(
            asyncio.get_running_loop(), credentials, lambda sock, _: begun.put_nowait(sock), lambda: 0, thread
        )
        for _ in range(2):
            client, accepted = map(stack.enter_context, socket.socketpair())
            client.sendall(TLS_RECORD)
            handshakes.add(accepted, "a")
        await asyncio.sleep(1)
        assert begun.qsize() == 1
        begun.get_nowait()
        resume.set()
        thread.submit(int).result()
        assert await soon(begun.get()) is accepted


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
