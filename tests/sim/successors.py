"""The second half of a restore or import run, in which a new cluster takes over a lost one's data.

The ordinary workloads and faults run in the new cluster from its start. This module loads the data, and
checks what the clients of the lost cluster observe there (invariant 25).
"""

from __future__ import annotations

import asyncio
import contextlib
import io
from dataclasses import dataclass
from typing import Any

import grpc

from kvapi.v1 import kv_pb2, kv_pb2_grpc
from kvclient import Change, KvError, Resync
from kvcommon.hashing import shard_of
from kvctl.commands import import_export
from kvctl.formats import jsonl
from kvnode.errors import KvnodeError
from kvnode.shard.sequences import sequential_key

from .backup_files import RESTORES, exported, restore_into, rows_of
from .client import Client
from .invariant_checker import Written
from .keyspace.restores import LostKeyspace
from .rights import REVOKED_RIGHTS
from .sdk_client import SdkClient
from .workloads.backups import CHAIN
from .workloads.locks import LockWorkload
from .workloads.queues import QUEUES, Queues
from .workloads.revocation import Admin
from .world import World

OLD_SESSIONS_REJECTED = "no session of a lost cluster is served"
IMPORTS = "an import writes every line, except those of locks"
FOREIGN_TICKET = jsonl.Item(b"lock/{mutex}/fffffffffffffff0", b"a ticket in a file that another tool wrote")
OLD_ITEM = jsonl.Item(sequential_key(QUEUES[0], 1 << 30), b"an item of a cluster that has run for long")


@dataclass
class Legacy:
    """A recent backup of a lost cluster, and its clients' final tokens and observations."""

    backup: bytes
    access_token: str
    session_token: bytes
    watch_token: bytes
    watched: dict[bytes, bytes]
    """The keys that the watch had reported up to its token."""
    revisions: dict[bytes, int]
    """The last revision of each key."""
    fencing_token: int
    newest_in_queues: dict[bytes, bytes]
    keyspace: LostKeyspace | None


class _MemberClient(Client):
    """A client that avoids removed nodes, whose timeouts would use up the time for the takeover."""

    def move(self) -> str:
        """Pick a random member for the next requests, and return its name."""
        self.home = self.rng.choice([name for name, sim in self.world.nodes.items() if sim.belongs])
        return self.home


