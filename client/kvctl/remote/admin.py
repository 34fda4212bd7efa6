"""Calls to `kvapi.v1.Cluster`: to any node that answers, or to every node for its own view.

Owns the turn from one node to the next. Key operations are the SDK's work, not this module's.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

import grpc

from kvapi.v1 import cluster_pb2, cluster_pb2_grpc
from kvcommon.errors import TLS_ADVICE
from kvctl.cli.errors import SILENT, CliError
from kvctl.remote.channels import Channels
from kvctl.remote.connection_errors import nobody_answers

Answer = TypeVar("Answer")
ATTEMPT_TIMEOUT_S_MIN = 0.5
"""A node that is frozen takes connections and says nothing: the others must still get their turn."""
MOVES_ON = ("UNAVAILABLE", "NOT_A_MEMBER", "DEADLINE_EXCEEDED")
"""Reasons that say nothing about the next node."""


class Member(NamedTuple):
    """A node, as the cluster knows it."""

    name: str
    address: str
    """ "host:port"."""


class Admin(Channels):
    """One command's conversation with a cluster; closes its connections at the end of a `with`."""

    def __init__(self, endpoints: Sequence[str], timeout_s: float) -> None:
        """`timeout_s` bounds the whole conversation."""
        super().__init__()
        self.endpoints = list(endpoints)
        self._deadline = time.monotonic() + timeout_s
        self._timeout_s = timeout_s

    def cluster(self, address: str) -> cluster_pb2_grpc.ClusterStub:
        """The stub of one node."""
        return cluster_pb2_grpc.ClusterStub(self.channel(address))

    def any(
        self,
        call: Callable[[cluster_pb2_grpc.ClusterStub, float], Answer],
        stub: Any = cluster_pb2_grpc.ClusterStub,
    ) -> tuple[str, Answer]:
        """The first node's answer: (address, answer). `call` gets a `stub` and a timeout in seconds.

        A node that does not answer is passed over; any other failure is final. Raises Failure.
        """
        failure: CliError | None = None
        for left, address in zip(range(len(self.endpoints), 0, -1), self.endpoints, strict=True):
            try:
                return address, call(stub(self.channel(address)), self._attempt_timeout_s(left))
            except grpc.RpcError as error:
                failure = self.failure_of(error, address)
                if failure.reason not in MOVES_ON:
                    raise failure from None
        assert failure is not None
        _, _, why = failure.message.partition(SILENT)
        if why:
            raise nobody_answers(self.endpoints, why, tls_advice=failure.metadata.get(TLS_ADVICE, ""))
        if len(self.endpoints) > 1:
            failure.message = (
                f"none of {', '.join(self.endpoints)} answers; the last error: {failure.message}"
            )
        raise failure

    def each(
        self, addresses: Sequence[str], call: Callable[[cluster_pb2_grpc.ClusterStub, float], Any]
    ) -> dict[str, Any]:
        """Every node's own answer, asked at once: address -> answer, or the Failure. `call` returns a future.

        Behind a forwarded port or a tunnel the addresses that nodes advertise may lead nowhere. A node that does not answer
        there is asked at the endpoint that was given for it, if there is one.
        """
        answers = self._each({address: address for address in addresses}, call)
        silent = {
            address
            for address, answer in answers.items()
            if isinstance(answer, CliError) and answer.reason in MOVES_ON
        }
        given = [endpoint for endpoint in self.endpoints if endpoint not in answers]
        if silent and given:
            request = cluster_pb2.StatusRequest()
            found = self._each(
                {way: way for way in given}, lambda stub, wait_s: stub.Status.future(request, timeout=wait_s)
            )
            ways = {
                status.node.address: way for way, status in found.items() if not isinstance(status, CliError)
            }
            answers |= self._each({address: ways[address] for address in silent if address in ways}, call)
        return answers

    def every(
        self,
        call: Callable[[cluster_pb2_grpc.ClusterStub, float], Any],
        members: Iterable[cluster_pb2.Member] | None = None,
    ) -> dict[Member, Any]:
        """The same for all `members`; by default those that the first node which answers knows.

        Raises Failure if no node lists the members, or if access is denied and no node gives an answer. A denial by only some
        nodes is returned like other failures, because a node that is cut off may have outdated rules.
        """
        known = [Member(one.name, one.address) for one in members or self.members()[1].members]
        # (A lost node and its successor have one address.)
        answers = self.each(list(dict.fromkeys(member.address for member in known)), call)
        failures = [answer for answer in answers.values() if isinstance(answer, CliError)]
        denials = [failure for failure in failures if failure.is_denial]
        if denials and len(failures) == len(answers):
            raise denials[0]
        return {member: answers[member.address] for member in known}

    def _each(
        self, ways: Mapping[str, str], call: Callable[[cluster_pb2_grpc.ClusterStub, float], Any]
    ) -> dict[str, Any]:
        """The answers of nodes, by address, each asked at the address beside it."""
        timeout_s = min(self._remaining_s(), max(ATTEMPT_TIMEOUT_S_MIN, self._timeout_s / 2))
        futures = {address: call(self.cluster(way), timeout_s) for address, way in ways.items()}
        answers: dict[str, Any] = {}
        for address, future in futures.items():
            try:
                answers[address] = future.result()
            except grpc.RpcError as error:
                answers[address] = self.failure_of(error, address)
        return answers

    def members(self) -> tuple[str, cluster_pb2.MembersResponse]:
        """The members, as the first node that answers sees them: (its address, answer)."""
        return self.any(lambda stub, timeout_s: stub.Members(cluster_pb2.MembersRequest(), timeout=timeout_s))

    def topology(self) -> cluster_pb2.TopologyResponse:
        """The shard map, as the first node that answers sees it."""
        return self.any(
            lambda stub, timeout_s: stub.Topology(cluster_pb2.TopologyRequest(), timeout=timeout_s)
        )[1]

    def _remaining_s(self) -> float:
        return max(0.001, self._deadline - time.monotonic())

    def _attempt_timeout_s(self, endpoints_left: int) -> float:
        """A fair part of the time that is left."""
        remaining = self._remaining_s()
        return min(remaining, max(ATTEMPT_TIMEOUT_S_MIN, remaining / endpoints_left))
