"""Tests the WAL's ordering, segments and compaction, and its behaviour on full and failing disks."""

from __future__ import annotations

import errno
import os
import random
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvcommon import portable
from kvnode.errors import Corrupt
from kvnode.storage.disk import DiskFailed, RealDisk
from kvnode.storage.records import EntryRecord, EventualRecord, HardStateRecord, NodeRecord, Record
from kvnode.storage.wal import Wal
from tests.sim.disk import SimulatedDisk
from tests.unit.storage.conftest import SEGMENT_SIZE_BYTES, Machine, failing_with, flush


def entries(first: int, count: int, shard: int = 1, size_bytes: int = 150) -> list[Record]:
    return [
        EntryRecord(shard, first + i, 2, 1, (b"%d." % (first + i)) * (size_bytes // 4)) for i in range(count)
    ]


def test_new_wal_is_empty_and_has_one_segment(machine: Machine) -> None:
    log, found = machine.recovered()
    assert found == []
    assert log.active_segment == 1
    assert 0 < log.size_bytes < SEGMENT_SIZE_BYTES


def test_wal_recovers_records_in_order(machine: Machine) -> None:
    """The test covers all record types, in several batches and over several restarts."""
    written: list[Record] = []
    for start in range(3):
        log, found = machine.recovered()
        assert found == written
        for i in range(4):
            batch = [
                *entries(1 + start * 10 + i * 2, 2),
                HardStateRecord(1, start, "n1", i),
                EventualRecord(3, b"eventual"),
                NodeRecord(20, b"event"),
            ]
            log.write(batch)
            written += batch
        log.close()
    assert machine.recovered()[1] == written


def test_empty_batch_writes_nothing(machine: Machine) -> None:
    log, _ = machine.recovered()
    size_bytes = log.size_bytes
    log.write([])
    assert log.size_bytes == size_bytes


def test_batch_takes_one_write_and_one_sync() -> None:
    """With group commit, the cost of durability does not depend on the number of records."""
    disk = SimulatedDisk(random.Random(1))
    log = Wal(disk, 1024 * 1024)
    list(log.recover())
    before = disk.writes, disk.syncs
    log.write(entries(1, 500))
    assert (disk.writes - before[0], disk.syncs - before[1]) == (1, 1)


def test_wal_with_many_segments_recovers_each_record_once(machine: Machine) -> None:
    """Records that a segment carries over from its predecessor are not yielded again."""
    log, _ = machine.recovered()
    written: list[Record] = [HardStateRecord(1, 7, "n2", 3), NodeRecord(2, b"incarnation")]
    log.write(written)
    for i in range(40):
        batch = entries(1 + i * 10, 10)
        log.write(batch)
        written += batch
    assert log.active_segment > 3
    assert machine.recovered()[1] == written


def test_batch_larger_than_a_segment_is_written_whole(machine: Machine) -> None:
    """A segment is as large as its first batch needs, and the next one has the normal size again."""
    log, _ = machine.recovered()
    large = entries(1, 3, size_bytes=SEGMENT_SIZE_BYTES)
    log.write(large)
    after = entries(4, 60)
    log.write(after[:30])
    log.write(after[30:])
    again, found = machine.recovered()
    assert found == large + after
    assert again.active_segment == log.active_segment > 2


def test_compaction_deletes_oldest_segments_that_all_shards_have_flushed(machine: Machine) -> None:
    """A segment with an unflushed entry is kept, and so are all later segments."""
    log, _ = machine.recovered()
    last_in_segment: dict[int, int] = {}
    for i in range(1, 400, 4):
        log.write(entries(i, 4) + entries(i, 4, shard=2))
        last_in_segment[log.active_segment] = i + 3
    active = log.active_segment
    assert active > 5
    everything = {1: 1000, 2: 1000}
    assert flush(log, {1: last_in_segment[2]}) == 0
    assert flush(log, {2: last_in_segment[1] - 1}) == 0
    assert flush(log, {1: last_in_segment[2], 2: 1000}) == 2
    assert flush(log, {1: last_in_segment[3], 2: 1000}) == 1
    size_bytes = log.size_bytes
    again, found = machine.recovered()
    assert (again.active_segment, again.size_bytes) == (active, size_bytes)
    assert found[0] == EntryRecord(1, last_in_segment[3] + 1, 2, 1, [*found[0]][4])
    assert flush(again, everything) == active - 4
    assert flush(again, everything) == 0
    assert again.active_segment == active


def test_compaction_keeps_hard_states_and_node_records(machine: Machine) -> None:
    """They survive the deletion of the segments to which they were first written."""
    log, _ = machine.recovered()
    log.write([HardStateRecord(5, 1, "n1", 1), NodeRecord(3, b"old"), NodeRecord(16, b"an event")])
    log.write([HardStateRecord(5, 9, "n3", 7), HardStateRecord(6, 2, "", 0), NodeRecord(3, b"new")])
    for i in range(1, 300, 10):
        log.write(entries(i, 10))
    assert flush(log, {1: 1000}) > 0
    log, found = machine.recovered()
    kept: list[Record] = [HardStateRecord(5, 9, "n3", 7), NodeRecord(3, b"new"), HardStateRecord(6, 2, "", 0)]
    assert found[:3] == kept
    for i in range(300, 600, 10):
        log.write(entries(i, 10))
    assert flush(log, {1: 1000}) > 0
    assert machine.recovered()[1][:3] == kept


@pytest.mark.parametrize("is_in_later_segment", [False, True])
def test_compaction_ignores_entries_that_a_later_record_replaces(
    machine: Machine, is_in_later_segment: bool
) -> None:
    """A segment is kept for the entries below a conflict, and not for those that the conflict removed."""
    log, _ = machine.recovered()
    log.write(entries(48, 5) if is_in_later_segment else [*entries(48, 5), *entries(50, 1)])
    for i in range(1, 200, 10):
        log.write(entries(i, 10, shard=2))
    if is_in_later_segment:
        log.write(entries(50, 1))
    needed = 49 if is_in_later_segment else 50
    assert log.active_segment > 2
    assert flush(log, {1: needed - 1, 2: 1000}) == 0
    assert flush(log, {1: needed, 2: 1000}) == log.active_segment - 1


@pytest.mark.parametrize("fault", ["fail_next_sync", "fail_next_write"])
def test_wal_accepts_no_writes_after_disk_error(fault: str) -> None:
    """The error is permanent (invariant 8). A restart recovers every acknowledged record."""
    disk = SimulatedDisk(random.Random(3))
    log = Wal(disk, SEGMENT_SIZE_BYTES)
    list(log.recover())
    log.write(entries(1, 5))
    getattr(disk, fault)()
    with pytest.raises(DiskFailed):
        log.write(entries(6, 5))
    with pytest.raises(DiskFailed):
        log.write(entries(6, 5))
    disk.restart()
    found = list(Wal(disk, SEGMENT_SIZE_BYTES).recover())
    assert found in (entries(1, 5), entries(1, 10))


def test_recovery_makes_tail_durable_after_failed_sync() -> None:
    """After a failed sync, the page cache shows a frame that is not on disk.

    Recovery rewrites the frame, so the records that it yields survive a later power failure.
    """
    for seed in range(20):
        disk = SimulatedDisk(random.Random(seed))
        log = Wal(disk, SEGMENT_SIZE_BYTES)
        list(log.recover())
        disk.fail_next_sync()
        with pytest.raises(DiskFailed):
            log.write(entries(1, 20))
        disk.restart()
        found = list(Wal(disk, SEGMENT_SIZE_BYTES).recover())
        assert found == entries(1, 20)
        disk.crash()
        assert list(Wal(disk, SEGMENT_SIZE_BYTES).recover()) == found


def test_wal_with_missing_segment_is_corrupt(machine: Machine) -> None:
    log, _ = machine.recovered()
    for i in range(1, 300, 10):
        log.write(entries(i, 10))
    machine.disk.remove("log-0000000000000002")
    with pytest.raises(
        Corrupt, match="log-0000000000000002 is corrupt at byte 0: the file is missing"
    ) as caught:
        machine.recovered()
    assert caught.value.metadata["file"] == "log-0000000000000002"


def test_segment_of_another_wal_is_corrupt(machine: Machine) -> None:
    """A segment copied from another node does not continue this WAL's chain of frames."""
    log, _ = machine.recovered()
    for i in range(1, 300, 10):
        log.write(entries(i, 10))
    other = SimulatedDisk(random.Random(99))
    foreign = Wal(other, SEGMENT_SIZE_BYTES)
    list(foreign.recover())
    for i in range(1, 300, 10):
        foreign.write(entries(i, 10))
    name = "log-0000000000000002"
    machine.disk.write(name, 0, other.read(name))
    with pytest.raises(Corrupt, match="does not follow"):
        machine.recovered()


@pytest.mark.parametrize("has_direct_io", [True, False])
def test_wal_writes_whole_blocks_with_and_without_direct_io(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_direct_io: bool
) -> None:
    """The largest batch exceeds the aligned buffer, so both ways of writing meet in one file."""
    if not has_direct_io:
        monkeypatch.setattr(portable, "open_direct", failing_with(errno.EINVAL))
    disk = RealDisk(tmp_path)
    log = Wal(disk, 4 << 20)
    list(log.recover())
    written = [EntryRecord(0, n, 1, 1, bytes([n]) * size) for n, size in enumerate((1, 5000, 2 << 20, 1), 1)]
    for record in written:
        log.write([record])
        assert log.size_bytes % 4096 == 0
    assert list(Wal(disk).recover()) == written
    disk.close_all()


def test_failed_direct_write_is_permanent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = RealDisk(tmp_path)
    disk.preallocate("file", 4096)
    with monkeypatch.context() as failing:
        failing.setattr(os, "pwrite", Mock(side_effect=[OSError(errno.EIO, "I/O error"), 4096]))
        with pytest.raises(DiskFailed):
            disk.write_durably("file", 0, bytes(4096))
    with pytest.raises(DiskFailed):
        disk.write_durably("file", 0, bytes(4096))
    disk.close_all()
