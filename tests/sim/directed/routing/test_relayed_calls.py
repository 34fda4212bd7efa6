"""Tests the messages and log entries that requests cost, and the requests that wait for locks on a leader."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import pytest

from kvapi.v1 import kv_pb2, replication_pb2
from kvnode.codec.messages import RelayRequest
from kvnode.errors import NotLeader
from kvnode.node import Node
from kvnode.observability.stages import LEADER_WAIT, LOCK_WAIT
from kvnode.protocol.two_phase_commit.locks import Locks
from kvnode.routing.planner import Forward, Read
from kvnode.transactions.decisions import FORGET_AFTER
from kvnode.types import STRONG
from tests.support.in_memory_cluster import (
    SHARDS,
    InMemoryCluster,
    InMemoryRelayStream,
    on_in_memory_cluster,
)
from tests.support.node_services import serve
from tests.support.state_machine import get, put


class Sent(NamedTuple):
    """A relay message, with the method of each of its calls."""

    to: str
    methods: list[str]


@contextmanager
def relay_messages() -> Iterator[list[Sent]]:
    """Record the relay messages that carry calls."""
    sent: list[Sent] = []
    send = InMemoryRelayStream.send

    def record(stream: InMemoryRelayStream, request: RelayRequest) -> None:
        if request.calls:
            sent.append(Sent(name_of(stream._reach()), [call.method for call in request.calls]))
        send(stream, request)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(InMemoryRelayStream, "send", record)
        yield sent


def name_of(node: Node) -> str:
    return node.config.node.name


def key_in(nodes: InMemoryCluster, shard: int) -> bytes:
    """Return a key of the shard."""
    keys = (b"key-%d" % number for number in itertools.count())
    return next(key for key in keys if nodes.nodes["n1"].core.shard_map.shard_of(key) == shard)


def least_busy(nodes: InMemoryCluster) -> Node:
    """Return the node that leads the fewest shards."""
    return min(nodes.nodes.values(), key=lambda node: sum(r.is_leader for r in node.replicas.values()))


def remote_leaders(nodes: InMemoryCluster, node: Node) -> Counter[str]:
    """Count the shards that each other node leads. Both lead one, and one of them leads several."""
    leaders = Counter(name_of(nodes.leader(shard)) for shard in range(SHARDS))
    del leaders[name_of(node)]
    assert len(leaders) == 2 < leaders.total()
    return leaders


def other_leaders_shard(nodes: InMemoryCluster) -> int:
    """Return a shard whose leader does not lead shard 0."""
    return next(shard for shard in range(SHARDS) if nodes.leader(shard) is not nodes.leader(0))


def commands_after(nodes: InMemoryCluster, shard: int, index: int) -> list[replication_pb2.Command]:
    """Return the commands that follow `index` in the shard's log."""
    entries = nodes.leader(shard).replicas[shard].raft.log.slice(index + 1, 1 << 20)
    return [replication_pb2.Command.FromString(entry.data) for entry in entries]


def kinds(commands: list[replication_pb2.Command]) -> list[str | None]:
    return [command.WhichOneof("operation") for command in commands]


@on_in_memory_cluster
async def test_batch_is_forwarded_in_one_message_per_peer(nodes: InMemoryCluster) -> None:
    """The first batch opens the streams, and the second finds them open."""
    node = least_busy(nodes)
    expected = [Sent(name, 25 * count * ["Put"]) for name, count in remote_leaders(nodes, node).items()]
    batch = kv_pb2.BatchRequest(operations=25 * [put(key_in(nodes, shard)) for shard in range(SHARDS)])
    for _ in range(2):
        with relay_messages() as sent:
            response = await serve(node.kv, batch)
        assert {result.WhichOneof("result") for result in response.results} == {"put"}
        assert sorted(sent) == sorted(expected)


@on_in_memory_cluster
async def test_strong_range_gets_its_read_indexes_in_one_message_per_leader(nodes: InMemoryCluster) -> None:
    """The node then reads its own replicas, so no rows cross the network."""
    node = least_busy(nodes)
    expected = [Sent(name, count * ["ReadIndex"]) for name, count in remote_leaders(nodes, node).items()]
    keys = sorted(key_in(nodes, shard) for shard in range(SHARDS))
    for key in keys:
        await nodes.put(key)
    for _ in range(2):
        with relay_messages() as sent:
            response = await serve(node.kv, kv_pb2.RangeRequest(prefix=b"key-"))
        assert [item.key for item in response.items] == keys
        assert sorted(sent) == sorted(expected)


