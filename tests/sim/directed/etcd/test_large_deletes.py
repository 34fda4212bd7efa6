"""Tests that clients see a deletion in steps as one change, whatever happens between them (invariant 36)."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvapi.v1 import etcd_pb2 as pb
from kvclient import AsyncClient
from kvnode import limits, rules
from kvnode.codec.messages import KeyspaceChanges, KeyspaceDeletion
from kvnode.errors import Overloaded
from kvnode.etcd import gateway, handlers, watcher
from kvnode.etcd import watch as etcd_watch
from kvnode.membership.unsafe_recovery import force_new_cluster, read_survivor
from kvnode.protocol.eventual.write import Write
from kvnode.runtime.shard_gc import ShardGc
from kvnode.scheduling.scheduler import Scheduler
from kvnode.shard.row_layout import DATA
from kvnode.storage.wal import Wal
from kvnode.types import Origin
from kvnode.watch.event_batch import Budget
from kvnode.watch.watcher_group import WatcherGroup
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.directed.etcd.caller import (
    ALL,
    NAME,
    PREFIX,
    Caller,
    EtcdError,
    Stream,
    create,
    keyspace_on,
    shard_in,
)
from tests.sim.directed.etcd.test_keyspace_backups import salvaged
from tests.sim.directed.etcd.test_keyspace_replicas import flush, without_replica
from tests.sim.machine import EPOCH_MS
from tests.sim.restores import in_cluster, in_restored_cluster, take_backup
from tests.sim.trace_hash import checker_disabled
from tests.support.keyspaces import delete_op, put_op

KEYS = [b"k%02d" % number for number in range(40)]
RANGE: dict[str, Any] = {"key": b"k", "range_end": b"l"}
REVISION = 3
"""The revision of the deletion."""
TIMED_OUT = "request timed out"


class Steps:
    """Stops the leaders from proposing steps while half of `KEYS` are deleted."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.is_paused = True
        continue_deletions = ShardGc._continue_deletions

        def maybe_continue(gc: ShardGc, shard: int) -> None:
            machine = gc._driver.replicas[shard].machine
            keyspaces = machine.keyspaces.by_name.values()
            if not self.is_paused or all(each.info.keys > 25 for each in keyspaces):
                continue_deletions(gc, shard)

        monkeypatch.setattr(ShardGc, "_continue_deletions", maybe_continue)

    async def begin(self, cluster: SimulatedCluster, call: Any) -> asyncio.Future[Any]:
        """Start a call, and return it when all replicas have applied a part of its deletion."""
        task: asyncio.Future[Any] = asyncio.ensure_future(call)
        await asyncio.sleep(0.6)
        assert keyspace_on(cluster, cluster.leader(shard_in(cluster)).name).has_partial_revision
        assert not task.done()
        return task


@pytest.fixture
def steps(monkeypatch: pytest.MonkeyPatch) -> Steps:
    """Make a step delete five keys, and a watcher read three events at a time."""
    monkeypatch.setattr(rules, "KEYSPACE_DELETE_WORK_MAX", 24)
    monkeypatch.setattr(watcher, "EXAMINED_PER_BATCH_MAX", 3)
    return Steps(monkeypatch)


async def filled(cluster: SimulatedCluster, node: str = "n1") -> Caller:
    """Create a keyspace with `KEYS`, which are attached to lease 7, and the key "other"."""
    etcd = await create(cluster, node)
    await etcd.call("LeaseGrant", ID=7, TTL=600)
    await etcd.call("Txn", success=[*(put_op(key, key, lease=7) for key in KEYS), put_op(b"other")])
    return etcd


def keys_of(kvs: Any) -> list[bytes]:
    return [kv.key for kv in kvs]


def assert_whole_deletion(response: Any) -> None:
    """Require that one response of a watch has all events of the deletion."""
    found = [(event.type, event.kv.key, event.kv.mod_revision) for event in response.events]
    assert found == [(pb.EtcdEvent.DELETE, key, REVISION) for key in KEYS]


