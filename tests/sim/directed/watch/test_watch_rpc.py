"""Tests the `KV.Watch` RPC without the SDK on a simulated cluster: its cost, limits and errors."""

from __future__ import annotations

import asyncio
import itertools
from typing import Any

import grpc
import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, Put
from kvnode import limits
from kvnode.protocol.raft.leader import COMMIT_BROADCAST_DELAY
from kvnode.watch import event_batch
from kvnode.watch.filter import Filter
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


async def begin(call: Any, **fields: Any) -> kv_pb2.WatchResponse:
    """Send a watch request on the stream, and return the next response."""
    await call.write(kv_pb2.WatchRequest(**fields))
    return await call.read()


def count_calls(monkeypatch: pytest.MonkeyPatch, method: str) -> list[object]:
    """Patch a method of `Filter`, and return a list that grows by one item for each call."""
    calls = list[object]()
    original = getattr(Filter, method)
    monkeypatch.setattr(Filter, method, lambda *arguments: (calls.append(None), original(*arguments))[1])
    return calls


@pytest.mark.interpreted
@on_simulated_cluster(nodes=1)
async def test_event_for_many_watches_is_encoded_once_and_sent_over_several_loop_iterations(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The filters of watches on other keys are not evaluated (invariant 40)."""
    watches = cluster.node("n1").serving.watches
    calls = [cluster.stub("n1").Watch() for _ in range(400)]
    for number, call in enumerate(calls):
        await begin(call, key=b"hot")
        await begin(call, watch=1, key=b"%d" % number)
    encoded = count_calls(monkeypatch, "add_event")
    filter_checks = count_calls(monkeypatch, "has")
    sent = [0]
    serve_streams = watches._serve_streams
    monkeypatch.setattr(
        watches, "_serve_streams", lambda: (serve_streams(), sent.append(watches.events_sent))
    )
    await kv.put("hot", "v")
    assert {(await call.read()).events[0].item.value for call in calls} == {b"v"}
    assert (len(encoded), len(filter_checks)) == (1, 3)
    assert 0 < sent[1] <= event_batch.ITERATION_BUDGET_US / event_batch.RESPONSE_US < sent[-1]


@on_simulated_cluster(nodes=1)
async def test_identical_watches_on_a_stream_share_a_response_with_combine(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A watch without `combine` gets its own response."""
    call = cluster.stub("n1").Watch()
    for number in range(4):
        await begin(call, watch=number, key=b"k", combine=number > 0)
    await kv.put("k", "v")
    assert [(response.watch, list(response.also)) for response in (await call.read(), await call.read())] == [
        (0, []),
        (1, [2, 3]),
    ]


@on_simulated_cluster()
async def test_follower_with_a_watch_learns_of_commits_immediately(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The leader notifies the follower whether or not its acknowledgement completed the quorum."""
    call = cluster.stub("n3").Watch()
    waits = []
    await begin(call)
    for _ in range(20):
        await kv.put("k", "v")
        answered = cluster.loop.now
        await call.read()
        waits.append(cluster.loop.now - answered)
        await asyncio.sleep(0.05)
    assert sorted(waits)[-3] < COMMIT_BROADCAST_DELAY / 2


@on_simulated_cluster(nodes=4)
async def test_node_without_a_replica_proxies_the_watch_and_fails_over(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """With `direct`, the node returns WRONG_SHARD instead, so that the client can call a replica."""
    call = cluster.stub(next(name for name in cluster.nodes if not cluster.node(name).replicas)).Watch()
    assert (await begin(call, direct=True)).error.reason == "WRONG_SHARD"
    cluster.nodes[(await begin(call, watch=7)).served.node].kill()
    await kv.put("k", "v")
    response = await call.read()
    assert (response.watch, response.events[0].item.key) == (7, b"k")


@on_simulated_cluster(shards=2)
async def test_watch_excludes_a_writer_even_in_transactions(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A participant learns the writer from the prepare entry."""
    call = cluster.stub("n1").Watch()
    other = cluster.stub("n1").Watch()
    await begin(call, key=b"0")
    await kv.put("0", "mine")
    await begin(other, not_writer=(await call.read()).events[0].writer)
    await other.read()
    assert (await kv.txn().then(*(Put(str(number), "mine") for number in range(8))).commit()).transaction_id
    await asyncio.sleep(1)
    await cluster.stub("n1").Put(kv_pb2.PutRequest(key=b"0", value=b"theirs"))
    assert (await other.read()).events[0].item.value == b"theirs"


@pytest.mark.parametrize("position", [{"revision": 1_000}, {"revision": 1, "history": 7}])
@on_simulated_cluster()
async def test_resume_token_of_another_history_fails_without_waiting(
    cluster: SimulatedCluster, kv: AsyncClient, position: Any
) -> None:
    """With `resync`, the node sends all rows again, with their values."""
    await kv.put("k", "v")
    call = cluster.stub("n2").Watch()
    token = kv_pb2.SessionToken(positions=[position]).SerializeToString()
    assert (await begin(call, resume=token)).error.reason == "COMPACTED"
    assert (await begin(call, resume=token, resync=True)).again
    assert (await call.read()).events[0].item.value == b"v"


@pytest.mark.parametrize("limit", ["WATCHES_MAX", "WATCH_FILTERS_PER_PREFIX_MAX"])
@on_simulated_cluster(nodes=1)
async def test_watch_beyond_a_limit_is_rejected_until_another_stops(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    """The rejection does not close the stream (invariant 40)."""
    monkeypatch.setattr(limits, limit, 1)
    call = cluster.stub("n1").Watch()
    await begin(call, watch=1, start=b"a")
    assert (await begin(call, watch=2, start=b"b")).error.reason == "OVERLOADED"
    await call.write(kv_pb2.WatchRequest(watch=1, stop=True))
    assert (await begin(call, watch=2, start=b"b")).state == kv_pb2.WATCH_STATE_MARK


@on_simulated_cluster()
async def test_half_closed_stream_ends_with_its_last_watch(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The stream's status is the last watch's error, so that grpcurl exits and shows the reason."""
    call = cluster.stub("n3").Watch()
    await begin(call)
    await call.done_writing()
    await kv.put("k", "v")
    assert (await call.read()).events
    cluster.cut_off("n3")
    assert (await call.read()).error.reason == "UNAVAILABLE"
    with pytest.raises(grpc.RpcError, match="behind its leader"):
        await call.read()


@pytest.mark.slow
@on_simulated_cluster()
async def test_snapshot_of_a_removed_replica_is_not_reported_as_complete(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The replica's rows are deleted before the next tick (invariant 18)."""
    await kv.put_many({f"k{number}": "v" for number in range(600)})
    await asyncio.sleep(70)
    node = cluster.node("n3")
    call = cluster.stub("n3").Watch()
    await begin(call, snapshot=True, credit=1, direct=True)
    await call.read()
    ticks = node.lifecycle.ticks
    await cluster.until(lambda: node.lifecycle.ticks > ticks)
    node.membership.replica_manager.remove_replica(0)
    await cluster.until(lambda: 0 not in node.core.replica_set.tables)
    assert (await begin(call, grant=1 << 20)).error.reason == "WRONG_SHARD"


@on_simulated_cluster(nodes=1)
async def test_large_requests_take_bounded_memory_and_time(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node does not echo unknown origins, and counts stored requests against a limit (invariant 40)."""
    origins = [{"node": f"x{number}", "sequence": 1} for number in range(500)]
    token = kv_pb2.SessionToken(positions=[{"revision": 1, "origins": origins}]).SerializeToString()
    monkeypatch.setattr(limits, "WATCH_REQUESTS_SIZE_BYTES_MAX", len(token))
    call = cluster.stub("n1").Watch()
    for _ in range(2):
        assert (
            0 < len((await begin(call, resume=token, consistency="CONSISTENCY_EVENTUAL")).served.session) < 50
        )
        assert (await begin(call, watch=1, resume=token)).error.reason == "OVERLOADED"
        await call.write(kv_pb2.WatchRequest(stop=True))


@pytest.mark.interpreted
@on_simulated_cluster(nodes=1)
async def test_large_entry_is_not_matched_against_every_filter_when_applied(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each watch filters events only when it is served, which requires credit (invariant 40)."""
    call = cluster.stub("n1").Watch()
    for number in range(1, 6):
        await begin(call, watch=number, not_writer=number, credit=1)
    await kv.put("uses their credit up", "")
    filter_checks = count_calls(monkeypatch, "has")
    await kv.txn().then(*(Put(f"k{number}", "") for number in range(100))).commit()
    assert not filter_checks


@on_simulated_cluster(nodes=1)
async def test_progress_notification_of_a_lagging_watch_is_not_ahead_of_its_events(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The notification also reports no staleness bound (invariant 17)."""
    call = cluster.stub("n1").Watch()
    await begin(call, credit=1, mark_ms=1_000)
    await kv.put("told", "")
    await kv.put("without credit", "")
    delivered = await call.read()
    progress = await call.read()
    assert (progress.state, progress.served.session) == (kv_pb2.WATCH_STATE_MARK, delivered.served.session)
    assert not progress.served.HasField("staleness_ms")


@pytest.mark.slow
@pytest.mark.parametrize("consistency", ["STRONG", "SESSION", "EVENTUAL"])
@on_simulated_cluster(nodes=1)
async def test_tokens_with_extreme_numbers_do_not_crash_the_node(
    cluster: SimulatedCluster, kv: AsyncClient, consistency: str
) -> None:
    """Some positions precede the first entry. Each watch gets the last write or fails with SESSION_LOST."""
    await kv.put("k", "v")
    uint64_max = 2**64 - 1
    field = "session" if consistency == "SESSION" else "resume"
    me = cluster.node("n1").me
    for revision, ordinal, synced, history, sequence in itertools.product(
        (0, 1, 2, uint64_max), (0, 1, 2**32 - 1), (None, 0, uint64_max), (0, uint64_max), (0, uint64_max)
    ):
        at = kv_pb2.SessionPosition(revision=revision, ordinal=ordinal, synced=synced, history=history)
        at.origins.add(node=me.node, incarnation=me.incarnation, sequence=sequence)
        call = cluster.stub("n1").Watch()
        token = kv_pb2.SessionToken(positions=[at]).SerializeToString()
        response = await begin(call, resync=True, consistency=f"CONSISTENCY_{consistency}", **{field: token})
        await kv.put("k", token, consistency="eventual")
        while response.error.reason != "SESSION_LOST" and token not in [
            event.item.value for event in response.events
        ]:
            response = await asyncio.wait_for(call.read(), 5)
        call.cancel()


@pytest.mark.interpreted
@on_simulated_cluster(nodes=1)
async def test_exception_in_one_watch_ends_only_its_stream(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a client that triggers a bug could crash the node."""
    broken, other = (cluster.stub("n1").Watch() for _ in range(2))
    await begin(broken, key=b"a")
    await begin(other, key=b"b")
    with monkeypatch.context() as patch:
        patch.setattr(Filter, "add_event", lambda *_: 1 / 0)
        await kv.put("a", "v")
        with pytest.raises(grpc.RpcError, match="ZeroDivisionError"):
            await broken.read()
    await kv.put("b", "v")
    assert (await other.read()).events[0].item.key == b"b"
