"""Tests that retries, transactions, eventual writes and tokens keep their guarantees across a split."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

import grpc
import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, Get, Increment, Put, WriteState
from kvnode import limits, rules
from kvnode.grpc_status import from_rpc_error
from kvnode.shard.sequences import sequential_key
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.decisions import withhold_decisions
from tests.sim.directed.expiry.test_new_lease import put as put_with_new_lease
from tests.sim.directed.expiry.test_new_lease import request_id
from tests.sim.directed.resharding.splitting import (
    KEYS,
    begin_split,
    counting,
    n3_switching_late,
    put_all,
    repeating,
    shard_counts,
    split,
    split_without_n3,
    until_handover,
    until_last_flush,
    until_settled,
    until_split,
    values,
)
from tests.sim.directed.steps import outcome
from tests.sim.workloads.txn import spread

SESSION = kv_pb2.CONSISTENCY_SESSION
BOUNDED = kv_pb2.CONSISTENCY_BOUNDED
EVENTUAL = kv_pb2.CONSISTENCY_EVENTUAL
INCREMENTS = [{"increment": {"key": key}} for key in KEYS]
REQUESTS: dict[str, tuple[str, dict[str, Any]]] = {
    "get": ("Get", {"key": KEYS[3]}),
    "eventual get": ("Get", {"key": KEYS[3], "consistency": EVENTUAL}),
    "bounded get": ("Get", {"key": KEYS[3], "consistency": BOUNDED, "max_staleness_ms": 1}),
    "put": ("Put", {"key": KEYS[3]}),
    "eventual put": ("Put", {"key": KEYS[3], "consistency": EVENTUAL, "acks": 3}),
    "range": ("Range", {"prefix": b"k"}),
    "count": ("Range", {"prefix": b"k", "count_only": True}),
    "transaction": ("Txn", {"then": INCREMENTS}),
    "transaction in one parent": ("Txn", {"then": INCREMENTS[1::2]}),
    "read-only transaction": ("Txn", {"then": [{"get": {"key": key}} for key in KEYS]}),
    "prefix delete": ("DeletePrefix", {"prefix": b"k"}),
    "grant": ("Grant", {"key": KEYS[3]}),
    "renewal": ("Renew", {}),
    "list of leases": ("Leases", {}),
}


@pytest.mark.parametrize("method", ["Put", "Increment", "Delete"])
@on_simulated_cluster()
async def test_retry_after_a_split_returns_the_first_result(
    cluster: SimulatedCluster, kv: AsyncClient, method: str
) -> None:
    await kv.put(KEYS[1], "1")
    request = getattr(kv_pb2, f"{method}Request")(key=KEYS[1], request=await request_id(cluster))
    first = await getattr(cluster.stub("n1"), method)(request, timeout=5)
    await kv.put(KEYS[1], "7")
    await split(cluster, 2)
    again = await getattr(cluster.stub("n2"), method)(request, timeout=5)
    assert (again.revision, await values(kv)) == (first.revision, {KEYS[1]: b"7"})


@pytest.mark.parametrize("shards", [1, 2])
def test_retried_transaction_executes_once_although_it_spans_more_shards(shards: int) -> None:
    """The response of the retry has a session token, although the first attempt has stored none."""

    @on_simulated_cluster(shards=shards)
    async def test(cluster: SimulatedCluster, kv: AsyncClient) -> None:
        request = kv_pb2.TxnRequest(then=INCREMENTS[1:], request=await request_id(cluster))
        first = await cluster.stub("n1").Txn(request, timeout=5)
        await split(cluster, 4)
        for name in cluster.nodes:
            again = await cluster.stub(name).Txn(request, timeout=5)
            assert (again.succeeded, again.results) == (True, first.results)
            assert again.served[-1].session
        assert await values(kv) == dict.fromkeys(KEYS[1:], b"1")

    test()


@on_simulated_cluster()
async def test_retry_of_a_failed_comparison_does_not_succeed_after_a_split(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    compare = [{"key": KEYS[0], "exists": True}]
    request = kv_pb2.TxnRequest(
        compare=compare, then=INCREMENTS[1:2], otherwise=INCREMENTS[2:], request=await request_id(cluster)
    )
    assert not (await cluster.stub("n1").Txn(request, timeout=5)).succeeded
    await kv.put(KEYS[0], "0")
    await split(cluster, 4)
    assert not (await cluster.stub("n1").Txn(request, timeout=5)).succeeded
    assert await values(kv) == {KEYS[0]: b"0", KEYS[2]: b"1", KEYS[3]: b"1"}


@pytest.mark.parametrize("keys", [KEYS[1:2], KEYS[:2]], ids=["one child", "two children"])
@on_simulated_cluster()
async def test_retried_transaction_returns_the_lease_that_it_has_granted(
    cluster: SimulatedCluster, kv: AsyncClient, keys: list[bytes]
) -> None:
    """A refusal would tell the client that nothing was written."""
    request = kv_pb2.TxnRequest(then=map(put_with_new_lease, keys), request=await request_id(cluster))
    first = await cluster.stub("n1").Txn(request, timeout=5)
    await split(cluster, 2)
    for name in cluster.nodes:
        assert (await cluster.stub(name).Txn(request, timeout=5)).results == first.results


@on_simulated_cluster()
async def test_new_lease_for_two_children_is_refused_unless_it_is_a_retry(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await split(cluster, 2)
    request = kv_pb2.TxnRequest(then=map(put_with_new_lease, KEYS[:2]), request=await request_id(cluster))
    for name in cluster.nodes:
        assert await outcome(cluster.stub(name).Txn(request, timeout=5)) == "INVALID_ARGUMENT"
    assert await values(kv) == {}


@on_simulated_cluster()
async def test_requests_that_arrive_during_the_handover_wait_for_it(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A client without retries sees no error, and each write executes once."""
    await until_handover(cluster, 4, "n2")
    stub = cluster.stub("n2")
    await asyncio.gather(
        stub.Increment(kv_pb2.IncrementRequest(key=KEYS[1]), timeout=5),
        stub.Increment(kv_pb2.IncrementRequest(key=KEYS[2], consistency=EVENTUAL), timeout=5),
        stub.Txn(kv_pb2.TxnRequest(then=INCREMENTS), timeout=5),
        stub.Batch(kv_pb2.BatchRequest(operations=INCREMENTS), timeout=5),
        stub.DeletePrefix(kv_pb2.DeletePrefixRequest(prefix=b"other"), timeout=5),
        stub.Range(kv_pb2.RangeRequest(prefix=b"k"), timeout=5),
    )
    await asyncio.sleep(0.5)
    assert await values(kv) == dict(zip(KEYS, (b"2", b"3", b"3", b"2"), strict=True))