@on_in_memory_cluster
async def test_uncontended_transaction_costs_four_entries_and_two_relayed_calls(
    nodes: InMemoryCluster,
) -> None:
    """The next decision carries the forget. It gets its own entry only if no decision follows in time."""
    other = other_leaders_shard(nodes)
    anchor = nodes.leader(0)
    participant = nodes.leader(other)
    anchor_index = anchor.replicas[0].raft.log.last_index
    participant_index = participant.replicas[other].raft.log.last_index
    request = kv_pb2.TxnRequest(then=[put(key_in(nodes, 0)), put(key_in(nodes, other))])
    with relay_messages() as sent:
        for _ in range(2):
            assert (await serve(anchor.kv, request)).succeeded
            await asyncio.sleep(FORGET_AFTER / 4)
        await asyncio.sleep(2 * FORGET_AFTER)
    assert sent == 2 * [Sent(name_of(participant), ["Prepare"]), Sent(name_of(participant), ["Resolve"])]
    assert kinds(commands_after(nodes, other, participant_index)) == 2 * ["prepare", "resolve"]
    commands = commands_after(nodes, 0, anchor_index)
    assert kinds(commands) == [*2 * ["prepare", "decide"], "forget"]
    _, first, _, second, forget = commands
    assert list(first.decide.forget) == []
    assert list(second.decide.forget) == [first.decide.transaction]
    assert list(forget.forget.transactions) == [second.decide.transaction]
    assert not anchor.replicas[0].machine.transactions.unresolved_commits


async def commit_without_release(
    nodes: InMemoryCluster, shard: int, value: bytes = b"first"
) -> kv_pb2.TxnRequest:
    """Commit a transaction on shard 0 and `shard`, whose resolution in `shard` stays uncommitted."""
    request = kv_pb2.TxnRequest(then=[put(key_in(nodes, each), value) for each in (0, shard)])
    await serve(nodes.leader(0).kv, request)
    nodes.leader(shard).replicas[shard].raft.commits_paused = True
    await asyncio.sleep(0.01)
    assert nodes.leader(shard).replicas[shard].machine.transactions.prepared
    return request


@on_in_memory_cluster
async def test_next_transaction_follows_the_release_of_its_locks_in_the_log(nodes: InMemoryCluster) -> None:
    other = other_leaders_shard(nodes)
    raft = nodes.leader(other).replicas[other].raft
    began = raft.log.last_index
    second = asyncio.ensure_future(serve(nodes.leader(0).kv, await commit_without_release(nodes, other)))
    await asyncio.sleep(0.01)
    assert kinds(commands_after(nodes, other, began)) == ["prepare", "resolve", "prepare"]
    raft.commits_paused = False
    assert (await second).results[1].put.revision == began + 3


@on_in_memory_cluster
async def test_get_returns_a_committed_write_before_it_is_applied(nodes: InMemoryCluster) -> None:
    """A range must wait instead, even from the lock queue."""
    other = other_leaders_shard(nodes)
    node = nodes.leader(other)
    replica = node.replicas[other]
    key = key_in(nodes, other)
    await nodes.put(key)
    await commit_without_release(nodes, other)
    early = await serve(node.kv, kv_pb2.GetRequest(key=key))
    locks = node.serving.local.locks
    assert replica.machine.transactions.prepared
    assert not locks.claims.try_claim(replica, Locks(reads=(key,)), locks.new_priority())
    replica.raft.commits_paused = False
    await nodes.until(lambda: not replica.machine.transactions.prepared)
    late = await serve(node.kv, kv_pb2.GetRequest(key=key))
    for response in (early, late):
        response.ClearField("served")
    assert (early.value, early.version, early) == (b"first", 2, late)


