"""Admission control: rejects excess requests on arrival, so that the admitted ones finish in time.

The limit on clients' requests in flight is the number that the node has recently completed in `WAIT_S_MAX`.
By Little's law, no request then waits much longer than that. The limit is at least `IN_FLIGHT_LIMIT_MIN`,
because few requests complete during an election, and that is no reason to reject others. A forwarded request
has passed this limit on its entry node, so only the limit on forwarded requests applies to it.

A *parked* request waits for a session, a lock, a reservation or acknowledgements. It uses no CPU, so it has
separate limits. Large requests are also limited by their memory. All these are a `SharedLimit`.
"""

from __future__ import annotations

from collections import deque
from typing import Final

import kvwire
from kvnode import limits
from kvnode.errors import Overloaded
from kvnode.grpc_status import DETAILS_KEY, to_status
from kvnode.memory_budget import MEMORY_ADVICE, MemoryBudget
from kvnode.runtime.request_context import LongWait
from kvnode.runtime.response_memory import Claim, ResponseMemory
from kvnode.scheduling.shared_limit import SharedLimit
from kvnode.types import NodeName, Seconds

WAIT_S_MAX: Seconds = 0.4
"""The target queueing delay. It is less than half of the shortest timeout that clients commonly use."""
IN_FLIGHT_LIMIT_MIN = 1_024
"""The lowest limit. It also applies after an idle period, when the node has no measure of its throughput."""
LIGHT_AMONG_REQUESTS_MIN: Final = 64
"""Fewer requests in flight delay a light flow too little to matter."""
WINDOW: Final[Seconds] = 0.25
WINDOWS_KEPT: Final = 4


class AdmissionController:
    """Limits the requests in flight on one node."""

    def __init__(self, me: NodeName, memory: MemoryBudget) -> None:
        self.memory = memory
        self.in_flight = 0
        """The number of admitted requests that have not finished."""
        self.direct = SharedLimit("requests are in flight", node=me)
        self.forwarded = SharedLimit("forwarded requests are in flight", node=me)
        """These two count the requests that are not parked."""
        self.large_bytes = SharedLimit("bytes are held by large requests", node=me)
        self.parked = SharedLimit(
            "operations that wait for sessions or locks fit into node.memory_bytes", node=me
        )
        self.parked_bytes = SharedLimit("bytes are held by waiting requests", node=me)
        self.renewals = SharedLimit("lease ids are being renewed", node=me)
        self._me = me
        self.limit = IN_FLIGHT_LIMIT_MIN
        self.done = 0
        """The clients' requests that have succeeded in the current window. Failures can be much cheaper."""
        self._window_ends: Seconds = 0.0
        self._rates: deque[int] = deque(maxlen=WINDOWS_KEPT)
        self.error = Overloaded(
            f"{me} is overloaded: it has reached its limit of requests in flight, which is what it can serve "
            f"in {WAIT_S_MAX} s; try again in {Overloaded.retry_after_ms} ms, with fewer requests at once",
            node=me,
        )
        details = ((DETAILS_KEY, to_status(self.error).SerializeToString()),)
        self.trailers = kvwire.trailers(self.error.code, self.error.message, details)
        """The trailers of a rejected call. They are encoded once, because a rejection must be very cheap."""

    def admits(self, flow: str, hops: int, now: Seconds) -> bool:
        """Return True if the flow may have one more request in flight."""
        if hops:  # This is all that one peer can send, because it counts some of its requests as parked.
            return self.forwarded.admits(flow, limits.FORWARDS_IN_FLIGHT_MAX + self.memory.parked_max)
        if now >= self._window_ends:
            if self._window_ends:
                self._rates.append(int(self.done / (now - self._window_ends + WINDOW)))
                self.limit = max(IN_FLIGHT_LIMIT_MIN, int(sum(self._rates) / len(self._rates) * WAIT_S_MAX))
            self._window_ends = now + WINDOW
            self.done = 0
        return self.direct.admits(flow, self.limit)

    def fill(self) -> float:
        """Return the fraction of their limit that the requests of this node's clients take."""
        return self.direct.total / self.limit

    def has_memory_for(self, flow: str, size_bytes: int) -> bool:
        """Return True if the flow may have one more request of this size in flight."""
        is_free = size_bytes <= limits.PARKED_SIZE_BYTES_FREE
        return is_free or self.large_bytes.admits(flow, self.memory.requests_bytes)

    def begin_renewal(self, flow: str, weight: int) -> None:
        """Count a lease renewal. Raise `Overloaded` if its flow has too many, whatever other flows do."""
        if self.renewals.by_flow.get(flow, 0) + weight > self.memory.renewals_per_caller_max:
            raise Overloaded(
                f"{flow} has too many renewals in flight on {self._me}; try again, "
                "and renew several leases per call",
                node=self._me,
            )
        self.renewals.add(flow, weight)


