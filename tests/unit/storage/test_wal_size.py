"""Tests that the WAL keeps its size (invariant 31) and its live records (invariant 14) under any schedule."""

from __future__ import annotations

import random
from contextlib import suppress

import pytest

from kvnode.runtime.wal_replay import SNAPSHOT_MARK, ShardRecovery
from kvnode.storage.disk import OutOfSpace
from kvnode.storage.live_records import NODE_ROWS
from kvnode.storage.records import (
    EntryRecord,
    EventualRecord,
    HardStateRecord,
    NodeRecord,
    Record,
    encoded_size,
)
from kvnode.storage.wal import Wal, size_bytes_for
from kvnode.types import Entry
from tests.sim.disk import SimulatedDisk

KIB = 1024
LIVE_BYTES_MAX = 24 * KIB
SHARDS = range(3)


def opened(disk: SimulatedDisk, segment_bytes: int = 8 * KIB) -> tuple[Wal, list[Record]]:
    """Recover a WAL on a disk that has no space beyond it."""
    disk.capacity_bytes = size_bytes_for(LIVE_BYTES_MAX, segment_bytes)
    wal = Wal(disk, segment_bytes, disk.capacity_bytes)
    return wal, list(wal.recover())


class Replayed:
    """The state that a start derives from records."""

    def __init__(self, records: list[Record]) -> None:
        self.logs = [ShardRecovery() for _ in SHARDS]
        self.others: list[Record] = []
        self.term = 0
        self.add(records)

    def add(self, records: list[Record]) -> None:
        for record in records:
            if isinstance(record, EntryRecord):
                self.logs[record.shard].on_entry(Entry(record.index, record.term, record.kind, record.data))
            elif isinstance(record, HardStateRecord):
                self.term = record.term
            else:
                self.others.append(record)


