"""Runs the concurrent callers that perform the benchmark's operations and record their latencies.

The caller loop is the hot path. Its cost is added to every operation, so it avoids repeated attribute lookups
and allocations.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence

from kvclient import KvError
from kvctl.bench.operations import Perform, Target
from kvctl.bench.samples import INTERRUPTED, SampleBuffer
from kvctl.bench.schedule import ArrivalSchedule

DRAIN_S_MAX = 1.0
"""The time that operations in flight get to complete after Ctrl-C."""


class Runner:
    """Runs one caller task for each target, which is a client or a session."""

    def __init__(
        self, targets: Sequence[Target], next_kind: Callable[[], str], perform: Mapping[str, Perform]
    ) -> None:
        self._targets = targets
        self._next_kind = next_kind
        self._perform = perform
        self._schedule: ArrivalSchedule | None = None
        self._callers: list[asyncio.Task[None]] = []

    async def run(self, schedule: ArrivalSchedule, samples: SampleBuffer) -> None:
        """Run the callers until the schedule is exhausted. An unexpected exception cancels all of them."""
        self._schedule = schedule
        self._callers = [
            asyncio.create_task(self._call(target, schedule, samples)) for target in self._targets
        ]
        try:
            ended, _ = await asyncio.wait(self._callers, return_when=asyncio.FIRST_EXCEPTION)
        finally:
            self._cancel_callers()
        for caller in ended:
            if not caller.cancelled():
                caller.result()

    def stop(self) -> None:
        """Start no more operations, and cancel those still in flight after DRAIN_S_MAX seconds."""
        if self._schedule is not None:
            self._schedule.stop()
            asyncio.get_running_loop().call_later(DRAIN_S_MAX, self._cancel_callers)

    def _cancel_callers(self) -> None:
        for caller in self._callers:
            caller.cancel()

    async def _call(self, target: Target, schedule: ArrivalSchedule, samples: SampleBuffer) -> None:
        now = asyncio.get_running_loop().time
        take = schedule.take
        next_kind = self._next_kind
        perform = self._perform
        latencies = samples.latencies
        services = samples.services
        is_open = schedule.is_open
        while (due := await take()) is not None:
            kind = next_kind()
            began = now()
            try:
                if await perform[kind](target):
                    samples.not_found[kind] += 1
            except KvError as error:
                samples.errors[kind][error.reason] += 1
            except asyncio.CancelledError:
                samples.errors[kind][INTERRUPTED] += 1
                latencies[kind].append(int((now() - due) * 1e6))
                raise
            ended = now()
            latencies[kind].append(int((ended - due) * 1e6))
            if is_open:
                services[kind].append(int((ended - began) * 1e6))
