"""What people do to data directories: wipe them, and bring old copies back.

Owns: when which directory is wiped or copied, and that what cannot be survived does not happen: somebody who knows the cluster
stays as soon as there is anything to lose. Never: decides what the nodes make of it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, NamedTuple

from kvnode.runtime.flusher import NODE_ROWS
from kvnode.types import NodeName, Shard

from .durable import DurableNode

if TYPE_CHECKING:
    from .machine import SimNode
    from .world import World

MISSED_S = 10.0
"""How long an old copy waits for its chance."""
COPIED_FROM = 3
"""Members that it takes: where one node decides alone, nobody can tell it in time that its data are old."""


class Directory(NamedTuple):
    """A copied data directory."""

    files: dict[str, bytes]
    rows: dict[Shard, list[tuple[bytes, bytes | None]]]
    durable: DurableNode
    uid: str
    starts: int
    """How often its node had been started."""


class Directories:
    """Of one run."""

    def __init__(self, world: World, is_running: Callable[[], bool]) -> None:
        """`is_running`: whether things still go wrong."""
        self.world = world
        self._is_running = is_running
        self._rng = world.loop.random("directories")
        self._copy_of: tuple[SimNode, Directory] | None = None
        self._wipes_max = self._rng.choice((1, 1, 2, len(world.nodes)))
        self._wiped = 0
        """Directories that knew the cluster."""

    def actions(self) -> dict[str, Callable[[SimNode], Awaitable[None]]]:
        """What they do, by the names of `faults`."""
        return {"disk wiped": self._wipe, "old copy": self.copy}

    def _later(self, sim: SimNode, low: float, high: float) -> None:
        self.world.outside(self._rng.uniform(low, high), lambda: sim.start() if self._is_running() else None)

    def _others(self, sim: SimNode) -> Iterable[SimNode]:
        """Who has another directory that is as it should be."""
        return [other for other in self.world.nodes.values() if other is not sim and not other.lost]

    async def _wipe(self, sim: SimNode) -> None:
        """An empty disk in place of the old one, at any time: before there is a cluster, too."""
        if sim.lost:
            return
        is_at_stake = bool(self.world.witness.hashes)
        if is_at_stake and (
            self._wiped >= self._wipes_max or not any(other.has_joined for other in self._others(sim))
        ):
            return
        if sim.has_joined:
            self._wiped += 1
            self.world.counts["directories wiped"] += 1
            sim.lose_disk()
        else:
            sim.kill("its disk, which knew no cluster, is replaced")
            sim.new_disk()
        self._later(sim, 0.01, 3.0)

    async def copy(self, sim: SimNode) -> None:
        """The node is stopped, and its directory copied; it goes on with the original."""
        if self._copy_of is not None or sim.lost or sim.node is None or len(self.world.nodes) < COPIED_FROM:
            return
        identity = sim.node.core.identity
        shards = (*range(self.world.config.cluster.shards), NODE_ROWS)
        sim.kill("its data directory is copied")
        rows: dict[Shard, list[tuple[bytes, bytes | None]]] = {
            s: list(sim.store.scan(s, b"", None)) for s in shards
        }
        durable = sim.durable.copied(sim.store)
        copy = Directory(sim.disk.copied(), rows, durable, identity.uid, identity.incarnation)
        self._copy_of = sim, copy
        self._later(sim, 0.01, 1.0)
        if self._rng.random() < 0.5:
            self.world.loop.create_task(self.bring_copy_back(self._is_running), name=f"copy of {sim.name}")

    async def bring_copy_back(self, may_still: Callable[[], bool] = lambda: True) -> None:
        """The copy takes the original's place as soon as everybody who could be deceived has met a later start of the original,
        and has written that down."""
        if self._copy_of is None:
            return
        (sim, copy), until, before = self._copy_of, self.world.loop.now + MISSED_S, None
        while self.world.loop.now < until and not sim.lost:
            known = self._who_knows_better(sim, copy)
            if known is not None and known == before:
                if may_still():
                    self.world.counts["old copies"] += 1
                    sim.lose_disk(copy)
                    sim.start()
                return
            before = known
            await self.world.sleep(1.0)

    def _who_knows_better(self, sim: SimNode, copy: Directory) -> list[tuple[NodeName, int]] | None:
        """The other nodes, and their lives, if each has met a later start than the copy's last; None: one has not."""
        others = self._others(sim)
        for other in others:
            met = other.node.peers.headers.lives._known.get(copy.uid) if other.node is not None else None
            if met is None or met.incarnation <= copy.starts:
                return None
        return [(other.name, other.life) for other in others] or None
