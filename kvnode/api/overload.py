"""When a node has enough to do: what it would answer too late is refused at once, so that the rest is answered in time.

Owns the bound on requests under way: as many as the node has lately got done in `WAIT_S_MAX`. By Little's law nobody waits for
much longer then, however many ask. Without it all callers of an overloaded node wait until their time is over, and none gets an
answer. The bound is `UNDER_WAY_MIN` at least: during an election few requests end, which is no reason to refuse others.
"""

from __future__ import annotations

from collections import deque
from typing import Final

import kvwire
from kvnode.error_status import DETAILS_KEY, to_status
from kvnode.errors import Overloaded
from kvnode.types import NodeName, Seconds

WAIT_S_MAX: Final[Seconds] = 0.4
"""How long requests may wait for each other; less than half of the shortest time that callers usually have."""
UNDER_WAY_MIN: Final = 1_024
"""A node that has been idle does not know yet what it can do."""
WINDOW: Final[Seconds] = 0.25
WINDOWS_KEPT: Final = 4


class Overload:
    """Of one node."""

    def __init__(self, me: NodeName) -> None:
        self.under_way = 0
        """Requests now."""
        self.refused = 0
        self._limit = UNDER_WAY_MIN
        self._done = 0
        self._window_ends: Seconds = 0.0
        self._rates: deque[int] = deque(maxlen=WINDOWS_KEPT)
        self.error = Overloaded(
            f"{me} has more requests under way than it can answer in time; try again a little later", node=me
        )
        details = ((DETAILS_KEY, to_status(self.error).SerializeToString()),)
        self.trailers = kvwire.trailers(self.error.code, self.error.message, details)
        """What kvwire ends a refused call with: made once, since refusing must cost next to nothing."""

    def begin(self) -> None:
        """A request is taken."""
        self.under_way += 1

    def end(self) -> None:
        """A request has ended."""
        self.under_way -= 1
        self._done += 1

    def refuses(self, now: Seconds, waiting: int = 0, *, is_flood: bool = False) -> bool:
        """Whether one more request would be too many; `waiting`: how many are not begun yet. `is_flood`: its
        connection was refused just now, and has only half of the room: the rest is for those who ask for little."""
        if now >= self._window_ends:
            if self._window_ends:
                self._rates.append(int(self._done / (now - self._window_ends + WINDOW)))
                self._limit = max(UNDER_WAY_MIN, int(sum(self._rates) / len(self._rates) * WAIT_S_MAX))
            self._window_ends, self._done = now + WINDOW, 0
        if self.under_way + waiting < (self._limit // 2 if is_flood else self._limit):
            return False
        self.refused += 1
        return True
