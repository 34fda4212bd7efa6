"""Tests that large reads and watch streams wait while unread responses fill the memory (invariant 15)."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from kvapi.v1 import etcd_pb2, kv_pb2
from kvclient import AsyncClient
from kvnode import limits
from kvnode.api.client_calls import GrpcioSender
from kvnode.codec.messages import KeyspaceChanges, KeyspaceRequest
from kvnode.errors import Overloaded
from kvnode.etcd import watcher
from kvnode.memory_budget import MemoryBudget
from kvnode.runtime.response_memory import ANONYMOUS_CONNECTIONS_MAX, Claim, ResponseMemory, StreamClaim
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.etcd.caller import create
from tests.sim.directed.etcd.test_keyspace_replicas import without_replica
from tests.support.keyspaces import put_op

VALUE = bytes(100_000)
MANY = [str(number) for number in range(ANONYMOUS_CONNECTIONS_MAX)]
GET = {"get": {"key_text": "large"}}
READS = {
    "Get": kv_pb2.GetRequest(key_text="large"),
    "Range": kv_pb2.RangeRequest(prefix_text="large"),
    "Txn": kv_pb2.TxnRequest(then=[GET]),
    "Batch": kv_pb2.BatchRequest(operations=[GET] * 3),
}


def fill(memory: ResponseMemory, connections: list[str]) -> list[Claim]:
    """Count one unread response of the limit's size for each connection."""
    claims = [Claim(memory, "", connection) for connection in connections]
    for claim in claims:
        claim.set(limits.RESPONSES_SIZE_BYTES_MAX)
    return claims


@pytest.mark.parametrize("method", READS)
@on_simulated_cluster(nodes=1)
async def test_large_read_waits_for_room_and_a_small_one_does_not(
    cluster: SimulatedCluster, kv: AsyncClient, method: str
) -> None:
    await kv.put("large", VALUE)
    memory = cluster.node("n1").kv.responses
    unread = fill(memory, MANY)
    read: Any = asyncio.ensure_future(getattr(cluster.stub("n1"), method)(READS[method], timeout=10))
    await asyncio.sleep(0.5)
    await kv.get("small")
    assert not read.done()
    for claim in unread:
        claim.release()
    assert (await read).SerializeToString().count(VALUE) == (3 if method == "Batch" else 1)
    assert memory.total == 0


