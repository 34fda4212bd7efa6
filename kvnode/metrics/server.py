"""The HTTP server that exposes `/metrics` to Prometheus, and `/livez` and `/readyz` to supervisors.

The server runs on its own thread and event loop. Formatting a scrape therefore does not block the node's
event loop, and the server can return 503 when that loop is stuck, which Prometheus counts as down. Only the
values are read on the node's loop, by `Metrics.read`.

The server starts before the node, so that it answers probes during a long replay of the WAL.

The server supports GET and HEAD, without keep-alive or request bodies. It limits the size of a request, the
duration of a connection, and the numbers of connections and concurrent scrapes.
"""

from __future__ import annotations

import asyncio
import html
import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple

import structlog
from prometheus_client import make_wsgi_app

from kvcommon.addresses import as_target
from kvnode.limits import METRICS_CONNECTIONS_MAX as CONNECTIONS_MAX
from kvnode.metrics.registry import Exposition, Metrics
from kvnode.runtime.http_server import PLAIN_TEXT, Headers, HttpConnection, Request, SingleRequestServer
from kvnode.startup_errors import cannot_listen
from kvnode.types import Seconds
from kvwire.core import addresses
from kvwire.server.listener import Listener

logger = structlog.get_logger(__name__)

SCRAPES_MAX = 4
"""The limit on concurrent scrapes. Each costs milliseconds of CPU time, so further ones get a 503."""
CONNECTION_TIME_MAX: Seconds = 10.0
"""The time after which the server closes a connection, whatever its state."""
STOP_MAX: Seconds = 0.3
"""The longest time that `stop` waits for the thread. A daemon thread cannot keep the process alive."""
LOOP_WAIT_MAX: Seconds = 2.0
"""The longest time that a scrape waits for the event loop. Prometheus's default timeout is 10 seconds."""


class Response(NamedTuple):
    """An HTTP response."""

    status: int
    headers: Headers
    body: bytes


class RunningNode(NamedTuple):
    """The sources of a node that has started. The server reads both on the node's event loop."""

    metrics: Metrics
    why_not_ready: Callable[[], str]
    """Returns the reason why the node is not ready, or "" if it is."""


