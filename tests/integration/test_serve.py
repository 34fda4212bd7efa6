"""Tests the API of a healthy cluster of real nodes through the SDK, raw gRPC and grpcurl."""

from __future__ import annotations

import asyncio
import json
import math
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

import kvclient
from kvapi.v1 import cluster_pb2, kv_pb2
from kvclient import Consistency, WriteState
from kvclient._requests import get_call
from kvcommon.hashing import shard_of
from kvctl.playground.cluster import Playground
from tests.support import harness
from tests.support.cluster import start_cluster

pytestmark = pytest.mark.smoke


@pytest.fixture(scope="module")
def shared_cluster(shared_cluster: Playground) -> Iterator[Playground]:
    """Check after the module's tests that all replicas have the same state hash at the same index."""
    yield shared_cluster
    harness.await_agreement(shared_cluster)


async def test_strong_operations_on_one_key_see_each_other(client: kvclient.AsyncClient) -> None:
    """Put, get, compare-and-set and delete behave as they would on a single machine."""
    written = await client.put("strong/a", "1")
    found = await client.get("strong/a")
    assert found is not None
    assert (found.value, found.revision, found.version, found.tentative) == (b"1", written.revision, 1, False)
    second = await client.compare_and_set("strong/a", "2", found.revision)
    with pytest.raises(kvclient.CompareFailed) as failed:
        await client.compare_and_set("strong/a", "3", found.revision)
    assert failed.value.revision == second.revision
    with pytest.raises(kvclient.CompareFailed):
        await client.put("strong/a", "4", if_revision=0)
    gone = await client.delete("strong/a", if_revision=second.revision)
    assert gone.found
    assert await client.get("strong/a") is None
    assert not (await client.delete("strong/a")).found


async def test_range_over_all_shards_is_paginated_and_ordered(client: kvclient.AsyncClient) -> None:
    """The keys of eight shards are merged in byte order for any page size, and can be counted and bounded."""
    keys = [f"range/{number:03}".encode() for number in range(120)]
    results = await _put_all(client, keys)
    assert not [result for result in results if isinstance(result, kvclient.KvError)]
    assert [item.key async for item in client.range(prefix="range/")] == keys
    page = await client.range_page(prefix="range/", limit=7)
    assert [item.key for item in page.items] == keys[:7]
    page = await client.range_page(prefix="range/", limit=7, page_token=page.next_page_token, keys_only=True)
    assert [(item.key, item.value) for item in page.items] == [(key, b"") for key in keys[7:14]]
    assert await client.count(prefix="range/") == 120
    bounded = [item.key async for item in client.range(start="range/010", end="range/020")]
    assert bounded == keys[10:20]


@pytest.mark.parametrize("consistency", ["strong", "session", "bounded", "eventual"])
async def test_reverse_range_over_all_shards_at_every_consistency(
    client: kvclient.AsyncClient, consistency: str
) -> None:
    prefix = f"back/{consistency}/"
    session = client.session()
    keys = [f"{prefix}{number:03}" for number in range(90)]
    how: dict[str, Any] = {"max_staleness": 0.2} if consistency == "bounded" else {"consistency": consistency}

    async def backwards() -> list[str]:
        found = list[str]()
        token = b""
        while not found or token:
            page = await session.range_page(prefix=prefix, limit=7, page_token=token, reverse=True, **how)
            found += [item.key.decode() for item in page.items]
            token = page.next_page_token
        return found

    assert await session.put_many((key, "x") for key in keys) == 90
    while len(found := await backwards()) < 90:
        assert consistency in ("bounded", "eventual"), "a write that was acknowledged is missing"
        await asyncio.sleep(0.01)
    assert found == keys[::-1]


async def test_many_thousand_writes_started_at_once_all_succeed(cluster: Playground) -> None:
    """The client queues what the cluster cannot take yet. Afterwards the keys are deleted together."""
    async with harness.connect(cluster) as client:
        written = await asyncio.gather(*(client.put(f"many/{number}", "x") for number in range(10_000)))
        assert len(written) == 10_000 == await client.delete_prefix("many/")


