"""Runs real nodes on one event loop in virtual time, with a simulated disk and network and no gRPC server."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from typing import Any

from kvapi.v1 import kv_pb2
from kvnode.codec.messages import RelayRequest, RelayResponse
from kvnode.config.settings import Cluster, Config, Replication
from kvnode.config.settings import Node as NodeConfig
from kvnode.environment import Environment
from kvnode.node import Node
from kvnode.peer.rpcs import deserializer_of, serializer_of
from kvnode.peer.transport import OnRelayEnd, OnRelayResponse, PeerUnreachable, PostsByCall
from tests.sim.disk import SimulatedDisk
from tests.sim.loop import SimulatedLoop, run
from tests.support.cluster_map import bootstrap_map
from tests.support.memory_store import MemoryStore
from tests.support.node_services import serve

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

    def open_relay(
        self, to: str, is_control: bool, on_response: OnRelayResponse, on_end: OnRelayEnd
    ) -> InMemoryRelayStream:
        return InMemoryRelayStream(functools.partial(self._node, to), on_response, on_end)

    async def close(self) -> None:
        """Do nothing, because there are no connections."""


class InMemoryRelayStream:
    """A relay stream that delivers each message in the next loop iteration, and breaks at a cut."""

    def __init__(self, reach: Callable[[], Node], on_response: OnRelayResponse, on_end: OnRelayEnd) -> None:
        """Open the stream. `reach` returns the peer, or raises `PeerUnreachable`."""
        node = reach()
        self._loop = node.loop
        self._reach = reach
        self._on_response = on_response
        self._on_end = on_end
        self._is_closed = False
        self._receiver = node.peer_handler.open_relay("ipv4:127.0.0.1:1", self._respond, self._finish)

    @property
    def is_retired(self) -> bool:
        """True during a cut, so that a new call fails as it would on a new connection."""
        try:
            self._reach()
        except PeerUnreachable:
            return True
        return False

    def send(self, request: RelayRequest) -> None:
        self._loop.call_soon(self._deliver, self._receiver.on_request, copied(request))

    def close(self) -> None:
        self._is_closed = True
        self._loop.call_soon(self._receiver.close)

    def _respond(self, response: RelayResponse) -> None:
        self._loop.call_soon(self._deliver, self._on_response, copied(response))

    def _finish(self, error: Exception | None) -> None:
        self._loop.call_soon(self._end, error)

    def _deliver(self, receive: Callable[[Any], None], message: Any) -> None:
        try:
            self._reach()
        except PeerUnreachable as error:
            self._end(error)
        if not self._is_closed:
            receive(message)

    def _end(self, error: Exception | None) -> None:
        if not self._is_closed:
            self.close()
            self._on_end(error)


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
            replication=Replication(entries_retained=1, wal_retention_bytes=0),
        )
        transport: Any = InMemoryTransport(self, name)
        disk: Any = SimulatedDisk(rng)
        env = Environment(
            loop=self.loop,
            disk=disk,
            store=MemoryStore(rng),
            log_worker=self.loop.worker(),
            store_worker=self.loop.worker(),
            catch_up_worker=self.loop.worker(),
            password_worker=self.loop.worker(),
            load_pages=lambda pages: self.loop.create_future(),
            transport=transport,
            wall_ms=lambda: EPOCH_MS + int(self.loop.time() * 1000),
            rng=rng,
            secrets=rng,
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
        request = kv_pb2.PutRequest(key=key, value=value, **fields)
        response: kv_pb2.PutResponse = await serve(self.nodes[at].kv, request)
        return response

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