class Successor:
    """The workload of the lost cluster's operator and clients."""

    def __init__(
        self, world: World, legacy: Legacy, is_import: bool, holders: LockWorkload, queues: Queues
    ) -> None:
        self._world = world
        self._legacy = legacy
        self._is_import = is_import
        self._queues = queues
        self._rng = world.loop.random("successor")
        self._rows = rows_of(legacy.backup)
        self._written: dict[bytes, list[bytes]] = {}
        """The values that the new cluster has written to each key."""
        self._is_running = True
        world.checker.on_written.append(self._on_written)
        holders.inherit({row.value: row.ttl_ms / 1000 for row in self._rows.values() if row.ttl_ms})
        if is_import:
            queues.is_waiting = True
            # An import repeats the lines whose outcome is unknown.
            world.checker.txn_invariants.values_are_unique = False
        else:
            holders.fencing_token = legacy.fencing_token
            queues.newest = dict(legacy.newest_in_queues)
            self._restore()

    def _restore(self) -> None:
        world = self._world
        sim = world.nodes[self._rng.choice(world.initial_members)]
        restore_into(
            world.config_of(sim.name), self._legacy.backup, sim.disk, sim.store, sim.wall_ms(), self._rng
        )
        values = {key: row.value for key, row in self._rows.items()}
        world.checker.on_restored(sim.durable.flushed(0), values, self._legacy.revisions)

    def start(self) -> None:
        """Start the clients."""
        self._taking_over = self._world.loop.create_task(self._take_over(), name="takeover")
        self._presenting = self._world.loop.create_task(self._present_old_tokens(), name="old tokens")

    async def finish(self, within: float) -> None:
        """Require that the takeover ends within `within` seconds. Call this when the faults are healed."""
        await asyncio.wait([self._taking_over], timeout=within)
        if self._taking_over.done():
            self._taking_over.result()
        else:
            self._world.violate(
                IMPORTS if self._is_import else RESTORES, "the new cluster does not serve the data"
            )
        self._is_running = False
        await self._presenting

    def _on_written(self, written: Written, cause: int) -> None:
        self._written.setdefault(written.key, []).append(written.value)

    async def _take_over(self) -> None:
        client = SdkClient(self._world, "heir", self._world.loop.random("heir"))
        client.enter()
        await client.reconnect(list(self._world.config.cluster.members.values()))
        if self._is_import:
            await self._import(client)
        for step in (self._resume_watch, self._compare, self._overwrite):
            while not self._world.violations:
                try:
                    await step(client)
                    break
                except KvError as error:
                    client.translated(error, step.__name__)
                    await self._world.sleep(0.2)
        await client.kv.close()

    async def _import(self, client: SdkClient) -> None:
        """Import like `kvctl import`, using the asynchronous client.

        After an error, resume as with `--from-line`.
        """
        data = (
            exported(self._legacy.backup) + jsonl.encode_line(*FOREIGN_TICKET) + jsonl.encode_line(*OLD_ITEM)
        )
        from_line = 1
        while True:
            lines = jsonl.Lines(io.BytesIO(data))
            lines.skip(from_line - 1)
            items = iter(lines)
            try:
                while await client.kv.put_many(
                    import_export._next_batch(items), timeout=self._rng.choice((0.05, 0.5, 5.0))
                ):
                    lines.settle()
                break
            except KvError as error:
                self._world.counts["imports resumed"] += 1
                from_line = lines.line_of(error.position or 0)
                await self._world.sleep(0.1)
        self._queues.is_waiting = False
        expected = {key: row.value for key, row in self._rows.items() if not row.has_lease}
        missing = [key for key, value in expected.items() if value not in self._written.get(key, ())]
        if missing or FOREIGN_TICKET.value in self._written.get(FOREIGN_TICKET.key, ()):
            self._world.violate(IMPORTS, f"missing: {missing[:5]}" if missing else "a lock key was imported")
        self._world.counts["keys imported"] += len(expected)

    async def _resume_watch(self, client: SdkClient) -> None:
        """Check that a watch of the lost cluster is resynchronized, and so drops the keys that were lost."""
        view = dict(self._legacy.watched)
        waiting = set(range(self._world.final_shards))
        async with client.kv.watch(prefix=CHAIN, resume_token=self._legacy.watch_token) as watch:
            while waiting:
                event = await watch.next(None)
                if isinstance(event, Resync):
                    waiting = {shard for shard in waiting if shard % event.shards != event.shard}
                    view = {key: value for key, value in view.items() if not event.is_gone(key)}
                elif isinstance(event, Change):
                    view[event.key] = event.value
        expected = {key: row.value for key, row in self._rows.items() if key.startswith(CHAIN)}
        # A replica may not have applied the whole import yet, so only a restore guarantees all keys.
        if view.items() - expected.items() if self._is_import else view != expected:
            self._world.violate(
                "a watch of a lost cluster is resynchronized",
                str(sorted(view.items() ^ expected.items())[:5]),
            )
        self._world.counts["watches of a lost cluster resumed"] += 1

    async def _compare(self, client: SdkClient) -> None:
        """Check that each key which the new cluster has not written is as in the backup."""
        found = {
            item.key: (item.value, item.revision, item.version) async for item in client.kv.range(prefix=b"")
        }
        saved = {
            key: (row.value, row.revision, row.version)
            for key, row in self._rows.items()
            if not self._is_import
        }
        for key in sorted({*found, *saved} - {*self._written}):
            if found.get(key) != saved.get(key):
                self._world.violate(
                    RESTORES, f"{key!r} is {found.get(key)}, and was saved as {saved.get(key)}"[:600]
                )
            self._world.counts["restored keys read"] += 1

    async def _overwrite(self, client: SdkClient) -> None:
        """Check that a comparison with a restored revision holds.

        The invariant checker checks the new revision.
        """
        keys = [key for key in self._rows if key[:1] in b"sm" and key not in self._written]
        writer = _MemberClient(self._world, "heir", self._rng)
        for key in keys:
            request = kv_pb2.PutRequest(key=key, value=b"inherited", if_revision=self._rows[key].revision)
            try:
                await writer.write(request, 2.0, 5)
            except KvnodeError as error:
                if "revision" in error.metadata:
                    self._world.violate(
                        RESTORES, f"{key!r}, saved at revision {request.if_revision}: {error}"
                    )

    async def _present_old_tokens(self) -> None:
        world = self._world
        legacy = self._legacy
        stubs: list[Any] = [
            kv_pb2_grpc.KVStub(Admin(world).channel(name, "old client")) for name in world.initial_members
        ]
        credentials = (("authorization", f"Bearer {legacy.access_token}"),)
        while self._is_running:
            await world.sleep(self._rng.expovariate(1 / 0.1))
            stub = self._rng.choice(stubs)
            key = CHAIN + b"%d" % self._rng.randrange(20)
            consistency = self._rng.choice(
                (kv_pb2.CONSISTENCY_STRONG, kv_pb2.CONSISTENCY_SESSION, kv_pb2.CONSISTENCY_EVENTUAL)
            )
            where = f"{key!r} in shard {shard_of(key, world.config.cluster.shards)}"
            with contextlib.suppress(grpc.RpcError):
                await stub.Get(
                    kv_pb2.GetRequest(key=key, consistency=consistency, session=legacy.session_token),
                    timeout=0.3,
                )
                world.violate(OLD_SESSIONS_REJECTED, f"a read of {where} was answered")
            with contextlib.suppress(grpc.RpcError):
                await stub.Put(
                    kv_pb2.PutRequest(key=key, value=b"x", session=legacy.session_token), timeout=0.3
                )
                world.violate(OLD_SESSIONS_REJECTED, f"a write of {where} was answered")
            with contextlib.suppress(grpc.RpcError):
                await stub.Get(
                    kv_pb2.GetRequest(key=key, consistency=consistency), metadata=credentials, timeout=0.3
                )
                world.violate(REVOKED_RIGHTS, "a token of the lost cluster was accepted")
            world.counts["tokens of a lost cluster presented"] += 3