async def _put_all(client: kvclient.AsyncClient, keys: list[bytes]) -> list[object]:
    batch = client.batch()
    for key in keys:
        batch.put(key, b"value of " + key)
    return list(await batch.run())


async def test_failed_batch_operation_does_not_affect_the_others(
    client: kvclient.AsyncClient,
) -> None:
    await client.put("batch/a", "old")
    batch = (
        client.batch()
        .put("batch/b", "1")
        .put("batch/a", "new", if_revision=0)
        .get("batch/a")
        .delete("batch/none")
    )
    put, compared, got, deleted = await batch.run()
    assert isinstance(put, kvclient.PutResult)
    assert isinstance(compared, kvclient.CompareFailed)
    assert isinstance(got, kvclient.Value)
    assert got.value == b"old"
    assert isinstance(deleted, kvclient.DeleteResult)
    assert not deleted.found


async def test_eventual_writes_become_visible_to_strong_reads(client: kvclient.AsyncClient) -> None:
    """A strong read sees an eventual write once `write_status` reports it as applied."""
    written = await client.put("eventual/a", "1", consistency="eventual")
    assert written.revision == 0
    assert written.operation_id

    async def applied() -> bool:
        return (await client.write_status(written.operation_id)).state is WriteState.APPLIED

    await harness.until_async(applied)
    outcome = await client.write_status(written.operation_id)
    found = await client.get("eventual/a")
    assert found is not None
    assert (found.value, found.revision, outcome.key) == (b"1", outcome.revision, b"eventual/a")
    await client.delete("eventual/a", consistency="eventual")

    async def gone() -> bool:
        return await client.get("eventual/a") is None

    await harness.until_async(gone)


async def test_eventual_put_waits_for_requested_acks(
    client: kvclient.AsyncClient,
) -> None:
    result = await client.put("acks/a", "1", consistency="eventual", acks=3)
    assert result.acks == 3
    many = await asyncio.gather(
        *(client.put(f"acks/{i}", "1", consistency="eventual", acks=2) for i in range(50))
    )
    assert all(result.acks >= 2 for result in many)


async def test_any_node_serves_any_request(cluster: Playground) -> None:
    """A node forwards requests for shards that it does not lead, so a client needs only one address."""
    keys = [f"anywhere/{number}".encode() for number in range(16)]
    for address in cluster.endpoints:
        async with harness.connect_node(address) as node:
            for key in keys:
                value = address.encode() + key
                put = await node.kv.Put(kv_pb2.PutRequest(key=key, value=value), timeout=30)
                assert put.served.role == kv_pb2.ROLE_LEADER
                assert put.served.consistency == kv_pb2.CONSISTENCY_STRONG
                got = await node.kv.Get(kv_pb2.GetRequest(key=key), timeout=30)
                assert got.found
                assert got.value == value
    async with harness.connect_node(cluster.endpoints[0]) as node:
        located = await node.cluster.Locate(cluster_pb2.LocateRequest(key=keys[0]), timeout=30)
        assert located.leader in cluster.endpoints
        assert sorted(located.replicas) == sorted(cluster.endpoints)


async def test_session_over_different_nodes_reads_its_own_writes(cluster: Playground) -> None:
    """A session token from one node makes any other node wait until it has the session's writes."""
    async with (
        harness.connect_node(cluster.endpoints[0]) as first,
        harness.connect_node(cluster.endpoints[1]) as second,
    ):
        token = b""
        for number in range(40):
            key = f"session/{number % 8}".encode()
            value = str(number).encode()
            consistency = kv_pb2.CONSISTENCY_EVENTUAL if number % 2 else kv_pb2.CONSISTENCY_STRONG
            request = kv_pb2.PutRequest(key=key, value=value, consistency=consistency, session=token)
            token = (await first.kv.Put(request, timeout=30)).served.session
            get = kv_pb2.GetRequest(key=key, consistency=kv_pb2.CONSISTENCY_SESSION, session=token)
            answer = await second.kv.Get(get, timeout=30)
            assert answer.value == value, f"write {number}"
            assert answer.served.consistency == kv_pb2.CONSISTENCY_SESSION
            token = answer.served.session


