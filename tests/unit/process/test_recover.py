"""`kvnode force-new-cluster` on the directory of a node that does not run: what it says, and when it changes something."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvapi.v1.replication_pb2 import Command
from kvnode.config.settings import Config
from kvnode.process import recover as command
from kvnode.process.exit_codes import FAILED, OK, UNUSABLE_DATA, USAGE
from kvnode.process.recover import recover
from kvnode.protocol.raft.role import ENTRY_COMMAND
from kvnode.runtime.wal_replay import MAP_RECORD
from kvnode.storage.records import EntryRecord, NodeRecord
from tests.support.cluster_map import founded
from tests.support.doctor_subjects import make_config, stopped_node

SHARDS = 8


@pytest.fixture(autouse=True)
def _directory_is_free_afterwards(monkeypatch: pytest.MonkeyPatch) -> None:
    """The command holds the lock until its process ends; here that goes on."""
    monkeypatch.setattr(command, "take", lambda directory: None)


def node_with(directory: Path, shards: int) -> Config:
    """A stopped node that has entries of so many of the cluster's shards."""
    config = make_config(directory)
    term_start = Command(hlc=1, term_start={}).SerializeToString()
    entries = [EntryRecord(shard, 1, 1, ENTRY_COMMAND, term_start) for shard in range(shards)]
    stopped_node(directory, [NodeRecord(MAP_RECORD, founded(config).SerializeToString()), *entries])
    return config


def log_of(directory: Path) -> bytes:
    """Its bytes."""
    return b"".join(path.read_bytes() for path in sorted(directory.glob("log-*")))


def test_recover_changes_nothing_until_the_clusters_id_is_typed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Another one is as good as none."""
    config = node_with(tmp_path, SHARDS)
    before = log_of(tmp_path)
    for typed, code in (("", OK), ("play", USAGE)):
        assert recover(config, typed, False) == code
        said = capsys.readouterr().out
        assert "n1 would become a one-node cluster. It has 8 of 8 shards" in said
        assert "n2, n3 will no longer be members" in said
        assert "Nothing was changed. To proceed: kvnode force-new-cluster … --yes orders" in said
        assert log_of(tmp_path) == before
    assert recover(config, "orders", False) == OK
    assert "Done. Start n1 as usual" in capsys.readouterr().out
    assert log_of(tmp_path) != before


def test_recover_refuses_to_lose_a_whole_shard(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Whatever is typed; another node may have them all."""
    config = node_with(tmp_path, SHARDS - 2)
    before = log_of(tmp_path)
    assert recover(config, "orders", False) == FAILED
    assert "Cannot proceed: this node has no replica of shards 6, 7" in capsys.readouterr().out
    assert log_of(tmp_path) == before


def test_recover_without_data_says_so(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """No directory, and one that belongs to no cluster; none is made."""
    assert recover(make_config(tmp_path / "none"), "orders", False) == UNUSABLE_DATA
    assert not (tmp_path / "none").exists()
    assert recover(make_config(tmp_path), "orders", False) == UNUSABLE_DATA
    first, second = capsys.readouterr().err.splitlines()
    assert "does not exist" in first
    assert "belongs to no cluster, so there is nothing to recover" in second
