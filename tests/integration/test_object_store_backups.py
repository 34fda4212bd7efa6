"""Tests backups in a real S3 server, their encryption, and the metric of the last good backup."""

from __future__ import annotations

import errno
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import BinaryIO

import pyrage
import pytest

from kvclient.errors import NoSpace, Overloaded
from kvcommon import backup_storage
from kvcommon.backup_encryption import as_file
from kvcommon.backup_storage import PART_SIZE_BYTES, Bucket, StorageError, locate
from kvctl.playground.cluster import Playground
from tests.integration.test_interrupted_commands import TIMEOUT_S, started
from tests.integration.test_metrics import address, scrape
from tests.support import harness
from tests.support.cluster import create_cluster, start_cluster
from tests.support.kvctl_runner import Run, run
from tests.support.programs import program
from tests.support.restored import restore
from tests.support.s3 import READER_ACCESS_KEY, SECRET_KEY, S3Server, start_s3
from tests.support.secured import SETTINGS, as_admin, certify, kvctl

__all__ = ["run"]
pytestmark = pytest.mark.any_transport

MIB = 1024 * 1024
METRICS = {"metrics.listen": "127.0.0.1:0"}
LAST_BACKUP = "kvnode_last_backup_timestamp_seconds"
KEY = pyrage.x25519.Identity.generate()
ENCRYPT = ("--encrypt-to", str(KEY.to_public()))
VALUES = {f"key/{number}": random.randbytes(100_000) for number in range(20)}


@pytest.fixture(scope="module")
def s3() -> Iterator[S3Server]:
    with start_s3() as server, pytest.MonkeyPatch.context() as patch:
        for name, value in server.environment.items():
            patch.setenv(name, value)
        yield server


@pytest.fixture
def prefix(s3: S3Server) -> str:
    """Provide the URL of an empty prefix."""
    return f"{s3.url}/{os.urandom(4).hex()}/"


@pytest.fixture(scope="module")
def source() -> Iterator[Playground]:
    with start_cluster(1, METRICS, shards=2) as cluster:
        with harness.connect_sync(cluster) as kv:
            kv.put_many(VALUES)
        yield cluster


@pytest.fixture
def identity(tmp_path: Path) -> tuple[str, str]:
    """Provide the option that decrypts what `ENCRYPT` has encrypted."""
    (tmp_path / "key").write_text(f"{KEY}\n")
    return "--identity", str(tmp_path / "key")


def names(prefix: str) -> set[str]:
    return locate(prefix)[0].names()


def metric(cluster: Playground, name: str) -> float:
    return scrape(address(cluster, "n1"))[1][name].samples[0].value


def test_newest_encrypted_backup_is_restored_and_only_older_ones_are_pruned(
    source: Playground, prefix: str, identity: tuple[str, str], tmp_path: Path
) -> None:
    storage, _ = locate(prefix)
    first = kvctl(source, "backup", prefix, *ENCRYPT)["file"]
    foreign = ["notes.txt", f"nested/{first.removeprefix(prefix)}"]
    for name in foreign:
        storage.write(name, [b"foreign"])
    kvctl(source, "put", "latest", "yes")
    result = kvctl(source, "backup", prefix.rstrip("/"), "--keep", 1, *ENCRYPT)
    name = result["file"].removeprefix(prefix)
    assert (result["deleted"], names(prefix)) == ([first], {name, f"{name}.verified", "notes.txt"})
    assert b"".join(storage.read(foreign[1])) == b"foreign"
    assert b"latest" not in b"".join(storage.read(name))
    new = create_cluster(tmp_path / "new", 1, 2, METRICS)
    restore(prefix, new, *identity, "--on-every-node")
    with new, harness.connect_sync(new) as kv:
        assert {item.key.decode(): item.value for item in kv.range(prefix="")} == VALUES | {"latest": b"yes"}
        assert metric(new, LAST_BACKUP) == 0


