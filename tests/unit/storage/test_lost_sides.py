"""Tests that a salvage reads a store which has lost the record of its active sides."""

from __future__ import annotations

import random
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvapi.v1.replication_pb2 import InstallSnapshotRequest
from kvnode.backup.salvage import guess_sides
from kvnode.errors import Corrupt
from kvnode.peer.incoming_snapshot import IncomingSnapshot
from kvnode.shard.row_layout import CLIENT, DATA, META
from kvnode.shard.row_validation import META_FIELDS
from kvnode.shard.version import encode_version
from kvnode.storage import sides
from kvnode.storage.snapshot import encode_chunks
from kvnode.storage.store import LmdbStore, Row
from tests.sim.disk import SimulatedDisk
from tests.unit.storage.test_checksums import opened
from tests.unit.storage.test_long_keys import flip


def rows(index: int) -> list[Row]:
    """Return the rows of a shard at a log index."""
    keys = [(DATA + b"%03d" % number, b"at %d" % index) for number in range(300)]
    return [*keys, (META, META_FIELDS.pack(index, 1, 0, 0, 0, len(keys), 0))]


def salvaged(directory: Path) -> tuple[list[Row], str]:
    """Return the rows of shard 0 that a salvage would use, and its report."""
    with closing(LmdbStore(directory, 1 << 24, is_read_only=True, may_lack_sides=True)) as store:
        report = " ".join(guess_sides(store, 2, "data"))
        return list(store.scan(0, b"", None)), report


@pytest.mark.parametrize("switches", [0, 1])
@pytest.mark.parametrize(
    ("state", "index"),
    [("partly staged", 1), ("abandoned", 1), ("switched", 2), ("partly swept", 2), ("swept", 2)],
)
def test_salvage_chooses_the_newest_whole_side(tmp_path: Path, switches: int, state: str, index: int) -> None:
    with opened(tmp_path) as store:
        for _ in range(switches):
            store.switch(0, keeps_local=True)
        store.commit({0: rows(1)})
        store.stage(0, rows(2)[:100] if state == "partly staged" else rows(2))
        if index == 2:
            store.switch(0, keeps_local=True)
        if state not in ("partly staged", "switched"):
            store.sweep(0, 1 << 20 if state == "swept" else 1000, iter)
    lose_record(tmp_path)
    with pytest.raises(Corrupt):
        LmdbStore(tmp_path, 1 << 24, is_read_only=True)
    found, report = salvaged(tmp_path)
    assert found == rows(index)
    assert "the rows that locate its shards are lost" in report
    assert ("Shard 0" in report, "Shard 1" in report) == (state != "swept", False)


def lose_record(directory: Path) -> None:
    """Corrupt both copies of the record."""
    for key in sides.RECORD_KEYS:
        flip(directory, key, 3)


@pytest.mark.parametrize("old", [rows(1), []], ids=["replica", "empty replica"])
@pytest.mark.parametrize("steps", [1, 2, 3])
def test_salvage_uses_a_snapshot_only_after_its_last_step(tmp_path: Path, old: list[Row], steps: int) -> None:
    """Some kinds of rows follow META in a snapshot, for example the keys of leases."""
    new = [*rows(2), (b"x" + bytes(8) + b"001", b"")]
    row = encode_version(
        b"new", revision=2, create_revision=2, version=1, strong_index=2, node="n1", incarnation=1
    )
    new[:300] = [(key, row) for key, _ in new[:300]]
    replica: Any = SimpleNamespace(shard=0)
    incoming = IncomingSnapshot(replica, InstallSnapshotRequest(last_index=2, last_term=1), 0.0)
    with opened(tmp_path) as store:
        store.commit({0: old})
        for step, part in enumerate([new[:100], new[100:-1], new[-1:]][:steps], 1):
            chunks = list(encode_chunks(part, 1 << 20))
            incoming.write(SimulatedDisk(random.Random(0)), store, chunks, step == 3, iter)
    lose_record(tmp_path)
    assert salvaged(tmp_path)[0] == (new if steps == 3 else old)


def test_salvage_ignores_an_abandoned_snapshot_whose_sweep_has_begun(tmp_path: Path) -> None:
    """The sweep deletes client sessions before any key."""
    with opened(tmp_path) as store:
        store.commit({0: rows(1)})
        store.stage(0, [(CLIENT + b"1", b"session"), (CLIENT + b"2", b"session"), *rows(2)])
        store.sweep(0, 1, iter)
    lose_record(tmp_path)
    assert salvaged(tmp_path)[0] == rows(1)


def test_salvage_prefers_a_side_whose_meta_row_is_corrupt_to_an_empty_one(tmp_path: Path) -> None:
    with opened(tmp_path) as store:
        store.stage(0, rows(1))
        store.switch(0, keeps_local=True)
    lose_record(tmp_path)
    flip(tmp_path, b"".join(rows(1)[-1]), -1)
    assert salvaged(tmp_path)[0] == rows(1)[:-1]


@pytest.mark.parametrize("keys", [sides.RECORD_KEYS[:1], sides.RECORD_KEYS[1:], sides.RECORD_KEYS])
def test_salvage_guesses_only_if_both_pages_of_the_record_are_corrupt(
    tmp_path: Path, keys: tuple[bytes, ...]
) -> None:
    with opened(tmp_path) as store:
        store.stage(0, rows(1))
        store.switch(0, keeps_local=True)
        store.commit({2: [(b"d" * 600 + b"%d" % number, bytes(1000)) for number in range(20)]})
        store.begin_compaction()
        assert store.compact(1 << 20, iter) is None
        page_bytes = store.usage().page_bytes
    with (tmp_path / "data.mdb").open("r+b") as file:
        data = file.read()
        for key in keys:
            file.seek(data.index(key + (1).to_bytes(8)) // page_bytes * page_bytes)
            file.write(bytes(512))
    found, report = salvaged(tmp_path)
    assert (found, bool(report)) == (rows(1), keys == sides.RECORD_KEYS)
