"""What the nemesis can do to the cluster's members: disks that are lost, and shards that must move because of that, or at will.

Owns their order: only one of these at a time may have taken data away, or what was acknowledged could be on no disk any more.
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

from .faults import Board, Fault, ProcessFault, minority

CHANGE_S_MAX = 60.0
"""Other faults may have taken the majority away that must agree to a change."""
ASK_AGAIN_S = 0.5


async def kvctl(board: Board, *arguments: str) -> dict[str, Any]:
    """What a command answers as JSON, once the cluster takes it; that it never does is a finding."""
    command = [
        sys.executable,
        "-m",
        "kvctl",
        *arguments,
        "-o",
        "json",
        "--dir",
        str(board.playground.directory),
    ]
    began = time.monotonic()
    while True:
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=False)
        if done.returncode == 0:
            answer: dict[str, Any] = json.loads(done.stdout)
            return answer
        if time.monotonic() - began > CHANGE_S_MAX:
            board.recorder.finding(
                f"kvctl {' '.join(arguments)} fails for {CHANGE_S_MAX:.0f} s: {done.stderr}"
            )
            return {}
        await asyncio.sleep(ASK_AGAIN_S)


async def await_rest(board: Board) -> None:
    """Until no shard moves, and none wants to."""
    began = time.monotonic()
    while (now := await kvctl(board, "node", "list")) and (
        now.get("moving") or now.get("waitsFor") or now.get("waits_for")
    ):
        if time.monotonic() - began > CHANGE_S_MAX:
            board.recorder.finding(f"shards still move after {CHANGE_S_MAX:.0f} s: {now}")
            return
        await asyncio.sleep(ASK_AGAIN_S)


class WipeMajority(ProcessFault):
    """So many nodes come back with empty disks that they are a majority; later the old disks are there again. Meanwhile nobody
    may answer for the keys that only the others know."""

    kind: ClassVar[str] = "wipe-majority"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Of three nodes two."""
        return cls(rng.sample(list(names), len(names) - minority(names)), rng.uniform(0.5, 3.0))

    async def run(self, board: Board, number: int) -> None:
        """Not while another disk is gone."""
        async with board.disks:
            await super().run(board, number)

    async def strike(self, board: Board) -> None:
        """They start with nothing."""
        await asyncio.to_thread(board.playground.kill_all, self.nodes)
        for name in self.nodes:
            path = board.playground.node(name).data_path
            path.rename(path.with_name("data.aside"))
        await asyncio.gather(*(self._start_empty(board, name) for name in self.nodes))

    async def _start_empty(self, board: Board, name: str) -> None:
        try:
            await asyncio.to_thread(board.playground.start, name)
        except PlaygroundError as error:
            if error.in_progress:
                return
            board.recorder.finding(f"{name} does not start with an empty disk: {error}\n{error.log_tail}")
        else:
            board.recorder.finding(f"{name} serves with an empty disk")

    async def mend(self, board: Board) -> None:
        """The old disks."""
        await asyncio.to_thread(board.playground.kill_all, self.nodes)
        for name in self.nodes:
            path = board.playground.node(name).data_path
            if (aside := path.with_name("data.aside")).exists():
                shutil.rmtree(path, ignore_errors=True)
                aside.rename(path)
        await super().mend(board)


class ReplaceDisk(ProcessFault):
    """A node's disk is lost for good, and the node is replaced. What it alone had acknowledged is gone, as eventual writes with
    one acknowledgement may be: only for workloads without these."""

    kind: ClassVar[str] = "replace-disk"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Down for a moment."""
        return cls([rng.choice(names)], rng.uniform(0.0, 1.0))

    async def run(self, board: Board, number: int) -> None:
        """Until all copies are there again: the next disk may go then."""
        async with board.disks:
            await super().run(board, number)
            await await_rest(board)

    async def strike(self, board: Board) -> None:
        """Dead, and the disk gone."""
        await asyncio.to_thread(board.playground.kill_all, self.nodes)
        shutil.rmtree(board.playground.node(self.nodes[0]).data_path)

    async def mend(self, board: Board) -> None:
        """One command; the node waits for it, or finds it done."""
        name = self.nodes[0]
        await kvctl(board, "node", "replace", name)
        try:
            await asyncio.to_thread(board.playground.start, name, CHANGE_S_MAX, expect_join=True)
        except PlaygroundError as error:
            board.recorder.finding(f"{name} does not start after it was replaced: {error}\n{error.log_tail}")
        members = [node["member"]["name"] for node in (await kvctl(board, "node", "list")).get("nodes", ())]
        board.members[name] = next((one for one in reversed(members) if one.partition("~")[0] == name), name)


class Drain(Fault):
    """All shards move off a node, and back, while it runs."""

    kind: ClassVar[str] = "drain"

    @classmethod
    def draw(cls, rng: random.Random, names: Sequence[str]) -> Self:
        """Back before everything has gone, or after."""
        return cls([rng.choice(names)], rng.uniform(0.0, 6.0))

    async def run(self, board: Board, number: int) -> None:
        """With fewer copies meanwhile, where there are not enough others."""
        async with board.disks:
            name = self.nodes[0]
            self._begins(board, number)
            await kvctl(
                board, "node", "drain", name, "--replication-factor", "1" if len(board.addresses) < 4 else "3"
            )
            await asyncio.sleep(self.duration_s)
            await kvctl(board, "node", "add", name)
            await kvctl(board, "node", "replication-factor", "3")
            await await_rest(board)
            self._ends(board, number)


MEMBER_FAULTS: tuple[type[Fault], ...] = (WipeMajority, ReplaceDisk, Drain)
