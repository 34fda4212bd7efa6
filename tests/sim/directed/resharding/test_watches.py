"""Tests that watches and mirrors continue across a split with no gap and no duplicate."""

from __future__ import annotations

import asyncio
import itertools
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from typing import Any
from unittest.mock import patch

import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, AsyncWatch, Change, Put, Resync
from kvclient._async import subscription
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.resharding.splitting import (
    KEYS,
    counting,
    n3_switching_late,
    put_all,
    repeating,
    split,
    until_settled,
    values,
)
from tests.sim.directed.watch.test_watch_sdk import clear_event_buffers, read_events
from tests.sim.workloads.txn import spread

History = dict[bytes, list[bytes]]


def by_key(changes: Iterable[Any]) -> History:
    """Return the values of each key in the order of their events."""
    history: History = defaultdict(list)
    for change in changes:
        history[change.key].append(change.value)
    return history


async def history_of(watch: AsyncWatch) -> History:
    """Read a watch of the SDK until it is quiet."""
    return by_key(await read_events(watch))


async def read_responses(call: Any) -> list[kv_pb2.WatchResponse]:
    """Read a stream until it is quiet. No watch on it may fail."""
    responses = []
    with suppress(TimeoutError):
        while True:
            responses.append(await asyncio.wait_for(call.read(), 1))
    assert [response.error for response in responses if response.HasField("error")] == []
    return responses


def history_in(responses: Iterable[kv_pb2.WatchResponse]) -> History:
    """Return the history in the responses of a stream."""
    return by_key(event.item for response in responses for event in response.events)


async def counted(kv: AsyncClient) -> History:
    """Return the history that the counters of `counting` have had."""
    return {key: [b"%d" % (n + 1) for n in range(int(last))] for key, last in (await values(kv)).items()}


@pytest.mark.parametrize("has_replica", [True, False], ids=["local", "proxied"])
@on_simulated_cluster(nodes=4)
async def test_watch_over_all_shards_continues_on_its_stream(
    cluster: SimulatedCluster, kv: AsyncClient, has_replica: bool
) -> None:
    name = next(name for name in cluster.nodes if bool(cluster.node(name).replicas) == has_replica)
    call = cluster.stub(name).Watch()
    await call.write(kv_pb2.WatchRequest(prefix=b"k"))
    await call.read()
    reading = asyncio.create_task(read_responses(call))
    async with counting(kv, pause_s=0.05):
        await split(cluster, 2)
    assert history_in(await reading) == await counted(kv)


