"""A node as process 1 of a container: for it the kernel ignores every signal that nobody handles, and gives it all orphans."""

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
AS_ROOT_ELSEWHERE = "--map-root-user"


@pytest.fixture(scope="module")
def unshare() -> list[str]:
    """What runs a command as process 1; skips where nobody may."""
    for rights in ([], [AS_ROOT_ELSEWHERE]):
        command = ["unshare", *rights, *NAMESPACES]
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
    """A node that starts as process 1, without a home, with a child it never had; answers what ends with it, and its id."""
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
        # This environment lacks PYTHONSAFEPATH, so in the checkout Python would import the sources instead of the wheel.
        outer = subprocess.Popen(
            command, stdout=log, stderr=log, cwd=directory, env={"PATH": os.environ["PATH"]}
        )
    try:
        yield outer, until(lambda: next(iter(children(outer.pid)), 0), what="process 1")
    finally:
        outer.kill()
        outer.wait()


def children(pid: int) -> list[int]:
    """Its child processes, those that ended and that nobody asked for, too."""
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def handles(pid: int, number: signal.Signals) -> bool:
    """Whether the process has a handler for the signal."""
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return bool(int(status["SigCgt"], 16) >> (number - 1) & 1)


def test_process_1_told_to_stop_while_it_starts_ends_at_once(unshare: list[str], tmp_path: Path) -> None:
    """And not when whoever stops the container loses patience, and kills it. (It never gets further than its configuration.)"""
    endless = tmp_path / "endless.toml"
    os.mkfifo(endless)
    with container(unshare, tmp_path, "--config", str(endless)) as (outer, node):
        until(lambda: handles(node, signal.SIGTERM), what="a handler for SIGTERM")
        os.kill(node, signal.SIGTERM)
        assert outer.wait(60) == 0, (tmp_path / "log").read_text()


def test_process_1_that_serves_leaves_no_orphan_behind_and_stops_in_order(
    unshare: list[str], tmp_path: Path
) -> None:
    """What a probe or a shell in the container started ends for good when it ends."""
    with container(unshare, tmp_path) as (outer, node):
        until(lambda: "serving" in (tmp_path / "log").read_text(), what="a node that serves")
        (orphan,) = children(node)
        os.kill(orphan, signal.SIGTERM)
        until(lambda: not children(node), what="the end of an orphan")
        os.kill(node, signal.SIGTERM)
        assert outer.wait(60) == 0
        assert "stopped" in (tmp_path / "log").read_text()
