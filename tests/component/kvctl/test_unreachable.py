"""Why no node answers, with real sockets on which somebody else listens."""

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
from kvctl.remote.connection_errors import look_at, nobody_answers
from tests.component.kvctl.admin_cluster import AdminCluster
from tests.support.kvctl_runner import Run


@pytest.fixture(autouse=True)
def long_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a listener that a busy machine delays from being reported as silent."""
    monkeypatch.setattr(connection_errors, "PROBE_TIMEOUT_S", 60.0)


@contextlib.contextmanager
def listener(answer: Callable[[socket.socket], None]) -> Iterator[str]:
    """The address of somebody who takes connections, and does this with each."""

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


def says(text: bytes) -> Callable[[socket.socket], None]:
    """Whoever asks gets this."""

    def answer(connection: socket.socket) -> None:
        connection.recv(1000)
        connection.sendall(text)

    return answer


def shakes_hands(connection: socket.socket) -> None:
    """A server with TLS; it hangs up on everything else."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trustme.CA().issue_cert("localhost").configure_cert(context)
    with context.wrap_socket(connection, server_side=True) as wrapped:
        wrapped.recv(1)


def says_nothing(connection: socket.socket) -> None:
    """Until the caller has left."""
    while connection.recv(1000):
        pass


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        (
            says(b"HTTP/1.1 200 OK\r\n\r\n# TYPE kvnode_node info\nkvnode_node_info 1\n"),
            connection_errors.METRICS,
        ),
        (says(b"HTTP/1.0 404 Not Found\r\n\r\n"), connection_errors.HTTP),
        (says(b"-ERR unknown command\r\n"), connection_errors.STRANGER),
        (shakes_hands, connection_errors.TLS),
        (says_nothing, connection_errors.SILENT),
    ],
    ids=["metrics", "http", "another protocol", "tls", "silence"],
)
def test_address_of_somebody_else_says_who_it_is(
    answer: Callable[[socket.socket], None], said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """None of them is a refused connection."""
    if said == connection_errors.SILENT:
        monkeypatch.setattr(connection_errors, "PROBE_TIMEOUT_S", 0.05)
    with listener(answer) as address:
        assert look_at(address) == said


async def test_address_of_a_node_is_right_on_both_transports(cluster: AdminCluster) -> None:
    """It speaks HTTP/2, whatever else it answers: what went wrong there is told in gRPC's words."""
    server = kvwire.server()
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        assert await asyncio.to_thread(look_at, f"127.0.0.1:{port}") == ""
    finally:
        await server.stop(None)
    address = f"127.0.0.1:{cluster.nodes['n1'].port}"
    assert look_at(address) == ""
    assert nobody_answers([address], "it stops").message == f"cannot reach a node at {address}: it stops"


def test_addresses_that_fail_differently_are_told_apart() -> None:
    """One reason is said once, for all."""
    assert nobody_answers(["127.0.0.1:9", "127.0.0.1:7"], "?").message == (
        "cannot reach a node at 127.0.0.1:9, 127.0.0.1:7: connection refused"
    )
    with listener(says(b"HTTP/1.1 400 Bad Request\r\n\r\n")) as address:
        failure = nobody_answers(["127.0.0.1:9", address], "?")
    assert failure.message == (
        f"cannot reach any node: at 127.0.0.1:9 connection refused; at {address} it speaks HTTP/1, not gRPC"
    )
    assert "node.listen" in failure.hint


def test_bench_at_a_wrong_port_says_so(run: Run) -> None:
    """Its processes connect by themselves; what they could not do is told in the same words."""
    with listener(says(b"HTTP/1.1 400 Bad Request\r\n\r\n")) as address:
        result = run("bench", "-e", address, "--duration", "1s", "--timeout", "1")
    assert (result.code, "it speaks HTTP/1, not gRPC" in result.err) == (4, True)


def test_commands_at_an_unknown_host_or_a_wrong_port_say_so(run: Run) -> None:
    """Those that ask the cluster, and those that use the SDK."""
    with listener(says(b"HTTP/1.1 400 Bad Request\r\n\r\n")) as address:
        for command in (("liveness",), ("get", "key")):
            result = run(*command, "-e", address)
            assert (result.code, "it speaks HTTP/1, not gRPC" in result.err) == (4, True)
            result = run(*command, "-e", "no-such-host.invalid:7401")
            assert (result.code, "the host name does not resolve" in result.err) == (4, True)
            result = run(*command, "-e", f"http://{address}")
            assert (result.code, result.err.endswith(f"hint: write {address}\n")) == (2, True)
