"""Tests WAL recovery after corruption and power failures.

Recovery truncates a torn tail, reports all other damage as corruption, and never drops a synced record.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from itertools import count

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvnode.errors import Corrupt
from kvnode.storage.disk import SECTOR_SIZE_BYTES
from kvnode.storage.frame import BATCH, MAGIC, encode_frame
from kvnode.storage.records import EntryRecord, EventualRecord, HardStateRecord, Record
from kvnode.storage.wal import Wal
from tests.sim.disk import SimulatedDisk
from tests.unit.storage.conftest import SEGMENT_SIZE_BYTES, Machine, flush

FIRST = "log-0000000000000001"
SECOND = "log-0000000000000002"


class PowerFailure(BaseException):
    """Raised inside a sync to simulate a power failure at that point."""


def recover(disk: SimulatedDisk) -> list[Record]:
    return list(Wal(disk, SEGMENT_SIZE_BYTES).recover())


def entry(index: int, size_bytes: int = 300, rng: random.Random | None = None) -> EntryRecord:
    return EntryRecord(1, index, 1, 1, (rng or random.Random(index)).randbytes(size_bytes))


def new_log(disk: SimulatedDisk, batches: Sequence[Sequence[Record]]) -> Wal:
    log = Wal(disk, SEGMENT_SIZE_BYTES)
    list(log.recover())
    for batch in batches:
        log.write(batch)
    return log


def write_until_it_fails(log: Wal) -> None:
    for index in count(2):
        log.write([entry(index)])


def unsynced(disk: SimulatedDisk, log: Wal, batch: Sequence[Record]) -> tuple[int, bytes]:
    """Return the offset and the bytes that writing `batch` produces, and leave the segment without them."""
    before = disk.read(FIRST)

    def fail(_: str) -> None:
        raise PowerFailure

    disk.on_sync = fail
    with pytest.raises(PowerFailure):
        log.write(batch)
    disk.on_sync = None
    after = disk.read(FIRST)
    start = next(at for at in range(len(after)) if before[at] != after[at])
    end = len(after.rstrip(b"\0"))
    disk.restart()
    disk.write(FIRST, 0, before)
    return start, after[start:end]


@given(
    sizes=st.lists(st.lists(st.integers(0, 300), min_size=1, max_size=6), min_size=1, max_size=14),
    where=st.floats(0, 1, exclude_max=True),
    bits=st.lists(st.integers(0, 2000), min_size=1, max_size=4),
    seed=st.integers(0, 2**32),
)
@settings(max_examples=70, deadline=None)
def test_wal_with_flipped_bits_recovers_everything_or_is_corrupt(
    sizes: list[list[int]], where: float, bits: list[int], seed: int
) -> None:
    """Everything was synced, so recovery must neither drop nor invent a record."""
    rng = random.Random(seed)
    disk = SimulatedDisk(rng)
    batches = [
        [entry(n * 10 + i, size, rng) for i, size in enumerate(batch)] for n, batch in enumerate(sizes)
    ]
    log = new_log(disk, batches)
    names = [name for name in disk.names() if name.startswith("log-0")]
    total = log.size_bytes + SECTOR_SIZE_BYTES
    name = names[int(where * len(names))]
    for bit in bits:
        disk.flip_bit(name, (int(where * 8 * total) + bit) % (8 * disk.size(name)))
    try:
        found = recover(disk)
    except Corrupt:
        return
    assert found == [record for batch in batches for record in batch]


@given(size_bytes=st.integers(0, SEGMENT_SIZE_BYTES - 1), last=st.booleans())
@settings(max_examples=40, deadline=None)
def test_shortened_segment_is_corrupt(size_bytes: int, last: bool) -> None:
    """A segment reaches its full length before it gets its name, so a crash cannot leave a shorter file."""
    disk = SimulatedDisk(random.Random(1))
    log = new_log(disk, [[entry(i)] for i in range(40)])
    disk.truncate(f"log-{log.active_segment:016d}" if last else FIRST, size_bytes)
    with pytest.raises(Corrupt):
        recover(disk)


@given(
    size_bytes=st.integers(1, 4000),
    kept=st.one_of(st.sets(st.integers(0, 8)), st.integers(0, 9).map(lambda n: n * SECTOR_SIZE_BYTES)),
    zeros=st.booleans(),
)
@settings(max_examples=70, deadline=None)
def test_wal_with_torn_tail_recovers_synced_records(
    size_bytes: int, kept: set[int] | int, zeros: bool
) -> None:
    """An incomplete last write is truncated, whichever of its sectors are missing.

    The WAL then accepts writes and recovers again.
    """
    disk = SimulatedDisk(random.Random(size_bytes))
    synced = [entry(1), entry(2)]
    log = new_log(disk, [synced])
    last = EventualRecord(1, bytes(size_bytes) if zeros else random.Random(size_bytes).randbytes(size_bytes))
    start, data = unsynced(disk, log, [last])
    if isinstance(kept, int):
        disk.write(FIRST, start, data[:kept])
        complete = kept >= len(data)
    else:
        for sector in sorted(kept):
            part = data[sector * SECTOR_SIZE_BYTES : (sector + 1) * SECTOR_SIZE_BYTES]
            disk.write(FIRST, start + sector * SECTOR_SIZE_BYTES, part)
        complete = disk.read(FIRST, start, len(data)) == data
    disk.sync(FIRST)
    log = Wal(disk, SEGMENT_SIZE_BYTES)
    found = list(log.recover())
    assert found == ([*synced, last] if complete else synced)
    assert complete or disk.read(FIRST, start) == bytes(SEGMENT_SIZE_BYTES - start)
    log.write([entry(3)])
    disk.crash()
    assert recover(disk) == [*found, entry(3)]


@given(
    size_bytes=st.integers(1, 3000),
    kept=st.sets(st.integers(0, 6)),
    bit=st.integers(0, 8 * 2000),
)
@settings(max_examples=50, deadline=None)
def test_corruption_before_torn_tail_is_detected(size_bytes: int, kept: set[int], bit: int) -> None:
    """Any remnant of the unsynced frame proves that the previous frame was durable.

    Damage to that frame is therefore corruption, even if no readable frame follows it.
    """
    disk = SimulatedDisk(random.Random(size_bytes))
    log = new_log(disk, [[entry(1, 900)], [entry(2, 900)]])
    start, data = unsynced(disk, log, [entry(3, size_bytes)])
    for sector in sorted(kept):
        part = data[sector * SECTOR_SIZE_BYTES : (sector + 1) * SECTOR_SIZE_BYTES]
        disk.write(FIRST, start + sector * SECTOR_SIZE_BYTES, part)
    disk.sync(FIRST)
    disk.flip_bit(FIRST, 8 * SECTOR_SIZE_BYTES + bit)
    before = disk.read(FIRST)
    if 8 * SECTOR_SIZE_BYTES + bit >= 8 * start:
        return
    with pytest.raises(Corrupt) as caught:
        recover(disk)
    assert caught.value.metadata["file"] == FIRST
    assert disk.read(FIRST) == before


def test_corruption_in_the_middle_is_reported_and_left_unchanged(machine: Machine) -> None:
    """The error names the file, the offset and the remedy."""
    log, _ = machine.recovered()
    for i in range(5):
        log.write([entry(i)])
    machine.flip_bit(FIRST, 8 * 3 * SECTOR_SIZE_BYTES + 2000)
    before = machine.content()
    with pytest.raises(
        Corrupt,
        match=rf"{FIRST} is corrupt at byte 1536: frame 4 is corrupt, and frame 5 .* "
        "restore the whole data directory",
    ):
        machine.recovered()
    assert machine.content() == before


def test_zeroed_header_before_later_frame_is_corrupt(machine: Machine) -> None:
    """A zeroed sector looks unwritten, but the following frame proves that it was written."""
    log, _ = machine.recovered()
    for i in range(3):
        log.write([entry(i, 900)])
    machine.disk.write(FIRST, SECTOR_SIZE_BYTES, bytes(SECTOR_SIZE_BYTES))
    with pytest.raises(Corrupt, match="frame 2 is corrupt, and frame 3 follows at byte 1536"):
        machine.recovered()


def test_bit_flip_in_synced_last_frame_is_corrupt(machine: Machine) -> None:
    """No sector is missing, so the damage cannot be a torn write."""
    log, _ = machine.recovered()
    log.write([entry(1, 2000)])
    machine.flip_bit(FIRST, 8 * 1500)
    with pytest.raises(Corrupt, match="frame 2 is complete, but its checksum is wrong"):
        machine.recovered()


def test_bit_flip_in_last_frame_with_zero_payload_is_corrupt(machine: Machine) -> None:
    """Sectors that were written as zeros are not mistaken for missing ones."""
    log, _ = machine.recovered()
    log.write([EntryRecord(1, 1, 1, 1, bytes(4000) + b"x" * 600)])
    machine.flip_bit(FIRST, 8 * 4800)
    with pytest.raises(Corrupt, match="frame 2 is complete"):
        machine.recovered()


def test_bit_flip_in_last_frame_header_is_corrupt(machine: Machine) -> None:
    """Sector writes are atomic, so a header that is neither valid nor zero is corrupt."""
    log, _ = machine.recovered()
    log.write([entry(1)])
    machine.flip_bit(FIRST, 8 * (SECTOR_SIZE_BYTES + 20))
    with pytest.raises(Corrupt, match="the header of frame 2 is corrupt"):
        machine.recovered()


def test_any_damage_in_full_segment_is_corrupt(machine: Machine) -> None:
    """This includes lost sectors."""
    log, _ = machine.recovered()
    for i in range(1, 60):
        log.write([entry(i, 700)])
    assert log.active_segment > 1
    used = len(machine.disk.read(FIRST).rstrip(b"\0"))
    good = machine.disk.read(FIRST)
    assert used < SEGMENT_SIZE_BYTES
    for at in (10, 600, used - 1):
        machine.flip_bit(FIRST, 8 * at)
        with pytest.raises(Corrupt) as caught:
            machine.recovered()
        assert caught.value.metadata["file"] == FIRST
        machine.disk.write(FIRST, 0, good)
    machine.disk.write(FIRST, used, MAGIC * 128)
    with pytest.raises(Corrupt, match="another segment follows"):
        machine.recovered()
    machine.disk.write(FIRST, 0, good)
    last_frame = good.rfind(MAGIC)
    machine.disk.write(FIRST, last_frame, bytes(used - last_frame))
    with pytest.raises(Corrupt, match=f"{SECOND} is corrupt at byte 0: frame .* does not follow"):
        machine.recovered()


def test_forged_frame_in_torn_tail_is_ignored() -> None:
    """A client that stores a fake frame cannot write a stamp, so it cannot make a torn tail look corrupt."""
    disk = SimulatedDisk(random.Random(5))
    log = new_log(disk, [[entry(1)]])
    forged, _ = encode_frame(b"x", SECTOR_SIZE_BYTES, BATCH, 4, 12345, 0)
    for shift in range(0, SECTOR_SIZE_BYTES, 4):
        value = bytes(shift) + bytes(forged * 2)
        start, data = unsynced(disk, log, [EntryRecord(1, 2, 1, 1, value)])
        disk.write(FIRST, start + SECTOR_SIZE_BYTES, data[SECTOR_SIZE_BYTES:])
        disk.sync(FIRST)
        log = Wal(disk, SEGMENT_SIZE_BYTES)
        assert list(log.recover()) == [entry(1)]


def test_recovery_makes_name_of_new_segment_durable() -> None:
    """The process is killed before the directory sync, so the name is visible but not durable.

    Recovery must sync it before any write to that segment is acknowledged.
    """
    for seed in range(10):
        disk = SimulatedDisk(random.Random(seed))
        log = new_log(disk, [[entry(1)]])

        def kill(name: str) -> None:
            if name == "":
                raise PowerFailure

        disk.on_sync = kill
        with pytest.raises(PowerFailure):
            write_until_it_fails(log)
        disk.on_sync = None
        disk.restart()
        log = Wal(disk, SEGMENT_SIZE_BYTES)
        found = list(log.recover())
        assert log.active_segment == 2
        log.write([entry(1000)])
        disk.crash()
        assert recover(disk) == [*found, entry(1000)]


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(12))
def test_power_failures_lose_no_acknowledged_record(seed: int) -> None:
    """Power may fail in any sync of a write, a segment rollover or a compaction.

    Each acknowledged record that was not compacted is recovered in order. The batch in flight is recovered
    completely or not at all.
    """
    rng = random.Random(seed)
    disk = SimulatedDisk(random.Random(seed + 1000))
    acknowledged: list[tuple[int, Record]] = []
    cut_below = 0
    term = 0
    index = 0
    in_flight: list[Record] = []

    def fail_sometimes(_: str) -> None:
        if rng.random() < 0.04:
            raise PowerFailure

    for _ in range(30):
        try:
            log = Wal(disk, SEGMENT_SIZE_BYTES // 2)
            found = list(log.recover())
            disk.on_sync = fail_sometimes
            kept = [record for segment, record in acknowledged if segment >= cut_below]
            everything = [record for _, record in acknowledged]
            if in_flight and found[-len(in_flight) :] == in_flight:
                acknowledged += [(log.active_segment, record) for record in in_flight]
                kept = kept + in_flight
                everything = everything + in_flight
            in_flight = []
            assert found[len(found) - len(kept) :] == kept
            added = [record for record in found if record not in everything]
            assert added == []
            states = [record for record in everything if isinstance(record, HardStateRecord)]
            assert [record for record in found if isinstance(record, HardStateRecord)][-1:] == states[-1:]
            while True:
                term += 1
                index += 1
                in_flight = [HardStateRecord(1, term, "n1", 0), entry(index, rng.randrange(2000), rng)]
                log.write(in_flight)
                acknowledged += [(log.active_segment, record) for record in in_flight]
                in_flight = []
                if rng.random() < 0.1:
                    flushed = rng.randrange(index + 1)
                    needed = [n for n, r in acknowledged if isinstance(r, EntryRecord) and r.index > flushed]
                    cut_below = max(cut_below, min(needed, default=log.active_segment))
                    flush(log, {1: flushed})
        except PowerFailure:
            disk.on_sync = None
            disk.crash()
    assert index > 30


def reused_segment() -> tuple[SimulatedDisk, Wal, str]:
    """Return a WAL whose only segment has one entry and is otherwise full of old frames, and that file."""
    disk = SimulatedDisk(random.Random(1))
    log = Wal(disk, SEGMENT_SIZE_BYTES, 4 * SEGMENT_SIZE_BYTES)
    list(log.recover())
    for index in count(1):
        log.write([entry(index)])
        flush(log, {1: index})
        if log.active_segment == 3:
            break
    name = "log-0000000000000003"
    assert disk.read(name).count(MAGIC) == SEGMENT_SIZE_BYTES // SECTOR_SIZE_BYTES
    return disk, log, name


@pytest.mark.parametrize("is_followed", [False, True])
@pytest.mark.parametrize("lost", range(1, 8))
def test_old_sectors_in_a_reused_segment_are_torn_only_in_the_last_frame(
    lost: int, is_followed: bool
) -> None:
    """The bits of `lost` select the sectors that keep their old contents. The next frame has no header."""
    disk, log, name = reused_segment()
    old = disk.read(name)
    start = log.size_bytes
    log.write([entry(100, 1200)])
    if is_followed:
        log.write([entry(101, 1200)])
    for sector in range(4):
        if (lost | 8) >> sector & 1:
            at = start + sector * SECTOR_SIZE_BYTES
            disk.write(name, at, old[at : at + SECTOR_SIZE_BYTES])
    if is_followed:
        with pytest.raises(Corrupt, match="follows at byte"):
            recover(disk)
    else:
        assert len(recover(disk)) == 1


def test_damaged_stamp_in_a_reused_segment_does_not_look_old() -> None:
    disk, log, name = reused_segment()
    for bit in range(8 * log.size_bytes - 64, 8 * log.size_bytes):
        disk.flip_bit(name, bit)
        with pytest.raises(Corrupt):
            recover(disk)
        disk.flip_bit(name, bit)
