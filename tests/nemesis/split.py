"""Splits the shards under load, and aims another fault at one step of the split."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Sequence
from typing import ClassVar, Final, Self

from kvapi.v1 import cluster_pb2
from kvctl.cli.errors import CliError
from kvctl.playground.cluster import Playground
from kvctl.remote.admin import Admin
from kvnode.protocol.placement.split import INDEX_GAP
from tests.support import splitting

from .faults import Fault, FaultTarget, Kill, KillAll, OneWay, Partition, Pause
from .member_faults import RETRY_INTERVAL_S

SHARDS_MAX: Final = 32
SPLIT_S_MAX = 180.0
"""The timeout for a split. It needs all members at once, so it waits for a pause between the other faults."""
REQUEST_TIMEOUT_S = 5.0
AIMED_FAULTS = {fault.kind: fault for fault in (Kill, KillAll, Pause, Partition, OneWay)}


def shards_at(revision: int, first_shards: int) -> int:
    """Return the number of shards at a revision, in a run that began with `first_shards`.

    Each split doubles that number, and skips `INDEX_GAP` revisions. After very many writes the result is a
    multiple of the true number, so keys that share a shard by the result still do so in the cluster.
    """
    return first_shards << revision // INDEX_GAP


class Split(Fault):
    """Doubles the number of shards, and starts another fault as soon as a node logs the chosen step."""

    kind: ClassVar[str] = "split"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Choose the step and the other fault. `nodes` and `duration_s` are those of that fault."""
        aimed = rng.choice(list(AIMED_FAULTS.values())).draw(rng, names)
        step = rng.choice(list(splitting.STEPS))
        return cls(aimed.nodes, aimed.duration_s, {"fault": aimed.kind, "step": step})

    async def run(self, target: FaultTarget, number: int) -> None:
        """Split while holding the disk lock, because the members cannot change during a split."""
        async with target.disks:
            if 2 * target.shards > SHARDS_MAX:
                return
            self.facts["shards"] = 2 * target.shards
            self._record_begin(target, number)
            steps = splitting.Steps(target.playground)
            async with asyncio.TaskGroup() as tasks:
                split = tasks.create_task(self._split(target))
                while not split.done():
                    if await asyncio.to_thread(steps.wait, self.facts["step"], RETRY_INTERVAL_S):
                        aimed = AIMED_FAULTS[self.facts["fault"]](self.nodes, self.duration_s)
                        await aimed.run(target, number)
                        break
            self._record_end(target, number)

    async def _split(self, target: FaultTarget) -> None:
        shards = self.facts["shards"]
        began = time.monotonic()
        while state := await asyncio.to_thread(_advance, target.playground, shards):
            if time.monotonic() - began > SPLIT_S_MAX:
                target.recorder.finding(f"no split into {shards} shards in {SPLIT_S_MAX:.0f} s: {state}")
                return
            await asyncio.sleep(RETRY_INTERVAL_S)
        target.shards = shards


def _advance(cluster: Playground, shards: int) -> str:
    """Request the split unless it is running. Return its state, or "" once all nodes have switched.

    The request may have to be repeated, because it needs all members and a full disk cancels the split.
    """
    counts = splitting.shard_counts(cluster)
    if counts == [shards] * len(cluster.names):
        return ""
    request = cluster_pb2.SplitStatusRequest()
    try:
        with Admin(cluster.endpoints, REQUEST_TIMEOUT_S) as admin:
            _, status = admin.any(lambda stub, timeout: stub.SplitStatus(request, timeout=timeout))
        if status.shards < shards and not status.target:
            splitting.start_split(cluster, shards, REQUEST_TIMEOUT_S)
    except CliError as error:
        return f"the nodes have {counts} shards; {error.message}"
    return f"the nodes have {counts} shards; {status}"


SPLITS: tuple[type[Fault], ...] = (Split,)