@on_simulated_cluster()
async def test_no_read_sees_a_part_of_the_deletion(
    cluster: SimulatedCluster, kv: AsyncClient, steps: Steps
) -> None:
    etcd = await filled(cluster)
    follower = Caller(cluster, "n2")
    await etcd.call("LeaseGrant", ID=8, TTL=2)
    delete = await steps.begin(cluster, etcd.call("DeleteRange", **RANGE))
    reads: list[Any] = [
        follower.call("Range", **RANGE),
        follower.call("Range", **RANGE, serializable=True),
        follower.call("Range", **RANGE, serializable=True, revision=REVISION - 1),
        etcd.call("LeaseTimeToLive", ID=7, keys=True),
        kv.get(PREFIX + KEYS[-1]),
        kv.count(prefix=PREFIX + b"k"),
        follower.put(b"later"),
    ]
    waiting = [asyncio.ensure_future(read) for read in reads]
    unaffected = await follower.call("Range", key=b"other", serializable=True)
    assert (unaffected.count, unaffected.header.revision) == (1, REVISION - 1)
    renewals = follower.stream("LeaseKeepAlive")
    for _ in range(3):
        assert await renewals.renew(8) == 2
        await asyncio.sleep(1)
    assert not any(read.done() for read in waiting)
    steps.is_paused = False
    present, stale, past, lease, native, count, later = await asyncio.gather(*waiting)
    assert (present.count, stale.count, keys_of(past.kvs), list(lease.keys)) == (0, 0, KEYS, [])
    assert (native, count, later) == (None, 0, REVISION + 1)
    assert ((await delete).deleted, (await delete).header.revision) == (len(KEYS), REVISION)


@pytest.mark.interpreted
@on_simulated_cluster(nodes=1)
async def test_running_read_does_not_continue_during_the_deletion(
    cluster: SimulatedCluster, kv: AsyncClient, steps: Steps, monkeypatch: pytest.MonkeyPatch
) -> None:
    etcd = await filled(cluster)
    monkeypatch.setattr(rules, "KEYSPACE_SLICE_COST", 1)
    with monkeypatch.context() as patch:
        turns: list[Any] = []
        patch.setattr("kvnode.etcd.operations.LargeReads.add", lambda *arguments: turns.append(arguments))
        read = asyncio.ensure_future(etcd.call("Range", **RANGE, revision=REVISION - 1))
        await cluster.until(lambda: turns)
        delete = await steps.begin(cluster, etcd.call("DeleteRange", **RANGE))
    group = cluster.nodes["n1"].group
    assert group is not None
    reads, waiting = turns[0]
    group.run(lambda: reads.add(waiting))
    await asyncio.sleep(0.5)
    steps.is_paused = False
    assert keys_of((await read).kvs) == KEYS
    await delete


@on_simulated_cluster(nodes=4)
async def test_every_watch_gets_the_deletion_in_one_response(
    cluster: SimulatedCluster, kv: AsyncClient, steps: Steps, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_watch, "FRAGMENT_SIZE_BYTES", 40)
    remote = await filled(cluster, without_replica(cluster))
    etcd = Caller(cluster, cluster.leader().name)
    watches = [await etcd.watch(), await remote.watch()]
    fragmented = await etcd.watch(fragment=True)
    delete = await steps.begin(cluster, remote.call("DeleteRange", **RANGE, prev_kv=True))
    watches.append(await etcd.watch(start_revision=REVISION))
    watches[0].send(pb.EtcdWatchRequest(progress_request={}))
    progress = await watches[0].next()
    assert (progress.header.revision, len(progress.events)) == (REVISION - 1, 0)
    steps.is_paused = False
    assert [(item.key, item.value) for item in (await delete).prev_kvs] == [(key, key) for key in KEYS]
    watches.append(await etcd.watch(start_revision=REVISION))
    for watch in watches:
        assert_whole_deletion(await watch.next())
    joined = await fragmented.next()
    while joined.fragment:
        joined.fragment = False
        joined.MergeFrom(fragment := await fragmented.next())
        assert sum(event.ByteSize() for event in fragment.events) < 40
    assert_whole_deletion(joined)


@on_simulated_cluster(nodes=1)
async def test_watch_that_cannot_hold_the_revision_is_told_to_list_again(
    cluster: SimulatedCluster, kv: AsyncClient, steps: Steps, monkeypatch: pytest.MonkeyPatch
) -> None:
    etcd = await filled(cluster)
    watch = await etcd.watch()
    monkeypatch.setattr(limits, "KEYSPACE_RESPONSES_SIZE_BYTES_MAX", 100)
    steps.is_paused = False
    await etcd.call("DeleteRange", **RANGE)
    response = await watch.next()
    assert (response.canceled, response.compact_revision) == (True, REVISION + 1)


