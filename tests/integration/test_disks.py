"""Tests real nodes whose data directory is full, lost, corrupt or belongs to another node.

Each test repairs what it breaks, so that the next one finds a healthy cluster.
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest

import kvclient
from kvapi.v1 import kv_pb2
from kvclient.errors import NoSpace
from kvctl.playground.cluster import Playground, PlaygroundError, free_base_port
from kvctl.remote.probe import ClusterProbe
from kvnode.process import exit_codes
from kvnode.storage import data_format, frame
from tests.support import harness
from tests.support.cluster import start_cluster

MIB = 1024 * 1024
QUOTA_BYTES = 24 * MIB


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[Playground]:
    """Run a cluster that retains so little of its log that a follower needs a snapshot after downtime."""
    with start_cluster(settings={**harness.SMALL_STORAGE, **harness.EARLY_SNAPSHOTS}) as cluster:
        yield cluster


def _run(config_path: Path, *flags: str, timeout_s: float = 20) -> tuple[int, str]:
    """Run a node that is expected to exit by itself, and return its exit code and output."""
    command = [sys.executable, "-m", "kvnode", "run", "--config", str(config_path), *flags]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=timeout_s, check=False, cwd=config_path.parent
    )
    return done.returncode, done.stdout + done.stderr


@contextmanager
def _moved_away(path: Path) -> Iterator[Path]:
    """Move a directory away during the block, and then put it back in place of whatever is at its path."""
    elsewhere = path.with_name(path.name + ".aside")
    path.rename(elsewhere)
    try:
        yield elsewhere
    finally:
        shutil.rmtree(path, ignore_errors=True)
        elsewhere.rename(path)


async def _write(
    client: kvclient.AsyncClient, name: str, count: int, size_bytes: int = 2000
) -> dict[bytes, bytes]:
    """Write `count` new keys in batches, and return them with their values."""
    written = {f"{name}/{number:05}".encode(): os.urandom(size_bytes) for number in range(count)}
    items = list(written.items())
    for first in range(0, count, 50):
        batch = client.batch()
        for key, value in items[first : first + 50]:
            batch.put(key, value)
        for result in await batch.run(timeout=20):
            assert isinstance(result, kvclient.PutResult), result
    return written


async def _check(client: kvclient.AsyncClient, written: dict[bytes, bytes], name: str) -> None:
    present = {item.key: item.value async for item in client.range(prefix=f"{name}/", timeout=20)}
    assert present == written


# Catching up after downtime.


async def test_follower_behind_compacted_log_catches_up_by_snapshot(cluster: Playground) -> None:
    """While n3 is down, the other nodes write more entries than their logs retain."""
    async with harness.connect(cluster) as client:
        before = await _write(client, "snap/before", 100)
        await asyncio.to_thread(cluster.kill, "n3")
        written = await _write(client, "snap/away", 1200)
        for key in list(before)[:50]:
            await client.delete(key)
            del before[key]
        n3_applied = {shard.shard: shard.flushed_index for shard in harness.statuses(cluster)["n1"].shards}
        assert any(n3_applied.values()), "nothing was flushed: the test writes too little"
        await asyncio.to_thread(cluster.start, "n3")
        await asyncio.to_thread(harness.wait_caught_up, cluster, "n3")
        await asyncio.to_thread(harness.await_log, cluster, "n3", "snapshot installed")
        await asyncio.to_thread(harness.await_agreement, cluster)
        async with harness.connect_node(cluster.node("n3").address) as node:
            for key, value in list(written.items())[::100]:
                answer = await node.kv.Get(
                    kv_pb2.GetRequest(key=key, consistency=kv_pb2.CONSISTENCY_EVENTUAL), timeout=30
                )
                assert answer.value == value
                assert answer.served.node == "n3"
        await _check(client, written, "snap/away")
        await _check(client, before, "snap/before")


async def test_follower_behind_compacted_log_catches_up_from_the_wal() -> None:
    """The nodes retain segments while n3 is down, and delete them once it has caught up."""
    with start_cluster(settings={**harness.SMALL_STORAGE, "replication.entries_retained": 16}) as cluster:

        def retained() -> list[Path]:
            return [path for name in cluster.names for path in cluster.node(name).data_path.glob("log-ret*")]

        async with harness.connect(cluster) as client:
            await asyncio.to_thread(harness.await_agreement, cluster)
            await asyncio.to_thread(cluster.kill, "n3")
            await _write(client, "wal/away", 600)
        await asyncio.to_thread(harness.until, retained)
        await asyncio.to_thread(cluster.start, "n3")
        await asyncio.to_thread(harness.await_agreement, cluster)
        await asyncio.to_thread(harness.until, lambda: not retained())
        assert not [line for line in harness.log_lines(cluster, "n3") if "snapshot" in line["event"]]


async def test_restart_after_flushes_and_wal_truncation_loses_nothing(cluster: Playground) -> None:
    """All nodes are killed at once, and both flushed and unflushed writes survive."""
    async with harness.connect(cluster) as client:
        written = await _write(client, "cut", 600)
        await asyncio.gather(*(asyncio.to_thread(cluster.kill, name) for name in cluster.names))
        await asyncio.to_thread(cluster.up)
        await _check(client, written, "cut")
    await asyncio.to_thread(harness.await_agreement, cluster)


# Data directories that the node must not use.


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        (lambda cluster: ("--cluster.id", "another-cluster"), "was created with cluster"),
        (
            lambda cluster: ("--node.name", "n2", "--node.listen", cluster.node("n2").address),
            "was created with node",
        ),
    ],
    ids=["another cluster", "another node"],
)
def test_foreign_data_directory_is_rejected_at_startup(
    cluster: Playground, flags: Callable[[Playground], tuple[str, ...]], words: str
) -> None:
    """The node exits with 65 and names the mismatch. It then starts with the correct configuration."""
    cluster.stop("n1")
    node = cluster.node("n1")
    given = flags(cluster)
    if "--node.name" in given:
        cluster.stop("n2")
    code, output = _run(node.config_path, *given)
    assert code == exit_codes.UNUSABLE_DATA, output
    assert words in output
    assert str(node.data_path) in output
    assert "use another data directory" in output
    cluster.start("n1")
    harness.wait_caught_up(cluster, "n1")


def test_newer_data_format_is_rejected_without_modifying_files(cluster: Playground) -> None:
    """The error names the release that can read the directory.

    The node does not even touch the ballast, the spare segment or the remains of a compaction.
    """
    cluster.stop("n1")
    node = cluster.node("n1")
    format_file = node.data_path / "FORMAT"
    original = format_file.read_text()
    leftover = node.data_path / "store" / "copy-3"
    leftover.write_text("half a copy")
    (node.data_path / "ballast").unlink()
    format_file.write_text("kvnode data format 9\nwritten by kvnode 9.1.0\n")
    before = {path: (path.stat().st_mtime_ns, path.stat().st_size) for path in node.data_path.rglob("*")}
    code, output = _run(node.config_path)
    assert code == 65, output
    assert f"{node.data_path} has data format 9" in output
    assert f"reads format {data_format.VERSION}" in output
    assert "Install kvnode 9.1.0" in output
    assert {
        path: (path.stat().st_mtime_ns, path.stat().st_size) for path in node.data_path.rglob("*")
    } == before
    format_file.write_text(original)
    cluster.start("n1")
    harness.wait_caught_up(cluster, "n1")
    assert not leftover.exists()


def test_data_directory_in_use_is_rejected_at_startup(cluster: Playground) -> None:
    """Two processes would corrupt the directory, so the second one exits and the first is unaffected."""
    node = cluster.node("n1")
    port = free_base_port(1)
    config = node.config_path.read_text().replace(node.address, f"127.0.0.1:{port}")
    second = node.config_path.with_name("second.toml")
    second.write_text(config)
    try:
        code, output = _run(second)
    finally:
        second.unlink()
    assert code == exit_codes.FAILED, output
    assert str(node.data_path) in output
    assert cluster.node("n1").state == "running"
    with harness.connect_sync(cluster) as kv:
        kv.put("in/use", "1")
    harness.await_agreement(cluster)


# Lost and corrupt disks.


async def test_node_with_lost_disk_does_not_count_toward_quorum(cluster: Playground) -> None:
    """An acknowledged write is only on n1 and n3. Then n1 goes down, and n3 loses its disk.

    n2 and the empty n3 must not form a majority, or the write would be lost (invariant 22). n3 reports which
    command replaces it, and the write is readable once n1 is back.
    """
    key = b"lost{disk}"
    n3 = cluster.node("n3")
    async with harness.connect(cluster) as client:
        await client.put(key, "before")
        await asyncio.to_thread(harness.wait_caught_up, cluster, "n2")
        await asyncio.to_thread(cluster.kill, "n2")
        await harness.until_async(lambda: client.put(key, "after", timeout=5), what="a write without n2")
    await asyncio.to_thread(cluster.kill_all, ["n1", "n3"])
    with _moved_away(n3.data_path):
        try:
            await asyncio.to_thread(cluster.start, "n2")
            with pytest.raises(PlaygroundError, match="n3 is running but not ready"):
                await asyncio.to_thread(cluster.start, "n3")
            # n3 reports a different reason until n2 has responded to it.
            reason = re.compile("is a member with a different data directory.*kvctl node replace n3")
            with ClusterProbe({"n3": n3.address}) as probe:
                harness.until(
                    lambda: reason.search(probe.waiting(["n3"]).get("n3", "")),
                    what="the advice to replace n3",
                )
            led = [
                shard.shard
                for shard in harness.statuses(cluster)["n2"].shards
                if shard.role == kv_pb2.ROLE_LEADER
            ]
            assert not led, f"n2 leads shards {led} with the vote of a node that lost its disk"
            async with harness.connect_node(cluster.node("n2").address) as node:
                with pytest.raises(grpc.RpcError) as refused:
                    await node.kv.Get(kv_pb2.GetRequest(key=key), timeout=1)
                codes = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)
                assert refused.value.code() in codes  # type: ignore[attr-defined]
            await asyncio.to_thread(cluster.start, "n1")
            async with harness.connect(cluster) as client:
                found = await harness.until_async(lambda: client.get(key, timeout=5), what="the write")
                assert found.value == b"after"
        finally:
            await asyncio.to_thread(cluster.kill, "n3")
    await asyncio.to_thread(harness.heal, cluster)


def _last_frame(data: bytes) -> tuple[frame.Header, int]:
    """Return the header and the end of a segment's last frame. Frames of an earlier use may follow it."""
    last = frame.read_header(data, 0)
    assert last is not None
    end = last.frame_size_bytes
    while (header := frame.read_header(data, end)) is not None and header.sequence == last.sequence + 1:
        last = header
        end += header.frame_size_bytes
    return last, end