@on_simulated_cluster(nodes=1)
async def test_dropped_batch_does_not_wait_for_far_more_room_than_it_needs(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await kv.put("large", VALUE)
    unread = fill(cluster.node("n1").kv.responses, MANY)
    read: Any = asyncio.ensure_future(cluster.stub("n1").Batch(READS["Batch"], timeout=10))
    await asyncio.sleep(0.5)
    for claim in unread:
        claim.release()
    unread[0].set(limits.RESPONSES_SIZE_BYTES_MAX)
    memory = cluster.node("n1").kv.responses
    await asyncio.sleep(0)
    assert 0 < memory.total - unread[0].size_bytes < 3 * len(VALUE)
    assert len((await read).results) == 3


@on_simulated_cluster(nodes=1)
async def test_batch_with_a_write_is_not_repeated_when_its_reads_find_no_room(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await kv.put("large", VALUE)
    fill(cluster.node("n1").kv.responses, MANY)
    batch = kv_pb2.BatchRequest(operations=[GET, {"increment": {"key": b"count", "by": 1}}])
    read, write = (await cluster.stub("n1").Batch(batch, timeout=10)).results
    assert "have not read" in read.error.message
    assert write.increment.value == 1


@on_simulated_cluster(nodes=1)
async def test_watch_stream_waits_while_its_connection_has_unread_events(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster)
    stream = await etcd.watch()
    memory = cluster.node("n1").serving.watches.responses
    unread = fill(memory, ["other", etcd.address])
    await etcd.put(b"key", VALUE)
    response = asyncio.ensure_future(stream.next())
    await asyncio.sleep(0.5)
    assert not response.done()
    unread[1].release()
    assert (await response).events[0].kv.value == VALUE
    assert memory.total == unread[0].size_bytes


@on_simulated_cluster(nodes=1)
async def test_large_revision_is_not_read_before_there_is_room_for_it(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watcher, "EXAMINED_PER_BATCH_MAX", 1)
    etcd = await create(cluster)
    written = await etcd.call("Txn", success=[put_op(b"a"), put_op(b"b")])
    unread = fill(cluster.node("n1").kv.responses, [etcd.address])
    changes = KeyspaceChanges(key=b"a", range_end=b"c", start_revision=written.header.revision)
    read = asyncio.ensure_future(etcd.request(KeyspaceRequest(changes=changes)))
    await asyncio.sleep(0.5)
    assert not read.done()
    unread[0].release()
    assert len((await read).changes.events) == 2


@on_simulated_cluster(nodes=4)
async def test_events_from_another_node_count_until_the_stream_takes_them(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster, name := without_replica(cluster))
    stream = await etcd.watch()
    stream.is_reading.clear()
    for _ in range(2):
        revision = await etcd.put(b"key", VALUE)
        await asyncio.sleep(0.5)
    memory = cluster.node(name).kv.responses
    assert memory.total > len(VALUE)
    stream.is_reading.set()
    await stream.events(revision)
    await asyncio.sleep(0.5)
    assert memory.total == 0


@on_simulated_cluster(nodes=1)
async def test_room_that_waiting_streams_are_granted_does_not_make_other_streams_wait(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Otherwise the queue of a busy node would never drain, although all clients read."""
    watches = cluster.node("n1").serving.watches
    served: list[str] = []

    def send_error(connection: str) -> None:
        stream = watches.stream("", connection, GrpcioSender(asyncio.Future()))
        stream.output.responses().add_done_callback(lambda _: served.append(connection))
        stream.end(1, Overloaded("a small response"))

    unread = fill(watches.responses, MANY)
    for number in range(100):
        send_error(f"waiting {number}")
    await asyncio.sleep(0.5)
    assert not served
    for claim in unread:
        claim.release()
    send_error("new")
    await cluster.until(lambda: len(served) == 101, within=1)
    assert served.index("new") < 50


@on_simulated_cluster(nodes=4)
async def test_events_for_waiting_streams_do_not_block_large_reads_and_are_not_lost(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The streams wait for room in the watches' pool, so the transport does not report them as blocked."""
    monkeypatch.setattr(limits, "RESPONSES_SIZE_BYTES_MAX", 7 * len(VALUE))
    etcd = await create(cluster, name := without_replica(cluster))
    node = cluster.node(name)
    streams = []
    for etcd.address in MANY:
        streams.append(await etcd.watch())
    await asyncio.sleep(0.5)
    unread = fill(node.serving.watches.responses, MANY)
    etcd.address = "reader"
    revision = await etcd.put(b"key", VALUE)
    await cluster.until(lambda: node.kv.responses.total > len(MANY) * len(VALUE))
    etcd.timeout = 5
    assert (await etcd.list()).kvs[0].value == VALUE
    for claim in unread:
        claim.release()
    last = await etcd.put(b"key")
    for stream in streams:
        assert await stream.revisions(last) == [revision, last]


@on_simulated_cluster(nodes=4)
async def test_small_batches_for_a_waiting_stream_are_bounded_and_are_not_lost(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REMOTE_WATCH_BATCHES_MAX", 3)
    etcd = await create(cluster, name := without_replica(cluster))
    memory = cluster.node(name).serving.watches.responses
    stream = await etcd.watch()
    for _ in range(9):
        stream.send(etcd_pb2.EtcdWatchRequest(create_request={"key": b"key"}))
        assert (await stream.next()).created
    await asyncio.sleep(0.5)
    unread = fill(memory, [*MANY, etcd.address])
    revision = await etcd.put(b"key")
    await asyncio.sleep(1)
    assert memory.fetched_batches == 3
    for claim in unread:
        claim.release()
    responses = [await stream.next() for _ in range(10)]
    assert len({response.watch_id for response in responses}) == 10
    assert [event.kv.mod_revision for response in responses for event in response.events] == [revision] * 10
    assert memory.fetched_batches == 0


@on_simulated_cluster(nodes=4)
async def test_stream_that_can_send_fetches_each_batch_once_beside_stalled_streams(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REMOTE_WATCH_BATCHES_MAX", 15)
    etcd = await create(cluster, without_replica(cluster))
    stream = await etcd.watch()
    for _ in range(29):
        stream.send(etcd_pb2.EtcdWatchRequest(create_request={"key": b"key"}))
        assert (await stream.next()).created
    await asyncio.sleep(0.5)
    held: list[bool] = []
    hold_batch = StreamClaim.hold_batch

    def record(claim: StreamClaim) -> bool:
        held.append(hold_batch(claim))
        return held[-1]

    monkeypatch.setattr(StreamClaim, "hold_batch", record)
    await etcd.put(b"key")
    for _ in range(30):
        assert (await stream.next()).events
    assert held == [True] * 30


async def test_batches_of_a_stream_on_grpcio_are_bounded_and_reserve_no_room() -> None:
    """Such a stream never counts as blocked, and would not use room that it was granted while stalled."""
    memory = ResponseMemory(asyncio.get_running_loop(), MemoryBudget())
    claim = StreamClaim(memory, "", "client", GrpcioSender(Mock()), lambda: None)
    count_max = 2 * limits.REMOTE_WATCH_BATCHES_MAX
    assert sum(claim.hold_batch() for _ in range(2 * count_max)) == count_max
    large = Claim(memory, "", "client")
    large.set(limits.RESPONSES_SIZE_BYTES_MAX)
    Claim(memory, "", "other").set(limits.RESPONSES_SIZE_BYTES_MAX)
    assert not claim.hold_batch()
    large.release()
    await asyncio.sleep(0)
    assert claim.size_bytes == 0
