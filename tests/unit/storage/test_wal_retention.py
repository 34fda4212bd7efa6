"""Tests the WAL's retained segments, and the entries that its index finds (invariants 31 and 35)."""

from __future__ import annotations

import errno
import random
from pathlib import Path
from unittest.mock import patch

import pytest

from kvnode.config.settings import Storage
from kvnode.errors import Corrupt
from kvnode.runtime.wal_replay import SNAPSHOT_MARK, ShardRecovery
from kvnode.space.capacity import capacity_of, layout_of, retention_bytes
from kvnode.storage.disk import RETAINED_PREFIX, Disk, DiskUsage, OutOfSpace, RealDisk
from kvnode.storage.records import EntryRecord
from kvnode.storage.wal import Wal
from kvnode.storage.wal_index import read_block, retained_name
from kvnode.types import Entry, Index
from tests.sim.disk import SimulatedDisk
from tests.unit.storage.conftest import flush

KIB = 1024
MIB = KIB * KIB
SEGMENT_SIZE_BYTES = 8 * KIB
EVERYTHING = 1 << 60


def opened(disk: Disk) -> Wal:
    """Return a recovered WAL that retains all entries of the shards 0 and 1."""
    log = Wal(disk, SEGMENT_SIZE_BYTES)
    list(log.recover())
    log.retention_bytes = EVERYTHING
    log.needed_after = {0: 0, 1: 0}
    return log


def filled(disk: Disk, needed_after: Index = 0, retention_bytes: int = EVERYTHING) -> Wal:
    """Return a WAL whose 60 entries of shard 0 fill several segments and have been flushed."""
    log = opened(disk)
    log.needed_after = {0: needed_after}
    log.retention_bytes = retention_bytes
    for index in range(1, 61):
        log.write([EntryRecord(0, index, 1, 1, b"%d" % index)])
    flush(log, {0: 60})
    return log


def retained(disk: Disk) -> list[str]:
    return [name for name in disk.names() if name.startswith(RETAINED_PREFIX)]


def served(disk: Disk, log: Wal, index: Index) -> Entry | None:
    """Return an entry of a WAL from `filled`, or None if the index does not have it."""
    span = log.index_of(0).locate(index, 60, 1)
    return None if span is None else read_block(disk, span.block, [span])[0][index - span.first]


@pytest.fixture
def disk() -> SimulatedDisk:
    return SimulatedDisk(random.Random(1))


def test_nothing_is_retained_if_no_replica_lags(disk: SimulatedDisk) -> None:
    filled(disk, needed_after=60)
    assert not retained(disk)


def test_retention_starts_with_the_first_needed_entry(disk: SimulatedDisk) -> None:
    log = filled(disk, needed_after=30)
    assert served(disk, log, 31) == Entry(31, 1, 1, b"31")
    assert served(disk, log, 5) is None


def test_retained_segments_do_not_count_toward_the_wal(disk: SimulatedDisk) -> None:
    log = filled(disk)
    plain = filled(SimulatedDisk(random.Random(1)), retention_bytes=0)
    assert retained(disk)
    assert (log.size_bytes, log.allocated_bytes) == (plain.size_bytes, plain.allocated_bytes)


def test_oldest_segments_give_way_to_the_budget(disk: SimulatedDisk) -> None:
    log = filled(disk, retention_bytes=2 * SEGMENT_SIZE_BYTES)
    assert retained(disk) == [retained_name(log.active_segment - age) for age in (2, 1)]


def test_trim_deletes_the_segments_that_the_follower_has_passed(disk: SimulatedDisk) -> None:
    log = filled(disk)
    log.needed_after = {0: 30}
    while log.trim_retained():
        pass
    assert served(disk, log, 5) is None
    assert served(disk, log, 31) is not None


def test_start_deletes_retained_segments_without_reading_them(disk: SimulatedDisk) -> None:
    filled(disk)
    disk.flip_bit(retained(disk)[0], 0)
    opened(disk)
    assert not retained(disk)


@pytest.mark.parametrize("byte", [512, 512 + 70, 1023])
def test_corrupt_frame_is_never_served(disk: SimulatedDisk, byte: int) -> None:
    log = filled(disk)
    disk.flip_bit(retained_name(1), 8 * byte)
    with pytest.raises(Corrupt, match="log-retained-0000000000000001 is corrupt at byte 512"):
        served(disk, log, 2)


def test_log_that_lacks_the_committed_entry_serves_nothing(disk: SimulatedDisk) -> None:
    """The entries that replace its tail may still be waiting for space."""
    index = filled(disk).index_of(0)
    assert index.locate(50, 60, 2) is None
    assert index.locate(50, 61, 1) is None


