"""Tests of Happy Eyeballs: an unresponsive address of a host name must not delay the next address."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Iterator
from typing import Any

import grpc
import pytest
import pytest_asyncio

import kvwire
from kvclient._backend import channels
from kvcommon.transport import TRANSPORTS, async_channel
from kvnode.peer import grpc_transport
from kvwire.client.happy_eyeballs import first_success
from kvwire.core.addresses import Address, resolve
from tests.wire.clock import VirtualClock, takes
from tests.wire.pairs import FOREVER_S, Context, path, rpc_error, service, soon, unary_unary

DEAD = "127.0.0.9"
ALIVE = "127.0.0.1"
"""Linux routes all of 127.0.0.0/8 to the loopback interface."""
NEXT_ADDRESS_S_MAX = 0.25
OPTIONS = {"clients": channels.OPTIONS, "nodes": grpc_transport.channel_options(1.0)}


async def echo(request: bytes, context: Context) -> bytes:
    return request


@pytest_asyncio.fixture(name="port")
async def _port() -> AsyncIterator[int]:
    """Start a server on `ALIVE` and return its port."""
    server = kvwire.server()
    server.add_generic_rpc_handlers((service(Echo=unary_unary(echo)),))
    port = server.add_insecure_port(f"{ALIVE}:0")
    await server.start()
    yield port
    await server.stop(None)


@contextlib.contextmanager
def unresponsive(port: int, accepts: bool) -> Iterator[socket.socket]:
    """Make `DEAD` unresponsive on `port`.

    With `accepts`, connections succeed but are never read, as with a hung process. Otherwise SYNs are
    dropped, as with a host that is down.
    """
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.create_server((DEAD, port), backlog=8 if accepts else 0))
        for _ in range(0 if accepts else 3):  # A full backlog makes the kernel drop the next SYN.
            filler = stack.enter_context(socket.socket())
            filler.setblocking(False)
            filler.connect_ex((DEAD, port))
        yield listener


def fake_host_name(monkeypatch: pytest.MonkeyPatch, *hosts: str) -> str:
    """Return a host name that resolves to `hosts`."""
    found = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, 0)) for host in hosts]

    def look_up(host: str, port: int, *_: Any, **__: Any) -> Any:
        assert host == "kv.test"
        return [(*kind, (where[0], port)) for *kind, where in found]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    return "kv.test"


@pytest.mark.parametrize("accepts", [True, False], ids=["hangs", "gone"])
@pytest.mark.parametrize("profile", OPTIONS)
@pytest.mark.parametrize("transport", TRANSPORTS)
async def test_unresponsive_first_address_falls_back_to_the_next(
    port: int, transport: str, profile: str, accepts: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the options of both clients and nodes, the second attempt starts while the first is pending."""
    target = f"{fake_host_name(monkeypatch, DEAD, ALIVE)}:{port}"
    if transport == "grpcio":  # grpcio has its own resolver, so give it an address list.
        target = f"ipv4:{DEAD}:{port},{ALIVE}:{port}"
    options = {**dict(OPTIONS[profile]), "grpc.min_reconnect_backoff_ms": FOREVER_S * 1_000}
    with unresponsive(port, accepts), takes(0, NEXT_ADDRESS_S_MAX):
        async with async_channel(transport, target, list(options.items())) as channel:
            assert await soon(channel.unary_unary(path("Echo"))(b"here", wait_for_ready=True)) == b"here"


