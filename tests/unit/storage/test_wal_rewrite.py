"""Tests that rewriting stalled entries frees the WAL (invariant 31) and changes no log (invariant 14)."""

from __future__ import annotations

import random
from contextlib import suppress
from unittest.mock import Mock

import pytest

from kvnode.runtime.wal_replay import SNAPSHOT_MARK, replay
from kvnode.storage.disk import OutOfSpace
from kvnode.storage.records import EntryRecord, NodeRecord, Record
from kvnode.storage.wal import Wal
from kvnode.types import Entry, Shard
from tests.sim.disk import SimulatedDisk

SEGMENT_BYTES = 64 * 1024
AMPLE_BYTES = 1000 * SEGMENT_BYTES


class StalledWal:
    """A WAL and the logs of its shards, which flush nothing."""

    def __init__(self) -> None:
        self.disk = SimulatedDisk(random.Random(1))
        self.wal = Wal(self.disk, SEGMENT_BYTES)
        list(self.wal.recover())
        self.wal.peak_bytes_max = AMPLE_BYTES
        self.logs: dict[Shard, list[Entry]] = {}

    def append(self, shard: Shard, size_bytes: int) -> None:
        log = self.logs.setdefault(shard, [])
        log.append(entry := Entry(len(log) + 1, 1, 1, bytes(size_bytes)))
        self.wal.write([EntryRecord(shard, entry.index, entry.term, entry.kind, entry.data)])

    def pad(self, size_bytes: int) -> None:
        self.wal.write([NodeRecord(20, bytes(size_bytes))])

    def use_spare(self, shard: Shard, size_bytes: int) -> None:
        """Append entries until the WAL has begun its last permitted segment."""
        self.wal.allowance_bytes = 0
        while self.wal.reserve_spare():
            self.append(shard, size_bytes)

    def flush(self, peak_bytes: int = AMPLE_BYTES) -> bool:
        """Do what follows a flush, and return the result of the rewrite."""
        self.wal.peak_bytes_max = peak_bytes
        segment = self.wal.active_segment
        self.wal.truncate({}, segment)
        return bool(self.wal.pinned_by) and self.wal.rewrite(self.logs, {}, segment)

    @property
    def file_bytes(self) -> int:
        return sum(self.disk.usage().sizes.values())

    @property
    def entry_bytes(self) -> int:
        return sum(len(entry.data) for log in self.logs.values() for entry in log)

    def recovered(self) -> dict[Shard, list[Entry]]:
        shards = replay(Wal(self.disk, SEGMENT_BYTES).recover()).shards
        return {shard: recovery.entries for shard, recovery in shards.items()}


