"""Tests restoring a backup into a new cluster.

The restored cluster never accepts the lost cluster's tokens or ids as its own, and never widens access
(invariants 25 and 54).
"""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest

from kvapi.v1 import access_pb2, kv_pb2, members_pb2
from kvapi.v1.backup_pb2 import BackupHeader
from kvclient import AsyncClient, Change, Resync, errors
from kvnode.backup import restore
from kvnode.backup.coordinator import header_of
from kvnode.config.settings import Cluster, Config, ConfigError, Security
from kvnode.config.settings import Node as NodeConfig
from kvnode.membership import generation
from kvnode.protocol.placement.cluster_map import ClusterMap, member_of
from kvnode.security.audit import Audit
from kvnode.security.authenticator import Authenticator
from kvnode.shard.sequences import sequential_key
from tests.sim.cluster import SimulatedCluster, on_simulated_cluster
from tests.sim.machine import EPOCH_MS
from tests.sim.restores import Backup, in_cluster, in_restored_cluster, take_backup

KEYS = [f"key/{number}" for number in range(24)]
DAY_MS = 86_400_000
NODES = ("n1", "n2", "n3")


async def filled_backup(cluster: SimulatedCluster, kv: AsyncClient) -> Backup:
    """Write `KEYS` and take a backup."""
    await kv.put_many(dict.fromkeys(KEYS, "saved"))
    return await take_backup(cluster)


@pytest.mark.parametrize(("old_shards", "new_shards"), [(8, 1), (1, 7), (4, 4)])
def test_tokens_of_the_lost_cluster_are_rejected_in_every_shard(old_shards: int, new_shards: int) -> None:
    """A token refers to a shard that may no longer exist or may now hold other keys."""

    async def before(cluster: SimulatedCluster, kv: AsyncClient) -> Any:
        backup = await filled_backup(cluster, kv)
        sessions = {key: kv.session() for key in KEYS}
        for key, session in sessions.items():
            await session.put(key, "lost")
        async with kv.watch(prefix="key/") as watch:
            return backup, {key: session.token for key, session in sessions.items()}, watch.resume_token

    backup, session_tokens, watch_token = in_cluster(before, shards=old_shards)

    async def after(cluster: SimulatedCluster) -> None:
        async with await cluster.client() as kv:
            for key, token in session_tokens.items():
                for attempt in (
                    kv.session(token).get(key),
                    kv.session(token).put(key, "new"),
                    kv.session(token).watch(key).open(),
                ):
                    with pytest.raises(errors.SessionInvalid):
                        await attempt
            async with kv.watch(prefix="key/", resume_token=watch_token) as watch:
                events = [await watch.next(5) for _ in range(len(KEYS) + new_shards)]
            assert sorted(event.key.decode() for event in events if isinstance(event, Change)) == sorted(KEYS)
            assert sorted(event.shard for event in events if isinstance(event, Resync)) == list(
                range(new_shards)
            )
            for key in KEYS:
                with pytest.raises(errors.Compacted):
                    await kv.watch(key, resume_token=watch_token, resync=False).open()

    in_restored_cluster(backup, after, shards=new_shards)


def test_operation_id_of_a_lost_write_does_not_match_a_new_write() -> None:
    """The nodes of both clusters number their eventual writes from 1."""

    async def before(cluster: SimulatedCluster, kv: AsyncClient) -> Any:
        return await take_backup(cluster), await kv.put("k", "lost", consistency="eventual")

    backup, lost = in_cluster(before)

    async def after(cluster: SimulatedCluster) -> None:
        async with await cluster.client() as kv, kv.watch("other") as watch:
            new = await kv.put("other", "new", consistency="eventual")
            assert (await watch.next(5)).operation_id == new.operation_id
            assert (await kv.write_status(new.operation_id)).key == b"other"
            with pytest.raises(errors.SessionInvalid, match="before a restore"):
                await kv.write_status(lost.operation_id)

    in_restored_cluster(backup, after)


