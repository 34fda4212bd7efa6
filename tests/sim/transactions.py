"""The transactional workload: sets up the data models of `workloads.txn`, runs their clients, and checks
them.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Coroutine
from typing import Any

from kvapi.v1 import kv_pb2
from kvcommon.hashing import shard_of

from .history import Outcome, Violation, check_acknowledged_applied
from .linearizability import check_linearizability
from .recorded import RecordedClient, put
from .serializability import Seen, Transactions, check_serializability, project
from .workload import Workload
from .workloads.txn import (
    Bank,
    ContendedRegisters,
    Counters,
    Invariant,
    OnCall,
    Registers,
    Ring,
    Rows,
    Versions,
)
from .world import World

KEYS_READ_AT_ONCE = 100
LAST_READS_MAX = 50


class TransactionWorkload:
    """All transactional clients of a run. Their eventual writes go through `workload`, which checks them."""

    def __init__(self, world: World, workload: Workload, *, always: bool, is_contended: bool = False) -> None:
        rng = world.loop.random("transactions")
        shards = world.final_shards
        self.world = world
        self.transactions = Transactions(world.loop.time)
        self.running = True
        self.invariants: list[Invariant] = []
        self._workload = workload
        self._ready: list[Invariant] = []
        self._clients: list[RecordedClient] = []
        self._tasks = 0
        if not always and rng.random() < 0.5:
            return
        kinds: tuple[type[Invariant], ...] = (Ring, Bank, OnCall, Counters, Versions)
        self.invariants = [kind(rng, shards, world.namespace) for kind in kinds if rng.random() < 0.5]
        if rng.random() < 0.5 or not self.invariants:
            self.invariants.append(Registers(rng, shards, self._put_eventually, world.namespace))
        rows_rng = world.loop.random("rows")
        if rows_rng.random() < 0.5:
            self.invariants.append(Rows(rows_rng, shards, world.namespace))
        if is_contended:
            self.invariants = [ContendedRegisters(rng, shards, self._put_eventually, world.namespace)]
        self._clients = [self._client(f"t{number + 1}") for number in range(rng.choice((1, 2, 4)))]
        self._concurrency = rng.choice((1, 1, 3))
        self._pause_s_mean = (
            world.think_time_factor * len(self._clients) * self._concurrency / rng.choice((10.0, 40.0, 80.0))
        )

    def leave_out(self) -> None:
        """Disable this workload."""
        self.invariants = []
        self._clients = []

    def _client(self, name: str) -> RecordedClient:
        return RecordedClient(self.world, name, self.world.loop.random(f"client {name}"), self.transactions)

    def replace_clients(self, make: Callable[[str, random.Random, Transactions], RecordedClient]) -> None:
        """Replace every second client with one from `make`, under the same name."""
        for index in range(0, len(self._clients), 2):
            name = self._clients[index].name
            self._clients[index] = make(name, self.world.loop.random(f"client {name}"), self.transactions)

    # ---- During the run ----

    def start(self) -> None:
        """Start the clients. Each data model is used as soon as it has been set up."""
        for invariant in self.invariants:
            self._begin(self._set_up(invariant), f"set up {invariant.prefix.decode()}")
        for client in self._clients:
            for number in range(self._concurrency):
                self._begin(self._run(client), f"{client.name}.{number + 1}")

    def _begin(self, work: Coroutine[Any, Any, None], name: str) -> None:
        self._tasks += 1
        task = self.world.loop.create_task(work, name=name)
        task.add_done_callback(self._end)

    def _end(self, _: object) -> None:
        self._tasks -= 1

    async def stop(self) -> None:
        """Stop sending requests, and wait for the outstanding ones."""
        self.running = False
        while self._tasks and not self.world.violations:
            await self.world.sleep(0.1)

    async def _set_up(self, invariant: Invariant) -> None:
        """Write the initial state exactly once, retrying until a transaction is acknowledged."""
        client = self._client(f"set up {invariant.prefix.decode()}")
        keys = zip(invariant.keys, invariant.numbers(), strict=True)
        writes = [put(key, client.value(number)) for key, number in keys if number >= 0]
        while writes and not self.world.violations:
            record = await client.txn([kv_pb2.Compare(key=invariant.keys[0], exists=False)], writes)
            if record.outcome is Outcome.OK:
                break
            # Values must be unique, so each retry writes new ones.
            for operation in writes:
                operation.put.value = client.value(int(operation.put.value.split(b"#")[0]))
        self._ready.append(invariant)

    async def _run(self, client: RecordedClient) -> None:
        while self.running:
            invariant = await (
                self._after_random_pause(client) if client.rng.random() < 0.5 else self._at_next_tick()
            )
            if client.rng.random() < 0.3:
                client.move()
            if invariant is not None:
                await client.step(invariant)

    async def _after_random_pause(self, client: RecordedClient) -> Invariant | None:
        """Wait for a random time, and return a random data model."""
        await self.world.sleep(client.rng.expovariate(1 / self._pause_s_mean))
        return client.rng.choice(self._ready) if self._ready else None

    async def _at_next_tick(self) -> Invariant | None:
        """Wait for the next common tick, and return the data model that all clients use then, to force
        conflicts.
        """
        now = self.world.loop.time()
        tick = int(now / self._pause_s_mean) + 1
        await self.world.sleep(tick * self._pause_s_mean - now)
        return self._ready[tick % len(self._ready)] if self._ready else None

    async def _put_eventually(self, client: RecordedClient, key: bytes, value: bytes | None) -> None:
        record = self.transactions.invoke(client.name, {key: value})
        write, _ = await self._workload.put_eventually(client, key, value, client.rng.choice((0.5, 2.0)))
        if write.operation.outcome is Outcome.FAILED:
            self.transactions.fail(record, write.operation.note)

    # ---- Final checks ----

    def has(self, key: bytes) -> bool:
        """Return True if the key belongs to one of the data models."""
        return any(key in invariant.keys for invariant in self.invariants)

    async def last_states(self) -> list[dict[bytes, Seen]]:
        """Read the final state of each data model in transactions."""
        return [await self._last_state(invariant) for invariant in self.invariants]

    async def _last_state(self, invariant: Invariant) -> dict[bytes, Seen]:
        client = self._client("last")
        keys = invariant.keys_to_check()
        state = dict[bytes, Seen]()
        for _ in range(LAST_READS_MAX):
            record = await client.read(keys[len(state) : len(state) + KEYS_READ_AT_ONCE])
            state.update(record.reads)
            if len(state) == len(keys):
                return state
        self.world.violate("progress", f"{type(invariant).__name__}: {LAST_READS_MAX} last reads failed")
        return dict.fromkeys(keys, Seen(None, 0))

    def check(self, last: list[dict[bytes, Seen]]) -> list[Violation]:
        """Check the final states, and the serializability and linearizability of the recorded history."""
        violations = [
            Violation(f"{type(invariant).__name__}: final state", broken)
            for invariant, state in zip(self.invariants, last, strict=True)
            for broken in invariant.check(state)
        ]
        violations += check_serializability(self.transactions.all)
        operations = project(self.transactions.all, lambda key: shard_of(key, self.world.final_shards))
        for shard, by_index in self.world.checker.applied.items():
            applied = [write for writes in by_index.values() for write in writes]
            violations += check_acknowledged_applied((o for o in operations if o.shard == shard), applied)
        if not violations:
            report = check_linearizability(operations)
            violations += [Violation("linearizability", str(failure)) for failure in report.failures]
        return violations
