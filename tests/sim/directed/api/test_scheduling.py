"""Tests that a flow that overloads the cluster hardly delays another (invariant 38).

Work takes virtual time here, so the bounds do not depend on the machine.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest

from kvapi.v1 import keyspaces_pb2, keyspaces_pb2_grpc, kv_pb2, kv_pb2_grpc
from kvclient import AsyncClient
from kvnode import limits, rules
from kvnode.api import admission
from kvnode.routing.proposer import SEQUENCING_STALL
from kvnode.scheduling.scheduler import LIGHT_LINGER
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.etcd.caller import ALL, NAME, Caller, create
from tests.sim.directed.etcd.test_services import fill
from tests.sim.directed.kvclient.test_independence import key_in, repeating
from tests.sim.directed.steps import outcome
from tests.sim.workloads.keyspaces import delay_slices
from tests.sim.workloads.revocation import Admin
from tests.support.keyspaces import put_op
from tests.support.node_services import serve

UNIT_S = 2e-6
TURN_S = limits.TURN_WORK * UNIT_S
PUT = kv_pb2.PutRequest(key=b"light", value=b"v")
PUTS: list[Any] = [{"put": {"key": b"heavy/%d" % number}} for number in range(32)]
EVENTUAL = kv_pb2.CONSISTENCY_EVENTUAL
HEAVY: dict[str, tuple[str, Any, int]] = {
    "puts": ("Put", kv_pb2.PutRequest(key=b"heavy/0"), 1_200),
    "batches": ("Batch", kv_pb2.BatchRequest(operations=PUTS), 600),
    "transactions": ("Txn", kv_pb2.TxnRequest(then=PUTS[:16]), 600),
    "ranges": ("Range", kv_pb2.RangeRequest(prefix=b"heavy/"), 1_200),
    "eventual writes": ("Put", kv_pb2.PutRequest(key=b"heavy/0", consistency=EVENTUAL), 1_200),
}
"""The method, the request and the calls in flight. Each backlog is at least 30 turns of work."""


def stub_of(cluster: SimulatedCluster, node: str, client: str) -> Any:
    return kv_pb2_grpc.KVStub(Admin(cluster).channel(node, client))


@asynccontextmanager
async def flooding(call: Callable[[], Awaitable[Any]], callers: int) -> AsyncIterator[Counter[str]]:
    """Keep calls in flight, and count their outcomes."""
    outcomes = Counter[str]()

    async def once() -> None:
        ended = await outcome(call())
        outcomes[ended] += 1
        await asyncio.sleep(0 if ended == "OK" else 0.05)

    async with repeating(once, callers):
        yield outcomes


async def slowest_s(cluster: SimulatedCluster, stub: Any, count: int = 4) -> float:
    durations = []
    for _ in range(count):
        began = cluster.loop.time()
        await stub.Put(PUT, timeout=5)
        durations.append(cluster.loop.time() - began)
    return max(durations)


@pytest.mark.parametrize("node", ["n1", "n2"], ids=["leader", "follower"])
@pytest.mark.parametrize("heavy", HEAVY)
@on_simulated_cluster(work_unit_s=UNIT_S)
async def test_light_flow_waits_for_a_few_turns_and_not_for_the_backlog(
    cluster: SimulatedCluster, kv: AsyncClient, heavy: str, node: str
) -> None:
    """A put passes through the event loops several times, and waits for one turn at most each time."""
    await cluster.stub("n1").Batch(kv_pb2.BatchRequest(operations=PUTS), timeout=5)
    method, request, callers = HEAVY[heavy]
    call = getattr(stub_of(cluster, node, "heavy"), method)
    async with flooding(lambda: call(request, timeout=5), callers) as outcomes:
        await cluster.until(lambda: outcomes["OK"] > 0)
        assert await slowest_s(cluster, stub_of(cluster, node, "light")) < 25 * TURN_S


@on_simulated_cluster(work_unit_s=UNIT_S)
async def test_light_flow_does_not_wait_for_a_backlog_of_unapplied_entries(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """These transactions are cheap to start and to sync, but expensive to apply."""
    monkeypatch.setattr(limits, "WRITE_SEATS", 24)
    monkeypatch.setattr(rules, "APPLY_WORK_MAX", 100)
    await kv.put_many({f"heavy/{number}": "" for number in range(100)})
    reading: Any = {"range": {"prefix": b"heavy/", "keys_only": True}}
    request = kv_pb2.TxnRequest(then=[PUTS[0], reading])
    stub = stub_of(cluster, "n1", "heavy")
    replica = cluster.node("n1").replicas[0]
    backlog = 0
    async with flooding(lambda: stub.Txn(request, timeout=20), 300) as outcomes:
        while outcomes.total() < 200:
            backlog = max(backlog, replica.raft.log.last_index - replica.applied)
            await asyncio.sleep(TURN_S)
    assert set(outcomes) == {"OK"}
    assert backlog < 80


@on_simulated_cluster(nodes=1, work_unit_s=UNIT_S)
async def test_turns_are_short_only_while_a_light_flow_runs_beside_heavy_ones(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    scheduler = cluster.node("n1").storage.scheduler
    stubs = [stub_of(cluster, "n1", f"heavy{number}") for number in range(2)]
    async with (
        flooding(lambda: stubs[0].Put(PUT, timeout=5), 300) as first,
        flooding(lambda: stubs[1].Put(PUT, timeout=5), 300),
    ):
        await cluster.until(lambda: first["OK"] > 1_000)
        assert scheduler._divisor == 1
        await slowest_s(cluster, stub_of(cluster, "n1", "light"), 1)
        assert scheduler._divisor == limits.LIGHT_FLOW_DIVISOR
        await asyncio.sleep(2.1 * LIGHT_LINGER)
        assert scheduler._divisor == 1


@on_simulated_cluster(nodes=1, work_unit_s=UNIT_S)
async def test_large_read_of_a_keyspace_does_not_wait_for_those_of_another_flow(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    etcd = await create(cluster)
    await fill(etcd, 1_000)
    monkeypatch.setattr(rules, "KEYSPACE_SLICE_COST", 100)
    admin = Admin(cluster)
    request = keyspaces_pb2.KeyspaceRequest(keyspace=NAME, range={**ALL, "keys_only": True})
    heavy: Any = keyspaces_pb2_grpc.KeyspacesStub(admin.channel("n1", "heavy"))
    light: Any = keyspaces_pb2_grpc.KeyspacesStub(admin.channel("n1", "light"))
    reads = [asyncio.ensure_future(heavy.Keyspace(request, timeout=20)) for _ in range(20)]
    await asyncio.sleep(TURN_S)
    await light.Keyspace(request, timeout=20)
    assert sum(each.done() for each in reads) < 3
    await asyncio.gather(*reads)


@on_simulated_cluster(work_unit_s=UNIT_S)
async def test_get_waits_for_a_turn_only_once(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """A get continues when its read index arrives, while the gets behind it use up every turn."""
    turns = cluster.node("n1").storage.scheduler.turns
    kinds = set()
    stub = stub_of(cluster, "n1", "heavy")
    async with flooding(lambda: stub.Get(kv_pb2.GetRequest(key=b"k"), timeout=5), 600) as outcomes:
        while outcomes.total() < 1_200:
            kinds |= {kind for flow in turns._flows.values() for kind in flow.lanes}
            await asyncio.sleep(TURN_S / 4)
    assert kinds == {"get"}


@on_simulated_cluster(nodes=1)
async def test_slow_flush_throttles_eventual_writes_before_their_room_is_full(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    storage = cluster.node("n1").storage
    storage.flusher._committed_bytes = 1e6
    storage.flusher._committing = 1.0
    async with storage.flusher.lock:
        storage.space.log.eventual_bytes += 9 * storage.space.layout.eventual_bytes // 10
        await cluster.until(lambda: storage.driver.throttle.bytes_per_s > 0)
        await kv.put("key", "v", consistency="eventual")
    await cluster.until(lambda: not storage.driver.throttle.bytes_per_s)


@on_simulated_cluster(nodes=1, work_unit_s=UNIT_S)
async def test_user_is_one_flow_on_all_its_connections(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    admin = Admin(cluster)
    many, one = [(await admin.add_user(user, write=[b""])).metadata for user in ("many", "one")]
    stubs = itertools.cycle([stub_of(cluster, "n1", f"many{number}") for number in range(8)])
    stub = stub_of(cluster, "n1", "one")
    async with (
        flooding(lambda: next(stubs).Put(PUT, metadata=many, timeout=5), 700) as first,
        flooding(lambda: stub.Put(PUT, metadata=one, timeout=5), 200) as second,
    ):
        await cluster.until(lambda: first["OK"] + second["OK"] > 2_000)
        assert 0.4 < second["OK"] / (first["OK"] + second["OK"]) < 0.6


@on_simulated_cluster(shards=2)
async def test_nodes_that_wait_for_each_other_do_not_deadlock(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each node has one seat and one start per turn, and all its requests need the other node's shard."""
    await cluster.transfer(1, "n2")
    monkeypatch.setattr(limits, "WRITE_SEATS", 1)
    monkeypatch.setattr(limits, "TURN_WORK", 60)
    calls = []
    for number in range(30):
        for node, other in (("n1", 1), ("n2", 0)):
            stub = cluster.stub(node)
            keys = [f"{key_in(shard, 2)}{node}{number}".encode() for shard in (1 - other, other)]
            calls.append(
                stub.Txn(kv_pb2.TxnRequest(then=[{"put": {"key": key}} for key in keys]), timeout=0.9)
            )
            calls.append(stub.Put(kv_pb2.PutRequest(key=keys[1] + b"put"), timeout=0.9))
    assert set(await asyncio.gather(*map(outcome, calls))) == {"OK"}


