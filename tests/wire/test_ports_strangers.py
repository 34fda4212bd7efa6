"""Who comes to a port without speaking gRPC: load balancers' probes, browsers, TLS; and when no more connections can be had."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import resource
import socket
from collections.abc import Iterator

import pytest

import kvwire
from kvwire.server import listener, throttled_log
from tests.wire import frames as h2
from tests.wire.clock import eventually, takes
from tests.wire.pairs import WIRES, Context, path, refusal, service, soon, unary_unary
from tests.wire.serving import served

KVWIRE = WIRES[-1]
TLS_HELLO = b"\x16\x03\x01\x00\xa5\x01\x00\x00\xa1\x03\x03" + bytes(160)


async def echo(request: bytes, context: Context) -> bytes:
    """Echoes a message."""
    return request


METHODS = service(Echo=unary_unary(echo))


def logged(caplog: pytest.LogCaptureFixture) -> list[logging.LogRecord]:
    """Return kvwire's records. asyncio may log about the garbage of an earlier test at any time."""
    return [record for record in caplog.records if record.name.startswith("kvwire")]


async def said_to(address: str, sent: bytes) -> bytes:
    """All that a server says to somebody who sends this and nothing more."""
    reader, writer = await asyncio.open_connection(*address.split(":"))
    try:
        writer.write(sent)
        writer.write_eof()
        return await soon(reader.read())
    finally:
        writer.close()


@pytest.mark.parametrize(
    "sent",
    [
        b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n",
        b"P",
        b"POST / HTTP/1.0\r\n\r\n",
        TLS_HELLO,
        b"\0" * 99,
        b"",
    ],
)
async def test_stranger_is_answered_in_http1_and_leaves_no_line_in_the_log(
    sent: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    """People read why, TLS clients say that this is not TLS; who says nothing, or may yet speak HTTP/2, hears nothing."""
    caplog.set_level(logging.INFO)
    async with served(KVWIRE, METHODS) as address:
        answer = await said_to(address, sent)
    if h2.PREFACE.startswith(sent):
        assert answer == b""
    else:
        head, _, body = answer.partition(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 505 ")
        assert b"Content-Length: %d\r\n" % len(body) in head
        assert b"gRPC" in body
    assert not logged(caplog)


@pytest.mark.parametrize(
    "answer", [b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n", b"\x15\x03\x01\x00\x02\x02\x46"]
)
async def test_client_of_a_server_that_speaks_something_else_is_told_so(answer: bytes) -> None:
    """The port of some web page, or of a server that wants TLS: "connection reset" would send people to look at the network."""

    async def answers(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(10)
        writer.write(answer)
        writer.close()

    async with await asyncio.start_server(answers, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        async with kvwire.insecure_channel(f"127.0.0.1:{port}") as channel:
            error = await refusal(channel.unary_unary(path("Echo"))(b""))
    assert "the server is not a gRPC server, or it expects TLS" in (error.details() or "")


async def test_peers_that_break_the_protocol_make_one_warning_a_minute(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Whoever can connect cannot fill the disk; the others are there for whoever asks for debug lines."""
    caplog.set_level(logging.INFO)
    async with served(KVWIRE, METHODS) as address:
        for _ in range(5):
            await said_to(address, h2.PREFACE + h2.data(0, b"nonsense"))
    (record,) = logged(caplog)
    assert "closed the connection from ipv4:127.0.0.1:" in record.getMessage()


def test_throttled_log_after_a_quiet_minute_counts_what_was_not_said(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A line a minute, and none is lost without a word."""
    caplog.set_level(logging.INFO)
    log = throttled_log.ThrottledLog()
    for now in (0.0, 1.0, 59.0, 60.0, 61.0, 500.0):
        log.warning(now, "%s broke a rule", "somebody")
    assert [record.getMessage() for record in logged(caplog)] == [
        "somebody broke a rule",
        "somebody broke a rule (2 similar warnings were suppressed)",
        "somebody broke a rule (1 similar warnings were suppressed)",
    ]


@contextlib.contextmanager
def descriptors(most: int | None = None) -> Iterator[None]:
    """This process gets no file descriptor from this number on (None: behind its last one); those that it has stay good."""
    most = max(map(int, os.listdir("/proc/self/fd"))) + 1 if most is None else most
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def take_all(held: contextlib.ExitStack) -> None:
    """Takes the descriptors that are left."""
    with contextlib.suppress(OSError):
        while True:
            held.callback(os.close, os.dup(0))


@contextlib.contextmanager
def clients(count: int) -> Iterator[list[socket.socket]]:
    """Sockets, made while there are descriptors."""
    with contextlib.ExitStack() as stack:
        made = [stack.enter_context(socket.socket()) for _ in range(count)]
        for sock in made:
            sock.setblocking(False)
        yield made


async def heard(sock: socket.socket) -> bytes:
    """What the server says first; b"" when it hangs up."""
    with contextlib.suppress(ConnectionResetError):
        return await soon(asyncio.get_running_loop().sock_recv(sock, 1000))
    return b""


async def test_server_without_descriptors_hangs_up_on_newcomers_and_serves_on(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """They may go to another server at once; connections that exist notice nothing; one line says what is missing."""
    loop = asyncio.get_running_loop()
    async with served(KVWIRE, METHODS) as address, kvwire.insecure_channel(address) as channel:
        call = channel.unary_unary(path("Echo"))
        place = address.split(":")
        assert await soon(call(b"before")) == b"before"
        with clients(5) as newcomers, descriptors(), contextlib.ExitStack() as held:
            for newcomer in newcomers:
                take_all(held)  # Others of this process may have given some back.
                await soon(loop.sock_connect(newcomer, (place[0], int(place[1]))))
                assert await heard(newcomer) == b""
            assert await soon(call(b"meanwhile")) == b"meanwhile"
        async with kvwire.insecure_channel(address) as another:
            assert await soon(another.unary_unary(path("Echo"))(b"after")) == b"after"
    (record,) = [record for record in logged(caplog) if record.levelno >= logging.WARNING]
    assert record.getMessage().startswith("cannot accept new connections: Too many open files")


async def test_server_that_cannot_even_hang_up_pauses_and_accepts_later(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Without spinning: each attempt is a debug line, and there are as many as pauses."""
    caplog.set_level(logging.DEBUG, "kvwire.server.throttled_log")
    loop = asyncio.get_running_loop()
    async with served(KVWIRE, METHODS) as address:
        with clients(1) as (newcomer,):
            with descriptors(3), takes(2 * listener.PAUSE_SECONDS):
                await soon(loop.sock_connect(newcomer, (address.split(":")[0], int(address.split(":")[1]))))
                await eventually(lambda: len(logged(caplog)) >= 3)
            await loop.sock_sendall(newcomer, h2.PREFACE + h2.settings())
            assert await heard(newcomer)
