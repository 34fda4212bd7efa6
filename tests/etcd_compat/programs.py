"""Installs and runs the programs that use etcd's API, and disturbs the cluster that serves them."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from kvcommon.keyspaces import prefix_of
from kvctl.playground.cluster import Playground
from tests.support import harness

TIMEOUT_S = 240.0
"""This timeout only turns a hang into a failure."""


def run(*command: object, **options: Any) -> str:
    """Run a program that must succeed, and return its output."""
    done = subprocess.run([str(part) for part in command], capture_output=True, text=True, **options)
    assert done.returncode == 0, f"{command} failed:\n{done.stdout[-6_000:]}{done.stderr[-3_000:]}"
    return done.stdout


def install(directory: Path, *requirements: str, python: str = sys.executable) -> Path:
    """Create a virtual environment with packages from PyPI, and return its directory of programs."""
    run(python, "-m", "venv", "--without-pip", directory)
    pip = (sys.executable, "-m", "pip", "--python", directory / "bin/python")
    run(*pip, "install", "--no-compile", *requirements)
    return directory / "bin"


@contextmanager
def background(log: Path, *command: object, **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program in the directory of its log, and terminate it when the block ends."""
    arguments = [str(part) for part in command]
    with (
        log.open("ab") as output,
        subprocess.Popen(arguments, cwd=log.parent, stdout=output, stderr=output, **options) as process,
    ):
        try:
            yield process
        finally:
            process.terminate()
            try:
                process.wait(20)
            except subprocess.TimeoutExpired:
                process.kill()


def disturb(cluster: Playground, directory: Path, work: Callable[[], None]) -> None:
    """Kill two leaders, replace a member and take a backup. Repeat `work` during and after each of these."""

    def kvctl(*arguments: object) -> None:
        run(sys.executable, "-m", "kvctl", "--endpoints", ",".join(cluster.endpoints), *arguments)

    def restart_leader() -> None:
        name = harness.leader_name(cluster, prefix_of("default"))
        cluster.kill(name)
        cluster.wait_serving(TIMEOUT_S)
        cluster.start(name, TIMEOUT_S)
        cluster.wait_caught_up(name, TIMEOUT_S)

    def replace_leader() -> None:
        old = harness.leader_name(cluster, prefix_of("default"))
        cluster.kill(old)
        cluster.wait_serving(TIMEOUT_S)
        new = cluster.add()
        cluster.wait_listening(new, TIMEOUT_S)
        kvctl("node", "replace", old, "--by", new, "--wait")
        cluster.wait_removed(old, TIMEOUT_S)
        cluster.forget(old)

    with ThreadPoolExecutor(1) as pool:
        for fault in (
            restart_leader,
            restart_leader,
            replace_leader,
            lambda: kvctl("backup", directory / "b"),
        ):
            running = pool.submit(fault)
            while not running.done():
                work()
            running.result()
            work()