def _corrupt_wal(path: Path) -> tuple[Path, int]:
    """Flip a byte in the middle of the newest WAL segment's data, and return the file and the offset."""
    segment = max(path.glob("log-0*"))
    data = segment.read_bytes()
    offset = _last_frame(data)[1] // 2 + 100
    with segment.open("r+b") as file:
        file.seek(offset)
        file.write(bytes([data[offset] ^ 0xFF]))
    return segment, offset


async def test_corrupt_wal_is_rejected_with_file_and_offset(
    cluster: Playground,
) -> None:
    """A flipped byte in the middle of a segment is corruption, not a torn tail.

    The node exits without changing the file, the other nodes keep serving, and it starts once the byte is
    restored.
    """
    node = cluster.node("n2")
    async with harness.connect(cluster) as client:
        written = await _write(client, "damage", 60)
        await asyncio.to_thread(cluster.kill, "n2")
        segment, offset = _corrupt_wal(node.data_path)
        corrupt = segment.read_bytes()
        try:
            code, output = await asyncio.to_thread(_run, node.config_path)
            assert code == exit_codes.UNUSABLE_DATA, output
            event = next(line for line in map(json.loads, output.splitlines()) if line["level"] == "critical")
            assert segment.name in event["error"]
            reported_offset = int(event["error"].split("corrupt at byte ")[1].split(":")[0])
            assert reported_offset <= offset
            assert "Nothing was changed" in event["error"]
            assert segment.read_bytes() == corrupt
            await client.put("damage/meanwhile", "1", timeout=10)
            written[b"damage/meanwhile"] = b"1"
            await _check(client, written, "damage")
        finally:
            with segment.open("r+b") as file:
                file.seek(offset)
                file.write(bytes([corrupt[offset] ^ 0xFF]))
        await asyncio.to_thread(cluster.start, "n2")
        await asyncio.to_thread(harness.wait_caught_up, cluster, "n2")
    await asyncio.to_thread(harness.await_agreement, cluster)


