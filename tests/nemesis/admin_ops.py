"""What operators do while the nemesis breaks the rest: they replace the authority, and try a backup."""

from __future__ import annotations

import asyncio
import random
import tempfile
from collections import Counter
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import ClassVar, Self

from kvcommon.backup_format import BackupFile
from kvctl.ca import CertificateAuthority
from tests.sim.workloads.backups import contents
from tests.support import harness
from tests.support.cluster import create_cluster
from tests.support.restored import everything, restore

from .bank import TOTAL, balance_of
from .faults import Board, Fault
from .member_faults import kvctl


class RotateCertificates(Fault):
    """The three steps to the next authority. A run with this kind has TLS."""

    kind: ClassVar[str] = "rotate-certificates"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """With time for all who run to read each step's files."""
        return cls(list(names), rng.uniform(6.0, 9.0))

    async def run(self, board: Board, number: int) -> None:
        """Files change while no node is ended or started: one that starts on half of them says so, and ends."""
        authority = CertificateAuthority(board.playground.directory.with_name("certificates"))
        async with board.disks:
            self._begins(board, number)
            for step in (authority.trust, authority.sign, authority.retire):
                async with AsyncExitStack() as stack:
                    for name in sorted(board.locks):
                        await stack.enter_async_context(board.locks[name])
                    step()
                await asyncio.sleep(self.duration_s / 3)
            self._ends(board, number)


class BackupRestore(Fault):
    """A backup is taken, and restored beside the cluster: that has what the file has, and every bank its sum."""

    kind: ClassVar[str] = "backup-restore"
    expiring_prefixes: ClassVar[tuple[bytes, ...]] = (b"expiring/", b"lock/")
    """Keys with these prefixes have a TTL or a lease, so the restored cluster may delete them before they are read."""

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Into any number of shards."""
        return cls(list(names), 0.0, {"shards": rng.randint(1, 9)})

    async def run(self, board: Board, number: int) -> None:
        """One at a time."""
        async with board.disks:
            self._begins(board, number)
            with tempfile.TemporaryDirectory(dir=board.playground.directory.parent) as place:
                if await kvctl(board, "backup", f"{place}/backup", "--pause-ms", "200", "-t", "5"):
                    await self._compare(board, Path(place))
            self._ends(board, number)

    async def _compare(self, board: Board, place: Path) -> None:
        own = board.playground.node("n1").config_path.with_name("credentials")
        settings = {"security.credentials": str(own)} if own.exists() else None
        new = await asyncio.to_thread(create_cluster, place / "new", 1, self.facts["shards"], settings)
        await asyncio.to_thread(restore, place / "backup", new)
        try:
            await asyncio.to_thread(new.up)
            async with harness.connect(new, 30) as kv:
                found = await everything(kv)
        finally:
            await asyncio.to_thread(new.down)
        with (place / "backup").open("rb") as file:
            saved = contents(BackupFile(file))
        if found != {
            key: row
            for key, row in saved.items()
            if key in found or not key.startswith(self.expiring_prefixes)
        }:
            board.recorder.finding("a restored cluster has other keys than its backup")
        sums = Counter[bytes]()
        for key, (value, *_) in found.items():
            if key.startswith(b"bank/"):
                sums[key.rpartition(b"/")[0]] += balance_of(value.decode())
        if set(sums.values()) - {TOTAL}:
            board.recorder.finding(f"banks in a backup have the sums {dict(sums)}")


CHORES: tuple[type[Fault], ...] = (RotateCertificates, BackupRestore)