class Admitted(LongWait):
    """The accounting of one request from its arrival until `end`.

    The request is parked while any of its operations is parked.
    """

    def __init__(
        self,
        admission: AdmissionController,
        user: str,
        flow: str,
        size_bytes: int,
        held_bytes: int,
        responses: ResponseMemory | None,
        connection: str,
    ) -> None:
        """Count the request. `responses` is None if it is forwarded, because the entry node counts those.

        `size_bytes` is the size of the message, and `held_bytes` also includes its operations.
        """
        self._responses = responses
        self._connection = connection
        self.claim: Claim | None = None
        """The memory for the response, once that is large."""
        self.refused_bytes = 0
        """The size that the last call of `grow_response` has found no memory for, or 0."""
        self._admission = admission
        self._user = user
        self._flow = flow
        self._active = admission.forwarded if responses is None else admission.direct
        self._request_size_bytes = size_bytes
        self._size_bytes = size_bytes
        self._counted_bytes = 0
        self._large_bytes = held_bytes if held_bytes > limits.PARKED_SIZE_BYTES_FREE else 0
        self._waits = 0
        self._has_ended = False
        admission.in_flight += 1
        self._active.add(flow)
        self._held_on_arrival = self._active.by_flow[flow]
        if self._large_bytes:
            admission.large_bytes.add(flow, held_bytes)

    def is_light(self) -> bool:
        """Return True if the flow has had far fewer requests in flight than the average flow.

        This considers both ends of the request, because a busy flow has few at the start or end of a burst.
        """
        admission = self._admission
        total = admission.direct.total + admission.forwarded.total
        flows = len(admission.direct.by_flow) + len(admission.forwarded.by_flow)
        held = self._held_on_arrival + self._active.by_flow.get(self._flow, 0)
        return total > LIGHT_AMONG_REQUESTS_MIN and 4 * held * flows <= total

    def park(self) -> None:
        """Count an operation as parked. Raise `Overloaded` if the node has too many."""
        admission = self._admission
        admission.parked.check(self._flow, admission.memory.parked_max)
        self._count(self._size_bytes)
        admission.parked.add(self._flow)
        self._waits += 1
        if self.claim is not None:
            self.claim.set(0)  # The limit for parked requests covers the finished reads meanwhile.
        if self._waits == 1 and not self._has_ended:
            self._active.release(self._flow)

    def unpark(self) -> None:
        """Stop counting an operation as parked."""
        self._admission.parked.release(self._flow)
        self._waits -= 1
        if self._waits == 0 and not self._has_ended:
            self._active.add(self._flow)
        if self._waits == 0 and self._counted_bytes:
            self._admission.parked_bytes.release(self._flow, self._counted_bytes)
            self._counted_bytes = 0

    def hold(self, size_bytes: int) -> None:
        """Count bytes that the request retains. Raise `Overloaded` if it is parked and they do not fit."""
        if self._waits and size_bytes > 0:
            self._count(self._size_bytes + size_bytes)
        self._size_bytes += size_bytes

    def is_response_memory_scarce(self) -> bool:
        """Return True if unread responses take more than half of their limit."""
        return self._responses is not None and 2 * self._responses.total > self._responses.limit_bytes

    def grow_response(self, size_bytes: int) -> bool:
        """Count the size of the unfinished response. Return False if the node has no memory for it."""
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
            self._admission.parked_bytes.acquire(self._flow, self._admission.memory.parked_bytes, more)
            self._counted_bytes += more

    def end(self, has_succeeded: bool = False) -> None:
        """Finish the request. Its operations may stay parked until their cancellation reaches them."""
        admission = self._admission
        self._has_ended = True
        admission.in_flight -= 1
        if has_succeeded and self._responses is not None:
            admission.done += 1
        if self.claim is not None:
            self.claim.release()
        if not self._waits:
            self._active.release(self._flow)
        if self._large_bytes:
            admission.large_bytes.release(self._flow, self._large_bytes)


def no_memory_for_request() -> Overloaded:
    """Return the error for a large request that does not fit into the memory budget."""
    return Overloaded(
        "the node has no memory for another large request; "
        f"send fewer at once and try again, or {MEMORY_ADVICE}"
    )
