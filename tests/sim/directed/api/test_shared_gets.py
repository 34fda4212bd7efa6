"""Tests that the gets of a batch share the work for their shard, and still succeed or fail separately."""

from __future__ import annotations

import asyncio
import itertools
from typing import Any

import pytest

from kvapi.v1 import kv_pb2
from kvnode import limits
from kvnode.codec.messages import ResolveRequest
from kvnode.errors import CorruptRow
from kvnode.node import Node
from kvnode.observability.stages import READ_INDEX
from kvnode.routing.responses import Responses
from tests.support.in_memory_cluster import InMemoryCluster, on_in_memory_cluster
from tests.support.node_services import serve
from tests.support.state_machine import put

pytestmark = pytest.mark.interpreted

STRONG = kv_pb2.CONSISTENCY_STRONG
SAMPLED = f"00-{'1' * 32}-{'2' * 16}-01"


async def written_keys(nodes: InMemoryCluster, shard: int, count: int) -> list[bytes]:
    """Write keys of one shard, each with itself as the value, and return them."""
    names = (b"key-%d" % number for number in itertools.count())
    shard_map = nodes.nodes["n1"].core.shard_map
    keys = list(itertools.islice((key for key in names if shard_map.shard_of(key) == shard), count))
    for key in keys:
        await nodes.put(key, key)
    return keys


def follower_of(nodes: InMemoryCluster, shard: int) -> Node:
    return next(node for node in nodes.nodes.values() if node is not nodes.leader(shard))


def gets(keys: list[bytes], **fields: Any) -> list[kv_pb2.BatchOperation]:
    return [kv_pb2.BatchOperation(get=kv_pb2.GetRequest(key=key, **fields)) for key in keys]


async def read(node: Node, operations: list[kv_pb2.BatchOperation], **options: Any) -> list[bytes | str]:
    """Send a batch, and return the value or the error's reason for each get."""
    response = await serve(node.kv, kv_pb2.BatchRequest(operations=operations), **options)
    return [result.error.reason or result.get.value for result in response.results]


def record_read_indexes(patch: pytest.MonkeyPatch, node: Node) -> list[int]:
    """Return a list that receives the shard of each of the node's requests for a read index."""
    shards: list[int] = []
    read_indexes = node.kv.services.read_indexes
    request = read_indexes.request

    def recorded(replica: Any, *arguments: Any) -> None:
        shards.append(replica.shard)
        request(replica, *arguments)

    patch.setattr(read_indexes, "request", recorded)
    return shards


def counts_of_gets(node: Node) -> dict[str, int]:
    """Return the number of strong gets by their outcome."""
    return node.core.telemetry.recorder.series["get", STRONG].outcomes


@on_in_memory_cluster
async def test_gets_share_one_read_index_per_shard_and_are_all_counted(nodes: InMemoryCluster) -> None:
    keys = sorted([*await written_keys(nodes, 0, 5), *await written_keys(nodes, 1, 3)])
    node = follower_of(nodes, 0)
    with pytest.MonkeyPatch.context() as patch:
        shards = record_read_indexes(patch, node)
        assert await read(node, gets(keys)) == keys
    assert sorted(shards) == [0, 1]
    assert counts_of_gets(node) == {"OK": 8}
    latency = node.core.telemetry.recorder.latency
    assert latency["get", STRONG, ""].count == latency["get", STRONG, READ_INDEX].count == 8


@on_in_memory_cluster
async def test_invalid_and_corrupt_gets_fail_alone(nodes: InMemoryCluster) -> None:
    first, corrupt, last = await written_keys(nodes, 0, 3)
    node = nodes.leader(0)
    get = Responses.get

    def get_or_fail(self: Responses, replica: Any, token: bytes, key: bytes, *rest: Any) -> Any:
        if key == corrupt:
            raise CorruptRow("the row is corrupt")
        return get(self, replica, token, key, *rest)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Responses, "get", get_or_fail)
        found = await read(node, [*gets([first], session=b"\xff"), *gets([first, corrupt, last])])
    assert found == ["INVALID_ARGUMENT", first, CorruptRow.reason, last]
    assert counts_of_gets(node) == {"INVALID_ARGUMENT": 1, CorruptRow.reason: 1, "OK": 2}


@on_in_memory_cluster
async def test_only_the_get_of_a_locked_key_waits(nodes: InMemoryCluster) -> None:
    """The transaction is acknowledged, so the old value of its key would be a stale read."""
    (anchor,) = await written_keys(nodes, 0, 1)
    first, locked, last = await written_keys(nodes, 1, 3)
    leaders: Any = nodes.leader(0).serving.two_phase.coordinators.leaders
    send = leaders.send
    leaders.send = lambda node, request, *rest: (
        nodes.loop.create_future() if isinstance(request, ResolveRequest) else send(node, request, *rest)
    )
    await serve(nodes.leader(0).kv, kv_pb2.TxnRequest(then=[put(anchor), put(locked)]))
    node = follower_of(nodes, 1)
    with pytest.MonkeyPatch.context() as patch:
        shards = record_read_indexes(patch, node)
        found = await read(node, gets([first, locked, last]), timeout=0.05)
    assert found[::2] == [first, last]
    assert found[1] != locked
    assert shards == [1]
    assert node.core.telemetry.recorder.latency["get", STRONG, READ_INDEX].count == 3


@on_in_memory_cluster
async def test_shared_gets_stop_when_the_scheduler_has_no_room(nodes: InMemoryCluster) -> None:
    keys = await written_keys(nodes, 0, 4)
    node = nodes.leader(0)
    get = Responses.get
    had_work_budget: list[bool] = []

    def expensive_get(*arguments: Any) -> Any:
        had_work_budget.append(node.kv.services.scheduler.has_work_budget)
        node.kv.services.scheduler.charge(limits.REQUESTS_WORK_MAX)
        return get(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Responses, "get", expensive_get)
        assert await read(node, gets(keys)) == keys
    assert had_work_budget == 4 * [True]


@on_in_memory_cluster
async def test_traced_gets_keep_their_own_timelines(nodes: InMemoryCluster) -> None:
    """A get is traced if it has a traceparent, or if its batch is sampled."""
    keys = await written_keys(nodes, 0, 3)
    operations = gets(keys)
    operations[1].traceparent = SAMPLED
    with pytest.MonkeyPatch.context() as patch:
        shards = record_read_indexes(patch, nodes.leader(0))
        await read(nodes.leader(0), operations)
        assert len(shards) == 2
        await read(nodes.leader(0), gets(keys), metadata=(("traceparent", SAMPLED),))
        assert len(shards) == 2 + 3


@on_in_memory_cluster
async def test_each_get_without_a_quorum_fails_or_is_cancelled(nodes: InMemoryCluster) -> None:
    """An eventual get of the same shard needs no quorum."""
    keys = await written_keys(nodes, 0, 3)
    node = nodes.leader(0)
    nodes.cut_off |= set(nodes.nodes)
    reading = asyncio.ensure_future(read(node, gets(keys)))
    await nodes.until(lambda: node.kv.in_flight == 1)
    reading.cancel()
    await asyncio.wait([reading])
    assert counts_of_gets(node) == {"CANCELLED": 3}
    eventual = gets(keys[:1], consistency=kv_pb2.CONSISTENCY_EVENTUAL)
    value, *errors = await read(node, [*eventual, *gets(keys)], timeout=0.1)
    assert value == keys[0]
    assert isinstance(errors[0], str)
    assert counts_of_gets(node) == {"CANCELLED": 3, errors[0]: 3}
    assert errors == 3 * errors[:1]
