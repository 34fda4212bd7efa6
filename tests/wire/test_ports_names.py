"""Names that lead to several addresses: a host that is gone, or hangs, must not stand in the way of the next one."""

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
from tests.wire.clock import takes
from tests.wire.pairs import FOREVER_S, Context, path, refusal, service, soon, unary_unary

DEAD = "127.0.0.9"
ALIVE = "127.0.0.1"
"""(Linux answers for all of 127.0.0.0/8.)"""
NEXT_ADDRESS_S_MAX = 0.25
OPTIONS = {"clients": channels.OPTIONS, "nodes": grpc_transport.CHANNEL_OPTIONS}


async def echo(request: bytes, context: Context) -> bytes:
    """Echoes a message."""
    return request


@pytest_asyncio.fixture(name="port")
async def _port() -> AsyncIterator[int]:
    """Of a server on the address that is alive."""
    server = kvwire.server()
    server.add_generic_rpc_handlers((service(Echo=unary_unary(echo)),))
    port = server.add_insecure_port(f"{ALIVE}:0")
    await server.start()
    yield port
    await server.stop(None)


@contextlib.contextmanager
def silence(port: int, accepts: bool) -> Iterator[socket.socket]:
    """The dead address: connections to it are made and nobody reads them (a process that hangs), or are not even refused (a
    host that is gone, a route that ends nowhere)."""
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.create_server((DEAD, port), backlog=8 if accepts else 0))
        for _ in range(0 if accepts else 3):  # A full queue: the next SYN gets no answer.
            filler = stack.enter_context(socket.socket())
            filler.setblocking(False)
            filler.connect_ex((DEAD, port))
        yield listener


def named(monkeypatch: pytest.MonkeyPatch, *hosts: str) -> str:
    """A name that leads to these addresses."""
    found = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, 0)) for host in hosts]

    def look_up(host: str, port: int, *_: Any, **__: Any) -> Any:
        assert host == "kv.test"
        return [(*kind, (where[0], port)) for *kind, where in found]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    return "kv.test"


@pytest.mark.parametrize("accepts", [True, False], ids=["hangs", "gone"])
@pytest.mark.parametrize("whose", OPTIONS)
@pytest.mark.parametrize("transport", TRANSPORTS)
async def test_name_whose_first_address_is_silent_leads_to_the_next_one_soon(
    port: int, transport: str, whose: str, accepts: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For clients as for nodes among each other, while the attempt on the first address is still in progress."""
    target = f"{named(monkeypatch, DEAD, ALIVE)}:{port}"
    if transport == "grpcio":  # It resolves names itself, and takes several addresses for one.
        target = f"ipv4:{DEAD}:{port},{ALIVE}:{port}"
    options = {**dict(OPTIONS[whose]), "grpc.min_reconnect_backoff_ms": FOREVER_S * 1_000}
    with silence(port, accepts), takes(0, NEXT_ADDRESS_S_MAX):
        async with async_channel(transport, target, list(options.items())) as channel:
            assert await soon(channel.unary_unary(path("Echo"))(b"here", wait_for_ready=True)) == b"here"


async def test_address_that_was_slower_is_hung_up_on(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """One connection is left of all that were begun."""
    with silence(port, accepts=True) as listener:
        async with kvwire.insecure_channel(f"{named(monkeypatch, DEAD, ALIVE)}:{port}") as channel:
            assert await soon(channel.unary_unary(path("Echo"))(b"here")) == b"here"
            listener.setblocking(False)
            loser, _ = listener.accept()
            with loser:
                loser.setblocking(False)
                with contextlib.suppress(ConnectionResetError):
                    while await soon(asyncio.get_running_loop().sock_recv(loser, 1000)):
                        pass


async def test_name_of_addresses_that_all_refuse_is_unavailable(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At once: nobody waits for an attempt that has failed."""
    name = named(monkeypatch, "127.0.0.7", "127.0.0.8", DEAD)
    options = [("grpc.happy_eyeballs_connection_attempt_delay_ms", 60_000)]
    async with kvwire.insecure_channel(f"{name}:{port}", options=options) as channel:
        error = await refusal(channel.unary_unary(path("Echo"))(b""))
    assert error.code() is grpc.StatusCode.UNAVAILABLE
    assert "Connection refused" in (error.details() or "")


async def test_name_that_resolves_slowly_is_reached_all_the_same(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What an attempt to connect may take is the server's: the first of two name servers may be gone, for seconds each time."""
    loop = asyncio.get_running_loop()
    name = named(monkeypatch, ALIVE)
    quick = loop.getaddrinfo

    async def slow(*arguments: Any, **more: Any) -> Any:
        await asyncio.sleep(0.3)
        return await quick(*arguments, **more)

    monkeypatch.setattr(loop, "getaddrinfo", slow)
    options = [("grpc.min_reconnect_backoff_ms", 100), ("grpc.initial_reconnect_backoff_ms", 100)]
    async with kvwire.insecure_channel(f"{name}:{port}", options=options) as channel:
        assert await soon(channel.unary_unary(path("Echo"))(b"here")) == b"here"


async def test_addresses_of_both_families_are_tried_by_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    """A network without IPv6 costs one wait, however many such addresses a name has; a link-local one keeps its interface."""
    found = [
        (socket.AF_INET6, 1, 6, "", ("fe80::1", 7401, 0, 2)),
        (socket.AF_INET6, 1, 6, "", ("2001:db8::2", 7401, 0, 0)),
        (socket.AF_INET, 1, 6, "", ("192.0.2.1", 7401)),
        (socket.AF_INET, 1, 6, "", ("192.0.2.2", 7401)),
    ]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    places = await resolve(Address("kv.test", 7401), asyncio.get_running_loop())
    assert [place.host for place in places] == ["fe80::1%2", "192.0.2.1", "2001:db8::2", "192.0.2.2"]


async def test_first_success_cancels_and_awaits_all_others() -> None:
    """Also when whoever waits for it is cancelled; and the next attempt begins at once when the one before fails."""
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
