"""Tests watches and mirrors through the SDK on a simulated cluster."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import patch

import pytest

from kvapi.v1 import kv_pb2
from kvclient import AsyncClient, AsyncWatch, Put, Resync, _outage, errors
from kvclient._async import subscription
from kvclient._async.connection import Connection
from kvnode import limits
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster


async def read_events(watch: AsyncWatch, quiet_s: float = 1.0) -> list[Any]:
    """Return the watch's events until none arrives for `quiet_s` seconds."""
    changes = []
    while (change := await watch.next(wait_timeout=quiet_s)) is not None:
        changes.append(change)
    return changes


def clear_event_buffers(cluster: SimulatedCluster, *names: str) -> None:
    """Clear the event buffers of the named nodes."""
    for replica in (replica for name in names for replica in cluster.node(name).replicas.values()):
        replica.machine.events.evict(1 << 60, replica.applied)


async def outdated_token(cluster: SimulatedCluster, kv: AsyncClient) -> bytes:
    """Return the resume token of a watch that has missed a put and a deletion."""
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
async def test_watch_delivers_only_matching_keys(
    cluster: SimulatedCluster, kv: AsyncClient, options: Any, keys: list[bytes]
) -> None:
    """The filter applies to both live events and the initial snapshot, on all shards."""
    async with kv.watch(**options) as events:
        await kv.put_many(dict.fromkeys((b"a", b"a\0", b"ab", b"a\xff", b"b", b"c"), "v"))
        async with kv.watch(**options, snapshot=True) as rows:
            for watch in (events, rows):
                assert sorted(change.key for change in await read_events(watch)) == keys


