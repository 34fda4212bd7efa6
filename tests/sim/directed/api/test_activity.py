"""Tests what `Cluster.Activity` counts, and what each caller sees of it (invariant 27)."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from kvapi.v1 import kv_pb2
from kvapi.v1.keyspaces_pb2 import KeyspaceRequest
from kvapi.v1.observability_pb2 import ActivityRequest, ActivityResponse
from kvnode import rules
from kvnode.api.activity import report
from kvnode.api.auth.authorizer import MethodAuthorizer
from kvnode.codec.messages import GetRequest
from kvnode.errors import CompareFailed, Conflict, InvalidRequest, Unavailable
from kvnode.etcd.services import METHODS as ETCD_METHODS
from kvnode.observability.activity import SAMPLED_FOR_S, Activity
from kvnode.protocol.two_phase_commit.locks import Interval
from kvnode.security.principal import ALL, ANONYMOUS, Permissions, Principal
from tests.support.in_memory_cluster import InMemoryCluster, on_in_memory_cluster
from tests.support.keyspaces import put_op, range_op
from tests.support.node_services import cluster_service, serve
from tests.support.state_machine import get, part, put, ranged, txn
from tests.support.two_phase_harness import TwoPhaseHarness, simulated, yield_to_loop

SHOP = Principal("user", "shop", Permissions((b"shop/",)), "a token")
AUDITOR = Principal("user", "auditor", Permissions(ALL, operate=True), "a token")
Rows = dict[Any, dict[str, int]]


def counts_of(counts: Any) -> dict[str, int]:
    return {field.name: value for field, value in counts.ListFields()}


def keys_of(response: ActivityResponse) -> Rows:
    """Return the counts that are not 0, by key. A prefix ends in `*`."""
    return {row.key + b"*" * row.is_prefix: counts_of(row.counts) for row in response.keys}


def users_of(response: ActivityResponse) -> Rows:
    return {row.name: counts_of(row.counts) for row in response.users}


def started(harness: TwoPhaseHarness) -> Activity:
    harness.services.activity.keep_sampling()
    return harness.services.activity


def seen(harness: TwoPhaseHarness, caller: Principal = ANONYMOUS) -> ActivityResponse:
    return report(harness.services.activity, caller, harness.loop.time())


def exists(key: bytes) -> kv_pb2.Compare:
    return kv_pb2.Compare(key=key, operator=kv_pb2.COMPARE_OPERATOR_EQUAL, exists=True)


async def ask_all(cluster: InMemoryCluster) -> list[ActivityResponse]:
    return [await cluster_service(node).activity.report(ActivityRequest()) for node in cluster.nodes.values()]


# ---- what counts ----


@on_in_memory_cluster
async def test_each_operation_counts_once_on_the_node_that_the_client_called(
    cluster: InMemoryCluster,
) -> None:
    """The node does not lead the key's shard, so it forwards the writes."""
    await ask_all(cluster)
    shard = cluster.nodes["n1"].core.shard_map.shard_of(b"k")
    entry = next(node for node in cluster.nodes.values() if node is not cluster.leader(shard))
    stale = kv_pb2.PutRequest(key=b"k", if_revision=999)
    for request in (
        kv_pb2.PutRequest(key_text="k", value=b"1"),
        kv_pb2.PutRequest(key=b"e", consistency=kv_pb2.CONSISTENCY_EVENTUAL),
        kv_pb2.IncrementRequest(key=b"k"),
        kv_pb2.DeleteRequest(key=b"e"),
        kv_pb2.GetRequest(key=b"k"),
        kv_pb2.RangeRequest(start=b"p/1", end=b"p/5"),
        kv_pb2.DeletePrefixRequest(prefix=b"p/"),
        kv_pb2.BatchRequest(operations=[get(b"k"), get(b"k"), ranged(b"p/"), {"put": stale}]),
        kv_pb2.TxnRequest(compare=[exists(b"k")], then=[put(b"t")]),
        kv_pb2.TxnRequest(compare=[exists(b"absent")], then=[put(b"k")], otherwise=[get(b"t")]),
    ):
        await serve(entry.kv, request, user="ada")
    with pytest.raises(CompareFailed):
        await serve(entry.kv, stale, user="ada")
    [response] = [response for response in await ask_all(cluster) if response.total.reads]
    assert keys_of(response) == {
        b"k": {"reads": 4, "writes": 5, "failed_compares": 2},
        b"e": {"writes": 2},
        b"p/*": {"reads": 2, "writes": 1},
        b"t": {"reads": 1, "writes": 1},
        b"absent": {"reads": 1, "failed_compares": 1},
    }
    assert users_of(response) == {"ada": {"reads": 8, "writes": 9, "failed_compares": 3}}
    assert sum(response.total.failed_compares for response in await ask_all(cluster)) == 3


