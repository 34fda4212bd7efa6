"""Sequences of strong and eventual writes through random nodes, which must take effect in program order."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from typing import Any, ClassVar

import kvclient
from kvctl.playground.cluster import Playground
from tests.sim.eventual_promise import Access, Action, beyond_horizon
from tests.sim.key_owner import TIMEOUT_S, query_status
from tests.sim.program_order import Step, check_program_order, keys_to_read
from tests.sim.sequence_writer import SequenceWriter, read_final
from tests.support import harness

from .faults import DiskFull
from .promise import OpJournal, accesses_of
from .record import History, Recorder
from .summary import faults
from .workload import Client, Failure, Workload


class Sequences(Workload):
    """Runs the simulator's `SequenceWriter`. A step is recorded when it completes, so it has no duration."""

    name: ClassVar[str] = "sequence"
    pause_s_mean: ClassVar[float] = 0.2

    def __init__(self, recorder: Recorder) -> None:
        super().__init__(recorder)
        self._addresses: dict[str, str] = {}

    async def prepare(self, cluster: Playground, connect: Callable[[str], Any]) -> None:
        """Look up the addresses of the nodes."""
        self._addresses = {node.name: node.address for node in cluster.nodes}

    async def run(self, client: Client, stop: asyncio.Event) -> None:
        """Run sequences with two new client objects until `stop` is set."""
        uri = harness.uri_of(",".join(self._addresses.values()))
        async with kvclient.connect(uri) as first, kvclient.connect(uri) as second:
            record = partial(self._record, client)
            writer = SequenceWriter(client.name, (first, second), self._addresses, client.rng, record)
            while not stop.is_set():
                await asyncio.sleep(client.rng.expovariate(1 / self.pause_s_mean))
                await writer.run_round()

    def _record(self, client: Client, step: Step, *, final: bool = False) -> None:
        op = self.invoke(client.name, step.verb, step.key, more=asdict(step), final=final)
        self.recorder.answer(op, step.outcome, note=step.error)

    @classmethod
    def _steps(cls, history: History) -> list[Step]:
        return [Step(**op.more) for op in history.of(cls.name) if op.op != Action.STATUS]

    async def finish(self, client: Client) -> None:
        """Read the keys. If the run has filled a disk, also query the status of each eventual write."""

        async def read(key: str) -> bool:
            try:
                self._record(client, await read_final(client.kv, key, TIMEOUT_S), final=True)
            except kvclient.KvError:
                return False
            return True

        history = self.recorder.history
        steps = self._steps(history)
        attempts = [partial(read, key) for key in keys_to_read(steps)]
        if faults(history)[DiskFull.kind]:
            journal = OpJournal(self.recorder, self.name)
            writes = [Access("", Action.PUT, step.key, operation_id=step.operation_id) for step in steps]
            attempts += [
                partial(query_status, journal, client.kv, each) for each in writes if each.operation_id
            ]
        findings = len(history.findings)
        for attempt in attempts:
            await self.retry_final_read(attempt, "a final read")
            if len(history.findings) > findings:
                return

    @classmethod
    def check(cls, history: History) -> list[Failure]:
        """Check program order. The horizon excuses a write only if the run has filled a disk."""
        statuses = accesses_of(op for op in history.of(cls.name) if op.op == Action.STATUS)
        violations = check_program_order(cls._steps(history), beyond_horizon(statuses))
        return [Failure(cls.name, "", each.rule, each.message) for each in violations]