@on_simulated_cluster()
async def test_watch_options_select_event_kinds_and_values(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Two watches of the same key with different options do not affect each other."""
    async with (
        kv.watch("k", kinds="delete", with_previous=True) as deletions,
        kv.watch("k", keys_only=True) as keys,
    ):
        await kv.put("k", "v")
        await kv.delete("k")
        assert [(event.kind, event.previous.value) for event in await read_events(deletions)] == [
            ("delete", b"v")
        ]
        assert [(event.kind, event.value, event.previous) for event in await read_events(keys)] == [
            ("put", b"", None),
            ("delete", b"", None),
        ]


@on_simulated_cluster()
async def test_session_watch_starts_after_the_sessions_last_operation(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The watch delivers a change made between the session's write and the start of the watch."""
    session = kv.session()
    await session.put("k", "seen")
    await kv.put("k", "between")
    async with session.watch("k") as watch:
        assert [change.text for change in await read_events(watch)] == ["between"]


@on_simulated_cluster()
async def test_watch_resumes_on_the_replica_that_still_has_the_events(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """A resync is the last resort."""
    token = await outdated_token(cluster, kv)
    clear_event_buffers(cluster, "n1", "n2")
    async with kv.watch(prefix="", resume_token=token) as watch:
        assert [(event.kind, event.node) for event in await read_events(watch)] == [
            ("put", "n3"),
            ("delete", "n3"),
        ]


@on_simulated_cluster()
async def test_watch_resyncs_the_changed_keys_when_no_replica_has_the_events(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """With `resync=False` the watch fails instead. Using a `Resync` as a change raises a helpful error."""
    token = await outdated_token(cluster, kv)
    clear_event_buffers(cluster, "n1", "n2", "n3")
    with pytest.raises(errors.Compacted):
        await kv.watch(prefix="", resume_token=token, resync=False).open()
    async with kv.watch(prefix="", resume_token=token) as watch:
        put, resync = await read_events(watch)
    assert (put.key, put.cause) == (b"changed", "snapshot")
    assert [key for key in ("same", "changed", "gone") if resync.is_gone(key)] == ["gone"]
    with pytest.raises(AttributeError, match=r"use kv\.mirror"):
        _ = resync.key


@on_simulated_cluster(shards=4)
async def test_resync_in_a_namespace_finds_the_deleted_keys(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The shard of a key depends on its prefix."""
    app = kv.namespace("app/")
    keys = [str(number) for number in range(20)]
    await app.put_many(dict.fromkeys(keys, "1"))
    async with app.watch(prefix="") as watch:
        await app.delete_many(keys[:10])
    await asyncio.sleep(1)
    clear_event_buffers(cluster, "n1", "n2", "n3")
    async with app.watch(prefix="", resume_token=watch.resume_token) as resumed:
        resyncs = await read_events(resumed)
    assert [key for key in keys if any(resync.is_gone(key) for resync in resyncs)] == keys[:10]


@on_simulated_cluster()
async def test_unread_watch_does_not_block_other_watches(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The slow watch buffers no more than its credit in the client, and misses no event."""
    monkeypatch.setattr(subscription, "CREDIT", 8 * 1024)
    async with kv.watch("k") as slow, kv.watch("k") as quick:
        for number in range(100):
            await kv.put("k", str(number))
            assert (await quick.next(wait_timeout=1)).text == str(number)
        await asyncio.sleep(10)
        assert len(slow._unread) <= 8
        assert [change.text for change in await read_events(slow)] == [str(number) for number in range(100)]


@on_simulated_cluster()
async def test_slowly_read_snapshot_keeps_the_event_buffer_bounded(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The event buffer may grow to twice its limit (invariant 40).

    Then the snapshot restarts, but only if one of its own keys has changed.
    """
    monkeypatch.setattr(subscription, "CREDIT", 1)
    monkeypatch.setattr(limits, "WATCH_PAGE_EVENTS_MAX", 1)
    watches = cluster.node("n1").serving.watches
    watches.history_size_bytes_max = 100_000
    await kv.put_many({"a1": "", "a2": "", "a3": ""})
    for count, key, resyncs in ((15, "a3", 0), (30, "a3", 1), (30, "b", 0)):
        async with kv.watch(prefix="a", snapshot=True) as watch:
            await kv.put(key, "")
            await kv.put_many({f"other{count}/{number}": bytes(10_000) for number in range(count)})
            await asyncio.sleep(0.2)
            assert watches.history_size_bytes <= 200_000
            assert sum(isinstance(event, Resync) for event in await read_events(watch)) == resyncs
    assert watches.history_size_bytes <= 100_000


@on_simulated_cluster()
async def test_watch_fails_over_when_its_node_hangs(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """The client switches nodes after three missed progress notifications."""
    async with kv.watch("k") as watch:
        cluster.leader().group.pause()
        began = cluster.loop.now
        await kv.put("k", "v")
        assert (await watch.next()).text == "v"
        assert cluster.loop.now - began < 3.5


@on_simulated_cluster(shards=2)
async def test_copy_of_a_mirror_finds_the_same_keys_as_the_mirror(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    await kv.put("f/a", "1")
    async with kv.mirror("f/") as flags:
        snapshot = flags.copy()
        for view in (flags, snapshot):
            for key in ("f/a", b"f/a"):
                assert view[key].text == view.get(key, "0").text == "1"
                assert key in view
                assert key in view.keys()  # noqa: SIM118
                assert (key, view[key]) in view.items()
            assert (view.get("f/b"), view.get("f/b", "0").json(), list(view)) == (None, 0, [b"f/a"])
        await kv.put("f/b", "2")
        await flags.wait_for(lambda: "f/b" in flags, wait_timeout=10)
        views: Any = (flags.copy(), flags.keys(), flags.items(), flags.values())
        assert [list(reversed(view)) for view in views] == [list(view)[::-1] for view in views]
    assert (len(snapshot), "f/b" in snapshot) == (1, False)


@on_simulated_cluster(shards=2)
async def test_mirror_stays_readable_during_an_outage_and_reports_its_staleness(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """The mirror catches up when the cluster is back."""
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


@pytest.mark.parametrize("still_down", ["n1", "n2", "n3"])
@on_simulated_cluster()
async def test_watch_probes_rarely_during_a_long_outage_and_finds_any_node_that_returns(
    cluster: SimulatedCluster, kv: AsyncClient, still_down: str
) -> None:
    async with kv.watch("k") as watch:
        for sim in cluster.nodes.values():
            sim.kill()
        await asyncio.sleep(20)
        fetch = Connection.fetch_topology
        with patch.object(Connection, "fetch_topology", autospec=True, side_effect=fetch) as probes:
            await asyncio.sleep(30)
        assert 12 <= probes.call_count <= 19
        assert len({call.args[0].address for call in probes.call_args_list}) == len(cluster.nodes)
        returned = [name for name in cluster.nodes if name != still_down]
        for name in returned:
            cluster.nodes[name].start()
        await asyncio.sleep(5)
        await cluster.stub(returned[0]).Put(kv_pb2.PutRequest(key=b"k", value=b"v"), timeout=5)
        assert (await watch.next(wait_timeout=5)).text == "v"


@pytest.mark.parametrize("still_down", ["n1", "n2", "n3"])
@on_simulated_cluster()
async def test_new_watch_does_not_wait_for_the_next_probe_of_an_outage(
    cluster: SimulatedCluster, kv: AsyncClient, still_down: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_outage, "INTERVAL_S_MIN", 100.0)
    monkeypatch.setattr(_outage, "INTERVAL_S_MAX", 100.0)
    async with kv.watch("k"):
        for sim in cluster.nodes.values():
            sim.kill()
        await asyncio.sleep(20)
        for name in sorted(cluster.nodes.keys() - {still_down}):
            cluster.nodes[name].start()
        await asyncio.sleep(5)
        async with kv.watch("other", timeout=3):
            pass


@pytest.mark.parametrize("outage_s", [15, 16, 17, 18])
@on_simulated_cluster(nodes=1)
async def test_new_watch_connects_to_a_node_that_has_just_refused_a_probe(
    cluster: SimulatedCluster, kv: AsyncClient, outage_s: int
) -> None:
    async with kv.watch("k"):
        cluster.nodes["n1"].kill()
        await asyncio.sleep(outage_s)
        cluster.nodes["n1"].start()
        await (await cluster.client("fresh")).put("k", "1")
        async with kv.watch("other", timeout=0.3):
            pass


@on_simulated_cluster()
async def test_closing_a_watch_wakes_its_consumer(cluster: SimulatedCluster, kv: AsyncClient) -> None:
    """The consumer gets None if the watch was closed, and an error if the client was closed."""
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
async def test_watch_with_invalid_arguments_is_rejected_immediately(
    cluster: SimulatedCluster, kv: AsyncClient, options: Any
) -> None:
    """The SDK detects some of these errors, and the node detects the others."""
    began = cluster.loop.now
    with pytest.raises(errors.InvalidArgument):
        await kv.watch(**options).open()
    assert cluster.loop.now - began < 0.1


@on_simulated_cluster(nodes=1, shards=3)
async def test_watch_that_fails_to_open_keeps_the_token_of_all_shards(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Some shards have already responded when the open fails."""
    async with kv.watch(prefix="") as watch:
        token = kv_pb2.SessionToken.FromString(watch.resume_token)
    token.positions[2].revision += 1_000
    watch = kv.watch(prefix="", resume_token=token.SerializeToString(), resync=False)
    with pytest.raises(errors.Compacted):
        await watch.open()
    assert watch.resume_token == token.SerializeToString()


@pytest.mark.parametrize("reachable", ["n1", "n2", "n3"])
@on_simulated_cluster()
async def test_watch_with_resync_that_times_out_opening_does_not_raise_compacted(
    cluster: SimulatedCluster, kv: AsyncClient, reachable: str
) -> None:
    """One node no longer has the events, and the others are unreachable.

    A `Compacted` error would make a lock's waiter fail.
    """
    token = await outdated_token(cluster, kv)
    clear_event_buffers(cluster, reachable)
    cluster.network.partition(["c"], [name for name in cluster.nodes if name != reachable])
    with pytest.raises(errors.DeadlineExceeded):
        await kv.watch(prefix="", resume_token=token, timeout=0.3).open()
