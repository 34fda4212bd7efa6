"""Operator mistakes with data directories: wiping one, and restoring a stale copy.

The faults stay survivable. Once the cluster has data, at least one node that knows the cluster keeps its
directory.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, NamedTuple

from kvnode.storage.live_records import NODE_ROWS
from kvnode.types import NodeName, Shard

from .durable import DurableNode

if TYPE_CHECKING:
    from .machine import SimNode
    from .world import World

RESTORE_WAIT_S = 10.0
"""The time to wait for the conditions under which a stale copy may be restored."""
COPIED_FROM = 3
"""The minimum cluster size for stale copies. A node that is a quorum alone cannot be warned in time."""


class Directory(NamedTuple):
    """A copy of a data directory."""

    files: dict[str, bytes]
    rows: dict[Shard, list[tuple[bytes, bytes | None]]]
    durable: DurableNode
    uid: str
    starts: int
    """The node's incarnation when the copy was taken."""


def copy_directory(sim: SimNode) -> Directory:
    """Return a copy of a running node's data directory, like a snapshot of its volume."""
    assert sim.node is not None
    identity = sim.node.core.identity
    shards = (*range(sim.world.shards), NODE_ROWS)
    rows: dict[Shard, list[tuple[bytes, bytes | None]]] = {
        s: list(sim.store.scan(s, b"", None)) for s in shards
    }
    durable = sim.durable.copied(sim.store)
    return Directory(sim.disk.copied(), rows, durable, identity.uid, identity.incarnation)


class Directories:
    """Injects the data directory faults of one run."""

    def __init__(self, world: World, is_running: Callable[[], bool]) -> None:
        """`is_running` returns True during the fault phase."""
        self.world = world
        self._is_running = is_running
        self._rng = world.loop.random("directories")
        self._copy_of: tuple[SimNode, Directory] | None = None
        self._wipes_max = self._rng.choice((1, 1, 2, len(world.nodes)))
        self._wiped = 0
        """The number of wiped directories that belonged to the cluster."""

    def actions(self) -> dict[str, Callable[[SimNode], Awaitable[None]]]:
        """Return the faults by name."""
        return {"disk wiped": self._wipe, "stale data directory": self.copy}

    def _later(self, sim: SimNode, low: float, high: float) -> None:
        self.world.outside(self._rng.uniform(low, high), lambda: sim.start() if self._is_running() else None)

    def _others(self, sim: SimNode) -> Iterable[SimNode]:
        """Return the other nodes whose data directories are intact."""
        return [other for other in self.world.nodes.values() if other is not sim and not other.lost]

    async def _wipe(self, sim: SimNode) -> None:
        """Replace the node's disk with an empty one. This may also happen before bootstrap."""
        if sim.lost:
            return
        has_data = bool(self.world.checker.hashes)
        if has_data and (
            self._wiped >= self._wipes_max or not any(other.has_joined for other in self._others(sim))
        ):
            return
        if sim.has_joined:
            self._wiped += 1
            self.world.counts["directories wiped"] += 1
            sim.lose_disk()
        else:
            sim.kill("its disk is replaced before it has joined")
            sim.new_disk()
        self._later(sim, 0.01, 3.0)

    async def copy(self, sim: SimNode) -> None:
        """Kill the node, copy its data directory, and restart it on the original."""
        if self._copy_of is not None or sim.lost or sim.node is None or len(self.world.nodes) < COPIED_FROM:
            return
        self._copy_of = sim, copy_directory(sim)
        sim.kill("its data directory is copied")
        self._later(sim, 0.01, 1.0)
        if self._rng.random() < 0.5:
            self.world.loop.create_task(self.bring_copy_back(self._is_running), name=f"copy of {sim.name}")

    async def bring_copy_back(self, may_still: Callable[[], bool] = lambda: True) -> None:
        """Replace the original with the copy, once all other nodes have persisted a later incarnation of the
        node.
        """
        if self._copy_of is None:
            return
        (sim, copy), until, before = self._copy_of, self.world.loop.now + RESTORE_WAIT_S, None
        while self.world.loop.now < until and not sim.lost:
            known = self._peers_with_later_incarnation(sim, copy)
            if known is not None and known == before:
                if may_still():
                    self.world.counts["stale data directories"] += 1
                    sim.lose_disk(copy)
                    sim.start()
                return
            before = known
            await self.world.sleep(1.0)

    def _peers_with_later_incarnation(
        self, sim: SimNode, copy: Directory
    ) -> list[tuple[NodeName, int]] | None:
        """Return the other nodes and their start counts if all know a later incarnation than the copy's, else
        None.
        """
        others = self._others(sim)
        for other in others:
            known = (
                other.node.peers.headers.incarnations._known.get(copy.uid) if other.node is not None else None
            )
            if known is None or known.incarnation <= copy.starts:
                return None
        return [(other.name, other.life) for other in others] or None
