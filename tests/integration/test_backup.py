"""Tests backup and restore of real nodes (invariants 25 and 26), salvage, and repair of corrupt values."""

from __future__ import annotations

import asyncio
import fcntl
import os
import random
import shutil
from contextlib import nullcontext
from pathlib import Path

import grpc
import lmdb
import pytest

from kvapi.v1 import kv_pb2
from kvclient import Increment, errors
from kvcommon.backup_format import BackupFile
from kvctl.playground.cluster import Playground
from tests.sim.workloads.backups import contents
from tests.support import harness
from tests.support.cluster import create_cluster, start_cluster
from tests.support.restored import create_replacement_cluster, kvnode, read_all, restore
from tests.support.secured import SETTINGS, as_admin, certify, kvctl

ACCOUNTS = [f"account/{number}" for number in range(12)]


async def test_backup_under_load_restores_to_different_shard_count_and_replicates(tmp_path: Path) -> None:
    """The restore keeps the bank's total, acknowledged writes, revisions, TTLs and users, but no tokens."""
    file = tmp_path / "backup"
    with start_cluster(directory=tmp_path, settings=harness.SMALL_STORAGE) as old:
        kvctl(old, "user", "set", "alice", "admin")
        kvctl(old, "token", "new", "alice")
        async with harness.connect(old, 30) as kv:
            await kv.put_many({f"large/{number}": random.randbytes(300_000) for number in range(12)})
            await kv.put("expires", "1", ttl=500)
            async with harness.Writers(kv, "load") as writers:
                await writers.progress()
                before = dict(writers.ledger.strong)
                saving = asyncio.create_task(asyncio.to_thread(kvctl, old, "backup", file, "--pause-ms", 300))

                async def transfer() -> None:
                    while not saving.done():
                        payer, payee = random.sample(ACCOUNTS, 2)
                        await kv.txn().then(Increment(payer, -7), Increment(payee, 7)).commit()

                await asyncio.gather(saving, transfer(), transfer(), transfer())
    assert (writers.ledger.errors, file.stat().st_mode & 0o077) == ([], 0)
    with file.open("rb") as source:
        saved = contents(BackupFile(source))
    balances = [int(seen.value) for key, seen in saved.items() if key.startswith(b"account/")]
    assert (sum(balances), any(balances)) == (0, True)
    assert before == {key: saved[key].value for key in before}
    new = create_replacement_cluster(old, "new", 3)
    restore(file, new)
    try:
        new.start("n1")
        async with harness.connect(new, 60) as kv, harness.connect_node(new.endpoints[0]) as first:
            assert await read_all(kv) == saved
            with pytest.raises(grpc.RpcError, match="when all replicas are in place"):
                await first.kv.Put(kv_pb2.PutRequest(key=b"early"), timeout=10)
            for name in ("n2", "n3"):
                new.start(name, expect_join=True)
            await kv.delete("late")
            harness.await_agreement(new)
            new.kill("n1")
            assert await read_all(kv) == saved
            assert 300 < (await kv.get("expires")).ttl_remaining <= 500
        assert (len(kvctl(new, "user", "list")["users"]), kvctl(new, "token", "list")["tokens"]) == (2, [])
    finally:
        new.down()


@pytest.mark.parametrize("shards", [2, 1])
async def test_existing_client_misses_no_changes_after_restore(tmp_path: Path, shards: int) -> None:
    """Revisions, timestamps and fencing tokens keep increasing, even if the same file is restored twice.

    In etcd, a watcher from before the restore would wait for its old revision.
    """
    file = tmp_path / "backup"
    with start_cluster(1, directory=tmp_path, shards=2) as old:
        async with harness.connect(old, 30) as kv, kv.mirror("k/") as mirror:
            await kv.put("k/a", "saved")
            old_request_id = kv_pb2.RequestId(
                session=bytes(16), sequence=1, started=(await kv.get("k/a")).served.hlc
            )
            kvctl(old, "backup", file)
            session = kv.session()
            last = [await session.put(key, "lost") for key in ("k/lost", "k/a", "k/a")][-1]
            async with kv.lock("job") as lock:
                fence = lock.fencing_token
            await asyncio.to_thread(harness.until, lambda: len(mirror) == 2)
            async with kv.watch(prefix="k/") as changes:
                token = changes.resume_token
            old.down()
            for name in ("first", "second"):
                restore(file, new := create_replacement_cluster(old, name, shards))
                with new:
                    assert (await kv.get("k/a")).text == "saved"
                    with pytest.raises(errors.SessionInvalid, match="restore"):
                        await session.get("k/a")
                    async with harness.connect_node(new.endpoints[0]) as node:
                        with pytest.raises(grpc.RpcError, match="too old"):
                            await node.kv.Increment(
                                kv_pb2.IncrementRequest(key=b"n", request=old_request_id), timeout=10
                            )
                    written = [await kv.put(f"k/{name}/{number}", "new") for number in range(9)]
                    assert all(
                        result.revision > last.revision and result.served.hlc > last.served.hlc
                        for result in written
                    )
                    async with kv.lock("job") as lock:
                        assert lock.fencing_token > fence
                    last = written[-1]
                    fence = lock.fencing_token
                    missing = set(await read_all(kv))
                    with (
                        nullcontext()
                        if shards == 2
                        else pytest.raises(errors.SessionInvalid, match="1 shards instead of 2")
                    ):
                        await mirror.wait_for(lambda keys=missing: set(mirror) == keys, 30)
                        assert mirror["k/a"].text == "saved"
                    async with kv.watch(prefix="k/", resume_token=token) as changes:
                        while missing:
                            change = await changes.next(30)
                            assert change is not None, missing
                            missing.discard(getattr(change, "key", None))


