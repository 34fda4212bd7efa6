"""Fuzz tests of WAL recovery from corrupt files.

Recovery must return everything that was written, drop only a torn last frame, or report where the WAL is
corrupt. Every bit of a small WAL is tested.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvnode.errors import Corrupt
from kvnode.storage import frame, records
from kvnode.storage.disk import SECTOR_SIZE_BYTES
from kvnode.storage.records import EntryRecord, EventualRecord, HardStateRecord, NodeRecord, Record
from kvnode.storage.wal import Wal
from tests.sim.disk import SimulatedDisk
from tests.support.hypothesis_profile import FACTOR, fuzz

SEGMENT_SIZE_BYTES = 3072
BATCHES: Sequence[Sequence[Record]] = (
    (NodeRecord(1, b"identity"), HardStateRecord(0, 1, "n1", 0)),
    (EntryRecord(0, 1, 1, 1, b"a" * 40), EventualRecord(1, b"write")),
    (EntryRecord(0, 2, 1, 1, bytes(700) + b"\x01"), HardStateRecord(1, 2, "", 1)),
    (EntryRecord(1, 1, 2, 1, b"\xff" * 100),),
    (EntryRecord(1, 2, 2, 1, bytes(511) + b"\x80" + bytes(600)), EntryRecord(1, 3, 2, 1, b"last")),
)


def written(log_id: int = 1, batches: Sequence[Sequence[Record]] = BATCHES) -> dict[str, bytes]:
    """Return the files of a WAL that contains `batches`, one per frame."""
    disk = SimulatedDisk(random.Random(log_id))
    log = Wal(disk, SEGMENT_SIZE_BYTES)
    assert not list(log.recover())
    for batch in batches:
        log.write(batch)
    return {name: disk.read(name) for name in disk.names()}


FILES = written()
OTHER_FILES = written(2)
LAST_NAME = max(FILES)


def disk_of(files: dict[str, bytes]) -> SimulatedDisk:
    """Return a disk that durably contains exactly these files."""
    disk = SimulatedDisk(random.Random(0))
    for name, data in files.items():
        disk.preallocate(name, len(data))
        disk.write(name, 0, data)
        disk.sync(name)
    disk.sync_directory()
    return disk


def recovered(files: dict[str, bytes]) -> int | Corrupt:
    """Recover a WAL from `files`, and return the number of batches recovered or the `Corrupt` error.

    An error must name the file and offset, and leave the disk unchanged. A successful recovery must return a
    prefix of the written batches, and a batch written afterwards must survive another recovery.
    """
    disk = disk_of(files)
    log = Wal(disk, SEGMENT_SIZE_BYTES)
    try:
        found = list(log.recover())
    except Corrupt as corrupt:
        error = corrupt
    else:
        error = None
    if error is not None:
        assert error.metadata["file"].startswith("log-"), error
        assert int(error.metadata["offset"]) >= 0, error
        assert {name: disk.read(name) for name in files} == files, "a corrupt log was changed"
        return error
    count = next(
        (n for n in range(len(BATCHES) + 1) if [one for batch in BATCHES[:n] for one in batch] == found), None
    )
    assert count is not None, f"recovered what was never written: {found}"
    more = EntryRecord(0, 9, 9, 1, b"more")
    log.write([more])
    disk.restart()
    assert list(Wal(disk, SEGMENT_SIZE_BYTES).recover())[len(found) :] == [more]
    return count


def last_frame() -> tuple[int, int]:
    """Return the start and end offsets of the last frame in the last segment."""
    data = FILES[LAST_NAME]
    offset = 0
    while True:
        header = frame.read_header(data, offset)
        assert header is not None
        end = offset + header.frame_size_bytes
        if frame.read_header(data, end) is None:
            return offset, end
        offset = end


def flipped(name: str, bit: int) -> dict[str, bytes]:
    """Return the files with one bit flipped."""
    data = bytearray(FILES[name])
    data[bit // 8] ^= 1 << bit % 8
    return {**FILES, name: bytes(data)}


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(FILES))
def test_wal_with_any_bit_flipped_is_corrupt(name: str) -> None:
    """Every written bit is flipped in turn.

    A sample of the bits after the written part is flipped too. Such a flip must be reported as corruption or
    lose nothing.
    """
    data = FILES[name]
    end = len(data.rstrip(b"\0"))
    for bit in range(end * 8):
        outcome = recovered(flipped(name, bit))
        assert isinstance(outcome, Corrupt), f"bit {bit} of {name} went unnoticed: {outcome} batches"
    for bit in range(end * 8, len(data) * 8, 41):
        outcome = recovered(flipped(name, bit))
        assert isinstance(outcome, Corrupt) or outcome == len(BATCHES), f"bit {bit}: {outcome}"


@st.composite
def corrupt_files(draw: st.DrawFn) -> dict[str, bytes]:
    """Draw the WAL's files with one to three corruptions."""
    files = {name: bytearray(data) for name, data in FILES.items()}
    for _ in range(draw(st.integers(1, 3))):
        data = files[draw(st.sampled_from(sorted(files)))]
        sectors = max(1, len(data) // SECTOR_SIZE_BYTES)
        kind = draw(st.sampled_from(("flip", "bytes", "zero", "swap", "copy", "foreign", "cut", "tail")))
        here, there = (draw(st.integers(0, sectors - 1)) * SECTOR_SIZE_BYTES for _ in range(2))
        one = bytes(data[here : here + SECTOR_SIZE_BYTES])
        other = bytes(data[there : there + SECTOR_SIZE_BYTES])
        if kind == "flip" and data:
            bit = draw(st.integers(0, len(data) * 8 - 1))
            data[bit // 8] ^= 1 << bit % 8
        elif kind == "bytes":
            at = draw(st.integers(0, len(data)))
            new = draw(st.binary(max_size=64))
            data[at : at + len(new)] = new
        elif kind == "zero":
            data[here : here + len(one)] = bytes(len(one))
        elif kind == "swap":
            data[here : here + len(one)] = other
            data[there : there + len(other)] = one
        elif kind == "copy":
            data[there : there + len(one)] = one
        elif kind == "foreign":
            foreign = OTHER_FILES[draw(st.sampled_from(sorted(OTHER_FILES)))]
            data[here : here + SECTOR_SIZE_BYTES * draw(st.integers(1, 8))] = foreign[
                here : here + SECTOR_SIZE_BYTES
            ]
        elif kind == "cut":
            del data[draw(st.integers(0, len(data))) :]
        else:
            data[here:] = bytes(len(data) - here)
    return {name: bytes(data) for name, data in files.items()}


@given(files=corrupt_files())
@fuzz(200)
def test_wal_with_several_corruptions_recovers_a_prefix_or_is_corrupt(files: dict[str, bytes]) -> None:
    recovered(files)


@given(sector=st.integers(0, 7), size=st.integers(1, 8), name=st.sampled_from(sorted(FILES)))
@fuzz(60)
def test_wal_with_zeroed_sectors_loses_at_most_the_last_frame(sector: int, size: int, name: str) -> None:
    """Zeros in the last frame lose that frame. Zeros that are followed by data are reported as corruption."""
    begin = sector * SECTOR_SIZE_BYTES
    end = (sector + size) * SECTOR_SIZE_BYTES
    data = bytearray(FILES[name])
    data[begin:end] = bytes(len(data[begin:end]))
    outcome = recovered({**FILES, name: bytes(data)})
    last_begin, last_end = last_frame()
    if bytes(data) == FILES[name]:
        assert outcome == len(BATCHES)
    elif name != LAST_NAME or begin == 0:
        assert isinstance(outcome, Corrupt)
    elif last_begin <= begin:
        assert outcome == len(BATCHES) - 1
    elif end < last_end:
        assert isinstance(outcome, Corrupt)


@given(names=st.permutations(sorted(FILES)), foreign=st.sampled_from(sorted(FILES)))
@fuzz(20)
def test_wal_with_reordered_or_foreign_segments_is_corrupt(names: list[str], foreign: str) -> None:
    """A segment of another WAL is detected even if it has the same number."""
    swapped = dict(zip(sorted(FILES), (FILES[name] for name in names), strict=True))
    assert swapped == FILES or isinstance(recovered(swapped), Corrupt)
    spliced = {**FILES, foreign: OTHER_FILES[foreign]}
    assert isinstance(recovered(spliced), Corrupt)


@given(data=st.binary(max_size=600), offset=st.integers(0, 3))
@fuzz(200)
def test_arbitrary_record_bytes_round_trip_or_raise_corrupt(data: bytes, offset: int) -> None:
    with_length = len(data).to_bytes(4, "little") + data
    for payload, start in ((with_length, 0), (data, min(offset, len(data)))):
        try:
            found = records.decode_all(payload, start, len(payload))
        except Corrupt:
            continue
        assert records.encode_all(found) == payload[start:]


@given(data=st.binary(max_size=4096), prefix=st.sampled_from((b"", frame.MAGIC)))
@fuzz(100)
def test_wal_segment_of_arbitrary_bytes_is_corrupt(data: bytes, prefix: bytes) -> None:
    disk = disk_of({"log-0000000000000001": prefix + data})
    with pytest.raises(Corrupt):
        list(Wal(disk, SEGMENT_SIZE_BYTES).recover())


def test_profile_of_make_test_is_derandomized() -> None:
    """Without `KVNODE_FUZZ_FACTOR`, every run uses the same examples."""
    assert fuzz(3).derandomize is not bool(FACTOR)
