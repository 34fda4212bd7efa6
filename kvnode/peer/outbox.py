"""Everything that leaves for peers, by peer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable
from typing import Any

from kvnode.peer.client import PeerClient
from kvnode.peer.heartbeats import Heartbeats
from kvnode.peer.snapshots import Snapshots
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.types import NodeName, Shard


class PeerOutbox:
    """Hands what the shards want sent to the links; see `driver.Outbox`."""

    def __init__(
        self,
        make_link: Callable[[NodeName], PeerClient],
        peers: Iterable[NodeName],
        heartbeats: Heartbeats,
        snapshots: Snapshots,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._make_link = make_link
        self._heartbeats = heartbeats
        self._snapshots = snapshots
        self._links = {name: make_link(name) for name in peers}
        self._ending = BackgroundTasks(loop)
        self._started = False

    def set_peers(self, peers: Collection[NodeName]) -> None:
        """The cluster's members have changed."""
        for name in [name for name in self._links if name not in peers]:
            self._ending.start(self._links.pop(name).stop(), f"end the link to {name}")
        for name in peers:
            if name not in self._links:
                link = self._links[name] = self._make_link(name)
                if self._started:
                    link.start()

    def start(self) -> None:
        """Begins to send."""
        self._started = True
        for link in self._links.values():
            link.start()

    def stop(self) -> asyncio.Future[Any]:
        """Ends all sending."""
        return asyncio.gather(*[link.stop() for link in self._links.values()], self._ending.finish())

    def send(self, shard: Shard, to: NodeName, message: object) -> None:
        """A vote request, or the word to campaign."""
        if to in self._links:
            self._links[to].send(shard, message)

    def want_append(self, shard: Shard, to: NodeName) -> None:
        """The shard has entries for the peer."""
        if to in self._links:
            self._links[to].appends.want(shard)

    def pump(self) -> None:
        """Everything wanted so far may leave."""
        self._heartbeats.pump()
        for link in self._links.values():
            link.appends.pump()

    def want_snapshot(self, shard: Shard, to: NodeName) -> None:
        """The peer needs the shard's snapshot."""
        if to in self._links:
            self._links[to].want_snapshot(shard, self._snapshots.send)

    def want_eventual(self, at_once: bool) -> None:
        """Eventual writes wait to be passed on."""
        for link in self._links.values():
            link.want_eventual(at_once)

    def want_round(self) -> None:
        """Strong reads wait for a heartbeat round."""
        self._heartbeats.want_round()
