"""Tests the lease limit, and a keyspace's equivalents of `--max-txn-ops` and `--max-request-bytes`."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from kvapi.v1 import etcd_pb2, kv_pb2
from kvclient import AsyncClient
from kvcommon.keyspaces import REQUEST_SIZE_BYTES_CEILING, TXN_OPERATIONS_CEILING
from kvnode import limits
from kvnode.etcd import gateway, gateway_json
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.etcd.caller import PREFIX, Caller, EtcdError, create, keyspace_on
from tests.sim.directed.security.test_identifiers import add_users
from tests.sim.restores import in_cluster
from tests.support.keyspaces import delete_op, put_op, range_op

TOO_MANY = "etcdserver: too many operations in txn request"
TOO_LARGE = "etcdserver: request is too large"
MIB = 1 << 20


def puts(count: int) -> list[Any]:
    return [put_op(b"%d" % number) for number in range(count)]


async def refusal(etcd: Caller, name: str, /, **fields: Any) -> str:
    with pytest.raises(EtcdError) as raised:
        await etcd.call(name, **fields)
    return str(raised.value)


def test_limit_of_operations_applies_at_every_node_as_soon_as_it_is_set() -> None:
    async def test(cluster: SimulatedCluster, kv: AsyncClient) -> None:
        admin = await create(cluster)
        for limit in (128, 300, 5):
            if limit != 128:
                await admin.change(set_limits={"txn_operations_max": limit})
            for node in cluster.nodes:
                etcd = Caller(cluster, node)
                await etcd.call("Txn", success=puts(limit))
                await etcd.call("Txn", success=[range_op(key=b"a")] * limit)
                for fields in (
                    {"failure": puts(limit + 1)},
                    {"success": [range_op(key=b"a")] * (limit + 1)},
                    {"compare": [{"key": b"a"}] * (limit + 1)},
                    {"success": [{"request_txn": {"success": puts(limit)}}]},
                ):
                    assert await refusal(etcd, "Txn", **fields) == TOO_MANY
        assert await refusal(admin, "Txn", success=puts(1) * 6) == TOO_MANY
        assert "duplicate key" in await refusal(admin, "Txn", success=puts(1) * 5)

    in_cluster(test, nodes=3)


def test_write_above_the_size_limit_gets_etcds_errors_and_stays_out_of_the_log() -> None:
    async def test(cluster: SimulatedCluster, kv: AsyncClient) -> None:
        etcd = await create(cluster)
        assert await refusal(etcd, "Put", key=b"a", value=bytes(3 * MIB // 2)) == TOO_LARGE
        await etcd.change(set_limits={"request_size_bytes_max": 1_000})
        await etcd.put(b"a", bytes(900))
        log = cluster.node("n1").replicas[0].raft.log
        last_index = log.last_index
        assert (
            await refusal(etcd, "Txn", success=[put_op(key, bytes(600)) for key in (b"a", b"b")]) == TOO_LARGE
        )
        error = await refusal(etcd, "Put", key=b"a", value=bytes(MIB))
        assert error == f"grpc: received message larger than max ({MIB + 7} vs. {1_000 + MIB // 2})"
        assert log.last_index == last_index
        assert keyspace_on(cluster).request_limits.txn_operations_max == 128

    in_cluster(test)


@pytest.mark.slow
def test_largest_transaction_fits_the_decoder_and_the_work_budget() -> None:
    keys = [b"%d" % number for number in range(TXN_OPERATIONS_CEILING)]

    async def test(cluster: SimulatedCluster, kv: AsyncClient) -> None:
        etcd = Caller(cluster)
        await etcd.change(create={"request_limits": {"txn_operations_max": len(keys)}})
        compares = [{"key": key, "version": 0} for key in keys]
        reads = [range_op(key=key) for key in keys]
        assert (await etcd.call("Txn", compare=compares, success=puts(len(keys)), failure=reads)).succeeded
        assert await refusal(etcd, "Txn", success=puts(3 * len(keys))) == TOO_MANY

    in_cluster(test)


def test_gateway_parses_a_transaction_with_the_most_puts() -> None:
    operations = [{"request_put": {"key": "YQ==", "value": "YQ=="}}] * TXN_OPERATIONS_CEILING
    splitter = gateway_json.Splitter(gateway.REQUEST_SIZE_BYTES_MAX)
    splitter.feed(json.dumps({"success": operations}).encode())
    parsed = gateway_json.parse(etcd_pb2.EtcdTxnRequest, splitter.next_object() or b"")
    assert len(etcd_pb2.EtcdTxnRequest.FromString(parsed).success) == TXN_OPERATIONS_CEILING


@pytest.mark.parametrize(
    "wanted",
    [
        {"txn_operations_max": TXN_OPERATIONS_CEILING + 1},
        {"request_size_bytes_max": REQUEST_SIZE_BYTES_CEILING + 1},
    ],
)
def test_limit_above_the_ceiling_is_refused(wanted: dict[str, int]) -> None:
    async def test(cluster: SimulatedCluster, kv: AsyncClient) -> None:
        for fields in ({"create": {"request_limits": wanted}}, {"set_limits": wanted}):
            with pytest.raises(EtcdError, match="highest possible limit"):
                await Caller(cluster).change(**fields)

    in_cluster(test)


@pytest.mark.parametrize(
    ("other", "is_duplicate"),
    [
        (put_op(b"1"), True),
        (put_op(b"4"), False),
        (delete_op(key=b"3"), True),
        (delete_op(key=b"10", range_end=b"2"), False),
    ],
)
def test_puts_of_both_nested_branches_are_checked_against_their_parent(
    other: Any, is_duplicate: bool
) -> None:
    async def test(cluster: SimulatedCluster, kv: AsyncClient) -> None:
        etcd = await create(cluster)
        operations = [{"request_txn": {"success": puts(2), "failure": puts(4)}}, other]
        if is_duplicate:
            assert "duplicate key" in await refusal(etcd, "Txn", success=operations)
        else:
            await etcd.call("Txn", success=operations)

    in_cluster(test)


@pytest.mark.parametrize(("key", "is_deleted"), [(b"a", False), (b"b", True), (b"f1", True), (b"g", False)])
def test_put_is_checked_against_the_overlapping_deletes_of_nested_transactions(
    key: bytes, is_deleted: bool
) -> None:
    async def test(cluster: SimulatedCluster, kv: AsyncClient) -> None:
        etcd = await create(cluster)
        ranges = ((b"e", b"g"), (b"b", b"c"), (b"x", b"y"), (b"b1", b"f"), (b"c", b"d"))
        nested = [
            {"request_txn": {"success": [delete_op(key=start, range_end=end)]}} for start, end in ranges
        ]
        if is_deleted:
            assert "duplicate key" in await refusal(etcd, "Txn", success=[*nested, put_op(key)])
        else:
            await etcd.call("Txn", success=[*nested, put_op(key)])

    in_cluster(test)


@pytest.mark.interpreted
@on_simulated_cluster(nodes=1)
async def test_lease_limit_refuses_a_grant_before_it_is_logged(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "LEASES_PER_SHARD_MAX", 1)
    etcd = await create(cluster)
    await etcd.call("LeaseGrant", ID=1, TTL=600)
    replicas = cluster.node("n1").replicas.values()
    log = next(replica.raft.log for replica in replicas if replica.machine.keyspaces.by_name)
    last_index = log.last_index
    with pytest.raises(EtcdError, match="too many requests"):
        await etcd.call("LeaseGrant", ID=2, TTL=600)
    assert log.last_index == last_index
    await etcd.call("LeaseRevoke", ID=1)
    await etcd.call("LeaseGrant", ID=2, TTL=600)


@pytest.mark.interpreted
@on_simulated_cluster()
async def test_grants_in_flight_count_against_the_lease_limit(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "LEASES_PER_SHARD_MAX", 5)
    etcd = await create(cluster)
    stub = cluster.stub("n1")
    native = kv_pb2.GrantRequest(key=PREFIX)
    txn = kv_pb2.TxnRequest(then=[{"put": {"key": PREFIX + b"k", "new_lease": {}}}])
    grants = []
    for _ in range(10):
        grants += [etcd.call("LeaseGrant", TTL=600), stub.Grant(native, timeout=5), stub.Txn(txn, timeout=5)]
    outcomes = await asyncio.gather(*grants, return_exceptions=True)
    assert sum(not isinstance(outcome, Exception) for outcome in outcomes) == 5


@pytest.mark.interpreted
@pytest.mark.parametrize("method", ["Grant", "Txn", "LeaseGrant"])
@on_simulated_cluster(nodes=1)
async def test_user_who_takes_all_leases_leaves_a_reserve_for_another(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    """Invariant 39. Without a lease, the other user could not take any lock in the shard."""
    monkeypatch.setattr(limits, "LEASES_PER_SHARD_MAX", 32)
    await create(cluster)
    greedy, modest = await add_users(cluster, write=[PREFIX])

    async def grant(user: dict[str, Any]) -> Any:
        if method == "Grant":
            return await cluster.stub("n1").Grant(kv_pb2.GrantRequest(key=PREFIX, ttl_ms=60_000), **user)
        if method == "Txn":
            put = {"key": PREFIX + b"k", "new_lease": {"ttl_ms": 60_000}}
            return await cluster.stub("n1").Txn(kv_pb2.TxnRequest(then=[{"put": put}]), **user)
        etcd = Caller(cluster)
        if user["metadata"]:
            cluster.node("n1").add_map_listener(etcd._backend.authenticator.apply_cluster_map)
        etcd.metadata = user["metadata"]
        return await etcd.call("LeaseGrant", TTL=60)

    async def granted(user: dict[str, Any]) -> int:
        await asyncio.sleep(1)
        outcomes = await asyncio.gather(*(grant(user) for _ in range(40)), return_exceptions=True)
        return sum(not isinstance(outcome, Exception) for outcome in outcomes)

    assert [await granted(user) for user in (greedy, greedy, modest, modest)] == [32, 0, 4, 0]
    await asyncio.sleep(90)
    anonymous: dict[str, Any] = {"metadata": [], "timeout": 5}
    counts = [await granted(user) for user in (modest, anonymous)]
    assert counts == [32, 4], "callers without a user get the reserve too"
