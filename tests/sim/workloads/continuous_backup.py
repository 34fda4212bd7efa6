"""Takes a continuous backup under faults, and compares it with the full backup of each cut (invariant 43)."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Iterable
from typing import Any

import grpc

from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader, BeginBackupRequest
from kvcommon.backup_format import BackupFile, InvalidBackup, encode_backup
from kvcommon.backup_merge import MergedBackup, rows_of, temporary_database
from kvnode.backup.participant import BackupParticipant
from kvnode.backup.shard_snapshot import ShardSnapshot
from kvnode.errors import CorruptRow
from kvnode.types import Shard
from tests.sim.workloads.backups import backup_stub, read_bytes
from tests.sim.world import World

EQUALS_FULL_BACKUP = "a base with its deltas equals the full backup"
DELTAS_MAX = 6


def _file(data: bytes) -> BackupFile:
    return BackupFile(io.BytesIO(data))


def _contents(chunks: Iterable[BackupChunk]) -> list[str]:
    """Return all keys, keyspaces and leases, in a form that does not depend on their chunks."""
    found: list[str] = []
    keyspaces: set[str] = set()
    for chunk in chunks:
        found += map(repr, rows_of(chunk))
        for keyspace in chunk.keyspaces:
            keyspaces.add(str(keyspace.info))
            found += map(str, keyspace.leases)
    return sorted([*found, *keyspaces])


class Chain:
    """A base with its deltas. The leaders also take a full snapshot for each delta, in the same pause."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._stubs = {name: backup_stub(world, name) for name in world.nodes}
        self._snapshots: dict[tuple[int, Shard], ShardSnapshot] = {}
        self._files: list[bytes] = []
        self._last: BackupHeader | None = None
        self._full = b""
        """The full backup of the last cut."""

    def _add_full_snapshots(self, participant: Any) -> None:
        def snapshot(replica: Any, request: Any) -> ShardSnapshot:
            full = ShardSnapshot(replica.machine, participant.tables[replica.shard])
            self._snapshots[request.backup_id, replica.shard] = full
            return BackupParticipant._snapshot(participant, replica, request)

        participant._snapshot = snapshot

    async def cut(self, node: str) -> str:
        """Take and check a cut through a node, and return "base" or "delta". Raises `grpc.RpcError`."""
        self._snapshots.clear()
        for sim in self._world.live():
            if sim.node is not None:
                self._add_full_snapshots(sim.node.serving.backup_participant)
        request = BeginBackupRequest(continuous=True)
        if self._last is not None:
            request.since.extend(self._last.cut)
            request.since_generation = self._last.generation
        try:
            begun = await self._stubs[node].BeginBackup(request, timeout=5)
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.OUT_OF_RANGE:
                raise
            self._last = None
            return await self.cut(node)
        full = self._full_backup(node, begun)
        data = await read_bytes(self._stubs[node], begun)
        self._last = begun.header
        if not request.since:
            self._files = [data]
        elif len(self._files) > DELTAS_MAX and self._full:
            self._files = [self._full, data]
        else:
            self._files.append(data)
        self._full = full
        if request.since and full:
            self._check(full)
            # A delta also applies to a base that was taken while the deltas went on, such as this cut itself.
            self._check(full, [full, data])
            self._world.counts["deltas compared"] += 1
        return "delta" if request.since else "base"

    def _full_backup(self, coordinator: str, begun: Any) -> bytes:
        """Return the full backup of a cut, or nothing if a node has failed in between."""
        node = self._world.nodes[coordinator].node
        backup = None if node is None else node.serving.backups._running.get(begun.backup)
        header = BackupHeader()
        header.CopyFrom(begun.header)
        header.ClearField("since")
        snapshots = [self._snapshots.get((begun.backup, shard)) for shard in range(len(header.cut))]
        if backup is None or not all(snapshots):
            return b""
        chunks = (chunk for each in filter(None, snapshots) for chunk in each.slices(backup.commits))
        try:
            return b"".join(encode_backup(header, chunks))
        except CorruptRow:
            return b""

    def _check(self, full: bytes, files: list[bytes] | None = None) -> None:
        base, *deltas = files or self._files
        with temporary_database() as database:
            merged = MergedBackup(_file(base), database)
            try:
                for delta in deltas:
                    merged.apply(_file(delta))
                found = _contents(merged)
            except InvalidBackup as error:
                self._world.violate(EQUALS_FULL_BACKUP, str(error))
                return
        if found != (expected := _contents(_file(full))):
            extra, missing = (sorted({*a} - {*b})[:2] for a, b in ((found, expected), (expected, found)))
            self._world.violate(EQUALS_FULL_BACKUP, f"extra: {extra}, missing: {missing}"[:1_500])


class ContinuousBackup:
    """A workload that takes cuts at random times and through random nodes."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.loop.random("continuous backup")
        self._task: asyncio.Task[None] | None = None
        self._running = True

    def start(self) -> None:
        """Start to take cuts."""
        self._task = self._world.loop.create_task(self._follow(Chain(self._world)), name="continuous backup")

    async def stop(self) -> None:
        """Wait for the last cut."""
        self._running = False
        if self._task is not None:
            await self._task

    async def _follow(self, chain: Chain) -> None:
        world = self._world
        pause_s_mean = self._rng.choice((0.2, 0.6))
        while self._running:
            await world.sleep(self._rng.expovariate(1 / pause_s_mean))
            node = self._rng.choice([sim.name for sim in world.nodes.values() if sim.belongs])
            try:
                world.counts[f"continuous backup: {await chain.cut(node)}"] += 1
            except grpc.RpcError as error:
                world.counts[f"continuous backup: {error.code().name}"] += 1