def test_invalid_restore_is_rejected_with_reason(tmp_path: Path) -> None:
    """Restore rejects the old cluster id, a non-empty directory and a truncated file.

    A node of the old cluster also rejects heartbeats from the restored one.
    """
    file = tmp_path / "backup"
    half = tmp_path / "half"
    with start_cluster(2, directory=tmp_path, shards=1) as old:
        kvctl(old, "put", "k", "v")
        kvctl(old, "backup", file)
        old.stop("n1")
        assert "the same as in the backup" in restore(file, old, exit_code=78)
        assert "is not empty" in restore(file, old, "--cluster.id", "other", exit_code=65)
        half.write_bytes(file.read_bytes()[:-10])
        assert "is truncated" in kvctl(old, "backup", "verify", half, exit_code=7)["error"]["message"]
        assert (
            kvctl(old, "backup", "verify", file, "--max-age", 0, exit_code=1)["error"]["reason"] == "TOO_OLD"
        )
        new = create_replacement_cluster(old, "new", 1)
        assert "is truncated" in restore(half, new, exit_code=65)
        restore(file, new, "--allow-underreplicated")
        try:
            new.start("n1")
            assert new.cluster_id in harness.await_log(old, "n2", "heartbeat rejected")
        finally:
            new.down()


def test_restore_on_every_node_creates_one_cluster(tmp_path: Path) -> None:
    """With --on-every-node, the command can be repeated, even after a disk is lost.

    Without the option, each node forms its own cluster, and `kvctl health` reports that.
    """
    file = tmp_path / "backup"
    with start_cluster(2, directory=tmp_path, shards=1) as old:
        kvctl(old, "put", "k", "v")
        kvctl(old, "backup", file)
    new = create_replacement_cluster(old, "new", 1)
    for name in (*new.names, "n1"):
        restore(file, new, "--on-every-node", "--allow-underreplicated", on=name)
    with new:
        kvctl(new, "health", "--wait", 60)
        assert kvctl(new, "get", "k")["value"] == "v"
        new.kill("n1")
        shutil.rmtree(new.node("n1").data_path)
        restore(file, new, "--on-every-node")
        assert not new.node("n1").data_path.exists()
    split = create_replacement_cluster(old, "split", 1)
    for name in split.names:
        restore(file, split, "--allow-underreplicated", on=name)
    try:
        for name in split.names:
            split.start(name)
        harness.await_log(split, "n1", "several clusters have the same id")
        assert "are separate clusters with the same id" in kvctl(split, "health", exit_code=4)["problems"][0]
    finally:
        split.down()


def test_restored_user_is_suspended_until_admin_resumes_it(tmp_path: Path) -> None:
    """The user was deleted after the backup, so the restore must not silently make its certificate valid."""
    file = tmp_path / "backup"
    old = create_cluster(tmp_path / "old", 1, 1, SETTINGS)
    authority = certify(old)
    alice = ("--credentials", authority.issue("user", "alice"))
    with as_admin(authority):
        with old:
            kvctl(old, "user", "set", "alice", "admin")
            kvctl(old, "backup", file)
            kvctl(old, "user", "delete", "alice")
        new = create_cluster(tmp_path / "new", 1, 1, SETTINGS)
        new.node("n1").config_path.with_name("credentials").symlink_to(authority.directory / "n1")
        restore(file, new)
        with new:
            assert (
                "kvctl user resume alice"
                in kvctl(new, "put", "k", "v", *alice, exit_code=6)["error"]["message"]
            )
            assert kvctl(new, "user", "list")["users"][1] == {
                "name": "alice",
                "roles": ["admin"],
                "suspended": True,
            }
            kvctl(new, "user", "resume", "alice", "bob", exit_code=1)
            kvctl(new, "user", "resume", "alice")
            kvctl(new, "put", "k", "v", *alice)


def flip_bit(cluster: Playground, name: str) -> None:
    """Flip one bit of the value "precious" in the store of a stopped node."""
    store = cluster.node(name).data_path / "store/data.mdb"
    data = store.read_bytes()
    assert b"precious" in data
    store.write_bytes(data.replace(b"precious", b"prdcious"))


