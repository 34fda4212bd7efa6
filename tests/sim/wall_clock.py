"""The wall clock of a simulated machine."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .world import World


class WallClock:
    """A clock that runs at `rate` times the true speed, and is shifted by `offset_ms`."""

    def __init__(self, world: World) -> None:
        self.offset_ms = 0.0
        self.rate = 1.0
        self._world = world
        self._scheduler = world.loop.scheduler
        self._read_at = 0.0
        self._elapsed_ms = 0.0

    def read_ms(self) -> int:
        """Return the time in Unix milliseconds."""
        now = self._scheduler.now
        self._elapsed_ms += (now - self._read_at) * 1000 * self.rate
        self._read_at = now
        return self._world.epoch_ms + int(self._elapsed_ms + self.offset_ms)