async def test_torn_wal_tail_is_truncated_at_startup(cluster: Playground) -> None:
    """A power failure can leave an incomplete frame after the last complete one."""
    node = cluster.node("n3")
    async with harness.connect(cluster) as client:
        written = await _write(client, "torn", 60)
        await asyncio.to_thread(cluster.kill, "n3")
        segment = max(node.data_path.glob("log-0*"))
        data = segment.read_bytes()
        last, end = _last_frame(data)
        torn, _ = frame.encode_frame(bytes(1000), 4096, frame.BATCH, last.sequence + 1, last.log_id, last.crc)
        with segment.open("r+b") as file:
            file.seek(end)
            file.write(torn[: min(512, len(data) - end)])
        await asyncio.to_thread(cluster.start, "n3")
        await asyncio.to_thread(harness.wait_caught_up, cluster, "n3")
        await _check(client, written, "torn")
    await asyncio.to_thread(harness.await_agreement, cluster)


# Full disks.


def _fill(path: Path, quota_bytes: int) -> Path:
    """Create a file that uses up nearly all of the quota, and return its path."""
    used = sum(entry.stat().st_blocks * 512 for entry in path.rglob("*") if entry.is_file())
    filler = path / "filler"
    with filler.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, max(4096, quota_bytes - used - 4096))
    return filler


