"""Tests that the doctor reports the same data directory errors as a node start, and writes nothing."""

from __future__ import annotations

import os
import struct
from dataclasses import replace
from pathlib import Path

import pytest

from kvnode.doctor import data_dir
from kvnode.doctor.data_dir import ReadOnlyDisk, check_contents
from kvnode.doctor.finding import Severity
from kvnode.doctor.probe import ProbeResult
from kvnode.runtime.wal_replay import MAP_RECORD, Identity
from kvnode.shard.row_layout import META
from kvnode.storage import data_format
from kvnode.storage.disk import Disk, lock_directory
from kvnode.storage.records import EntryRecord, NodeRecord
from kvnode.storage.store import LmdbStore
from tests.support.cluster_map import bootstrap_map
from tests.support.doctor_targets import (
    MEMBERS,
    make_config,
    make_target,
    severities,
    state_of,
    stopped_node,
    without_peers_listed,
)

ENTRIES = [EntryRecord(3, index, 1, 1, b"x" * 100) for index in range(1, 40)]
ALL_OK = [
    ("data format", Severity.OK),
    ("identity", Severity.OK),
    ("log", Severity.OK),
    ("store", Severity.OK),
]


def flip(path: Path, offset: int) -> None:
    """Corrupt the byte at `offset` by inverting its bits."""
    data = bytearray(path.read_bytes())
    data[offset] ^= 0xFF
    path.write_bytes(data)


def test_intact_data_dir_passes_and_is_not_modified(tmp_path: Path) -> None:
    stopped_node(tmp_path, ENTRIES)
    before = state_of(tmp_path)
    found = check_contents(make_target(tmp_path), is_running=False)
    assert severities(found) == ALL_OK
    assert found[1].found == "node n1 of cluster orders, incarnation 1"
    assert found[2].found.startswith("40 records in ")
    assert state_of(tmp_path) == before


def test_only_the_format_is_checked_while_the_node_runs(tmp_path: Path) -> None:
    """A running node changes its WAL and store while the doctor would read them."""
    stopped_node(tmp_path, ENTRIES)
    flip(tmp_path / "log-0000000000000001", 600)
    found = check_contents(make_target(tmp_path), is_running=True)
    assert severities(found) == [("data format", Severity.OK), ("log", Severity.SKIPPED)]


def test_wal_check_is_skipped_if_the_node_starts_during_it(tmp_path: Path) -> None:
    """The node's appends and truncations would look like corruption."""
    stopped_node(tmp_path, ENTRIES)
    flip(tmp_path / "log-0000000000000001", 600)
    started: list[int] = []

    def clock() -> float:
        if not started:
            started.append(lock_directory(tmp_path))
        return 0.0

    try:
        found = check_contents(make_target(tmp_path), is_running=False, clock=clock)
    finally:
        os.close(started[0])
    assert severities(found) == [("data format", Severity.OK), ("log", Severity.SKIPPED)]
    assert Severity.PROBLEM in [
        finding.severity for finding in check_contents(make_target(tmp_path), is_running=False)
    ]


def test_empty_or_missing_data_dir_is_not_a_problem(tmp_path: Path) -> None:
    found = check_contents(make_target(tmp_path), is_running=False)
    assert [finding.found for finding in found] == [
        f"{data_format.VERSION}: no FORMAT yet; the next start writes it",
        "empty: this node has not started yet",
    ]
    assert not list(tmp_path.iterdir())
    (none,) = check_contents(make_target(tmp_path / "n1"), is_running=False)
    assert none.severity == Severity.SKIPPED
    assert not list(tmp_path.iterdir())


def test_newer_data_format_is_a_problem_and_stops_the_check(tmp_path: Path) -> None:
    stopped_node(tmp_path, ENTRIES)
    (tmp_path / "FORMAT").write_text("kvnode data format 9\nwritten by kvnode 9.9.9\n")
    (found,) = check_contents(make_target(tmp_path), is_running=False)
    assert (found.name, found.severity) == ("data format", Severity.PROBLEM)
    assert "has data format 9" in found.found
    assert "Install kvnode 9.9.9" in found.advice


@pytest.mark.parametrize(
    ("identity", "message"),
    [
        (
            Identity("play", "n1", "uid", 1, 8),
            "was created with cluster play, but the configuration says orders",
        ),
        (Identity("orders", "n2", "uid", 1, 8), "was created with node n2, but the configuration says n1"),
    ],
)
def test_data_dir_with_another_identity_is_a_problem(
    tmp_path: Path, identity: Identity, message: str
) -> None:
    stopped_node(tmp_path, ENTRIES, identity)
    found = check_contents(make_target(tmp_path), is_running=False)
    assert severities(found) == [ALL_OK[0], ("identity", Severity.PROBLEM), *ALL_OK[2:]]
    assert message in found[1].found
    assert found[1].advice.startswith("Use another data directory")


def test_number_of_shards_that_the_data_dir_does_not_have_is_a_warning(tmp_path: Path) -> None:
    stopped_node(tmp_path, ENTRIES)
    found = check_contents(make_target(tmp_path, 0, cluster__shards="16"), is_running=False)
    assert severities(found) == [ALL_OK[0], ("identity", Severity.WARNING), *ALL_OK[2:]]
    assert found[1].found == "cluster.shards is 16, but the cluster has 8"


