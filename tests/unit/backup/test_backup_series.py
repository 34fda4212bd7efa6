"""Tests the retention of backups (invariant 56), the choice of the newest one, and their encryption."""

from __future__ import annotations

import errno
import io
import os
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyrage
import pytest

from kvapi.v1.backup_pb2 import BackupHeader
from kvcommon.backup_catalog import Catalog
from kvcommon.backup_encryption import Encryption, as_file, decrypt, read_identities
from kvcommon.backup_format import InvalidBackup
from kvcommon.backup_series import BackupSeries, mark_verified
from kvcommon.backup_storage import Directory, StorageError, locate

OURS = BackupHeader(cluster_id="orders", generation=7, taken_ms=10**12)
KEY = pyrage.x25519.Identity.generate()
PUBLIC_KEY = str(KEY.to_public())


@pytest.fixture
def storage(tmp_path: Path) -> Directory:
    return Directory(str(tmp_path))


def add(storage: Directory, header: BackupHeader = OURS, is_verified: bool = True) -> str:
    """Add an entry to the series, and return its name."""
    name = BackupSeries(storage).new_name(header, False)
    Path(storage.path_of(name)).touch()
    if is_verified:
        mark_verified(storage, name)
    return name


def backups(storage: Directory) -> set[str]:
    return {name for name in storage.names() if not name.endswith(".verified")}


def test_unverified_upload_is_neither_restored_nor_counted_and_ages_out(storage: Directory) -> None:
    add(storage, is_verified=False)
    with pytest.raises(StorageError, match="no verified backup"):
        Catalog(storage).find()
    good, leftover = add(storage), add(storage, is_verified=False)
    assert BackupSeries(storage).prune(OURS, 2) == []
    BackupSeries(storage).prune(OURS, 1)
    assert (backups(storage), Catalog(storage).find().name) == ({good, leftover}, good)
    last = add(storage)
    BackupSeries(storage).prune(OURS, 1)
    assert storage.names() == {last, f"{last}.verified"}


def test_marker_without_its_backup_does_not_count(storage: Directory) -> None:
    good = add(storage)
    storage.delete(add(storage))
    assert (BackupSeries(storage).prune(OURS, 1), Catalog(storage).find().name) == ([], good)


def test_order_depends_on_neither_the_clock_nor_the_listing(storage: Directory) -> None:
    """The clock runs backward, and the numbers gain a digit."""
    headers = [BackupHeader(cluster_id="orders", generation=7, taken_ms=10**12 - n * 1000) for n in range(11)]
    names = [add(storage, header) for header in headers]
    BackupSeries(storage).prune(OURS, 3)
    assert (backups(storage), Catalog(storage).find().name) == (set(names[-3:]), names[-1])


def test_concurrent_commands_get_different_names_and_leave_a_backup(storage: Directory) -> None:
    """Both commands list before either one deletes."""
    names = {BackupSeries(storage).new_name(OURS, False) for _ in range(2)}
    assert len(names) == 2
    for name in names:
        storage.write(name, [])
        mark_verified(storage, name)
    for name, series in [(name, BackupSeries(storage)) for name in names]:
        series.prune(OURS, 1, exempt=name)
    assert backups(storage) == {max(names)}


@pytest.mark.parametrize(("cluster_id", "generation"), [("orders", 8), ("orders_2", 7), ("x_orders", 7)])
def test_backups_of_others_are_neither_pruned_nor_chosen(
    storage: Directory, cluster_id: str, generation: int
) -> None:
    other = add(storage, BackupHeader(cluster_id=cluster_id, generation=generation))
    old = add(storage)
    foreign = {"monday.kvb", f"{old}.copy", f"copy of {old}"}
    for name in foreign:
        storage.write(name, [])
    new = add(storage)
    BackupSeries(storage).prune(OURS, 1)
    assert backups(storage) == {other, new, *foreign}
    with pytest.raises(StorageError, match="several clusters or generations") as caught:
        Catalog(storage).find()
    assert other in caught.value.hint
    assert new in caught.value.hint


@pytest.mark.parametrize("size", [0, 65_536, 200_000])
def test_encrypted_bytes_are_plain_age_for_each_recipient_and_the_writer(size: int) -> None:
    data = os.urandom(size)
    second = pyrage.x25519.Identity.generate()
    encryption = Encryption([PUBLIC_KEY, str(second.to_public())])
    parts = list(encryption.encrypt([data[:7], b"", data[7:]]))
    assert pyrage.decrypt(b"".join(parts), [KEY]) == data
    for identity in (second, encryption.identity):
        assert as_file(decrypt(parts, [identity], "file")).read() == data


