"""Tests leases that a transaction grants (`PutRequest.new_lease`), and the lock keys that use them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, LockLost, LockTimeout, errors
from kvclient._requests import Call
from kvcommon.hashing import shard_of
from kvcommon.lease_ids import shard_of_lease
from kvnode import limits, rules
from kvnode.codec.messages import RequestId
from kvnode.shard.leases import LeaseGrants
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.etcd.caller import PREFIX, create
from tests.sim.directed.security.test_identifiers import add_users
from tests.sim.directed.space.test_full_store import SMALL, fill, limit
from tests.sim.directed.steps import outcome


def put(key: bytes = b"{a}1", lease_ttl_ms: int = 5_000, owner: int = 0, **fields: Any) -> dict[str, Any]:
    """Return a put with a new lease."""
    lease = {"ttl_ms": lease_ttl_ms, "owner": owner}
    return {"put": {"key": key, "new_lease": lease, **fields}}


async def request_id(cluster: SimulatedCluster) -> dict[str, Any]:
    """Return a new request id."""
    started = (await cluster.stub("n1").Put(kv_pb2.PutRequest(key=b"other"), timeout=5)).served.hlc
    return {"session": bytes(16), "sequence": 1, "started": started}


def forget_results(cluster: SimulatedCluster) -> None:
    """Evict all client sessions of shard 0 on the first node."""
    clients = cluster.node("n1").replicas[0].machine.clients
    clients.forget_all(clients.time)


def lease_count(cluster: SimulatedCluster) -> int:
    """Return the number of active leases in shard 0 on the first node."""
    return len(cluster.node("n1").replicas[0].machine.expiry.leases.active)


def intercept_first_join(kv: AsyncClient, replacement: Any) -> None:
    """Call `replacement(send)` in place of the client's next transaction, which `send()` executes."""
    executor = kv._context.executor
    execute = executor.execute

    async def intercept(call: Call, until: float) -> Any:
        if call.method.name != "Txn":
            return await execute(call, until)
        del executor.execute
        return await replacement(lambda: execute(call, until + 60))

    executor.execute = intercept  # type: ignore[method-assign]