@on_simulated_cluster(shards=2)
async def test_stream_that_is_not_read_during_two_splits_misses_nothing(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    call = cluster.stub("n2").Watch()
    await call.write(kv_pb2.WatchRequest(prefix=b"k"))
    await call.read()
    await call.read()
    async with counting(kv, pause_s=0.1):
        await split(cluster, 4)
        await split(cluster, 8)
    assert history_in(await read_responses(call)) == await counted(kv)


@pytest.mark.parametrize("is_read_meanwhile", [True, False])
@on_simulated_cluster()
async def test_sdk_watches_continue_through_two_splits(
    cluster: SimulatedCluster, kv: AsyncClient, is_read_meanwhile: bool
) -> None:
    async with kv.watch(prefix="k", resync=False) as every, kv.watch(KEYS[3], resync=False) as one:
        early = asyncio.create_task(read_events(every) if is_read_meanwhile else asyncio.sleep(0, []))
        async with counting(kv, pause_s=0.1):
            await split(cluster, 2)
            await split(cluster, 4)
        expected = await counted(kv)
        assert by_key(await early + await read_events(every)) == expected
        assert await history_of(one) == {KEYS[3]: expected[KEYS[3]]}


@pytest.mark.parametrize("through", ["sdk", "stream"])
@on_simulated_cluster()
async def test_token_from_before_a_split_resumes_in_every_child(
    cluster: SimulatedCluster, kv: AsyncClient, through: str
) -> None:
    async with kv.watch(prefix="k") as watch:
        await put_all(cluster, b"seen")
        await read_events(watch)
    for value, shards in ((b"1", 2), (b"2", 4)):
        await put_all(cluster, value)
        await split(cluster, shards)
    await put_all(cluster, b"3")
    if through == "sdk":
        async with kv.watch(prefix="k", resume_token=watch.resume_token, resync=False) as resumed:
            history = await history_of(resumed)
    else:
        call = cluster.stub("n2").Watch()
        await call.write(kv_pb2.WatchRequest(prefix=b"k", resume=watch.resume_token))
        history = history_in(await read_responses(call))
    assert history == {key: [b"1", b"2", b"3"] for key in KEYS}


@on_simulated_cluster()
async def test_token_after_each_event_around_a_split_resumes_with_exactly_the_rest(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Some tokens lie within a transaction, and some name a child that has not passed its parent's events."""
    async with kv.watch(prefix="k") as watch:
        await kv.txn().then(*(Put(key, "1") for key in KEYS)).commit()
        await watch.next(1)
    await split(cluster, 2)
    await put_all(cluster, b"2")
    changes = []
    for _ in range(7):
        async with kv.watch(prefix="k", resume_token=watch.resume_token, resync=False) as watch:
            changes.append(await watch.next(1))
    assert by_key(changes) == {key: [b"1", b"2"] for key in KEYS} | {KEYS[0]: [b"2"]}


@on_simulated_cluster()
async def test_token_from_before_a_split_resyncs_if_the_events_are_gone(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await put_all(cluster, b"seen")
    async with kv.watch(prefix="k") as watch:
        pass
    await kv.put(KEYS[1], "missed")
    await asyncio.sleep(0.1)
    clear_event_buffers(cluster, *cluster.nodes)
    await split(cluster, 2)
    async with kv.watch(prefix="k", resume_token=watch.resume_token) as resumed:
        events = await read_events(resumed)
    assert by_key(event for event in events if isinstance(event, Change)) == {KEYS[1]: [b"missed"]}
    assert sorted(event.shard for event in events if isinstance(event, Resync)) == [0, 1]


@on_simulated_cluster()
async def test_session_watch_starts_at_a_read_from_before_the_split(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    session = kv.session()
    await put_all(cluster, b"read")
    assert len([item async for item in session.range(prefix="k")]) == 4
    await put_all(cluster, b"1")
    await split(cluster, 2)
    await put_all(cluster, b"2")
    async with session.watch(prefix="k") as watch:
        assert await history_of(watch) == {key: [b"1", b"2"] for key in KEYS}


@on_simulated_cluster()
async def test_watch_on_a_node_that_switches_late_misses_nothing(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    call = cluster.stub("n3").Watch()
    await call.write(kv_pb2.WatchRequest(prefix=b"k"))
    await call.read()
    await put_all(cluster, b"1")
    async with n3_switching_late(cluster, 2):
        await put_all(cluster, b"2")
    await put_all(cluster, b"3")
    assert history_in(await read_responses(call)) == {key: [b"1", b"2", b"3"] for key in KEYS}


@on_simulated_cluster()
async def test_token_of_the_children_resumes_on_a_node_that_switches_late(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The node must neither take the token for a foreign one, nor begin at its own present."""
    call = cluster.stub("n3").Watch()
    async with n3_switching_late(cluster, 2):
        await put_all(cluster, b"seen")
        async with kv.watch(prefix="k") as watch:
            pass
        await put_all(cluster, b"missed")
        await call.write(kv_pb2.WatchRequest(prefix=b"k", resume=watch.resume_token, resync=True))
        await asyncio.sleep(0.1)
    await until_settled(cluster)
    assert history_in(await read_responses(call)) == {key: [b"missed"] for key in KEYS}


@on_simulated_cluster()
async def test_mirror_keeps_its_keys_and_follows_every_child(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await put_all(cluster, b"old")
    async with kv.mirror(prefix="k") as mirror:
        await split(cluster, 4)
        assert (len(mirror), [mirror[key].value for key in KEYS]) == (4, [b"old"] * 4)
        await kv.delete(KEYS[1])
        await kv.put(KEYS[2], "new")
        await asyncio.sleep(0.5)
        assert {key: item.value for key, item in mirror.items()} == await values(kv)


@on_simulated_cluster()
async def test_mirror_misses_no_write_during_two_splits(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    async with kv.mirror(prefix="k") as mirror:
        numbers = itertools.count()

        async def write() -> None:
            number = next(numbers)
            await kv.txn().then(*(Put(key + b"/%d" % number, "v") for key in KEYS)).commit()

        async with repeating(write, pause_s=0.1):
            await split(cluster, 2)
            await split(cluster, 4)
        await asyncio.sleep(0.5)
        assert {key: item.value for key, item in mirror.items()} == await values(kv)


@on_simulated_cluster()
async def test_snapshot_that_a_split_interrupts_starts_again_in_each_child(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The unread rows exceed the credit, so the node has sent only some of them."""
    keys = sorted(spread(b"k", 12, 2))
    for key in keys:
        await kv.put(key, bytes(100_000))
    with patch.object(subscription, "CREDIT", 200_000):
        async with kv.watch(prefix="k", snapshot=True) as watch:
            first = await watch.next(1)
            await split(cluster, 2)
            events = [first, *await read_events(watch)]
    assert sorted({event.key for event in events if isinstance(event, Change)}) == keys
    assert sorted(event.shard for event in events if isinstance(event, Resync)) == [0, 1]
