"""Tests of peers that do not speak gRPC, and of a server that runs out of file descriptors."""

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
from tests.wire.pairs import WIRES, Context, path, rpc_error, service, soon, unary_unary
from tests.wire.serving import served

KVWIRE = WIRES[-1]
TLS_HELLO = b"\x16\x03\x01\x00\xa5\x01\x00\x00\xa1\x03\x03" + bytes(160)


async def echo(request: bytes, context: Context) -> bytes:
    return request


METHODS = service(Echo=unary_unary(echo))


def logged(caplog: pytest.LogCaptureFixture) -> list[logging.LogRecord]:
    """Return kvwire's records. asyncio may log about the garbage of an earlier test at any time."""
    return [record for record in caplog.records if record.name.startswith("kvwire")]


async def exchange(address: str, sent: bytes) -> bytes:
    """Send `sent`, half-close, and return everything that the server responds."""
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
async def test_non_grpc_client_gets_http1_error_and_is_not_logged(
    sent: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    """A client that sends nothing, or only a prefix of the HTTP/2 preface, gets no response."""
    caplog.set_level(logging.INFO)
    async with served(KVWIRE, METHODS) as address:
        answer = await exchange(address, sent)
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
async def test_client_reports_server_that_does_not_speak_grpc(answer: bytes) -> None:
    """For a web server or a TLS port, "connection reset" would wrongly point to the network."""

    async def answers(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(10)
        writer.write(answer)
        writer.close()

    async with await asyncio.start_server(answers, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        async with kvwire.insecure_channel(f"127.0.0.1:{port}") as channel:
            error = await rpc_error(channel.unary_unary(path("Echo"))(b""))
    assert "the server is not a gRPC server, or it expects TLS" in (error.details() or "")


async def test_protocol_violations_log_one_warning_per_minute(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """A peer must not be able to fill the disk. The other violations are logged at debug level."""
    caplog.set_level(logging.INFO)
    async with served(KVWIRE, METHODS) as address:
        for _ in range(5):
            await exchange(address, h2.PREFACE + h2.data(0, b"nonsense"))
    (record,) = logged(caplog)
    assert "closed the connection from ipv4:127.0.0.1:" in record.getMessage()


def test_throttled_log_reports_number_of_suppressed_warnings(
    caplog: pytest.LogCaptureFixture,
) -> None:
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
def descriptor_limit(limit: int | None = None) -> Iterator[None]:
    """Lower the file descriptor limit to `limit`, or to just above the highest open descriptor."""
    limit = max(map(int, os.listdir("/proc/self/fd"))) + 1 if limit is None else limit
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def exhaust_descriptors(held: contextlib.ExitStack) -> None:
    """Allocate all remaining file descriptors."""
    with contextlib.suppress(OSError):
        while True:
            held.callback(os.close, os.dup(0))


@contextlib.contextmanager
def clients(count: int) -> Iterator[list[socket.socket]]:
    """Create client sockets while file descriptors are still available."""
    with contextlib.ExitStack() as stack:
        made = [stack.enter_context(socket.socket()) for _ in range(count)]
        for sock in made:
            sock.setblocking(False)
        yield made


async def first_bytes(sock: socket.socket) -> bytes:
    """Return the first bytes from the server, or b"" if it closes the connection."""
    with contextlib.suppress(ConnectionResetError):
        return await soon(asyncio.get_running_loop().sock_recv(sock, 1000))
    return b""


async def test_server_out_of_descriptors_closes_new_connections_and_keeps_serving(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """New clients can fail over immediately, and the server logs one warning."""
    loop = asyncio.get_running_loop()
    async with served(KVWIRE, METHODS) as address, kvwire.insecure_channel(address) as channel:
        call = channel.unary_unary(path("Echo"))
        host_port = address.split(":")
        assert await soon(call(b"before")) == b"before"
        with clients(5) as sockets, descriptor_limit(), contextlib.ExitStack() as held:
            for new_client in sockets:
                exhaust_descriptors(held)  # Other code may have released descriptors meanwhile.
                await soon(loop.sock_connect(new_client, (host_port[0], int(host_port[1]))))
                assert await first_bytes(new_client) == b""
            assert await soon(call(b"meanwhile")) == b"meanwhile"
        async with kvwire.insecure_channel(address) as another:
            assert await soon(another.unary_unary(path("Echo"))(b"after")) == b"after"
    (record,) = [record for record in logged(caplog) if record.levelno >= logging.WARNING]
    assert record.getMessage().startswith("cannot accept new connections: Too many open files")


async def test_server_pauses_accepting_when_it_cannot_accept_and_close(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The server must not spin: it makes one attempt and logs one line per pause."""
    caplog.set_level(logging.DEBUG, "kvwire.server.throttled_log")
    loop = asyncio.get_running_loop()
    async with served(KVWIRE, METHODS) as address:
        with clients(1) as (new_client,):
            with descriptor_limit(3), takes(2 * listener.PAUSE_SECONDS):
                await soon(loop.sock_connect(new_client, (address.split(":")[0], int(address.split(":")[1]))))
                await eventually(lambda: len(logged(caplog)) >= 3)
            await loop.sock_sendall(new_client, h2.PREFACE + h2.settings())
            assert await first_bytes(new_client)
