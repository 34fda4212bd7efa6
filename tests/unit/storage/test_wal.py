"""Tests the WAL's ordering, segments and compaction, and its behaviour on full and failing disks."""

from __future__ import annotations

import random

import pytest

from kvnode.errors import Corrupt
from kvnode.storage.disk import DiskFailed, OutOfSpace
from kvnode.storage.records import EntryRecord, EventualRecord, HardStateRecord, NodeRecord, Record
from kvnode.storage.wal import Wal
from tests.sim.disk import SimulatedDisk
from tests.unit.storage.conftest import SEGMENT_SIZE_BYTES, Machine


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
    assert log.truncate({1: 1000}, active + 1) == 0
    assert log.truncate({1: 1000, 2: last_in_segment[1] - 1}, active + 1) == 0
    assert log.truncate({1: last_in_segment[2], 2: 1000}, active + 1) == 2
    assert log.truncate(everything, 4) == 1
    size_bytes = log.size_bytes
    again, found = machine.recovered()
    assert (again.active_segment, again.size_bytes) == (active, size_bytes)
    assert found[0] == EntryRecord(1, last_in_segment[3] + 1, 2, 1, [*found[0]][4])
    assert again.truncate(everything, active + 1) == active - 4
    assert again.truncate(everything, active + 1) == 0
    assert again.active_segment == active


def test_compaction_keeps_hard_states_and_node_records(machine: Machine) -> None:
    """They survive the deletion of the segments to which they were first written."""
    log, _ = machine.recovered()
    log.write([HardStateRecord(5, 1, "n1", 1), NodeRecord(3, b"old"), NodeRecord(16, b"an event")])
    log.write([HardStateRecord(5, 9, "n3", 7), HardStateRecord(6, 2, "", 0), NodeRecord(3, b"new")])
    for i in range(1, 300, 10):
        log.write(entries(i, 10))
    assert log.truncate({1: 1000}, 1000) > 0
    log, found = machine.recovered()
    kept: list[Record] = [HardStateRecord(5, 9, "n3", 7), HardStateRecord(6, 2, "", 0), NodeRecord(3, b"new")]
    assert found[:3] == kept
    for i in range(300, 600, 10):
        log.write(entries(i, 10))
    assert log.truncate({1: 1000}, 1000) > 0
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
    assert log.truncate({1: needed - 1, 2: 1000}, 3) == 0
    assert log.pinned_by == [1]
    assert log.truncate({1: needed, 2: 1000}, 3) == 2


def test_full_wal_rejects_entries_but_accepts_hard_states(machine: Machine) -> None:
    """Rejected entries leave no trace, votes still fit, and writes resume when there is space."""
    log, _ = machine.recovered()
    written: list[Record] = []
    machine.limit(5 * SEGMENT_SIZE_BYTES)

    def fill() -> None:
        for i in range(1, 2000):
            batch = entries(i, 1)
            log.write(batch)
            written.extend(batch)

    with pytest.raises(OutOfSpace):
        fill()
    with pytest.raises(OutOfSpace):
        log.write([EventualRecord(1, b"x" * 2000)])
    vote = HardStateRecord(1, 8, "n2", 0)
    log.write([vote])
    log.write([vote])
    again, found = machine.recovered()
    assert found == [*written, vote, vote]
    with pytest.raises(OutOfSpace):
        again.write(entries(1000, 10))
    again.write([vote])
    assert again.truncate({1: 10_000}, 1000) > 0
    again.write(entries(1000, 10))
    assert machine.recovered()[1][-10:] == entries(1000, 10)


def test_pinned_wal_accepts_hard_states_beyond_its_allowance(machine: Machine) -> None:
    """The shard that prevents truncation needs a durable term to get its commit index or a snapshot."""
    log, _ = machine.recovered()
    log.allowance_bytes = 0

    def fill() -> None:
        for i in range(1, 2000):
            log.write(entries(i, 1))

    with pytest.raises(OutOfSpace):
        fill()
    assert log.truncate({}, 1000) == 0
    log.pinned_allowance_bytes = 100 * SEGMENT_SIZE_BYTES
    for term in range(100):
        log.write([HardStateRecord(1, term, "n2", 0)])
    with pytest.raises(OutOfSpace):
        log.write(entries(1000, 1))

    def vote() -> None:
        for _ in range(100):
            log.write([HardStateRecord(1, 99, "n2", 0)])

    log.pinned_allowance_bytes = 0
    with pytest.raises(OutOfSpace):
        vote()
    assert machine.recovered()[1][-1] == HardStateRecord(1, 99, "n2", 0)


def test_wal_first_started_on_full_disk_accepts_writes_once_there_is_space(machine: Machine) -> None:
    machine.limit(SEGMENT_SIZE_BYTES // 2)
    log, found = machine.recovered()
    assert (found, log.active_segment) == ([], 0)
    with pytest.raises(OutOfSpace):
        log.write([HardStateRecord(1, 1, "n1", 0)])
    machine.limit(100 * SEGMENT_SIZE_BYTES)
    log.write([HardStateRecord(1, 1, "n1", 0)])
    assert machine.recovered()[1] == [HardStateRecord(1, 1, "n1", 0)]


def test_large_batch_without_space_leaves_wal_unchanged(machine: Machine) -> None:
    """The batch does not fit into the spare segment either. Smaller batches still succeed."""
    log, _ = machine.recovered()
    machine.limit(6 * SEGMENT_SIZE_BYTES)
    with pytest.raises(OutOfSpace):
        log.write(entries(1, 1, size_bytes=16 * SEGMENT_SIZE_BYTES))
    log.write(entries(1, 60))
    log.write(entries(61, 60))
    assert machine.recovered()[1] == entries(1, 120)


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