async def test_session_of_the_sdk_reads_its_own_writes(client: kvclient.AsyncClient) -> None:
    """The SDK tracks the session token, and a second session can continue from that token."""
    session = client.session()
    for number in range(20):
        await session.put("session/sdk", str(number), consistency="eventual")
        found = await session.get("session/sdk")
        assert found is not None
        assert found.text == str(number)
    later = await client.session(session.token).get("session/sdk")
    assert later is not None
    assert later.text == "19"


async def test_client_learns_that_a_recreated_cluster_has_fewer_shards(tmp_path: Path) -> None:
    keys = [key for number in range(20) if shard_of(key := b"k%d" % number, 6)]
    with start_cluster(1, shards=6, directory=tmp_path) as cluster:
        async with harness.connect(cluster) as leasing, harness.connect(cluster) as writing:
            for kv in (leasing, writing):
                await kv.put("k", "old")
            port = int(cluster.endpoints[0].rpartition(":")[2])
            cluster.down(purge=True)
            Playground.create(cluster.directory, 1, port, shards=1, transport=harness.NODE_TRANSPORT).up()
            async with leasing.lease(30) as lease:
                await leasing.put(keys[0], "new", lease=lease)

            async def has_new_map() -> bool:
                await writing.put(keys[0], "new", consistency="eventual")
                return await writing._context.executor.topology.count_shards(math.inf) == 1

            await harness.until_async(has_new_map)