async def _write_until_rejected(
    client: kvclient.AsyncClient, name: str, **options: Any
) -> tuple[dict[bytes, bytes], NoSpace]:
    acked: dict[bytes, bytes] = {}
    deadline = time.monotonic() + 40
    number = 0
    while time.monotonic() < deadline:
        batch = client.batch()
        values = {}
        for _ in range(16):
            key = f"{name}/{number:06}".encode()
            number += 1
            values[key] = os.urandom(60_000)
            batch.put(key, values[key], **options)
        refused = None
        for key, result in zip(values, await batch.run(timeout=3), strict=True):
            if isinstance(result, kvclient.PutResult):
                acked[key] = values[key]
            elif isinstance(result, NoSpace):
                refused = result
        if refused is not None:
            return acked, refused
    raise AssertionError("no write was rejected with NO_SPACE")


async def _assert_reads_succeed(
    client: kvclient.AsyncClient, acked: dict[bytes, bytes], strong: bool = True
) -> None:
    for key in list(acked)[:: max(1, len(acked) // 20)]:
        if strong:
            found = await client.get(key, timeout=10)
            assert found is not None
            assert found.value == acked[key]
        # A replica with a full disk may lag behind the others, and serves what it has.
        eventual = await client.get(key, consistency="eventual", timeout=10)
        assert eventual is None or eventual.value == acked[key]


async def _wait_for_writes(client: kvclient.AsyncClient) -> None:
    for number in range(16):
        await harness.until_async(
            lambda n=number: client.put(f"again/{n}", "1", timeout=3), what="a write after there is space"
        )  # type: ignore[misc]


async def test_full_quota_rejects_writes_serves_reads_and_recovers() -> None:
    """First a foreign file fills every node's quota, and writes resume by themselves when it is deleted.

    Then writes alone fill the quota, and they resume when it is raised. No acknowledged write is lost.
    """
    settings = {**harness.SMALL_STORAGE, "storage.quota_bytes": QUOTA_BYTES}
    with start_cluster(settings=settings) as cluster:
        async with harness.connect(cluster) as client:
            before = await _write(client, "before", 50)
            fillers = [_fill(node.data_path, QUOTA_BYTES) for node in cluster.nodes]
            acked, refused = await _write_until_rejected(client, "full")
            assert refused.definite
            assert refused.code is grpc.StatusCode.RESOURCE_EXHAUSTED
            await _write_until_rejected(client, "full-eventual", consistency="eventual")
            await _assert_reads_succeed(client, before | acked)
            assert any(status.store_full for status in harness.statuses(cluster).values())
            for filler in fillers:
                filler.unlink()
            await _wait_for_writes(client)
            harness.until(
                lambda: not any(status.store_full for status in harness.statuses(cluster).values()),
                what="space everywhere",
            )
            await _assert_reads_succeed(client, before | acked)

            more, _ = await _write_until_rejected(client, "more")
            # The first full node transfers its leaderships. If the others are full by then, strong reads of
            # those shards have to wait.
            await _assert_reads_succeed(client, more, strong=False)
            Playground.create(cluster.directory, settings={"storage.quota_bytes": 4 * QUOTA_BYTES})
            await asyncio.to_thread(cluster.down)
            await asyncio.to_thread(cluster.up)
            await _wait_for_writes(client)
            present = {item.key async for item in client.range(prefix="", keys_only=True, timeout=20)}
            assert not set(before | acked | more) - present
        await asyncio.to_thread(harness.await_agreement, cluster)


async def test_cluster_accepts_writes_while_one_disk_is_full() -> None:
    """The full node transfers its leaderships to the other nodes."""
    settings = {**harness.SMALL_STORAGE, "storage.quota_bytes": QUOTA_BYTES}
    with start_cluster(settings=settings) as cluster:
        async with harness.connect(cluster) as client:
            await _write(client, "before", 20)
            filler = _fill(cluster.node("n1").data_path, QUOTA_BYTES)

            async def all_shards() -> bool:
                for number in range(100):
                    await client.put(f"one/{number}", os.urandom(60_000), timeout=30)
                return harness.statuses(cluster)["n1"].store_full

            await harness.until_async(all_shards, 40, "a round of writes while n1 has no space")
            for number in range(100):
                await harness.until_async(
                    lambda n=number: client.put(f"one/{n}", os.urandom(100), timeout=3),
                    what="a write while n1 has no space",  # type: ignore[misc]
                )
            filler.unlink()
            await asyncio.to_thread(harness.wait_caught_up, cluster, "n1")
        await asyncio.to_thread(harness.await_agreement, cluster)


async def test_full_file_system_rejects_writes_serves_reads_and_recovers() -> None:
    """The node must not treat ENOSPC as a disk failure. The test needs root to mount a small file system."""
    settings = {**harness.SMALL_STORAGE, "storage.store_size_bytes_max": 256 * MIB}
    with harness.small_file_system(24 * MIB) as directory, start_cluster(1, settings, directory) as cluster:
        async with harness.connect(cluster) as client:
            filler = directory / "filler"
            with filler.open("wb") as file:
                os.posix_fallocate(file.fileno(), 0, 10 * MIB)
            acked, _ = await _write_until_rejected(client, "full")
            await _assert_reads_succeed(client, acked)
            filler.unlink()
            await _wait_for_writes(client)
            await _assert_reads_succeed(client, acked)
            await asyncio.to_thread(cluster.kill, "n1")
            await asyncio.to_thread(cluster.start, "n1")
            await _assert_reads_succeed(client, acked)
        assert cluster.node("n1").state == "running"
