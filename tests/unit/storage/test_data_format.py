"""Tests how the data directory's format version is written, read and checked."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from kvnode import __version__, cluster_version
from kvnode.errors import Corrupt, UnknownFormat
from kvnode.storage import data_format, frame
from kvnode.storage.data_format import FORMAT_NAME, VERSION, FormatVersion, ensure_format, read_format_file
from kvnode.storage.disk import Disk
from kvnode.storage.records import HardStateRecord
from kvnode.storage.wal import Wal
from tests.sim.disk import SimulatedDisk
from tests.unit.storage.conftest import SEGMENT_SIZE_BYTES, Machine

OWN = FormatVersion(VERSION, __version__)
WHERE = "data"
SEGMENT = "log-0000000000000001"


class PowerFailure(BaseException):
    """Raised inside a sync to simulate a power failure at that point."""


def put(disk: Disk, name: str, data: bytes) -> None:
    """Write a file durably."""
    disk.preallocate(name, max(1, len(data)))
    disk.write(name, 0, data)
    disk.sync(name)
    disk.sync_directory()


def write_log(disk: Disk) -> None:
    """Write a WAL with one record, but no FORMAT file."""
    log = Wal(disk, SEGMENT_SIZE_BYTES)
    list(log.recover())
    log.write([HardStateRecord(1, 5, "a", 2)])


def start(disk: Disk) -> None:
    """Perform a node's first startup steps: check the format, then write to the WAL."""
    ensure_format(disk, WHERE)
    write_log(disk)


def set_segment_version(disk: Disk, version: int) -> None:
    """Rewrite the first segment's format version, keeping its checksums valid."""
    data = disk.read(SEGMENT)
    header = frame.read_header(data, 0)
    assert header is not None
    payload = data[frame.HEADER_SIZE_BYTES :][: header.payload_size_bytes]
    changed, _ = frame.encode_frame(
        version.to_bytes(2, "little") + payload[2:],
        header.frame_size_bytes,
        header.kind,
        header.sequence,
        header.log_id,
        header.previous_crc,
    )
    disk.write(SEGMENT, 0, changed)
    disk.sync(SEGMENT)


def test_new_directory_gets_format_file(machine: Machine) -> None:
    """The file records the format and the release. The next start changes nothing."""
    ensure_format(machine.disk, WHERE)
    expected = f"kvnode data format {VERSION}\nwritten by kvnode {__version__}\n"
    assert machine.disk.read(FORMAT_NAME) == expected.encode()
    before = machine.content()
    assert list(before) == [FORMAT_NAME]
    ensure_format(machine.restart(), WHERE)
    assert machine.content() == before
    assert read_format_file(machine.disk, WHERE) == OWN


def test_directory_without_format_file_has_the_format_of_its_segments(machine: Machine) -> None:
    """The file may be lost, or the disk was too full to write it. It is added, and the data is unchanged."""
    write_log(machine.disk)
    before = machine.content()
    ensure_format(machine.restart(), WHERE)
    assert read_format_file(machine.disk, WHERE) == OWN
    after = machine.content()
    del after[FORMAT_NAME]
    assert after == before
    assert machine.recovered()[1] == [HardStateRecord(1, 5, "a", 2)]


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (
            b"kvnode data format 9\nwritten by kvnode 3.4.0\n",
            f"data has data format 9, from a newer release, but kvnode {__version__} reads format "
            f"{cluster_version.MIN_SUPPORTED} to {cluster_version.MAX_SUPPORTED}. "
            "Nothing was changed. Install kvnode 3.4.0. Do not start from an older copy",
        ),
        (
            b"kvnode data format 1\nwritten by kvnode 0.1.0\n",
            "Install kvnode 0.1.0 again and start the cluster. To move its data to this build",
        ),
        (
            b"kvnode data format %d\nwritten by kvnode 0.2.0\nrules 0000abcd\n" % VERSION,
            f"by other rules ({cluster_version.digest_of(VERSION):08x} instead of 0000abcd)",
        ),
        (b"kvnode data format 7\nwhat nobody knows yet", "Install a release of kvnode that reads format 7"),
        (
            b"kvnode data format 9\nwritten by kvnode \x1b[31m\n",
            "Install a release of kvnode that reads format 9",
        ),
        (b"\0", "data/FORMAT is not a valid format file: it starts with b'\\x00'"),
        (b"kvnode data format 0\n", "is not a valid format file"),
        (b"kvnode data format 1", "is not a valid format file"),
        (b"kvnode data format 11111111111111111111\n", "is not a valid format file"),
        (b"x" * 100_000, "starts with b'xxxx"),
    ],
)
def test_unknown_format_is_rejected_without_changes(machine: Machine, content: bytes, words: str) -> None:
    """The error says what was found and what to do, and does not call the directory corrupt."""
    write_log(machine.disk)
    put(machine.disk, FORMAT_NAME, content)
    put(machine.disk, "FORMAT.new", b"left over")
    before = machine.content()
    with pytest.raises(UnknownFormat) as refused:
        ensure_format(machine.restart(), WHERE)
    assert words in refused.value.message
    assert "Nothing was changed" in refused.value.message
    assert "corrupt" not in refused.value.message.lower()
    assert machine.content() == before


