"""Tests continuous backups and restores of a time or a prefix on real nodes (invariants 43 and 44)."""

from __future__ import annotations

import errno
import itertools
import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pyrage
import pytest

import kvclient
from kvapi.v1.backup_pb2 import BackupChunk
from kvcommon.backup_catalog import POSITION, Catalog
from kvcommon.backup_merge import temporary_database
from kvcommon.hashing import shard_of
from kvcommon.times import time_text
from kvctl.cli.errors import CliError, ExitCode
from kvctl.playground.cluster import Playground
from kvctl.recovery import follower
from kvctl.recovery.comparison import Comparison
from kvctl.recovery.deletions import POLL_INTERVAL_S, Deletions
from kvctl.remote.backup_stream import BackupStream
from tests.integration.test_interrupted_commands import TIMEOUT_S, started
from tests.support import harness
from tests.support.cluster import create_cluster, start_cluster
from tests.support.etcd import etcd_program
from tests.support.kvctl_runner import Result, Run, run
from tests.support.restored import restore
from tests.support.s3 import start_s3
from tests.support.secured import kvctl

__all__ = ["run"]
pytestmark = pytest.mark.any_transport

KEY = pyrage.x25519.Identity.generate()


@pytest.fixture(scope="module")
def cluster() -> Iterator[Playground]:
    with start_cluster(1, shards=2, etcd=True) as playground:
        yield playground


@pytest.fixture
def kv(cluster: Playground) -> Iterator[kvclient.Client]:
    with harness.connect_sync(cluster) as client:
        client.delete_prefix("", all_keys=True)
        yield client


