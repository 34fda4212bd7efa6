"""Workload that uses locks, leases and expiring keys through the SDK under faults (invariants 19 and 20).

Each client is a simulated process with its own clock, and is paused, partitioned and killed at random. The
workload checks the clients against each other, against the invariant checker's list of writes, and against a
resource that is protected by fencing tokens.
"""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Mapping

from kvapi.v1 import kv_pb2
from kvclient import AsyncLease, AsyncLock, Delete, Key, KvError, Put, errors
from kvnode.shard.replica import Replica
from kvnode.types import Term
from tests.sim.invariant_checker import Written
from tests.sim.loop import Group, current_group
from tests.sim.sdk_client import SdkClient
from tests.sim.world import World

TTL_S = 5.0
LIMITS = {"mutex": 1, "pair": 2}
NEVER_EARLY = "nothing expires early"
TWO_HOLDERS = "no two lock holders"
"""For a semaphore, the number of clients that pass their ownership check must not exceed its limit."""
STEP_MS_MAX = 501


class LockWorkload:
    """A workload of client processes that hold locks, leases and keys with a TTL."""

    def __init__(self, world: World, clients: int, pause_probability: float = 0.0) -> None:
        """Run `clients` processes. Pause a new lock holder beyond its TTL with `pause_probability`."""
        self._pause_probability = pause_probability
        self._world = world
        self._clients = clients
        self._rng = world.loop.random("holders")
        self._numbers = itertools.count(1)
        self._groups: list[Group] = []
        self._inside: dict[AsyncLock, tuple[str, Group]] = {}
        self._leases: dict[bytes, tuple[AsyncLease | AsyncLock, Group]] = {}
        self._not_before: dict[bytes, float] = {}
        """Maps a value with a TTL to its earliest valid expiry in true time.

        `_leases` is also keyed by value.
        """
        self._evicted_waiters: set[bytes] = set()
        self.fencing_token = 0
        """The latest fencing token of the mutex."""
        self._fence = 0
        self._fenced_key = world.namespace + b"fenced"
        if clients:
            world.checker.on_written.append(self._on_written)
            world.checker.on_replica = self._check_lease_time

    def inherit(self, ttls: Mapping[bytes, float]) -> None:
        """Track the keys restored from a lost cluster. `ttls` maps each value to its remaining seconds."""
        drift = self._world.config.clock.drift_max
        self._not_before.update({value: ttl / (1 + drift) for value, ttl in ttls.items()})

    def start(self) -> None:
        """Start the client processes and their nemesis."""
        self._groups = [self._process() for _ in range(self._clients)]
        if self._groups:
            self._nemesis = self._world.loop.create_task(self._run_nemesis(), name="trouble of holders")

    async def stop(self, within: float) -> None:
        """Kill all clients and check that their keys and leases expire. Call this after healing."""
        if not self._groups:
            return
        self._nemesis.cancel()
        for group in self._groups:
            self._kill(group)
        world = self._world
        until = self._world.loop.now + TTL_S + within
        while left := [
            (sim.name, key)
            for sim in world.live()
            if sim.node is not None
            for replica in sim.node.replicas.values()
            for key, version in replica.machine.rows.scan(b"", None)
            if version.expires or version.lease or not replica.machine.expiry.is_idle
        ]:
            if world.loop.now > until or world.violations:
                world.violate("what is not renewed expires", str(left[:5]))
                return
            await world.sleep(0.5)

    # ---- client processes --------------------------------------------------------------------------------

    def _process(self) -> Group:
        world = self._world
        name = f"h{next(self._numbers)}"
        group = world.loop.group(name, *world.monotonic_clock(name))
        client = SdkClient(world, name, world.loop.random(name))
        for step in (self._lock, self._lock, self._lease, self._put):
            group.create_task(self._repeat(client, step), name=f"{name} {step.__name__}")
        return group

    def _kill(self, group: Group) -> None:
        group.kill()
        self._world.network.crash(group.name)

    async def _run_nemesis(self) -> None:
        world = self._world
        rng = self._rng
        while True:
            await world.sleep(rng.expovariate(1 / 3.0))
            at = rng.randrange(self._clients)
            what = rng.random()
            lasts = rng.uniform(1.0, 8.0)
            group = self._groups[at]
            if what < 0.2:
                self._kill(group)
                self._groups[at] = self._process()
            elif what < 0.6:
                group.pause()
                world.outside(lasts, group.resume)
            else:
                for node in world.nodes:
                    world.network.cut(group.name, node)
                world.outside(lasts, world.network.heal, group.name)

    async def _repeat(self, client: SdkClient, step: Callable[[SdkClient], Awaitable[None]]) -> None:
        client.enter()
        while True:
            await self._world.sleep(self._world.think_time_factor * client.rng.expovariate(1 / 0.15))
            try:
                await step(client)
            except KvError as error:
                self._world.counts[f"holders heard {error.reason}"] += 1
                client.translated(error, step.__name__)
                if isinstance(error, errors.Compacted):
                    self._world.violate("a lock's waiter outlasts the history of its watch", repr(error))

    def _value(self, lease: AsyncLease | None = None, ttl: float = 0.0) -> bytes:
        value = b"%sh%d" % (self._world.namespace, next(self._numbers))
        world = self._world
        if lease is not None:
            self._leases[value] = lease, current_group()
        elif ttl:
            self._not_before[value] = world.loop.now + ttl / (1 + world.config.clock.drift_max)
        return value

    # ---- client operations -------------------------------------------------------------------------------

    async def _lock(self, client: SdkClient) -> None:
        kv = client.kv
        rng = client.rng
        name = client.rng.choice(list(LIMITS))
        value = self._value()
        lock = kv.semaphore(
            name, LIMITS[name], ttl=TTL_S, value=value, wait_timeout=rng.choice((None, None, 0, 1.0))
        )
        self._leases[value] = lock, current_group()
        is_contended = (
            sum(of == name and not group.killed for of, group in self._inside.values()) >= LIMITS[name]
        )
        async with lock:
            self._world.counts["contended locks acquired"] += is_contended
            self._on_acquired(name, lock)
            if self._pause_probability and rng.random() < self._pause_probability:
                self._world.outside(0.0, current_group().pause)
                self._world.outside(TTL_S * rng.uniform(1.0, 1.5), current_group().resume)
            try:
                await self._world.sleep(rng.choice((0.0, 0.05, 0.3, 0.3, 3.0)))
                if name == "mutex":
                    await (
                        kv.txn()
                        .if_(lock.is_owner())
                        .then(Put(self._fenced_key, str(lock.fencing_token)))
                        .commit()
                    )
                    if rng.random() < 0.3 and len(line := await kv.lock_queue(name, limit=3)) > 1:
                        await kv.txn().if_(Key(line[0].key).exists()).then(Delete(line[1].key)).commit()
            finally:
                del self._inside[lock]

    async def _lease(self, client: SdkClient) -> None:
        kv = client.kv
        rng = client.rng
        async with kv.lease(TTL_S) as lease:
            keys = [f"ttl/{number}" for number in rng.sample(range(60), 5)]
            await (
                kv.txn()
                .then(*[Put(key, self._value(lease), lease=await lease.id_for(key)) for key in keys])
                .commit()
            )
            await lease.lost.wait(rng.choice((0.001, 1.0, 10.0)))

    async def _put(self, client: SdkClient) -> None:
        kv = client.kv
        rng = client.rng
        ttl = client.rng.choice((None, 0.1, 0.1, 0.3, 1.0, 3.0))
        first, second = (f"ttl/{number}" for number in rng.sample(range(20), 2))
        if rng.random() < 0.6:
            await kv.put(
                first,
                self._value(ttl=ttl),
                ttl=ttl,
                consistency=rng.choice(("strong", "eventual")),
                timeout=1,
            )
        else:
            # The compares lock all of these keys while the transaction is prepared.
            others = [Key(f"ttl/{number}").value != "" for number in range(20)]
            puts = [Put(key, self._value(ttl=ttl), ttl=ttl) for key in (first, second)]
            await kv.txn().if_(*others).then(*puts).commit(timeout=1)

    # ---- checks ------------------------------------------------------------------------------------------

    def _on_acquired(self, name: str, lock: AsyncLock) -> None:
        world = self._world
        world.counts["locks acquired"] += 1
        sure = [
            other.fencing_token
            for other, (of, group) in self._inside.items()
            if of == name and _is_sure(other, group)
        ]
        if len(sure) >= LIMITS[name] or lock.is_owner().key in self._evicted_waiters:
            world.violate(
                TWO_HOLDERS, f"{name}: acquired with token {lock.fencing_token} while {sure} hold it"
            )
        if name == "mutex":
            if lock.fencing_token <= self.fencing_token:
                world.violate("fencing tokens grow", f"{lock.fencing_token} after {self.fencing_token}")
            self.fencing_token = lock.fencing_token
        self._inside[lock] = name, current_group()

    def _on_written(self, written: Written, cause: int) -> None:
        world = self._world
        before = written.before or b""
        if written.key == self._fenced_key:
            if int(written.value) < self._fence:
                world.violate("a former holder writes nothing", f"{written} after {self._fence}")
            self._fence = int(written.value)
        elif (
            cause == kv_pb2.EVENT_CAUSE_TRANSACTION
            and written.key.startswith(b"lock/")
            and written.kind == "delete"
        ):
            self._evicted_waiters.add(written.key)
        elif cause in (kv_pb2.EVENT_CAUSE_EXPIRED, kv_pb2.EVENT_CAUSE_REVOKED):
            world.counts[
                f"keys {'of leases ' * (before in self._leases)}{kv_pb2.EventCause.Name(cause)[12:].lower()}"
            ] += 1
            if self._is_early(written.key, before):
                world.violate(NEVER_EARLY, f"{written}, due at {self._not_before.get(before)}")

    def _is_early(self, key: bytes, value: bytes) -> bool:
        if value not in self._leases:
            return self._world.loop.now < self._not_before.get(value, 1e9)
        holder, group = self._leases[value]
        # A waiter may have had earlier lock keys with the same value. Only the key with which it holds the
        # lock must not expire.
        return _is_sure(holder, group) and (not isinstance(holder, AsyncLock) or holder.is_owner().key == key)

    def _check_lease_time(self, replica: Replica) -> None:
        read = replica.lease_clock.read
        last = dict[Term, int]()

        def read_and_check(term: Term) -> int:
            lease_time_ms = read(term)
            applied = replica.machine.expiry.lease_time_ms
            if (
                lease_time_ms
                and replica.is_leader
                and not applied <= lease_time_ms <= last.get(term, applied) + STEP_MS_MAX
            ):
                self._world.violate(
                    "lease time is monotonic and never jumps",
                    f"{lease_time_ms} after {last.get(term)}, applied {applied}",
                )
            if lease_time_ms:
                last[term] = lease_time_ms
            return lease_time_ms

        replica.lease_clock.read = read_and_check  # type: ignore[method-assign]


def _is_sure(held: AsyncLock | AsyncLease, group: Group) -> bool:
    """Return True if the process would pass its ownership check if it ran now."""
    return not group.killed and group.run(
        held.owned if isinstance(held, AsyncLock) else lambda: not held.lost
    )