def test_empty_format_file_is_rejected(machine: Machine) -> None:
    """No crash leaves an empty file, so it must not be mistaken for a new directory."""
    machine.disk.preallocate(FORMAT_NAME, 1)
    machine.truncate(FORMAT_NAME, 0)
    with pytest.raises(UnknownFormat, match="FORMAT is not a valid format file: it is empty"):
        ensure_format(machine.restart(), WHERE)


def test_newer_segments_without_format_file_are_rejected(machine: Machine) -> None:
    """A newer directory that lost its FORMAT file must not be mistaken for an old one."""
    write_log(machine.disk)
    set_segment_version(machine.disk, 9)
    before = machine.content()
    with pytest.raises(UnknownFormat, match="data has data format 9, from a newer release"):
        ensure_format(machine.restart(), WHERE)
    assert machine.content() == before


def test_wal_rejects_segment_of_newer_format(machine: Machine) -> None:
    """The segment is reported as an unknown format and not as corruption."""
    ensure_format(machine.disk, WHERE)
    write_log(machine.disk)
    set_segment_version(machine.disk, 9)
    before = machine.content()
    with pytest.raises(UnknownFormat, match=f"WAL segment {SEGMENT} has data format 9"):
        machine.recovered()
    assert machine.content() == before


def test_corrupt_segment_without_format_file_is_reported_by_wal(machine: Machine) -> None:
    """A segment whose first frame is unreadable reveals nothing about its format."""
    write_log(machine.disk)
    machine.flip_bit(SEGMENT, 8 * 20)
    ensure_format(machine.restart(), WHERE)
    with pytest.raises(Corrupt, match="first frame is corrupt"):
        machine.recovered()


def test_format_file_is_deferred_on_full_disk(machine: Machine) -> None:
    """A full disk must not keep the node from serving reads. The next start with space writes the file."""
    write_log(machine.disk)
    machine.limit(1)
    ensure_format(machine.restart(), WHERE)
    assert read_format_file(machine.disk, WHERE) is None
    machine.limit(2**40)
    ensure_format(machine.restart(), WHERE)
    assert read_format_file(machine.disk, WHERE) == OWN


def _stop_at(disk: SimulatedDisk, sync: int) -> Callable[[str], None]:
    seen = 0

    def on_sync(_: str) -> None:
        nonlocal seen
        seen += 1
        if seen == sync:
            raise PowerFailure

    return on_sync


@pytest.mark.parametrize("sync", [1, 2, 3, 4, 5])
@pytest.mark.parametrize("old", [False, True], ids=["new", "WAL without FORMAT"])
def test_power_failure_at_any_moment_leaves_a_directory_that_starts(sync: int, old: bool) -> None:
    """Power fails at each sync of the FORMAT file and at the WAL's first syncs."""
    for seed in range(60):
        disk = SimulatedDisk(random.Random(seed))
        if old:
            write_log(disk)
        expected = list(Wal(disk, SEGMENT_SIZE_BYTES).recover()) if old else []
        disk.on_sync = _stop_at(disk, sync)
        with pytest.raises(PowerFailure):
            start(disk)
        disk.on_sync = None
        disk.crash()
        assert read_format_file(disk, WHERE) in (None, OWN)
        ensure_format(disk, WHERE)
        assert read_format_file(disk, WHERE) == OWN
        found = list(Wal(disk, SEGMENT_SIZE_BYTES).recover())
        assert found[: len(expected)] == expected


def test_format_file_and_segments_share_one_version() -> None:
    disk = SimulatedDisk(random.Random(1))
    write_log(disk)
    assert data_format.version_of(disk, WHERE) == FormatVersion(VERSION)
    put(disk, FORMAT_NAME, b"kvnode data format %d\n" % VERSION)
    assert data_format.version_of(disk, WHERE) == FormatVersion(VERSION)
