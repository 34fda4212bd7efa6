"""Stops transactions between their acknowledgement and their decision."""

from __future__ import annotations

from functools import partial
from typing import Any

from kvnode.codec.messages import DecideRequest, ResolveRequest
from kvnode.errors import InvalidRequest
from kvnode.routing.leader_client import Send
from tests.sim.cluster import SimulatedCluster


def withhold_decisions(cluster: SimulatedCluster, commits_early: bool = False) -> None:
    """Make the next request for a decision fail, as if its coordinator had died.

    The resolutions that are sent with it fail too, unless `commits_early` is set.
    """
    clients = [cluster.node(name).serving.two_phase.coordinators.leaders for name in cluster.nodes]
    sends = [client.send for client in clients]

    withheld: list[Any] = []

    def restore() -> None:
        for client, original in zip(clients, sends, strict=True):
            client.send = original

    def send_or_fail(send: Send, node: str, request: Any, deadline: float, span: Any, callback: Any) -> Any:
        if isinstance(request, DecideRequest) and not withheld:
            withheld.append(request.transaction)
            cluster.loop.call_soon(restore)
        elif commits_early or not isinstance(request, ResolveRequest) or request.transaction not in withheld:
            return send(node, request, deadline, span, callback)
        return cluster.loop.call_soon(callback, InvalidRequest("transaction", "the test drops this request"))

    for client in clients:
        client.send = partial(send_or_fail, client.send)