async def test_salvage_reports_a_missing_row(tmp_path: Path) -> None:
    with create_cluster(tmp_path, 1, 1, None) as old:
        async with harness.connect(old, 30) as kv:
            await kv.put_many({"kept": "v", "lost": "v"})
        old.stop("n1")
    left = old.node("n1").data_path
    assert b"rows differ" not in kvnode("salvage", left, "--yes", old.cluster_id).stderr
    with lmdb.open(str(left / "store")) as env, env.begin(write=True) as txn:
        assert txn.delete(b"\0\0dlost")
    assert b"rows differ" in kvnode("salvage", left, "--yes", old.cluster_id).stderr


async def test_corrupt_value_is_repaired_or_reported_by_salvage_but_never_served(tmp_path: Path) -> None:
    """Salvaging one killed node recovers all other keys and does not modify its data directory."""
    with start_cluster(directory=tmp_path, shards=2, settings=harness.SMALL_STORAGE) as old:
        async with harness.connect(old, 30) as kv:
            await kv.put("k", "precious", ttl=3600)
            harness.await_agreement(old)
            old.stop("n2")
            flip_bit(old, "n2")
            assert not (old.node("n2").data_path / "running").exists()
            old.start("n2")
            async with harness.connect_node(old.node("n2").address) as node:
                request = kv_pb2.GetRequest(key=b"k", consistency=kv_pb2.CONSISTENCY_EVENTUAL)
                with pytest.raises(grpc.RpcError, match="DATA_LOSS"):
                    await node.kv.Get(request, timeout=10)
                harness.await_log(old, "n2", '"event":"repaired from')
                assert (await node.kv.Get(request, timeout=10)).value == b"precious"
            await kv.put_many({f"later/{number}": "v" for number in range(50)})
            expected = await read_all(kv)
        harness.await_agreement(old)
        left = old.node("n2").data_path
        assert b"in use" in kvnode("salvage", left, exit_code=1).stderr
        old.kill_all(old.names)
    assert (left / "running").exists()
    flip_bit(old, "n2")
    before = {path: path.read_bytes() for path in left.rglob("*") if path.is_file()}
    assert kvnode("salvage", left, exit_code=2).stdout == b""
    done = kvnode("salvage", left, "--yes", old.cluster_id)
    assert b"corrupt keys are lost" in done.stderr
    assert before == {path: path.read_bytes() for path in left.rglob("*") if path.is_file()}
    (tmp_path / "salvaged").write_bytes(done.stdout)
    restore(tmp_path / "salvaged", new := create_cluster(tmp_path / "new", 1, 2, None))
    with new:
        async with harness.connect(new) as kv:
            assert await read_all(kv) == {key: row for key, row in expected.items() if key != b"k"}


def test_keep_deletes_the_oldest_backups_only_after_a_new_one_has_succeeded(tmp_path: Path) -> None:
    directory = tmp_path / "backups"
    directory.mkdir()
    (directory / "20010101T000000Z_killed.0123abcd.part").touch()
    with start_cluster(nodes=1, directory=tmp_path) as cluster:
        kvctl(cluster, "backup", directory / "monday.kvb")
        names = [Path(kvctl(cluster, "backup", directory)["file"]).name for _ in range(2)]
        before = set(os.listdir(directory))
        cluster.stop("n1")
        kvctl(cluster, "backup", directory, "--keep", 1, "--timeout", 1, exit_code=4)
        assert set(os.listdir(directory)) == before
        cluster.up()
        result = kvctl(cluster, "backup", directory, "--keep", 2)
        assert result["deleted"] == [str(directory / names[0])]
        new = Path(kvctl(cluster, "backup", directory, "--keep", 1)["file"])
        assert set(os.listdir(directory)) == {new.name, f"{new.name}.verified", "monday.kvb"}
        assert kvctl(cluster, "backup", "verify", directory)["file"] == str(new)


def test_keep_never_deletes_the_backups_of_a_cluster_that_was_lost(tmp_path: Path) -> None:
    """After the loss of all disks, an empty cluster has the same id, and the scheduled backups continue."""
    directory = tmp_path / "backups"
    directory.mkdir()
    with start_cluster(nodes=1, directory=tmp_path) as cluster:
        lost = kvctl(cluster, "backup", directory)["file"]
        cluster.stop("n1")
        shutil.rmtree(cluster.node("n1").data_path)
        cluster.up()
        result = kvctl(cluster, "backup", directory, "--keep", 1)
        assert (result["deleted"], result["other_backups"], Path(lost).exists()) == ([], [lost], True)
        assert lost in restore(directory, create_replacement_cluster(cluster, "new", 1), exit_code=78)

        descriptor = os.open(directory, os.O_RDONLY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            error = kvctl(cluster, "backup", directory, "--keep", 1, exit_code=6)["error"]
        finally:
            os.close(descriptor)
        assert "another backup" in error["message"]
