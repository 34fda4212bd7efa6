"""A simulated cluster for directed tests: complete nodes and the SDK in virtual time, with no random faults.

The invariant checker runs as it does in randomized runs.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any
from unittest.mock import patch

from kvapi.v1 import kv_pb2_grpc
from kvclient import AsyncClient
from kvnode.config.settings import Cluster, Config, Replication
from kvnode.config.settings import Node as NodeConfig
from kvnode.node import Node
from kvnode.protocol.raft import leader
from tests.support.compilation import IS_COMPILED
from tests.support.loggers import reset_loggers

from .loop import SimulatedLoop
from .machine import SimNode
from .sdk_client import SdkClient, simulated_sdk
from .trace import Trace
from .trace_hash import checker_disabled
from .wire import SimulatedChannel
from .world import World, log_to


class DefaultWorld(World):
    """A world whose nodes use the default timeouts."""

    def _random_config(self, nodes: int, shards: int, replication_factor: int) -> Config:
        members = {f"n{n + 1}": f"127.0.0.1:{7401 + n}" for n in range(nodes)}
        return Config(
            node=NodeConfig(name="n1", listen=members["n1"], data_dir="simulated"),  # type: ignore[arg-type]
            cluster=Cluster(id="sim", shards=shards, replication_factor=replication_factor, members=members),
        )


class SimulatedCluster(DefaultWorld):
    """A cluster with accurate clocks, whose Raft logs retain only one flushed entry."""

    wal_retention_bytes = 0
    """With 0, a follower that misses a flush gets a snapshot."""
    log_size_bytes = 24 << 20

    def _random_config(self, nodes: int, shards: int, replication_factor: int) -> Config:
        config = super()._random_config(nodes, shards, replication_factor)
        storage = config.storage.model_copy(
            update={
                "segment_size_bytes": 1 << 20,
                "log_size_bytes": self.log_size_bytes,
                "ballast_size_bytes": 0,
            }
        )
        election = config.election.model_copy(update={"rebalance_after_ms": 0})
        replication = Replication(entries_retained=1, wal_retention_bytes=self.wal_retention_bytes)
        update = {"replication": replication, "election": election, "storage": storage}
        return config.model_copy(update=update)

    def monotonic_clock(self, name: str) -> tuple[float, float]:
        """Return a rate of 1 and an offset of 0 for every node."""
        return 1.0, 0.0

    async def start(self) -> None:
        """Start all nodes, and wait until each shard is led by its replica with the lowest name."""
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
        """Return the node that runs on the named machine."""
        node = self.nodes[name].node
        assert node is not None, f"{name} is not running"
        return node

    def leader(self, shard: int = 0) -> SimNode:
        """Return the machine that leads the shard in the highest term."""
        replicas = [
            replica
            for sim in self.live()
            if (replica := self.node(sim.name).replicas.get(shard)) and replica.is_leader
        ]
        return self.nodes[max(replicas, key=lambda replica: replica.raft.term).me.node]

    async def transfer(self, shard: int, to: str) -> None:
        """Transfer the leadership of a shard to a node, and wait until all its replicas know of it."""
        leader.start_transfer(self.node(self.leader(shard).name).replicas[shard].raft, to, self.loop.now)
        replicas = [replica for sim in self.live() if (replica := self.node(sim.name).replicas.get(shard))]
        await self.until(lambda: all(replica.raft.leader == to for replica in replicas))

    def cut_off(self, name: str) -> None:
        """Isolate a node from the other nodes. Clients can still reach it."""
        self.network.partition([name], [other for other in self.nodes if other != name])

    async def client(self, name: str = "c") -> AsyncClient:
        """Return an SDK client for the current task and the tasks that it starts."""
        client = SdkClient(self, name, self.loop.random(name))
        client.enter()
        await client.reconnect(list(self.config.cluster.members.values()))
        return client.kv

    def stub(self, name: str) -> Any:
        """Return a raw `KV` stub for one node."""
        channel: Any = SimulatedChannel(
            self.network, self.network.endpoint("raw"), name, self.config.cluster.members[name]
        )
        return kv_pb2_grpc.KVStub(channel)

    async def until(self, condition: Callable[[], object], within: float = 60.0) -> None:
        """Advance virtual time until `condition` is true. Raise TimeoutError after `within` seconds."""
        async with asyncio.timeout(within):
            while not condition():
                await asyncio.sleep(0.005)


@contextmanager
def simulated_cluster(
    nodes: int = 3, shards: int = 1, work_unit_s: float = 0.0
) -> Iterator[SimulatedCluster]:
    """Provide a started cluster. Run coroutines with `cluster.loop.run_until_complete`."""
    loop = SimulatedLoop("stand")
    loop.until = 3_600.0
    cluster = SimulatedCluster(
        loop, Trace(lambda: loop.now), nodes=nodes, shards=shards, replication_factor=min(3, nodes)
    )
    cluster.work_unit_s = work_unit_s
    log_to(cluster)
    cluster.checker.txn_invariants.values_are_unique = False
    with simulated_sdk(cluster), checker_disabled() if IS_COMPILED else nullcontext():
        try:
            loop.run_until_complete(cluster.start())
            yield cluster
            assert len(cluster.violations) == 0, cluster.violations[:3]
            assert not loop.unhandled, loop.unhandled
        finally:
            cluster.over = True
            loop.shut_down()
            reset_loggers()


def on_simulated_cluster(
    nodes: int = 3,
    shards: int = 1,
    log_size_bytes: int = SimulatedCluster.log_size_bytes,
    work_unit_s: float = 0.0,
) -> Callable[[Callable[..., Awaitable[None]]], Callable[..., None]]:
    """Turn a coroutine function into a test. Its first two parameters receive a cluster and a client.

    Each unit of a node's metered work takes `work_unit_s` seconds of virtual time.
    """

    def decorate(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
        @functools.wraps(test)
        def in_virtual_time(**fixtures: Any) -> None:
            async def main() -> None:
                async with await cluster.client() as kv:
                    await test(cluster, kv, **fixtures)

            with (
                patch.object(SimulatedCluster, "log_size_bytes", log_size_bytes),
                simulated_cluster(nodes, shards, work_unit_s) as cluster,
            ):
                cluster.loop.run_until_complete(main())

        del in_virtual_time.__wrapped__
        in_virtual_time.__signature__ = inspect.Signature(
            list(inspect.signature(test).parameters.values())[2:]
        )  # type: ignore[attr-defined]
        return in_virtual_time

    return decorate


on_small_cluster = functools.partial(on_simulated_cluster, log_size_bytes=384 * 1024)
"""The same decorator for nodes that need a store of only 3 MiB."""