@pytest.mark.parametrize("change", ["delete", "revoke", "replace", "compact"])
@on_simulated_cluster(nodes=1)
async def test_list_of_a_lease_has_no_part_of_a_deletion_between_its_turns(
    cluster: SimulatedCluster, kv: AsyncClient, steps: Steps, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    etcd = await filled(cluster)
    steps.is_paused = False
    monkeypatch.setattr(handlers, "LISTED_PER_TURN", 3)
    turns: list[str] = []
    has_changed: list[bool] = []
    reserve = Scheduler.reserve

    async def pause_after_first_part(queue: Scheduler, user: str, kind: str, work: int, *_: Any) -> None:
        turns.append(kind)
        while turns.count("leases") == 2 and not has_changed:
            await asyncio.sleep(0.01)
        await reserve(queue, user, kind, work)

    monkeypatch.setattr(Scheduler, "reserve", pause_after_first_part)
    listing = asyncio.ensure_future(etcd.call("LeaseTimeToLive", ID=7, keys=True))
    await cluster.until(lambda: turns.count("leases") == 2)
    await (etcd.call("LeaseRevoke", ID=7) if change == "revoke" else etcd.call("DeleteRange", **RANGE))
    if change == "replace":
        await etcd.call("Txn", success=[put_op(key, lease=7) for key in (KEYS[20], b"new", b"other")])
    elif change == "compact":
        await etcd.call("Compact", revision=await etcd.put(b"other"))
    has_changed.append(True)
    assert list((await listing).keys) == ([] if change == "compact" else KEYS)


@on_simulated_cluster(nodes=1)
async def test_list_of_a_lease_that_has_waited_for_its_turn_names_the_revision_of_its_keys(
    cluster: SimulatedCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    etcd = await filled(cluster)
    reserve = Scheduler.reserve

    async def reserve_late(queue: Scheduler, user: str, kind: str, work: int, *_: Any) -> None:
        await asyncio.sleep(0.5 if kind == "leases" else 0)
        await reserve(queue, user, kind, work)

    monkeypatch.setattr(Scheduler, "reserve", reserve_late)
    listing = asyncio.ensure_future(etcd.call("LeaseTimeToLive", ID=7, keys=True))
    await asyncio.sleep(0.2)
    revision = await etcd.put(b"new", lease=7)
    response = await listing
    assert (b"new" in response.keys) == (response.header.revision >= revision)


JSON_RANGE = {"key": "aw==", "range_end": "bA=="}
"""`RANGE` in base64."""


@on_simulated_cluster(nodes=1)
async def test_watch_of_the_gateway_that_cannot_carry_the_revision_is_told_to_list_again(
    cluster: SimulatedCluster, kv: AsyncClient, steps: Steps, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After any other error, its client would resume at the same revision, and fail again."""
    etcd = await filled(cluster)
    monkeypatch.setattr(gateway, "RESPONSE_SIZE_BYTES_MAX", 200)
    watch = etcd.post("watch", {"create_request": {**JSON_RANGE, "start_revision": REVISION}})
    steps.is_paused = False
    await etcd.call("DeleteRange", **RANGE)
    await cluster.until(lambda: b"error" in watch.received or b"canceled" in watch.received)
    assert b'"compact_revision":"%d"' % (REVISION + 1) in watch.received


@pytest.mark.parametrize(
    ("path", "body", "error"),
    [
        ("kv/deleterange", {**JSON_RANGE, "prev_kv": True}, TIMED_OUT),
        ("kv/txn", {"success": [{"request_delete_range": {**JSON_RANGE, "prev_kv": True}}]}, TIMED_OUT),
        ("kv/txn", {"success": [{"request_range": JSON_RANGE}]}, "in pages"),
    ],
)
@on_simulated_cluster(nodes=1)
async def test_gateway_does_not_report_a_delete_with_too_many_deleted_keys_as_refused(
    cluster: SimulatedCluster,
    kv: AsyncClient,
    steps: Steps,
    monkeypatch: pytest.MonkeyPatch,
    path: str,
    body: Any,
    error: str,
) -> None:
    """Invariant 12."""
    etcd = await filled(cluster)
    monkeypatch.setattr(gateway, "RESPONSE_SIZE_BYTES_MAX", 200)
    steps.is_paused = False
    client = etcd.post(path, body)
    await cluster.until(lambda: b'"error"' in client.received)
    assert error.encode() in client.received.partition(b'"error"')[2]
    assert keyspace_on(cluster).info.keys == (1 if error == TIMED_OUT else len(KEYS) + 1)


@pytest.mark.parametrize("fault", ["crash", "partition", "transfer"])
@on_simulated_cluster()
async def test_next_leader_finishes_the_deletion_and_the_client_gets_its_response(
    cluster: SimulatedCluster, kv: AsyncClient, steps: Steps, fault: str
) -> None:
    etcd = await filled(cluster, "n1" if fault == "transfer" else "n2")
    watch = await Caller(cluster, "n3").watch(filters=["NOPUT"])
    operations = [delete_op(**RANGE, prev_kv=True), put_op(b"other", b"new")]
    delete = await steps.begin(cluster, etcd.call("Txn", success=operations))
    if fault == "crash":
        cluster.nodes["n1"].kill()
    elif fault == "partition":
        cluster.cut_off("n1")
    else:
        await cluster.transfer(0, "n3")
    steps.is_paused = False
    response = await delete
    deleted = response.responses[0].response_delete_range
    assert (response.header.revision, deleted.deleted, keys_of(deleted.prev_kvs)) == (REVISION, 40, KEYS)
    assert_whole_deletion(await watch.next())
    listed = await etcd.list()
    assert (listed.header.revision, [(item.key, item.version) for item in listed.kvs]) == (
        REVISION,
        [(b"other", 2)],
    )


@on_simulated_cluster()
async def test_restart_and_snapshot_carry_the_deletion_of_a_lease(
    cluster: SimulatedCluster, kv: AsyncClient, steps: Steps
) -> None:
    etcd = await filled(cluster)
    await asyncio.sleep(0.5)
    watch = await Caller(cluster, "n3").watch()
    cluster.cut_off("n3")
    revoke = await steps.begin(cluster, etcd.call("LeaseRevoke", ID=7))
    await flush(cluster, "n1", "n2")
    cluster.network.heal()
    await cluster.until(lambda: cluster.node("n3").peers.snapshots.installed)
    cluster.nodes["n2"].kill()
    cluster.nodes["n2"].start()
    await cluster.transfer(0, "n3")
    assert all(keyspace_on(cluster, name).has_partial_revision for name in cluster.nodes)
    steps.is_paused = False
    assert (await revoke).header.revision == REVISION
    assert_whole_deletion(await watch.next())
    assert keys_of((await Caller(cluster, "n2").list()).kvs) == [b"other"]


@pytest.mark.parametrize("node", ["n1", "n2"])
@on_simulated_cluster()
async def test_error_after_the_first_entry_is_not_definite(
    cluster: SimulatedCluster, kv: AsyncClient, steps: Steps, node: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The write cannot wait for its result, which would otherwise be reported as `too many requests`."""
    etcd = await filled(cluster, node)
    etcd.timeout = 1
    monkeypatch.setattr(limits, "LOCK_WAITERS_PER_SHARD_MAX", 0)
    with pytest.raises(EtcdError, match=TIMED_OUT):
        await etcd.call("DeleteRange", **RANGE)
    steps.is_paused = False
    await cluster.until(lambda: keyspace_on(cluster, node).info.revision == REVISION)


@pytest.mark.parametrize("call", [("DeleteRange", RANGE), ("LeaseRevoke", {"ID": 7})], ids=["range", "lease"])
@pytest.mark.parametrize("take", [take_backup, salvaged])
def test_backup_contains_the_whole_deletion(steps: Steps, take: Any, call: Any) -> None:
    async def before(cluster: SimulatedCluster, kv: AsyncClient) -> Any:
        etcd = await filled(cluster)
        delete = await steps.begin(cluster, etcd.call(call[0], **call[1]))
        delete.cancel()
        return await take(cluster)

    async def after(cluster: SimulatedCluster) -> None:
        assert keys_of((await Caller(cluster).list()).kvs) == [b"other"]

    in_restored_cluster(in_cluster(before), after)


def test_forced_cluster_blocks_no_more_writes_than_one_entry_may_apply(steps: Steps) -> None:
    """The recovery sequences all writes up to a gap, although the deletion has locked them (invariant 48)."""

    async def test(cluster: SimulatedCluster, kv: AsyncClient) -> None:
        etcd = await filled(cluster)
        (await steps.begin(cluster, etcd.call("DeleteRange", **RANGE))).cancel()
        shard = shard_in(cluster)
        for machine in cluster.nodes.values():
            machine.kill()
        survivor = cluster.nodes["n3"]
        wal = Wal(survivor.disk, cluster.config.storage.segment_size_bytes)
        found = read_survivor(wal, survivor.store, "data")
        count = rules.ENTRY_WORK_MAX // rules.WRITE_COST + 1
        found.recovered.shard(shard).eventual.extend(
            Write(Origin("n1", 1), 2 * number, 1, 0, PREFIX + b"sum", 1) for number in range(1, count + 1)
        )
        force_new_cluster(found, wal, survivor.store, 8, EPOCH_MS + int(cluster.loop.now * 1000), False)
        wal.close()
        survivor.start()
        assert cluster.node("n3").replicas[shard].machine.eventual.blocked.work < rules.ENTRY_WORK_MAX
        listed = await Caller(cluster, "n3").call("Range", **ALL)
        assert (keys_of(listed.kvs), listed.kvs[-1].value) == ([b"other", b"sum"], b"%d" % count)

    with checker_disabled():  # The recovery loses committed entries on purpose.
        in_cluster(test, nodes=3)


def test_forced_cluster_finishes_the_deletion_without_its_history(steps: Steps) -> None:
    async def test(cluster: SimulatedCluster, kv: AsyncClient) -> None:
        etcd = await filled(cluster)
        (await steps.begin(cluster, etcd.call("DeleteRange", **RANGE))).cancel()
        for machine in cluster.nodes.values():
            machine.kill()
        survivor = cluster.nodes["n3"]
        wal = Wal(survivor.disk, cluster.config.storage.segment_size_bytes)
        found = read_survivor(wal, survivor.store, "data")
        force_new_cluster(found, wal, survivor.store, 8, EPOCH_MS + int(cluster.loop.now * 1000), False)
        wal.close()
        steps.is_paused = False
        survivor.start()
        etcd = Caller(cluster, "n3")
        listed = await etcd.call("Range", **ALL)
        revision = listed.header.revision
        assert (keys_of(listed.kvs), revision > REVISION) == ([b"other"], True)
        assert (await (await etcd.watch(start_revision=revision)).next()).compact_revision == revision + 1
        assert await etcd.put(b"a") == revision + 1
        assert await (await etcd.watch(start_revision=revision + 1)).revisions(revision + 1) == [revision + 1]

    with checker_disabled():  # The recovery loses committed entries on purpose.
        in_cluster(test, nodes=3)


async def watch_of(etcd: Caller, **fields: Any) -> Stream:
    """Open a stream with one watch of a key or a range."""
    stream = etcd.stream("Watch")
    stream.send(pb.EtcdWatchRequest(create_request=pb.EtcdWatchCreateRequest(**fields)))
    assert (await stream.next()).created
    return stream


def local_watcher(cluster: SimulatedCluster, user: str = "", **fields: Any) -> watcher.KeyspaceWatcher:
    """Return a watcher on n1 that starts at `REVISION`, and reads only when the test asks it to."""
    group = cluster.node("n1").serving.watches.watcher_group(shard_in(cluster))
    assert group is not None
    watch_filter = watcher.filter_of(NAME, KeyspaceChanges(**fields))
    return watcher.KeyspaceWatcher(group, keyspace_on(cluster), watch_filter, REVISION, lambda: None, user)


def next_batch(reader: watcher.KeyspaceWatcher) -> watcher.Changes:
    """Read until there are events."""
    batch = next(filter(None, (reader.read(Budget()) for _ in KEYS)), None)
    assert batch is not None
    return batch


@on_simulated_cluster(nodes=1)
async def test_watcher_passes_the_revision_although_its_last_part_has_no_events(
    cluster: SimulatedCluster, kv: AsyncClient, steps: Steps
) -> None:
    """It would otherwise get the deletion again from the history, or from another replica."""
    etcd = await filled(cluster)
    reader = local_watcher(cluster, key=KEYS[0])
    steps.is_paused = False
    await etcd.call("DeleteRange", **RANGE)
    await etcd.put(KEYS[0])
    batch = next_batch(reader)
    assert (len(batch.data()) > 0, reader.revision) == (True, REVISION)
    reader.close()


@pytest.mark.interpreted
@on_simulated_cluster(nodes=1)
async def test_watcher_that_has_dropped_its_parts_starts_the_revision_again(
    cluster: SimulatedCluster, kv: AsyncClient, steps: Steps, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A second deletion sends the watcher to the history, and ends without a change before that is loaded."""
    etcd = await filled(cluster)
    reader = local_watcher(cluster, **RANGE)
    steps.is_paused = False
    await etcd.call("DeleteRange", **RANGE)
    assert (reader.read(Budget()), reader.is_within_revision) == (None, True)
    with monkeypatch.context() as patch:
        patch.setattr(keyspace_on(cluster), "deletion", KeyspaceDeletion())
        patch.setattr(WatcherGroup, "waits_for_disk", lambda *_: True)
        assert reader.read(Budget()) is None
    batch = next_batch(reader)
    assert_whole_deletion(pb.EtcdWatchResponse.FromString(batch.data()))
    reader.close()


@on_simulated_cluster(nodes=1)
async def test_stalled_watchers_of_one_user_do_not_end_those_of_another(
    cluster: SimulatedCluster, kv: AsyncClient, steps: Steps, monkeypatch: pytest.MonkeyPatch
) -> None:
    etcd = await filled(cluster)
    stalled = [local_watcher(cluster, "mallory", **RANGE) for _ in range(4)]
    reader = local_watcher(cluster, "alice", **RANGE)
    steps.is_paused = False
    await etcd.call("DeleteRange", **RANGE)
    monkeypatch.setattr(limits, "KEYSPACE_RESPONSES_SIZE_BYTES_MAX", 1_500)
    for each in stalled * 6:
        assert each.read(Budget()) is None
    batch = next_batch(reader)
    assert_whole_deletion(pb.EtcdWatchResponse.FromString(batch.data()))
    with pytest.raises(Overloaded):
        stalled[-1].read(Budget())
    assert stalled[0].is_within_revision
    for each in [reader, *stalled]:
        each.close()


@pytest.mark.interpreted
@on_simulated_cluster(nodes=4)
async def test_watch_that_cannot_be_relayed_is_told_to_list_again(
    cluster: SimulatedCluster, kv: AsyncClient, steps: Steps, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The watch of a key outside the deleted range need not read the revision, and continues."""
    remote = await filled(cluster, without_replica(cluster))
    watch = await remote.watch()
    other = await watch_of(remote, key=b"other")
    delete = await steps.begin(cluster, remote.call("DeleteRange", **RANGE))
    await asyncio.sleep(handlers.CHANGES_WAIT)
    run = Scheduler.run

    async def run_slowly(queue: Scheduler, flow: str, kind: str, *arguments: Any) -> Any:
        await asyncio.sleep(limits.REQUEST_TIMEOUT_S_DEFAULT / 9 if kind == "changes" else 0)
        return await run(queue, flow, kind, *arguments)

    monkeypatch.setattr(Scheduler, "run", run_slowly)
    monkeypatch.setattr(handlers, "CHANGES_READ_AGAIN_MAX", 10)
    steps.is_paused = False
    await delete
    response = await watch.next()
    assert (response.canceled, response.compact_revision) == (True, REVISION + 1)
    assert await other.revisions(await remote.put(b"other")) == [REVISION + 1]


@on_simulated_cluster(nodes=1)
async def test_corrupt_row_stops_the_deletion_but_not_the_only_replica(
    cluster: SimulatedCluster, kv: AsyncClient, steps: Steps
) -> None:
    etcd = await filled(cluster)
    delete = await steps.begin(cluster, etcd.call("DeleteRange", **RANGE))
    await flush(cluster, "n1")
    cluster.nodes["n1"].store.corrupt(shard_in(cluster), DATA + PREFIX + KEYS[30])
    steps.is_paused = False
    with pytest.raises(EtcdError, match=TIMED_OUT):
        await delete
    await kv.put("native", b"v")
    assert await kv.get("native") is not None
    assert keyspace_on(cluster).has_partial_revision


@on_simulated_cluster()
async def test_deletion_finishes_although_a_step_finds_a_corrupt_row_on_the_leader(
    cluster: SimulatedCluster, kv: AsyncClient, steps: Steps
) -> None:
    etcd = await filled(cluster, "n2")
    delete = await steps.begin(cluster, etcd.call("DeleteRange", **RANGE))
    await flush(cluster, *cluster.nodes)
    cluster.nodes["n1"].store.corrupt(shard_in(cluster), DATA + PREFIX + KEYS[32])
    steps.is_paused = False
    assert (await delete).deleted == len(KEYS)
    await cluster.until(lambda: cluster.node("n1").peers.scrubber.repaired, within=10)
    assert keys_of((await Caller(cluster).list(serializable=True)).kvs) == [b"other"]