def test_failure_to_delete_old_backups_says_that_the_new_one_is_good(
    source: Playground, prefix: str, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    def forbid(bucket: Bucket, name: str) -> None:
        raise StorageError("PERMISSION_DENIED", f"cannot delete {name}: access was denied", "")

    monkeypatch.setattr(Bucket, "delete", forbid)
    results = [
        run("backup", prefix, "--keep", "1", "-e", source.endpoints[0], "-o", "json") for _ in range(2)
    ]
    assert [result.code for result in results] == [0, 6]
    assert "is good, but older ones were not deleted" in results[1].error["message"]
    assert len(names(prefix)) == 4


def test_age_decrypts_a_file_and_kvctl_decrypts_a_pipe(
    source: Playground, identity: tuple[str, str], tmp_path: Path
) -> None:
    kvctl(source, "backup", tmp_path / "file", *ENCRYPT)
    plain = subprocess.check_output([program("age"), "--decrypt", *identity, tmp_path / "file"])
    with started("kvctl", "-e", source.endpoints[0], "backup", "-", *ENCRYPT) as process:
        encrypted = process.communicate(timeout=TIMEOUT_S)[0]
    assert (plain[:6], encrypted[:3]) == (b"kvnode", b"age")
    for data in (plain, encrypted):
        with started("kvctl", "backup", "verify", "-", *identity) as process:
            assert process.communicate(data, TIMEOUT_S)[0].startswith(b"intact")


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGKILL, -9)])
def test_interrupted_upload_changes_nothing(source: Playground, prefix: str, number: int, code: int) -> None:
    """Even the backup that exceeds `--keep` remains. Without a terminal, the progress appears as lines."""
    for _ in range(2):
        kvctl(source, "backup", prefix)
    before = names(prefix), metric(source, LAST_BACKUP)
    script = "from kvctl.cli import progress as p; p.LOG_INTERVAL_S = 0; import kvctl.__main__ as m; m.main()"
    words = ("-e", source.endpoints[0], "backup", prefix, "--keep", "1", "--rate", "0.01", *ENCRYPT)
    with subprocess.Popen([sys.executable, "-c", script, *words], stderr=subprocess.PIPE) as process:
        try:
            assert process.stderr.readline().startswith(b"Saving")
        finally:
            process.send_signal(number)
        assert process.wait(TIMEOUT_S) == code
    assert (names(prefix), metric(source, LAST_BACKUP)) == before


