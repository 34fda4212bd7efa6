"""Stops transactions between their acknowledgement and their decision."""

from __future__ import annotations

from functools import partial
from typing import Any

from kvnode.codec.messages import DecideRequest
from kvnode.errors import InvalidRequest
from kvnode.routing.leader_client import Send
from tests.sim.cluster import SimulatedCluster


def withhold_decisions(cluster: SimulatedCluster) -> None:
    """Make the next request for a decision fail, as if its coordinator had died."""
    clients = [cluster.node(name).serving.two_phase.coordinators.leaders for name in cluster.nodes]
    sends = [client.send for client in clients]

    def send_or_fail(send: Send, node: str, request: Any, deadline: float, span: Any, callback: Any) -> Any:
        if not isinstance(request, DecideRequest):
            return send(node, request, deadline, span, callback)
        for client, original in zip(clients, sends, strict=True):
            client.send = original
        return cluster.loop.call_soon(callback, InvalidRequest("transaction", "the test drops this request"))

    for client in clients:
        client.send = partial(send_or_fail, client.send)
