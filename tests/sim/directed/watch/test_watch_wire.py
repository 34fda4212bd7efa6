"""`KV.Watch` without the SDK, on whole nodes in virtual time: what it costs, what it refuses, how it ends."""

from __future__ import annotations

import asyncio
import itertools
from typing import Any

import grpc
import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, Put
from kvnode import limits
from kvnode.protocol.raft.leader import COMMIT_NEWS_DELAY
from kvnode.watch import event_batch
from kvnode.watch.filter import Filter
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


async def begin(call: Any, **fields: Any) -> kv_pb2.WatchResponse:
    """The first response of a watch."""
    await call.write(kv_pb2.WatchRequest(**fields))
    return await call.read()


def counted(monkeypatch: pytest.MonkeyPatch, method: str) -> list[object]:
    """Grows with each call of a filter's method."""
    calls = list[object]()
    original = getattr(Filter, method)
    monkeypatch.setattr(Filter, method, lambda *arguments: (calls.append(None), original(*arguments))[1])
    return calls


@pytest.mark.interpreted
@on_simulated_cluster(nodes=1)
async def test_event_for_many_is_encoded_once_and_sent_in_turns(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Invariant 21; and watches of other keys are not even looked at."""
    watches = cluster.node("n1").serving.watches
    calls = [cluster.stub("n1").Watch() for _ in range(400)]
    for number, call in enumerate(calls):
        await begin(call, key=b"hot")
        await begin(call, watch=1, key=b"%d" % number)
    encoded = counted(monkeypatch, "show_event")
    asked = counted(monkeypatch, "has")
    sent = [0]
    turn = watches._serve_streams
    monkeypatch.setattr(watches, "_serve_streams", lambda: (turn(), sent.append(watches.events_sent)))
    await kv.put("hot", "v")
    assert {(await call.read()).events[0].item.value for call in calls} == {b"v"}
    assert (len(encoded), len(asked)) == (1, 3)
    assert 0 < sent[1] <= event_batch.TURN_US / event_batch.RESPONSE_US < sent[-1]


@on_simulated_cluster(nodes=1)
async def test_equal_watches_of_a_stream_get_one_response_if_they_ask(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Others get one each."""
    call = cluster.stub("n1").Watch()
    for number in range(4):
        await begin(call, watch=number, key=b"k", combine=number > 0)
    await kv.put("k", "v")
    assert [(one.watch, list(one.also)) for one in (await call.read(), await call.read())] == [
        (0, []),
        (1, [2, 3]),
    ]


@on_simulated_cluster()
async def test_follower_with_a_watch_hears_of_commits_at_once(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Whether or not its own disk was the one that counted."""
    call = cluster.stub("n3").Watch()
    waits = []
    await begin(call)
    for _ in range(20):
        await kv.put("k", "v")
        answered = cluster.loop.now
        await call.read()
        waits.append(cluster.loop.now - answered)
        await asyncio.sleep(0.05)
    assert sorted(waits)[-3] < COMMIT_NEWS_DELAY / 2


@on_simulated_cluster(nodes=4)
async def test_node_without_the_shard_is_fed_by_one_replica_after_the_other(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Unless its caller would rather go there itself."""
    call = cluster.stub(next(name for name in cluster.nodes if not cluster.node(name).replicas)).Watch()
    assert (await begin(call, direct=True)).error.reason == "WRONG_SHARD"
    cluster.nodes[(await begin(call, watch=7)).served.node].kill()
    await kv.put("k", "v")
    response = await call.read()
    assert (response.watch, response.events[0].item.key) == (7, b"k")


@on_simulated_cluster(shards=2)
async def test_watch_leaves_out_one_writer_also_in_transactions(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A participant knows the writer from the vote."""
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
async def test_token_of_another_history_is_never_waited_for(
    cluster: SimulatedCluster, kv: AsyncClient, position: Any
) -> None:
    """All rows come again, with their values."""
    await kv.put("k", "v")
    call = cluster.stub("n2").Watch()
    token = kv_pb2.SessionToken(positions=[position]).SerializeToString()
    assert (await begin(call, resume=token)).error.reason == "COMPACTED"
    assert (await begin(call, resume=token, resync=True)).again
    assert (await call.read()).events[0].item.value == b"v"


@pytest.mark.parametrize("limit", ["WATCHES_MAX", "WATCH_FILTERS_ALIKE_MAX"])
@on_simulated_cluster(nodes=1)
async def test_watch_beyond_a_limit_is_refused_until_another_stops(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    """Invariant 21. The stream goes on."""
    monkeypatch.setattr(limits, limit, 1)
    call = cluster.stub("n1").Watch()
    await begin(call, watch=1, start=b"a")
    assert (await begin(call, watch=2, start=b"b")).error.reason == "OVERLOADED"
    await call.write(kv_pb2.WatchRequest(watch=1, stop=True))
    assert (await begin(call, watch=2, start=b"b")).state == kv_pb2.WATCH_STATE_MARK


@on_simulated_cluster()
async def test_stream_that_is_half_closed_ends_with_its_last_watch(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """With that one's error as its status, so that grpcurl ends, and says why."""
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
async def test_snapshot_of_a_shard_that_moves_away_is_not_called_complete(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Invariant 18: its rows are deleted before the next tick."""
    await kv.put_many({f"k{number}": "v" for number in range(600)})
    await asyncio.sleep(70)
    node = cluster.node("n3")
    call = cluster.stub("n3").Watch()
    await begin(call, snapshot=True, credit=1, direct=True)
    await call.read()
    ticks = node.lifecycle.ticks
    await cluster.until(lambda: node.lifecycle.ticks > ticks)
    node.membership.replica_manager.give_up(0)
    await cluster.until(lambda: 0 not in node.core.replica_set.tables)
    assert (await begin(call, grant=1 << 20)).error.reason == "WRONG_SHARD"


@on_simulated_cluster(nodes=1)
async def test_large_requests_take_bounded_memory_and_time(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Invariant 21: invented origins are not repeated, and what is kept is counted."""
    origins = [{"node": f"x{number}", "sequence": 1} for number in range(500)]
    token = kv_pb2.SessionToken(positions=[{"revision": 1, "origins": origins}]).SerializeToString()
    monkeypatch.setattr(limits, "WATCH_REQUESTS_SIZE_BYTES_MAX", 2 * len(token))
    call = cluster.stub("n1").Watch()
    for _ in range(2):
        assert (
            0 < len((await begin(call, resume=token, consistency="CONSISTENCY_EVENTUAL")).served.session) < 50
        )
        assert (await begin(call, watch=1, resume=token)).error.reason == "OVERLOADED"
        await call.write(kv_pb2.WatchRequest(stop=True))


@pytest.mark.interpreted
@on_simulated_cluster(nodes=1)
async def test_large_entry_is_not_held_against_every_filter_at_once(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Invariant 21: watches do that in their turns, which these get none of without credit."""
    call = cluster.stub("n1").Watch()
    for number in range(1, 6):
        await begin(call, watch=number, not_writer=number, credit=1)
    await kv.put("uses their credit up", "")
    asked = counted(monkeypatch, "has")
    await kv.txn().then(*(Put(f"k{number}", "") for number in range(100))).commit()
    assert not asked


@on_simulated_cluster(nodes=1)
async def test_mark_of_a_watch_that_lags_is_not_ahead_of_its_events(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Invariant 17; nor does it claim to be fresh."""
    call = cluster.stub("n1").Watch()
    await begin(call, credit=1, mark_ms=1_000)
    await kv.put("told", "")
    await kv.put("without credit", "")
    told = await call.read()
    mark = await call.read()
    assert (mark.state, mark.served.session) == (kv_pb2.WATCH_STATE_MARK, told.served.session)
    assert not mark.served.HasField("staleness_ms")


@pytest.mark.slow
@pytest.mark.parametrize("consistency", ["STRONG", "SESSION", "EVENTUAL"])
@on_simulated_cluster(nodes=1)
async def test_tokens_with_extreme_numbers_stop_no_node(
    cluster: SimulatedCluster, kv: AsyncClient, consistency: str
) -> None:
    """Also what lies before the first entry. Each watch gets as far as the last write."""
    await kv.put("k", "v")
    most = 2**64 - 1
    field = "session" if consistency == "SESSION" else "resume"
    life = cluster.node("n1").me
    for revision, ordinal, synced, history, sequence in itertools.product(
        (0, 1, 2, most), (0, 1, 2**32 - 1), (None, 0, most), (0, most), (0, most)
    ):
        at = kv_pb2.SessionPosition(revision=revision, ordinal=ordinal, synced=synced, history=history)
        at.origins.add(node=life.node, incarnation=life.incarnation, sequence=sequence)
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
async def test_defect_in_one_watch_ends_its_stream_and_no_other(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else a caller who finds one could stop the node."""
    broken, other = (cluster.stub("n1").Watch() for _ in range(2))
    await begin(broken, key=b"a")
    await begin(other, key=b"b")
    with monkeypatch.context() as patch:
        patch.setattr(Filter, "show_event", lambda *_: 1 / 0)
        await kv.put("a", "v")
        with pytest.raises(grpc.RpcError, match="ZeroDivisionError"):
            await broken.read()
    await kv.put("b", "v")
    assert (await other.read()).events[0].item.key == b"b"
