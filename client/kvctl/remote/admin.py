"""A client for the `kvapi.v1.Cluster` service that calls either any reachable node or every node.

Key operations go through the SDK instead. See `kvctl.remote.store`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import grpc

from kvapi.v1 import cluster_pb2, cluster_pb2_grpc
from kvcommon.errors import TLS_ADVICE
from kvcommon.status import REFUSAL_S_MAX, error_from, failure_of_rpc_error, never_connected
from kvctl.cli.errors import UNREACHABLE_SEPARATOR, CliError, ExitCode, successes
from kvctl.remote.channels import Channels
from kvctl.remote.connection_errors import unreachable_error

StartCall = Callable[[cluster_pb2_grpc.ClusterStub, float], Any]
"""A function that starts a call on a stub, with a timeout in seconds, and returns the call's future."""
ATTEMPT_TIMEOUT_S_MIN = 0.5
"""The minimum timeout of one attempt.

The total timeout is divided among the endpoints, because a frozen node accepts connections but never
responds.
"""
SPLIT_STATUS_TIMEOUT_S_MIN = 3.0
"""The minimum timeout of `SplitStatus`, which waits for two seconds before it reports a silent member."""
REDIRECTS_MAX = 3
NODE_UNREACHABLE_REASONS = ("UNAVAILABLE", "NOT_A_MEMBER", "DEADLINE_EXCEEDED")
"""The error reasons that concern only one node, so that the next endpoint is worth trying."""


class Member(NamedTuple):
    """The name and address of a cluster member."""

    name: str
    address: str
    """The address as "host:port"."""


