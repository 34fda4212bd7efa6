"""Tasks and futures that hash by their number, so that sets of them have the same order in every run."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .scheduler import Group


class SimulatedTask(asyncio.Task[Any]):
    """A task with its number and its group, which the scheduler sets."""

    __slots__ = ("group", "number")
    group: Group | None
    number: int

    def __hash__(self) -> int:
        return self.number


class SimulatedFuture(asyncio.Future[Any]):
    """A future with its number, which the scheduler sets."""

    __slots__ = ("number",)
    number: int

    def __hash__(self) -> int:
        return self.number
