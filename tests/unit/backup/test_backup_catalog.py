"""Tests the choice of a cut, the checks of its files, and their retention (invariant 43)."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from kvapi.v1.backup_pb2 import BackupChunk, BackupHeader
from kvcommon.backup_catalog import BASE, POSITION, Catalog, base_name, delta_name, folder_name, prune
from kvcommon.backup_format import InvalidBackup, encode_backup
from kvcommon.backup_merge import open_source
from kvcommon.backup_series import BackupSeries, mark_verified, origin_of
from kvcommon.backup_storage import Directory, Storage, StorageError
from kvcommon.times import time_text

START_MS = 1_800_000_000_000


def at(seconds: float) -> int:
    return START_MS + int(seconds * 1000)


class Backup:
    """Writes a continuous backup, in which the cut with the number N has the keys 1 to N."""

    def __init__(self, directory: Path, generation: int = 7) -> None:
        self.storage = Directory(str(directory))
        self.generation = generation
        self.number = 0
        self.paths: dict[int, Path] = {}
        self._folder: Storage = self.storage

    def _header(self, seconds: float) -> BackupHeader:
        self.number += 1
        return BackupHeader(
            cluster_id="orders",
            generation=self.generation,
            taken_ms=at(seconds),
            cut=[self.number],
            lease_times_ms=[0],
        )

    def _write(self, name: str, header: BackupHeader, since: int) -> None:
        keys = [b"%d" % number for number in range(since + 1, self.number + 1)]
        zeros = dict.fromkeys(
            ("revisions", "create_revisions", "versions", "hlcs", "ttls_ms"), [0] * len(keys)
        )
        chunk = BackupChunk(keys=keys, values=keys, total_keys=self.number, **zeros)
        self._folder.write(name, encode_backup(header, [chunk]))
        self.paths[self.number] = Path(self._folder.path_of(name))

    def base(self, seconds: float, is_verified: bool = True) -> None:
        header = self._header(seconds)
        self.origin = origin_of(header)
        self._folder = self.storage.folder(folder_name(header, self.number), create=True)
        self._write(base_name(False), header, 0)
        if is_verified:
            mark_verified(self._folder, BASE)

    def delta(self, seconds: float, since: int = 0) -> None:
        since = since or self.number
        header = self._header(seconds)
        header.since.append(since)
        self._write(delta_name(header, self.number, since, False), header, since)

    def restored(self, seconds: float | None = None) -> int:
        """Return the number of the cut that is restored for a time."""
        at_ms = None if seconds is None else at(seconds)
        with open_source(self.storage.path_of(""), [], at_ms, lambda done, total: None) as (_, backup):
            keys = sorted(int(key) for chunk in backup for key in chunk.keys)
        assert keys == list(range(1, len(keys) + 1))
        return len(keys)


@pytest.fixture
def backup(tmp_path: Path) -> Backup:
    """Provide the cuts 1 to 4, at 0, 5, 10 and 15 seconds."""
    backup = Backup(tmp_path)
    backup.base(0)
    for seconds in (5, 10, 15):
        backup.delta(seconds)
    return backup


def test_last_cut_up_to_the_time_is_restored(backup: Backup) -> None:
    assert [backup.restored(seconds) for seconds in (0, 4.999, 5, 14, 30, None)] == [1, 1, 2, 3, 4, 4]


@pytest.mark.parametrize(("seconds", "message"), [(-1, "no cut at or before"), (31, "after the end")])
def test_time_outside_the_backup_is_refused(backup: Backup, seconds: float, message: str) -> None:
    with pytest.raises(StorageError, match=message):
        backup.restored(seconds)


@pytest.mark.parametrize("continues", [Backup.base, Backup.delta])
def test_time_in_a_gap_is_refused_and_both_sides_are_named(backup: Backup, continues: object) -> None:
    assert callable(continues)
    continues(backup, 100)
    with pytest.raises(StorageError, match="in a gap") as caught:
        backup.restored(60)
    assert caught.value.hint.endswith(f"--at {time_text(at(15))} or --at {time_text(at(100))}")
    assert [(before.number, after.number) for before, after in Catalog(backup.storage).gaps()] == [(4, 5)]
    assert (backup.restored(15), backup.restored(100)) == (4, 5)


def test_missing_delta_is_never_bridged(backup: Backup) -> None:
    backup.paths[3].unlink()
    for seconds in (6, 15, None):
        with pytest.raises(StorageError, match="number 3 is missing"):
            backup.restored(seconds)
    backup.base(20)
    assert (backup.restored(5), backup.restored(None)) == (2, 5)


@pytest.mark.parametrize("count", [1, 3])
def test_missing_last_deltas_are_reported(backup: Backup, count: int) -> None:
    backup.storage.write(POSITION, [json.dumps({"origin": backup.origin, "number": 4}).encode()])
    assert backup.restored() == 4
    for number in range(5 - count, 5):
        backup.paths[number].unlink()
    for seconds in (15, None):
        with pytest.raises(StorageError, match="number 4 is missing"):
            backup.restored(seconds)
    assert backup.restored(15 - 5 * count) == 4 - count


def test_missing_delta_before_a_base_is_reported(backup: Backup) -> None:
    backup.base(16)
    backup.delta(20, since=4)
    backup.paths[4].unlink()
    with pytest.raises(StorageError, match="number 4 is missing"):
        backup.restored(15)
    assert (backup.restored(10), backup.restored()) == (3, 6)


def test_deltas_after_an_unfinished_base_count_only_if_they_continue_the_earlier_cuts(backup: Backup) -> None:
    backup.base(16, is_verified=False)
    backup.delta(20, since=4)
    assert backup.restored() == 6
    backup.base(25, is_verified=False)
    backup.delta(30)
    assert backup.restored() == 6


def test_delta_that_overlaps_its_base_applies_to_it(backup: Backup) -> None:
    backup.base(16)
    backup.delta(20, since=4)
    shutil.rmtree(backup.paths[1].parent)
    assert backup.restored() == 6


def test_renamed_delta_does_not_hide_a_missing_one(backup: Backup) -> None:
    backup.paths[3].unlink()
    last = backup.paths[4]
    last.rename(last.with_name(last.name.replace("4_3_", "4_2_")))
    with pytest.raises(InvalidBackup, match="does not continue"):
        backup.restored()


def test_corrupt_swapped_or_foreign_delta_is_named(backup: Backup, tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    other = Backup(tmp_path / "other", generation=8)
    other.base(0)
    other.delta(5)
    path = backup.paths[2]
    for content, message in (
        (path.read_bytes()[:-1], "truncated"),
        (backup.paths[3].read_bytes(), "another cut"),
        (other.paths[2].read_bytes(), "another cluster or generation"),
    ):
        path.write_bytes(content)
        with pytest.raises(InvalidBackup, match=message) as caught:
            backup.restored()
        assert caught.value.path == str(path)
    assert backup.restored(4) == 1


def test_delta_alone_is_not_restored(backup: Backup) -> None:
    with (
        pytest.raises(InvalidBackup, match="only the changes"),
        open_source(str(backup.paths[2]), [], None, lambda done, total: None),
    ):
        pass


def test_only_a_time_chooses_between_generations(backup: Backup, tmp_path: Path) -> None:
    Backup(tmp_path, generation=8).base(100)
    with pytest.raises(StorageError, match="several clusters or generations"):
        backup.restored()
    assert (backup.restored(20), backup.restored(101)) == (4, 1)


def test_retention_keeps_every_cut_of_its_period_and_other_generations(
    backup: Backup, tmp_path: Path
) -> None:
    Backup(tmp_path, generation=8).base(-100)
    backup.base(20, is_verified=False)
    backup.delta(25, since=4)
    backup.base(30)
    assert prune(backup.storage, backup.origin, 1) == []
    assert backup.restored(29) == 6
    assert len(prune(backup.storage, backup.origin, 0)) == 2
    assert (len(backup.storage.folders()), backup.restored(30)) == (2, 7)


def test_missing_base_is_reported_unless_deltas_lead_past_it(backup: Backup) -> None:
    backup.base(16)
    backup.paths[5].unlink()
    with pytest.raises(StorageError, match=r"base\.kvb is missing"):
        backup.restored()
    backup.delta(20, since=4)
    assert (backup.restored(), backup.restored(17)) == (6, 4)


def test_single_backup_of_an_earlier_generation_does_not_compete_for_a_time(backup: Backup) -> None:
    name = BackupSeries(backup.storage).new_name(BackupHeader(cluster_id="old", taken_ms=at(-100)), False)
    backup.storage.write(name, [])
    mark_verified(backup.storage, name)
    assert backup.restored(7) == 2


def test_clock_that_steps_back_neither_prunes_recent_cuts_nor_hides_an_exact_time(backup: Backup) -> None:
    backup.base(-1_000)
    backup.delta(12)
    assert prune(backup.storage, backup.origin, 16_000) == []
    assert backup.restored(15) == 4


@pytest.mark.parametrize("continues", [Backup.base, Backup.delta])
def test_clock_that_jumps_ahead_prunes_nothing_early(backup: Backup, continues: object) -> None:
    assert callable(continues)
    backup.base(20)
    continues(backup, 1_000_000)
    backup.base(1_000_005)
    assert prune(backup.storage, backup.origin, 30_000) == []
    backup.delta(1_000_015)
    assert len(prune(backup.storage, backup.origin, 30_000)) == 1


def test_time_since_the_newest_cut_counts_only_on_request(backup: Backup) -> None:
    backup.base(20)
    backup.delta(25)
    assert prune(backup.storage, backup.origin, 60_000) == []
    assert prune(backup.storage, backup.origin, 60_000, at(79)) == []
    assert len(prune(backup.storage, backup.origin, 60_000, at(80))) == 1
