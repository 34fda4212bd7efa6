"""Tests TTLs, leases and locks on real nodes, from threads, forked processes and kvctl."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvclient
from kvctl.playground.cluster import Playground
from tests.support import harness
from tests.support.harness import running, until
from tests.support.values import bytes_of

IGNORES_SIGTERM = ("--", "sh", "-c", "trap '' TERM; sleep 100 & echo $KVCTL_LOCK_TOKEN; wait")
"""A command that ignores SIGTERM. Its child keeps standard output open for as long as it lives."""


def kvctl(cluster: Playground, *words: object) -> list[str]:
    """Return a kvctl command line for the cluster."""
    return [sys.executable, "-m", "kvctl", "-e", ",".join(cluster.endpoints), *map(str, words)]


def run(cluster: Playground, *words: object, text: str = "") -> subprocess.CompletedProcess[str]:
    """Run kvctl to completion with `text` as its input."""
    return subprocess.run(kvctl(cluster, *words), input=text, capture_output=True, text=True, timeout=60)


@pytest.mark.smoke
def test_threads_under_a_lock_lose_no_update(cluster: Playground) -> None:
    """The threads start together at a barrier. Closing the client stops all of its own threads."""
    before = set(threading.enumerate())
    with harness.connect_sync(cluster) as kv, ThreadPoolExecutor(4) as pool:
        kv.put("under-lock", "0")

        def count(_: int) -> None:
            kv.barrier("threads", 4, wait_timeout=30)
            for _ in range(10):
                with kv.lock("threads", wait_timeout=30) as lock:
                    assert kv.lock_queue("threads")[0].revision == lock.fencing_token
                    kv.put("under-lock", str(int(kv.get("under-lock").value) + 1))

        list(pool.map(count, range(4)))
        assert (kv.get("under-lock").text, next(kv.election("threads").observe())) == ("40", None)
    for thread in (
        thread for thread in set(threading.enumerate()) - before if thread.name.startswith("kvclient")
    ):
        thread.join(60)
        assert not thread.is_alive()


def test_forked_child_neither_holds_nor_releases_parent_lock(cluster: Playground) -> None:
    """The child exits the `with` block too. The client uses kvwire, because grpcio may crash after a fork."""
    program = """if True:
        import os, sys, kvclient
        try:
            with kvclient.connect_sync(sys.argv[1]) as kv, kv.lock("fork") as lock:
                if child := os.fork():
                    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
                    print(code, bool(lock.lost), len(kv.lock_queue("fork")))
        except kvclient.LockLost:
            os._exit(7)
    """
    with running(sys.executable, "-c", program, harness.uri(cluster, transport="kvwire")) as process:
        assert process.communicate(timeout=30)[0] == "7 False 1\n"


def test_kvctl_sets_shows_and_exports_ttls(cluster: Playground, sync_client: kvclient.Client) -> None:
    run(
        cluster,
        "txn",
        "run",
        "-",
        text="then put timed/a ttl ttl 600\nthen increment timed/n 2 ttl 600\nthen put timed/stays 1",
    )
    items = json.loads(run(cluster, "range", "timed/", "-o", "json").stdout)["items"]
    assert [(item["value"], 500 < item.get("ttl_s", 0) <= 600) for item in items] == [
        ("ttl", True),
        ("2", True),
        ("1", False),
    ]
    exported = run(cluster, "export", "timed/")
    assert [500 < json.loads(line).get("ttl", 0) <= 600 for line in exported.stdout.splitlines()] == [
        True,
        True,
        False,
    ]
    with sync_client.watch(prefix="timed/", kinds="delete") as watch:
        sync_client.delete("timed/n")
        sync_client.delete("timed/a")
        run(cluster, "put", "timed/stays", "1", "--ttl", 0.2)
        assert sorted(watch.next(wait_timeout=10).cause for _ in range(3)) == ["expired", "write", "write"]


def test_export_and_import_skip_lease_lock_and_barrier_keys(
    cluster: Playground, sync_client: kvclient.Client
) -> None:
    """Importing an older file that contains a lock key does not detach that key from its lease."""
    kv = sync_client
    kv.barrier("exported", 1)
    with kv.lease() as lease, kv.lock("exported"):
        kv.put("exported/worker", "alive", lease=lease)
        kv.put("exported/plain", "1")
        (lock_key,) = kv.range(prefix="lock/{exported}/")
        exported = run(cluster, "export")
        assert [
            key for line in exported.stdout.splitlines() if "exported" in (key := json.loads(line)["key"])
        ] == ["exported/plain"]
        assert "keys of leases, locks or barriers" in exported.stderr
        older = json.dumps({"key": lock_key.key.decode(), "value": "", "ttl": 0.1})
        assert "skipped 1 key of locks or barriers" in run(cluster, "import", "-", text=older).stdout
        assert kv.get(lock_key.key).lease == lock_key.lease


@pytest.mark.smoke
def test_blocking_client_keeps_ttls_and_orders_the_writes_of_a_key(sync_client: kvclient.Client) -> None:
    kv = sync_client
    kv.put_many([("kept/k", "old"), ("kept/k", "1")], ttl=600)
    kv.compare_and_set("kept/k", "2", kv.get("kept/k").revision)
    kv.run_in_transaction(lambda t: t.put("kept/k", bytes_of(t.get("kept/k")) + b"0"))
    assert kv.batch().put("kept/k", "7", keep_ttl=True).increment("kept/k").run()[1].value == 8
    session = kv.session()
    session.put_many([("kept/e", "1"), ("kept/e", "2")], ttl=600, consistency="eventual")
    until(lambda: kv.exists("kept/e"))
    session.put("kept/e", "3", keep_ttl=True, consistency="eventual")
    until(lambda: kv.get("kept/e").text == "3")
    assert [item.ttl_remaining is not None for item in kv.range(prefix="kept/")] == [True, True]
    assert [bool(kv.delete("kept/k")) for _ in range(2)] == [True, False]
    kv.delete("kept/e")


def test_kvctl_keeps_or_removes_ttls_as_asked(cluster: Playground, sync_client: kvclient.Client) -> None:
    """`cas` and `incr` keep the TTL by default."""
    kept = ["keep/cas", "keep/import", "keep/put", "keep/txn"]
    removed = ["keep/cas-not", "keep/incr-not", "keep/txn-not"]
    sync_client.put_many(dict.fromkeys(kept + removed, "1"), ttl=600)
    run(cluster, "cas", "keep/cas", 2, "--if-revision", sync_client.get("keep/cas").revision)
    run(
        cluster,
        "cas",
        "keep/cas-not",
        2,
        "--if-revision",
        sync_client.get("keep/cas-not").revision,
        "--no-keep-ttl",
    )
    run(cluster, "put", "keep/put", 2, "--keep-ttl")
    run(cluster, "incr", "keep/incr-not", "--no-keep-ttl")
    run(cluster, "import", "-", "--keep-ttl", text='{"key": "keep/import", "value": "2"}')
    run(
        cluster,
        "txn",
        "run",
        "-",
        text="then put keep/txn 2 keep-ttl\nthen increment keep/txn-not no-keep-ttl",
    )
    found = {
        item.key.decode(): (item.text, item.ttl_remaining is not None)
        for item in sync_client.range(prefix="keep/")
    }
    assert found == dict.fromkeys(kept, ("2", True)) | dict.fromkeys(removed, ("2", False))
    sync_client.delete_prefix("keep/")


def test_kvctl_changes_a_ttl_and_pops_a_key(cluster: Playground, sync_client: kvclient.Client) -> None:
    sync_client.put("change/k", "value")
    for arguments, expected in ((("expire", 2000), 2000), (("touch", 1000), 2000), (("touch", 3000), 3000)):
        assert run(cluster, arguments[0], "change/k", arguments[1]).returncode == 0
        assert round(sync_client.get("change/k").ttl_remaining, -3) == expected
    assert run(cluster, "persist", "change/k").stdout == "ok  does not expire\n"
    assert sync_client.get("change/k").ttl_remaining is None
    assert run(cluster, "pop", "change/k").stdout == "value\n"
    assert [run(cluster, command, "change/k").returncode for command in ("pop", "persist")] == [1, 1]
    assert run(cluster, "ping").stdout.startswith("ok  ")


def test_kvctl_lock_returns_exit_code_of_its_command(
    cluster: Playground, sync_client: kvclient.Client
) -> None:
    """The command inherits standard input and output. If the lock is busy, kvctl exits with 75."""
    done = run(cluster, "lock", "code", "--", "sh", "-c", "cat; exit 42", text="through")
    assert (done.returncode, done.stdout, done.stderr) == (42, "through", "")
    with sync_client.lock("code", wait_timeout=0):
        busy = run(cluster, "lock", "code", "--wait", 0, "--", "echo", "ran")
    assert (busy.returncode, busy.stdout, "lock/{code} is held" in busy.stderr) == (75, "", True)


def test_kvctl_lock_kills_command_and_children_when_lock_is_lost(
    cluster: Playground, sync_client: kvclient.Client
) -> None:
    """The processes ignore SIGTERM. The test finds and revokes the lease with kvctl."""
    with running(*kvctl(cluster, "lock", "lost", "--ttl", 5, *IGNORES_SIGTERM)) as process:
        token = int(process.stdout.readline())
        (holder,) = sync_client.lock_queue("lost")
        (row,) = (
            line for line in run(cluster, "lease", "list").stdout.splitlines() if "lock/{lost}/" in line
        )
        assert (token, int(row.split()[0])) == (holder.revision, holder.lease)
        assert [run(cluster, "lease", "revoke", holder.lease).returncode for _ in range(2)] == [0, 1]
        assert "lock/{lost} is lost" in process.communicate(timeout=20)[1]
        assert process.returncode == 76


@pytest.mark.parametrize(("number", "code"), [(signal.SIGKILL, -9), (signal.SIGTERM, 143)])
def test_signalled_kvctl_lock_terminates_its_command(
    cluster: Playground, sync_client: kvclient.Client, number: int, code: int
) -> None:
    """kvctl releases the lock after SIGTERM, but cannot after SIGKILL."""
    with running(
        *kvctl(cluster, "lock", f"ended{number}", "--", "sh", "-c", "sleep 100 & echo; wait")
    ) as process:
        process.stdout.readline()
        process.send_signal(number)
        process.communicate(timeout=20)
        left = sync_client.lock_queue(f"ended{number}")
        assert (process.returncode, [sync_client.revoke_lease(entry.lease) for entry in left]) == (
            code,
            [True] * (code < 0),
        )
