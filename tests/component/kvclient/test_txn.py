"""Tests `Txn`, the transaction with keys known in advance, over real gRPC against the fake cluster."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import kvclient
from kvclient import Delete, Get, Key, Put, Range, errors
from kvcommon.hashing import anchor_key
from tests.support.fake_cluster import CONFLICT, NO_LEADER, FakeCluster, Fault, parse_token


async def test_txn_runs_then_branch_and_returns_results_in_order(kv: kvclient.AsyncClient) -> None:
    """Reads see the state before the transaction's writes."""
    written = await kv.put("stock/1", "3")
    await kv.put("old", "x")
    txn = (
        kv.txn()
        .if_(Key("stock/1").value == "3", Key("order/1").absent())
        .if_(Key("stock/1").revision == written.revision)
    )
    txn.then(Put("stock/1", "2"), Get("stock/1")).then(
        Delete("old"), Get("none"), Range(prefix="stock/")
    ).else_(Get("old"))
    result = await txn.commit()
    assert result.succeeded is True
    put, got, deleted, missing, page = result.results
    assert isinstance(put, kvclient.PutResult)
    assert isinstance(got, kvclient.Value)
    assert (got.text, got.revision) == ("3", written.revision)
    assert isinstance(deleted, kvclient.DeleteResult)
    assert deleted.found is True
    assert missing is None
    assert isinstance(page, kvclient.RangePage)
    assert [item.text for item in page.items] == ["3"]
    assert result.transaction_id
    assert all(isinstance(served, kvclient.Served) for served in result.served)
    value = await kv.get("stock/1")
    assert value is not None
    assert (value.text, value.revision) == ("2", put.revision)
    assert await kv.get("old") is None


async def test_txn_runs_else_branch_if_a_comparison_fails(kv: kvclient.AsyncClient) -> None:
    result = (
        await kv.txn()
        .if_(Key("a").exists(), Key("b").absent())
        .then(Put("a", "1"))
        .else_(Put("b", "1"), Get("a"))
        .commit()
    )
    assert result.succeeded is False
    assert len(result.results) == 2
    assert await kv.get("a") is None
    assert await kv.get("b") is not None


@pytest.mark.parametrize("name", [f"key-{number}" for number in range(8)])
async def test_txn_goes_to_the_leader_of_its_anchor_shard(
    cluster: FakeCluster, kv: kvclient.AsyncClient, name: str
) -> None:
    """Forwarding is off, so a request to another node would cost an extra RPC."""
    cluster.forwards = False
    await (
        kv.txn()
        .if_(Key("compared").absent())
        .then(Get("read"), Put(name, "v"))
        .else_(Put("other", "v"))
        .commit()
    )
    assert cluster.calls("Txn") == 1
    (request,) = cluster.leader_of(name).transactions
    assert anchor_key(request) == name.encode()


async def test_read_only_txn_has_no_request_id_and_is_retried_like_a_read(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """A write in either branch gives the transaction a request id, even if that branch does not run."""
    cluster.leader_of("a").faults.append(Fault(lose_response=True))
    result = await kv.txn().if_(Key("a").absent()).then(Get("a")).else_(Range(prefix="a")).commit()
    assert result.results == (None,)
    assert cluster.calls("Txn") == 2
    assert cluster.request_ids == [None, None]
    await kv.txn().if_(Key("a").absent()).then(Get("a")).else_(Delete("a")).commit()
    assert cluster.request_ids[-1] is not None


async def test_txn_is_retried_after_a_conflict(cluster: FakeCluster, kv: kvclient.AsyncClient) -> None:
    cluster.leader_of("a").refusals.append((lambda kind, key: kind == "txn", CONFLICT))
    assert (await kv.txn().then(Put("a", "1")).commit()).succeeded
    assert cluster.calls("Txn") == 2


async def test_txn_is_retried_after_no_leader(cluster: FakeCluster, kv: kvclient.AsyncClient) -> None:
    for node in cluster.nodes.values():
        node.refusals.append((lambda kind, key: kind == "txn", NO_LEADER))
    assert (await kv.txn().then(Put("a", "1")).commit()).succeeded
    assert cluster.calls("Txn") > 1


async def test_txn_is_never_batched() -> None:
    """The transaction is sent even while both RPC slots of the node are in use."""
    async with FakeCluster(nodes=1) as cluster, kvclient.connect(cluster.uri) as kv:
        node = cluster.nodes["n1"]
        event = asyncio.Event()
        node.faults.extend(Fault(stall=event) for _ in range(2))
        busy = [asyncio.ensure_future(kv.get("b")) for _ in range(2)]
        while node.calls["Get"] < 2:
            await asyncio.sleep(0)
        assert (await kv.txn().then(Put("a", "1")).commit()).succeeded
        event.set()
        await asyncio.gather(*busy)
        assert node.batch_sizes == []


async def test_session_txn_sends_its_token_and_receives_one_that_covers_all_shards(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """The session's later reads see the writes on every shard, although the followers lag."""
    keys = [f"k{number}" for number in range(8)]
    for node in cluster.nodes.values():
        node.lag = {shard.number: 0 for shard in cluster.shards if cluster.leaders[shard.number] != node.name}
    session = kv.session()
    await session.put("before", "1")
    sent = session.token
    result = await session.txn().then(*(Put(key, "v") for key in keys)).commit()
    assert [request.session for node in cluster.nodes.values() for request in node.transactions] == [sent]
    assert {served.shard for served in result.served} == {cluster.shard_of(key) for key in keys}
    assert parse_token(session.token).keys() >= {served.shard for served in result.served}
    for key in ["before", *keys]:
        assert await session.get(key) is not None


async def test_txn_that_is_too_large_or_writes_a_key_twice_is_not_sent(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """The protocol allows 128 comparisons and operations in total. Both branches may write the same key."""
    largest = kv.txn().if_(*(Key(f"c{number}").absent() for number in range(64)))
    largest.then(*(Put(f"k{number}", "") for number in range(64)))
    assert (await largest.commit()).succeeded
    with pytest.raises(errors.InvalidArgument) as caught:
        await (
            kv.txn()
            .then(*(Get(f"k{number}") for number in range(100)))
            .else_(*(Get("k") for _ in range(29)))
            .commit()
        )
    assert caught.value.field == "txn"
    twice = {
        "then": kv.txn().then(Put("k", "1"), Delete("k")),
        "else": kv.txn().else_(Put("k", "1"), Put("k", "2")),
    }
    for branch, txn in twice.items():
        with pytest.raises(errors.InvalidArgument) as caught:
            await txn.commit()
        assert caught.value.field == branch
    assert cluster.calls("Txn") == 1
    await kv.txn().then(Put("k", "1"), Get("k")).else_(Delete("k")).commit()


async def test_txn_commits_only_once_and_rejects_arguments_of_the_wrong_type(
    kv: kvclient.AsyncClient,
) -> None:
    txn = kv.txn().then(Put("k", "1"))
    await txn.commit()
    with pytest.raises(errors.InvalidArgument, match="build a new transaction"):
        await txn.commit()
    wrong: list[tuple[Any, Any, str]] = [
        (kv.txn().if_, True, "compare"),
        (kv.txn().if_, Key("a").value, "compare"),
        (kv.txn().if_, [Key("a").exists()], "compare"),
        (kv.txn().then, "put", "then"),
        (kv.txn().then, Put, "then"),
        (kv.txn().else_, Key("a").exists(), "else"),
    ]
    for method, argument, field in wrong:
        with pytest.raises(errors.InvalidArgument) as caught:
            method(argument)
        assert caught.value.field == field