async def test_losing_connection_attempt_is_closed(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    with unresponsive(port, accepts=True) as listener:
        async with kvwire.insecure_channel(f"{fake_host_name(monkeypatch, DEAD, ALIVE)}:{port}") as channel:
            assert await soon(channel.unary_unary(path("Echo"))(b"here")) == b"here"
            listener.setblocking(False)
            loser, _ = listener.accept()
            with loser:
                loser.setblocking(False)
                with contextlib.suppress(ConnectionResetError):
                    while await soon(asyncio.get_running_loop().sock_recv(loser, 1000)):
                        pass


async def test_call_fails_immediately_when_all_addresses_refuse(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A failed attempt starts the next one without the usual delay."""
    name = fake_host_name(monkeypatch, "127.0.0.7", "127.0.0.8", DEAD)
    options = [("grpc.happy_eyeballs_connection_attempt_delay_ms", 60_000)]
    async with kvwire.insecure_channel(f"{name}:{port}", options=options) as channel:
        error = await rpc_error(channel.unary_unary(path("Echo"))(b""))
    assert error.code() is grpc.StatusCode.UNAVAILABLE
    assert "Connection refused" in (error.details() or "")


async def test_slow_name_resolution_does_not_count_against_connect_timeout(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each lookup can take seconds if the first name server is down."""
    loop = asyncio.get_running_loop()
    name = fake_host_name(monkeypatch, ALIVE)
    quick = loop.getaddrinfo

    async def slow(*arguments: Any, **more: Any) -> Any:
        await asyncio.sleep(0.3)
        return await quick(*arguments, **more)

    monkeypatch.setattr(loop, "getaddrinfo", slow)
    options = [("grpc.min_reconnect_backoff_ms", 100), ("grpc.initial_reconnect_backoff_ms", 100)]
    async with kvwire.insecure_channel(f"{name}:{port}", options=options) as channel:
        assert await soon(channel.unary_unary(path("Echo"))(b"here")) == b"here"


async def test_lag_of_the_event_loop_does_not_count_against_connect_timeout(
    port: int, virtual_clock: VirtualClock
) -> None:
    """Each iteration of the loop takes half of the timeout, as in a process that is short of CPU."""
    loop = asyncio.get_running_loop()

    def block() -> None:
        nonlocal blocker
        virtual_clock.stall(0.05)
        blocker = loop.call_soon(block)

    options = [("grpc.min_reconnect_backoff_ms", 100), ("grpc.initial_reconnect_backoff_ms", 10)]
    async with kvwire.insecure_channel(f"{ALIVE}:{port}", options=options) as channel:
        blocker = loop.call_soon(block)
        try:
            assert await soon(channel.unary_unary(path("Echo"))(b"here")) == b"here"
        finally:
            blocker.cancel()


async def test_resolve_interleaves_address_families(monkeypatch: pytest.MonkeyPatch) -> None:
    """A network without IPv6 then costs only one delay. A link-local address keeps its scope id."""
    found = [
        (socket.AF_INET6, 1, 6, "", ("fe80::1", 7401, 0, 2)),
        (socket.AF_INET6, 1, 6, "", ("2001:db8::2", 7401, 0, 0)),
        (socket.AF_INET, 1, 6, "", ("192.0.2.1", 7401)),
        (socket.AF_INET, 1, 6, "", ("192.0.2.2", 7401)),
    ]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    addresses = await resolve(Address("kv.test", 7401), asyncio.get_running_loop())
    assert [address.host for address in addresses] == ["fe80::1%2", "192.0.2.1", "2001:db8::2", "192.0.2.2"]


async def test_first_success_cancels_and_awaits_all_others() -> None:
    """This also holds when the caller is cancelled. A failed attempt starts the next one immediately."""
    events: list[str] = []

    async def attempt(name: str, ends: asyncio.Event, fails: bool = False) -> None:
        events.append(f"{name} begins")
        try:
            await ends.wait()
            if fails:
                raise OSError(name)
        except asyncio.CancelledError:
            events.append(f"{name} is cancelled")
            raise

    now = asyncio.Event()
    never = asyncio.Event()
    now.set()
    await soon(first_success([lambda: attempt("a", now, fails=True), lambda: attempt("b", now)], 60))
    await soon(first_success([lambda: attempt("c", never), lambda: attempt("d", now)], 0))
    assert events == ["a begins", "b begins", "c begins", "d begins", "c is cancelled"]
    race = asyncio.ensure_future(first_success([lambda: attempt("e", never)], 60))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    race.cancel()
    await asyncio.wait([race])
    assert events[-2:] == ["e begins", "e is cancelled"]
