"""Runs the clients of `sequence_writer`, and checks program order at the end of a run."""

from __future__ import annotations

import asyncio

from kvclient import KvError
from tests.sim.history import Violation
from tests.sim.program_order import Step, check_program_order, keys_to_read
from tests.sim.sdk_client import SdkClient
from tests.sim.sequence_writer import SequenceWriter, read_final
from tests.sim.world import World

WRITERS = 8
PAUSE_S_MEAN = 0.2


class Sequences:
    """Writers that each have their own keys and two client objects."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._steps: list[Step] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._is_running = True

    def start(self) -> None:
        """Start the writers."""
        # `expire` and `persist` write the same value again.
        self._world.checker.txn_invariants.values_are_unique = False
        for number in range(WRITERS):
            name = f"writer{number}"
            self._tasks.append(self._world.loop.create_task(self._run(name), name=name))

    async def stop(self) -> None:
        """Stop the writers, and wait for their requests."""
        self._is_running = False
        await asyncio.gather(*self._tasks)

    def _connect(self, name: str) -> SdkClient:
        client = SdkClient(self._world, name, self._world.loop.random(f"client {name}"))
        client.enter()
        return client

    async def _run(self, name: str) -> None:
        world = self._world
        rng = world.loop.random(f"sequences of {name}")
        clients = [self._connect(name + suffix).kv for suffix in "ab"]
        writer = SequenceWriter(name, clients, world.config.cluster.members, rng, self._record)
        while self._is_running:
            await world.sleep(rng.expovariate(1 / PAUSE_S_MEAN))
            await writer.run_round()
        for kv in clients:
            await kv.close()

    def _record(self, step: Step) -> None:
        self._steps.append(step)
        self._world.note("", f"{step.key}: {step}")
        self._world.counts[f"sequence steps: {step.mode}, {step.outcome}"] += 1

    async def check(self, timeout_s: float) -> list[Violation]:
        """Read the final values and check the history. No write is excused, as no disk is lost or full."""
        if not self._steps:
            return []
        kv = self._connect("sequence reader").kv
        try:
            reads = [await read_final(kv, key, timeout_s) for key in keys_to_read(self._steps)]
        except KvError as error:
            return [Violation("progress", f"the converged cluster failed a final read: {error}")]
        finally:
            await kv.close()
        self._world.counts["keys checked for program order"] += len(reads)
        return check_program_order(self._steps + reads)
