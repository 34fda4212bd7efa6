"""Backups under faults: each file is the cluster at one moment (invariant 26).

Every invariant of the transactions holds inside the file, the bank's sum among them. And one client writes a chain of keys over
all shards, each when the one before was acknowledged: a file has a beginning of it, without a gap, and no shorter than was
acknowledged when it was asked for.
"""

from __future__ import annotations

import asyncio
import io
import itertools
from collections.abc import Iterable
from typing import Any

import grpc

from kvapi.v1 import backup_pb2, backup_pb2_grpc, kv_pb2
from kvclient.backup_file import BackupFile, encoded
from kvnode.errors import KvnodeError

from .client import Client
from .serializability import Seen
from .transactions import TransactionWorkload
from .wire import SimulatedChannel
from .world import World

CLOCK_STROBE_MS_MAX = 60_000
"""A clock may be so far off for a moment without being seen."""


def backup_stub(world: World, node: str) -> Any:
    """`Backup` of one node."""
    channel: Any = SimulatedChannel(world.network, world.network.endpoint("backup"), node, world.config.cluster.members[node])
    return backup_pb2_grpc.BackupStub(channel)


async def read_backup(stub: Any, begun: backup_pb2.BeginBackupResponse) -> BackupFile:
    """All of one that has begun, which is ended. Raises `grpc.RpcError`."""
    chunks = []
    try:
        for shard in range(len(begun.header.cut)):
            for number in itertools.count():
                read = await stub.ReadBackup(
                    backup_pb2.ReadBackupRequest(backup=begun.backup, shard=shard, number=number), timeout=2
                )
                chunks.append(read.chunk)
                if read.done:
                    break
    finally:
        await stub.EndBackup(backup_pb2.EndBackupRequest(backup=begun.backup), timeout=2)
    return BackupFile(io.BytesIO(b"".join(encoded(begun.header, chunks))))


def contents(chunks: Iterable[backup_pb2.BackupChunk]) -> dict[bytes, Seen]:
    """By key."""
    columns = (zip(chunk.keys, chunk.values, chunk.revisions, chunk.versions, strict=True) for chunk in chunks)
    return {key: Seen(*rest) for rows in columns for key, *rest in rows}


class Backups:
    """Of one run."""

    def __init__(self, world: World, transactions: TransactionWorkload) -> None:
        self._world, self._transactions, self._rng = world, transactions, world.loop.random("backups")
        self._tasks: list[asyncio.Task[None]] = []
        self._running, self._acknowledged = True, 0

    def start(self) -> None:
        """Begins to write, and to take backups."""
        self._tasks = [self._world.loop.create_task(work) for work in (self._write_chain(), self._take_all(), self._take_all())]

    async def stop(self) -> None:
        """Waits for the last answers."""
        self._running = False
        for task in self._tasks:
            await task

    async def _write_chain(self) -> None:
        client = Client(self._world, "chain", self._rng)
        for attempt in itertools.takewhile(lambda _: self._running, itertools.count()):
            try:
                await client.write(kv_pb2.PutRequest(key=b"chain%d" % self._acknowledged, value=b"link %d" % attempt), 0.5, 1)
                self._acknowledged += 1
            except KvnodeError:
                client.move()
            await self._world.sleep(self._rng.choice((0.0, 0.0, 0.05)))

    async def _take_all(self) -> None:
        stubs = [backup_stub(self._world, name) for name in self._world.founders]
        while self._running:
            await self._world.sleep(self._rng.expovariate(1 / 0.02))
            try:
                await self._take(self._rng.choice(stubs))
                self._world.counts["backups"] += 1
            except grpc.RpcError as error:
                self._world.counts[f"backups given up: {error.code().name}"] += 1

    async def _take(self, stub: Any) -> None:
        before = self._acknowledged
        clocks = [machine.wall_ms() for machine in self._world.nodes.values()]
        begun = await stub.BeginBackup(backup_pb2.BeginBackupRequest(hold_ms=self._rng.choice((5, 50, 300))), timeout=5)
        after = self._acknowledged + 1
        clocks += [machine.wall_ms() for machine in self._world.nodes.values()]
        if not min(clocks) - CLOCK_STROBE_MS_MAX <= begun.header.taken_ms <= max(clocks) + CLOCK_STROBE_MS_MAX:
            self._world.violate("a backup has a wall clock's date", f"{begun.header.taken_ms}, while clocks showed {clocks}")
        await self._world.sleep(0.6 * (self._rng.random() < 0.03))
        found = contents(await read_backup(stub, begun))
        chain = sorted(int(key[5:]) for key in found if key.startswith(b"chain"))
        if chain != list(range(len(chain))) or not before <= len(chain) <= after:
            self._world.violate("a backup is one moment", f"{len(chain)} links, the last {chain[-5:]}; not {before} to {after}")
        for invariant in self._transactions.invariants:
            if any(key in found for key in invariant.keys):
                if broken := invariant.broken({key: found.get(key, Seen(None, 0)) for key in invariant.keys}):
                    self._world.violate("a backup has transactions whole", f"{type(invariant).__name__}: {broken}")
