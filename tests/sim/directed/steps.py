"""Helpers that the directed tests of several packages share."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any

import grpc

from kvapi.v1 import cluster_pb2, kv_pb2
from kvclient import AsyncClient
from kvnode.grpc_status import from_rpc_error
from tests.sim.cluster import SimulatedCluster
from tests.sim.workloads.membership import Operators
from tests.sim.workloads.revocation import PREFIX, session_ahead


async def remove(cluster: SimulatedCluster, name: str) -> None:
    """Remove a member, and wait until every remaining node has the final map."""
    request = cluster_pb2.ChangeMembersRequest(remove=cluster_pb2.RemoveNode(name=name))
    assert await Operators(cluster, lambda: True).ask(request)
    await cluster.until(
        lambda: all(name not in cluster.node(sim.name).core.shard_map.members for sim in cluster.live())
    )


KEY = PREFIX + b"password"


async def outcome(call: Awaitable[Any]) -> str:
    """Return "OK", or the reason of the call's error."""
    try:
        await call
    except grpc.RpcError as failure:
        error = from_rpc_error(failure)
        return failure.code().name if error is None else error.reason
    return "OK"


async def future_session(cluster: SimulatedCluster, revisions: int = 20) -> bytes:
    """Write `KEY`, and return a session token that is `revisions` ahead of that write."""
    written = await cluster.stub("n1").Put(kv_pb2.PutRequest(key=KEY, value=b"old"), timeout=5)
    return session_ahead(written.served.session, revisions)


async def advance(kv: AsyncClient) -> None:
    """Write enough entries for the shard to reach the revision of a default `future_session`."""
    for _ in range(20):
        await kv.put(KEY, "new")
