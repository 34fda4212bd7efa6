"""Tests that commands clean up after a termination signal as they do after Ctrl-C."""

from __future__ import annotations

import contextlib
import io
import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from kvcommon.backup_format import BackupFile
from kvctl.playground.cluster import Playground
from tests.support import harness
from tests.support.cluster import start_cluster
from tests.support.restored import create_replacement_cluster

TIMEOUT_S = 60
KEYS = 200


@pytest.fixture(scope="module")
def filled() -> Iterator[Playground]:
    """Provide one node with more data than a pipe holds."""
    with start_cluster(1, shards=2) as cluster:
        with harness.connect_sync(cluster) as kv:
            kv.put_many({f"key/{number}": "x" * 10_000 for number in range(KEYS)})
        yield cluster


@contextlib.contextmanager
def started(program: str, *words: object, **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Run kvctl or kvnode in a new session, and kill it at the end."""
    pipes: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    command = [sys.executable, "-m", program, *map(str, words)]
    with subprocess.Popen(command, start_new_session=True, **pipes | options) as process:
        try:
            yield process
        finally:
            process.kill()


def kvctl(
    cluster: Playground, *words: object, **options: Any
) -> contextlib.AbstractContextManager[subprocess.Popen[bytes]]:
    """Run kvctl against the cluster."""
    return started("kvctl", "-e", cluster.endpoints[0], *words, **options)


def wait_for_data(process: subprocess.Popen[bytes], directory: Path) -> None:
    """Wait until the process has written to a file in the directory, which may have no name."""

    def has_data() -> bool:
        with contextlib.suppress(FileNotFoundError):
            links = Path(f"/proc/{process.pid}/fd").iterdir()
            return any(link.readlink().parent == directory and link.stat().st_size for link in links)
        return False

    harness.until(has_data)


@pytest.mark.parametrize(
    ("number", "code"), [(signal.SIGTERM, 143), (signal.SIGHUP, 129), (signal.SIGKILL, -9)]
)
def test_signalled_backup_leaves_only_the_old_file(
    filled: Playground, tmp_path: Path, number: int, code: int
) -> None:
    """The temporary file has no name, so even SIGKILL leaves nothing."""
    target = tmp_path / "backup"
    target.write_bytes(b"old")
    with kvctl(filled, "backup", target, "--rate", 0.01) as process:
        wait_for_data(process, tmp_path)
        process.send_signal(number)
        assert process.wait(TIMEOUT_S) == code
    assert (list(tmp_path.iterdir()), target.read_bytes()) == ([target], b"old")


def test_killed_backups_are_evicted_and_stalled_backup_survives(filled: Playground, tmp_path: Path) -> None:
    """The stalled backup has been idle the longest, so only its heartbeats protect it from eviction."""
    with kvctl(filled, "backup", "-") as stalled:
        stalled.stdout.peek()
        for _ in range(3):
            with kvctl(filled, "backup", "-") as killed:
                assert killed.stdout.peek()
        with kvctl(filled, "backup", tmp_path / "next") as following:
            assert following.wait(TIMEOUT_S) == 0
        assert sum(len(chunk.keys) for chunk in BackupFile(stalled.stdout)) == KEYS


def test_export_into_a_full_pipe_ends_at_sigterm(filled: Playground) -> None:
    """kvctl does not wait for a reader that has stopped reading."""
    reader, writer = os.pipe()
    with open(reader, "rb"), open(writer, "wb") as pipe, kvctl(filled, "export", stdout=pipe) as process:
        harness.until(lambda: not select.select([], [pipe], [], 0)[1])
        process.terminate()
        assert process.wait(TIMEOUT_S) == 143
        assert b"Exporting stopped after" in process.stderr.read()


def test_backup_to_dev_stdout_holds_nothing_but_the_backup(filled: Playground, tmp_path: Path) -> None:
    """The summary goes to standard error, and a redirected file is appended to."""
    path = tmp_path / "redirected"
    path.write_bytes(b"old")
    with path.open("ab") as output, kvctl(filled, "backup", "/dev/stdout", stdout=output) as process:
        assert process.wait(TIMEOUT_S) == 0
        assert b"saved" in process.stderr.read()
    assert sum(len(chunk.keys) for chunk in BackupFile(io.BytesIO(path.read_bytes()[3:]))) == KEYS


def test_terminated_restore_can_be_repeated(filled: Playground, tmp_path: Path) -> None:
    """A half-restored data directory would be refused as not empty."""
    with kvctl(filled, "backup", "-") as process:
        backup = process.communicate(timeout=TIMEOUT_S)[0]
    node = create_replacement_cluster(filled, tmp_path.name, 2).node("n1")
    words = ("restore", "-", "--config", node.config_path, "--node.data_dir", tmp_path)
    with started("kvnode", *words) as process:
        process.stdin.write(backup[:-100])
        process.stdin.flush()
        process.terminate()
        assert process.wait(TIMEOUT_S) == 143
    with started("kvnode", *words) as process:
        assert (process.communicate(backup, TIMEOUT_S)[1], process.returncode) == (b"", 0)


def test_bench_whose_process_group_is_terminated_reports_and_cleans_up(
    filled: Playground, tmp_path: Path
) -> None:
    """`timeout` and systemd also signal the worker processes."""
    log = tmp_path / "log"
    words = (
        "--duration",
        100,
        "--warmup",
        0,
        "--keys",
        10,
        "--rate",
        50,
        "--prefix",
        "bench/",
        "--clean",
        "--hdr",
        log,
    )
    with kvctl(filled, "bench", *words) as process:
        harness.until(lambda: log.exists() and "Tag=" in log.read_text())
        os.killpg(process.pid, signal.SIGTERM)
        output, errors = process.communicate(timeout=TIMEOUT_S)
        assert (b"P99" in output, process.returncode) == (True, 143), (output, errors)
    with harness.connect_sync(filled) as kv:
        assert not list(kv.range(prefix="bench/"))


@pytest.mark.any_transport
def test_terminated_demo_leaves_no_daemon_and_no_directory(tmp_path: Path) -> None:
    """The daemons run in sessions of their own, so only kvctl can stop them."""

    def daemons() -> list[psutil.Process]:
        return [
            one for one in psutil.process_iter(["cwd"]) if (one.info["cwd"] or "").startswith(str(tmp_path))
        ]

    try:
        with started("kvctl", "demo", env=os.environ | {"TMPDIR": str(tmp_path)}) as process:
            harness.until(lambda: len(list(tmp_path.glob("*/*/data"))) == 3)
            process.terminate()
            assert process.wait(TIMEOUT_S) == 143
        assert (daemons(), list(tmp_path.iterdir())) == ([], [])
    finally:
        for daemon in daemons():
            daemon.kill()


@pytest.mark.any_transport
def test_terminated_cert_new_writes_all_files(tmp_path: Path) -> None:
    """A partial directory could be neither used nor created again."""
    directory = tmp_path / "orders"
    nodes = [f"n{number}=127.0.0.1:{7000 + number}" for number in range(40)]
    with started("kvctl", "cert", "new", directory, *nodes) as process:
        harness.until(directory.exists)
        process.terminate()
        process.wait(TIMEOUT_S)
    assert len(list(directory.glob("*.toml"))) == len(nodes)


@pytest.mark.parametrize(
    ("setup", "code"), [("pass", 129), ("signal.signal(signal.SIGHUP, signal.SIG_IGN)", 0)]
)
@pytest.mark.any_transport
def test_hangup_interrupts_once_unless_it_was_ignored(setup: str, code: int) -> None:
    """A second signal does not interrupt the cleanup, and `nohup` keeps its effect."""
    program = f"""if True:
        import signal
        from kvcommon.interrupts import interruptible
        {setup}
        with interruptible():
            try:
                signal.raise_signal(signal.SIGHUP)
            finally:
                signal.raise_signal(signal.SIGHUP)
                print("clean", flush=True)
    """
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=TIMEOUT_S)
    assert (done.stdout, done.returncode) == (b"clean\n", code)