async def test_strong_get_names_an_own_write_to_a_recreated_cluster_with_fewer_shards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the get would not wait for the eventual write (invariant 46)."""
    key = next(key for number in range(20) if shard_of(key := b"k%d" % number, 6))
    with start_cluster(1, shards=6, directory=tmp_path) as cluster:
        async with harness.connect(cluster) as kv:
            await kv.put("k", "old")
            # A refresh in the background may come too late.
            monkeypatch.setattr(kv._context.executor.topology, "refresh_soon", lambda: None)
            port = int(cluster.endpoints[0].rpartition(":")[2])
            cluster.down(purge=True)
            Playground.create(cluster.directory, 1, port, shards=1, transport=harness.NODE_TRANSPORT).up()
            await kv.put(key, "new", consistency="eventual")
            call = get_call(key, Consistency.STRONG, None)
            await kv._context.execute(call, None)
            assert [each.key for each in call.request.seen.awaited] == [key]


async def test_session_from_recreated_cluster_is_rejected_immediately(tmp_path: Path) -> None:
    """The new cluster has the same name and ports, but none of the data that the session saw.

    Every operation of the old session fails, even after the new log has grown past the old one. The client
    and new sessions keep working.
    """
    with start_cluster(1, shards=1, directory=tmp_path) as cluster:
        # An operation that waited for its timeout would make the test hang.
        async with harness.connect(cluster, timeout_s=3600) as kv:
            session = kv.session()
            for number in range(5):
                await session.put("again", str(number))
            kept = tmp_path / "session"
            kept.write_bytes(session.token)
            port = int(cluster.endpoints[0].rpartition(":")[2])
            cluster.down(purge=True)
            Playground.create(cluster.directory, 1, port, shards=1, transport=harness.NODE_TRANSPORT).up()
            for number in range(2):
                for lost in (session, kv.session(kept.read_bytes())):
                    for operation in (
                        lost.get("again"),
                        lost.put("again", "x"),
                        lost.put("again", "x", consistency="eventual"),
                    ):
                        with pytest.raises(
                            kvclient.errors.SessionInvalid, match="start a new session"
                        ) as refused:
                            await operation
                        assert refused.value.definite
                assert (await kv.get("again") is None) is not number
                for _ in range(10):
                    await kv.session().put("again", "new")
        shown = await asyncio.to_thread(_kvctl_get, "again", cluster.endpoints[0], kept)
        assert (shown.returncode, "remove the --session file" in shown.stderr) == (6, True), shown


def _kvctl_get(key: str, endpoint: str, session: Path) -> subprocess.CompletedProcess[str]:
    command = [
        sys.executable,
        "-m",
        "kvctl",
        "get",
        key,
        "-c",
        "session",
        "--session",
        session,
        "-e",
        endpoint,
    ]
    return subprocess.run(command, capture_output=True, text=True, timeout=20, check=False)


async def test_bounded_read_reports_staleness_within_bound(
    cluster: Playground, client: kvclient.AsyncClient
) -> None:
    """Any replica that knows its staleness can serve a bounded read."""
    await client.put("bounded/a", "1")
    for address in cluster.endpoints:
        async with harness.connect_node(address) as node:
            request = kv_pb2.GetRequest(
                key=b"bounded/a", consistency=kv_pb2.CONSISTENCY_BOUNDED, max_staleness_ms=2000
            )
            answer = await node.kv.Get(request, timeout=30)
            assert answer.served.HasField("staleness_ms")
            assert answer.served.staleness_ms <= 2001
    await asyncio.sleep(1.0)  # The earlier write is now older than the bound below, so it must be visible.
    found = await client.get("bounded/a", max_staleness=1.0)
    assert found is not None
    assert found.value == b"1"


def test_blocking_client_supports_basic_operations(sync_client: kvclient.Client) -> None:
    kv = sync_client
    written = kv.put("sync/a", "1")
    with pytest.raises(kvclient.CompareFailed):
        kv.compare_and_set("sync/a", "2", written.revision - 1)
    kv.compare_and_set("sync/a", "2", written.revision)
    results = kv.batch().put("sync/b", "b").get("sync/a").run()
    assert isinstance(results[1], kvclient.Value)
    assert results[1].value == b"2"
    assert [(item.key, item.value) for item in kv.range(prefix="sync/")] == [
        (b"sync/a", b"2"),
        (b"sync/b", b"b"),
    ]
    session = kv.session()
    session.put("sync/c", "c", consistency="eventual")
    mine = session.get("sync/c")
    assert mine is not None
    assert mine.value == b"c"
    assert kv.delete("sync/a").found
    assert kv.get("sync/a") is None
    # An eventual read may go to a follower that has not applied the write yet.
    assert (
        harness.until(
            lambda: kv.get("sync/b", consistency=Consistency.EVENTUAL), what="the replicated write"
        ).value
        == b"b"
    )


async def test_concurrent_compare_and_sets_lose_no_increment(client: kvclient.AsyncClient) -> None:
    """Eight callers each increment one counter ten times by compare-and-set."""
    await client.put("counter", "0")

    async def increment() -> None:
        while True:
            now = await client.get("counter")
            assert now is not None
            try:
                await client.compare_and_set("counter", str(int(now.text) + 1), now.revision)
                return
            except kvclient.CompareFailed:
                continue

    async def caller() -> None:
        for _ in range(10):
            await increment()

    await asyncio.gather(*(caller() for _ in range(8)))
    end = await client.get("counter")
    assert end is not None
    assert end.text == "80"


def _grpcurl(grpcurl: Path, *arguments: str) -> str:
    done = subprocess.run(
        [grpcurl, "-plaintext", *arguments], capture_output=True, text=True, timeout=20, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_grpcurl_lists_describes_puts_and_gets_by_reflection(cluster: Playground, grpcurl: Path) -> None:
    """Reflection makes .proto files unnecessary, and the text fields avoid base64."""
    address = cluster.endpoints[1]
    listed = _grpcurl(grpcurl, address, "list").split()
    assert {"kvapi.v1.KV", "kvapi.v1.Cluster", "grpc.health.v1.Health", "kvapi.v1.Replication"} <= set(listed)
    assert "rpc Put" in _grpcurl(grpcurl, address, "describe", "kvapi.v1.KV")
    assert "key_text" in _grpcurl(grpcurl, address, "describe", "kvapi.v1.PutRequest")
    put = '{"key_text": "greeting", "value_text": "hello, wörld"}'
    assert int(json.loads(_grpcurl(grpcurl, "-d", put, address, "kvapi.v1.KV/Put"))["revision"]) > 0
    got = json.loads(
        _grpcurl(grpcurl, "-d", '{"key_text": "greeting", "text": true}', address, "kvapi.v1.KV/Get")
    )
    assert (got["found"], got["key_text"], got["value_text"]) == (True, "greeting", "hello, wörld")
    page = '{"prefix_text": "greet", "text": true}'
    items = json.loads(_grpcurl(grpcurl, "-d", page, address, "kvapi.v1.KV/Range"))["items"]
    assert [item["key_text"] for item in items] == ["greeting"]
    health = json.loads(
        _grpcurl(grpcurl, "-d", '{"service": "kvapi.v1.KV"}', address, "grpc.health.v1.Health/Check")
    )
    assert health == {"status": "SERVING"}


def test_grpcurl_shows_field_and_reason_of_invalid_request(cluster: Playground, grpcurl: Path) -> None:
    """grpcurl prints a readable message and can decode the error details."""
    arguments = [grpcurl, "-plaintext", "-d", '{"value_text": "x"}', cluster.endpoints[0], "kvapi.v1.KV/Put"]
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=20, check=False)
    assert done.returncode != 0
    assert "InvalidArgument" in done.stderr
    assert "key: must not be empty" in done.stderr
    assert "BadRequest" in done.stderr


async def test_health_service_reports_serving_and_leadership(cluster: Playground) -> None:
    """KV is SERVING on all nodes, and KV.leader only on shard leaders. Other names are NOT_FOUND."""
    serving = health_pb2.HealthCheckResponse.SERVING

    async def health_matches_leadership() -> bool:
        for node in cluster.nodes:
            async with harness.connect_node(node.address) as stubs:
                health = health_pb2_grpc.HealthStub(stubs.channel)
                for name in ("", "kvapi.v1.KV"):
                    assert (
                        await health.Check(health_pb2.HealthCheckRequest(service=name), timeout=30)
                    ).status == serving
                leader_health = await health.Check(
                    health_pb2.HealthCheckRequest(service="kvapi.v1.KV.leader"), timeout=30
                )
                status = await stubs.cluster.Status(cluster_pb2.StatusRequest(), timeout=30)
                leads = any(shard.role == kv_pb2.ROLE_LEADER for shard in status.shards)
                if (leader_health.status == serving) != leads:
                    return False
        return True

    await harness.until_async(health_matches_leadership, what="the health status to match the leaderships")
    async with harness.connect_node(cluster.endpoints[0]) as stubs:
        health = health_pb2_grpc.HealthStub(stubs.channel)
        with pytest.raises(grpc.RpcError) as unknown:
            await health.Check(health_pb2.HealthCheckRequest(service="no.such.Service"), timeout=30)
        assert unknown.value.code() is grpc.StatusCode.NOT_FOUND  # type: ignore[attr-defined]


async def test_requested_leadership_transfer_loses_no_write(
    cluster: Playground, client: kvclient.AsyncClient
) -> None:
    await client.put("handed{over}", "0")
    shard = (await client.locate("handed{over}")).shard
    before = harness.leader_name(cluster, b"{over}")
    to = next(name for name in cluster.names if name != before)
    async with harness.Writers(client, "transfer") as writers:
        async with harness.connect_node(cluster.node(before).address) as node:
            request = cluster_pb2.TransferLeadershipRequest(shard=shard, to=to)
            answer = await node.cluster.TransferLeadership(request, timeout=30)
        assert answer.leader == to
        await writers.progress(10)
    assert (await client.put("handed{over}", "1")).served.node == to
    await harness.verify(client, writers.ledger, "transfer")
    assert not writers.ledger.unknown
