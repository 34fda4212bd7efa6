"""Restores backups into simulated machines, and starts new clusters from them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NamedTuple

from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader, BeginBackupRequest
from kvclient import AsyncClient
from kvnode.backup import restore
from tests.support.loggers import reset_loggers

from .cluster import SimulatedCluster, simulated_cluster
from .loop import SimulatedLoop
from .machine import EPOCH_MS
from .sdk_client import simulated_sdk
from .trace import Trace
from .trace_hash import checker_disabled
from .workloads.backups import backup_stub, read_backup
from .world import log_to

LATER_MS = 3_600_000
"""The time between the start of the lost cluster and the restore."""


class Backup(NamedTuple):
    """The contents of a backup file."""

    header: BackupHeader
    chunks: list[BackupChunk]


async def take_backup(cluster: SimulatedCluster, node: str = "n1") -> Backup:
    """Back up the cluster through one node."""
    stub = backup_stub(cluster, node)
    file = await read_backup(stub, await stub.BeginBackup(BeginBackupRequest(hold_ms=300), timeout=5))
    return Backup(file.header, list(file))


def in_cluster(
    work: Callable[[SimulatedCluster, AsyncClient], Awaitable[Any]], nodes: int = 1, shards: int = 1
) -> Any:
    """Run `work` in a new cluster, which is lost afterwards. Return its result."""

    async def main() -> Any:
        async with await cluster.client() as kv:
            return await work(cluster, kv)

    with simulated_cluster(nodes, shards) as cluster:
        return cluster.loop.run_until_complete(main())


def in_restored_cluster(
    backup: Backup,
    work: Callable[[SimulatedCluster], Awaitable[Any]],
    nodes: int = 1,
    shards: int = 1,
    on: Sequence[str] = ("n1",),
    allow_underreplicated: bool = False,
) -> Any:
    """Restore the backup on the nodes `on`, start them, and return the result of `work`.

    The other nodes stay empty.
    """
    loop = SimulatedLoop("restored")
    loop.until = 3_600.0
    cluster = SimulatedCluster(
        loop,
        Trace(lambda: loop.now),
        nodes=nodes,
        shards=shards,
        replication_factor=min(3, nodes),
        is_bootstrapped=False,
    )
    log_to(cluster)

    async def main() -> Any:
        for machine in cluster.nodes.values():
            machine.clock_offset_ms = LATER_MS
        for generation, name in enumerate(on, 1_000):
            machine = cluster.nodes[name]
            config = cluster.config_of(name)
            now_ms = EPOCH_MS + LATER_MS
            cluster_map = restore.first_map(
                config, backup.header, f"{name}-restored", generation, now_ms, allow_underreplicated, False
            )
            restore.restore(
                config, cluster_map, backup.header, backup.chunks, machine.disk, machine.store, now_ms
            )
            machine.start()
        await asyncio.sleep(0)
        return await work(cluster)

    # The invariant checker can follow only logs that it has seen from their first entry.
    with simulated_sdk(cluster), checker_disabled():
        try:
            result = loop.run_until_complete(main())
            assert not loop.unhandled, loop.unhandled
            assert not any(machine.failed for machine in cluster.nodes.values())
            return result
        finally:
            cluster.over = True
            loop.shut_down()
            reset_loggers()