def test_restored_lock_can_be_revoked_but_not_renewed_by_its_old_holder() -> None:
    """The keys of an unrenewed lease live for its TTL, even if the restore spreads them over shards."""

    async def before(cluster: SimulatedCluster, kv: AsyncClient) -> Backup:
        async with kv.lock("nightly", ttl=600), kv.lease(30) as lease:
            for key in KEYS:
                await kv.put(key, "alive", lease=lease)
            return await take_backup(cluster)

    backup = in_cluster(before)

    async def after(cluster: SimulatedCluster) -> None:
        async with await cluster.client() as kv:
            (lock_key,) = [item async for item in kv.range(prefix="lock/")]
            assert lock_key.lease not in {
                0,
                None,
                *(lease for chunk in backup.chunks for lease in chunk.leases),
            }
            assert not await kv.lock("nightly").acquire(wait_timeout=1)
            await kv.revoke_lease(lock_key.lease)
            async with kv.lock("nightly", wait_timeout=1) as lock:
                assert lock.fencing_token > lock_key.revision
            await asyncio.sleep(20)
            assert await kv.count(prefix="key/") == len(KEYS)
            await asyncio.sleep(15)
            assert await kv.count(prefix="key/") == 0

    in_restored_cluster(backup, after, shards=3)


@pytest.mark.parametrize("allow_underreplicated", [False, True])
def test_backup_restored_on_every_node_serves_nothing_until_the_others_are_wiped(
    allow_underreplicated: bool,
) -> None:
    """Every request fails from the start. Following the advice in the status repairs the cluster."""
    backup = in_cluster(filled_backup)
    requests = [
        ("Put", kv_pb2.PutRequest(key=b"k")),
        ("Put", kv_pb2.PutRequest(key=b"k", consistency=kv_pb2.CONSISTENCY_EVENTUAL)),
        ("Get", kv_pb2.GetRequest(key=b"k")),
        ("Leases", kv_pb2.LeasesRequest()),
    ]

    async def after(cluster: SimulatedCluster) -> None:
        for _ in range(30):
            for name in NODES:
                for method, request in requests:
                    with pytest.raises(grpc.RpcError) as rejected:
                        await getattr(cluster.stub(name), method)(request, timeout=5)
            await asyncio.sleep(0.1)
        assert "n3 and n1, n2 are separate clusters" in rejected.value.details()
        with pytest.raises(grpc.RpcError, match="separate clusters"):
            await take_backup(cluster)
        for name in ("n1", "n3"):
            cluster.nodes[name].kill()
        await asyncio.sleep(5)
        assert "Stop all the others" in cluster.node("n2").membership.split_restore.problem
        for name in ("n1", "n3"):
            cluster.nodes[name].new_disk()
            cluster.nodes[name].start()
        async with await cluster.client() as kv:
            await kv.put("k", "v", timeout=60)
            assert await kv.count(prefix="key/") == len(KEYS)
        assert not cluster.node("n2").membership.split_restore.problem

    in_restored_cluster(backup, after, nodes=3, on=NODES, allow_underreplicated=allow_underreplicated)


def test_majority_of_a_restored_cluster_keeps_serving_despite_a_stray_restore() -> None:
    """Only the stray node rejects requests, so that no client reads its stale keys.

    The status on both sides names that node.
    """
    backup = in_cluster(filled_backup)

    async def after(cluster: SimulatedCluster) -> None:
        cluster.nodes["n3"].kill()
        cluster.nodes["n2"].start()
        await cluster.until(lambda: member_of(cluster.node("n1").map, "n2").uid)
        await asyncio.sleep(3)
        cluster.nodes["n3"].start()
        await cluster.until(
            lambda: (
                cluster.node("n1").membership.split_restore.conflicting
                and cluster.node("n3").membership.split_restore.conflicting
            )
        )
        await cluster.stub("n1").Put(kv_pb2.PutRequest(key=b"key/0", value=b"new"), timeout=5)
        with pytest.raises(grpc.RpcError, match="separate clusters"):
            await cluster.stub("n3").Get(kv_pb2.GetRequest(key=b"key/0"), timeout=5)
        assert all(
            "restart only n3 " in cluster.node(name).membership.split_restore.problem for name in ("n1", "n3")
        )

    in_restored_cluster(backup, after, nodes=3, on=("n1", "n3"), allow_underreplicated=True)