@pytest.fixture
def command(run: Run, cluster: Playground, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Provide kvctl for the cluster, in an empty working directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KVCTL_ENDPOINTS", cluster.endpoints[0])

    def checked(line: str, code: int = 0) -> Result:
        result = run(*line.split())
        assert result.code == code, result.out + result.err
        return result

    return checked


class Following:
    """A running `kvctl backup follow`."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.process = process
        self.events: list[dict[str, Any]] = []

    def until(self, kind: str, after_ms: int = 0) -> dict[str, Any]:
        """Return the next event of a kind, and not before a time."""
        assert self.process.stdout is not None
        assert self.process.stderr is not None
        while line := self.process.stdout.readline():
            self.events.append(event := json.loads(line))
            if event["event"] == kind and event.get("taken_ms", 0) >= after_ms:
                return self.events[-1]
        raise AssertionError(self.process.stderr.read().decode())

    def cut(self) -> str:
        """Return the time of a cut that has every write so far."""
        if not any(event["event"] == "restorable" for event in self.events):
            self.until("restorable")
        self.until("delta", time.time_ns() // 1_000_000)  # This one may have begun earlier.
        return time_text(self.until("delta")["taken_ms"])

    def stop(self) -> None:
        self.process.send_signal(signal.SIGTERM)
        assert self.process.wait(TIMEOUT_S) == 128 + signal.SIGTERM


@contextmanager
def following(cluster: Playground, target: object, *options: str) -> Iterator[Following]:
    words = (
        "backup",
        "follow",
        target,
        "--interval",
        "200ms",
        "-o",
        "json",
        "--dir",
        cluster.directory,
        *options,
    )
    with started("kvctl", *words) as process:
        yield Following(process)


def contents(kv: kvclient.Client, prefix: str = "") -> dict[str, str]:
    return {item.key.decode(): item.text for item in kv.range(prefix=prefix)}


def orders(count: int, value: str = "paid") -> dict[str, str]:
    return {f"order/{number}": value for number in range(count)}


# ---- continuous backups ------------------------------------------------------------------------------------


def test_deleted_prefix_comes_back_from_an_encrypted_bucket_although_a_node_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "key").write_text(f"{KEY}\n")
    identity = ("--identity", str(tmp_path / "key"))
    plan = tmp_path / "plan"
    with start_s3() as s3, start_cluster(shards=2) as cluster, harness.connect_sync(cluster) as kv:
        for name, value in s3.environment.items():
            monkeypatch.setenv(name, value)
        url = f"{s3.url}/orders/"
        with following(cluster, url, "--encrypt-to", str(KEY.to_public())) as backup:
            backup.cut()
            kv.put_many(orders(3_000))
            cluster.kill(harness.leader_name(cluster, b"order/1"))
            kv.put("expires", "v", ttl=1_000)
            before = backup.cut()
            kv.delete_prefix("order/")
            kv.put_many({"order/1": "newer", "order/new": "newer"})
            backup.cut()
        assert kvctl(cluster, "backup", "verify", url, exit_code=6)["error"]["reason"] == "WRONG_KEY"
        planned = kvctl(
            cluster, "restore", "plan", url, "--prefix=order/", "--at", before, "--plan", plan, *identity
        )
        assert [planned[name] for name in ("create", "kept", "newer", "is_atomic")] == [2_999, 1, 1, False]
        assert kvctl(cluster, "restore", "apply", plan)["written"] == 2_999
        assert contents(kv, "order/") == orders(3_000) | {"order/1": "newer", "order/new": "newer"}
        new = create_cluster(tmp_path / "new", 1, 3, None)
        assert "is encrypted" in restore(url, new, "--at", before, exit_code=78)
        assert "after the end" in restore(url, new, "--at", "2100-01-01", *identity, exit_code=78)
        restore(url, new, "--at", before, *identity)
    with new, harness.connect_sync(new) as restored:
        assert contents(restored) == orders(3_000) | {"expires": "v"}
        assert 800 < restored.get("expires").ttl_remaining <= 1_000


def test_restarted_command_continues_without_a_new_base_unless_its_keys_change(
    cluster: Playground, kv: kvclient.Client, command: Run, tmp_path: Path
) -> None:
    with following(cluster, tmp_path) as backup:
        backup.cut()
        assert "another backup is being written" in command(f"backup follow {tmp_path}", 6).err
        backup.stop()
    kv.put("while/stopped", "v")
    with following(cluster, tmp_path) as backup:
        backup.cut()
    assert sum(cut.previous is None for cut in Catalog.of(str(tmp_path)).cuts) == 1
    assert command(f"backup keys {tmp_path}").out == "while/stopped\n"
    status = harness.statuses(cluster)["n1"]
    assert 0 < status.last_cut_s <= status.last_backup_s
    with following(cluster, tmp_path, "--encrypt-to", str(KEY.to_public())) as backup:
        assert backup.until("base")["file"].endswith(".age")


def test_old_cuts_are_deleted_from_a_bucket_and_a_second_process_takes_over(
    cluster: Playground, kv: kvclient.Client, command: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    kv.put("k", "v")
    with start_s3() as s3:
        for name, value in s3.environment.items():
            monkeypatch.setenv(name, value)
        url = f"{s3.url}/orders/"
        with following(cluster, url, "--keep", "1s") as first:
            oldest = first.until("base")["file"]
            assert oldest.startswith(first.until("deleted")["file"])
            with following(cluster, url) as second:
                second.cut()
                _, errors = first.process.communicate(timeout=TIMEOUT_S)
                assert (first.process.returncode, b"another process" in errors) == (6, True), errors
        assert "does not exist" in command(f"backup verify {oldest}", 1).err
        assert command(f"backup verify {url} -o json").json["keys"] == 1


def test_lost_changes_lead_to_a_new_base_and_a_reported_gap(
    command: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with start_cluster(1, shards=1) as cluster:
        with following(cluster, tmp_path) as backup:
            before = backup.cut()
        kvctl(cluster, "put", "k", "v")
        cluster.stop("n1")
        cluster.start("n1")
        with following(cluster, tmp_path) as backup:
            assert "a new base is needed" in backup.until("warning")["message"]
            backup.cut()
    monkeypatch.setattr("kvcommon.backup_catalog.CUT_AGE_MS_MAX", 0)
    assert f"gap between {before}" in command(f"backup log {tmp_path}").out
    assert command(f"backup keys {tmp_path}").out == "k\n"
    assert command(f"backup keys {tmp_path} --at {before}").out == ""


def test_deleted_files_lead_to_a_new_base(
    cluster: Playground, kv: kvclient.Client, command: Run, tmp_path: Path
) -> None:
    with following(cluster, tmp_path) as backup:
        backup.cut()
        Path(backup.until("delta")["file"]).parent.rename(tmp_path / "away")
        kv.put("k", "v")
        backup.until("base")
        backup.cut()
    assert command(f"backup keys {tmp_path}").out == "k\n"


def test_missing_last_delta_is_an_error_until_a_new_base_is_taken(
    cluster: Playground, kv: kvclient.Client, command: Run, tmp_path: Path
) -> None:
    with following(cluster, tmp_path) as backup:
        earlier = backup.cut()
        kv.put("k", "v")
        backup.cut()
    for cut in Catalog.of(str(tmp_path)).cuts:
        if time_text(cut.time_ms) > earlier:
            Path(cut.path).unlink()
    assert "the newest cut cannot be restored" in command(f"backup keys {tmp_path}", 1).err
    assert command(f"backup keys {tmp_path} --at {earlier}").out == ""
    with following(cluster, tmp_path) as backup:
        backup.cut()
    assert command(f"backup keys {tmp_path}").out == "k\n"


@pytest.mark.parametrize("free_bytes", [0, 8_192])
def test_full_disk_loses_no_change_and_a_shorter_retention_frees_it(
    cluster: Playground, kv: kvclient.Client, command: Run, free_bytes: int
) -> None:
    """With a little free space, the restarted command can claim the backup, but cannot store a delta."""
    kv.put("large", os.urandom(200_000))
    with harness.small_file_system(4 * 1024 * 1024) as directory:
        for _ in range(2):
            (directory / POSITION).unlink(missing_ok=True)
            with following(cluster, directory) as backup:
                backup.cut()
        with following(cluster, directory) as backup:
            backup.cut()
            with suppress(OSError), (directory / "filler").open("wb", buffering=0) as filler:
                while True:
                    filler.write(bytes(512))
            kv.put("later", os.urandom(20_000))
            assert "No space left" in backup.until("warning")["message"]
        os.truncate(directory / "filler", (directory / "filler").stat().st_size - free_bytes)
        # The cuts since the second base cover less than this, so the time since the last one must count.
        cuts = Catalog.of(str(directory)).cuts
        keep_ms = cuts[-1].time_ms - cuts[-1].chain()[0].time_ms + 1
        with following(cluster, directory, "--keep", f"{keep_ms}ms") as backup:
            backup.until("deleted")
            backup.cut()
        assert command(f"backup keys {directory}").out == "large\nlater\n"


def test_base_that_leaves_no_space_for_its_mark_is_deleted(
    command: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Retention cannot delete a base that is newer than the verified ones, so the disk would stay full."""

    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), "base.verified")

    monkeypatch.setattr(follower, "mark_verified", fail)
    assert "no space left" in command(f"backup follow {tmp_path}", ExitCode.OUTPUT).err
    assert not list(tmp_path.glob("*/base*"))


