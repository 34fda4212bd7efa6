"""Membership faults: lost disks, node replacement and draining.

Only one of these faults runs at a time. Otherwise an acknowledged write could be lost from every disk.
"""

from __future__ import annotations

import asyncio
import json
import random
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import Any, ClassVar, Self

from kvctl.playground.cluster import PlaygroundError

from .faults import MINORITY, Fault, FaultTarget, ProcessFault

CHANGE_S_MAX = 60.0
"""The timeout for a membership change, which may wait while other faults keep a quorum unavailable."""
RETRY_INTERVAL_S = 0.5


async def kvctl(target: FaultTarget, *arguments: str) -> dict[str, Any]:
    """Retry kvctl until it succeeds and return its JSON. On timeout, record a finding and return {}."""
    command = [
        sys.executable,
        "-m",
        "kvctl",
        *arguments,
        "-o",
        "json",
        "--dir",
        str(target.playground.directory),
    ]
    began = time.monotonic()
    while True:
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=False)
        if done.returncode == 0:
            answer: dict[str, Any] = json.loads(done.stdout)
            return answer
        if time.monotonic() - began > CHANGE_S_MAX:
            target.recorder.finding(
                f"kvctl {' '.join(arguments)} kept failing for {CHANGE_S_MAX:.0f} s: {done.stderr}"
            )
            return {}
        await asyncio.sleep(RETRY_INTERVAL_S)


async def await_rebalanced(target: FaultTarget) -> None:
    """Wait until no shard is moving or waiting to move."""
    began = time.monotonic()
    while (now := await kvctl(target, "node", "list")) and (
        now.get("moving") or now.get("waitsFor") or now.get("waits_for")
    ):
        if time.monotonic() - began > CHANGE_S_MAX:
            target.recorder.finding(f"shards are still moving after {CHANGE_S_MAX:.0f} s: {now}")
            return
        await asyncio.sleep(RETRY_INTERVAL_S)


class WipeMajority(ProcessFault):
    """Restarts a majority of the nodes with empty disks, and later restores their old disks.

    Meanwhile the empty nodes must not serve, because they do not have the data.
    """

    kind: ClassVar[str] = "wipe-majority"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Choose enough nodes that no shard keeps a quorum of intact disks."""
        return cls(rng.sample(list(names), len(names) - MINORITY), rng.uniform(0.5, 3.0))

    async def run(self, target: FaultTarget, number: int) -> None:
        """Run the fault once no other fault has removed a disk."""
        async with target.disks:
            await super().run(target, number)

    async def apply(self, target: FaultTarget) -> None:
        """Kill the nodes, move their data directories aside, and start them again."""
        await asyncio.to_thread(target.playground.kill_all, self.nodes)
        for name in self.nodes:
            path = target.playground.node(name).data_path
            path.rename(path.with_name("data.aside"))
        await asyncio.gather(*(self._start_empty(target, name) for name in self.nodes))

    async def _start_empty(self, target: FaultTarget, name: str) -> None:
        try:
            await asyncio.to_thread(target.playground.start, name)
        except PlaygroundError as error:
            if error.in_progress:
                return
            target.recorder.finding(f"{name} failed to start with an empty disk: {error}\n{error.log_tail}")
        else:
            target.recorder.finding(f"{name} started serving with an empty disk")

    async def revert(self, target: FaultTarget) -> None:
        """Restart the nodes with their old data directories."""
        await asyncio.to_thread(target.playground.kill_all, self.nodes)
        for name in self.nodes:
            path = target.playground.node(name).data_path
            if (aside := path.with_name("data.aside")).exists():
                shutil.rmtree(path, ignore_errors=True)
                aside.rename(path)
        await super().revert(target)


class ReplaceDisk(ProcessFault):
    """Destroys a node's disk and replaces the node.

    Eventual writes that only this node had acknowledged are lost, as their contract allows. The fault
    therefore runs only with workloads that make no such writes.
    """

    kind: ClassVar[str] = "replace-disk"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Choose one node and a short downtime."""
        return cls([rng.choice(names)], rng.uniform(0.0, 1.0))

    async def run(self, target: FaultTarget, number: int) -> None:
        """Run the fault, and hold the disk lock until all replicas have been rebuilt."""
        async with target.disks:
            await super().run(target, number)
            await await_rebalanced(target)

    async def apply(self, target: FaultTarget) -> None:
        """Kill the node and delete its data directory."""
        await asyncio.to_thread(target.playground.kill_all, self.nodes)
        shutil.rmtree(target.playground.node(self.nodes[0]).data_path)

    async def revert(self, target: FaultTarget) -> None:
        """Run `kvctl node replace` and start the node."""
        name = self.nodes[0]
        await kvctl(target, "node", "replace", name)
        try:
            await asyncio.to_thread(target.playground.start, name, CHANGE_S_MAX, expect_join=True)
        except PlaygroundError as error:
            target.recorder.finding(
                f"{name} failed to start after its replacement: {error}\n{error.log_tail}"
            )
        members = [node["member"]["name"] for node in (await kvctl(target, "node", "list")).get("nodes", ())]
        target.members[name] = next(
            (member for member in reversed(members) if member.partition("~")[0] == name), name
        )


class Drain(Fault):
    """Moves all shards off a running node and then back."""

    kind: ClassVar[str] = "drain"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Choose a duration that may end before or after the drain completes."""
        return cls([rng.choice(names)], rng.uniform(0.0, 6.0))

    async def run(self, target: FaultTarget, number: int) -> None:
        """Drain the node and add it back, lowering the replication factor meanwhile in a small cluster."""
        async with target.disks:
            name = self.nodes[0]
            self._record_begin(target, number)
            await kvctl(
                target,
                "node",
                "drain",
                name,
                "--replication-factor",
                "1" if len(target.addresses) < 4 else "3",
            )
            await asyncio.sleep(self.duration_s)
            await kvctl(target, "node", "add", name)
            await kvctl(target, "node", "replication-factor", "3")
            await await_rebalanced(target)
            self._record_end(target, number)


MEMBER_FAULTS: tuple[type[Fault], ...] = (WipeMajority, ReplaceDisk, Drain)