class Admin(Channels):
    """The admin client of one command. Use it as a context manager to close its connections."""

    def __init__(self, endpoints: Sequence[str], timeout_s: float) -> None:
        """Create a client whose calls together take at most `timeout_s` seconds."""
        super().__init__()
        self.endpoints = list(endpoints)
        self._deadline = time.monotonic() + timeout_s
        self._timeout_s = timeout_s

    def restart_timeout(self) -> None:
        """Give the following calls the whole timeout again."""
        self._deadline = time.monotonic() + self._timeout_s

    def prefer_leader(self, shard_map: cluster_pb2.TopologyResponse, shard: int) -> None:
        """Make `any` try a shard's leader first, then its other replicas, and then the other endpoints."""
        addresses = {member.name: member.address for member in shard_map.members}
        placement = next((placement for placement in shard_map.shards if placement.shard == shard), None)
        if placement is not None:
            names = sorted(placement.replicas, key=lambda name: name != placement.leader)
            replicas = [addresses[name] for name in names if name in addresses]
            self.endpoints = list(dict.fromkeys([*replicas, *self.endpoints]))

    def any[Response](
        self,
        call: Callable[[cluster_pb2_grpc.ClusterStub, float], Response],
        stub: Any = cluster_pb2_grpc.ClusterStub,
        *,
        is_change: bool = False,
    ) -> tuple[str, Response]:
        """Try the endpoints in order, and return the address and response of the first that responds.

        `call` receives an instance of `stub` and a timeout in seconds. Unreachable nodes are skipped, and any
        other failure raises `CliError` immediately. If the connection attempts time out, they are repeated
        while there is time. That is safe for every request, because none has been sent.

        With `is_change`, the error is OUTCOME_UNKNOWN if any attempt may have taken effect, because a node's
        error describes only its own attempt.
        """
        failure: CliError | None = None
        in_doubt_at = ""
        may_repeat = True
        while may_repeat:
            began = time.monotonic()
            for left, address in zip(range(len(self.endpoints), 0, -1), self.endpoints, strict=True):
                try:
                    return address, call(stub(self.channel(address)), self._attempt_timeout_s(left))
                except grpc.RpcError as error:
                    failure = self.failure_of(error, address)
                    if is_change and _may_have_taken_effect(error, address):
                        in_doubt_at = address
                    if failure.reason not in NODE_UNREACHABLE_REASONS:
                        is_retry = in_doubt_at not in ("", address)
                        raise (_outcome_unknown(failure, in_doubt_at) if is_retry else failure) from None
                    if never_connected(error.details() or "", address) and not error.trailing_metadata():
                        self.disconnect(address)
                    else:
                        may_repeat = False
            may_repeat &= REFUSAL_S_MAX <= time.monotonic() - began < self._remaining_s()
        assert failure is not None
        if in_doubt_at:
            raise _outcome_unknown(failure, in_doubt_at)
        _, _, cause = failure.message.partition(UNREACHABLE_SEPARATOR)
        if cause:
            raise unreachable_error(self.endpoints, cause, tls_advice=failure.metadata.get(TLS_ADVICE, ""))
        if len(self.endpoints) > 1:
            failure.message = f"none of {', '.join(self.endpoints)} responded; last error: {failure.message}"
        raise failure

    def at_leader[Response](
        self, call: Callable[[cluster_pb2_grpc.ClusterStub, float], Response]
    ) -> Response:
        """Call like `any`, but follow the nodes that name another leader, as after an election."""
        for _ in range(REDIRECTS_MAX):
            try:
                return self.any(call)[1]
            except CliError as error:
                if error.reason != "NOT_LEADER" or not error.metadata.get("leader"):
                    raise
                self.endpoints = list(dict.fromkeys([error.metadata["leader"], *self.endpoints]))
        return self.any(call)[1]

    def each(self, addresses: Sequence[str], call: StartCall) -> dict[str, Any]:
        """Call all addresses concurrently, and return the response or `CliError` of each.

        Behind port forwarding or a tunnel, a node's advertised address may be unreachable. Such a node is
        called again at the configured endpoint that leads to it, if there is one.
        """
        responses = self._each({address: address for address in addresses}, call)
        unreachable = {
            address
            for address, response in responses.items()
            if isinstance(response, CliError) and response.reason in NODE_UNREACHABLE_REASONS
        }
        given = [endpoint for endpoint in self.endpoints if endpoint not in responses]
        if unreachable and given:
            found = successes(self._each({route: route for route in given}, _start_status))
            routes = {status.node.address: route for route, status in found.items()}
            rerouted = {address: routes[address] for address in unreachable if address in routes}
            responses |= self._each(rerouted, call)
        return responses

    def every(
        self, call: StartCall, members: Iterable[cluster_pb2.Member] | None = None
    ) -> dict[Member, Any]:
        """Call all `members` concurrently, and return the response or `CliError` of each.

        By default, the member list comes from the first node that responds. A denial by only some nodes is
        returned like any other failure, because a partitioned node may have outdated access rules.

        Raises:
            CliError: No node listed the members, or all calls failed and at least one was denied.
        """
        known = [Member(member.name, member.address) for member in members or self.members()[1].members]
        # A lost node and its replacement share an address, so remove duplicates.
        responses = self.each(list(dict.fromkeys(member.address for member in known)), call)
        failures = [response for response in responses.values() if isinstance(response, CliError)]
        denials = [failure for failure in failures if failure.is_denial]
        if denials and len(failures) == len(responses):
            raise denials[0]
        return {member: responses[member.address] for member in known}

    def _each(self, routes: Mapping[str, str], call: StartCall) -> dict[str, Any]:
        """Call nodes concurrently. `routes` maps each node's address to the endpoint to call it at."""
        timeout_s = min(self._remaining_s(), max(ATTEMPT_TIMEOUT_S_MIN, self._timeout_s / 2))
        futures = {address: call(self.cluster(route), timeout_s) for address, route in routes.items()}
        return {address: self.result_of(future, address) for address, future in futures.items()}

    def statuses(
        self, members: Iterable[cluster_pb2.Member] | None = None
    ) -> dict[Member, cluster_pb2.StatusResponse | CliError]:
        """Return the status or the error of each member. See `every`."""
        return self.every(_start_status, members)

    def members(self) -> tuple[str, cluster_pb2.MembersResponse]:
        """Return the address of the first node that responds, and its list of members."""
        return self.any(lambda stub, timeout_s: stub.Members(cluster_pb2.MembersRequest(), timeout=timeout_s))

    def topology(self) -> cluster_pb2.TopologyResponse:
        """Return the shard map from the first node that responds."""
        request = cluster_pb2.TopologyRequest()
        return self.any(lambda stub, timeout_s: stub.Topology(request, timeout=timeout_s))[1]

    def nodes(self) -> cluster_pb2.NodesResponse:
        """Return the node list of the leader of shard 0, or of any node if that leader is unreachable."""
        topology = self.topology()
        addresses = {member.name: member.address for member in topology.members}
        if leader := addresses.get(topology.shards[0].leader if topology.shards else ""):
            self.endpoints = [leader, *(endpoint for endpoint in self.endpoints if endpoint != leader)]
        return self.any(lambda stub, timeout_s: stub.Nodes(cluster_pb2.NodesRequest(), timeout=timeout_s))[1]

    def change_members(self, **change: Any) -> cluster_pb2.ChangeMembersResponse:
        """Submit a membership change, which is given as one field of `ChangeMembersRequest`."""
        request = cluster_pb2.ChangeMembersRequest(**change)
        try:
            return self.any(
                lambda stub, timeout_s: stub.ChangeMembers(request, timeout=timeout_s), is_change=True
            )[1]
        except CliError as error:
            if field := error.metadata.get("field"):  # The user has never seen the request's field names.
                error.message = error.message.removeprefix(f"{field}: ")
            raise

    def split_status(self, shards: int = 0) -> cluster_pb2.SplitStatusResponse:
        """Return the state of the split that is in progress, or check a split into `shards` shards."""
        request = cluster_pb2.SplitStatusRequest(shards=shards)
        timeout_s_min = SPLIT_STATUS_TIMEOUT_S_MIN
        return self.any(
            lambda stub, timeout_s: stub.SplitStatus(request, timeout=max(timeout_s, timeout_s_min))
        )[1]

    def _remaining_s(self) -> float:
        return max(0.001, self._deadline - time.monotonic())

    def _attempt_timeout_s(self, endpoints_left: int) -> float:
        """Divide the remaining time among the remaining endpoints."""
        remaining = self._remaining_s()
        return min(remaining, max(ATTEMPT_TIMEOUT_S_MIN, remaining / endpoints_left))


def _may_have_taken_effect(error: grpc.RpcError, address: str) -> bool:
    failure = failure_of_rpc_error(error, address, None)
    return not error_from(failure, is_write=True, key=None, node=address).definite


def _outcome_unknown(last: CliError, address: str) -> CliError:
    return CliError(
        ExitCode.OUTCOME_UNKNOWN,
        "OUTCOME_UNKNOWN",
        f"the change was sent to {address}, and may or may not have taken effect; last error: {last.message}",
        "check the current state before you repeat the command",
        last.metadata,
    )


def _start_status(stub: cluster_pb2_grpc.ClusterStub, timeout_s: float) -> Any:
    return stub.Status.future(cluster_pb2.StatusRequest(), timeout=timeout_s)
