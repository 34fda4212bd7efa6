"""Tests of `PeerClient` when a replica is removed while its request is pending."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from kvapi.v1 import election_pb2
from kvnode.peer.client import PeerClient
from tests.support.virtual_time import in_virtual_time


@pytest.mark.interpreted
@pytest.mark.parametrize("is_back", [False, True], ids=["removed", "re-added empty"])
@pytest.mark.parametrize("is_sent", [False, True], ids=["before the request", "before the response"])
@in_virtual_time
async def test_vote_requested_by_a_removed_replica_is_ignored(is_sent: bool, is_back: bool) -> None:
    """A new cluster map moves the shard away during a campaign. The node must not fail or count the vote."""
    counted = list[object]()
    errors = list[BaseException]()
    response = asyncio.get_running_loop().create_future()

    async def call(to: str, request: object, timeout: float) -> object:
        return await response

    def replica() -> Any:
        settings = SimpleNamespace(election_timeout_max=1.6)
        raft = SimpleNamespace(settings=settings, on_vote=lambda *vote: counted.append(vote))
        return SimpleNamespace(shard=0, raft=raft)

    driver: Any = SimpleNamespace(
        loop=asyncio.get_running_loop(), fatal=errors.append, wake=lambda shard: None
    )
    replicas = {0: replica()}
    transport = SimpleNamespace(call=call)
    client = PeerClient("n2", driver, replicas, transport, 5.0, 0.0, None, None, None)  # type: ignore[arg-type]
    client.send(0, election_pb2.RequestVoteRequest())
    if is_sent:
        await asyncio.sleep(0)
    del replicas[0]
    if is_back:
        replicas[0] = replica()
    response.set_result(election_pb2.RequestVoteResponse(granted=True))
    await asyncio.sleep(0.01)
    await client.stop()
    assert (errors, counted) == ([], [])
