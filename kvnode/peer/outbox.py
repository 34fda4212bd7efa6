"""Routes the shards' outgoing messages to the client of each peer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable
from typing import Any

from kvnode.peer.client import PeerClient
from kvnode.peer.heartbeats import Heartbeats
from kvnode.peer.snapshots import Snapshots
from kvnode.runtime.catch_up import CatchUp
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.types import NodeName, Shard


class PeerOutbox:
    """The implementation of `driver.Outbox`. It drops messages for nodes that are not members."""

    def __init__(
        self,
        make_client: Callable[[NodeName], PeerClient],
        peers: Iterable[NodeName],
        heartbeats: Heartbeats,
        snapshots: Snapshots,
        catch_up: CatchUp,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._make_client = make_client
        self._heartbeats = heartbeats
        self._snapshots = snapshots
        self._catch_up = catch_up
        self._clients = {name: make_client(name) for name in peers}
        self._stopping = BackgroundTasks(loop)
        self._started = False

    def set_peers(self, peers: Collection[NodeName]) -> None:
        """Create clients for new members, and stop those of removed members."""
        for name in [name for name in self._clients if name not in peers]:
            self._stopping.start(self._clients.pop(name).stop(), f"stop the client for {name}")
        for name in peers:
            if name not in self._clients:
                client = self._make_client(name)
                self._clients[name] = client
                if self._started:
                    client.start()

    def start(self) -> None:
        """Start all clients."""
        self._started = True
        for client in self._clients.values():
            client.start()

    def stop(self) -> asyncio.Future[Any]:
        """Stop all clients, and return a future that completes when they have stopped."""
        return asyncio.gather(*[client.stop() for client in self._clients.values()], self._stopping.finish())

    def send(self, shard: Shard, to: NodeName, message: object) -> None:
        """Send a `RequestVoteRequest` or a `TimeoutNowRequest`."""
        if to in self._clients:
            self._clients[to].send(shard, message)

    def want_append(self, shard: Shard, to: NodeName) -> None:
        """Note that the shard has an append for the peer. The next `pump` sends it."""
        if to in self._clients:
            self._clients[to].appends.want(shard)

    def pump(self) -> None:
        """Send the heartbeat round and the appends that have been requested."""
        self._heartbeats.pump()
        for client in self._clients.values():
            client.appends.pump()

    def want_snapshot(self, shard: Shard, to: NodeName) -> None:
        """Start to send the peer a snapshot of the shard."""
        if to in self._clients:
            self._clients[to].want_snapshot(shard, self._snapshots.send)

    def want_window(self, shard: Shard, to: NodeName) -> None:
        """Start to read the entries that the peer needs from the WAL."""
        self._catch_up.want_window(shard, to)

    def want_eventual(self, at_once: bool) -> None:
        """Schedule the replication of eventual writes to all peers."""
        for client in self._clients.values():
            client.want_eventual(at_once)

    def want_round(self) -> None:
        """Request a heartbeat round for waiting strong reads."""
        self._heartbeats.want_round()