def test_backup_that_was_stored_incompletely_neither_counts_nor_prunes(
    source: Playground, prefix: str, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The last write is lost without an error, as it can be in pyrage 1.4.0."""
    kvctl(source, "backup", prefix)
    before = names(prefix), metric(source, LAST_BACKUP)
    harness.until(lambda: time.time() >= before[1] + 1)
    write = Bucket.write

    def lose_last(bucket: Bucket, name: str, parts: Iterable[bytes]) -> None:
        write(bucket, name, list(parts)[:-1])

    monkeypatch.setattr(Bucket, "write", lose_last)
    for target in ((prefix, "--keep", "1"), (f"{prefix}monday.kvb",)):
        result = run("-e", source.endpoints[0], "backup", *target, *ENCRYPT)
        assert (result.code, "corrupt or truncated" in result.err) == (7, True)
        assert (names(prefix), metric(source, LAST_BACKUP)) == before


def test_damaged_backup_neither_replaces_nor_prunes_local_files(
    source: Playground, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Even the backup that exceeds `--keep` remains."""
    (directory := tmp_path / "backups").mkdir()
    command = ("-e", source.endpoints[0], "backup")
    for target in (directory, directory, directory / "monday.kvb"):
        assert run(*command, str(target)).code == 0
    before = {file: file.stat().st_ino for file in directory.iterdir()}
    monkeypatch.setattr(backup_storage, "write_parts", lambda file, parts: file.writelines(list(parts)[:-1]))
    for arguments in ((str(directory), "--keep", "1"), (str(directory / "monday.kvb"),)):
        assert run(*command, *arguments).code == 7
        assert {file: file.stat().st_ino for file in directory.iterdir()} == before


def test_full_disk_deletes_only_the_backups_that_exceed_keep(
    source: Playground, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (directory := tmp_path / "backups").mkdir()
    command = ("-e", source.endpoints[0], "backup", str(directory), "-o", "json")
    old = [run(*command).json["file"] for _ in range(2)]
    write_parts = backup_storage.write_parts

    def write_if_there_is_space(file: BinaryIO, parts: Iterable[bytes]) -> None:
        if len(os.listdir(directory)) >= 4:
            raise OSError(errno.ENOSPC, "full")
        write_parts(file, parts)

    monkeypatch.setattr(backup_storage, "write_parts", write_if_there_is_space)
    assert (run(*command, "--keep", "2").code, len(os.listdir(directory))) == (9, 4)
    assert run(*command, "--keep", "1").json["deleted"] == old


@pytest.mark.parametrize("value", ["", " "])
def test_empty_list_of_keys_does_not_turn_encryption_off(
    source: Playground, run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, value: str
) -> None:
    """The variable is empty if the command that should have printed the key has failed."""
    monkeypatch.setenv("KVCTL_ENCRYPT_TO", value)
    result = run("-e", source.endpoints[0], "backup", str(tmp_path / "file"))
    assert (result.code, (tmp_path / "file").exists()) == (2, False)


def test_name_is_never_reused_although_obstore_0_12_1_has_no_conditional_multipart_upload(
    source: Playground, prefix: str
) -> None:
    storage, name = locate(url := f"{prefix}monday.kvb")
    with storage.reserve(name):
        assert kvctl(source, "backup", url, exit_code=6)["error"]["reason"] == "IN_USE"
    taken_ms = kvctl(source, "backup", url)["taken_ms"]
    assert kvctl(source, "backup", url, exit_code=6)["error"]["reason"] == "IN_USE"
    assert (kvctl(source, "backup", "verify", url)["taken_ms"], names(prefix)) == (taken_ms, {name})


def test_missing_slash_or_bucket_is_explained(source: Playground, prefix: str, run: Run) -> None:
    backup = ("-e", source.endpoints[0], "backup")
    assert run(*backup, prefix).code == 0
    refused = run(*backup, prefix.rstrip("/"))
    assert (refused.code, "end the URL with a slash" in refused.err) == (2, True)
    assert "the bucket does not exist" in run(*backup, "s3://absent/orders/").err


def test_reads_are_neither_short_nor_of_two_versions_unlike_those_of_obstore_0_12_1(prefix: str) -> None:
    storage, _ = locate(prefix)
    data = random.randbytes(PART_SIZE_BYTES + 100)
    storage.write("object", [data])
    file = as_file(storage.read("object"))
    assert file.read(7) + file.read(len(data) - 7) == data
    parts = storage.read("object")
    next(parts)
    storage.write("object", [bytes(len(data))])
    with pytest.raises(StorageError, match="another program has written it"):
        next(parts)


def test_small_entry_can_be_read_while_it_is_replaced(prefix: str) -> None:
    """A continuous backup replaces its position after each cut, and restores read it meanwhile."""
    storage, _ = locate(prefix)
    versions = [b"version %d" % number for number in range(200)]
    storage.write("position", versions[:1])
    with ThreadPoolExecutor(1) as pool:
        writes = [pool.submit(storage.write, "position", [version]) for version in versions]
        while not writes[-1].done():
            assert storage.read_small("position") in versions
    assert (storage.read_small("position"), storage.read_small("absent")) == (versions[-1], b"")


@pytest.mark.parametrize("error", [ConnectionError, KeyboardInterrupt])
def test_failure_after_some_parts_leaves_neither_object_nor_upload(
    s3: S3Server, prefix: str, error: type[BaseException]
) -> None:
    before = s3.unfinished_uploads()

    def failing() -> Iterator[bytes]:
        yield from [bytes(PART_SIZE_BYTES)] * 3
        # A part that arrives after the abort would make SeaweedFS create the upload again.
        harness.until(lambda: [n for path, n in s3.unfinished_uploads().items() if path not in before] == [3])
        raise error

    with pytest.raises(error):
        locate(prefix)[0].write("object", failing())
    assert (names(prefix), s3.unfinished_uploads()) == (set(), before)


def test_prefix_may_have_characters_that_a_url_escapes(prefix: str) -> None:
    storage, _ = locate(url := f"{prefix}a b/\u00fc+~*=/")
    storage.write("object", [b"data"])
    assert (names(url), list(storage.read("object"))) == ({"object"}, [b"data"])


def test_listing_of_seaweedfs_4_18_is_complete_beyond_one_page(s3: S3Server, prefix: str) -> None:
    """The server does not list in byte order, and a page has 1,000 names."""
    expected = {f"{number}{suffix}" for number in range(510) for suffix in ("", ".verified")}
    for name in (*expected, "5-/nested"):
        s3.store.put(prefix.removeprefix(f"{s3.url}/") + name, b"")
    assert names(prefix) == expected


def test_memory_does_not_grow_with_the_size_of_a_backup(prefix: str) -> None:
    script = f"""if True:
        from kvcommon.backup_encryption import Encryption, decrypt
        from kvcommon.backup_storage import locate
        storage, _ = locate({prefix!r})
        encryption = Encryption([{ENCRYPT[1]!r}])
        storage.write("large", encryption.encrypt(b"x" * {MIB} for _ in range(400)))
        size = sum(map(len, decrypt(storage.read("large"), [encryption.identity], "large")))
        storage.delete("large")
        print(size // {MIB}, next(line for line in open("/proc/self/status") if "VmHWM" in line).split()[1])
    """
    size_mib, peak_kib = map(int, subprocess.check_output([sys.executable, "-c", script]).split())
    print(f"peak: {peak_kib // 1024} MiB")
    assert (size_mib, peak_kib < 300 * 1024) == (400, True)


@pytest.mark.parametrize(
    ("variable", "value", "code", "message"),
    [
        ("AWS_SECRET_ACCESS_KEY", "wrong-secret", 6, "access was denied (403 SignatureDoesNotMatch)"),
        ("AWS_ACCESS_KEY_ID", "wrong-secret", 6, "access was denied (403 InvalidAccessKeyId)"),
        ("AWS_ACCESS_KEY_ID", READER_ACCESS_KEY, 6, "access was denied (403 AccessDenied)"),
        ("AWS_ACCESS_KEY_ID", "wrong-secret\n", 2, "AWS_ACCESS_KEY_ID contains a space or a line break"),
        ("AWS_ENDPOINT_URL", "wrong-secret:80", 2, "AWS_ENDPOINT_URL is not a URL"),
        ("AWS_ALLOW_HTTP", "wrong-secret", 2, "a setting is missing or invalid"),
        ("AWS_ALLOW_HTTP", "false", 2, "the endpoint does not use TLS"),
        ("AWS_ENDPOINT_URL", "http://user:wrong-secret@127.0.0.1:1", 4, "the store is unreachable"),
    ],
)
def test_wrong_setting_is_explained_without_secrets_and_changes_nothing(
    source: Playground,
    prefix: str,
    run: Run,
    monkeypatch: pytest.MonkeyPatch,
    variable: str,
    value: str,
    code: int,
    message: str,
) -> None:
    with monkeypatch.context() as patch:
        patch.setenv(variable, value)
        patch.setattr("kvcommon.backup_storage.RETRY_TIMEOUT", timedelta(0))
        result = run("-e", source.endpoints[0], "backup", prefix, "--keep", "1", "-o", "json")
    assert (result.code, message in result.error["message"]) == (code, True), result.err
    assert (SECRET_KEY in result.err, "wrong-secret" in result.err, names(prefix)) == (False, False, set())


def test_restore_with_wrong_key_or_credentials_creates_nothing(
    source: Playground,
    prefix: str,
    identity: tuple[str, str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    new = create_cluster(tmp_path / "new", 1, 1, None)
    assert "has no verified backup" in restore(prefix, new, exit_code=78)
    kvctl(source, "backup", prefix, "--encrypt-to", pyrage.x25519.Identity.generate().to_public())
    assert "pass its private key with --identity" in restore(prefix, new, exit_code=78)
    assert "encrypted for other keys" in restore(prefix, new, *identity, exit_code=78)
    assert kvctl(source, "backup", "verify", prefix, *identity, exit_code=6)["error"]["reason"] == "WRONG_KEY"
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    assert "access was denied" in restore(prefix, new, *identity, exit_code=78)
    assert not new.node("n1").data_path.exists()


def test_user_who_may_only_read_records_a_backup_of_a_full_store_across_a_restart(tmp_path: Path) -> None:
    settings = {**harness.SMALL_STORAGE, **SETTINGS, **METRICS, "storage.quota_bytes": 8 * MIB}
    cluster = create_cluster(tmp_path / "cluster", 1, 1, settings)
    authority = certify(cluster)
    with as_admin(authority), cluster:
        assert metric(cluster, LAST_BACKUP) == 0
        kvctl(cluster, "role", "set", "backup", "--read", "")
        kvctl(cluster, "user", "set", "backup", "backup")

        def is_full() -> bool:
            with suppress(NoSpace, Overloaded):
                kv.put(os.urandom(4).hex(), bytes(400_000))
            return bool(metric(cluster, "kvnode_store_full"))

        with harness.connect_sync(cluster) as kv:
            harness.until(is_full)
        before_s = int(time.time())
        result = kvctl(
            cluster, "backup", tmp_path / "file", "--credentials", authority.issue("user", "backup")
        )
        recorded_s = metric(cluster, LAST_BACKUP)
        assert (result["recorded"], before_s <= recorded_s <= result["taken_ms"] / 1000) == (True, True)
        cluster.kill("n1")
        cluster.up()
        assert metric(cluster, LAST_BACKUP) == recorded_s


def test_backup_succeeds_with_a_warning_if_the_cluster_cannot_record_it(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with start_cluster(1, shards=1) as cluster:
        monkeypatch.setattr("kvcommon.backup_series.mark_verified", lambda *_: cluster.kill("n1"))
        result = run("-e", cluster.endpoints[0], "backup", str(tmp_path), "--timeout", "5")
    assert (result.code, "did not record its time" in result.err) == (0, True)
