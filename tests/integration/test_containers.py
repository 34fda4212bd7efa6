"""Tests a node that runs as PID 1 of a container.

The kernel ignores signals for which PID 1 has no handler, and makes it the parent of all orphans.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvctl.playground.cluster import free_base_port
from tests.support.harness import until

pytestmark = pytest.mark.any_transport

NAMESPACES = ("--pid", "--fork", "--kill-child")
MAP_ROOT_USER = "--map-root-user"


@pytest.fixture(scope="module")
def unshare() -> list[str]:
    """Return a command prefix that runs a program as PID 1, or skip the test if that is not permitted."""
    for options in ([], [MAP_ROOT_USER]):
        command = ["unshare", *options, *NAMESPACES]
        try:
            if (
                subprocess.run([*command, "true"], capture_output=True, timeout=10, check=False).returncode
                == 0
            ):
                return command
        except FileNotFoundError:
            break
    pytest.skip("`unshare` is missing, or may not create a PID namespace here")


@contextmanager
def container(
    unshare: list[str], directory: Path, *more: str
) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    """Start a node as PID 1, with an inherited child process and without HOME.

    Yield the `unshare` process, which exits with the node, and the node's pid outside the namespace.
    """
    settings = [
        "--preset",
        "local",
        "--node.listen",
        f"127.0.0.1:{free_base_port(1)}",
        "--node.data_dir",
        directory / "data",
        *more,
    ]
    command = [
        *unshare,
        "sh",
        "-c",
        'sleep 1000 & exec "$@"',
        "sh",
        sys.executable,
        "-m",
        "kvnode",
        "run",
        *settings,
    ]
    with (directory / "log").open("wb") as log:
        # PYTHONSAFEPATH is unset here, so in the checkout Python would import the sources, not the wheel.
        outer = subprocess.Popen(
            command, stdout=log, stderr=log, cwd=directory, env={"PATH": os.environ["PATH"]}
        )
    try:
        yield outer, until(lambda: next(iter(children(outer.pid)), 0), what="process 1")
    finally:
        outer.kill()
        outer.wait()


def children(pid: int) -> list[int]:
    """Return the children of a process, including zombies."""
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def handles(pid: int, number: signal.Signals) -> bool:
    """Return True if the process has a handler for the signal."""
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return bool(int(status["SigCgt"], 16) >> (number - 1) & 1)


def test_pid_1_exits_on_sigterm_during_startup(unshare: list[str], tmp_path: Path) -> None:
    """The node blocks on reading its configuration from a FIFO, and must exit without needing SIGKILL."""
    fifo = tmp_path / "endless.toml"
    os.mkfifo(fifo)
    with container(unshare, tmp_path, "--config", str(fifo)) as (outer, node):
        until(lambda: handles(node, signal.SIGTERM), what="a handler for SIGTERM")
        os.kill(node, signal.SIGTERM)
        assert outer.wait(60) == 0, (tmp_path / "log").read_text()


def test_pid_1_reaps_orphans_and_stops_gracefully(unshare: list[str], tmp_path: Path) -> None:
    """Processes started by a probe or a shell in the container must not remain as zombies."""
    with container(unshare, tmp_path) as (outer, node):
        until(lambda: "serving" in (tmp_path / "log").read_text(), what="a node that serves")
        (orphan,) = children(node)
        os.kill(orphan, signal.SIGTERM)
        until(lambda: not children(node), what="the orphan to be reaped")
        os.kill(node, signal.SIGTERM)
        assert outer.wait(60) == 0
        assert "stopped" in (tmp_path / "log").read_text()