@on_in_memory_cluster
async def test_requests_to_a_keyspace_count_under_their_native_keys(cluster: InMemoryCluster) -> None:
    kv = cluster.nodes["n1"].kv
    for name in ("a", "b"):
        await serve(kv, KeyspaceRequest(keyspace=name, create={}))
    await ask_all(cluster)
    create = {"compare": [{"key": b"k", "version": 0}], "success": [put_op(b"k")]}
    nested = {"success": [{"request_txn": {"success": [range_op(key=b"k")]}}]}
    requests: list[dict[str, Any]] = [
        {"txn": create},
        {"txn": create},
        {"txn": nested},
        {"range": {"key": b"pods/x", "range_end": b"pods0"}},
        {"delete_range": {"key": b"\0", "range_end": b"\0"}},
    ]
    for fields in requests:
        await serve(kv, KeyspaceRequest(keyspace="a", **fields))
    await serve(kv, KeyspaceRequest(keyspace="b", put={"key": b"k"}))
    tenant = replace(SHOP, permissions=Permissions((b"etcd/{a}",)))
    assert keys_of(report(kv.services.activity, tenant, cluster.loop.time())) == {
        b"etcd/{a}k": {"reads": 3, "writes": 2, "failed_compares": 1},
        b"etcd/{a}pods/*": {"reads": 1},
        b"etcd/{a}*": {"writes": 1},
    }
    assert keys_of((await ask_all(cluster))[0])[b"etcd/{b}k"] == {"writes": 1}


@simulated
async def test_lock_waits_count_for_the_locked_key_and_a_known_user(harness: TwoPhaseHarness) -> None:
    started(harness)
    locked = harness.key(0, b"locked")
    await harness.lock(txn(1), put(locked))
    waiting = asyncio.gather(
        serve(harness.kv, kv_pb2.GetRequest(key=locked), user="ada"),
        serve(harness.kv, kv_pb2.TxnRequest(then=[put(harness.key(0, b"free")), put(locked)]), hops=1),
    )
    await yield_to_loop()
    assert keys_of(seen(harness)) == {locked: {"reads": 1, "lock_waits": 2}}
    assert users_of(seen(harness)) == {"ada": {"reads": 1, "lock_waits": 1}}
    await harness.decide(txn(1))
    await waiting


@simulated
async def test_reserved_key_counts_its_waiters_and_rejected_reads(harness: TwoPhaseHarness) -> None:
    started(harness)

    def read(name: bytes, wait: bool) -> Any:
        turn = kv_pb2.Turn(transaction=name * 16, wait=wait)
        return serve(harness.kv, kv_pb2.GetRequest(key=b"k", turn=turn))

    await read(b"a", True)
    with pytest.raises(Conflict):
        await read(b"b", False)
    await read(b"c", True)
    assert keys_of(seen(harness)) == {b"k": {"reads": 3, "lock_waits": 1, "conflicts": 1}}


@simulated
async def test_aborted_attempt_counts_as_a_conflict_although_its_retry_succeeds(
    harness: TwoPhaseHarness,
) -> None:
    started(harness)
    first = harness.key(0)
    second = harness.key(1)
    await harness.prepare(txn(1), part(put(second)), 1, 1)
    running = asyncio.ensure_future(serve(harness.kv, kv_pb2.TxnRequest(then=[put(first), put(second)])))
    await yield_to_loop()
    [attempt] = harness.replicas[0].machine.transactions.prepared
    await harness.two_phase.pushes.resolve(attempt, 0)
    await harness.decide(txn(1), shard=1)
    assert (await running).succeeded
    assert keys_of(seen(harness))[first] == {"writes": 1, "conflicts": 1}
    assert not seen(harness, replace(SHOP, permissions=Permissions((first,)))).total.conflicts


# ---- bounds ----


