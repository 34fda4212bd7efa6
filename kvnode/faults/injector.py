"""Tracks a node's injected faults, and wraps its disk, clock and transport so that they take effect.

Every fault expires by the event loop's clock, or ends earlier when it is healed. Faults are not persisted.
Everything here runs on the event loop, and `FaultyDisk` passes its faults to the I/O threads.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace

import structlog
from google.protobuf.json_format import MessageToDict

from kvapi.v1 import fault_pb2
from kvnode import limits
from kvnode.environment import Environment
from kvnode.errors import InvalidRequest, Overloaded
from kvnode.faults.clock import ClockError, FaultyClock
from kvnode.faults.disk import DiskFaults, FaultyDisk
from kvnode.faults.endpoint import FaultyEndpoint
from kvnode.faults.links import Links
from kvnode.faults.transport import FaultyTransport
from kvnode.faults.validation import DURATION_MS_DEFAULT, check
from kvnode.peer.transport import PeerEndpoint
from kvnode.types import NodeName, Seconds

logger = structlog.get_logger(__name__)


@dataclass(slots=True)
class _ActiveFault:
    """An active fault with its start time and expiry timer."""

    fault: fault_pb2.InjectedFault
    since: Seconds
    timer: asyncio.TimerHandle

    def to_proto(self) -> fault_pb2.InjectedFault:
        """Return a copy of the fault with its remaining time filled in."""
        fault = fault_pb2.InjectedFault()
        fault.CopyFrom(self.fault)
        fault.remaining_ms = max(0, round((self.timer.when() - asyncio.get_running_loop().time()) * 1000))
        return fault


class Injector:
    """Injects, lists and heals the faults of a node."""

    def __init__(
        self,
        me: NodeName,
        env: Environment,
        peers: Callable[[], Collection[NodeName]],
        on_disk_full: Callable[[], None],
    ) -> None:
        """Wrap the real environment `env`. The node must use `self.env`, and its peers `endpoint`."""
        self._me = me
        self._loop = env.loop
        self._peers = peers
        """Returns the names of the other members."""
        self._links = Links(env.loop, random.Random())
        self._disk = FaultyDisk(env.disk)
        self._clock = FaultyClock(env.wall_ms, env.loop.time)
        self._active: dict[str, _ActiveFault] = {}
        self._last_id = 0
        self.env = replace(
            env, disk=self._disk, wall_ms=self._clock, transport=FaultyTransport(env.transport, self._links)
        )
        self._on_disk_full = on_disk_full
        """Called when a full disk is injected. The node would not notice until its reserved space ran out."""
        logger.warning(
            "FAULT INJECTION IS ENABLED: anyone who can reach this node can break it (faults.enabled)"
        )

    def endpoint(self, endpoint: PeerEndpoint) -> FaultyEndpoint:
        """Wrap the node's peer endpoint so that link faults apply to incoming requests."""
        return FaultyEndpoint(endpoint, self._links)

    def inject(self, requested: fault_pb2.InjectedFault) -> fault_pb2.InjectedFault:
        """Start a fault, and return it with its id.

        Raises:
            InvalidRequest: The fault is invalid.
            Overloaded: The maximum number of faults is already active.
        """
        check(requested, self._me, self._peers(), (active.fault for active in self._active.values()))
        if len(self._active) >= limits.FAULTS_MAX:
            raise Overloaded(f"{self._me} already has {limits.FAULTS_MAX} faults, the maximum: heal some")
        self._last_id += 1
        fault = fault_pb2.InjectedFault()
        fault.CopyFrom(requested)
        fault.id = str(self._last_id)
        fault.duration_ms = requested.duration_ms or DURATION_MS_DEFAULT
        timer = self._loop.call_later(fault.duration_ms / 1000, self._end, fault.id, "expired")
        active = self._active[fault.id] = _ActiveFault(fault, self._loop.time(), timer)
        self._apply()
        logger.warning(
            "fault injected", fault=fault.id, seconds=fault.duration_ms / 1000, **_log_fields(fault)
        )
        if fault.disk.full:
            self._on_disk_full()
        return active.to_proto()

    def active_faults(self) -> list[fault_pb2.InjectedFault]:
        """Return the active faults, oldest first."""
        return [active.to_proto() for active in self._active.values()]

    def heal(self, fault_id: str) -> list[fault_pb2.InjectedFault]:
        """End one fault, or all faults if `fault_id` is empty, and return those that were ended.

        Raises:
            InvalidRequest: No fault has ever had this id.
        """
        known = fault_id.isascii() and fault_id.isdigit() and 0 < int(fault_id) <= self._last_id
        if fault_id and not known:
            raise InvalidRequest("id", f"{self._me} does not know fault {fault_id!r}: see kvctl fault list")
        healed = [active.to_proto() for name, active in self._active.items() if fault_id in ("", name)]
        for fault in healed:
            self._end(fault.id, "healed")
        return healed

    def _end(self, fault_id: str, reason: str) -> None:
        active = self._active.pop(fault_id)
        active.timer.cancel()
        self._apply()
        logger.warning("fault ended", fault=fault_id, reason=reason, **_log_fields(active.fault))

    def _apply(self) -> None:
        faults = [active.fault for active in self._active.values()]
        self._links.set({fault.id: fault.link for fault in faults if fault.HasField("link")})
        disks = [fault.disk for fault in faults if fault.HasField("disk")]
        delay = sum(disk.delay_ms for disk in disks) / 1000
        self._disk.set(DiskFaults(delay, any(disk.full for disk in disks), any(disk.fail for disk in disks)))
        clocks = [active for active in self._active.values() if active.fault.HasField("clock")]
        self._clock.set(
            [ClockError(c.fault.clock.offset_ms, (c.fault.clock.rate or 1) - 1, c.since) for c in clocks]
        )


def _log_fields(fault: fault_pb2.InjectedFault) -> dict[str, object]:
    """Return the fault's kind and parameters as log fields."""
    kind = fault.WhichOneof("fault")
    assert kind is not None
    return {"kind": kind, **MessageToDict(getattr(fault, kind), preserving_proto_field_name=True)}
