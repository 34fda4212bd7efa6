"""Serves the console with uvicorn on the loopback interface."""

from __future__ import annotations

import socket

import uvicorn

from kvctl.cli.errors import usage
from kvctl.console.app import create_app
from kvctl.console.guard import Guard
from kvctl.console.rendering import TEMPLATES
from kvctl.console.sources import Sources

HOST = "127.0.0.1"
SHUTDOWN_S_MAX = 2
HEAD_SIZE_BYTES_MAX = 128 * 1024
"""The size of a request's line and headers. A URL holds up to three escaped keys, and htmx repeats it."""


class Server:
    """The console's web server. It accepts connections from the start, and responds while `run` runs."""

    def __init__(self, sources: Sources, port: int) -> None:
        try:
            self._socket = socket.create_server((HOST, port))
        except OSError as error:
            raise usage(
                f"cannot listen on {HOST}:{port}: {error.strerror}", "pass another --port, or none"
            ) from None
        # Accepted sockets inherit this. Without it, a body would wait for the delayed ACK of its headers.
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # The first page then finds its templates compiled and the nodes connected.
        if sources.cluster is not None:
            sources.cluster.refresh_overview()
        for name in ("base", "status", "parts", "cluster_views", "overview"):
            TEMPLATES.get_template(f"{name}.html")
        guard = Guard(create_app(sources))
        self.url = f"http://{HOST}:{self._socket.getsockname()[1]}/?token={guard.token}"
        config = uvicorn.Config(
            guard,
            access_log=False,  # It would contain the token and keys.
            h11_max_incomplete_event_size=HEAD_SIZE_BYTES_MAX,
            log_config=None,
            lifespan="off",
            loop="asyncio",
            proxy_headers=False,
            timeout_graceful_shutdown=SHUTDOWN_S_MAX,
            workers=1,
            ws="none",
        )
        self._server = uvicorn.Server(config)

    def run(self) -> None:
        """Serve until the process is interrupted."""
        self._server.run([self._socket])

    def close(self) -> None:
        self._socket.close()
