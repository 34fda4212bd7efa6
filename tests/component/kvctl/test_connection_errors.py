"""Tests the diagnosis of connection failures, using real sockets served by other protocols."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import socketserver
import ssl
import threading
from collections.abc import Callable, Iterator

import pytest
import trustme

import kvwire
from kvctl.remote import connection_errors
from kvctl.remote.connection_errors import diagnose_endpoint, unreachable_error
from tests.component.kvctl.admin_cluster import AdminCluster
from tests.support.kvctl_runner import Run


@pytest.fixture(autouse=True)
def long_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the probe timeout, so that a listener on a busy machine is not reported as unresponsive."""
    monkeypatch.setattr(connection_errors, "PROBE_TIMEOUT_S", 60.0)


@contextlib.contextmanager
def listener(answer: Callable[[socket.socket], None]) -> Iterator[str]:
    """Start a TCP server that calls `answer` for each connection, and yield its address."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with contextlib.suppress(OSError):
                answer(self.request)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()
            thread.join()


def replies_with(text: bytes) -> Callable[[socket.socket], None]:
    """Return a connection handler that replies with `text`."""

    def answer(connection: socket.socket) -> None:
        connection.recv(1000)
        connection.sendall(text)

    return answer


def speaks_tls(connection: socket.socket) -> None:
    """Perform a TLS handshake, which fails for a plaintext client."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trustme.CA().issue_cert("localhost").configure_cert(context)
    with context.wrap_socket(connection, server_side=True) as wrapped:
        wrapped.recv(1)


def never_replies(connection: socket.socket) -> None:
    """Read without replying until the client disconnects."""
    while connection.recv(1000):
        pass


@pytest.mark.parametrize(
    ("answer", "diagnosis"),
    [
        (
            replies_with(b"HTTP/1.1 200 OK\r\n\r\n# TYPE kvnode_node info\nkvnode_node_info 1\n"),
            connection_errors.METRICS,
        ),
        (replies_with(b"HTTP/1.0 404 Not Found\r\n\r\n"), connection_errors.HTTP),
        (replies_with(b"-ERR unknown command\r\n"), connection_errors.OTHER_PROTOCOL),
        (speaks_tls, connection_errors.TLS),
        (never_replies, connection_errors.UNRESPONSIVE),
    ],
    ids=["metrics", "http", "another protocol", "tls", "silence"],
)
def test_diagnosis_identifies_other_protocols(
    answer: Callable[[socket.socket], None], diagnosis: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if diagnosis == connection_errors.UNRESPONSIVE:
        monkeypatch.setattr(connection_errors, "PROBE_TIMEOUT_S", 0.05)
    with listener(answer) as address:
        assert diagnose_endpoint(address) == diagnosis


async def test_diagnosis_accepts_http2_servers_of_both_transports(cluster: AdminCluster) -> None:
    """For an HTTP/2 server, the error keeps gRPC's own message."""
    server = kvwire.server()
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        assert await asyncio.to_thread(diagnose_endpoint, f"127.0.0.1:{port}") == ""
    finally:
        await server.stop(None)
    address = f"127.0.0.1:{cluster.nodes['n1'].port}"
    assert diagnose_endpoint(address) == ""
    assert unreachable_error([address], "it stops").message == f"cannot reach a node at {address}: it stops"


def test_error_lists_reason_per_address_only_if_reasons_differ() -> None:
    assert unreachable_error(["127.0.0.1:9", "127.0.0.1:7"], "?").message == (
        "cannot reach a node at 127.0.0.1:9, 127.0.0.1:7: connection refused"
    )
    with listener(replies_with(b"HTTP/1.1 400 Bad Request\r\n\r\n")) as address:
        failure = unreachable_error(["127.0.0.1:9", address], "?")
    assert failure.message == (
        f"cannot reach any node: at 127.0.0.1:9 connection refused; at {address} it speaks HTTP/1, not gRPC"
    )
    assert "node.listen" in failure.hint


def test_bench_diagnoses_wrong_port(run: Run) -> None:
    """The benchmark's worker processes open their own connections."""
    with listener(replies_with(b"HTTP/1.1 400 Bad Request\r\n\r\n")) as address:
        result = run("bench", "-e", address, "--duration", "1s", "--timeout", "1")
    assert (result.code, "it speaks HTTP/1, not gRPC" in result.err) == (4, True)


def test_commands_diagnose_unknown_host_and_wrong_port(run: Run) -> None:
    """`liveness` calls an admin RPC, and `get` uses the SDK."""
    with listener(replies_with(b"HTTP/1.1 400 Bad Request\r\n\r\n")) as address:
        for command in (("liveness",), ("get", "key")):
            result = run(*command, "-e", address)
            assert (result.code, "it speaks HTTP/1, not gRPC" in result.err) == (4, True)
            result = run(*command, "-e", "no-such-host.invalid:7401")
            assert (result.code, "the host name does not resolve" in result.err) == (4, True)
            result = run(*command, "-e", f"http://{address}")
            assert (result.code, result.err.endswith(f"hint: write kv://{address}\n")) == (2, True)
