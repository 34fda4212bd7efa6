"""Pre-vote and check-quorum keep a leader under every partial partition of three nodes (invariant 4).

With the default timeouts, two nodes that can reach each other must have a stable leader within three seconds.
KVNODE_SIM_CUTS sets how many sets of cut links are run, evenly spread, or "all".
"""

from __future__ import annotations

import asyncio
import itertools
import os

import pytest

from kvapi.v1 import kv_pb2
from kvcommon.hashing import shard_of
from kvnode.errors import KvnodeError
from kvnode.peer.transport import PeerUnreachable
from tests.sim.cluster import DefaultWorld
from tests.sim.loop import SimulatedLoop, run
from tests.sim.trace import Trace
from tests.sim.world import World

NAMES = ("n1", "n2", "n3")
LINKS = tuple(itertools.permutations(NAMES, 2))
SHARDS = 3
"""Each node leads one shard, so that a partition hits leaders in every position."""
SETTLED_S = 6.0
WATCHED_S = 12.0
GAP_S_MAX = 3.0
WANTED = os.environ.get("KVNODE_SIM_CUTS", "6")


def _pairs(cut: tuple[tuple[str, str], ...]) -> list[tuple[str, str]]:
    """Return the pairs of nodes that are connected in both directions."""
    pairs = itertools.combinations(NAMES, 2)
    return [(a, b) for a, b in pairs if (a, b) not in cut and (b, a) not in cut]


def _cuts() -> list[tuple[tuple[str, str], ...]]:
    """Return the selected sets of directed links whose loss leaves at least one connected pair."""
    every = [
        cut for size in range(1, len(LINKS)) for cut in itertools.combinations(LINKS, size) if _pairs(cut)
    ]
    step = 1 if WANTED == "all" else max(1, len(every) // int(WANTED))
    return every[::step]


def _name(cut: tuple[tuple[str, str], ...]) -> str:
    return " ".join(f"{a}>{b}" for a, b in cut)


class Writer:
    """Writes to one shard through several nodes, and measures the longest gap between acknowledgements.

    One working node is enough, because a node that cannot reach the leader cannot forward writes.
    """

    def __init__(self, world: World, nodes: list[str], shard: int) -> None:
        self.world = world
        self.nodes = nodes
        self.shard = shard
        self.key = next(key for n in range(1000) if shard_of(key := b"cut%d" % n, SHARDS) == shard)
        self.endpoint = world.network.endpoint(f"writer {shard}")
        self.longest = 0.0
        self._last = world.loop.now
        self._count = 0

    async def run(self, until: float) -> None:
        """Write until the virtual time `until`."""
        await asyncio.gather(*(self._run(node, until) for node in self.nodes))
        self._note()

    async def _run(self, node: str, until: float) -> None:
        while (now := self.world.loop.now) < until:
            self._count += 1
            try:
                value = b"%d" % self._count
                await self.endpoint.ask(node, kv_pb2.PutRequest(key=self.key, value=value), 0.3)
                self._note()
                self._last = self.world.loop.now
            except KvnodeError, PeerUnreachable:
                pass
            await self.world.sleep(max(0.0, now + 0.05 - self.world.loop.now))

    def _note(self) -> None:
        self.longest = max(self.longest, self.world.loop.now - self._last)


@pytest.mark.slow
@pytest.mark.parametrize("cut", _cuts(), ids=_name)
@pytest.mark.interpreted
def test_connected_majority_keeps_a_leader_under_partial_partitions(cut: tuple[tuple[str, str], ...]) -> None:
    """Every shard accepts writes through the connected nodes, with no gap over three seconds."""
    assert _problems(cut, WATCHED_S) == []


@pytest.mark.slow
@pytest.mark.parametrize("cut", [(("n1", "n3"), ("n2", "n1")), (("n1", "n2"), ("n3", "n1"))], ids=_name)
@pytest.mark.interpreted
def test_ends_of_a_repaired_link_elect_a_leader_without_delay(cut: tuple[tuple[str, str], ...]) -> None:
    """The two nodes still avoid leading, but they are the only majority."""
    assert _problems(cut, 2 * GAP_S_MAX, repaired=("n2", "n3")) == []


def _problems(cut: tuple[tuple[str, str], ...], seconds: float, repaired: tuple[str, ...] = ()) -> list[str]:
    """Return the violations and long gaps under a cut. The link `repaired` is broken shortly before it."""

    async def main(loop: SimulatedLoop) -> list[str]:
        world = DefaultWorld(loop, Trace(lambda: loop.now), nodes=3, shards=SHARDS, replication_factor=3)
        for node in world.nodes.values():
            node.start()
        await world.sleep(SETTLED_S)
        if repaired:
            for source, target in itertools.permutations(repaired):
                world.network.cut(source, target)
            await world.sleep(5)
            world.network.heal()
            await world.sleep(2)
        connected = sorted(dict.fromkeys(name for pair in _pairs(cut) for name in pair))
        writers = [Writer(world, connected, shard) for shard in range(SHARDS)]
        tasks = [loop.create_task(writer.run(loop.now + seconds)) for writer in writers]
        await world.sleep(0.3)
        for source, target in cut:
            world.network.cut(source, target)
        for task in tasks:
            await task
        slow = [f"shard {w.shard}: {w.longest:.2f} s" for w in writers if w.longest > GAP_S_MAX]
        return [str(violation) for violation in world.violations] + slow

    return run(main, seed=f"cut {_name(cut)}", strict=False)