def test_log_sizes_and_node_log_show_the_accident(
    cluster: Playground, kv: kvclient.Client, command: Run, tmp_path: Path
) -> None:
    etcdctl = [etcd_program("etcdctl"), "--endpoints", cluster.etcd_endpoints[0]]
    with following(cluster, tmp_path) as backup:
        kv.put_many(orders(2_500) | {"user/1": "x" * 100_000, "flag": "on", "etcd/{default}pod/1": "v"})
        before = backup.cut()
        kv.delete_prefix("order/")
        subprocess.run([*etcdctl, "del", "--prefix", "pod/"], check=True, capture_output=True)
        backup.cut()
    lines = list(map(json.loads, command(f"backup log {tmp_path} --prefix order/ -o json").out.splitlines()))
    deletes = [line for line in lines if line.get("deletes")]
    assert sum(line["deletes"] for line in deletes) == 2_500
    at = time_text(deletes[0]["previous_ms"])
    assert at >= before
    late = f"restore plan {tmp_path} --prefix order/ --at {time_text(deletes[0]['taken_ms'])}"
    assert "choose an earlier --at" in "".join(command(f"{late} -o json").json["remarks"])
    sizes = command(f"backup size {tmp_path} --at {at} -o json").json["prefixes"]
    assert [(each["prefix"], each["keys"]) for each in sizes] == [
        ("user/", 1),
        ("order/", 2_500),
        ("etcd/", 1),
        ("", 1),
    ]
    assert "delete  etcd/{default}pod/1" in command(f"backup log {tmp_path} --keyspace default --keys").out
    harness.await_log(cluster, "n1", "etcd/{default}pod/")
    logged = {
        line["prefix"]: line for line in harness.log_lines(cluster, "n1") if line["event"] == "prefix deleted"
    }
    assert (logged["'order/'"]["keys"], logged["'order/'"]["user"]) == (2_500, "anonymous")


# ---- restoring a prefix ------------------------------------------------------------------------------------


def test_plan_is_applied_once_lists_conflicts_and_is_reversed(kv: kvclient.Client, command: Run) -> None:
    kv.put_many(orders(200) | {"other": "v"})
    command("backup file")
    kv.delete_prefix("", all_keys=True)
    printed = command("restore plan file --prefix order/").out
    assert ("200 to create" in printed, "not atomic" in printed, contents(kv)) == (True, True, {})
    assert os.stat("restore.plan").st_mode & 0o077 == 0
    kv.put_many({"order/1": "newer", "order/2": "paid"})
    printed = command("restore apply", 3).out
    assert "restored  198 keys; 1 already equal; 1 in conflict" in printed
    assert "order/1" in printed
    assert contents(kv) == orders(200) | {"order/1": "newer"}
    kv.delete("order/3")
    kv.put("order/4", "newer")
    assert command("restore apply -o json", 3).json["written"] == 0
    assert "needed to reverse" in command("restore plan file --prefix order/", 2).err
    assert command("restore apply --reverse -o json", 3).json["written"] == 196
    assert contents(kv) == {"order/1": "newer", "order/2": "paid", "order/4": "newer"}
    assert command("restore show --state conflict").out.count("\n") == 2
    assert command("restore apply -o json", 3).json["written"] == 196


