"""A pool of connections, with at most one connection to each node."""

from __future__ import annotations

from kvclient._async.connection import Connection
from kvclient._backend import async_ as _backend
from kvclient._health import Health
from kvclient.errors import ClientClosed
from kvclient.uri import ClusterUri


class ConnectionPool:
    """Opens a connection to a node when it is first needed, and keeps it until the pool is closed."""

    def __init__(self, uri: ClusterUri, health: Health) -> None:
        self._uri = uri
        self._health = health
        self._mutex = _backend.Mutex()
        self.is_closed = False
        self.background = _backend.Background()
        self.connections: dict[str, Connection] = {}

    def get(self, node: str) -> Connection:
        """Return the connection to "host:port". Raises `ClientClosed`."""
        connection = self.connections.get(node)
        if connection is not None:
            return connection
        with self._mutex:
            if self.is_closed:
                raise ClientClosed("the client is closed", definite=True, node=node)
            if node not in self.connections:
                self.connections[node] = Connection(node, self._uri, self._health.of(node), self.background)
            return self.connections[node]

    def on_interrupted(self) -> None:
        """Repair the connections after an exception from a signal handler."""
        for connection in list(self.connections.values()):
            connection.on_interrupted()

    def detach(self) -> list[Connection]:
        """Refuse further use, and return the connections without closing them."""
        with self._mutex:
            self.is_closed = True
            connections = list(self.connections.values())
            self.connections = {}
        return connections

    async def close(self) -> None:
        """Close all connections. Calls in flight fail with `ClientClosed`."""
        for connection in self.detach():
            await connection.close()
        await self.background.close()
