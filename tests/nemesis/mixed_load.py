"""The load of an endurance run: fixed keys and a stream of new keys, leases, locks, watches and clients.

The load runs in its own process and keeps no history, so any growth of that process comes from the SDK. Its
argument is the directory of a cluster. When its standard input closes, it checks the data and exits with 1 if
any check has failed.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress

import kvclient
from kvclient import Increment, Put
from kvctl.playground.cluster import Playground
from tests.support import harness

from .admin_ops import BackupRestore
from .bank import ACCOUNTS, BALANCE, TOTAL

KEYS = 500
PADDING = "x" * 200
ACCOUNT_KEYS = [f"bank/endurance/{number}" for number in range(ACCOUNTS)]
TTL_S = 5
WAIT_S = 5.0
PROGRESS_INTERVAL_S = 60.0

Step = Callable[[int], Awaitable[None]]
"""One unit of work. Its argument is a unique number from which it derives unique names."""


class MixedLoad:
    """Runs each kind of step at a limited rate, and checks that acknowledged writes are never lost."""

    def __init__(self, cluster: Playground, kv: kvclient.AsyncClient, blocking: kvclient.Client) -> None:
        self.findings = 0
        self.succeeded = Counter[str]()
        self.failed = Counter[str]()
        self._cluster = cluster
        self._kv = kv
        self._blocking = blocking
        self._session = kv.session()
        self._numbers = itertools.count(1)
        self._acknowledged: dict[str, int] = {}
        self.rates: dict[Step, float] = {
            self._strong_write: 6,
            self._strong_read: 6,
            self._eventual_write: 6,
            self._session_read: 2,
            self._range: 0.5,
            self._transfer: 2,
            self._interactive_transaction: 1,
            self._expiring_key: 4,
            self._deleted_key: 1,
            self._lease: 1,
            self._lock: 1,
            self._watch: 2,
            self._new_client: 0.5,
            self._blocking_client: 0.5,
        }
        """The maximum steps per second of each kind. A slow cluster gets fewer, as steps do not overlap."""

    async def prepare(self) -> None:
        """Create the accounts between which the transactions transfer."""
        await self._kv.txn().then(*(Put(key, str(BALANCE)) for key in ACCOUNT_KEYS)).commit(timeout=30)

    async def run(self, stop: asyncio.Event) -> None:
        """Run all steps, one long watch and one mirror until `stop` is set."""
        async with self._kv.mirror("expiring/", timeout=30), asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow(stop))
            progress = tasks.create_task(self._print_progress())
            for step, rate in self.rates.items():
                tasks.create_task(self._repeat(step, rate, stop))
            await stop.wait()
            progress.cancel()

    async def verify(self) -> None:
        """Check the acknowledged writes and the accounts, and wait until every short-lived key is gone."""
        stored = {item.key.decode(): item.text async for item in self._kv.range(prefix="strong/", timeout=30)}
        for key, number in self._acknowledged.items():
            self._check(key, number, stored.get(key))
        total = sum([int(item.text) async for item in self._kv.range(prefix="bank/", timeout=30)])
        if total != TOTAL:
            self._report(f"the accounts hold {total} instead of {TOTAL}")
        if idle := [_name(step) for step in self.rates if not self.succeeded[_name(step)]]:
            self._report(f"these steps never succeeded: {', '.join(idle)}")

        async def all_expired() -> bool:
            return not [
                item
                for prefix in BackupRestore.expiring_prefixes
                async for item in self._kv.range(prefix=prefix)
            ]

        await harness.until_async(all_expired, 120, "the expiry of all short-lived keys")

    async def _repeat(self, step: Step, rate: float, stop: asyncio.Event) -> None:
        while not stop.is_set():
            began = time.monotonic()
            try:
                await step(next(self._numbers))
                self.succeeded[_name(step)] += 1
            except kvclient.KvError as error:
                self.failed[f"{_name(step)}: {type(error).__name__}"] += 1
            await asyncio.sleep(began + 1 / rate - time.monotonic())

    async def _follow(self, stop: asyncio.Event) -> None:
        async with self._kv.watch(prefix="", with_previous=True, timeout=30) as changes:
            while not stop.is_set():
                await changes.next(wait_timeout=1)

    async def _print_progress(self) -> None:
        while True:
            await asyncio.sleep(PROGRESS_INTERVAL_S)
            steps = f"{self.succeeded.total()} steps succeeded, {self.failed.total()} failed"
            print(f"         load: {steps}; {sys.getallocatedblocks()} memory blocks in use", flush=True)

    def _report(self, text: str) -> None:
        self.findings += 1
        print(f"FAILED: {text}", flush=True)

    def _check(self, key: str, acknowledged: int, text: str | None) -> None:
        if int((text or "0").split()[0]) < acknowledged:
            self._report(f"{key} holds {text!r:.20}, although write {acknowledged} was acknowledged")

    async def _strong_write(self, number: int) -> None:
        # A write with an unknown outcome may take effect after a later one. The comparison keeps it from
        # overwriting the later write.
        key = f"strong/{random.randrange(KEYS)}"
        old = await self._kv.get(key)
        await self._kv.put(key, f"{number} {PADDING}", if_revision=old.revision if old else 0)
        self._acknowledged[key] = number

    async def _strong_read(self, number: int) -> None:
        key = f"strong/{random.randrange(KEYS)}"
        acknowledged = self._acknowledged.get(key, 0)
        item = await self._kv.get(key)
        self._check(key, acknowledged, item.text if item else None)

    async def _eventual_write(self, number: int) -> None:
        await self._kv.put(
            f"eventual/{random.randrange(KEYS)}", f"{number} {PADDING}", consistency="eventual"
        )

    async def _session_read(self, number: int) -> None:
        await self._session.get(f"eventual/{random.randrange(KEYS)}")

    async def _range(self, number: int) -> None:
        async for _ in self._kv.range(prefix=f"strong/{random.randrange(10, 50)}"):
            pass

    async def _transfer(self, number: int) -> None:
        source, target = random.sample(ACCOUNT_KEYS, 2)
        await self._kv.txn().then(Increment(source, -1), Increment(target, 1)).commit()

    async def _interactive_transaction(self, number: int) -> None:
        async def body(transaction: kvclient.AsyncOptimisticTransaction) -> None:
            await transaction.get(random.choice(ACCOUNT_KEYS))
            await transaction.get(f"absent/{number}")
            transaction.put(f"expiring/transaction/{number}", "", ttl=TTL_S)

        await self._kv.run_in_transaction(body)

    async def _expiring_key(self, number: int) -> None:
        consistency = random.choice(("strong", "eventual"))
        await self._kv.put(f"expiring/ttl/{number}", PADDING, ttl=TTL_S, consistency=consistency)

    async def _deleted_key(self, number: int) -> None:
        # The TTL removes the key if the deletion fails.
        await self._kv.put(f"expiring/deleted/{number}", PADDING, ttl=60)
        await self._kv.delete(f"expiring/deleted/{number}")

    async def _lease(self, number: int) -> None:
        async with self._kv.lease(TTL_S) as lease:
            for part in "ab":
                await self._kv.put(f"expiring/lease/{number}/{part}", "", lease=lease)
            if random.random() < 0.1:
                await asyncio.sleep(TTL_S / 2)  # The client renews the lease after a third of its TTL.

    async def _lock(self, number: int) -> None:
        async def hold(timeout: float) -> None:
            with suppress(kvclient.LockTimeout):
                async with self._kv.lock(f"job-{number}", ttl=TTL_S, wait_timeout=timeout, on_loss="notify"):
                    await asyncio.sleep(0.05)

        # Two contenders queue, and the third only tries.
        for result in await asyncio.gather(hold(WAIT_S), hold(WAIT_S), hold(0), return_exceptions=True):
            if result is not None:
                raise result

    async def _watch(self, number: int) -> None:
        key = f"expiring/watched/{number}"
        watch = self._kv.watch(key) if random.random() < 0.5 else self._kv.watch(prefix=key, snapshot=True)
        async with watch as changes:
            await self._kv.put(key, "", ttl=TTL_S)
            await changes.next(wait_timeout=WAIT_S)

    async def _new_client(self, number: int) -> None:
        async with harness.connect(self._cluster) as kv:
            # Closing the client must end this watch.
            await kv.watch(f"expiring/client/{number}").__aenter__()
            await kv.put(f"expiring/client/{number}", "", ttl=TTL_S)

    async def _blocking_client(self, number: int) -> None:
        def work() -> None:
            key = f"expiring/blocking/{number}"
            with (
                self._blocking.watch(key) as changes,
                self._blocking.lock(key, ttl=TTL_S, wait_timeout=WAIT_S),
            ):
                self._blocking.put(key, "", ttl=TTL_S)
                changes.next(wait_timeout=WAIT_S)

        await asyncio.to_thread(work)


def _name(step: Step) -> str:
    return step.__name__.strip("_").replace("_", " ")


async def main(cluster: Playground) -> int:
    """Run the load until standard input closes, check the data, and return the exit code."""
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.add_reader(sys.stdin, stop.set)
    with harness.connect_sync(cluster) as blocking:
        async with harness.connect(cluster) as kv:
            load = MixedLoad(cluster, kv, blocking)
            await load.prepare()
            await load.run(stop)
            loop.remove_reader(sys.stdin)
            print(
                f"steps that succeeded: {dict(load.succeeded)}\nsteps that failed: {dict(load.failed)}",
                flush=True,
            )
            await load.verify()
    return 1 if load.findings else 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main(Playground(sys.argv[1]))))
