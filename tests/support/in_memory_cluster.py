"""Runs real nodes on one event loop in virtual time, with a simulated disk and network and no gRPC server."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from typing import Any

from kvapi.v1 import kv_pb2
from kvnode.config.settings import Cluster, Config, Replication
from kvnode.config.settings import Node as NodeConfig
from kvnode.environment import Environment
from kvnode.node import Node
from kvnode.peer.rpcs import deserializer_of, serializer_of
from kvnode.peer.transport import PeerUnreachable, PostsByCall
from kvnode.runtime.request_context import RequestContext
from tests.sim.disk import SimulatedDisk
from tests.sim.loop import SimulatedLoop, run
from tests.support.cluster_map import bootstrap_map
from tests.support.memory_store import MemoryStore
from tests.support.node_services import dispatch

EPOCH_MS = 1_700_000_000_000
SHARDS = 4


class InMemoryTransport(PostsByCall):
    """A transport that delivers a serialized copy of each message immediately, unless a node is cut off."""

    def __init__(self, cluster: InMemoryCluster, name: str) -> None:
        super().__init__()
        self._cluster = cluster
        self._name = name

    def _node(self, to: str) -> Node:
        if {to, self._name} & self._cluster.cut_off:
            raise PeerUnreachable(f"{to} is cut off", refused=self._cluster.cut_off_is_dead)
        return self._cluster.nodes[to]

    async def call(self, to: str, request: Any, timeout: float) -> Any:
        response = await self._node(to).peer_handler.handle(copied(request))
        self._node(to)
        return copied(response)

    async def install_snapshot(self, to: str, requests: AsyncIterable[Any], timeout: float) -> Any:

        async def chunks() -> AsyncIterator[Any]:
            async for request in requests:
                yield copied(request)

        return await self._node(to).peer_handler.install_snapshot(chunks())

    async def forward(self, to: str, request: Any, timeout: float, hops: int) -> Any:
        node = self._node(to)
        return copied(
            await dispatch(node.kv, copied(request), RequestContext(node.loop.time() + timeout, hops))
        )

    async def close(self) -> None:
        """Do nothing, because there are no connections."""


class InMemoryCluster:
    """Three nodes, each with a replica of every shard."""

    def __init__(self, loop: SimulatedLoop) -> None:
        self.loop = loop
        self.cut_off: set[str] = set()
        self.cut_off_is_dead = False
        """If true, calls to a node that is cut off fail as refused, as if its process had died."""
        members = {name: f"127.0.0.1:{7401 + at}" for at, name in enumerate(("n1", "n2", "n3"))}
        self.nodes = {name: self._node(name, members) for name in members}
        for node in self.nodes.values():
            node.start()

    def _node(self, name: str, members: dict[str, str]) -> Node:
        rng = self.loop.random(name)
        config = Config(
            node=NodeConfig(name=name, listen=members[name], data_dir="nowhere"),  # type: ignore[arg-type]
            cluster=Cluster(id="unit", shards=SHARDS, replication_factor=3, members=members),
            replication=Replication(entries_retained=1),
        )
        transport: Any = InMemoryTransport(self, name)
        disk: Any = SimulatedDisk(rng)
        env = Environment(
            loop=self.loop,
            disk=disk,
            store=MemoryStore(rng),
            log_worker=self.loop.worker(),
            store_worker=self.loop.worker(),
            transport=transport,
            wall_ms=lambda: EPOCH_MS + int(self.loop.time() * 1000),
            rng=rng,
            new_uid=lambda: f"{name}-disk1",
            on_fatal=_fail,
            on_removed=lambda: None,
        )
        return Node(config, env, bootstrap_map(config))

    async def until(self, condition: Callable[[], bool]) -> None:
        """Advance virtual time until `condition` is true."""
        while not condition():
            await asyncio.sleep(0.01)

    async def wait_for_leaders(self) -> None:
        """Wait until every replica knows its leader and has caught up."""
        replicas = [replica for node in self.nodes.values() for replica in node.replicas.values()]
        await self.until(lambda: all(replica.raft.leader and replica.caught_up for replica in replicas))

    def leader(self, shard: int) -> Node:
        return next(node for node in self.nodes.values() if node.replicas[shard].is_leader)

    async def put(self, key: bytes, value: bytes = b"v", at: str = "n1", **fields: Any) -> kv_pb2.PutResponse:
        """Put a key through node `at`. The write is strong unless `fields` sets `consistency`."""
        node = self.nodes[at]
        request = kv_pb2.PutRequest(key=key, value=value, **fields)
        return await node.kv.put(request, RequestContext(self.loop.time() + 5.0))

    async def stop(self) -> None:
        """Stop all nodes."""
        await asyncio.gather(*(node.stop() for node in self.nodes.values()))


def copied(message: Any) -> Any:
    """Return a copy of `message` made by serializing and parsing it."""
    return deserializer_of(type(message))(serializer_of(type(message))(message))


def _fail(error: BaseException) -> None:
    raise error


def on_in_memory_cluster(test: Callable[[InMemoryCluster], Awaitable[None]]) -> Callable[[], None]:
    """Run a test in virtual time with an `InMemoryCluster` whose shards all have leaders."""

    @functools.wraps(test)
    def in_virtual_time() -> None:
        async def main(loop: SimulatedLoop) -> None:
            nodes = InMemoryCluster(loop)
            await nodes.wait_for_leaders()
            await test(nodes)
            await nodes.stop()

        run(main, 1, until=600.0)

    del in_virtual_time.__wrapped__  # type: ignore[attr-defined]
    return in_virtual_time
