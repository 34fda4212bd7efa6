"""Tests of the file that names the entry that a killed node was applying."""

from __future__ import annotations

from pathlib import Path

from kvapi.v1.replication_pb2 import Command
from kvnode.process.apply_marker import ApplyMarker
from kvnode.storage.directory import APPLY_MARKER_NAME, has_only_own_files
from tests.support.pure_cluster import PureCluster

PUT = Command(put={"key": b"k", "value": b"v"})


def replica_with_unapplied_entry(directory: Path) -> PureCluster:
    """Return a cluster of one whose replica has an unapplied entry when it gets a marker in `directory`."""
    cluster = PureCluster(1)
    cluster.start_all()
    cluster.campaign("1")
    cluster.settle()
    cluster.propose("1", PUT, "recovered")
    ApplyMarker(directory).attach({0: cluster.nodes["1"].replica})
    return cluster


def test_only_recovered_entries_are_marked_and_no_mark_remains(tmp_path: Path) -> None:
    cluster = replica_with_unapplied_entry(tmp_path)
    cluster.settle()
    file = tmp_path / APPLY_MARKER_NAME
    assert (any(file.read_bytes()), has_only_own_files(tmp_path)) == (False, True)
    file.write_bytes(b"")
    cluster.propose("1", PUT, "new")
    cluster.settle()
    assert ("new" in cluster.outcomes, file.read_bytes()) == (True, b"")


def test_entries_are_applied_if_the_file_cannot_be_written(tmp_path: Path) -> None:
    cluster = replica_with_unapplied_entry(tmp_path / "missing")
    cluster.settle()
    assert "recovered" in cluster.outcomes
