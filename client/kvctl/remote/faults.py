"""A blocking client for the `kvapi.v1.Fault` service, used by `kvctl fault` and by tests.

`link_fault`, `drop_all`, `disk_fault` and `clock_fault` build faults, and `FaultClient` injects them. A node
serves these calls only with `faults.enabled = true`. Each fault expires on its node, so a client that crashes
leaves nothing broken for longer than it requested.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

import grpc

from kvapi.v1 import fault_pb2, fault_pb2_grpc
from kvctl.cli.errors import CliError, ExitCode
from kvctl.remote.channels import Channels

Direction = Literal["both", "out", "in"]
DIRECTIONS: dict[Direction, fault_pb2.LinkDirection] = {
    "both": fault_pb2.LINK_DIRECTION_BOTH,
    "out": fault_pb2.LINK_DIRECTION_OUT,
    "in": fault_pb2.LINK_DIRECTION_IN,
}
CALL_TIMEOUT_S = 5.0
DISABLED = "FAULTS_DISABLED"
"""The error reason for a node that has fault injection disabled."""
DISABLED_HINT = (
    "set faults.enabled = true and restart the node (playground: "
    "kvctl cluster up --set faults.enabled=true). "
    "Never enable this in production: any client that reaches the node could break it"
)


def link_fault(
    peer: str = "", *, loss: float = 0.0, delay_ms: int = 0, jitter_ms: int = 0, direction: Direction = "both"
) -> fault_pb2.InjectedFault:
    """Return a fault that delays messages, or drops them with probability `loss`.

    The fault applies between the node and `peer`, or all peers if `peer` is empty.
    """
    link = fault_pb2.LinkFault(
        peer=peer, direction=DIRECTIONS[direction], loss=loss, delay_ms=delay_ms, jitter_ms=jitter_ms
    )
    return fault_pb2.InjectedFault(link=link)


def drop_all(peer: str = "", *, direction: Direction = "both") -> fault_pb2.InjectedFault:
    """Return a fault that drops all messages between the node and `peer`, or all peers if it is empty."""
    return link_fault(peer, loss=1.0, direction=direction)


def disk_fault(*, delay_ms: int = 0, full: bool = False, fail: bool = False) -> fault_pb2.InjectedFault:
    """Return a fault that makes the WAL disk slow or full, or fails its next sync, which stops the node."""
    return fault_pb2.InjectedFault(disk=fault_pb2.DiskFault(delay_ms=delay_ms, full=full, fail=fail))


def clock_fault(*, offset_ms: int = 0, rate: float = 1.0) -> fault_pb2.InjectedFault:
    """Return a fault that shifts the wall clock by `offset_ms` and runs it at `rate` times normal speed."""
    return fault_pb2.InjectedFault(clock=fault_pb2.ClockFault(offset_ms=offset_ms, rate=rate))


class FaultClient(Channels):
    """Injects, lists and heals faults on nodes, addressed as "host:port".

    Use it as a context manager. Every call may raise `CliError` with the reason INVALID_ARGUMENT,
    UNAVAILABLE, DEADLINE_EXCEEDED or FAULTS_DISABLED.
    """

    def __init__(self, timeout_s: float = CALL_TIMEOUT_S) -> None:
        """Create a client whose calls each time out after `timeout_s` seconds."""
        super().__init__()
        self._timeout_s = timeout_s

    def inject(
        self, address: str, fault: fault_pb2.InjectedFault, for_s: float = 0.0
    ) -> fault_pb2.InjectedFault:
        """Inject a fault on one node, and return it with its id.

        The fault lasts `for_s` seconds. If that is 0, it lasts for its own `duration_ms`, or else a minute.
        """
        requested = fault_pb2.InjectedFault()
        requested.CopyFrom(fault)
        if for_s:
            requested.duration_ms = max(1, round(for_s * 1000))
        request = fault_pb2.InjectFaultRequest(fault=requested)
        return self._call(address, lambda stub: stub.InjectFault(request, timeout=self._timeout_s)).fault

    def active(self, address: str) -> list[fault_pb2.InjectedFault]:
        """Return the active faults of one node, oldest first."""
        request = fault_pb2.ListFaultsRequest()
        return [*self._call(address, lambda stub: stub.ListFaults(request, timeout=self._timeout_s)).faults]

    def heal(self, address: str, fault_id: str = "") -> list[fault_pb2.InjectedFault]:
        """End one fault or all faults of a node, and return those that were ended.

        Healing a fault that has already expired is not an error.
        """
        request = fault_pb2.HealRequest(id=fault_id)
        return [*self._call(address, lambda stub: stub.Heal(request, timeout=self._timeout_s)).healed]

    def advance_lease_time(self, address: str, shard: int, lease_time_ms: int) -> int:
        """Move a shard's lease time forward to `lease_time_ms`, and return the shard's lease time.

        The node must lead the shard. Otherwise the call fails with the reason NO_LEADER.
        """
        request = fault_pb2.AdvanceLeaseTimeRequest(shard=shard, lease_time_ms=lease_time_ms)
        response = self._call(address, lambda stub: stub.AdvanceLeaseTime(request, timeout=self._timeout_s))
        return response.lease_time_ms

    def _call[Response](self, address: str, call: Callable[[fault_pb2_grpc.FaultStub], Response]) -> Response:
        try:
            return call(fault_pb2_grpc.FaultStub(self.channel(address)))
        except grpc.RpcError as error:
            failure = self.failure_of(error, address)
            if failure.reason == "UNIMPLEMENTED":
                raise disabled(address) from None
            raise failure from None


def disabled(address: str) -> CliError:
    """Return the error for a node that has fault injection disabled."""
    return CliError(
        ExitCode.REFUSED,
        DISABLED,
        f"fault injection is disabled on {address}: it runs without faults.enabled",
        DISABLED_HINT,
    )