@on_simulated_cluster(shards=3)
async def test_puts_share_one_lease_that_a_retry_returns_and_that_expires(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    request = kv_pb2.TxnRequest(then=[put(b"{a}1"), put(b"{a}2")], request=await request_id(cluster))
    responses = [await cluster.stub(node).Txn(request, timeout=5) for node in ("n1", "n2", "n3")]
    ((lease, drift_ppm),) = {
        (result.put.lease, result.put.clock_drift_ppm_max)
        for response in responses
        for result in response.results
    }
    assert (shard_of_lease(lease), drift_ppm) == (shard_of(b"{a}", 3), 10_000)
    await asyncio.sleep(4.5)
    assert [item.lease async for item in kv.range(prefix="{a}")] == [lease, lease]
    await asyncio.sleep(1)
    assert await kv.count(prefix="{a}") == 0


@on_simulated_cluster(nodes=1)
async def test_transaction_that_writes_nothing_grants_no_lease(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    stub = cluster.stub("n1")
    mismatch = kv_pb2.TxnRequest(compare=[{"key": b"{a}1", "exists": True}], then=[put()])
    assert not (await stub.Txn(mismatch, timeout=5)).succeeded
    ended = kv_pb2.TxnRequest(then=[put(), {"put": {"key": b"{a}2", "lease": 1 << 10}}])
    assert await outcome(stub.Txn(ended, timeout=5)) != "OK"
    assert lease_count(cluster) == 0


@on_simulated_cluster(nodes=1, shards=3)
async def test_invalid_new_lease_is_rejected(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    stub = cluster.stub("n1")
    assert await outcome(stub.Put(kv_pb2.PutRequest(**put()["put"]), timeout=5)) == "INVALID_ARGUMENT"
    requests: list[dict[str, Any]] = [
        {"otherwise": [put()]},
        {"then": [put(), {"range": {"prefix": b"all shards"}}]},
        {"then": [put(), put(b"{a}2", 6_000)]},
        {"then": [put(lease_ttl_ms=4_999)]},
        {"then": [put(lease=1 << 10)]},
        {"then": [put(ttl_ms=1_000)]},
        {"then": [put(keep_ttl=True)]},
        {"then": [put(keep_value=True)]},
    ]
    for request in requests:
        assert await outcome(stub.Txn(kv_pb2.TxnRequest(**request), timeout=5)) == "INVALID_ARGUMENT", request


@pytest.mark.interpreted
@on_simulated_cluster(nodes=1)
async def test_new_lease_counts_against_the_limit_of_the_shard(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "LEASES_PER_SHARD_MAX", 1)
    stub = cluster.stub("n1")
    request = kv_pb2.TxnRequest(then=[put(lease_ttl_ms=60_000)], request=await request_id(cluster))
    assert await outcome(stub.Txn(request, timeout=5)) == "OK"
    assert await outcome(stub.Txn(request, timeout=5)) == "OK", "a retry needs no room"
    request.request.sequence = 2
    assert await outcome(stub.Txn(request, timeout=5)) == "OVERLOADED"
    assert await outcome(stub.Grant(kv_pb2.GrantRequest(key=b"k"), timeout=5)) == "OVERLOADED"


@on_simulated_cluster()
async def test_new_lease_belongs_to_its_caller(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    owner, guest = await add_users(cluster, write=[b"{a}"])
    for node, claimed in (("n1", 0), ("n2", 1), ("n3", 2)):
        stub = cluster.stub(node)
        response = await stub.Txn(kv_pb2.TxnRequest(then=[put(owner=claimed)]), **owner)
        revoke = kv_pb2.RevokeRequest(lease=response.results[0].put.lease)
        assert await outcome(stub.Revoke(revoke, **guest)) == "PERMISSION_DENIED"
        assert (await stub.Revoke(revoke, **owner)).found


@on_simulated_cluster(nodes=1)
async def test_uncontended_lock_takes_two_log_entries(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    before = (await kv.put("k", "")).revision
    async with kv.lock("job"):
        pass
    assert (await kv.put("k", "")).revision == before + 3
    session = kv._context.executor.request_ids._session
    assert session is not None
    assert session.acknowledged == 3


@pytest.mark.parametrize("use", ["lock", "try lock", "election", "barrier"])
@on_simulated_cluster(nodes=1)
async def test_cluster_that_ignores_new_lease_grants_nothing_and_keeps_no_key(
    cluster: SimulatedCluster, kv: AsyncClient, use: str
) -> None:
    """Release 0.1 does not know the field, and writes the keys without a lease."""
    executor = kv._context.executor
    execute = executor.execute

    async def drop_new_lease(call: Call, until: float) -> Any:
        if call.method.name == "Txn":
            for operation in call.request.then:
                if operation.HasField("put"):
                    operation.put.ClearField("new_lease")
        return await execute(call, until)

    executor.execute = drop_new_lease  # type: ignore[method-assign]
    uses: dict[str, Callable[[], Awaitable[object]]] = {
        "lock": lambda: kv.lock("job").acquire(),
        "try lock": lambda: kv.lock("job").acquire(blocking=False),
        "election": lambda: kv.election("job").campaign(),
        "barrier": lambda: kv.barrier("job", 1),
    }
    with pytest.raises(errors.Unsupported, match="Upgrade the cluster"):
        await uses[use]()
    assert await kv.count() == 0


@on_simulated_cluster(nodes=1)
async def test_holder_counts_its_ttl_from_before_the_first_attempt(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The retry returns a lease that is already three seconds old (invariant 61)."""

    async def retry_late(send: Any) -> Any:
        await send()
        await asyncio.sleep(3)
        return await send()

    intercept_first_join(kv, retry_late)
    async with kv.lock("job", ttl=30) as lock:
        assert (lock.ttl_remaining < 27, lease_count(cluster)) == (True, 1)


@pytest.mark.parametrize("blocking", [True, False])
@pytest.mark.parametrize("arrives", ["before", "after"])
@on_simulated_cluster(nodes=1)
async def test_join_that_is_given_up_leaves_no_key(
    cluster: SimulatedCluster, kv: AsyncClient, arrives: str, blocking: bool
) -> None:
    """The request arrives before or after its caller is cancelled, and other writes pass it."""
    sends = []

    async def hang(send: Any) -> None:
        sends.append(send)
        if arrives == "before":
            await send()
        await kv.put("other", "")
        await asyncio.sleep(60)

    intercept_first_join(kv, hang)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(kv.lock("job", ttl=60).acquire(blocking), 1)
    await sends[0]()
    assert (await kv.count(prefix="lock/"), lease_count(cluster)) == (0, 0)


@pytest.mark.parametrize("ending", ["resign", "close"])
@on_simulated_cluster(nodes=1)
async def test_key_is_removed_while_its_response_is_in_flight(
    cluster: SimulatedCluster, kv: AsyncClient, ending: str
) -> None:
    async def respond_late(send: Any) -> Any:
        response = await send()
        await asyncio.sleep(2)
        return response

    other = await cluster.client("other")
    intercept_first_join(other, respond_late)
    election = other.election("job", ttl=60)
    campaign = asyncio.create_task(election.campaign())
    await asyncio.sleep(1)
    assert await kv.count() == 1
    await (election.resign() if ending == "resign" else other.close())
    assert await kv.count() == 0
    with pytest.raises(LockLost if ending == "resign" else errors.ClientClosed):
        await campaign
    await other.close()


@pytest.mark.parametrize("result", ["kept", "forgotten", "discarded"])
@on_simulated_cluster(nodes=1)
async def test_lost_response_neither_blocks_a_lock_nor_counts_twice_in_a_barrier(
    cluster: SimulatedCluster, kv: AsyncClient, result: str
) -> None:
    """The client removes its key at once, even if the shard no longer has the result."""

    async def lose_response(send: Any) -> None:
        await send()
        await kv.put("other", "")
        if result == "forgotten":
            forget_results(cluster)
        elif result == "discarded":
            cluster.node("n1").replicas[0].machine.clients.discard_responses()
        raise errors.OutcomeUnknown("the response is lost")

    intercept_first_join(kv, lose_response)
    async with kv.lock("job", ttl=60, wait_timeout=1):
        assert await kv.count(prefix="lock/") == 1
    intercept_first_join(kv, lose_response)
    with pytest.raises(LockTimeout, match="fewer than 2"):
        await kv.barrier("phase", 2, ttl=60, wait_timeout=10)
    assert await kv.count(prefix="barrier/") == 0


@pytest.mark.parametrize("state", ["not executed", "executed", "forgotten"])
@on_simulated_cluster(nodes=1)
async def test_join_is_cancelled_while_the_store_is_full(
    cluster: SimulatedCluster, kv: AsyncClient, state: str
) -> None:
    """The request leaves no key, even if it arrives when there is space again (invariant 31)."""
    sends = []

    async def hang(send: Any) -> None:
        sends.append(send)
        if state != "not executed":
            await send()
        await asyncio.sleep(600)

    await limit(cluster, SMALL)
    other = await cluster.client("other")
    intercept_first_join(other, hang)
    acquiring = asyncio.create_task(other.lock("job", ttl=600).acquire())
    await fill(kv)
    if state == "forgotten":
        forget_results(cluster)
    acquiring.cancel()
    await asyncio.wait([acquiring])
    assert (await kv.count(prefix="lock/"), lease_count(cluster)) == (0, 0)
    if state == "not executed":
        assert not (await sends[0]()).results, "the cancellation has taken the request id"
    await other.close()


@on_simulated_cluster(nodes=1)
async def test_cancelled_join_gets_no_new_request_id(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """The cancellation would miss an attempt under another id."""
    election = kv.election("job", ttl=60)

    async def resign_first(send: Any) -> None:
        await election.resign()
        forget_results(cluster)
        await send()
        raise errors.OutcomeUnknown("the response is lost")

    intercept_first_join(kv, resign_first)
    with pytest.raises(LockLost):
        await election.campaign()
    assert (await kv.count(prefix="lock/"), lease_count(cluster)) == (0, 0)


@on_simulated_cluster(nodes=1)
async def test_join_with_an_id_from_the_future_is_cancelled_when_the_id_becomes_valid(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    async def arrive_late(send: Any) -> None:
        await election.resign()
        await asyncio.sleep(5)
        await send()
        raise errors.OutcomeUnknown("the response is lost")

    started = (await request_id(cluster))["started"]
    kv._context.executor.request_ids._floor = started + ((rules.CLOCK_SKEW_MS_MAX + 2_000) << 16)
    election = kv.election("job", ttl=60)
    intercept_first_join(kv, arrive_late)
    with pytest.raises(LockLost):
        await election.campaign()
    assert (await kv.count(prefix="lock/"), lease_count(cluster)) == (0, 0)


@on_simulated_cluster(nodes=1)
async def test_request_id_is_stored_for_as_long_as_its_lease_exists(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The request id grants no second lease while the first exists, even with a later timestamp."""
    stub = cluster.stub("n1")
    request = kv_pb2.TxnRequest(then=[put()], request=await request_id(cluster))
    lease = (await stub.Txn(request, timeout=5)).results[0].put.lease
    forget_results(cluster)
    await asyncio.sleep(1)
    request.request.started = (await request_id(cluster))["started"]
    assert await outcome(stub.Txn(request, timeout=5)) == "OUTCOME_UNKNOWN"
    table = cluster.node("n1").replicas[0].machine.table
    stored = RequestId.decode(request.request.SerializeToString())
    assert LeaseGrants(table).lease_of(stored) == lease
    await asyncio.sleep(5)
    assert LeaseGrants(table).lease_of(stored) == 0


@on_simulated_cluster()
async def test_lease_of_an_evicted_result_is_named_only_to_its_user(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Every node names it, whether it leads the shard or forwards the request (invariant 59)."""
    request = kv_pb2.TxnRequest(then=[put(lease_ttl_ms=60_000)], request=await request_id(cluster))
    owner, guest = await add_users(cluster, write=[b"{a}"])
    lease = (await cluster.stub("n1").Txn(request, **owner)).results[0].put.lease
    await asyncio.sleep(1)
    for node in cluster.nodes:
        cluster.node(node).replicas[0].machine.clients.forget_all(request.request.started)
    for node in cluster.nodes:
        assert await outcome(cluster.stub(node).Txn(request, **guest)) == "SESSION_EXPIRED"
        with pytest.raises(grpc.RpcError) as raised:
            await cluster.stub(node).Txn(request, **owner)
        assert str(lease).encode() in dict(raised.value.trailing_metadata())["grpc-status-details-bin"]


@on_simulated_cluster(nodes=1)
async def test_key_in_a_keyspace_ends_with_its_new_lease(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """As with `KV.Grant`, etcd's clients see both revisions but not the lease (invariant 32)."""
    etcd = await create(cluster)
    watch = await etcd.watch()
    await cluster.stub("n1").Txn(kv_pb2.TxnRequest(then=[put(PREFIX + b"a")]), timeout=5)
    await asyncio.sleep(6)
    events = await watch.events(3)
    assert [(event.type, event.kv.mod_revision, event.kv.lease) for event in events] == [(0, 2, 0), (1, 3, 0)]