@pytest.mark.parametrize("kind", REQUESTS)
@on_simulated_cluster(nodes=4, shards=2)
async def test_requests_in_flight_at_any_step_of_the_handover_succeed(
    cluster: SimulatedCluster, kv: AsyncClient, kind: str
) -> None:
    """A client on each node repeats the request without a pause, and retries nothing."""
    method, fields = REQUESTS[kind]
    if method == "Renew":
        grant = kv_pb2.GrantRequest(key=KEYS[3], ttl_ms=60_000)
        fields = {"leases": [(await cluster.stub("n1").Grant(grant, timeout=5)).lease]}
    request = getattr(kv_pb2, f"{method}Request")(**fields)
    await until_last_flush(cluster, 4)
    sends = [partial(getattr(cluster.stub(name), method), request, timeout=10) for name in cluster.nodes]
    async with repeating(*sends):
        await until_split(cluster, 4)


@on_simulated_cluster(shards=2)
async def test_requests_through_a_node_that_switches_late_execute_once(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The node must not forward requests that it has planned for the old shards."""
    stub = cluster.stub("n3")
    async with n3_switching_late(cluster, 4):
        await put_all(cluster, b"1")
        calls = asyncio.gather(
            stub.Txn(kv_pb2.TxnRequest(then=INCREMENTS), timeout=10),
            stub.Increment(kv_pb2.IncrementRequest(key=KEYS[3]), timeout=10),
            stub.Range(kv_pb2.RangeRequest(prefix=b"k"), timeout=10),
        )
        await asyncio.sleep(0.1)
    assert [item.key for item in (await calls)[-1].items] == KEYS
    assert await values(kv) == dict.fromkeys(KEYS, b"2") | {KEYS[3]: b"3"}


@on_simulated_cluster(shards=2)
async def test_transactions_stay_atomic_during_a_split(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    commits = 0

    async def write() -> None:
        nonlocal commits
        await kv.txn().then(*map(Increment, KEYS)).commit()
        commits += 1

    async def read() -> None:
        results = (await kv.txn().then(*map(Get, KEYS)).commit()).results
        assert len({item.value for item in results}) == 1

    await write()
    async with repeating(write, write, read, pause_s=0.02):
        await split(cluster, 4)
    assert await values(kv) == dict.fromkeys(KEYS, b"%d" % commits)


@on_simulated_cluster(shards=2)
async def test_split_waits_for_an_acknowledged_transaction_without_a_decision(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await begin_split(cluster, 4)
    withhold_decisions(cluster)
    await kv.txn().then(*(Put(key, "v") for key in KEYS)).commit()
    await until_split(cluster, 4)
    assert await values(kv) == dict.fromkeys(KEYS, b"v")


@on_simulated_cluster(shards=2)
async def test_revisions_keep_rising_in_every_child(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    before = [(await kv.put(key, "v")).revision for key in KEYS + KEYS[1:2] * 20]
    await split(cluster, 4)
    assert min([(await kv.put(key, "v")).revision for key in KEYS]) > max(before)


@on_simulated_cluster()
async def test_sequence_numbers_keep_rising_after_their_keys_are_deleted(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """An imported key has raised the parent's offset far above any log index."""
    prefix = b"{%s}/" % KEYS[1]
    request = kv_pb2.PutRequest(key=prefix, sequential=True)
    await kv.put(sequential_key(prefix, 1 << 40), "imported")
    before = await cluster.stub("n1").Put(request, timeout=5)
    await kv.delete_prefix(prefix)
    await split(cluster, 2)
    assert (await cluster.stub("n1").Put(request, timeout=5)).key < before.key  # Higher numbers sort first.


@on_simulated_cluster()
async def test_no_eventual_write_is_lost_or_repeated(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    async with counting(kv, pause_s=0.01, consistency="eventual"):
        await split(cluster, 4)


@on_simulated_cluster()
async def test_partitioned_node_with_an_eventual_write_prevents_the_split(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await begin_split(cluster, 2)
    cluster.cut_off("n3")
    request = kv_pb2.PutRequest(key=KEYS[1], value=b"only on n3", consistency=EVENTUAL)
    written = await cluster.stub("n3").Put(request, timeout=5)
    await asyncio.sleep(6)
    await kv.put(KEYS[0], "strong")
    assert shard_counts(cluster) == [1, 1, 1]
    cluster.network.heal()
    await until_split(cluster, 2)
    assert await values(kv) == {KEYS[0]: b"strong", KEYS[1]: b"only on n3"}
    assert (await kv.write_status(written.operation_id)).state in (WriteState.APPLIED, WriteState.SETTLED)


@pytest.mark.parametrize("restarts", [False, True])
@on_simulated_cluster()
async def test_frozen_node_that_is_cut_off_refuses_eventual_writes_definitely(
    cluster: SimulatedCluster, kv: AsyncClient, restarts: bool
) -> None:
    await split_without_n3(cluster, 2)
    if restarts:
        cluster.nodes["n3"].lose_power()
        cluster.nodes["n3"].start()
    with pytest.raises(grpc.RpcError) as refusal:
        await cluster.stub("n3").Put(kv_pb2.PutRequest(key=KEYS[1], consistency=EVENTUAL), timeout=2)
    error = from_rpc_error(refusal.value)
    assert error is not None
    assert (error.definite, error.metadata.get("kind")) == (True, "split")
    cluster.network.heal()
    await until_split(cluster, 2)
    assert await values(kv) == {}


@pytest.mark.parametrize("consistency", ["strong", "eventual"])
@on_simulated_cluster(shards=2)
async def test_session_from_before_a_split_reads_and_writes_in_every_child(
    cluster: SimulatedCluster, kv: AsyncClient, consistency: Any
) -> None:
    session = kv.session()
    for key in KEYS:
        await session.put(key, "1", consistency=consistency)
    await split(cluster, 4)
    for key in KEYS:
        for name in cluster.nodes:
            request = kv_pb2.GetRequest(key=key, consistency=SESSION, session=session.token)
            assert (await cluster.stub(name).Get(request, timeout=5)).value == b"1"
        await session.increment(key, consistency=consistency)
        assert (await session.get(key)).text == "2"


@pytest.mark.parametrize("method", ["Get", "Range"])
@pytest.mark.parametrize("child", [0, 1])
@on_simulated_cluster()
async def test_node_that_has_not_switched_holds_back_a_session_that_has_used_a_child(
    cluster: SimulatedCluster, kv: AsyncClient, child: int, method: str
) -> None:
    await put_all(cluster, b"old")
    key = KEYS[child]
    send = getattr(cluster.stub("n3"), method)
    async with n3_switching_late(cluster, 2):
        written = await cluster.stub("n1").Put(kv_pb2.PutRequest(key=key, value=b"new"), timeout=10)
        fields = {"key" if method == "Get" else "prefix": key, "session": written.served.session}
        request = getattr(kv_pb2, f"{method}Request")(consistency=SESSION, **fields)
        assert await outcome(send(request, timeout=1)) not in ("OK", "INVALID_ARGUMENT", "SESSION_LOST")
    await until_settled(cluster)
    response = await send(request, timeout=5)
    assert (response if method == "Get" else response.items[0]).value == b"new"


@pytest.mark.parametrize("reverse", [False, True])
@on_simulated_cluster(shards=2)
async def test_range_continues_from_a_page_token_from_before_a_split(
    cluster: SimulatedCluster, kv: AsyncClient, reverse: bool
) -> None:
    keys = spread(b"k", 12, 4)
    await kv.put_many(dict.fromkeys(keys, "v"))
    request = kv_pb2.RangeRequest(prefix=b"k", limit=5, reverse=reverse)
    first = await cluster.stub("n1").Range(request, timeout=5)
    await split(cluster, 4)
    request.MergeFrom(kv_pb2.RangeRequest(page_token=first.next_page_token, limit=100))
    rest = await cluster.stub("n2").Range(request, timeout=5)
    assert [item.key for item in (*first.items, *rest.items)] == sorted(keys, reverse=reverse)


@pytest.mark.interpreted
@pytest.mark.parametrize(("prefix", "pages"), [(b"k", 1), (b"k", 2), (b"k", 3), (b"{%s}" % KEYS[3], 1)])
@on_simulated_cluster(shards=2)
async def test_prefix_delete_skips_no_child_after_a_page_token_from_before_a_split(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch, prefix: bytes, pages: int
) -> None:
    """The token is within the first parent, between the parents, within the second one, or within a tag."""
    monkeypatch.setattr(limits, "DELETE_PREFIX_KEYS_MAX", 4)
    await kv.put_many({prefix + key[1:]: "v" for key in spread(b"k", 12, 4)})
    request = kv_pb2.DeletePrefixRequest(prefix=prefix, paged=True)
    deleted = []
    while request.page_token or not deleted:
        if len(deleted) == pages:
            await split(cluster, 4)
        page = await cluster.stub("n2").DeletePrefix(request, timeout=5)
        deleted.append(page.deleted)
        request.page_token = page.next_page_token
    assert (shard_counts(cluster)[0], sum(deleted), await kv.count(prefix=prefix)) == (4, 12, 0)


@on_simulated_cluster()
async def test_children_inherit_only_the_recent_sessions_and_reject_retries_of_the_others(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "SPLIT_CLIENT_SESSIONS_SIZE_BYTES_MAX", 4 * 5 * 1_100)
    stub = cluster.stub("n1")
    requests = []
    for number in range(20):
        started = (await stub.Get(kv_pb2.GetRequest(key=KEYS[1]), timeout=5)).served.hlc
        request_id = kv_pb2.RequestId(session=bytes([number]) * 16, sequence=1, started=started)
        requests.append(kv_pb2.IncrementRequest(key=KEYS[1], by=1, request=request_id))
        await stub.Increment(requests[-1], timeout=5)
    await split(cluster, 4)
    assert [len(replica.machine.clients) for replica in cluster.node("n1").replicas.values()] == [5] * 4
    outcomes = [await outcome(stub.Increment(request, timeout=5)) for request in requests]
    assert (outcomes.count("OK"), outcomes[-5:]) == (5, ["OK"] * 5)
    assert (await kv.increment(KEYS[1])).value == 21
