"""Generates the fault schedule from a seed and executes it.

Faults may overlap, and quiet periods let the cluster make progress. The schedule does not depend on the speed
of the machine. The actual timing does, because faults on the same process wait for each other.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from .faults import Fault, FaultTarget, Kill, KillAll, KillLeader
from .kinds import FAULTS, WEIGHTS
from .summary import killed_processes

PAUSE_S_MEAN = 3.5
"""The mean time from the start of one fault to the start of the next."""
QUIET_S = (2.0, 6.0)
QUIET_SHARE = 0.2
"""The fraction of faults that are followed by a quiet period."""
FIRST_S = 1.5
KILL_PAUSE_S_MAX = 0.5
"""In a series of kills, the longest random wait before a kill, and before the restart."""


@dataclass(frozen=True)
class Planned:
    """A scheduled fault, which starts `at_s` seconds after the nemesis does."""

    number: int
    at_s: float
    fault: Fault


def schedule(seed: str, seconds: float, names: Sequence[str], kinds: Sequence[str]) -> list[Planned]:
    """Return all faults of a run. No fault starts in the last second."""
    rng = random.Random(f"{seed}/nemesis")
    planned: list[Planned] = []
    at_s = FIRST_S
    weights = [WEIGHTS.get(kind, 1) for kind in kinds]
    while kinds and at_s < seconds - 1.0:
        fault = FAULTS[rng.choices(kinds, weights)[0]].draw(rng, names)
        planned.append(Planned(len(planned), at_s, fault))
        at_s += min(rng.expovariate(1 / PAUSE_S_MEAN), 3 * PAUSE_S_MEAN)
        if rng.random() < QUIET_SHARE:
            at_s += fault.duration_s + rng.uniform(*QUIET_S)
    return planned


async def execute(target: FaultTarget, planned: Sequence[Planned], stop: asyncio.Event) -> None:
    """Start the scheduled faults until `stop` is set, and return once all started faults have ended."""
    began = asyncio.get_running_loop().time()

    async def run_when_due(plan: Planned) -> None:
        wait_s = began + plan.at_s - asyncio.get_running_loop().time()
        try:
            await asyncio.wait_for(stop.wait(), max(0.0, wait_s))
        except TimeoutError:
            await plan.fault.run(target, plan.number)

    async with asyncio.TaskGroup() as tasks:
        for plan in planned:
            tasks.create_task(run_when_due(plan))


async def kill_repeatedly(
    target: FaultTarget, seed: str, kills: int, await_progress: Callable[[], Awaitable[None]]
) -> None:
    """Kill a leader, any node and all nodes in turn, until `kills` processes have died or there is a finding.

    The clients must make progress between the faults, so that each one has new writes to lose.
    """
    rng = random.Random(f"{seed}/kills")
    names = list(target.addresses)
    history = target.recorder.history
    for number, kind in enumerate(itertools.cycle((KillLeader, Kill, KillAll))):
        await await_progress()
        if history.findings or killed_processes(history) >= kills:
            return
        await asyncio.sleep(rng.uniform(0.0, KILL_PAUSE_S_MAX))
        nodes = names if kind is KillAll else [rng.choice(names)]
        if kind is KillLeader:
            nodes = [await target.leader(rng.randrange(target.shards))]
        down_s = rng.uniform(0.0, KILL_PAUSE_S_MAX)
        if all(nodes):  # A shard has no leader during an election.
            await kind(nodes, down_s).run(target, number)


async def heal_all(target: FaultTarget) -> None:
    """Resume or start every node that is not running, and heal all injected faults."""
    for node in target.playground.nodes:
        if node.state == "paused":
            await asyncio.to_thread(target.playground.resume, node.name)
        elif node.state != "running":
            await target.start(node.name)
    await asyncio.gather(*(target.heal(name) for name in target.addresses))
    target.recorder.fault("heal", -1, "note", list(target.addresses), "all faults are healed")
