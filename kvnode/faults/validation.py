"""Validates a request to inject a fault. Each error names the offending field."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from kvapi.v1 import fault_pb2
from kvnode.errors import InvalidRequest
from kvnode.types import NodeName

DURATION_MS_DEFAULT = 60_000
DURATION_MS_MAX = 3_600_000
DELAY_MS_MAX = 60_000
CLOCK_ERROR_MS_MAX = 600_000
"""The limit on the combined error of all clock faults. The simulator tests clock jumps of this size."""
CLOCK_RATE_MIN = 0.5
CLOCK_RATE_MAX = 2.0
LEASE_TIME_MS_MAX = 1 << 48
"""The lease clock counts in a float, which still resolves a fraction of a millisecond at this time."""


def check(
    fault: fault_pb2.InjectedFault,
    me: NodeName,
    peers: Collection[NodeName],
    active: Iterable[fault_pb2.InjectedFault],
) -> None:
    """Raise `InvalidRequest` if `fault` has no effect or exceeds a limit, given the `active` faults."""
    kind = fault.WhichOneof("fault")
    if kind is None:
        raise InvalidRequest("fault.fault", "is missing: give link, disk or clock")
    _at_most("fault.duration_ms", fault.duration_ms, DURATION_MS_MAX, "an hour")
    if kind == "link":
        _check_link(fault.link, me, peers)
    elif kind == "disk":
        _at_most("fault.disk.delay_ms", fault.disk.delay_ms, DELAY_MS_MAX, "a minute")
        if not (fault.disk.delay_ms or fault.disk.full or fault.disk.fail):
            raise InvalidRequest("fault.disk", "changes nothing: give delay_ms, full or fail")
    else:
        _check_clock(fault, active)


def check_lease_time(lease_time_ms: int) -> None:
    """Raise `InvalidRequest` if a shard's lease time must not be advanced to `lease_time_ms`."""
    _at_most("lease_time_ms", lease_time_ms, LEASE_TIME_MS_MAX, "about 8,900 years")


def _check_link(link: fault_pb2.LinkFault, me: NodeName, peers: Collection[NodeName]) -> None:
    if link.peer and link.peer not in peers:
        what = "this node itself" if link.peer == me else "unknown"
        raise InvalidRequest(
            "fault.link.peer", f"{link.peer!r} is {what}: the peers of {me} are {', '.join(peers) or 'none'}"
        )
    if link.direction not in fault_pb2.LinkDirection.values():
        raise InvalidRequest(
            "fault.link.direction", f"{link.direction} is not a direction; expected BOTH, OUT or IN"
        )
    if not 0 <= link.loss <= 1:  # This also rejects NaN.
        raise InvalidRequest("fault.link.loss", f"is {link.loss}, must be from 0 to 1")
    _at_most("fault.link.delay_ms", link.delay_ms, DELAY_MS_MAX, "a minute")
    _at_most("fault.link.jitter_ms", link.jitter_ms, DELAY_MS_MAX, "a minute")
    if not (link.loss or link.delay_ms or link.jitter_ms):
        raise InvalidRequest("fault.link", "changes nothing: give loss, delay_ms or jitter_ms")


def _check_clock(fault: fault_pb2.InjectedFault, active: Iterable[fault_pb2.InjectedFault]) -> None:
    clock = fault.clock
    if clock.rate and not CLOCK_RATE_MIN <= clock.rate <= CLOCK_RATE_MAX:
        raise InvalidRequest(
            "fault.clock.rate", f"is {clock.rate}, must be from {CLOCK_RATE_MIN} to {CLOCK_RATE_MAX}"
        )
    if not clock.offset_ms and clock.rate in (0.0, 1.0):
        raise InvalidRequest("fault.clock", "changes nothing: give offset_ms or rate")
    error_ms = sum(clock_error_ms_max(other) for other in (fault, *active))
    if error_ms > CLOCK_ERROR_MS_MAX:
        raise InvalidRequest(
            "fault.clock.offset_ms" if abs(clock.offset_ms) > CLOCK_ERROR_MS_MAX // 2 else "fault.clock.rate",
            f"together with the active faults, the clock error would reach {error_ms:.0f} ms, but must be at "
            f"most {CLOCK_ERROR_MS_MAX} (ten minutes): use a smaller offset, a rate closer to 1, or a "
            "shorter duration",
        )


def clock_error_ms_max(fault: fault_pb2.InjectedFault) -> float:
    """Return the largest clock error that a fault can cause before it ends, in milliseconds."""
    duration_ms = fault.duration_ms or DURATION_MS_DEFAULT
    drift = abs(fault.clock.rate - 1) if fault.clock.rate else 0.0
    return abs(fault.clock.offset_ms) + drift * duration_ms if fault.WhichOneof("fault") == "clock" else 0.0


def _at_most(field: str, value: int, limit: int, limit_text: str) -> None:
    if value > limit:
        raise InvalidRequest(field, f"is {value}, must be at most {limit} ({limit_text})")