@simulated
async def test_node_samples_only_for_a_minute_after_a_call(harness: TwoPhaseHarness) -> None:
    request = kv_pb2.GetRequest(key=b"k")
    await serve(harness.kv, request)
    assert not harness.services.activity.accesses.seconds[0].events
    activity = started(harness)
    await asyncio.sleep(SAMPLED_FOR_S - 1.5)
    await serve(harness.kv, request)
    assert (keys_of(seen(harness)), seen(harness).window_ms // 1000) == ({b"k": {"reads": 1}}, 10)
    await asyncio.sleep(2)
    await serve(harness.kv, request)
    assert not activity.is_on
    assert not any(second.events for second in activity.accesses.seconds)


@simulated
async def test_hot_key_stands_out_from_keys_that_were_sampled_by_chance(harness: TwoPhaseHarness) -> None:
    activity = started(harness)
    for number in range(10_000):
        activity.on_request(GetRequest(key=b"%d" % number if number % 2 else b"hot"), "")
    assert keys_of(seen(harness)) == {b"hot": {"reads": pytest.approx(5_000, rel=0.4)}}


@simulated
async def test_response_is_small_even_with_long_and_invalid_keys(harness: TwoPhaseHarness) -> None:
    activity = started(harness)
    with pytest.raises(InvalidRequest):
        await serve(harness.kv, kv_pb2.GetRequest(key=bytes(rules.KEY_SIZE_BYTES_MAX + 1)))
    assert not seen(harness).keys
    for number in range(100):
        activity.on_request(GetRequest(key=bytes([number]) * rules.KEY_SIZE_BYTES_MAX), "")
        activity.on_conflict(bytes([number + 100]) * rules.KEY_SIZE_BYTES_MAX, "")
    assert len(seen(harness).keys) == 8


# ---- what a caller sees ----


@simulated
async def test_hidden_keys_and_users_leave_no_trace_in_a_response(harness: TwoPhaseHarness) -> None:
    """The hidden keys are busier, and enough to fill a response."""
    activity = started(harness)
    await serve(harness.kv, kv_pb2.PutRequest(key=b"shop/a"), user="shop")
    await serve(harness.kv, kv_pb2.GetRequest(key=b"shop/a"), user="ada")
    before = report(activity, SHOP, 1_000.0)
    assert keys_of(before) == {b"shop/a": {"reads": 1, "writes": 1}}
    assert users_of(before) == {"shop": {"writes": 1}}
    assert not before.has_all_keys
    for number in range(30):
        for _ in range(3):
            activity.on_request(GetRequest(key=bytes([number]) * 1_000), "shop")
    for request in (kv_pb2.RangeRequest(prefix=b"shop"), kv_pb2.RangeRequest(start=b"shop/a", end=b"t")):
        await serve(harness.kv, request, user="ada")
    activity.on_lock_wait(b"shop", "shop")
    assert report(activity, SHOP, 1_000.0) == before


@simulated
async def test_prefix_of_a_waiting_range_is_no_contended_key(harness: TwoPhaseHarness) -> None:
    activity = started(harness)
    activity.on_lock_wait(Interval(b"shop/", b"shop0"), "shop")
    activity.on_lock_wait(b"shop/a", "shop")
    assert activity.contended_keys.take() == ("shop/a", 1, 1)


@simulated
async def test_only_an_admin_sees_other_users(harness: TwoPhaseHarness) -> None:
    started(harness)
    for user in ("ada", "auditor", ""):
        await serve(harness.kv, kv_pb2.GetRequest(key=b"k"), user=user)
    assert set(users_of(seen(harness))) == {"ada", "auditor", ""}
    assert set(users_of(seen(harness, AUDITOR))) == {"auditor"}
    assert not seen(harness, replace(AUDITOR, kind="node")).users


@pytest.mark.parametrize(
    "hidden",
    [{"compare": [exists(b"secret")]}, {"then": [{"increment": {"key": b"secret", "max": 0}}]}],
    ids=["comparison", "bound"],
)
@simulated
async def test_outcome_that_depends_on_a_hidden_key_is_hidden(
    harness: TwoPhaseHarness, hidden: dict[str, Any]
) -> None:
    await serve(harness.kv, kv_pb2.PutRequest(key=b"shop/a"))
    started(harness)
    request = kv_pb2.TxnRequest(
        compare=[exists(b"shop/a")], then=[put(b"shop/b")], otherwise=[put(b"shop/c")]
    )
    request.MergeFrom(kv_pb2.TxnRequest(**hidden))
    assert not (await serve(harness.kv, request)).succeeded
    assert seen(harness, AUDITOR).total.failed_compares == 2
    expected = {b"shop/a": {"reads": 1}, b"shop/b": {"writes": 1}, b"shop/c": {"writes": 1}}
    assert keys_of(seen(harness, SHOP)) == expected


@pytest.mark.interpreted
@pytest.mark.parametrize("permissions", [SHOP.permissions, AUDITOR.permissions])
def test_call_in_flight_ends_when_its_caller_loses_a_permission(permissions: Permissions) -> None:
    admin = replace(SHOP, permissions=ANONYMOUS.permissions)
    authenticator = Mock()
    authorizer = MethodAuthorizer(authenticator, "/kvapi.v1.Cluster/Activity")
    authenticator.authenticate.return_value = replace(admin)
    authorizer.reauthorize(admin, {}, (), "", ActivityRequest())
    authenticator.authenticate.return_value = replace(admin, permissions=permissions)
    with pytest.raises(Unavailable, match="have changed"):
        authorizer.reauthorize(admin, {}, (), "", ActivityRequest())


def test_port_of_a_keyspace_does_not_serve_the_method() -> None:
    assert not [method for method in ETCD_METHODS if "kvapi.v1.Cluster" in method.path]