def test_encryption_reads_no_further_than_its_consumer_and_ends_its_thread() -> None:
    supplied = 0

    def endless() -> Iterator[bytes]:
        nonlocal supplied
        while True:
            supplied += 100_000
            yield bytes(100_000)

    before = set(threading.enumerate())
    parts = Encryption([PUBLIC_KEY]).encrypt(endless())
    as_file(parts).read(1_000_000)
    parts.close()
    assert supplied <= 1_300_000
    assert set(threading.enumerate()) <= before


def test_failure_of_the_last_write_is_reported_although_pyrage_1_4_0_loses_it() -> None:
    class FullDisk(io.BytesIO):
        def write(self, data: Any) -> int:
            if self.tell() + len(data) > 100_000:
                raise OSError(errno.ENOSPC, "full")
            return super().write(data)

    with pytest.raises(OSError, match="full"):
        list(map(FullDisk().write, Encryption([PUBLIC_KEY]).encrypt([bytes(100_000)])))


def test_failure_of_the_source_is_not_encrypted_as_its_end() -> None:
    def failing() -> Iterator[bytes]:
        yield b"data"
        raise ConnectionError

    parts: list[bytes] = []
    with pytest.raises(ConnectionError):
        parts.extend(Encryption([PUBLIC_KEY]).encrypt(failing()))
    with pytest.raises(InvalidBackup):
        list(decrypt(parts, [KEY], "file"))


def test_wrong_key_is_distinguished_from_corruption() -> None:
    data = pyrage.encrypt(bytes(100_000), [KEY.to_public()])
    for identities, message in (([], "is encrypted;"), ([pyrage.x25519.Identity.generate()], "other keys")):
        with pytest.raises(StorageError, match=message):
            list(decrypt([data], identities, "file"))
    for changed in (data[:-1], data[:50], data + b"x", data[:-1] + bytes([data[-1] ^ 1])):
        with pytest.raises(InvalidBackup, match="corrupt or truncated"):
            list(decrypt([changed], [KEY], "file"))


def test_identity_file_may_have_comments_and_several_keys(tmp_path: Path) -> None:
    (tmp_path / "key").write_text(f"# public key: {PUBLIC_KEY}\r\n{KEY}\r\n\n{KEY}")
    assert list(map(str, read_identities(str(tmp_path / "key")))) == [str(KEY)] * 2


def test_misplaced_secret_is_not_repeated(tmp_path: Path) -> None:
    secret = str(KEY)
    (tmp_path / "key").write_text(secret[:-1])
    for call, argument in (
        (Encryption, [secret]),
        (read_identities, secret),
        (read_identities, str(tmp_path / "key")),
        (locate, f"s3://user:{secret}@bucket/path"),
        (locate, f"az://container/path?sig={secret}"),
        (locate, f"https://host/{secret}"),
    ):
        with pytest.raises(StorageError) as caught:
            call(argument)
        assert secret[20:40] not in str(caught.value)


@pytest.mark.parametrize(
    ("url", "is_directory", "expected"),
    [
        ("s3://bucket", False, ("s3://bucket/", "")),
        ("s3://bucket", True, ("s3://bucket/", "")),
        ("s3://bucket/a/b/", False, ("s3://bucket/a/b/", "")),
        ("s3://bucket/a/b", False, ("s3://bucket/a/", "b")),
        ("s3://bucket/a/b", True, ("s3://bucket/a/b/", "")),
    ],
)
def test_url_names_a_prefix_or_an_object(url: str, is_directory: bool, expected: tuple[str, str]) -> None:
    storage, name = locate(url, is_directory)
    assert (storage.path_of(""), name) == expected


@pytest.mark.parametrize(
    "url", ["s3://", "s3://bucket//a", "s3://bucket/a/..", "s3://bucket/a\n", "s4://bucket"]
)
def test_malformed_url_is_refused(url: str) -> None:
    with pytest.raises(StorageError, match="not of the form"):
        locate(url)


def test_missing_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    for package in ("obstore", "pyrage"):
        monkeypatch.setitem(sys.modules, package, None)
    for call, argument in ((locate, "s3://bucket/"), (Encryption, [PUBLIC_KEY]), (read_identities, "key")):
        with pytest.raises(StorageError, match=r"not installed.*extra \[backup\]"):
            call(argument)