@pytest.mark.parametrize("is_restarted", [False, True])
def test_key_that_is_created_and_deleted_while_the_plan_waits_stays_deleted(
    command: Run, monkeypatch: pytest.MonkeyPatch, is_restarted: bool
) -> None:
    with start_cluster(1, shards=2) as cluster, harness.connect_sync(cluster) as kv:
        monkeypatch.setenv("KVCTL_ENDPOINTS", cluster.endpoints[0])
        kv.put_many(orders(3))
        command("backup file")
        kv.delete_prefix("order/")
        command("restore plan file --prefix order/")
        kv.put("order/1", "cancelled")
        kv.delete("order/1")
        if is_restarted:
            cluster.stop("n1")
            cluster.start("n1")
            for _ in range(2):  # The second run must not take the first one for a complete check.
                assert "apply restore.plan --accept-unchecked" in command("restore apply", 3).out
                assert contents(kv) == {}
            assert command("restore show").out.count("the cluster cannot show") == 3
            flicker(kv, "order/2")
            assert command("restore apply --accept-unchecked -o json", 3).json["unchecked"] == 0
            assert contents(kv) == orders(2)
            assert command("restore show").out.count("accepted without a check") == 2
        else:
            printed = " ".join(command("restore apply", 3).out.split())
            assert "a client has deleted it since" in printed
            assert "A new plan would also create 1 key" in printed
            assert "1 never restored" in command("restore apply --reverse").out
            command("restore apply", 3)
            assert contents(kv) == {"order/0": "paid", "order/2": "paid"}


def flicker(kv: kvclient.Client, *keys: str) -> None:
    """Create keys and delete them again, as an application does with a job or a session."""
    kv.put_many(dict.fromkeys(keys, "cancelled"))
    kv.delete_many(keys)


def plan_orders(kv: kvclient.Client, command: Run, count: int) -> None:
    kv.put_many(orders(count))
    command("backup file")
    kv.delete_prefix("order/")
    command("restore plan file --prefix order/")


def before_commit(monkeypatch: pytest.MonkeyPatch, action: Callable[[int], object]) -> None:
    """Call `action` with the number of each transaction, after the restore has last looked at its keys."""
    commit = kvclient.Txn.commit
    numbers = itertools.count()

    def delayed(txn: kvclient.Txn) -> kvclient.TxnResult:
        action(next(numbers))
        return commit(txn)

    monkeypatch.setattr(kvclient.Txn, "commit", delayed)


@pytest.mark.parametrize("count", [10, 200], ids=["across shards", "many transactions"])
def test_key_that_is_created_and_deleted_after_a_reversal_stays_deleted(
    kv: kvclient.Client, command: Run, count: int
) -> None:
    plan_orders(kv, command, count)
    expected = orders(count)
    for key in ("order/1", "order/2"):
        command("restore apply", 3 * (len(expected) < count))
        command("restore apply --reverse")
        flicker(kv, key)
        del expected[key]
    assert command("restore apply -o json", 3).json["remarks"] == []
    assert contents(kv) == expected


@pytest.mark.parametrize("count", [10, 200], ids=["atomic", "many transactions"])
@pytest.mark.parametrize("option", ["", "--reverse"])
def test_unchecked_keys_wait_for_the_operator_and_an_atomic_plan_waits_with_them(
    command: Run, monkeypatch: pytest.MonkeyPatch, count: int, option: str
) -> None:
    good = orders(count) | {"deleted": "v"}
    bad = orders(count, "bad") | {"created": "v"}
    with start_cluster(1, shards=2) as cluster, harness.connect_sync(cluster) as kv:
        monkeypatch.setenv("KVCTL_ENDPOINTS", cluster.endpoints[0])
        kv.put_many(good)
        command("backup file")
        kv.put_many(bad)
        kv.delete("deleted")
        command("restore plan file --prefix= --until now --delete")
        if option:
            command("restore apply")
        before, after = (good, bad) if option else (bad, good)
        kv.put("other", "v")
        kv.delete("other")
        cluster.stop("n1")
        cluster.start("n1")
        assert command(f"restore apply {option} -o json", 3).json["unchecked"] == 1
        assert command("restore show --unchecked -o json").json["key"] == ("created" if option else "deleted")
        assert contents(kv) == (before if count == 10 else {key: after[key] for key in orders(count)})
        command(f"restore apply {option} --accept-unchecked")
        assert contents(kv) == after
        command(f"restore apply {option}")


@pytest.mark.parametrize("is_split", [False, True])
def test_deletions_are_known_although_the_leader_has_been_restarted(
    run: Run, command: Run, monkeypatch: pytest.MonkeyPatch, is_split: bool
) -> None:
    with start_cluster(3, shards=1) as cluster, harness.connect_sync(cluster) as kv:
        monkeypatch.setenv("KVCTL_ENDPOINTS", ",".join(cluster.endpoints))
        plan_orders(kv, command, 20)
        flicker(kv, "order/1")
        if is_split:
            kvctl(cluster, "split", "2", "--yes")
        flicker(kv, "order/2")
        cluster.stop("n1")
        cluster.start("n1")
        cluster.wait_caught_up("n1")
        # The leader cannot call n1 until its reconnect backoff of up to 0.3 s has ended.
        harness.until(lambda: run("transfer-leader", "0", "n1").code == 0, what="n1 leading shard 0")
        replay = Deletions._replay
        replays = []
        monkeypatch.setattr(Deletions, "_replay", lambda *cuts: replays.append(cuts) or replay(*cuts))
        assert command("restore apply -o json", 3).json["remarks"] == []
        assert contents(kv).keys() == orders(20).keys() - {"order/1", "order/2"}
        assert replays


