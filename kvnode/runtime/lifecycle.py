"""The lifecycle that the subsystems of a node share: start, tick, follow the cluster map, stop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.types import Seconds

TICK: Seconds = 0.05
"""The interval between two ticks."""
TICKS_PER_SECOND = 20


class Subsystem:
    """A part of a node with background work. A subclass overrides the hooks that it needs.

    All hooks run on the event loop. A class that mypyc compiles cannot inherit from this one, so it takes
    part through an interpreted adapter.
    """

    ticks_while_idle = True
    """False if one tick a second is enough while the node's stored data is at rest (`runtime.idleness`)."""

    def start(self) -> None:
        """Begin to work. All subsystems have been constructed by now."""

    def tick(self) -> None:
        """Do periodic work, every `TICK` seconds. An exception is fatal to the node."""

    def every_second(self) -> None:
        """Do less urgent periodic work. This runs once a second, after `tick` has run on all subsystems."""

    def on_cluster_map(self, cluster_map: ClusterMap) -> None:
        """Follow a newer cluster map in which this node is still a member."""

    def stop(self) -> Awaitable[object] | None:
        """Cancel the background work. The node waits for the result, if there is one."""
        return None


class OnTick(Subsystem):
    """An adapter that calls a function on every tick, and optionally another one when the node stops."""

    def __init__(
        self,
        callback: Callable[[], None],
        on_stop: Callable[[], None] = lambda: None,
        *,
        ticks_while_idle: bool = True,
    ) -> None:
        self.ticks_while_idle = ticks_while_idle
        self._callback = callback
        self._on_stop = on_stop

    def stop(self) -> None:
        """Call `on_stop`."""
        self._on_stop()

    def tick(self) -> None:
        """Call the function."""
        self._callback()


class OnClusterMap(Subsystem):
    """An adapter that passes each newer cluster map to a function."""

    def __init__(self, callback: Callable[[ClusterMap], None]) -> None:
        self._callback = callback

    def on_cluster_map(self, cluster_map: ClusterMap) -> None:
        """Call the function."""
        self._callback(cluster_map)


class Lifecycle:
    """Calls each hook of a list of subsystems, in the order of the list."""

    def __init__(
        self,
        subsystems: Sequence[Subsystem],
        loop: asyncio.AbstractEventLoop,
        on_fatal: Callable[[BaseException], None],
        is_idle: Callable[[], bool],
    ) -> None:
        self._subsystems = subsystems
        self._ticking_while_idle = [
            subsystem
            for subsystem in subsystems
            if subsystem.ticks_while_idle and type(subsystem).tick is not Subsystem.tick
        ]
        self._is_idle = is_idle
        self._loop = loop
        self._on_fatal = on_fatal
        self._ticker: asyncio.Task[None] | None = None
        self.ticks = 0
        """The number of ticks so far. Peers and the watchdog take its growth as a sign of life."""

    def start(self) -> None:
        """Start the subsystems and begin to tick."""
        for subsystem in self._subsystems:
            subsystem.start()
        self._ticker = self._loop.create_task(self._tick_forever(), name="housekeeping")
        self._ticker.add_done_callback(self._on_ticker_done)

    def on_cluster_map(self, cluster_map: ClusterMap) -> None:
        """Pass a newer cluster map to the subsystems."""
        for subsystem in self._subsystems:
            subsystem.on_cluster_map(cluster_map)

    async def stop(self) -> None:
        """Stop ticking, then stop all subsystems concurrently."""
        if self._ticker is not None:
            self._ticker.cancel()
            await asyncio.gather(self._ticker, return_exceptions=True)
        stops = [subsystem.stop() for subsystem in self._subsystems]
        await asyncio.gather(*(stop for stop in stops if stop is not None))

    async def _tick_forever(self) -> None:
        while True:
            await asyncio.sleep(TICK)
            self.ticks += 1
            is_full_second = self.ticks % TICKS_PER_SECOND == 0
            is_partial = self._is_idle() and not is_full_second
            for subsystem in self._ticking_while_idle if is_partial else self._subsystems:
                subsystem.tick()
            if is_full_second:
                for subsystem in self._subsystems:
                    subsystem.every_second()

    def _on_ticker_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_fatal(error)