def test_node_that_has_not_joined_yet_gets_a_membership_check(
    tmp_path: Path,
) -> None:
    """Its data directory holds only an id, so the cluster treats the node as empty."""
    stopped_node(tmp_path, identity=Identity("orders", "", "uid", 0, 8))
    found = check_contents(make_target(tmp_path), is_running=False)
    assert severities(found) == ALL_OK
    assert found[1].found == "node n1, which has not joined cluster orders yet"
    other_members = ProbeResult("orders", "n2", "1", {"n2": MEMBERS["n2"]}, 8, 1.0, 0.0, 0.0)
    for path in (tmp_path, tmp_path / "none"):
        *_, last = check_contents(make_target(path), is_running=False, cluster=other_members)
        assert (last.name, last.severity) == ("membership", Severity.PROBLEM)
        assert last.advice.endswith("kvctl node add n1=10.0.0.1:7401")


def test_member_without_seed_addresses_gets_a_warning(tmp_path: Path) -> None:
    """The stored cluster map has other members, but the configuration lists none of them."""
    stored = NodeRecord(MAP_RECORD, bootstrap_map(make_config()).SerializeToString())
    stopped_node(tmp_path, [stored])
    assert severities(check_contents(make_target(tmp_path), is_running=False)) == ALL_OK
    target = replace(make_target(tmp_path), config=without_peers_listed(make_config(tmp_path)))
    assert severities(check_contents(target, is_running=False)) == [*ALL_OK, ("membership", Severity.WARNING)]


def test_corrupt_wal_is_reported_with_segment_and_offset(tmp_path: Path) -> None:
    stopped_node(tmp_path, [ENTRIES[0]])
    segment = tmp_path / "log-0000000000000001"
    flip(segment, 4200)
    before = state_of(tmp_path)
    found = check_contents(make_target(tmp_path), is_running=False)
    assert severities(found) == [ALL_OK[0], ("log", Severity.PROBLEM)]
    assert "WAL segment log-0000000000000001 is corrupt at byte 4096" in found[1].found
    assert "restore the whole data directory" in found[1].advice
    assert state_of(tmp_path) == before


def test_torn_wal_tail_passes_and_is_not_truncated(tmp_path: Path) -> None:
    """Only a starting node truncates a torn tail."""
    stopped_node(tmp_path, [ENTRIES[0]])
    segment = tmp_path / "log-0000000000000001"
    data = segment.read_bytes()
    end = -(-len(data.rstrip(b"\0")) // 512) * 512
    segment.write_bytes(data[:end] + b"kvL1" + bytes(len(data) - end - 4))
    before = state_of(tmp_path)
    assert severities(check_contents(make_target(tmp_path), is_running=False)) == ALL_OK
    assert state_of(tmp_path) == before


def test_gap_between_store_and_wal_is_a_problem(tmp_path: Path) -> None:
    """Such a gap appears when the store is restored from an older copy than the WAL."""
    stopped_node(tmp_path, ENTRIES[10:])
    found = check_contents(make_target(tmp_path), is_running=False)
    assert severities(found) == [*ALL_OK[:3], ("store", Severity.PROBLEM)]
    assert found[3].found.endswith(
        "the store ends at index 0, but the log begins at 11, so the entries between are missing"
    )
    assert found[3].advice.startswith("Restore the whole data directory")
    store = LmdbStore(tmp_path / "store", 1024**3)
    store.commit({3: [(META, struct.pack("<QQQQQQQ", 10, 1, 0, 0, 0, 0, 0))]})
    store.close()
    assert severities(check_contents(make_target(tmp_path), is_running=False)) == ALL_OK


def test_corrupt_store_is_a_problem(tmp_path: Path) -> None:
    stopped_node(tmp_path, ENTRIES)
    (tmp_path / "store" / "data.mdb").write_bytes(b"nonsense" * 2048)
    found = check_contents(make_target(tmp_path), is_running=False)
    assert severities(found) == [*ALL_OK[:3], ("store", Severity.PROBLEM)]
    assert f"the store in {tmp_path}/store is corrupt" in found[3].found


def test_wal_check_stops_at_its_time_limit_and_reports_that(tmp_path: Path) -> None:
    stopped_node(tmp_path, ENTRIES)
    times = iter([0.0] + [data_dir.READ_MAX + 1] * 99)
    found = check_contents(make_target(tmp_path), False, clock=lambda: next(times))
    assert found[-1].name == "log"
    assert "the rest was not read within the time limit" in found[-1].found


def test_read_only_disk_ignores_all_writes(tmp_path: Path) -> None:
    stopped_node(tmp_path, ENTRIES)
    before = state_of(tmp_path)
    disk: Disk = ReadOnlyDisk(tmp_path)
    disk.preallocate("new", 100)
    disk.write("FORMAT", 0, b"x")
    disk.sync("FORMAT")
    disk.sync_directory()
    disk.rename("FORMAT", "other")
    disk.remove("FORMAT")
    disk.release_ballast()
    assert disk.restore_ballast()
    assert disk.read("FORMAT").startswith(b"kvnode data format %d" % data_format.VERSION)
    assert state_of(tmp_path) == before
