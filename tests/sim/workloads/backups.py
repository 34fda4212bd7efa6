"""Workload that takes backups under faults and checks that each is a consistent snapshot (invariant 26).

Every invariant of the transaction workloads, such as the bank's total, must hold inside each backup. In
addition, one client writes a chain of keys across all shards, each after the previous one was acknowledged. A
backup must contain a gapless prefix of the chain that includes every key acknowledged before the backup
began. Some backups are also verified, restored, corrupted and exported (see `backup_files`).
"""

from __future__ import annotations

import asyncio
import io
import itertools
from collections.abc import Iterable
from typing import Any

import grpc

from kvapi.v1 import backup_pb2, backup_pb2_grpc, kv_pb2
from kvcommon.backup_format import BackupFile, encode_backup
from kvnode.errors import KvnodeError
from tests.sim.backup_files import (
    RESTORES,
    damaged,
    describe_export_mismatch,
    describe_restore_mismatch,
    exported,
    rows_of,
    verifies,
)
from tests.sim.client import Client
from tests.sim.faults import WRONG_DATE_MS
from tests.sim.machine import SimNode
from tests.sim.serializability import Seen
from tests.sim.transactions import TransactionWorkload
from tests.sim.wire import SimulatedChannel
from tests.sim.world import World

CHAIN = b"chain"
RESTORE_INTERVAL_S = 1.0
RISKY_CRASH_POINTS = ("becomes leader", "before freezing")
"""Crash points that leave a node's state incomplete for about 1 ms, which random timing would miss."""
CLOCK_STROBE_MS_MAX = 60_000
"""The largest transient clock error that the check of a backup's timestamp tolerates."""


def backup_stub(world: World, node: str) -> Any:
    """Return a stub for the `Backup` service of a node."""
    channel: Any = SimulatedChannel(
        world.network, world.network.endpoint("backup"), node, world.config.cluster.members[node]
    )
    return backup_pb2_grpc.BackupStub(channel)


async def read_backup(stub: Any, begun: backup_pb2.BeginBackupResponse) -> BackupFile:
    """Read all chunks of a started backup and end it. Raise `grpc.RpcError` on failure."""
    return BackupFile(io.BytesIO(await read_bytes(stub, begun)))


async def read_bytes(stub: Any, begun: backup_pb2.BeginBackupResponse) -> bytes:
    """Work like `read_backup`, but return the bytes of the file."""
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
    return b"".join(encode_backup(begun.header, chunks))


def contents(chunks: Iterable[backup_pb2.BackupChunk]) -> dict[bytes, Seen]:
    """Return the value, revision and version of each key in the chunks."""
    columns = (
        zip(chunk.keys, chunk.values, chunk.revisions, chunk.versions, strict=True) for chunk in chunks
    )
    return {key: Seen(*rest) for rows in columns for key, *rest in rows}


