"""What a request carries besides its fields."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from kvnode.observability.stages import UNTIMED, Timeline
from kvnode.types import Seconds

HOPS_MAX: Final = 2
"""A request is forwarded at most so often: once to a replica, once more from there to the leader."""
ANSWER_SHARE: Final = 0.1
ANSWER_S_MAX: Final[Seconds] = 0.1
"""What is left of a caller's time when a node ends its waiting, so that the word of what it waited for still arrives."""


def time_to_serve(remaining: Seconds) -> Seconds:
    """How long a node may take for a request whose caller waits `remaining` seconds."""
    return remaining - min(ANSWER_S_MAX, ANSWER_SHARE * max(0.0, remaining))


class Parking:
    """A `with` block around a wait that may be long: for a session, a lock or a turn. This base class accounts for nothing.

    Entering the block raises `Overloaded` if too many operations wait already.
    """

    def __enter__(self) -> None:
        """Begin to wait."""

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        """End the wait."""

    def hold(self, size_bytes: int) -> None:
        """Count bytes that the request keeps until it ends. Raises `Overloaded` if it is parked and they do not fit."""


UNACCOUNTED: Final = Parking()


@dataclass(frozen=True, slots=True)
class RequestContext:
    """When the answer must leave, how often the request was forwarded, and its stages."""

    deadline: Seconds
    """In the event loop's time."""
    hops: int = 0
    timeline: Timeline = UNTIMED
    """Where its time goes."""
    parked: Parking = UNACCOUNTED
    caller_deadline: Seconds = 0.0
    """The caller's own deadline, if that is later than `deadline`. Only work may take that long, not waiting."""
    user: str = ""
    """Empty for an anonymous caller, and for a request that another node has forwarded."""
    is_renewal: bool = False
    """A renewal is limited for each caller, so the limits that all callers share do not apply (invariant 21)."""

    def untimed(self) -> RequestContext:
        """The same for a part of the request that runs beside others: its stages are not the request's."""
        return self.with_timeline(UNTIMED)

    def with_timeline(self, timeline: Timeline) -> RequestContext:
        """Return the context of a part of the request that has its own timeline."""
        return RequestContext(
            self.deadline, self.hops, timeline, self.parked, self.caller_deadline, self.user, self.is_renewal
        )

    @property
    def may_forward(self) -> bool:
        """Whether another hop is allowed."""
        return self.hops < HOPS_MAX
