"""Tests of `kvnode force-new-cluster` on the data directory of a stopped node."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvapi.v1.replication_pb2 import Command
from kvnode.config.settings import Config
from kvnode.process import force_new_cluster as command
from kvnode.process.exit_codes import FAILED, OK, UNUSABLE_DATA, USAGE
from kvnode.process.force_new_cluster import run_force_new_cluster
from kvnode.protocol.raft.role import ENTRY_COMMAND
from kvnode.runtime.wal_replay import ALIVE_RECORD, MAP_RECORD
from kvnode.storage.records import EntryRecord, NodeRecord
from tests.support.cluster_map import bootstrap_map
from tests.support.doctor_targets import make_config, stopped_node

SHARDS = 8


@pytest.fixture(autouse=True)
def _skip_directory_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the directory lock, which the command would hold until the test process exits."""
    monkeypatch.setattr(command, "lock_data_dir", lambda directory: None)


def node_with(directory: Path, shards: int, *commands: Command) -> Config:
    """Create a stopped node with entries for the first `shards` shards, and return its configuration.

    The log of shard 0 ends with `commands`.
    """
    config = make_config(directory, cluster__shards=str(SHARDS))
    term_start = Command(hlc=1, term_start={}).SerializeToString()
    entries = [EntryRecord(shard, 1, 1, ENTRY_COMMAND, term_start) for shard in range(shards)]
    for index, added in enumerate(commands, 2):
        entries.append(EntryRecord(0, index, 1, ENTRY_COMMAND, added.SerializeToString()))
    cluster_map = NodeRecord(MAP_RECORD, bootstrap_map(config).SerializeToString())
    stopped_node(directory, [cluster_map, NodeRecord(ALIVE_RECORD, b"60000"), *entries])
    return config


def log_of(directory: Path) -> bytes:
    """Return the contents of all WAL segments."""
    return b"".join(path.read_bytes() for path in sorted(directory.glob("log-*")))


def test_recover_changes_nothing_unless_confirmed_with_the_cluster_id(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = node_with(tmp_path, SHARDS)
    before = log_of(tmp_path)
    for typed, code in (("", OK), ("play", USAGE)):
        assert run_force_new_cluster(config, typed, False) == code
        output = capsys.readouterr().out
        assert "n1 would become a one-node cluster. It has 8 of 8 shards" in output
        assert "n2, n3 will no longer be members" in output
        assert "Nothing was changed. To proceed: kvnode force-new-cluster … --yes orders" in output
        assert log_of(tmp_path) == before
    assert run_force_new_cluster(config, "orders", False) == OK
    assert "Done. Start n1 as usual" in capsys.readouterr().out
    assert log_of(tmp_path) != before


def test_recover_lists_partial_transactions_before_the_confirmation(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    transaction = {"start": 1, "id": b"t" * 16}
    part = {"then": [{"put": {"key": b"debit", "value": b"90"}}]}
    vote = Command(hlc=2, prepare={"transaction": transaction, "participants": [0, 5], "part": part})
    commit = Command(hlc=3, decide={"transaction": transaction, "commit": True, "succeeded": True})
    assert run_force_new_cluster(node_with(tmp_path, SHARDS, vote, commit), "", False) == OK
    output = capsys.readouterr().out
    assert "is applied in shard 0 (keys: 'debit') and missing in shard 5." in output
    assert "repeat its missing writes or undo its applied ones" in output
    assert "there may be more partially applied transactions" in output


@pytest.mark.parametrize(("written_s", "written", "ran"), [(30, "00:30", "01:00"), (62, "01:02", "01:02")])
def test_recover_reports_when_each_log_ends(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], written_s: int, written: str, ran: str
) -> None:
    """The node last recorded its time at 01:00, but it cannot have written an entry after it stopped."""
    put = Command(hlc=written_s * 1000 << 16, put={"key": b"k"})
    assert run_force_new_cluster(node_with(tmp_path, SHARDS, put), "", False) == OK
    output = capsys.readouterr().out
    common = f"from n1, which ran until 1970-01-01 00:{ran} UTC; its last entry was written at"
    assert f"Shard 0: {common} 1970-01-01 00:{written} UTC." in output
    assert f"Shard 1: {common} an unknown time." in output


def test_recover_refuses_to_lose_a_whole_shard(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Confirmation does not override this, because another node may have every shard."""
    config = node_with(tmp_path, SHARDS - 2)
    before = log_of(tmp_path)
    assert run_force_new_cluster(config, "orders", False) == FAILED
    assert "Cannot proceed: this node has no replica of shards 6, 7" in capsys.readouterr().out
    assert log_of(tmp_path) == before


def test_recover_without_data_fails(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The directory is either missing or belongs to no cluster. A missing one is not created."""
    assert run_force_new_cluster(make_config(tmp_path / "none"), "orders", False) == UNUSABLE_DATA
    assert not (tmp_path / "none").exists()
    assert run_force_new_cluster(make_config(tmp_path), "orders", False) == UNUSABLE_DATA
    first, second = capsys.readouterr().err.splitlines()
    assert "does not exist" in first
    assert "belongs to no cluster, so there is nothing to recover" in second
