"""The context that accompanies a request through a node: deadline, hop count, timeline and user."""

from __future__ import annotations

from typing import Final

from kvnode.errors import WouldBlock
from kvnode.observability.stages import UNTIMED, Timeline
from kvnode.types import Seconds

HOPS_MAX: Final = 2
"""The most times that a request is forwarded: once to a replica, and from there to the leader."""
RESPONSE_MARGIN_FRACTION: Final = 0.1
RESPONSE_MARGIN_S_MAX: Final[Seconds] = 0.1
"""The response margin before a client's deadline, as a share of the remaining time and as an upper bound.

A node stops waiting this much earlier, so that its error, which names what it waited for, arrives in time.
"""


def time_to_serve(remaining: Seconds) -> Seconds:
    """Return the seconds that a node may spend on a request whose client waits `remaining` seconds."""
    return remaining - min(RESPONSE_MARGIN_S_MAX, RESPONSE_MARGIN_FRACTION * max(0.0, remaining))


class LongWait:
    """A context manager around a potentially long wait for a session, a lock or a reservation.

    This base class does no accounting. A subclass raises `Overloaded` on entry if too many operations wait.
    """

    def park(self) -> None:
        """Begin to wait."""

    def unpark(self) -> None:
        """End the wait."""

    def __enter__(self) -> None:
        self.park()

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        self.unpark()

    def hold(self, size_bytes: int) -> None:
        """Count bytes that the request retains. Raise `Overloaded` if it is parked and they do not fit.

        A negative size counts bytes that the request has dropped.
        """

    def is_response_memory_scarce(self) -> bool:
        """Return True if a large response may find no memory, so that it is worth asking before the read."""
        return False

    def grow_response(self, size_bytes: int) -> bool:
        """Count the size of the unfinished response. Return False if the node has no memory for it."""
        return True


UNACCOUNTED: Final = LongWait()


class RequestContext:
    """The deadline, hop count, timeline and user of a request. Treat it as immutable."""

    def __init__(
        self,
        deadline: Seconds,
        hops: int = 0,
        timeline: Timeline = UNTIMED,
        long_wait: LongWait = UNACCOUNTED,
        caller_deadline: Seconds = 0.0,
        user: str = "",
        is_renewal: bool = False,
        is_nonblocking: bool = False,
        flow: str = "",
    ) -> None:
        self.deadline = deadline
        """The event loop time at which waits end.

        For a client's request, this is `caller_deadline`, but at most `limits.REQUEST_WAIT_S_MAX` after
        arrival.
        """
        self.hops = hops
        self.timeline = timeline
        """Records the stages in which the request spends its time."""
        self.traced_by = timeline
        """The timeline whose trace is continued by calls to other nodes, even if `timeline` is `UNTIMED`."""
        self.long_wait = long_wait
        """Enter this around a long wait, so that admission control counts the request as parked."""
        self.caller_deadline = caller_deadline
        """The client's deadline minus the response margin, or 0. Work, but no wait, may last until then."""
        self.user = user
        """Empty for an anonymous caller, and for a request that another node has forwarded."""
        self.flow = flow
        """The user, or else the client's connection, on every node. It is empty for a node's own work."""
        self.seats = 1
        """The seats that the request takes in the scheduler if it writes."""
        self.is_renewal = is_renewal
        """True for a lease renewal, which has a limit per caller and no shared ones (invariant 21)."""
        self.is_nonblocking = is_nonblocking
        """True if unrelated operations of the client wait for this request, as in a batch."""

    def check_may_block(self, awaited: str) -> None:
        """Raise `WouldBlock` if the request is nonblocking. Call this only before it has had any effect."""
        if self.is_nonblocking:
            raise WouldBlock(f"the request must wait for {awaited}; send it without x-kvnode-nonblocking")

    def untimed(self) -> RequestContext:
        """Return the context for a concurrent part of the request, whose stages are not recorded."""
        context = self.with_timeline(UNTIMED)
        context.traced_by = self.traced_by
        return context

    def with_timeline(self, timeline: Timeline) -> RequestContext:
        """Return the context of a part of the request that has its own timeline."""
        return RequestContext(
            self.deadline,
            self.hops,
            timeline,
            self.long_wait,
            self.caller_deadline,
            self.user,
            self.is_renewal,
            self.is_nonblocking,
            self.flow,
        )

    def with_deadline(self, deadline: Seconds) -> RequestContext:
        """Return the context of a step of the request that has its own deadline."""
        context = self.with_timeline(self.timeline)
        context.traced_by = self.traced_by
        context.seats = self.seats
        context.deadline = deadline
        return context

    @property
    def known_user(self) -> str | None:
        """`user` if the client has called this node, and None if only another node knows the client."""
        return None if self.hops else self.user

    @property
    def may_forward(self) -> bool:
        """True if the request may be forwarded again."""
        return self.hops < HOPS_MAX
