"""Tests of the `/metrics` HTTP server over real sockets, including limits and a stalled event loop."""

from __future__ import annotations

import asyncio
import gzip
import socket
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from kvnode.metrics import definitions as families
from kvnode.metrics import server
from kvnode.metrics.collectors import Sample
from kvnode.metrics.server import SCRAPES_MAX, MetricsServer, RunningNode

METRICS = b"GET /metrics HTTP/1.1\r\nHost: h\r\n\r\n"


@pytest.fixture(autouse=True)
def long_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a scrape that a busy machine delays from being answered with 503."""
    monkeypatch.setattr(server, "LOOP_WAIT_MAX", 60.0)


class FakeLoop:
    """A fake event loop that runs callbacks immediately if `responsive` is set, and otherwise on `run()`."""

    def __init__(self, *, responsive: bool) -> None:
        self.responsive = responsive
        self.waiting: list[Callable[[], None]] = []

    def call_soon_threadsafe(self, callback: Callable[..., None], *args: Any) -> None:
        self.waiting.append(lambda: callback(*args))
        if self.responsive:
            self.run()

    def run(self) -> None:
        waiting = self.waiting
        self.waiting = []
        for callback in waiting:
            callback()


class FakeMetrics:
    """A fake metrics source that counts its reads and can raise an error."""

    def __init__(self) -> None:
        self.error: Exception | None = None
        self.reads = 0

    def read(self) -> list[Sample]:
        self.reads += 1
        if self.error is not None:
            raise self.error
        return [Sample(families.CALLS, (), 41.0 + self.reads), Sample(families.PEER_PHI, ("n2",), 0.5)]


class Endpoint:
    """A metrics server together with its fake source and event loop."""

    def __init__(self, values: FakeMetrics, loop: FakeLoop, listen: str = "127.0.0.1:0") -> None:
        metrics: Any = values
        node_loop: Any = loop
        self.values = values
        self.loop = loop
        self.problem = ""
        self.server = MetricsServer(listen, "n<1>", node_loop)
        self.server.node = RunningNode(metrics, lambda: self.problem)
        self.address = ""

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a connection to the server."""
        host, _, port = self.address.rpartition(":")
        return await asyncio.open_connection(host, int(port))

    async def send(self, request: bytes = METRICS) -> bytes:
        """Send `request` and return the whole response, or b"" if the connection is reset."""
        reader, writer = await self.connect()
        try:
            writer.write(request)
            return await reader.read()
        except ConnectionResetError:
            return b""
        finally:
            writer.close()


@asynccontextmanager
async def running_endpoint(*, responsive: bool = True) -> AsyncIterator[Endpoint]:
    """Run a metrics server on a free port."""
    endpoint = Endpoint(FakeMetrics(), FakeLoop(responsive=responsive))
    endpoint.address = endpoint.server.start()
    try:
        yield endpoint
    finally:
        await endpoint.server.stop()


def split_response(response: bytes) -> tuple[int, dict[str, str], bytes]:
    """Split a response into its status, its headers with lower-case names, and its body."""
    head, _, body = response.partition(b"\r\n\r\n")
    lines = head.decode().split("\r\n")
    headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines[1:])}
    assert int(headers["content-length"]) == len(body)
    return int(lines[0].split()[1]), headers, body


async def test_scrape_returns_prometheus_text_by_default() -> None:
    """Each scrape reads fresh values and includes the process metrics."""
    async with running_endpoint() as endpoint:
        status, headers, body = split_response(await endpoint.send())
        assert status == 200
        assert headers["content-type"].startswith("text/plain; version=0.0.4")
        assert b"kvnode_grpc_calls_total 42.0\n" in body
        assert b'kvnode_peer_phi{peer="n2"} 0.5\n' in body
        assert b"process_resident_memory_bytes" in body
        assert b"kvnode_grpc_calls_total 43.0\n" in split_response(await endpoint.send())[2]


async def test_scrape_honours_openmetrics_and_gzip_accept_headers() -> None:
    async with running_endpoint() as endpoint:
        request = (
            b"GET /metrics HTTP/1.1\r\nHost: h\r\n"
            b"Accept: application/openmetrics-text;version=1.0.0\r\nAccept-Encoding: gzip\r\n\r\n"
        )
        status, headers, body = split_response(await endpoint.send(request))
        assert status == 200
        assert headers["content-type"].startswith("application/openmetrics-text; version=1.0.0")
        assert headers["content-encoding"] == "gzip"
        assert gzip.decompress(body).endswith(b"# EOF\n")