def test_nodes_of_a_split_restore_may_be_wiped_one_at_a_time() -> None:
    """The first wiped node must not join the cluster of the node that is wiped next."""

    async def after(cluster: SimulatedCluster) -> None:
        for name in ("n1", "n2"):
            await asyncio.sleep(3)
            cluster.nodes[name].kill()
            cluster.nodes[name].new_disk()
            cluster.nodes[name].start()
        async with await cluster.client() as kv:
            await kv.put("k", "v", timeout=60)

    in_restored_cluster(in_cluster(filled_backup), after, nodes=3, on=NODES)


def test_sequence_numbers_after_an_import_do_not_regress_in_a_restore() -> None:
    """The imported number is far above the restored log's first index, and the backup has no such key."""

    async def before(cluster: SimulatedCluster, kv: AsyncClient) -> Any:
        await kv.put(imported := sequential_key(b"{q}/", 1 << 55), "")
        last = (await kv.put("{q}/", "", sequential=True)).key
        for key in (imported, last):
            await kv.delete(key)
        return await take_backup(cluster), last

    backup, last = in_cluster(before)

    async def after(cluster: SimulatedCluster) -> None:
        async with await cluster.client() as kv:
            assert (await kv.put("{q}/", "", sequential=True)).key < last

    in_restored_cluster(backup, after, shards=2)


def test_restored_node_without_reachable_peers_rejects_eventual_writes() -> None:
    """The backup may have been restored on the other nodes too. The node still serves reads."""

    async def after(cluster: SimulatedCluster) -> None:
        await asyncio.sleep(3)
        assert (await cluster.stub("n1").Get(kv_pb2.GetRequest(key=b"key/0"), timeout=5)).value == b"saved"
        with pytest.raises(grpc.RpcError, match="when all replicas are in place"):
            await cluster.stub("n1").Put(
                kv_pb2.PutRequest(key=b"k", consistency=kv_pb2.CONSISTENCY_EVENTUAL), timeout=5
            )

    in_restored_cluster(in_cluster(filled_backup), after, nodes=3)


async def run_ahead_once(cluster: SimulatedCluster, name: str, ahead_ms: int) -> None:
    """Restart a node with a clock that is ahead, then with a correct one. Its HLC stays ahead."""
    machine = cluster.nodes[name]
    for offset_ms in (ahead_ms, 0):
        machine.kill()
        machine.clock_offset_ms = offset_ms
        machine.start()
        await asyncio.sleep(3)


@pytest.mark.slow
@pytest.mark.parametrize("ahead_ms", [540_000, 200 * DAY_MS])
def test_backup_after_a_wrong_clock_has_its_true_date_and_restores(ahead_ms: int) -> None:
    """After the restore, strong and eventual writes can overwrite keys that have future timestamps."""

    async def before(cluster: SimulatedCluster, kv: AsyncClient) -> Backup:
        await run_ahead_once(cluster, "n1", ahead_ms)
        return await filled_backup(cluster, kv)

    backup = in_cluster(before)
    assert EPOCH_MS <= backup.header.taken_ms < EPOCH_MS + 60_000 < backup.header.hlc >> 16
    restore.check(configuration("n1"), backup.header)

    async def after(cluster: SimulatedCluster) -> None:
        cluster.nodes["n2"].start()
        cluster.nodes["n3"].start()
        async with await cluster.client() as kv:
            await kv.put("key/0", "strong", timeout=60)
            await asyncio.sleep(5)
            await cluster.nodes["n1"].stop()
            await asyncio.sleep(5)
            await kv.put("key/1", "strong", timeout=60)
            await kv.put("key/2", "eventual", consistency="eventual")
            await asyncio.sleep(2)
            assert [(await kv.get(key)).text for key in KEYS[:4]] == ["strong", "strong", "eventual", "saved"]

    in_restored_cluster(backup, after, nodes=3)


