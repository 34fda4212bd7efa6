"""Tests that a full store can be emptied and compacted on a small file system or quota (invariant 31)."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import grpc
import pytest

import kvclient
from kvapi.v1.backup_pb2 import BeginBackupRequest, EndBackupRequest
from kvapi.v1.backup_pb2_grpc import BackupStub
from kvclient.errors import NoSpace
from kvctl.playground.cluster import Playground
from tests.support import harness, secured
from tests.support.cluster import create_cluster, start_cluster

MIB = 1 << 20
SETTINGS = {
    **harness.SMALL_STORAGE,
    "storage.segment_size_bytes": MIB,
    "storage.memtable_size_bytes": MIB,
    "tracing.file": "",  # The spans of a few randomly sampled batches would fill a small file system.
}


def kvctl(cluster: Playground, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run kvctl against the cluster."""
    command = [sys.executable, "-m", "kvctl", "--endpoints", ",".join(cluster.endpoints), *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)


def status(cluster: Playground) -> Any:
    """Return the status of n1, retrying because a probe omits a node that takes more than a second."""
    return harness.until(lambda: harness.statuses(cluster).get("n1"), what="the status of n1")


def fill(cluster: Playground, kv: kvclient.Client, value_size_bytes: int) -> None:
    """Write random keys until n1 is full of flushed rows."""

    def is_full() -> bool:
        batch = kv.batch()
        for _ in range(200_000 // value_size_bytes):
            batch.put(f"fill/{os.urandom(8).hex()}", bytes(value_size_bytes))
        rejected = any(isinstance(result, NoSpace) for result in batch.run())
        return rejected and (now := status(cluster)).store_used_bytes > 0.9 * now.store_limit_bytes

    harness.until(is_full, 120, "a full store")


@pytest.mark.any_transport
@pytest.mark.parametrize("transport", ["kvwire", "grpcio"])
def test_full_file_system_is_emptied_and_compacted(transport: str) -> None:
    """Compaction is rejected while its copy does not fit. After deletes, writes and compaction succeed."""
    with (
        harness.small_file_system(16 * MIB) as directory,
        start_cluster(1, SETTINGS, directory, shards=1, transport=transport) as cluster,
        harness.connect_sync(cluster, transport) as kv,
    ):
        fill(cluster, kv, 1000)
        assert "n1 is full" in kvctl(cluster, "health").stdout
        rejected = kvctl(cluster, "node", "compact")
        assert "Nothing was changed" in rejected.stderr
        assert rejected.returncode == 6
        deleted = kvctl(cluster, "del", "--prefix", "fill/", "--yes")
        assert deleted.returncode == 0, deleted.stderr
        harness.until(lambda: not status(cluster).store_full, what="room")
        kv.put("kept", "1")
        compacted = json.loads(kvctl(cluster, "node", "compact", "n1", "-o", "json").stdout)
        assert compacted["after_bytes"] < compacted["before_bytes"] / 2
        kv.put("later", "2")
        cluster.kill("n1")
        cluster.start("n1")
        assert [item.key for item in kv.range(prefix="", timeout=20)] == [b"kept", b"later"]


@pytest.mark.parametrize("by_prefix", [False, True])
def test_long_keys_are_deleted_within_the_reserve(by_prefix: bool) -> None:
    """Keys that share no prefix take the most space, and their tombstones take as much again."""
    with (
        harness.small_file_system(16 * MIB) as directory,
        start_cluster(1, SETTINGS, directory, shards=4) as cluster,
        harness.connect_sync(cluster) as kv,
    ):
        with pytest.raises(NoSpace, match="is full"):
            kv.put_many({b"k" + os.urandom(4095): "" for _ in range(2000)}, timeout=120)
        # The burst of puts may have filled both WAL segments for a moment, until a flush truncated them.
        log = cluster.directory / "n1" / "log.jsonl"
        logged_before_deletes = len(log.read_text())
        if by_prefix:
            kv.delete_prefix("k", timeout=120)
        else:
            kv.delete_many([item.key for item in kv.range(prefix="k", keys_only=True)], timeout=120)
        assert kv.count(prefix="k") == 0
        assert "out of space" not in log.read_text()[logged_before_deletes:]


@pytest.mark.any_transport
def test_playground_can_be_purged_on_a_full_file_system() -> None:
    with harness.small_file_system(MIB) as directory:
        cluster = create_cluster(directory / "cluster", 1, 1, SETTINGS)
        with pytest.raises(OSError, match="No space left"):
            (directory / "filler").write_bytes(bytes(MIB))
        cluster.down(purge=True)
        assert not (directory / "cluster" / "cluster.json").exists()


def test_store_above_a_lowered_quota_is_emptied_after_a_restart() -> None:
    """The WAL keeps its size although the directory exceeds the quota."""
    with start_cluster(1, {**SETTINGS, "storage.quota_bytes": 24 * MIB}) as cluster:
        with harness.connect_sync(cluster) as kv:
            fill(cluster, kv, 50_000)
        cluster.down()
        Playground.create(cluster.directory, settings={"storage.quota_bytes": 15 * MIB})
        cluster.up()
        with harness.connect_sync(cluster) as kv:
            with pytest.raises(NoSpace, match=r"storage\.quota_bytes limits it"):
                kv.put("new", "1")
            invited = kvctl(cluster, "node", "add", "n2=127.0.0.1:1")
            assert invited.returncode == 0, invited.stderr
            assert kvctl(cluster, "del", "--prefix", "fill/", "--yes").returncode == 0
            harness.until(lambda: not status(cluster).store_full, what="room")
            for _ in range(140):  # This writes more than the WAL holds.
                harness.until(
                    lambda: not isinstance(kv.batch().put("new", bytes(50_000)).run()[0], Exception),
                    what="a write",
                )


def test_health_names_the_backup_that_keeps_a_store_full() -> None:
    """Deletes would free no page while the backup runs, so neither health nor the error advises them."""
    with (
        start_cluster(1, {**SETTINGS, "storage.quota_bytes": 24 * MIB}, shards=1) as cluster,
        harness.connect_sync(cluster) as kv,
        grpc.insecure_channel(cluster.endpoints[0]) as channel,
    ):
        backups = BackupStub(channel)
        backup = backups.BeginBackup(BeginBackupRequest(), timeout=10).backup

        def rejection() -> str:
            batch = kv.batch()
            for number in range(4):
                batch.put(f"key/{number}", os.urandom(50_000))
                batch.put(os.urandom(1).hex(), os.urandom(10_000))
            return "".join(str(result) for result in batch.run() if isinstance(result, NoSpace))

        for text in (harness.until(rejection, 120, "a full store"), kvctl(cluster, "health").stdout):
            assert "End running backups" in text
            assert "delete keys" not in text.lower()
        backups.EndBackup(EndBackupRequest(backup=backup), timeout=10)
        harness.until(lambda: not status(cluster).store_full, what="room")


def test_health_says_that_deletes_wait_for_the_backup_of_a_full_store() -> None:
    with (
        start_cluster(1, {**SETTINGS, "storage.quota_bytes": 24 * MIB}, shards=1) as cluster,
        harness.connect_sync(cluster) as kv,
        grpc.insecure_channel(cluster.endpoints[0]) as channel,
    ):
        BackupStub(channel).BeginBackup(BeginBackupRequest(), timeout=10)

        def reason() -> str:
            # Ascending keys copy few pages, so the bytes in use reach the limit before the file is too large.
            with suppress(NoSpace):
                kv.put(f"fill/{time.monotonic_ns():020}", bytes(100_000))
            return str(status(cluster).store_full_reason)

        assert "running backups" in harness.until(reason, 120, "a full store")


def test_kill_during_a_compaction_loses_nothing() -> None:
    """The node restarts on its old file, removes the unfinished copy, and can be compacted again."""
    with start_cluster(1, SETTINGS, shards=1) as cluster, harness.connect_sync(cluster) as kv:
        for number in range(60):
            kv.put(f"key/{number}", bytes(1_000_000))
        store = cluster.node("n1").data_path / "store"
        command = [
            sys.executable,
            "-m",
            "kvctl",
            "--endpoints",
            ",".join(cluster.endpoints),
            "node",
            "compact",
        ]

        def is_frozen_during_a_compaction() -> bool:
            # The compaction may finish before the node is frozen. In that case the test starts another one.
            running = commands.enter_context(harness.running(*command))
            while running.poll() is None and not any(store.glob("copy-*")):
                time.sleep(0.001)
            cluster.pause("n1")
            if any(store.glob("copy-*")):
                return True
            cluster.resume("n1")
            assert running.wait(60) == 0
            return False

        with ExitStack() as commands:
            harness.until(is_frozen_during_a_compaction, what="a compaction in progress")
            cluster.kill("n1")
        assert any(store.glob("copy-*"))
        cluster.start("n1")
        assert kv.count(prefix="key/", timeout=20) == 60
        assert not any(store.glob("copy-*"))
        assert kvctl(cluster, "node", "compact").returncode == 0
        assert kv.count(prefix="key/") == 60


def test_large_values_fit_after_scattered_deletes() -> None:
    """The free pages are not adjacent, and the node does not compact its store by itself."""
    settings = {**SETTINGS, "storage.quota_bytes": 24 * MIB}
    with start_cluster(1, settings, shards=1) as cluster, harness.connect_sync(cluster) as kv:
        fill(cluster, kv, 15_000)
        keys = [item.key for item in kv.range(prefix="fill/", keys_only=True)]
        kv.delete_many([key for number, key in enumerate(keys) if number % 4], timeout=60)
        remaining = status(cluster).store_limit_bytes // 2 // 500_000

        def are_written() -> bool:
            nonlocal remaining
            with suppress(NoSpace):
                kv.put(f"large/{remaining}", bytes(500_000))
                remaining -= 1
            return not remaining

        harness.until(are_written, 60, "the large values")
        harness.until(lambda: not status(cluster).store_full, what="room")


def test_writes_resume_after_scattered_deletes() -> None:
    """Deleting three of ten random keys empties few pages, so the node must repack its store."""
    with (
        harness.small_file_system(16 * MIB) as directory,
        start_cluster(1, SETTINGS, directory, shards=1) as cluster,
        harness.connect_sync(cluster) as kv,
    ):
        fill(cluster, kv, 800)
        keys = [item.key for item in kv.range(prefix="fill/")]
        pending = [key for number, key in enumerate(keys) if number % 10 in (0, 3, 6)]
        remaining = len(keys) - len(pending)

        def is_deleted() -> bool:
            batch = kv.batch()
            for key in pending[:200]:
                batch.delete(key)
            pending[:200] = [
                key
                for key, result in zip(pending, batch.run(), strict=False)
                if isinstance(result, Exception)
            ]
            return not pending

        harness.until(is_deleted, 120, "the deletes")

        def is_written() -> bool:
            return not isinstance(
                kv.batch().put(f"new/{os.urandom(8).hex()}", bytes(3900)).run()[0], Exception
            )

        # Write a fifth of the limit, at one page for each value.
        for _ in range(status(cluster).store_limit_bytes // 5 // 4096):
            harness.until(is_written, what="a write")
        assert kv.count(prefix="fill/") == remaining


@pytest.mark.any_transport
def test_token_is_revoked_on_a_full_store(tmp_path: Path) -> None:
    """Changes of access rules use the reserve."""
    with secured.secured(tmp_path, {**SETTINGS, "storage.quota_bytes": 16 * MIB}, harness.TRANSPORT) as (
        cluster,
        _,
    ):
        secured.kvctl(cluster, "role", "set", "reader", "--read", "fill/")
        secured.kvctl(cluster, "user", "set", "app", "reader")
        token = secured.kvctl(cluster, "token", "new", "app")
        with harness.connect_sync(cluster) as kv:
            fill(cluster, kv, 20_000)
        assert token["id"] in str(secured.kvctl(cluster, "token", "list"))
        secured.kvctl(cluster, "token", "revoke", token["id"])
        assert token["id"] not in str(secured.kvctl(cluster, "token", "list"))


@pytest.mark.any_transport
def test_follower_without_room_for_its_backlog_catches_up_after_deletes() -> None:
    """The node was down while the others stored more than its file system holds."""
    with harness.small_file_system(16 * MIB) as small:

        def prepare(cluster: Playground) -> None:
            (small / "data").mkdir(mode=0o700)
            cluster.node("n3").data_path.symlink_to(small / "data")

        with (
            start_cluster(3, SETTINGS, shards=2, prepare=prepare) as cluster,
            harness.connect_sync(cluster) as kv,
        ):
            cluster.kill("n3")
            for number in range(180):
                kv.put(f"fill/{number}", bytes(100_000), timeout=60)
            cluster.start("n3")
            harness.await_log(cluster, "n3", "snapshot rejected")
            assert kvctl(cluster, "del", "--prefix", "fill/", "--yes").returncode == 0
            harness.await_agreement(cluster)
            harness.until(lambda: not harness.statuses(cluster)["n3"].store_full, what="room on n3")


@pytest.mark.any_transport
def test_follower_without_room_for_two_copies_is_rebuilt_within_its_quota() -> None:
    """The old rows and the new ones together exceed the quota."""
    quota_bytes = 8 * MIB
    settings = {
        **SETTINGS,
        **harness.SMALL_STORAGE,
        **harness.EARLY_SNAPSHOTS,
        "storage.quota_bytes": quota_bytes,
    }
    with start_cluster(3, settings, shards=1) as cluster, harness.connect_sync(cluster) as kv:

        def write() -> None:
            for number in range(42):
                kv.put(f"fill/{number}", os.urandom(100_000), timeout=60)

        write()
        harness.await_agreement(cluster)
        cluster.stop("n3")
        write()
        cluster.start("n3")
        harness.await_log(cluster, "n3", "discarding the replica's old rows")
        harness.await_agreement(cluster)
        files = cluster.node("n3").data_path.rglob("*")
        assert sum(path.stat().st_blocks * 512 for path in files) <= quota_bytes