@on_in_memory_cluster
async def test_get_of_a_committed_write_is_charged_for_its_size(nodes: InMemoryCluster) -> None:
    other = other_leaders_shard(nodes)
    node = nodes.leader(other)
    await commit_without_release(nodes, other, bytes(1000 * 1024))
    meter = node.replicas[other].machine.meter
    before = meter.total
    await serve(node.kv, kv_pb2.GetRequest(key=key_in(nodes, other)))
    assert meter.total - before >= 1000
    node.replicas[other].raft.commits_paused = False


@on_in_memory_cluster
async def test_waiting_read_only_transaction_counts_the_results_that_it_holds(nodes: InMemoryCluster) -> None:
    other = other_leaders_shard(nodes)
    node = nodes.leader(other)
    large = key_in(nodes, next(shard for shard in range(SHARDS) if shard not in (0, other)))
    await nodes.put(large, bytes(100_000))
    await commit_without_release(nodes, other)
    request = kv_pb2.TxnRequest(then=[get(large), get(key_in(nodes, other))])
    reading = asyncio.ensure_future(serve(node.kv, request))
    await asyncio.sleep(0.01)
    assert 90_000 < node.kv.admission.parked_bytes.total < 110_000
    node.replicas[other].raft.commits_paused = False
    await reading
    assert node.kv.admission.parked_bytes.total == 0


@on_in_memory_cluster
async def test_reads_of_several_shards_record_their_wait_for_a_lock(nodes: InMemoryCluster) -> None:
    other = other_leaders_shard(nodes)
    node = nodes.leader(other)
    await commit_without_release(nodes, other)
    requests = (
        kv_pb2.TxnRequest(then=[get(key_in(nodes, 0)), get(key_in(nodes, other))]),
        kv_pb2.RangeRequest(),
    )
    reading = asyncio.gather(*(serve(node.kv, request) for request in requests))
    await asyncio.sleep(0.01)
    node.replicas[other].raft.commits_paused = False
    await reading
    latency = node.core.telemetry.recorder.latency
    assert latency["txn", STRONG, LOCK_WAIT].count == latency["range", STRONG, LOCK_WAIT].count == 1


@on_in_memory_cluster
async def test_delay_before_a_retry_is_recorded_as_a_wait_for_the_leader(nodes: InMemoryCluster) -> None:
    other = other_leaders_shard(nodes)
    proposer = nodes.leader(other).kv.services.proposer
    proposer.serving = False
    node = nodes.leader(0)
    writing = asyncio.ensure_future(serve(node.kv, kv_pb2.PutRequest(key=key_in(nodes, other))))
    await asyncio.sleep(0.05)
    proposer.serving = True
    await writing
    assert node.core.telemetry.recorder.latency["put", STRONG, LEADER_WAIT].count == 1


@on_in_memory_cluster
async def test_read_only_transaction_needs_one_read_index_for_each_shard(nodes: InMemoryCluster) -> None:
    other = other_leaders_shard(nodes)
    keys = [key_in(nodes, 0), key_in(nodes, other)]
    await serve(nodes.leader(0).kv, kv_pb2.TxnRequest(then=[put(key, b"v") for key in keys]))
    await asyncio.sleep(1)
    with relay_messages() as sent:
        response = await serve(nodes.leader(0).kv, kv_pb2.TxnRequest(then=map(get, keys)))
    assert [result.get.value for result in response.results] == [b"v", b"v"]
    assert sent == [Sent(name_of(nodes.leader(other)), ["ReadIndex"])]


@on_in_memory_cluster
async def test_read_only_transaction_does_not_return_what_a_lagging_replica_has(
    nodes: InMemoryCluster,
) -> None:
    """The old value of the first key would even fail the comparison with an error."""
    other = other_leaders_shard(nodes)
    node = nodes.leader(0)
    key = key_in(nodes, other)
    await nodes.put(key, b"text")
    await asyncio.sleep(1)
    node.storage.driver.pause_applying(True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node.storage.flusher, "_limit_writes", lambda: None)
        await serve(nodes.leader(other).kv, kv_pb2.PutRequest(key=key, value=b"7"))
        request = kv_pb2.TxnRequest(
            compare=[{"key": key, "number": 7}], then=[get(key), get(key_in(nodes, 0))]
        )
        reading = asyncio.ensure_future(serve(node.kv, request))
        await asyncio.sleep(0.01)
    assert (await reading).results[0].get.value == b"7"