@on_simulated_cluster(nodes=1)
async def test_role_change_after_a_wrong_clock_keeps_valid_tokens(
    cluster: SimulatedCluster, kv: AsyncClient
) -> None:
    """Large access rules trigger the removal of expired tokens, which must spare the valid token."""

    async def change(**fields: Any) -> None:
        await cluster.node("n1").membership.controller.on_change(members_pb2.ChangeRequest(access=fields))

    for name, expires_ms in (("a", EPOCH_MS + DAY_MS), ("b", EPOCH_MS - 40 * DAY_MS)):
        await change(
            add_token={"id": name * 12, "user": "admin", "sha256": bytes(32), "expires_ms": expires_ms}
        )
    await run_ahead_once(cluster, "n1", 200 * DAY_MS)
    cluster.nodes["n1"].clock_offset_ms = 200 * DAY_MS
    await change(set_role={"name": "small"})
    assert len(cluster.node("n1").map.access.tokens) == 2
    cluster.nodes["n1"].clock_offset_ms = 0
    await change(set_role={"name": "large", "read": [bytes(400)] * 400})
    assert [token.id for token in cluster.node("n1").map.access.tokens] == ["a" * 12]


@pytest.mark.parametrize("clock_error_ms", [0, -50 * 365 * DAY_MS, 200 * DAY_MS])
def test_first_index_exceeds_the_lost_clusters_indexes_despite_clock_error(clock_error_ms: int) -> None:
    """The lost cluster was itself restored on a host with a fast clock, then logged a million entries."""
    last_known = (EPOCH_MS + 400 * DAY_MS) * 1000
    assert (
        generation.first_index(last_known, EPOCH_MS, EPOCH_MS + 60_000 + clock_error_ms)
        > last_known + 1_000_000
    )


def configuration(name: str, members: tuple[str, ...] = NODES) -> Config:
    """Return the configuration of a node with TLS in the cluster "new"."""
    addresses = {member: f"127.0.0.1:{7401 + number}" for number, member in enumerate(members)}
    return Config(
        node=NodeConfig(name=name, listen=addresses[name], data_dir="simulated"),
        cluster=Cluster(id="new", members=addresses),
        security=Security(credentials="tls"),
    )


def header_after_removal() -> BackupHeader:
    """Return the header of a backup of n1 and n4, taken after n2 was removed.

    The backup has the user alice and one token.
    """
    access = access_pb2.AccessRules(
        epoch=3, users=[{"name": "alice", "roles": ["admin"]}], tokens=[{"id": "a" * 12}]
    )
    old_map = ClusterMap(
        members=[{"name": "n1"}, {"name": "n4~2"}], taken=["n1", "n2", "n4~2"], access=access
    )
    return header_of("old", old_map, 0, EPOCH_MS)


@pytest.mark.parametrize("members", [("n1", "n3"), NODES])
async def test_removed_and_unlisted_nodes_are_not_members_after_a_restore(
    members: tuple[str, ...],
) -> None:
    """A configuration that still lists the removed node does not add it back, and it cannot restore."""
    header = header_after_removal()
    new_map = restore.first_map(configuration("n1", members), header, "uid", 1, EPOCH_MS, False, False)
    authenticator = Authenticator(Security(), Audit(asyncio.get_running_loop()))
    authenticator.apply_cluster_map(new_map)
    assert [member.name for member in new_map.members] == ["n1", "n3"]
    assert [
        name for name in (*NODES, "n4", "added-and-removed-later") if not authenticator.is_removed(name)
    ] == [
        "n1",
        "n3",
    ]
    with pytest.raises(ConfigError, match="n2, which was removed from old"):
        restore.check(configuration("n2"), header)


@pytest.mark.parametrize("trust_users", [False, True])
def test_restore_drops_tokens_and_suspends_users_unless_they_are_trusted(trust_users: bool) -> None:
    """The backup does not show which users were deleted after it was taken."""
    access = restore.first_map(
        configuration("n1"), header_after_removal(), "uid", 1, EPOCH_MS, False, trust_users
    ).access
    assert ([(user.name, user.suspended) for user in access.users], list(access.tokens)) == (
        [("alice", not trust_users)],
        [],
    )


def test_restore_in_several_commits_keeps_every_key(monkeypatch: pytest.MonkeyPatch) -> None:
    """A large backup is written in several transactions. Here each chunk is committed separately."""
    backup = in_cluster(filled_backup, shards=3)
    monkeypatch.setattr(restore, "COMMIT_SIZE_BYTES", 1)

    async def read(cluster: SimulatedCluster) -> dict[str, bytes]:
        async with await cluster.client() as kv:
            return {item.key.decode(): item.value async for item in kv.range(prefix="key/")}

    assert in_restored_cluster(backup, read, shards=2) == dict.fromkeys(KEYS, b"saved")
