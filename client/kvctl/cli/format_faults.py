"""Formats injected faults as text."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvctl.cli.format import duration_text

if TYPE_CHECKING:
    from kvapi.v1 import fault_pb2


def fault_text(fault: fault_pb2.InjectedFault) -> str:
    """Describe a fault on one line, such as "requests to n2: all dropped"."""
    kind = fault.WhichOneof("fault")
    if kind == "link":
        return f"{_link_target(fault.link)}: {', '.join(_link_effects(fault.link))}"
    if kind == "disk":
        return f"disk: {', '.join(_disk_effects(fault.disk))}"
    if kind == "clock":
        return f"clock: {', '.join(_clock_effects(fault.clock))}"
    return "unknown kind of fault"


def _link_target(link: fault_pb2.LinkFault) -> str:
    from kvapi.v1 import fault_pb2

    peer = link.peer or "all nodes"
    if link.direction == fault_pb2.LINK_DIRECTION_OUT:
        return f"requests to {peer}"
    if link.direction == fault_pb2.LINK_DIRECTION_IN:
        return f"traffic from {peer}"
    return f"link with {peer}"


def _link_effects(link: fault_pb2.LinkFault) -> list[str]:
    effects = ["all dropped"] if link.loss >= 1 else [f"loss {link.loss:.3g}"] if link.loss else []
    if link.delay_ms or link.jitter_ms:
        more = f" to {link.delay_ms + link.jitter_ms}" if link.jitter_ms else ""
        effects.append(f"{link.delay_ms}{more} ms delay")
    return effects


def _disk_effects(disk: fault_pb2.DiskFault) -> list[str]:
    effects = [f"{disk.delay_ms} ms delay on each write and sync"] if disk.delay_ms else []
    return effects + ["full"] * disk.full + ["the next sync fails"] * disk.fail


def _clock_effects(clock: fault_pb2.ClockFault) -> list[str]:
    side = "ahead" if clock.offset_ms > 0 else "behind"
    effects = [f"{abs(clock.offset_ms)} ms {side}"] if clock.offset_ms else []
    return effects + ([f"rate {clock.rate:.6g}"] if clock.rate not in (0.0, 1.0) else [])


def ends_in(fault: fault_pb2.InjectedFault) -> str:
    """Format the time until the fault expires."""
    return duration_text(fault.remaining_ms / 1000)
