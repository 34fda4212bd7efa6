"""Watches and mirrors as applications use them: the SDK on whole nodes, in virtual time."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, AsyncWatch, Put, Resync, errors
from kvclient._async import subscription
from kvnode import limits
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


async def told(watch: AsyncWatch, quiet_s: float = 1.0) -> list[Any]:
    """All that comes, until nothing does for a while."""
    changes = []
    while (change := await watch.next(wait_timeout=quiet_s)) is not None:
        changes.append(change)
    return changes


def forget(cluster: SimulatedCluster, *names: str) -> None:
    """These nodes have no history any more."""
    for replica in (replica for name in names for replica in cluster.node(name).replicas.values()):
        replica.machine.events.forget(1 << 60, replica.applied)


async def missed(cluster: SimulatedCluster, kv: AsyncClient) -> bytes:
    """The token of a watch that has missed a put and a deletion."""
    await kv.put_many({"same": "1", "changed": "1", "gone": "1"})
    async with kv.watch(prefix="") as watch:
        await kv.txn().then(Put("changed", "2")).commit()
        await kv.delete("gone")
    await asyncio.sleep(0.1)
    return watch.resume_token


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "keys"),
    [
        ({"key": "a"}, [b"a"]),
        ({"prefix": "a"}, [b"a", b"a\0", b"ab", b"a\xff"]),
        ({"prefix": b"a\xff"}, [b"a\xff"]),
        ({"start": "ab", "end": "c"}, [b"ab", b"a\xff", b"b"]),
        ({"start": "b"}, [b"b", b"c"]),
        ({"prefix": "a", "start": "b"}, []),
    ],
)
@on_simulated_cluster(shards=3)
async def test_watch_of_some_keys_tells_of_no_others(
    cluster: SimulatedCluster, kv: AsyncClient, options: Any, keys: list[bytes]
) -> None:
    """As events and as rows, from all shards."""
    async with kv.watch(**options) as events:
        await kv.put_many(dict.fromkeys((b"a", b"a\0", b"ab", b"a\xff", b"b", b"c"), "v"))
        async with kv.watch(**options, snapshot=True) as rows:
            for watch in (events, rows):
                assert sorted(change.key for change in await told(watch)) == keys


@on_simulated_cluster()
async def test_watch_with_options_gets_kinds_and_values_as_asked(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Watches of the same key share nothing that they do not both want."""
    async with (
        kv.watch("k", kinds="delete", with_previous=True) as deletions,
        kv.watch("k", keys_only=True) as keys,
    ):
        await kv.put("k", "v")
        await kv.delete("k")
        assert [(one.kind, one.previous.value) for one in await told(deletions)] == [("delete", b"v")]
        assert [(one.kind, one.value, one.previous) for one in await told(keys)] == [
            ("put", b"", None),
            ("delete", b"", None),
        ]


