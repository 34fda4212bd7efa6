"""Tests the asyncio client's operations over real gRPC against the fake cluster."""

from __future__ import annotations

import asyncio
import gc
import socket

import grpc
import pytest

import kvclient
from kvclient import Consistency, ReplicaRole, SupersededReason, WriteState, errors
from tests.support.fake_cluster import FakeCluster, running_cluster

LONE_SURROGATE = "\ud800"


async def test_strong_put_and_get_round_trip_text_and_bytes(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """Text is encoded as UTF-8. The result reports the revisions, the version and the serving leader."""
    first = await kv.put("schlüssel", "wert")
    second = await kv.put("schlüssel".encode(), b"\x00\xff")
    value = await kv.get("schlüssel")
    assert value is not None
    assert (value.value, value.version) == (b"\x00\xff", 2)
    assert (value.revision, value.create_revision) == (second.revision, first.revision)
    assert value.served.role is ReplicaRole.LEADER
    assert value.served.consistency is Consistency.STRONG
    assert value.served.node == cluster.leader_of("schlüssel").name
    assert value.served.staleness == 0.0


async def test_get_of_missing_key_returns_none_and_get_result_names_the_serving_node(
    kv: kvclient.AsyncClient,
) -> None:
    assert await kv.get("nothing") is None
    result = await kv.get_result("nothing")
    assert result.value is None
    assert result.served.node


async def test_strong_operations_go_directly_to_the_leader(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """Forwarding is off, so a request to another node would be rejected and cost an extra RPC."""
    cluster.forwards = False
    for number in range(12):
        await kv.put(f"key-{number}", "v")
        assert await kv.get(f"key-{number}") is not None
    assert cluster.calls("Put") == 12
    assert cluster.calls("Get") == 12


async def test_compare_and_set_with_wrong_revision_reports_the_actual_revision(
    kv: kvclient.AsyncClient,
) -> None:
    """Revision 0 means that the key must not exist."""
    created = await kv.compare_and_set("k", "1", 0)
    with pytest.raises(errors.CompareFailed) as caught:
        await kv.compare_and_set("k", "2", 0)
    assert caught.value.revision == created.revision
    assert caught.value.definite
    assert caught.value.key == b"k"
    await kv.compare_and_set("k", "3", caught.value.revision)
    value = await kv.get("k")
    assert value is not None
    assert value.text == "3"


async def test_delete_reports_whether_the_key_existed_and_checks_if_revision(
    kv: kvclient.AsyncClient,
) -> None:
    written = await kv.put("k", "v")
    with pytest.raises(errors.CompareFailed):
        await kv.delete("k", if_revision=written.revision + 1)
    assert (await kv.delete("k", if_revision=written.revision)).found is True
    assert (await kv.delete("k")).found is False
    assert await kv.get("k") is None


async def test_range_fetches_pages_lazily_and_in_order(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """The test also covers bounds, `limit`, `keys_only` and `count`."""
    batch = kv.batch()
    for number in range(1_200):
        batch.put(f"p/{number:04}", str(number))
    assert not [result for result in await batch.run(timeout=60) if isinstance(result, errors.KvError)]
    await kv.put("q", "outside")
    iterator = kv.range(prefix="p/")
    assert cluster.calls("Range") == 0
    first = await anext(iterator)
    assert (first.key, first.text, cluster.calls("Range")) == (b"p/0000", "0", 1)
    rest = [item.key async for item in iterator]
    assert rest == [f"p/{number:04}".encode() for number in range(1, 1_200)]
    assert cluster.calls("Range") == 3
    assert [item.key async for item in kv.range(start="p/1198", end="q")] == [b"p/1198", b"p/1199"]
    assert [item.value async for item in kv.range(prefix="p/", limit=2, keys_only=True)] == [b"", b""]
    assert [item async for item in kv.range(prefix="p/", limit=0)] == []
    assert await kv.count(prefix="p/") == 1_200
    assert await kv.count() == 1_201


async def test_range_page_token_resumes_after_the_previous_page(kv: kvclient.AsyncClient) -> None:
    for name in "abc":
        await kv.put(name, name)
    page = await kv.range_page(limit=2)
    assert [item.key for item in page.items] == [b"a", b"b"]
    last = await kv.range_page(limit=2, page_token=page.next_page_token)
    assert ([item.key for item in last.items], last.next_page_token) == ([b"c"], b"")
    assert {served.shard for served in page.served} == {0, 1, 2, 3}


async def test_batch_returns_a_result_or_error_for_each_operation_in_order(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """The operations for one node share one RPC, and a batch can run only once."""
    await kv.put("a", "1")
    batch = kv.batch().get("a").put("b", "2").get("none").put("a", "3", if_revision=99).delete("none")
    assert len(batch) == 5
    got, written, missing, failed, deleted = await batch.run()
    assert isinstance(got, kvclient.Value)
    assert got.text == "1"
    assert isinstance(written, kvclient.PutResult)
    assert missing is None
    assert isinstance(failed, errors.CompareFailed)
    assert failed.revision == got.revision
    assert isinstance(deleted, kvclient.DeleteResult)
    assert (
        cluster.calls("Batch") + cluster.calls("Get") + cluster.calls("Put") + cluster.calls("Delete")
        <= 1 + 3
    )
    with pytest.raises(errors.InvalidArgument) as again:
        await batch.run()
    assert again.value.field == "batch"
    assert await kv.batch().run() == []


async def test_write_status_reports_a_superseded_eventual_write(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """A strong write of the same key commits while the eventual write is pending."""
    cluster.holds_eventual = True
    lost = await kv.put("k", "eventual", consistency="eventual", acks=2)
    assert (lost.revision, lost.acks, bool(lost.operation_id)) == (0, 2, True)
    assert (await kv.write_status(lost.operation_id)).state is WriteState.PENDING
    strong = await kv.put("k", "strong")
    cluster.settle()
    status = await kv.write_status(lost.operation_id)
    assert status.state is WriteState.SUPERSEDED
    assert status.reason is SupersededReason.STRONG_WRITE
    assert (status.superseded_by, status.key) == (strong.revision, b"k")
    assert (await kv.write_status("n9.1")).state is WriteState.UNKNOWN


async def test_eventual_read_returns_a_pending_write_as_tentative(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    cluster.holds_eventual = True
    node = next(iter(cluster.nodes.values()))
    for other in cluster.nodes.values():
        kv._context.router.health.of(other.address).on_latency(0.001 if other is node else 9.0)
    await kv.put("k", "v", consistency="eventual")
    tentative = [await kv.get("k", consistency="eventual") for _ in range(20)]
    assert any(value is not None and value.tentative for value in tentative)


async def test_max_staleness_implies_bounded_consistency_and_is_required_for_it(
    kv: kvclient.AsyncClient,
) -> None:
    await kv.put("k", "v")
    value = await kv.get("k", max_staleness=1.5)
    assert value is not None
    assert value.served.consistency is Consistency.BOUNDED
    with pytest.raises(errors.InvalidArgument) as caught:
        await kv.get("k", consistency="bounded")
    assert caught.value.field == "max_staleness"


async def test_session_reads_its_writes_from_a_lagging_replica(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    """All followers lag, so eventual reads miss the write but session reads do not.

    A second session that is created from the token also sees the write.
    """
    leader = cluster.leader_of("k")
    for node in cluster.nodes.values():
        if node is not leader:
            node.lag = {shard.number: 0 for shard in cluster.shards}
    kv._context.router.health.of(leader.address).on_latency(9.0)
    session = kv.session()
    await session.put("k", "v")
    for _ in range(20):
        value = await session.get("k")
        assert value is not None
        assert value.text == "v"
        assert value.served.consistency is Consistency.SESSION
    eventual = [await kv.get("k", consistency="eventual") for _ in range(3)]
    assert None in eventual
    elsewhere = kv.session(session.token)
    assert await elsewhere.get("k") is not None
    results = await session.batch().get("k").put("k", "w").run()
    assert isinstance(results[0], kvclient.Value)
    assert [item.text async for item in session.range(prefix="k")] == ["w"]


async def test_locate_returns_shard_leader_and_replicas(
    cluster: FakeCluster, kv: kvclient.AsyncClient
) -> None:
    location = await kv.locate("k")
    assert location.shard == cluster.shard_of("k")
    assert location.leader == cluster.leader_of("k").address
    assert len(location.replicas) == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "arguments", "options", "field"),
    [
        ("get", ("",), {}, "key"),
        ("get", ("k" * 4097,), {}, "key"),
        ("get", (7,), {}, "key"),
        ("put", ("k", b"v" * (1536 * 1024 + 1)), {}, "value"),
        ("put", ("k", None), {}, "value"),
        ("put", ("k", "v"), {"consistency": "session"}, "consistency"),
        ("put", ("k", "v"), {"consistency": "strongest"}, "consistency"),
        ("put", ("k", "v"), {"consistency": "eventual", "if_revision": 1}, "if_revision"),
        ("put", ("k", "v"), {"if_revision": -1}, "if_revision"),
        ("put", ("k", "v"), {"acks": 2}, "acks"),
        ("put", ("k", "v"), {"consistency": "eventual", "acks": 0}, "acks"),
        ("put", ("k", "v"), {"timeout": 0}, "timeout"),
        ("get", ("k",), {"consistency": "strong", "max_staleness": 1}, "max_staleness"),
        ("range_page", (), {"limit": 1_001}, "limit"),
        ("write_status", ("",), {}, "operation_id"),
        ("write_status", (7,), {}, "operation_id"),
        ("write_status", (LONE_SURROGATE,), {}, "operation_id"),
        ("get", (None,), {}, "key"),
        ("get", (LONE_SURROGATE,), {}, "key"),
        ("put", ("k", LONE_SURROGATE), {}, "value"),
        ("put", ("k", {}), {}, "value"),
        ("put", ("k", "v"), {"consistency": []}, "consistency"),
        ("put", ("k", "v"), {"consistency": True}, "consistency"),
        ("put", ("k", "v"), {"if_revision": "1"}, "if_revision"),
        ("put", ("k", "v"), {"if_revision": 2**64}, "if_revision"),
        ("put", ("k", "v"), {"if_revision": 10**5_000}, "if_revision"),
        ("delete", ("k",), {"if_revision": True}, "if_revision"),
        ("delete", ("k",), {"if_revision": 1.0}, "if_revision"),
        ("put", ("k", "v"), {"consistency": "eventual", "acks": "2"}, "acks"),
        ("put", ("k", "v"), {"consistency": "eventual", "acks": 2**32}, "acks"),
        ("compare_and_set", ("k", "v", None), {}, "revision"),
        ("compare_and_set", ("k", "v", "1"), {}, "revision"),
        ("compare_and_set", ("k", "v", True), {}, "revision"),
        ("compare_and_set", ("k", "v", -1), {}, "revision"),
        ("compare_and_set", ("k", "v", 2**64), {}, "revision"),
        ("get", ("k",), {"consistency": "session"}, "consistency"),
        ("count", (), {"consistency": Consistency.SESSION}, "consistency"),
        ("get", ("k",), {"max_staleness": "1"}, "max_staleness"),
        ("get", ("k",), {"max_staleness": float("nan")}, "max_staleness"),
        ("get", ("k",), {"max_staleness": 1e300}, "max_staleness"),
        ("count", (), {"prefix": 0}, "prefix"),
        ("range_page", (), {"limit": "1"}, "limit"),
        ("range_page", (), {"page_token": "t"}, "page_token"),
        ("range_page", (), {"keys_only": "yes"}, "keys_only"),
        ("open", (), {"wait_timeout": "1"}, "wait_timeout"),
        *(
            ("get", ("k",), {"timeout": wrong}, "timeout")
            for wrong in (-1, "1", True, float("inf"), float("-inf"), float("nan"), 86_401, 10**5_000)
        ),
    ],
)
async def test_invalid_argument_names_the_field_and_sends_nothing(
    cluster: FakeCluster,
    kv: kvclient.AsyncClient,
    name: str,
    arguments: tuple[object, ...],
    options: dict[str, object],
    field: str,
) -> None:
    before = sum(sum(node.calls.values()) for node in cluster.nodes.values())
    with pytest.raises(errors.InvalidArgument) as caught:
        await getattr(kv, name)(*arguments, **options)
    assert caught.value.field == field
    assert isinstance(caught.value, ValueError)
    assert sum(sum(node.calls.values()) for node in cluster.nodes.values()) == before


async def test_range_validates_arguments_before_iteration(kv: kvclient.AsyncClient) -> None:
    """An iterator that is never consumed must not hide an invalid argument."""
    with pytest.raises(errors.InvalidArgument):
        kv.range(prefix=7)  # type: ignore[arg-type]
    for limit in (-1, "1", True):
        with pytest.raises(errors.InvalidArgument):
            kv.range(limit=limit)  # type: ignore[arg-type]
    with pytest.raises(errors.InvalidArgument):
        kv.range(timeout=float("inf"))
    with pytest.raises(errors.InvalidArgument):
        kv.range(consistency="session")


async def test_compare_and_set_rejects_none_as_revision(kv: kvclient.AsyncClient) -> None:
    """None must not cause an unconditional write. The error explains what revision 0 means."""
    await kv.put("k", "mine")
    with pytest.raises(
        errors.InvalidArgument, match=r"revision: None .* 0 means that the key must not exist"
    ):
        await kv.compare_and_set("k", "stolen", None)  # type: ignore[arg-type]
    value = await kv.get("k")
    assert value is not None
    assert value.text == "mine"


async def test_session_consistency_requires_a_session(kv: kvclient.AsyncClient) -> None:
    """Without a session token, this consistency level would guarantee nothing."""
    for consistency in ("session", Consistency.SESSION):
        with pytest.raises(errors.InvalidArgument, match=r"kv\.session\(\)"):
            await kv.get("k", consistency=consistency)
        with pytest.raises(errors.InvalidArgument):
            kv.batch().get("k", consistency=consistency)
        assert await kv.session().get("k", consistency=consistency) is None
        assert await kv.session().batch().get("k", consistency=consistency).run() == [None]


async def test_session_rejects_a_token_that_is_neither_bytes_nor_text(kv: kvclient.AsyncClient) -> None:
    for token in (["abc"], 0, 7):
        with pytest.raises(errors.InvalidArgument) as caught:
            kv.session(token)  # type: ignore[arg-type]
        assert caught.value.field == "token"


def test_client_rejects_a_second_event_loop_without_leaking_coroutines(
    recwarn: pytest.WarningsRecorder,
) -> None:
    """Only `close` works on another loop, and only after the first loop has been closed."""

    def use_twice(uri: str) -> None:
        kv = kvclient.connect(uri)
        asyncio.run(kv.put("k", "v"))
        for again in (
            lambda: kv.get("k"),
            kv.session().count,
            kv.batch().get("k").run,
            kv.open,
            kv.__aenter__,
        ):
            with pytest.raises(
                errors.InvalidArgument, match=r"another event loop; create one for each asyncio\.run"
            ):
                asyncio.run(again())
        asyncio.run(kv.close())

    with running_cluster(nodes=1) as (single, _):
        use_twice(single.uri)
        gc.collect()
    # The first loop does leave a connection open, so asyncio may emit a ResourceWarning.
    assert not [
        str(warning.message) for warning in recwarn if not issubclass(warning.category, ResourceWarning)
    ]


async def test_close_from_another_loop_is_rejected_while_the_first_loop_runs(
    kv: kvclient.AsyncClient,
) -> None:
    await kv.put("k", "v")
    with pytest.raises(errors.InvalidArgument):
        await asyncio.to_thread(lambda: asyncio.run(kv.close()))
    assert await kv.get("k") is not None


async def test_closed_client_cannot_be_opened_again(cluster: FakeCluster) -> None:
    async with kvclient.connect(cluster.uri) as client:
        pass
    with pytest.raises(errors.ClientClosed) as caught:
        await client.open()
    assert caught.value.definite
    with pytest.raises(errors.ClientClosed):
        async with client:
            pass


async def test_unopened_client_fetches_the_cluster_map_with_its_first_operation(cluster: FakeCluster) -> None:
    client = kvclient.connect(cluster.uri)
    assert cluster.calls("Topology") == 0
    await client.put("k", "v")
    assert cluster.calls("Topology") == 1
    await client.close()
    with pytest.raises(errors.ClientClosed) as caught:
        await client.get("k")
    assert caught.value.definite


async def test_open_fails_fast_and_names_every_unreachable_address() -> None:
    """`open` does not wait for the client's timeout. It waits for the cluster only with `wait_timeout`."""
    async with FakeCluster(nodes=2) as cluster:
        uri = f"kv://{cluster.endpoints}"
    with pytest.raises(errors.Unavailable) as caught:
        async with asyncio.timeout(60):
            await kvclient.connect(f"{uri}?timeout=3600").__aenter__()
    assert str(caught.value).count("onnection refused") == 2
    assert all(node.address in str(caught.value) for node in cluster.nodes.values())
    kv = kvclient.connect(uri)
    with pytest.raises(errors.Unavailable):
        await kv.open()
    opening = asyncio.create_task(kv.open(wait_timeout=60))
    await asyncio.sleep(0)
    async with cluster:
        await opening
        await kv.close()


async def test_open_skips_an_unresponsive_first_address(cluster: FakeCluster) -> None:
    """The first host accepts connections but never responds, which must not cost the whole timeout."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        uri = f"kv://127.0.0.1:{silent.getsockname()[1]},{cluster.endpoints}?timeout=60"
        async with kvclient.connect(uri) as kv:
            await kv.put("k", "v")


async def test_unclosed_client_warns_and_closes_its_connections_when_collected(
    cluster: FakeCluster, each_transport: None
) -> None:
    kv = kvclient.connect(cluster.uri)
    await kv.put("k", "v")
    channels = [connection.channel for connection in kv._context.executor.pool.connections.values()]
    with pytest.warns(ResourceWarning, match="was not closed: use `with`, or call close"):
        del kv
    async with asyncio.timeout(10):
        while any(channel.get_state() is not grpc.ChannelConnectivity.SHUTDOWN for channel in channels):
            await asyncio.sleep(0.001)