def test_allocation_takes_the_space_of_retained_segments_under_a_quota(tmp_path: Path) -> None:
    disk = RealDisk(tmp_path)
    log = filled(disk)
    disk.quota_bytes = disk.used_bytes()
    disk.preallocate("log-spare-2", SEGMENT_SIZE_BYTES)
    with pytest.raises(FileNotFoundError):
        served(disk, log, 2)
    disk.close_all()


@pytest.mark.parametrize(
    ("free_mib", "quota_mib", "used_mib", "expected_mib"),
    [(10_000, 0, 100, 116), (106, 0, 100, 25), (10_000, 206, 100, 25)],
    ids=["store size", "file system", "quota"],
)
def test_retention_is_limited(free_mib: int, quota_mib: int, used_mib: int, expected_mib: int) -> None:
    layout = layout_of(Storage(segment_size_bytes=MIB, store_size_bytes_max=60 * MIB), 0)
    sizes = {"store": used_mib * MIB}
    for retained_bytes in (0, 20 * MIB):
        usage = DiskUsage(
            free_mib * MIB - retained_bytes, quota_mib * MIB, {**sizes, retained_name(1): retained_bytes}
        )
        capacity = capacity_of(usage, layout)
        assert retention_bytes(usage, capacity, layout, used_mib * MIB) == expected_mib * MIB


class _RandomLog:
    """Produces the records of a replica that appends, truncates, rewrites, installs snapshots and moves."""

    def __init__(self, shard: int, rng: random.Random) -> None:
        self.shard = shard
        self.replayed = ShardRecovery()
        self._rng = rng
        self._term = 1

    def step(self) -> list[EntryRecord]:
        rng = self._rng
        entries = self.replayed.entries
        last = entries[-1].index if entries else 0
        action = rng.choices(("append", "term", "conflict", "rewrite", "mark", "gap"), (40, 4, 6, 6, 1, 1))[0]
        self._term += action not in ("append", "rewrite")
        if action == "rewrite":
            written = entries[1:][-rng.randint(1, 30) :]
        elif action == "mark":
            index = rng.choice((0, max(0, last - 3), last, last + 1, last + 5))
            written = [Entry(index, self._term if index else 0, SNAPSHOT_MARK, b"")]
        else:
            first = max(1, last + {"conflict": -rng.randint(0, 20), "gap": 3}.get(action, 1))
            written = [Entry(first + n, self._term, 1, rng.randbytes(40)) for n in range(rng.randint(1, 5))]
        for entry in written:
            self.replayed.on_entry(entry)
        return [EntryRecord(self.shard, *entry) for entry in written]


@pytest.mark.parametrize("seed", range(8))
def test_index_serves_exactly_the_replayed_log(seed: int) -> None:
    """Every entry with a known predecessor is found, and none differs from what a replay yields."""
    rng = random.Random(seed)
    disk = SimulatedDisk(rng)
    log = opened(disk)
    shards = [_RandomLog(shard, rng) for shard in (0, 1)]
    for step in range(120):
        log.write([record for _ in range(rng.randint(1, 3)) for record in rng.choice(shards).step()])
        if step == 40:
            log = opened(disk)
        elif step > 40 and rng.random() < 0.2:
            flush(log, {0: EVERYTHING, 1: EVERYTHING})
        shard = rng.choice(shards)
        entries = shard.replayed.entries
        known = [entry for entry in entries if entry.index]
        if len(known) < 2:
            continue
        committed = rng.randrange(1, len(known))
        position = known[committed].index, known[committed].term
        index = log.index_of(shard.shard)
        assert index.locate(known[0].index, *position) is None
        span = index.locate(known[rng.randint(1, committed)].index, *position)
        assert span is not None
        before = span.first - 1 - known[0].index
        assert span.last <= known[committed].index
        assert span.previous_term == known[before].term
        assert read_block(disk, span.block, [span]) == [known[before + 1 : span.last + 1 - known[0].index]]


def test_rename_that_a_full_xfs_refuses_leaves_the_wal_usable(tmp_path: Path) -> None:
    disk = RealDisk(tmp_path)
    log = opened(disk)
    entries = [EntryRecord(0, index, 1, 1, b"v" * 3 * KIB) for index in (1, 2, 3)]
    log.write(entries[:1])
    log.write(entries[1:2])
    with patch("os.rename", side_effect=OSError(errno.ENOSPC, "No space left on device")):
        with pytest.raises(OutOfSpace):
            log.write(entries[2:])
        assert flush(log, {0: 1}) == 1
    log.write(entries[2:])
    assert list(Wal(disk, SEGMENT_SIZE_BYTES).recover()) == entries[1:]
    disk.close_all()