@on_simulated_cluster()
async def test_watch_of_a_session_begins_behind_what_that_has_read(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Read, then watch: nothing in between is missed."""
    session = kv.session()
    await session.put("k", "seen")
    await kv.put("k", "between")
    async with session.watch("k") as watch:
        assert [change.text for change in await told(watch)] == ["between"]


@on_simulated_cluster()
async def test_watch_whose_history_one_replica_has_goes_on_there(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Rows are the last resort."""
    token = await missed(cluster, kv)
    forget(cluster, "n1", "n2")
    async with kv.watch(prefix="", resume_token=token) as watch:
        assert [(one.kind, one.node) for one in await told(watch)] == [("put", "n3"), ("delete", "n3")]


@on_simulated_cluster()
async def test_watch_whose_history_nobody_has_gets_what_is_different(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Or an error, if it prefers one; and who takes a `Resync` for a change hears what to do."""
    token = await missed(cluster, kv)
    forget(cluster, "n1", "n2", "n3")
    with pytest.raises(errors.Compacted):
        await kv.watch(prefix="", resume_token=token, resync=False).open()
    async with kv.watch(prefix="", resume_token=token) as watch:
        put, resync = await told(watch)
    assert (put.key, put.cause) == (b"changed", "snapshot")
    assert [key for key in ("same", "changed", "gone") if resync.is_gone(key)] == ["gone"]
    with pytest.raises(AttributeError, match=r"use kv\.mirror"):
        _ = resync.key


@on_simulated_cluster()
async def test_watch_that_is_not_read_holds_up_no_other(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It keeps no more than its credit in this process, and misses nothing."""
    monkeypatch.setattr(subscription, "CREDIT", 8 * 1024)
    async with kv.watch("k") as slow, kv.watch("k") as quick:
        for number in range(100):
            await kv.put("k", str(number))
            assert (await quick.next(wait_timeout=1)).text == str(number)
        await asyncio.sleep(10)
        assert len(slow._unread) <= 8
        assert [change.text for change in await told(slow)] == [str(number) for number in range(100)]


@on_simulated_cluster()
async def test_snapshot_that_is_read_slowly_keeps_its_history_within_bounds(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Invariant 21: twice the usual memory at most, then it begins again."""
    monkeypatch.setattr(subscription, "CREDIT", 1)
    monkeypatch.setattr(limits, "WATCH_PAGE_EVENTS_MAX", 1)
    watches = cluster.node("n1").serving.watches
    watches.history_size_bytes_max = 100_000
    await kv.put_many({"a1": "", "a2": "", "a3": ""})
    for count, resyncs in ((15, 0), (30, 1)):
        async with kv.watch(prefix="a", snapshot=True) as watch:
            await kv.put_many({f"other{count}/{number}": bytes(10_000) for number in range(count)})
            await asyncio.sleep(0.2)
            assert watches.history_size_bytes <= 200_000
            assert sum(isinstance(one, Resync) for one in await told(watch)) == resyncs
    assert watches.history_size_bytes <= 100_000


@on_simulated_cluster()
async def test_watch_whose_node_hangs_goes_on_elsewhere(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Three marks are missed."""
    async with kv.watch("k") as watch:
        cluster.leader().group.pause()
        began = cluster.loop.now
        await kv.put("k", "v")
        assert (await watch.next()).text == "v"
        assert cluster.loop.now - began < 3.5


@on_simulated_cluster(shards=2)
async def test_mirror_without_a_cluster_is_there_and_says_how_stale(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """And follows again when the cluster is back."""
    await kv.put_many({"f/a": "1", "f/b": "2", "other": "3"})
    async with kv.mirror("f/") as flags:
        assert (list(flags), flags.get("other"), flags.stale_for < 2) == ([b"f/a", b"f/b"], None, True)
        for sim in cluster.nodes.values():
            sim.kill()
        await asyncio.sleep(20)
        assert (flags["f/a"].text, flags.stale_for >= 20) == ("1", True)
        with pytest.raises(errors.KvError):
            await kv.mirror("f/").open()
        await cluster.start()
        await kv.delete("f/a", timeout=30)
        await flags.wait_for(lambda: "f/a" not in flags, wait_timeout=10)
        await cluster.until(lambda: flags.stale_for < 2, within=10)


@on_simulated_cluster()
async def test_watch_that_is_closed_lets_its_consumer_go(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """Quietly; with an error where it was the client that was closed."""
    first = await kv.watch("k").open()
    second = await kv.watch("k").open()
    waiting = [asyncio.ensure_future(watch.next()) for watch in (first, second)]
    await asyncio.sleep(1)
    await first.close()
    assert await waiting[0] is None
    await kv.close()
    with pytest.raises(errors.ClientClosed):
        await waiting[1]
    await cluster.until(lambda: not cluster.node("n1").serving.watches.streams, within=1)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"key": "k", "prefix": "k"},
        {"key": "k", "kinds": "gone"},
        {"key": "k", "resume_token": b"\xff"},
        {"key": "k", "max_staleness": 0.1},
    ],
)
@on_simulated_cluster(nodes=1)
async def test_watch_with_wrong_arguments_is_refused_at_once(
    cluster: SimulatedCluster, kv: AsyncClient, options: Any
) -> None:
    """Whether the client sees it or the node."""
    began = cluster.loop.now
    with pytest.raises(errors.InvalidArgument):
        await kv.watch(**options).open()
    assert cluster.loop.now - began < 0.1


@on_simulated_cluster(nodes=1, shards=3)
async def test_watch_that_fails_to_open_keeps_the_token_of_all_shards(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Some shards have answered by then."""
    async with kv.watch(prefix="") as watch:
        token = kv_pb2.SessionToken.FromString(watch.resume_token)
    token.positions[2].revision += 1_000
    watch = kv.watch(prefix="", resume_token=token.SerializeToString(), resync=False)
    with pytest.raises(errors.Compacted):
        await watch.open()
    assert watch.resume_token == token.SerializeToString()


@pytest.mark.parametrize("reachable", ["n1", "n2", "n3"])
@on_simulated_cluster()
async def test_watch_with_resync_that_opens_too_slowly_is_not_told_compacted(
    cluster: SimulatedCluster, kv: AsyncClient, reachable: str
) -> None:
    """One node has forgotten the history, and the others are silent. A lock's waiter would fail on `Compacted`."""
    token = await missed(cluster, kv)
    forget(cluster, reachable)
    cluster.network.partition(["c"], [name for name in cluster.nodes if name != reachable])
    with pytest.raises(errors.DeadlineExceeded):
        await kv.watch(prefix="", resume_token=token, timeout=0.3).open()
