"""What leaves for a peer when its shard is given up in the same moment."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from kvapi.v1 import election_pb2
from kvnode.peer.client import PeerClient
from tests.support.virtual_time import in_virtual_time


@pytest.mark.interpreted
@pytest.mark.parametrize("is_back", [False, True], ids=["it is gone", "it has come back, empty"])
@pytest.mark.parametrize("is_sent", [False, True], ids=["before it is sent", "before the answer"])
@in_virtual_time
async def test_vote_that_a_former_replica_asked_for_concerns_nobody(is_sent: bool, is_back: bool) -> None:
    """A replica campaigns, and the next map has its shard elsewhere: the node goes on, and nobody counts the answer."""
    counted = list[object]()
    errors = list[BaseException]()
    answer = asyncio.get_running_loop().create_future()

    async def call(to: str, request: object, timeout: float) -> object:
        return await answer

    def replica() -> Any:
        return SimpleNamespace(shard=0, raft=SimpleNamespace(on_vote=lambda *vote: counted.append(vote)))

    driver: Any = SimpleNamespace(
        loop=asyncio.get_running_loop(), fatal=errors.append, wake=lambda shard: None
    )
    replicas = {0: replica()}
    transport = SimpleNamespace(call=call)
    link = PeerClient("n2", driver, replicas, transport, 0.0, None, None, None)  # type: ignore[arg-type]
    link.send(0, election_pb2.RequestVoteRequest())
    if is_sent:
        await asyncio.sleep(0)
    del replicas[0]
    if is_back:
        replicas[0] = replica()
    answer.set_result(election_pb2.RequestVoteResponse(granted=True))
    await asyncio.sleep(0.01)
    await link.stop()
    assert (errors, counted) == ([], [])
