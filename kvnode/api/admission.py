"""When a node has enough to do: what it would answer too late is refused at once, so that the rest is answered in time.

Owns the bound on requests under way: as many as the node has lately got done in `WAIT_S_MAX`. By Little's law nobody waits for
much longer then, however many ask. Without it all callers of an overloaded node wait until their time is over, and none gets an
answer. The bound is `UNDER_WAY_MIN` at least: during an election few requests end, which is no reason to refuse others.

A *parked* request waits for a session, a lock or a turn. It costs the node no work, so it has separate limits.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

import kvwire
from kvnode import limits
from kvnode.errors import Overloaded
from kvnode.grpc_status import DETAILS_KEY, to_status
from kvnode.runtime.request_context import Parking
from kvnode.types import NodeName, Seconds

WAIT_S_MAX: Seconds = 0.4
"""How long requests may wait for each other; less than half of the shortest time that callers usually have."""
UNDER_WAY_MIN = 1_024
"""A node that has been idle does not know yet what it can do."""
RESERVED_PER_USER = 16
"""A user with fewer requests in flight is admitted up to twice the limit, so that one busy user cannot lock the others out."""
WINDOW: Final[Seconds] = 0.25
WINDOWS_KEPT: Final = 4


class AdmissionController:
    """Limits the requests in flight on one node. A `user` is a name, or empty for a node or an anonymous caller."""

    def __init__(self, me: NodeName, waiting_per_user_max: Callable[[], int]) -> None:
        self.under_way = 0
        """Requests now."""
        self.parked = 0
        """Those of them that do not count against the limit."""
        self._me = me
        self._waiting_per_user_max = waiting_per_user_max
        self._by_user: dict[str, int] = {}
        self._waiting = 0
        """Parked operations. A batch or a range can have many."""
        self._waiting_by_user: dict[str, int] = {}
        self.parked_bytes = limits.SharedLimit("bytes are held by requests that wait", node=me)
        self._renewals_by_caller: dict[str, int] = {}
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

    def begin(self, user: str = "") -> None:
        """A request is taken."""
        self.under_way += 1
        if user:
            _add(self._by_user, user, 1)

    def end(self, user: str = "") -> None:
        """A request has ended."""
        self.under_way -= 1
        self._done += 1
        if user:
            _add(self._by_user, user, -1)

    def count_queued(self, user: str, change: int) -> None:
        """Count a user's requests that are admitted and not begun yet against its reserve."""
        if user:
            _add(self._by_user, user, change)

    def begin_wait(self, user: str) -> None:
        """Count a parked operation. Raises `Overloaded`."""
        limits.admit(
            self._waiting + 1, limits.PARKED_MAX, "operations wait for sessions or locks", node=self._me
        )
        if user:
            count = self._waiting_by_user.get(user, 0)
            if count >= self._waiting_per_user_max():
                raise Overloaded(
                    f"user {user} has {count} operations that wait for sessions or locks on {self._me}, which is the limit of "
                    "security.waiting_per_user_max; try again when some have ended",
                    node=self._me,
                )
            _add(self._waiting_by_user, user, 1)
        self._waiting += 1

    def end_wait(self, user: str) -> None:
        """Undo `begin_wait`."""
        self._waiting -= 1
        if user:
            _add(self._waiting_by_user, user, -1)

    def begin_renewal(self, caller: str, weight: int) -> None:
        """Count a renewal of a user or a connection. Raises `Overloaded`."""
        if self._renewals_by_caller.get(caller, 0) + weight > limits.RENEWALS_PER_CALLER_MAX:
            raise Overloaded(
                f"{caller} has too many renewals in flight on {self._me}; try again, and renew many leases in one call",
                node=self._me,
            )
        _add(self._renewals_by_caller, caller, weight)

    def end_renewal(self, caller: str, weight: int) -> None:
        """Undo `begin_renewal`."""
        _add(self._renewals_by_caller, caller, -weight)

    def refuses(self, now: Seconds, waiting: int = 0, *, is_flood: bool = False, user: str = "") -> bool:
        """Whether one more request would be too many; `waiting`: how many are not begun yet. `is_flood`: its
        connection was refused just now, and has only half of the room: the rest is for those who ask for little."""
        if now >= self._window_ends:
            if self._window_ends:
                self._rates.append(int(self._done / (now - self._window_ends + WINDOW)))
                self._limit = max(UNDER_WAY_MIN, int(sum(self._rates) / len(self._rates) * WAIT_S_MAX))
            self._window_ends = now + WINDOW
            self._done = 0
        active = self.under_way - self.parked + waiting
        if active < (self._limit // 2 if is_flood else self._limit):
            return False
        if user and active < 2 * self._limit and self._by_user.get(user, 0) < RESERVED_PER_USER:
            return False
        self.refused += 1
        return True


class Admitted(Parking):
    """A request from its admission until `end`. It is parked while any of its operations is."""

    def __init__(self, overload: AdmissionController, user: str, size_bytes: int) -> None:
        self._overload = overload
        self._user = user
        self._size_bytes = size_bytes
        self._counted_bytes = 0
        self._waits = 0
        self._has_ended = False
        overload.begin(user)

    def __enter__(self) -> None:
        self._overload.begin_wait(self._user)
        try:
            self._count(self._size_bytes)
        except Overloaded:
            self._overload.end_wait(self._user)
            raise
        self._waits += 1
        if self._waits == 1 and not self._has_ended:
            self._overload.parked += 1

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self._overload.end_wait(self._user)
        self._waits -= 1
        if self._waits == 0 and not self._has_ended:
            self._overload.parked -= 1
        if self._waits == 0 and self._counted_bytes:
            self._overload.parked_bytes.release(self._user, self._counted_bytes)
            self._counted_bytes = 0

    def hold(self, size_bytes: int) -> None:
        """Count bytes that the request keeps. Raises `Overloaded` if it is parked and they do not fit."""
        if self._waits:
            self._count(self._size_bytes + size_bytes)
        self._size_bytes += size_bytes

    def _count(self, size_bytes: int) -> None:
        """Count the request as parked with this size. Raises `Overloaded`."""
        more = size_bytes - limits.PARKED_SIZE_BYTES_FREE - self._counted_bytes
        if more > 0:
            self._overload.parked_bytes.acquire(self._user, limits.PARKED_SIZE_BYTES_MAX, more)
            self._counted_bytes += more

    def end(self) -> None:
        """End the request. Its operations may still wait until their cancellation reaches them."""
        self._has_ended = True
        if self._waits:
            self._overload.parked -= 1
        self._overload.end(self._user)


def _add(counts: dict[str, int], key: str, change: int) -> None:
    total = counts.get(key, 0) + change
    if total:
        counts[key] = total
    else:
        del counts[key]