def test_reversal_does_not_create_a_key_that_was_created_and_deleted_after_the_restore(
    kv: kvclient.Client, command: Run
) -> None:
    command("backup file")
    kv.put_many(orders(3))
    command("restore plan file --prefix order/ --until now --delete")
    command("restore apply")
    flicker(kv, "order/1")
    assert "changed since it was restored" in " ".join(command("restore apply --reverse", 3).out.split())
    assert contents(kv) == {"order/0": "paid", "order/2": "paid"}


def test_keys_that_are_created_and_deleted_during_the_restore_stay_deleted(
    kv: kvclient.Client, command: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only keys of the transaction that is in flight may exist for a moment, and not those of later ones."""
    plan_orders(kv, command, 300)
    cancelled = [key for key in orders(300) if key.endswith("7")]
    before_commit(monkeypatch, lambda number: number or flicker(kv, *cancelled))
    with kv.watch(prefix="order/", kinds="put", resync=False) as watch:
        result = command("restore apply -o json", 3).json
        kv.put("order/end", "v")
        puts = list(itertools.takewhile(lambda change: change.key != b"order/end", watch))
    kv.delete("order/end")
    assert (result["written"], result["conflict"], result["remarks"]) == (270, 30, [])
    assert contents(kv) == {key: "paid" for key in orders(300) if key not in cancelled}
    brief = [change for change in puts if change.text == "paid" and change.key.decode() in cancelled]
    assert len({(change.shard, change.revision) for change in brief}) == 1


def test_restore_continues_if_its_watch_misses_changes(
    kv: kvclient.Client, command: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan_orders(kv, command, 200)
    last = max(orders(200), key=lambda key: (shard_of(key.encode(), 2), key))
    next_event = kvclient.Watch.next
    broken: list[kvclient.Watch] = []

    def lose_changes(watch: kvclient.Watch, wait_timeout: float) -> object:
        if wait_timeout and not broken:
            flicker(kv, last)
            broken.append(watch)
        if watch in broken or wait_timeout == POLL_INTERVAL_S:
            raise kvclient.Compacted("the changes are no longer retained")
        return next_event(watch, wait_timeout)

    monkeypatch.setattr(kvclient.Watch, "next", lose_changes)
    assert command("restore apply -o json", 3).json["unchecked"] == 64
    assert contents(kv).keys() == orders(200).keys() - {last}


def test_deletions_are_followed_through_a_split(command: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    with start_cluster(1, shards=1) as cluster, harness.connect_sync(cluster) as kv:
        monkeypatch.setenv("KVCTL_ENDPOINTS", cluster.endpoints[0])
        plan_orders(kv, command, 300)
        command("restore apply")
        before_commit(monkeypatch, lambda number: number == 1 and kvctl(cluster, "split", "4", "--yes"))
        command("restore apply --reverse")
        flicker(kv, "order/1")
        assert command("restore apply -o json", 3).json["remarks"] == []
        assert contents(kv).keys() == orders(300).keys() - {"order/1"}


def interrupt_after_commit(monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    """End the command when its transaction with this number has committed, but is not yet confirmed."""
    confirm = Deletions.confirm
    numbers = itertools.count()

    def interrupt(deletions: Deletions, revisions: dict[bytes, int]) -> set[bytes] | None:
        if next(numbers) == number:
            raise kvclient.Unavailable("the cluster is gone")
        return confirm(deletions, revisions)

    monkeypatch.setattr(Deletions, "confirm", interrupt)


def test_interrupted_reversal_leaves_only_a_key_in_conflict_that_a_client_has_deleted_too(
    kv: kvclient.Client, command: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan_orders(kv, command, 200)
    command("restore apply")
    interrupt_after_commit(monkeypatch, 0)
    command("restore apply --reverse", 4)
    cancelled = min(orders(200).keys() - contents(kv).keys())
    flicker(kv, cancelled)
    result = command("restore apply -o json", 3).json
    assert (result["written"], result["conflict"], result["unchecked"]) == (63, 1, 0)
    assert contents(kv).keys() == orders(200).keys() - {cancelled}


def fail(*_: object, **__: object) -> None:
    raise kvclient.OutcomeUnknown("the cluster is gone")


@pytest.mark.parametrize("count", [10, 200], ids=["across shards", "many transactions"])
def test_repeated_restore_takes_back_a_write_that_has_overtaken_a_deletion(
    kv: kvclient.Client, command: Run, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    plan_orders(kv, command, count)
    first = min(orders(count), key=lambda key: (shard_of(key.encode(), 2), key))
    before_commit(monkeypatch, lambda number: number or flicker(kv, first))
    interrupt_after_commit(monkeypatch, 0)
    command("restore apply", 4)
    with monkeypatch.context() as patch:  # A second interruption must not lose the deletion.
        patch.setattr(kvclient.Client, "delete", fail)
        command("restore apply", 5)
    assert command("restore apply -o json", 3).json["unchecked"] == 0
    assert contents(kv).keys() == orders(count).keys() - {first}
    command("restore apply --reverse")
    assert contents(kv) == {}


def test_transaction_that_is_forwarded_to_the_leader_is_recognized_after_an_interruption(
    command: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    with start_cluster(3, shards=1) as cluster, harness.connect_sync(cluster) as kv:
        monkeypatch.setenv("KVCTL_ENDPOINTS", ",".join(cluster.endpoints))
        plan_orders(kv, command, 10)
        leader = harness.leader_name(cluster, b"order/1")
        other = "n1" if leader != "n1" else "n2"
        before_commit(monkeypatch, lambda number: number or kvctl(cluster, "transfer-leader", "0", other))
        interrupt_after_commit(monkeypatch, 0)
        command("restore apply", 4)
        command("restore apply --reverse")
        assert contents(kv) == {}


@pytest.mark.parametrize("is_restarted", [False, True])
def test_clients_write_of_the_planned_value_is_not_taken_for_an_interrupted_transaction(
    command: Run, monkeypatch: pytest.MonkeyPatch, is_restarted: bool
) -> None:
    with start_cluster(1, shards=2) as cluster, harness.connect_sync(cluster) as kv:
        monkeypatch.setenv("KVCTL_ENDPOINTS", cluster.endpoints[0])
        plan_orders(kv, command, 10)
        with monkeypatch.context() as patch:
            patch.setattr(kvclient.Txn, "commit", fail)
            command("restore apply", 5)
        kv.put("order/1", "paid")
        if is_restarted:
            cluster.stop("n1")
            cluster.start("n1")
        command("restore apply", 3 * is_restarted)
        assert contents(kv) == ({"order/1": "paid"} if is_restarted else orders(10))
        command("restore apply --reverse", 3 * is_restarted)
        assert contents(kv) == {"order/1": "paid"}


def test_clients_deletes_are_not_taken_for_an_interrupted_reversal(
    kv: kvclient.Client, command: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan_orders(kv, command, 3)
    command("restore apply")
    with monkeypatch.context() as patch:
        patch.setattr(kvclient.Txn, "commit", fail)
        command("restore apply --reverse", 5)
    kv.delete_prefix("order/")
    command("restore apply")
    assert contents(kv) == {}


@pytest.mark.parametrize("is_compacted", [False, True])
def test_own_deletes_are_no_conflicts_after_a_failure_between_two_transactions(
    kv: kvclient.Client, command: Run, monkeypatch: pytest.MonkeyPatch, is_compacted: bool
) -> None:
    plan_orders(kv, command, 100)
    command("restore apply")
    next_event = kvclient.Watch.next
    polls = itertools.count()

    def fail_second_poll(watch: kvclient.Watch, wait_timeout: float) -> object:
        if not wait_timeout and next(polls) == 1:
            raise (kvclient.Compacted if is_compacted else kvclient.Unavailable)("the watch has failed")
        return next_event(watch, wait_timeout)

    monkeypatch.setattr(kvclient.Watch, "next", fail_second_poll)
    command("restore apply --reverse", 0 if is_compacted else 4)
    command("restore apply --reverse")
    command("restore apply")
    assert contents(kv) == orders(100)


def test_transactions_of_a_large_plan_fit_into_the_event_buffer(
    command: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    values = {f"blob/{number}": os.urandom(64_000) for number in range(600)}
    with start_cluster(1, shards=8) as cluster, harness.connect_sync(cluster) as kv:
        monkeypatch.setenv("KVCTL_ENDPOINTS", cluster.endpoints[0])
        kv.put_many(values)
        command("backup file")
        kv.delete_prefix("blob/")
        command("restore plan file --prefix blob/")
        for option in ("", "--reverse", ""):
            assert command(f"restore apply {option} -o json").json["written"] == len(values)


def test_plan_reads_the_cluster_again_if_a_node_loses_its_snapshot(
    kv: kvclient.Client, command: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    kv.put_many(orders(10))
    command("backup file")
    kv.delete("order/1")
    read = BackupStream.__iter__

    def lose_snapshot(stream: BackupStream) -> Iterator[BackupChunk]:
        monkeypatch.setattr(BackupStream, "__iter__", read)
        yield from stream.read_shard(0)
        raise CliError(ExitCode.UNAVAILABLE, "UNAVAILABLE", "n1 no longer has the backup")

    monkeypatch.setattr(BackupStream, "__iter__", lose_snapshot)
    planned = command("restore plan file --prefix order/ -o json").json
    assert (planned["create"], planned["equal"]) == (1, 9)


@pytest.mark.parametrize("has_committed", [False, True])
def test_interrupted_plan_continues_and_can_be_reversed_completely(
    kv: kvclient.Client, command: Run, monkeypatch: pytest.MonkeyPatch, has_committed: bool
) -> None:
    kv.put_many(orders(100))
    command("backup file")
    kv.delete_prefix("order/")
    command("restore plan file --prefix order/")
    commit = kvclient.Txn.commit

    def lose_response(txn: kvclient.Txn) -> None:
        if has_committed:
            commit(txn)
        raise kvclient.OutcomeUnknown("the response was lost")

    with monkeypatch.context() as patch:
        patch.setattr(kvclient.Txn, "commit", lose_response)
        assert "repeat the command" in command("restore apply", 5).err
    consumed = list(contents(kv))[:2]
    kv.delete_many(consumed)
    assert len(consumed) == 2 * has_committed
    assert command("restore apply -o json").json["restored"] == 100
    assert contents(kv).keys() == orders(100).keys() - {*consumed}
    command("restore apply --reverse")
    assert contents(kv) == {}


def test_refused_plan_does_not_reverse_another_clients_write(
    kv: kvclient.Client, command: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    kv.put("k", "usual")
    command("backup file")
    kv.delete("k")
    command("restore plan file --prefix k")

    def refuse(txn: kvclient.Txn) -> None:
        raise kvclient.PermissionDenied("the user may not write", definite=True)

    with monkeypatch.context() as patch:
        patch.setattr(kvclient.Txn, "commit", refuse)
        command("restore apply", 6)
    kv.put("k", "usual")
    command("restore apply --reverse")
    assert contents(kv) == {"k": "usual"}


def test_until_undoes_a_bad_deployment_and_keeps_every_later_write(
    cluster: Playground, kv: kvclient.Client, command: Run, tmp_path: Path
) -> None:
    names = ("changed", "deleted", "expiring", "rewritten", "deleted later", "recreated and deleted")
    with following(cluster, tmp_path) as backup:
        kv.put_many(dict.fromkeys(names, "good"))
        before = backup.cut()
        kv.put_many(dict.fromkeys(("changed", "rewritten", "deleted later", "created"), "bad"))
        kv.delete_many(["deleted", "recreated and deleted"])
        kv.expire("expiring", 1_000)
        until = backup.cut()
        kv.put_many(dict.fromkeys(("rewritten", "recreated and deleted", "created later"), "later"))
        kv.delete_many(["deleted later", "recreated and deleted"])
        backup.cut()
    plan = f"restore plan {tmp_path} --prefix= --at {before} --until {until}"
    assert command(f"{plan} -o json").json["delete"] == 0
    assert "The plan is atomic" in command(f"{plan} --delete").out
    command("restore apply")
    later = dict.fromkeys(("rewritten", "created later"), "later")
    assert contents(kv) == dict.fromkeys(names[:3], "good") | later
    assert kv.get("expiring").ttl_remaining is None
    command("restore apply --reverse")
    assert (kv.get("created").text, kv.get("expiring").ttl_remaining > 900) == ("bad", True)


def test_until_between_cuts_does_not_restore_a_key_that_was_deleted_after_it(
    kv: kvclient.Client, command: Run
) -> None:
    kv.put_many({"config": "good", "token": "valid", "app/barrier/{b}": "1"})
    command("backup file")
    kv.put_many({"config": "bad", "app/barrier/{b}": "2"})
    time.sleep(0.05)
    until = time_text(time.time_ns() // 1_000_000)
    kv.delete("token")
    assert "pass --until now" in command(f"restore plan file --prefix= --until {until}").out
    command("restore apply")
    assert contents(kv) == {"config": "good", "app/barrier/{b}": "2"}
    assert command("restore plan file --prefix= --until now -o json --plan next").json["create"] == 1


def test_until_now_includes_the_last_write_although_the_clusters_clock_is_ahead(
    kv: kvclient.Client, command: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    kv.put("config", "good")
    command("backup file")
    kv.put("config", "bad")
    wall_clock = time.time
    wall_clock_ns = time.time_ns
    monkeypatch.setattr(time, "time", lambda: wall_clock() - 60)
    monkeypatch.setattr(time, "time_ns", lambda: wall_clock_ns() - 60 * 10**9)
    assert command("restore plan file --prefix= --until now -o json").json["change"] == 1


def test_plan_in_a_namespace_leaves_out_the_key_that_equals_the_namespace(
    cluster: Playground, kv: kvclient.Client, command: Run
) -> None:
    kv.put_many({"app/": "outside", "app/a": "inside"})
    command("backup file")
    kv.delete_prefix("app/")
    plan = command(f"restore plan file --prefix= -o json -e kv://{cluster.endpoints[0]}/app")
    assert plan.json["create"] == 1


def test_mistyped_command_or_keyspace_is_refused(kv: kvclient.Client, command: Run) -> None:
    for word in ("status", "verfy"):
        assert f"write ./{word}" in command(f"backup {word}", 2).err
    command("backup ./status")
    assert "has a keyspace typo" in command("restore plan status --keyspace typo --prefix=", 2).err


def test_deltas_that_repeat_the_cut_after_until_are_no_later_changes() -> None:
    def chunk(revision: int, *keys: bytes, deleted: Sequence[bytes] = ()) -> list[BackupChunk]:
        numbers = dict.fromkeys(("revisions", "create_revisions", "versions", "hlcs"), [revision] * len(keys))
        values = [b"%d" % revision] * len(keys)
        return [
            BackupChunk(keys=keys, values=values, ttls_ms=[0] * len(keys), deleted_keys=deleted, **numbers)
        ]

    with temporary_database() as database:
        comparison = Comparison(database, b"")
        comparison.add_backup(chunk(1, b"changed", b"deleted"), 0)
        comparison.add_later_cut(chunk(2, b"changed"))
        comparison.add_later_delta(chunk(2, b"changed", deleted=[b"deleted"]), overlaps=True)
        comparison.add_cluster(chunk(2, b"changed"), 0)
        assert [change.state for change in comparison.changes(1, 0, 10, False)] == ["planned"] * 2


def test_keys_of_leases_and_ended_ttls_are_not_restored_and_large_values_are(
    kv: kvclient.Client, command: Run
) -> None:
    large = dict.fromkeys((f"large/{number}" for number in range(4)), "x" * kvclient.VALUE_SIZE_BYTES_MAX)
    with kv.lease(30) as lease, kv.lock("job"):
        kv.put("leased", "v", lease=lease)
        kv.put_many(large | {"empty": ""})
        kv.put("long", "v", ttl=1_000)
        kv.put("short", "v", ttl=2)
        command("backup file")
    harness.until(lambda: kv.get("short") is None)
    time.sleep(0.5)  # The plan counts a TTL from the end of the backup's pause, by the wall clock.
    kv.delete_prefix("", all_keys=True)
    command("restore plan file --prefix=")
    command("restore apply")
    assert contents(kv) == large | {"long": "v", "empty": ""}
    assert 900 < kv.get("long").ttl_remaining < 999


def test_keyspace_is_restored_with_new_revisions_once_it_exists_again(
    cluster: Playground, kv: kvclient.Client, command: Run
) -> None:
    command("etcd create apps --max-txn-ops 500 --history-age 7d")
    pods = {f"etcd/{{apps}}/pods/{number}": "v" for number in range(100)}
    kv.put_many(pods)
    command("backup file")
    command("etcd drop apps --yes")
    plan = "restore plan file --keyspace apps --prefix /pods/"
    create = " ".join(command(plan, 6).err.split()).partition("run kvctl ")[2].partition(",")[0]
    harness.until(lambda: "apps" not in command("etcd list").out)
    created = command(f"{create} -o json").json
    assert (created["limits"]["txn_operations_max"], created["retention"]["age_s"]) == (500, 7 * 86_400)
    harness.until(
        lambda: any("etcd/{apps}" in str(harness.log_lines(cluster, name)) for name in ("n1", "n2", "n3"))
    )
    command(plan)
    command("etcd drop apps --yes")
    harness.until(lambda: "apps" not in command("etcd list").out)
    assert "has been dropped since" in command("restore apply", 6).err
    command("etcd create apps")
    command("restore apply")
    assert contents(kv) == pods


def test_backup_and_plan_of_another_cluster_are_refused(kv: kvclient.Client, command: Run) -> None:
    with start_cluster(1, shards=1) as other:
        elsewhere = f"-e {other.endpoints[0]}"
        command(f"put k v {elsewhere}")
        cluster_id = command(f"backup file {elsewhere} -o json").json["cluster_id"]
        assert "--from-cluster" in command("restore plan file --prefix=", 6).err
        command(f"restore plan file --prefix= --from-cluster {cluster_id}")
        assert "was made for the cluster" in command(f"restore apply {elsewhere}", 6).err
    assert "not an intact plan" in command("restore apply file", 2).err
    command("restore apply")
    assert contents(kv) == {"k": "v"}


def test_import_skips_existing_keys(kv: kvclient.Client, command: Run) -> None:
    kv.put_many(orders(1_500))
    command("backup file")
    Path("keys").write_text(command("backup keys file -o json").out + "not JSON\n")
    kv.delete_prefix("order/1")
    kv.put("order/2", "newer")
    assert "line 1501" in command("import keys --skip-existing", 2).err
    assert contents(kv) == orders(1_500) | {"order/2": "newer"}
    Path("keys").write_text('{"key": "a", "value": "1"}\n{"key": "a", "value": "2"}\n')
    assert command("import keys --skip-existing -o json").json == {"keys": 1, "skipped": 0, "existing": 1}
    assert kv.get("a").text == "1"