def random_full_wal(rng: random.Random) -> StalledWal:
    stalled = StalledWal()
    shards = rng.randint(1, 4)
    padding = rng.choice((0.0, 0.3, 0.9))
    size_bytes_max = rng.choice((SEGMENT_BYTES // 8, SEGMENT_BYTES, 4 * SEGMENT_BYTES))
    for _ in range(rng.randint(1, 12)):
        if rng.random() < padding:
            stalled.pad(rng.randrange(SEGMENT_BYTES))
        else:
            stalled.append(rng.randrange(shards), rng.randrange(size_bytes_max))
    stalled.use_spare(rng.randrange(shards), rng.randrange(2000, size_bytes_max))
    return stalled


def test_any_full_wal_gets_a_spare_if_a_copy_and_a_segment_fit() -> None:
    for seed in range(200):
        rng = random.Random(seed)
        stalled = random_full_wal(rng)
        peak_bytes = stalled.disk.capacity_bytes = stalled.file_bytes + stalled.entry_bytes + SEGMENT_BYTES
        stalled.wal.pinned_allowance_bytes = rng.randrange(peak_bytes)
        for _ in range(8):
            stalled.flush(peak_bytes)
        assert stalled.wal.reserve_spare(), seed
        assert stalled.recovered() == stalled.logs, seed


def test_rewrites_end_and_stay_within_their_limit_whatever_the_room() -> None:
    for seed in range(200):
        rng = random.Random(seed)
        stalled = random_full_wal(rng)
        peak_bytes = stalled.file_bytes + rng.randrange(stalled.entry_bytes + SEGMENT_BYTES)
        stalled.wal.pinned_allowance_bytes = rng.randrange(peak_bytes)
        for _ in range(12):
            stalled.flush(peak_bytes)
            assert stalled.wal.size_bytes <= peak_bytes, seed
        assert not stalled.flush(peak_bytes), seed
        assert stalled.recovered() == stalled.logs, seed


@pytest.mark.parametrize("change", ["longer", "shorter", "conflicting", "removed"])
def test_log_in_memory_that_differs_from_the_wal_does_not_change_it(change: str) -> None:
    """The records that make the difference are on their way, or were written after the log was read."""
    stalled = StalledWal()
    stalled.use_spare(0, 10_000)
    stalled.wal.pinned_allowance_bytes = AMPLE_BYTES
    stalled.wal.truncate({}, 2)
    log = stalled.logs[0]
    expected = list(log)
    if change == "longer":
        log.append(Entry(len(log) + 1, 1, 1, b"queued"))
    elif change == "shorter":
        log.pop()
    elif change == "conflicting":
        log[-1] = Entry(len(log), 2, 1, b"queued")
    else:
        stalled.wal.write([EntryRecord(0, 0, 0, SNAPSHOT_MARK, b"")])
        expected = [Entry(0, 0, SNAPSHOT_MARK, b"")]
    assert stalled.wal.rewrite(stalled.logs, {}, 2) == (change == "longer")
    assert stalled.recovered() == {0: expected}


def test_copy_waits_if_the_segments_that_stay_would_leave_no_room_for_its_flush() -> None:
    stalled = StalledWal()
    stalled.append(0, 3 * SEGMENT_BYTES)
    flush_began_in = stalled.wal.active_segment + 1
    for _ in range(3):
        stalled.append(0, SEGMENT_BYTES)
    stalled.use_spare(0, 10_000)
    stalled.wal.pinned_allowance_bytes = stalled.file_bytes + stalled.entry_bytes + SEGMENT_BYTES
    stalled.wal.truncate({}, flush_began_in)
    assert not stalled.wal.rewrite(stalled.logs, {}, flush_began_in)
    assert stalled.flush()


@pytest.mark.interpreted
def test_full_wal_copies_more_than_the_limit_for_cheap_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvnode.storage.wal._CHEAP_COPY_BYTES_MAX", 1000)
    stalled = StalledWal()
    stalled.use_spare(0, 10_000)
    while stalled.flush():
        pass
    assert stalled.wal.reserve_spare()


def test_rewrites_of_many_stalled_shards_end_on_a_large_disk() -> None:
    for seed in range(100):
        rng = random.Random(seed)
        stalled = StalledWal()
        stalled.wal.allowance_bytes = AMPLE_BYTES
        for shard in range(rng.randint(2, 12)):
            stalled.append(shard, rng.randrange(SEGMENT_BYTES))
            stalled.pad(rng.choice((0, 0, SEGMENT_BYTES)))
        assert not all(stalled.flush() for _ in range(30)), seed


def test_conflict_that_waits_for_space_does_not_keep_any_wal_full() -> None:
    """A node record is ahead of the conflicting entry in the queue."""
    for seed in range(200):
        rng = random.Random(seed)
        stalled = random_full_wal(rng)
        with suppress(OutOfSpace):
            while True:
                stalled.pad(1000)
        shard, log = rng.choice(list(stalled.logs.items()))
        log[-1] = Entry(len(log), 2, 1, b"")
        queue: list[Record] = [NodeRecord(20, bytes(1000)), EntryRecord(shard, len(log), 2, 1, b"")]
        peak_bytes = stalled.disk.capacity_bytes = stalled.file_bytes + stalled.entry_bytes + SEGMENT_BYTES
        stalled.wal.pinned_allowance_bytes = rng.choice((0, rng.randrange(peak_bytes)))
        for _ in range(10):
            stalled.flush(peak_bytes)
            with suppress(OutOfSpace):
                while queue:
                    stalled.wal.write(queue[:1])
                    del queue[0]
                    while not queue and not stalled.wal.pinned_allowance_bytes:
                        stalled.pad(1000)  # The next flush is slow.
        assert stalled.wal.reserve_spare(), seed
        assert stalled.recovered() == stalled.logs, seed


@pytest.mark.parametrize("syncs", range(5))
def test_crash_during_a_rewrite_leaves_room_for_the_next_attempt(syncs: int) -> None:
    for seed in range(40):
        stalled = random_full_wal(random.Random(seed))
        peak_bytes = stalled.disk.capacity_bytes = stalled.file_bytes + stalled.entry_bytes + SEGMENT_BYTES
        stalled.wal.pinned_allowance_bytes = AMPLE_BYTES
        stalled.disk.on_sync = Mock(side_effect=[*[None] * syncs, InterruptedError])
        with suppress(InterruptedError):
            stalled.flush(peak_bytes)
        stalled.disk.on_sync = None
        stalled.disk.crash()
        stalled.wal = Wal(stalled.disk, SEGMENT_BYTES)
        stalled.wal.allowance_bytes = 0
        list(stalled.wal.recover())
        stalled.wal.write_at_start([NodeRecord(20, bytes(1000))])
        for _ in range(8):
            stalled.flush(peak_bytes)
        assert stalled.wal.reserve_spare(), seed
        assert stalled.recovered() == stalled.logs, seed