@on_in_memory_cluster
async def test_put_that_waits_for_a_lock_is_not_starved_by_transactions(nodes: InMemoryCluster) -> None:
    """A transaction is always waiting for the key, but only those older than the put go before it."""
    clients = 4
    node = nodes.leader(0)
    key = key_in(nodes, 0)
    request = kv_pb2.TxnRequest(then=[put(key), put(key_in(nodes, other_leaders_shard(nodes)))])
    began = node.replicas[0].raft.log.last_index

    async def transact() -> None:
        for _ in range(10):
            assert (await serve(node.kv, request)).succeeded

    series = asyncio.gather(*(transact() for _ in range(clients)))
    while node.serving.local.locks.waiting(0) < clients - 1:
        await asyncio.sleep(0)
    await serve(node.kv, kv_pb2.PutRequest(key=key, value=b"put"))
    assert not series.done()
    await series
    entries = kinds(commands_after(nodes, 0, began))
    assert entries.count("put") == 1
    assert entries[: entries.index("put")].count("prepare") == clients


@on_in_memory_cluster
async def test_cancelled_forwarded_put_frees_its_place_in_the_lock_queue(nodes: InMemoryCluster) -> None:
    """The leader drops the put long before its deadline, and does not propose it when the lock is free."""
    leader = nodes.leader(0)
    entry = nodes.leader(other_leaders_shard(nodes))
    key = key_in(nodes, 0)
    locks = leader.serving.local.locks
    holder = locks.new_priority()
    assert locks.claims.try_claim(leader.replicas[0], Locks(writes=(key,)), holder)
    call = asyncio.ensure_future(serve(entry.kv, kv_pb2.PutRequest(key=key), 20))
    await nodes.until(lambda: locks.waiting(0) == 1)
    assert (locks.waited_for(0), leader.kv.in_flight, leader.kv.admission.parked.total) == ({key: 1}, 1, 1)
    call.cancel()
    async with asyncio.timeout(0.1):
        await nodes.until(lambda: locks.waiting(0) == 0)
    assert (locks.waited_for(0), leader.kv.in_flight, leader.kv.admission.parked.total) == ({}, 0, 0)
    assert entry.kv.in_flight == entry.kv.services.forwarder.in_flight == 0
    locks.claims.release(leader.replicas[0], holder)
    await asyncio.sleep(0.1)
    assert not (await serve(leader.kv, kv_pb2.GetRequest(key=key))).found


@on_in_memory_cluster
async def test_follower_refuses_a_relayed_read_index_at_once(nodes: InMemoryCluster) -> None:
    """Only the sender can find the leader, so a retry on the follower would merely delay it."""
    sender, follower = (node for node in nodes.nodes.values() if node is not nodes.leader(0))
    outcome: asyncio.Future[object] = nodes.loop.create_future()
    began = nodes.loop.time()
    sender.peers.relay.call(name_of(follower), "ReadIndex", b"", began + 5, outcome.set_result)
    assert isinstance(await outcome, NotLeader)
    assert nodes.loop.time() - began < 0.1


@pytest.mark.interpreted
@on_in_memory_cluster
async def test_waiting_range_counts_the_pages_of_other_nodes(nodes: InMemoryCluster) -> None:
    """The node forwards the read of shard 0, as if it had no replica of that shard."""
    other = other_leaders_shard(nodes)
    node = nodes.leader(other)
    await commit_without_release(nodes, other, bytes(100_000))
    planner = node.kv.services.planner
    plan_read = planner.plan_read

    def forward_first_shard(read: Read, may_forward: bool) -> object:
        return Forward(name_of(nodes.leader(0))) if read.shard == 0 else plan_read(read, may_forward)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(planner, "plan_read", forward_first_shard)
        reading = asyncio.ensure_future(
            serve(node.kv, kv_pb2.RangeRequest(consistency=kv_pb2.CONSISTENCY_STRONG))
        )
        await asyncio.sleep(0.01)
    assert 90_000 < node.kv.admission.parked_bytes.total < 110_000
    node.replicas[other].raft.commits_paused = False
    await reading
    assert node.kv.admission.parked_bytes.total == 0
