"""Administrative operations that the nemesis schedules among the faults: CA rotation, backup and restore."""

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
from tests.support.restored import read_all, restore

from .bank import TOTAL, balance_of
from .faults import Fault, FaultTarget
from .member_faults import kvctl


class RotateCertificates(Fault):
    """Rotates the CA in its three steps. A run that includes this kind uses TLS."""

    kind: ClassVar[str] = "rotate-certificates"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Choose a duration that lets every running node reload its files after each step."""
        return cls(list(names), rng.uniform(6.0, 9.0))

    async def run(self, target: FaultTarget, number: int) -> None:
        """Run each step with all nodes locked, because a node that starts on half-written files exits."""
        authority = CertificateAuthority(target.playground.directory.with_name("certificates"))
        async with target.disks:
            self._record_begin(target, number)
            for step in (authority.trust, authority.sign, authority.retire):
                async with AsyncExitStack() as stack:
                    for name in sorted(target.locks):
                        await stack.enter_async_context(target.locks[name])
                    step()
                await asyncio.sleep(self.duration_s / 3)
            self._record_end(target, number)


class BackupRestore(Fault):
    """Takes a backup, restores it into a new cluster, and checks the keys and the bank totals there."""

    kind: ClassVar[str] = "backup-restore"
    expiring_prefixes: ClassVar[tuple[bytes, ...]] = (b"expiring/", b"lock/", b"owned/", b"unrelated/")
    """Keys with these prefixes can have a TTL or a lease, so they may expire in the restored cluster."""

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Choose the number of shards of the restored cluster."""
        return cls(list(names), 0.0, {"shards": rng.randint(1, 9)})

    async def run(self, target: FaultTarget, number: int) -> None:
        """Take and verify a backup while holding the disk lock, so that only one runs at a time."""
        async with target.disks:
            self._record_begin(target, number)
            with tempfile.TemporaryDirectory(dir=target.playground.directory.parent) as directory:
                if await kvctl(target, "backup", f"{directory}/backup", "--pause-ms", "200", "-t", "5"):
                    await self._compare(target, Path(directory))
            self._record_end(target, number)

    async def _compare(self, target: FaultTarget, directory: Path) -> None:
        own = target.playground.node("n1").config_path.with_name("credentials")
        settings = {"security.credentials": str(own)} if own.exists() else None
        new = await asyncio.to_thread(create_cluster, directory / "new", 1, self.facts["shards"], settings)
        await asyncio.to_thread(restore, directory / "backup", new)
        try:
            await asyncio.to_thread(new.up)
            async with harness.connect(new, 30) as kv:
                found = await read_all(kv)
        finally:
            await asyncio.to_thread(new.down)
        with (directory / "backup").open("rb") as file:
            saved = contents(BackupFile(file))
        if found != {
            key: row
            for key, row in saved.items()
            if key in found or not key.startswith(self.expiring_prefixes)
        }:
            target.recorder.finding("the keys of the restored cluster differ from those in the backup")
        sums = Counter[bytes]()
        for key, (value, *_) in found.items():
            if key.startswith(b"bank/"):
                sums[key.rpartition(b"/")[0]] += balance_of(value.decode())
        if set(sums.values()) - {TOTAL}:
            target.recorder.finding(f"the bank totals in the backup should be {TOTAL}, but are {dict(sums)}")


ADMIN_OPS: tuple[type[Fault], ...] = (RotateCertificates, BackupRestore)