class MetricsServer:
    """Serves one node's metrics over HTTP from a background thread."""

    def __init__(self, listen: str, name: str, loop: asyncio.AbstractEventLoop) -> None:
        """Create the server without starting it.

        Args:
            listen: The "host:port" to listen on. Port 0 selects a free port.
            name: The node's name.
            loop: The node's event loop, on which the values are read.
        """
        self.node: RunningNode | str = "the node is starting"
        """The node, or a sentence that says why it is not running yet. Any thread may replace this."""
        self._listen = listen
        self._node_loop = loop
        self._name = name
        self._exposition = Exposition()
        self._app = make_wsgi_app(self._exposition.registry)
        self._scrapes = 0
        self._loop: asyncio.AbstractEventLoop
        self._stopping = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name="metrics", daemon=True)
        self._sockets: list[Any] = []

    def start(self) -> str:
        """Start listening and return the bound "host:port". Raise OSError if the address is unavailable."""
        try:
            self._sockets = addresses.listen(addresses.parse(as_target(self._listen)), reuse_port=False)
            for sock in self._sockets:
                sock.listen()  # An address conflict may only show here, not in bind().
        except (OSError, ValueError) as error:
            for sock in self._sockets:
                sock.close()
            raise cannot_listen(self._listen, "metrics.listen", error) from error
        self._loop = asyncio.new_event_loop()
        self._thread.start()
        host, _, _ = self._listen.rpartition(":")
        return f"{host}:{self._sockets[0].getsockname()[1]}"

    async def stop(self) -> None:
        """Close the listeners and all connections. Scrapes in flight get no response."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._stopping.set)
            await asyncio.get_running_loop().run_in_executor(None, self._thread.join, STOP_MAX)

    def _run(self) -> None:
        try:
            with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
                runner.run(self._serve())
        except Exception:
            logger.exception("the metrics server has crashed; restart the node to serve /metrics again")

    async def _serve(self) -> None:
        http = SingleRequestServer(self._loop, self._on_request, CONNECTIONS_MAX, CONNECTION_TIME_MAX)
        connect = partial(http.connect, "a client of the metrics port", {})
        listeners = [Listener(self._loop, sock, connect) for sock in self._sockets]
        await self._stopping.wait()
        for listener in listeners:
            listener.close()
        for connection in list(http.connections):
            connection.abort("the node is stopping")
        await http.stop(0)

    async def _on_request(self, connection: HttpConnection, request: Request) -> None:
        await connection.respond(*await self._respond(request))

    async def _respond(self, request: Request) -> Response:
        if request.method not in ("GET", "HEAD"):
            return text_response(405, "only GET and HEAD are allowed", ("Allow", "GET, HEAD"))
        if request.path == "/":
            return Response(200, [("Content-Type", "text/html; charset=utf-8")], index_page(self._name))
        if request.path not in ("/metrics", "/livez", "/readyz"):
            return text_response(404, "not found; the metrics are at /metrics")
        node = self.node
        if isinstance(node, str):  # A replay of the WAL blocks the node's event loop, which is no failure.
            return text_response(200 if request.path == "/livez" else 503, node)
        try:
            if request.path == "/metrics":
                return await self._scrape(request, node.metrics)
            problem = await self._on_node_loop(
                node.why_not_ready if request.path == "/readyz" else lambda: ""
            )
            return text_response(503 if problem else 200, problem or "ok")
        except TimeoutError:
            message = f"the node's event loop has not responded within {LOOP_WAIT_MAX:.0f} s"
            return text_response(503, message)
        except Exception as error:
            logger.exception("failed to collect metrics", path=request.path)
            message = f"failed to collect metrics: {error!r}; see the node's log"
            return text_response(500, message)

    async def _scrape(self, request: Request, metrics: Metrics) -> Response:
        if self._scrapes >= SCRAPES_MAX:
            message = f"{SCRAPES_MAX} scrapes are in progress already; try again later"
            return text_response(503, message)
        self._scrapes += 1
        try:
            readings = await self._on_node_loop(metrics.read)
        finally:
            self._scrapes -= 1
        # There is no await below, so concurrent scrapes cannot overwrite each other's samples.
        self._exposition.samples = readings
        headers = dict(request.headers)
        sent: list[Any] = []
        body = self._app(
            {
                "REQUEST_METHOD": "GET",
                "PATH_INFO": "/metrics",
                "QUERY_STRING": request.query,
                "HTTP_ACCEPT": headers.get("accept", ""),
                "HTTP_ACCEPT_ENCODING": headers.get("accept-encoding", ""),
            },
            lambda *head: sent.extend(head),
        )
        return Response(int(sent[0].split()[0]), sent[1], b"".join(body))

    async def _on_node_loop[T](self, read: Callable[[], T]) -> T:
        """Call `read` on the node's event loop. Raise `TimeoutError` after `LOOP_WAIT_MAX`."""
        future: Future[T] = Future()
        self._node_loop.call_soon_threadsafe(_complete, future, read)
        return await asyncio.wait_for(asyncio.wrap_future(future), LOOP_WAIT_MAX)


def _complete[T](future: Future[T], read: Callable[[], T]) -> None:
    if not future.set_running_or_notify_cancel():
        return  # The request has timed out.
    try:
        future.set_result(read())
    except Exception as error:
        future.set_exception(error)


def text_response(status: int, message: str, *headers: tuple[str, str]) -> Response:
    """Return a one-line text response."""
    return Response(status, [*PLAIN_TEXT, *headers], f"{message}\n".encode())


def index_page(name: str) -> bytes:
    """Return the HTML index page, which links to `/metrics`."""
    title = f"kvnode {html.escape(name)}"
    link = '<a href="/metrics">metrics</a>'
    return f"<!doctype html><title>{title}</title><h1>{title}</h1><p>{link}</p>\n".encode()
