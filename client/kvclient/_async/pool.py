"""A pool of connections, with one current connection to each address."""

from __future__ import annotations

import time

from kvclient._async.connection import Connection
from kvclient._backend import async_ as _backend
from kvclient._backend.channels import OPTIONS, SLOW_LINK_OPTIONS
from kvclient._health import Health
from kvclient.errors import ClientClosed
from kvclient.uri import ClusterUri

REPLACE_AFTER_S = 0.5
"""The age from which a connection may be replaced. It bounds the rate of new connections in an outage."""
DEGRADED_REPLACE_AFTER_S = 2.0
"""The same age for a connection that works but is slow. A forwarded port always leads to the same node."""
RETIRED_S_MIN = 1.0
"""The time for which a replaced connection stays open at least. A thread may be about to use it."""
SLOW_LINK_S = 60.0
"""The time for which pings may take long after one has timed out behind a large request.

It is limited, because the cause may have been a frozen node instead.
"""


class ConnectionPool:
    """Opens a connection to a node when it is first needed, and keeps it until the pool is closed."""

    def __init__(self, uri: ClusterUri, health: Health) -> None:
        self._uri = uri
        self._health = health
        self._mutex = _backend.Mutex()
        self.is_closed = False
        self.background = _backend.Background()
        self.connections: dict[str, Connection] = {}
        self.retired: dict[Connection, float] = {}
        """The replaced connections that are still open, each with the time of its replacement."""
        self.slow_link_until = 0.0
        """The time until which connections get `SLOW_LINK_OPTIONS`, or 0."""

    def get(self, node: str) -> Connection:
        """Return the connection to "host:port". Raises `ClientClosed`."""
        connection = self.connections.get(node)
        if connection is not None:
            return connection
        with self._mutex:
            if self.is_closed:
                raise ClientClosed("the client is closed", definite=True, node=node)
            if node not in self.connections:
                options = SLOW_LINK_OPTIONS if self.slow_link_until else OPTIONS
                self.connections[node] = Connection(
                    node, self._uri, self._health.of(node), self.background, options, self._on_slow_link
                )
            return self.connections[node]

    def replace(self, node: str, age_s_min: float = REPLACE_AFTER_S) -> None:
        """Use a new connection for later operations, which a load balancer may lead to another node.

        The operations in flight continue on the old one.
        """
        now = time.monotonic()
        with self._mutex:
            connection = self.connections.get(node)
            if connection is not None and connection.opened_at <= now - age_s_min:
                self.retired[connection] = now
                del self.connections[node]

    def _on_slow_link(self) -> None:
        self._set_slow_link_until(time.monotonic() + SLOW_LINK_S)

    def _set_slow_link_until(self, until: float) -> None:
        with self._mutex:
            if bool(until) != bool(self.slow_link_until):
                self.retired.update(dict.fromkeys(self.connections.values(), time.monotonic()))
                self.connections = {}
            self.slow_link_until = until

    async def tidy(self) -> None:
        """End the time of a slow link, and close the replaced connections that no operation uses any more."""
        now = time.monotonic()
        if 0 < self.slow_link_until <= now:
            self._set_slow_link_until(0.0)
        for connection, since in list(self.retired.items()):
            if connection.is_idle and now >= since + RETIRED_S_MIN:
                self.retired.pop(connection, None)
                await _backend.run_to_completion(connection.close)

    def on_interrupted(self) -> None:
        """Repair the connections after an exception from a signal handler."""
        for connection in [*self.connections.values(), *self.retired]:
            connection.on_interrupted()

    def detach(self) -> list[Connection]:
        """Refuse further use, and return the connections without closing them."""
        with self._mutex:
            self.is_closed = True
            connections = [*self.connections.values(), *self.retired]
            self.connections = {}
            self.retired = {}
        return connections

    async def close(self) -> None:
        """Close all connections. Calls in flight fail with `ClientClosed`."""
        for connection in self.detach():
            await connection.close()
        await self.background.close()