@on_simulated_cluster(nodes=1)
async def test_flows_share_a_throttled_disk(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Without seats, the light put would wait for the longest delay of the throttle, which is 0.75 s."""
    node = cluster.node("n1")
    node.storage.flusher._limit_writes = lambda: None  # type: ignore[method-assign]
    node.storage.driver.throttle.bytes_per_s = 300_000
    stub = stub_of(cluster, "n1", "heavy")
    async with flooding(lambda: stub.Put(PUT, timeout=5), 1_000):
        await asyncio.sleep(1)
        assert await slowest_s(cluster, stub_of(cluster, "n1", "light")) < 0.45
        assert node.storage.scheduler.writes.length


@on_simulated_cluster(nodes=1, work_unit_s=2 * UNIT_S)
async def test_wait_in_the_queue_is_a_stage_and_ends_with_a_definite_error(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    stub = cluster.stub("n1")
    batch = kv_pb2.BatchRequest(operations=PUTS)
    backlog = asyncio.gather(*(stub.Batch(batch, timeout=20) for _ in range(500)))
    await asyncio.sleep(0.05)
    began = cluster.loop.time()
    last = stub.Batch(batch, timeout=20, metadata=[("x-kvnode-timing", "1")])
    with pytest.raises(grpc.RpcError, match="expired in the queue of n1"):
        await stub.Batch(kv_pb2.BatchRequest(operations=[{"put": PUT}]), timeout=0.9)
    await asyncio.gather(backlog, last)
    stages = dict(
        each.split(";dur=") for each in dict(await last.trailing_metadata())["x-kvnode-timing"].split(", ")
    )
    assert float(stages["queue"]) > 0.7 * (cluster.loop.time() - began) * 1_000
    assert await kv.get(PUT.key) is None


@on_simulated_cluster(nodes=1, work_unit_s=10 * UNIT_S)
async def test_request_is_authorized_by_the_rules_at_its_turn(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    admin = Admin(cluster)
    token = await admin.add_user("ann", write=[b""])
    metadata = token.metadata
    stub = cluster.stub("n1")
    batch = kv_pb2.BatchRequest(operations=PUTS)
    backlog = asyncio.gather(*(outcome(stub.Batch(batch, metadata=metadata, timeout=20)) for _ in range(100)))
    await asyncio.sleep(0.05)
    last = outcome(stub.Batch(kv_pb2.BatchRequest(operations=[{"put": PUT}]), metadata=metadata, timeout=20))
    ended, _ = await asyncio.gather(last, admin.change(revoke_token=token.id))
    await backlog
    assert ended == "UNAUTHENTICATED"
    assert await kv.get(PUT.key) is None


@on_simulated_cluster()
async def test_forwarded_requests_are_not_limited_a_second_time(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One batch forwards more writes than the leader admits from clients, and they keep their order."""
    monkeypatch.setattr(admission, "IN_FLIGHT_LIMIT_MIN", 8)
    monkeypatch.setattr(admission, "WAIT_S_MAX", 0.0)
    operations: list[Any] = [{"put": {"key": b"k"}}, {"put": {"key": b"k"}}, {"delete": {"key": b"k"}}] * 100
    response = await cluster.stub("n2").Batch(kv_pb2.BatchRequest(operations=operations), timeout=5)
    revisions = [result.put.revision or result.delete.revision for result in response.results]
    assert revisions == list(range(revisions[0], revisions[0] + 300))


@on_simulated_cluster()
async def test_flow_keeps_room_for_eventual_writes_while_another_fills_the_backlog(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    cluster.cut_off("n2")
    cluster.node("n2").replicas[0].pending_writes.held_max = 90

    async def accepted(flow: str, count: int) -> int:
        stub = stub_of(cluster, "n2", flow)
        puts = [kv_pb2.PutRequest(key_text=f"{flow}{at}", consistency=EVENTUAL) for at in range(count)]
        return [await outcome(stub.Put(put, timeout=5)) for put in puts].count("OK")

    assert [await accepted(flow, 100) for flow in ("first", "second", "third")] == [80, 9, 1]


@on_simulated_cluster(nodes=4)
async def test_node_without_a_replica_returns_a_response_of_several_parts(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The response is larger than a message between nodes may be."""
    etcd = await create(cluster)
    for number in range(20):
        await etcd.put(b"%02d" % number, bytes([number]) * 1_400_000)
    responses = await asyncio.gather(*(Caller(cluster, name).list() for name in cluster.nodes))
    assert responses[0].ByteSize() > limits.PEER_MESSAGE_SIZE_BYTES_MAX
    assert all(response.kvs == responses[0].kvs for response in responses)


@on_simulated_cluster(nodes=4)
async def test_forwarded_large_reads_that_find_no_room_wait_for_their_whole_size(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """With less, their claims would fill the memory, and none of them could grow."""
    etcd = await create(cluster)
    for number in range(10):
        await etcd.put(b"%d" % number, bytes(1_400_000))
    remote = Caller(cluster, next(name for name in cluster.nodes if not cluster.node(name).replicas))
    responses = await asyncio.gather(*(remote.list() for _ in range(8)))
    assert [len(response.kvs) for response in responses] == [10] * 8


@on_simulated_cluster(nodes=1)
async def test_renewals_do_not_use_up_the_turns(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    stub = cluster.stub("n1")
    lease = (await stub.Grant(kv_pb2.GrantRequest(key=b"k", ttl_ms=60_000), timeout=5)).lease
    scheduler = cluster.node("n1").storage.scheduler
    service = cluster.node("n1").kv
    renewals = asyncio.gather(*(serve(service, kv_pb2.RenewRequest(leases=[lease])) for _ in range(200)))
    await asyncio.sleep(0)
    assert scheduler.may_start()
    await renewals


@pytest.mark.interpreted
@on_simulated_cluster(nodes=1)
async def test_writes_that_expire_while_they_wait_for_seats_are_freed(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    scheduler = cluster.node("n1").storage.scheduler
    scheduler.take_seats(100 * limits.WRITE_SEATS)
    put = kv_pb2.PutRequest(key=b"k", value=bytes(1_000))
    with pytest.raises(grpc.RpcError, match="the disk of n1 was busy; nothing was stored"):
        await cluster.stub("n1").Put(put, timeout=0.2)
    assert scheduler.writes.pop()._call is None


@on_simulated_cluster(nodes=1)
async def test_small_transaction_of_a_keyspace_takes_a_seat_for_each_operation(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    etcd = await create(cluster)
    scheduler = cluster.node("n1").storage.scheduler
    puts = [put_op(b"%d" % number) for number in range(20)]
    call = asyncio.ensure_future(
        etcd.call("Txn", success=[*puts[:10], {"request_txn": {"success": puts[10:]}}])
    )
    while not scheduler.seats:
        await asyncio.sleep(1e-5)
    assert scheduler.seats == 21
    await call


@on_simulated_cluster(nodes=1)
async def test_sorted_reads_that_shrink_do_not_wait_for_each_other(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The largest read drops the rows beyond its limit, and is then smaller than one that waits."""
    etcd = await create(cluster)
    await fill(etcd, 400)
    monkeypatch.setattr(rules, "KEYSPACE_SLICE_COST", 20)
    delay_slices(cluster.node("n1").kv, 0.001)
    for size_bytes in range(5_000, 60_000, 5_000):
        monkeypatch.setattr(limits, "RESPONSES_SIZE_BYTES_MAX", size_bytes)
        reads = [etcd.list(limit=30, sort_order="DESCEND", sort_target="MOD") for _ in range(8)]
        assert [len(response.kvs) for response in await asyncio.gather(*reads)] == [30] * 8


@on_simulated_cluster()
async def test_backlog_of_eventual_writes_is_short_only_while_the_log_takes_them(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "PENDING_PACED_SIZE_BYTES_MAX", 10_000)

    async def accepted(flow: str, count: int) -> int:
        stub = stub_of(cluster, "n2", flow)
        keys = [f"{flow}{at}" for at in range(count)]
        puts = [kv_pb2.PutRequest(key_text=key, value=bytes(1_000), consistency=EVENTUAL) for key in keys]
        return [await outcome(stub.Put(put, timeout=5)) for put in puts].count("OK")

    await accepted("first", 1)
    await asyncio.sleep(0.1)
    cluster.cut_off("n2")
    assert [await accepted("heavy", 30), await accepted("light", 1)] == [10, 1]
    await asyncio.sleep(SEQUENCING_STALL)
    assert await accepted("heavy", 30) == 30