class BackupWorkload:
    """A workload that writes the chain of keys, takes backups and checks them."""

    def __init__(self, world: World, transactions: TransactionWorkload, pause_s_mean: float) -> None:
        self._world = world
        self._transactions = transactions
        self._rng = world.loop.random("backups")
        self._tasks: list[asyncio.Task[None]] = []
        self._running = True
        self._acknowledged = 0
        self._pause_s_mean = pause_s_mean
        self._chain = world.namespace + CHAIN
        self.files: list[bytes] = []
        """The backups that were verified and restored."""
        self._restore_at = 0.0
        self._stubs: dict[str, Any] = {}
        self._next_targeted_at = 0.0
        """The earliest time at which reaching a risky crash point starts another backup."""
        self.session_token = b""
        """The token of the chain's last write."""

    def start(self) -> None:
        """Start writing the chain and taking backups."""
        self._stubs = {name: backup_stub(self._world, name) for name in self._world.nodes}
        self._tasks = [
            self._world.loop.create_task(work) for work in (self._write_chain(), self._take_backups())
        ]
        self._world.crash_points.on_reached = self._on_crash_point

    async def stop(self) -> None:
        """Stop the workload and wait for the requests in flight."""
        self._running = False
        for task in self._tasks:
            await task

    async def _write_chain(self) -> None:
        client = Client(self._world, "chain", self._rng)
        for attempt in itertools.takewhile(lambda _: self._running, itertools.count()):
            try:
                request = kv_pb2.PutRequest(
                    key=self._chain + b"%d" % self._acknowledged, value=b"link %d" % attempt
                )
                # The first attempt may be rejected for its request id, and only a retry renews the id.
                self.session_token = (await client.write(request, 0.5, 2)).served.session
                self._acknowledged += 1
                self._world.counts["links of the chain"] += 1
            except KvnodeError:
                client.move()
            await self._world.sleep(self._rng.choice((0.0, 0.0, 0.2 * self._world.think_time_factor)))

    async def _take_backups(self) -> None:
        while self._running:
            await self._world.sleep(self._rng.expovariate(1 / self._pause_s_mean))
            await self._try(self._rng.choice([sim.name for sim in self._world.nodes.values() if sim.belongs]))

    def _on_crash_point(self, sim: SimNode | None, point: str) -> None:
        if point in RISKY_CRASH_POINTS and sim is not None and self._world.loop.now >= self._next_targeted_at:
            self._next_targeted_at = self._world.loop.now + self._pause_s_mean
            self._world.outside(0.0, self._start_one, sim.name)

    def _start_one(self, node: str) -> None:
        if self._running:
            self._tasks.append(self._world.loop.create_task(self._try(node)))

    async def _try(self, node: str) -> None:
        try:
            await self._take(self._stubs[node])
            self._world.counts["backups"] += 1
        except grpc.RpcError as error:
            self._world.counts[f"backups aborted: {error.code().name}"] += 1
            if error.code() is grpc.StatusCode.DATA_LOSS:
                self._world.violate("a backup finds all keys of an undamaged store", str(error.details()))

    async def _take(self, stub: Any) -> None:
        before = self._acknowledged
        clocks = [machine.wall_ms() for machine in self._world.nodes.values()]
        jumps = {machine: len(machine.dates_around_jumps) for machine in self._world.nodes.values()}
        begun = await stub.BeginBackup(
            backup_pb2.BeginBackupRequest(hold_ms=self._rng.choice((5, 50, 300))), timeout=5
        )
        after = self._acknowledged + 1
        clocks += [machine.wall_ms() for machine in self._world.nodes.values()]
        clocks += [date for machine, count in jumps.items() for date in machine.dates_around_jumps[count:]]
        if (
            not min(clocks) - CLOCK_STROBE_MS_MAX
            <= begun.header.taken_ms
            <= max(clocks) + CLOCK_STROBE_MS_MAX
        ):
            self._world.violate(
                "a backup has a wall clock's date", f"{begun.header.taken_ms}, while clocks showed {clocks}"
            )
        await self._world.sleep(0.6 * (self._rng.random() < 0.03))
        data = await read_bytes(stub, begun)
        found = contents(BackupFile(io.BytesIO(data)))
        chain = sorted(int(key.removeprefix(self._chain)) for key in found if key.startswith(self._chain))
        if chain != list(range(len(chain))) or not before <= len(chain) <= after:
            self._world.violate(
                "a backup is one moment",
                f"{len(chain)} keys of the chain, ending in {chain[-5:]}; expected {before} to {after} keys",
            )
        for invariant in self._transactions.invariants:
            if any(key in found for key in invariant.keys):
                if broken := invariant.broken({key: found.get(key, Seen(None, 0)) for key in invariant.keys}):
                    self._world.violate(
                        "a backup has transactions whole", f"{type(invariant).__name__}: {broken}"
                    )
        if self._world.loop.now >= self._restore_at:
            self._restore_at = self._world.loop.now + RESTORE_INTERVAL_S
            self._check_file(data)

    def _check_file(self, data: bytes) -> None:
        """Check restore and export of a backup, with a random shard count and a wrong wall clock.

        A corrupted copy that passes verification must restore correctly too.
        """
        world = self._world
        rng = self._rng
        rows = rows_of(data)
        cluster = world.config.cluster.model_copy(update={"id": "restored", "shards": rng.choice((1, 3, 4))})
        config = world.config.model_copy(update={"cluster": cluster})
        now_ms = world.epoch_ms + rng.choice((1, -1)) * rng.choice(WRONG_DATE_MS)
        if not verifies(data):
            world.violate("a complete backup verifies", f"{len(data)} bytes")
        for file in filter(verifies, (data, damaged(data, rng))):
            if why := describe_restore_mismatch(config, file, rows, now_ms, rng):
                world.violate(RESTORES, why)
        if why := describe_export_mismatch(exported(data), rows):
            world.violate("an export has all keys without a lease, in order", why)
        world.counts["backups verified, restored and exported"] += 1
        self.files.append(data)
