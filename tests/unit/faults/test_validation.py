"""Tests of the validation of fault injection requests."""

from __future__ import annotations

import math

import pytest

from kvapi.v1 import fault_pb2
from kvnode.errors import InvalidRequest
from kvnode.faults.validation import check

Fault = fault_pb2.InjectedFault
Link = fault_pb2.LinkFault
Disk = fault_pb2.DiskFault
Clock = fault_pb2.ClockFault


@pytest.mark.parametrize(
    ("fault", "field"),
    [
        (Fault(), "fault.fault"),
        (Fault(disk=Disk(full=True), duration_ms=3_600_001), "fault.duration_ms"),
        (Fault(link=Link(peer="n4", loss=1)), "fault.link.peer"),
        (Fault(link=Link(peer="n1", loss=1)), "fault.link.peer"),
        (Fault(link=Link(loss=1, direction=7)), "fault.link.direction"),  # type: ignore[arg-type]
        (Fault(link=Link(loss=-0.1)), "fault.link.loss"),
        (Fault(link=Link(loss=1.1)), "fault.link.loss"),
        (Fault(link=Link(loss=math.nan)), "fault.link.loss"),
        (Fault(link=Link(delay_ms=60_001)), "fault.link.delay_ms"),
        (Fault(link=Link(jitter_ms=60_001)), "fault.link.jitter_ms"),
        (Fault(link=Link(peer="n2")), "fault.link"),
        (Fault(disk=Disk()), "fault.disk"),
        (Fault(disk=Disk(delay_ms=60_001)), "fault.disk.delay_ms"),
        (Fault(clock=Clock()), "fault.clock"),
        (Fault(clock=Clock(rate=1.0)), "fault.clock"),
        (Fault(clock=Clock(rate=-1.0)), "fault.clock.rate"),
        (Fault(clock=Clock(rate=2.5)), "fault.clock.rate"),
        (Fault(clock=Clock(rate=math.nan)), "fault.clock.rate"),
        (Fault(clock=Clock(offset_ms=600_001)), "fault.clock.offset_ms"),
        (Fault(clock=Clock(offset_ms=-600_001)), "fault.clock.offset_ms"),
        (Fault(clock=Clock(rate=1.5), duration_ms=1_300_000), "fault.clock.rate"),
    ],
)
def test_invalid_fault_is_rejected_with_its_field(fault: fault_pb2.InjectedFault, field: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        check(fault, "n1", ["n2", "n3"], [])
    assert caught.value.field == field


@pytest.mark.parametrize(
    "fault",
    [
        Fault(link=Link(loss=1)),
        Fault(
            link=Link(
                peer="n3", loss=0.5, delay_ms=60_000, jitter_ms=60_000, direction=fault_pb2.LINK_DIRECTION_IN
            )
        ),
        Fault(disk=Disk(delay_ms=60_000, full=True, fail=True), duration_ms=3_600_000),
        Fault(clock=Clock(offset_ms=-600_000)),
        Fault(clock=Clock(rate=2.0), duration_ms=600_000),
        Fault(clock=Clock(offset_ms=500_000, rate=0.5)),
    ],
)
def test_fault_at_its_limits_is_accepted(fault: fault_pb2.InjectedFault) -> None:
    check(fault, "n1", ["n2", "n3"], [])


def test_clock_offset_limit_applies_to_the_sum_of_all_faults() -> None:
    """Two offsets of six minutes exceed the limit of ten."""
    skew = Fault(clock=Clock(offset_ms=360_000), duration_ms=1000)
    check(skew, "n1", [], [Fault(link=Link(loss=1))])
    with pytest.raises(InvalidRequest, match="720000 ms"):
        check(skew, "n1", [], [skew])
