"""Whole nodes and the SDK in virtual time, where only that goes wrong which a test does. The witness looks on."""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from kvapi.v1 import kv_pb2_grpc
from kvclient import AsyncClient
from kvnode.config.settings import Cluster, Config, Replication
from kvnode.config.settings import Node as NodeConfig
from kvnode.node import Node
from kvnode.protocol.raft import leader
from tests.support.compilation import IS_COMPILED
from tests.support.loggers import forget_configured_loggers

from .loop import SimulatedLoop
from .machine import SimNode
from .sdk_client import SdkClient, simulated_sdk
from .trace import Trace
from .trace_hash import unwitnessed
from .wire import SimulatedChannel
from .world import World, log_to


class DefaultWorld(World):
    """Nodes with the time-outs that users get."""

    def _random_config(self, nodes: int, shards: int, replication_factor: int) -> Config:
        members = {f"n{n + 1}": f"127.0.0.1:{7401 + n}" for n in range(nodes)}
        return Config(
            node=NodeConfig(name="n1", listen=members["n1"], data_dir="simulated"),  # type: ignore[arg-type]
            cluster=Cluster(id="sim", shards=shards, replication_factor=replication_factor, members=members),
        )


class SimulatedCluster(DefaultWorld):
    """A cluster with true clocks, whose logs keep one flushed entry."""

    def _random_config(self, nodes: int, shards: int, replication_factor: int) -> Config:
        config = super()._random_config(nodes, shards, replication_factor)
        storage = config.storage.model_copy(update={"segment_size_bytes": 1 << 20, "ballast_size_bytes": 0})
        election = config.election.model_copy(update={"rebalance_after_ms": 0})
        return config.model_copy(
            update={"replication": Replication(entries_retained=1), "election": election, "storage": storage}
        )

    def monotonic_clock(self, name: str) -> tuple[float, float]:
        """See `World`."""
        return 1.0, 0.0

    async def start(self) -> None:
        """Until each shard is led by the first of its replicas, by name."""
        for sim in self.nodes.values():
            sim.start()
        replicas = [replica for name in self.nodes for replica in self.node(name).replicas.values()]
        await self.until(lambda: all(replica.caught_up for replica in replicas))
        for replica in replicas:
            if replica.is_leader:
                leader.start_transfer(replica.raft, min(replica.raft.voters), self.loop.now)
        await self.until(lambda: all(replica.raft.leader == min(replica.raft.voters) for replica in replicas))
        await asyncio.sleep(0.5)

    def node(self, name: str) -> Node:
        """What runs on a machine."""
        node = self.nodes[name].node
        assert node is not None, f"{name} does not run"
        return node

    def leader(self, shard: int = 0) -> SimNode:
        """The machine of the shard's latest leader."""
        replicas = [
            one for sim in self.live() if (one := self.node(sim.name).replicas.get(shard)) and one.is_leader
        ]
        return self.nodes[max(replicas, key=lambda one: one.raft.term).me.node]

    async def transfer(self, shard: int, to: str) -> None:
        """Hand the leadership of a shard to a node, and wait until all its replicas know that."""
        leader.start_transfer(self.node(self.leader(shard).name).replicas[shard].raft, to, self.loop.now)
        replicas = [one for sim in self.live() if (one := self.node(sim.name).replicas.get(shard))]
        await self.until(lambda: all(replica.raft.leader == to for replica in replicas))

    def cut_off(self, name: str) -> None:
        """From the other nodes; clients reach it."""
        self.network.partition([name], [other for other in self.nodes if other != name])

    async def client(self, name: str = "c") -> AsyncClient:
        """The SDK, for the running task and those that it starts."""
        client = SdkClient(self, name, self.loop.random(name))
        client.enter()
        await client.reconnect(list(self.config.cluster.members.values()))
        return client.kv

    def stub(self, name: str) -> Any:
        """`KV` of one node, without the SDK."""
        channel: Any = SimulatedChannel(
            self.network, self.network.endpoint("raw"), name, self.config.cluster.members[name]
        )
        return kv_pb2_grpc.KVStub(channel)

    async def until(self, condition: Callable[[], object], within: float = 60.0) -> None:
        """Lets time pass until it is so."""
        async with asyncio.timeout(within):
            while not condition():
                await asyncio.sleep(0.005)


@contextmanager
def simulated_cluster(nodes: int = 3, shards: int = 1) -> Iterator[SimulatedCluster]:
    """Provide a started cluster. Run coroutines with `cluster.loop.run_until_complete`."""
    loop = SimulatedLoop("stand")
    loop.until = 3_600.0
    cluster = SimulatedCluster(
        loop, Trace(lambda: loop.now), nodes=nodes, shards=shards, replication_factor=min(3, nodes)
    )
    log_to(cluster)
    cluster.witness.transaction_promises.values_are_unique = False
    with simulated_sdk(cluster), unwitnessed() if IS_COMPILED else nullcontext():
        try:
            loop.run_until_complete(cluster.start())
            yield cluster
            assert len(cluster.violations) == 0, cluster.violations[:3]
            assert not loop.unhandled, loop.unhandled
        finally:
            cluster.over = True
            loop.shut_down()
            forget_configured_loggers()


def on_simulated_cluster(
    nodes: int = 3, shards: int = 1
) -> Callable[[Callable[..., Awaitable[None]]], Callable[..., None]]:
    """Makes a test of a coroutine function whose first parameters are a `SimulatedCluster` and its client."""

    def decorate(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
        @functools.wraps(test)
        def in_virtual_time(**fixtures: Any) -> None:
            async def main() -> None:
                async with await cluster.client() as kv:
                    await test(cluster, kv, **fixtures)

            with simulated_cluster(nodes, shards) as cluster:
                cluster.loop.run_until_complete(main())

        del in_virtual_time.__wrapped__
        in_virtual_time.__signature__ = inspect.Signature(
            list(inspect.signature(test).parameters.values())[2:]
        )  # type: ignore[attr-defined]
        return in_virtual_time

    return decorate