async def probe(endpoint: Endpoint, path: str) -> tuple[int, str]:
    """Return the status and the text of the response to a GET request."""
    status, _, body = split_response(await endpoint.send(METRICS.replace(b"/metrics", path.encode())))
    return status, body.decode().strip()


async def test_starting_node_is_alive_but_not_ready_even_while_its_event_loop_is_blocked() -> None:
    async with running_endpoint(responsive=False) as endpoint:
        endpoint.server.node = "the node is starting"
        answers = [await probe(endpoint, path) for path in ("/livez", "/readyz", "/metrics")]
        assert answers == [(status, "the node is starting") for status in (200, 503, 503)]


async def test_node_that_is_not_ready_is_still_alive() -> None:
    async with running_endpoint() as endpoint:
        assert await probe(endpoint, "/readyz") == (200, "ok")
        endpoint.problem = "no leader of shard 3"
        assert await probe(endpoint, "/readyz") == (503, "no leader of shard 3")
        assert await probe(endpoint, "/livez") == (200, "ok")


async def test_running_node_with_a_stuck_event_loop_is_not_alive(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvnode.metrics.server.LOOP_WAIT_MAX", 0.05)
    async with running_endpoint(responsive=False) as endpoint:
        assert (await probe(endpoint, "/livez"))[0] == 503


async def test_head_request_returns_headers_without_body() -> None:
    async with running_endpoint() as endpoint:
        head, _, body = (await endpoint.send(METRICS.replace(b"GET", b"HEAD"))).partition(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 200 ")
        assert b"Content-Length: 0" not in head
        assert body == b""


async def test_name_parameter_filters_metrics() -> None:
    async with running_endpoint() as endpoint:
        _, _, body = split_response(
            await endpoint.send(b"GET /metrics?name[]=kvnode_peer_phi HTTP/1.1\r\nHost: h\r\n\r\n")
        )
        assert [line for line in body.splitlines() if not line.startswith(b"#")] == [
            b'kvnode_peer_phi{peer="n2"} 0.5'
        ]


@pytest.mark.parametrize(
    ("request_", "status", "fragment"),
    [
        (b"GET / HTTP/1.1\r\nHost: h\r\n\r\n", 200, b'kvnode n&lt;1&gt;</h1><p><a href="/metrics">'),
        (b"GET /other HTTP/1.1\r\nHost: h\r\n\r\n", 404, b"are at /metrics"),
        (b"GET /metrics/ HTTP/1.1\r\nHost: h\r\n\r\n", 404, b"are at /metrics"),
        (b"POST /metrics HTTP/1.1\r\nHost: h\r\nContent-Length: 0\r\n\r\n", 405, b"only GET"),
        (b"GET / HTTP/1.0\r\n\r\n", 200, b"<h1>"),
        (b"GET /metrics HTTP/1.1\r\n\r\n", 400, b"no Host header"),
        (b"GET /metrics\r\n\r\n", 400, b"malformed HTTP"),
        (b"\x16\x03\x01\r\n\r\n", 400, b"malformed HTTP"),
        (b"GET /metrics HTTP/2.0\r\n\r\n", 400, b"malformed HTTP"),
        pytest.param(b"x" * 100_000, 431, b"too large", id="oversized"),
    ],
)
async def test_other_requests_do_not_read_metrics(request_: bytes, status: int, fragment: bytes) -> None:
    async with running_endpoint() as endpoint:
        response = split_response(await endpoint.send(request_))
        assert response[0] == status
        assert fragment in response[2]
        assert endpoint.values.reads == 0


async def test_stalled_event_loop_returns_503(monkeypatch: pytest.MonkeyPatch) -> None:
    """The abandoned scrape reads nothing when the loop resumes, and the next scrape succeeds."""
    monkeypatch.setattr(server, "LOOP_WAIT_MAX", 0.01)
    async with running_endpoint(responsive=False) as endpoint:
        status, _, body = split_response(await endpoint.send())
        assert status == 503
        assert b"event loop has not responded" in body
        endpoint.loop.run()
        assert endpoint.values.reads == 0
        monkeypatch.setattr(server, "LOOP_WAIT_MAX", 10.0)
        endpoint.loop.responsive = True
        assert split_response(await endpoint.send())[0] == 200


async def test_collector_error_returns_500_and_server_keeps_running() -> None:
    async with running_endpoint() as endpoint:
        endpoint.values.error = KeyError("shard")
        status, _, body = split_response(await endpoint.send())
        assert status == 500
        assert b"KeyError('shard')" in body
        endpoint.values.error = None
        assert split_response(await endpoint.send())[0] == 200


async def test_scrapes_over_the_concurrency_limit_return_503() -> None:
    async with running_endpoint(responsive=False) as endpoint:
        first = [asyncio.ensure_future(endpoint.send()) for _ in range(SCRAPES_MAX)]
        while len(endpoint.loop.waiting) < SCRAPES_MAX:
            await asyncio.sleep(0)
        refused = await asyncio.gather(*(endpoint.send() for _ in range(20)))
        assert {split_response(response)[0] for response in refused} == {503}
        assert b"scrapes are in progress" in split_response(refused[0])[2]
        endpoint.loop.run()
        assert {split_response(response)[0] for response in await asyncio.gather(*first)} == {200}
        assert endpoint.values.reads == SCRAPES_MAX
        endpoint.loop.responsive = True
        assert [split_response(await endpoint.send())[0] for _ in range(SCRAPES_MAX + 1)] == [200] * (
            SCRAPES_MAX + 1
        )


async def test_connections_over_the_limit_are_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Idle clients cannot exhaust memory, and their slots are reused after they disconnect."""
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 2)
    async with running_endpoint() as endpoint:
        idle = [await endpoint.connect() for _ in range(2)]
        assert await endpoint.send() == b""
        for _, writer in idle:
            writer.write(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n")
        for reader, writer in idle:
            assert split_response(await reader.read())[0] == 200
            writer.close()
        response = b""
        while not response:  # The server thread frees the slots asynchronously.
            response = await endpoint.send()
        assert split_response(response)[0] == 200


@pytest.mark.parametrize("sent", [b"", b"GET /met"])
async def test_incomplete_request_is_closed_without_response(
    sent: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "CONNECTION_TIME_MAX", 0.05)
    async with running_endpoint() as endpoint:
        assert await endpoint.send(sent) == b""
        assert endpoint.values.reads == 0


async def test_address_in_use_raises_actionable_error() -> None:
    async with running_endpoint() as endpoint:
        second = Endpoint(FakeMetrics(), FakeLoop(responsive=True), endpoint.address)
        expected = r"cannot listen on 127\.0\.0\.1:\d+: the address is already in use.*change metrics\.listen"
        with pytest.raises(OSError, match=expected):
            second.server.start()
        await second.server.stop()


async def test_stop_closes_listener_and_scrapes_in_flight() -> None:
    """A second `stop()` is a no-op."""
    endpoint = Endpoint(FakeMetrics(), FakeLoop(responsive=False))
    endpoint.address = endpoint.server.start()
    in_flight = asyncio.ensure_future(endpoint.send())
    while not endpoint.loop.waiting:
        await asyncio.sleep(0)
    await endpoint.server.stop()
    assert await in_flight == b""
    with pytest.raises(ConnectionRefusedError):
        await endpoint.send()
    await endpoint.server.stop()


async def test_client_that_half_closes_gets_its_response() -> None:
    async with running_endpoint(responsive=False) as endpoint:
        reader, writer = await endpoint.connect()
        writer.write(METRICS)
        writer.write_eof()
        while not endpoint.loop.waiting:
            await asyncio.sleep(0)
        assert (await probe(endpoint, "/"))[0] == 200  # The server has now seen the half-close.
        endpoint.loop.run()
        assert split_response(await reader.read())[0] == 200
        writer.close()


@pytest.mark.parametrize("sent", [b"", b"GET /met"])
async def test_client_that_half_closes_before_its_request_is_complete_is_disconnected(
    sent: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "CONNECTION_TIME_MAX", 3_600)
    monkeypatch.setattr("kvnode.runtime.http_server.HEAD_TIMEOUT", 3_600)
    async with running_endpoint() as endpoint:
        reader, writer = await endpoint.connect()
        writer.write(sent)
        writer.write_eof()
        assert await asyncio.wait_for(reader.read(), 60) == b""
        writer.close()


async def test_request_keeps_its_place_after_a_reset_so_that_a_stuck_loop_gets_no_further_work(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 1)
    monkeypatch.setattr(server, "CONNECTION_TIME_MAX", 3_600)
    index = METRICS.replace(b"/metrics", b"/")
    async with running_endpoint(responsive=False) as endpoint:
        _, writer = await endpoint.connect()
        writer.write(METRICS)
        while not endpoint.loop.waiting:
            await asyncio.sleep(0)
        no_linger = struct.pack("ii", 1, 0)
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, no_linger)
        writer.close()
        await writer.wait_closed()
        assert [await endpoint.send(index) for _ in range(3)] == [b""] * 3
        endpoint.loop.run()
        while not await endpoint.send(index):  # The server thread frees the place asynchronously.
            pass
