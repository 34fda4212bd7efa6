"""Admission control: rejects excess requests immediately, so that the admitted ones finish in time.

The limit on requests in flight is the number that the node has recently completed in `WAIT_S_MAX`. By
Little's law, no request then waits much longer than that, whatever the load. Without the limit, every request
to an overloaded node would time out. The limit is at least `IN_FLIGHT_LIMIT_MIN`, because few requests
complete during an election, and that is no reason to reject others.

A *parked* request waits for a session, a lock, a reservation or acknowledgements. It uses no CPU, so it has
separate limits. Large requests are also limited by their memory.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

import kvwire
from kvnode import limits
from kvnode.errors import Overloaded
from kvnode.grpc_status import DETAILS_KEY, to_status
from kvnode.memory_budget import MEMORY_ADVICE, MemoryBudget
from kvnode.runtime.request_context import LongWait
from kvnode.runtime.response_memory import Claim, ResponseMemory
from kvnode.types import NodeName, Seconds

WAIT_S_MAX: Seconds = 0.4
"""The target queueing delay. It is less than half of the shortest timeout that clients commonly use."""
IN_FLIGHT_LIMIT_MIN = 1_024
"""The lowest limit. It also applies after an idle period, when the node has no measure of its throughput."""
RESERVED_PER_USER = 16
"""A user with fewer requests in flight is admitted up to twice the limit, so that others cannot starve it."""
WINDOW: Final[Seconds] = 0.25
WINDOWS_KEPT: Final = 4


class AdmissionController:
    """Limits the requests in flight on one node.

    A `user` argument is a user's name, or an empty string for a peer or an anonymous client.
    """

    def __init__(self, me: NodeName, waiting_per_user_max: Callable[[], int], memory: MemoryBudget) -> None:
        self.memory = memory
        self.in_flight = 0
        """The number of admitted requests that have not finished."""
        self.parked = 0
        """The number of those requests that are parked, and so do not count against the limit."""
        self._me = me
        self._waiting_per_user_max = waiting_per_user_max
        self._by_user: dict[str, int] = {}
        self._waiting = 0
        """The number of parked operations. A batch or a range can have many."""
        self._waiting_by_user: dict[str, int] = {}
        self.parked_bytes = limits.SharedLimit("bytes are held by waiting requests", node=me)
        self._large_bytes = 0
        """The memory of the admitted requests that exceed `limits.PARKED_SIZE_BYTES_FREE`."""
        self._large_bytes_by_user: dict[str, int] = {}
        self._renewals_by_caller: dict[str, int] = {}
        self._limit = IN_FLIGHT_LIMIT_MIN
        self._done = 0
        self._window_ends: Seconds = 0.0
        self._rates: deque[int] = deque(maxlen=WINDOWS_KEPT)
        self.error = Overloaded(
            f"{me} is overloaded and cannot serve more requests in time; try again shortly", node=me
        )
        details = ((DETAILS_KEY, to_status(self.error).SerializeToString()),)
        self.trailers = kvwire.trailers(self.error.code, self.error.message, details)
        """The trailers of a rejected call. They are encoded once, because a rejection must be very cheap."""

    def begin(self, user: str = "") -> None:
        """Count an admitted request."""
        self.in_flight += 1
        if user:
            _add(self._by_user, user, 1)

    def end(self, user: str = "") -> None:
        """Count a finished request."""
        self.in_flight -= 1
        self._done += 1
        if user:
            _add(self._by_user, user, -1)

    def has_memory_for(self, user: str) -> bool:
        """Return True if a large request may be admitted. Its size does not matter, so that none starves.

        Above the limit, users who hold little may together use half as much again (invariant 21).
        """
        limit = self.memory.requests_bytes
        is_modest = bool(user) and self._large_bytes_by_user.get(user, 0) < limit // 16
        return self._large_bytes < limit + (limit // 2 if is_modest else 0)

    def count_large(self, user: str, size_bytes: int) -> None:
        """Count the memory of a large request. A negative size releases it."""
        self._large_bytes += size_bytes
        _add(self._large_bytes_by_user, user, size_bytes)

    def begin_wait(self, user: str) -> None:
        """Count a parked operation. Raise `Overloaded` if the node or the user has too many."""
        limits.admit(
            self._waiting + 1,
            self.memory.parked_max,
            "operations that wait for sessions or locks fit into node.memory_bytes",
            node=self._me,
        )
        if user:
            count = self._waiting_by_user.get(user, 0)
            if count >= self._waiting_per_user_max():
                raise Overloaded(
                    f"user {user} has {count} operations waiting for sessions or locks on {self._me}, which "
                    "is the limit set by security.waiting_per_user_max; try again when some have finished",
                    node=self._me,
                )
            _add(self._waiting_by_user, user, 1)
        self._waiting += 1

    def end_wait(self, user: str) -> None:
        """Stop counting a parked operation."""
        self._waiting -= 1
        if user:
            _add(self._waiting_by_user, user, -1)

    def begin_renewal(self, caller: str, weight: int) -> None:
        """Count a lease renewal of a user or connection. Raise `Overloaded` if it has too many."""
        if self._renewals_by_caller.get(caller, 0) + weight > self.memory.renewals_per_caller_max:
            raise Overloaded(
                f"{caller} has too many renewals in flight on {self._me}; try again, "
                "and renew several leases per call",
                node=self._me,
            )
        _add(self._renewals_by_caller, caller, weight)

    def end_renewal(self, caller: str, weight: int) -> None:
        """Stop counting a lease renewal."""
        _add(self._renewals_by_caller, caller, -weight)

    def should_reject(self, now: Seconds, *, is_flood: bool = False, user: str = "") -> bool:
        """Return True if one more request would exceed the limit.

        `is_flood` means that a request on the same connection was just rejected. Such a connection gets only
        half of the limit, which leaves room for lighter clients.
        """
        if now >= self._window_ends:
            if self._window_ends:
                self._rates.append(int(self._done / (now - self._window_ends + WINDOW)))
                self._limit = max(IN_FLIGHT_LIMIT_MIN, int(sum(self._rates) / len(self._rates) * WAIT_S_MAX))
            self._window_ends = now + WINDOW
            self._done = 0
        active = self.in_flight - self.parked
        if active < (self._limit // 2 if is_flood else self._limit):
            return False
        return not (user and active < 2 * self._limit and self._by_user.get(user, 0) < RESERVED_PER_USER)


class Admitted(LongWait):
    """The accounting of one request from its admission until `end`.

    The request is parked while any of its operations is parked.
    """

    def __init__(
        self,
        admission: AdmissionController,
        user: str,
        size_bytes: int,
        responses: ResponseMemory | None,
        connection: str,
    ) -> None:
        """Count the request. `responses` is None if it is forwarded, because the entry node counts those."""
        self._responses = responses
        self._connection = connection
        self.claim: Claim | None = None
        """The room for the response, once that is large."""
        self.refused_bytes = 0
        """The size that the last call of `grow_response` has found no room for, or 0."""
        self._admission = admission
        self._user = user
        self._request_size_bytes = size_bytes
        self._size_bytes = size_bytes
        self._counted_bytes = 0
        self._large_bytes = 0
        self._waits = 0
        self._has_ended = False
        admission.begin(user)

    def count_as_large(self, size_bytes: int) -> None:
        """Count the request's memory until `end`."""
        self._large_bytes = size_bytes
        self._admission.count_large(self._user, size_bytes)

    def park(self) -> None:
        """Count an operation as parked. Raise `Overloaded` if the node or the user has too many."""
        self._admission.begin_wait(self._user)
        try:
            self._count(self._size_bytes)
        except Overloaded:
            self._admission.end_wait(self._user)
            raise
        self._waits += 1
        if self.claim is not None:
            self.claim.set(0)  # The limit for parked requests covers the finished reads meanwhile.
        if self._waits == 1 and not self._has_ended:
            self._admission.parked += 1

    def unpark(self) -> None:
        """Stop counting an operation as parked."""
        self._admission.end_wait(self._user)
        self._waits -= 1
        if self._waits == 0 and not self._has_ended:
            self._admission.parked -= 1
        if self._waits == 0 and self._counted_bytes:
            self._admission.parked_bytes.release(self._user, self._counted_bytes)
            self._counted_bytes = 0

    def hold(self, size_bytes: int) -> None:
        """Count bytes that the request retains. Raise `Overloaded` if it is parked and they do not fit."""
        if self._waits and size_bytes > 0:
            self._count(self._size_bytes + size_bytes)
        self._size_bytes += size_bytes

    def is_room_scarce(self) -> bool:
        """Return True if unread responses take more than half of their limit."""
        return self._responses is not None and 2 * self._responses.total > self._responses.limit_bytes

    def grow_response(self, size_bytes: int) -> bool:
        """Count the size of the unfinished response. Return False if the node has no room for it."""
        if size_bytes <= limits.RESPONSE_SIZE_BYTES_FREE or self._responses is None:
            return True
        if self.claim is None:
            self.claim = Claim(self._responses, self._user, self._connection)
        self.refused_bytes = 0 if self._waits or self.claim.grow(size_bytes) else size_bytes
        return not self.refused_bytes

    def on_response_dropped(self) -> None:
        """Forget the results so far, because the request will start again."""
        self.refused_bytes = 0
        self._size_bytes = self._request_size_bytes

    def _count(self, size_bytes: int) -> None:
        """Charge the parked request's size to the shared limit. Raise `Overloaded` if it does not fit."""
        more = size_bytes - limits.PARKED_SIZE_BYTES_FREE - self._counted_bytes
        if more > 0:
            self._admission.parked_bytes.acquire(self._user, self._admission.memory.parked_bytes, more)
            self._counted_bytes += more

    def end(self) -> None:
        """Finish the request. Its operations may stay parked until their cancellation reaches them."""
        self._has_ended = True
        if self.claim is not None:
            self.claim.release()
        if self._waits:
            self._admission.parked -= 1
        if self._large_bytes:
            self._admission.count_large(self._user, -self._large_bytes)
        self._admission.end(self._user)


def no_memory_for_request() -> Overloaded:
    """Return the error for a large request that does not fit into the memory budget."""
    return Overloaded(
        "the node has no memory for another large request; "
        f"send fewer at once and try again, or {MEMORY_ADVICE}"
    )


def _add(counts: dict[str, int], key: str, change: int) -> None:
    total = counts.get(key, 0) + change
    if total:
        counts[key] = total
    else:
        del counts[key]