class RandomNode:
    """Appends, conflicts, installs snapshots and flushes some shards, within the bound on live records."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.durable = Replayed([])
        self.in_flight: list[Record] = []
        self.flushed = dict.fromkeys(SHARDS, 0)
        self.frozen: tuple[dict[int, int], list[Record]] | None = None

    def last_index(self, shard: int) -> int:
        entries = self.durable.logs[shard].entries
        return entries[-1].index if entries else 0

    def write(self, wal: Wal) -> None:
        rng = self.rng
        shard = rng.choice(SHARDS)
        term = self.durable.term + 1
        committed = self.frozen[0].get(shard, self.flushed[shard]) if self.frozen else self.flushed[shard]
        data = rng.randbytes(8 + rng.randrange(rng.choice((100, 3000, 3000, 20_000))))
        index = self.last_index(shard) + 1
        choices = [
            EntryRecord(shard, index, term, 1, data),
            EntryRecord(shard, max(committed + 1, index - 3), term, 1, data),
            EntryRecord(shard, index + 5, term, SNAPSHOT_MARK, b""),
            EventualRecord(shard, data),
            NodeRecord(20, data),
        ]
        (record,) = rng.choices(choices, (20, 2, 1, 4, 1))
        fits = wal.live_bytes + encoded_size(record) < LIVE_BYTES_MAX - 2 * KIB
        self.in_flight = [HardStateRecord(0, term, "", 0), *[record] * fits]
        wal.write(self.in_flight)
        self.durable.add(self.in_flight)

    def flush(self, wal: Wal) -> None:
        if self.frozen is None:
            wal.begin_flush()
            indexes = {s: self.rng.choice((self.flushed[s], self.last_index(s))) for s in SHARDS} | {
                NODE_ROWS: 0
            }
            stored = {shard: index for shard, index in indexes.items() if self.rng.random() < 0.8}
            self.frozen = stored, [r for r in self.durable.others if getattr(r, "shard", NODE_ROWS) in stored]
            return
        (stored, others), self.frozen = self.frozen, None
        self.flushed |= stored
        self.durable.others = [record for record in self.durable.others if record not in others]
        wal.truncate(stored)

    def check(self, found: Replayed) -> None:
        self.frozen = None
        if found.term > self.durable.term:
            self.durable.add(self.in_flight)
        assert found.term == self.durable.term
        assert [record for record in found.others if record in self.durable.others] == self.durable.others
        for shard in SHARDS:
            logs = [state.logs[shard].entries for state in (found, self.durable)]
            got, expected = ([entry for entry in log if entry.index > self.flushed[shard]] for log in logs)
            assert got == expected


@pytest.mark.parametrize("segment_kib", [4, 16, 64])
@pytest.mark.parametrize("seed", range(4))
def test_wal_on_a_full_disk_accepts_every_write_and_loses_none(segment_kib: int, seed: int) -> None:
    rng = random.Random(seed)
    disk = SimulatedDisk(rng)
    node = RandomNode(rng)
    checkpoints = 0

    def fail_sometimes(_: str) -> None:
        if rng.random() < 0.02:
            raise InterruptedError

    for _ in range(60):
        with suppress(InterruptedError):
            wal, found = opened(disk, segment_kib * KIB)
            node.check(Replayed(found))
            disk.on_sync = fail_sometimes
            flush_share = rng.choice((0.0, 0.0, 0.02, 0.2))
            while True:
                node.flush(wal) if rng.random() < flush_share else node.write(wal)
                assert wal.allocated_bytes == disk.capacity_bytes
        checkpoints += wal.checkpoints
        rng.choice((disk.crash, disk.restart))()
    assert checkpoints


def test_starts_that_fail_before_any_flush_do_not_fill_the_wal() -> None:
    disk = SimulatedDisk(random.Random(1))
    entry = EntryRecord(0, 1, 1, 1, bytes(20 * KIB))
    opened(disk)[0].write([entry])
    for _ in range(200):
        opened(disk)[0].write([NodeRecord(1, bytes(1400))])
    assert entry in opened(disk)[1]


def test_wal_reuses_its_files_and_allocates_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = SimulatedDisk(random.Random(1))
    wal, _ = opened(disk)
    monkeypatch.delattr(SimulatedDisk, "preallocate")
    for index in range(1, 100):
        wal.write([EntryRecord(0, index, 1, 1, bytes(3 * KIB))])
        wal.begin_flush()
        wal.truncate({0: index})
    assert not wal.checkpoints
    assert sum(any(disk.read(name)) for name in disk.names()) == 2


def test_restart_knows_which_records_are_flushed() -> None:
    disk = SimulatedDisk(random.Random(1))
    wal, _ = opened(disk)
    wal.write([EntryRecord(0, 1, 1, 1, bytes(KIB)), EventualRecord(0, bytes(KIB))])
    wal.begin_flush()
    wal.truncate({0: 1})
    wal.write([NodeRecord(1, b"")])
    assert opened(disk)[0].live_bytes == wal.live_bytes < KIB


def test_eventual_write_during_a_flush_outlives_it() -> None:
    disk = SimulatedDisk(random.Random(1))
    wal, _ = opened(disk)
    wal.write([EntryRecord(0, 1, 1, 1, bytes(KIB))])
    wal.begin_flush()
    accepted = EventualRecord(0, b"accepted")
    wal.write([accepted])
    for index in range(2, 7):  # These fill the segment of the eventual write.
        wal.write([EntryRecord(0, index, 1, 1, bytes(3 * KIB))])
    wal.truncate({0: 6})
    wal.write([NodeRecord(1, b"")])
    assert accepted in opened(disk)[1]


def test_batch_beyond_the_bound_borrows_space_until_its_flush() -> None:
    disk = SimulatedDisk(random.Random(1))
    wal, _ = opened(disk)
    size_bytes = wal.allocated_bytes
    batch = [EntryRecord(0, 1, 1, 1, bytes(size_bytes))]
    with pytest.raises(OutOfSpace):
        wal.write(batch)
    assert wal.allocated_bytes == size_bytes
    disk.capacity_bytes *= 3
    wal.write(batch)
    wal.begin_flush()
    wal.truncate({0: 1})
    assert wal.allocated_bytes == size_bytes
