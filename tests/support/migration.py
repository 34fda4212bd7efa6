"""Runs the code blocks of docs/etcd_migration.md, and imitates the errors of etcd."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import grpc

from kvctl.playground.cluster import Playground
from tests.support.etcd import etcd_program
from tests.support.source_files import ROOT

TIMEOUT_S = 240.0
"""This timeout only turns a hang into a failure."""


class FailedCall(grpc.RpcError):
    """An error of etcd."""

    def __init__(self, status: grpc.StatusCode, text: str) -> None:
        self._status = status
        self._text = text

    def code(self) -> grpc.StatusCode:
        return self._status

    def details(self) -> str:
        return self._text


def documented_blocks(heading: str, replaced: Mapping[str, object]) -> list[str]:
    """Return the fenced blocks of a section, with the test's own paths and addresses."""
    section = (ROOT / "docs/etcd_migration.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    section = re.sub("|".join(map(re.escape, replaced)), lambda match: str(replaced[match[0]]), section)
    return re.findall(r"^```\w+\n(.*?)^```", section, re.MULTILINE | re.DOTALL)


def run_block(block: str, directory: Path, cluster: Playground) -> None:
    """Run shell commands that must all succeed, and then end the processes that they have left."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ETCD")}
    environment["PATH"] = f"{Path(etcd_program('etcd')).parent}:{os.environ['PATH']}"
    environment["KVCTL_ENDPOINTS"] = ",".join(cluster.endpoints)
    script = f'kvctl() {{ "{sys.executable}" -m kvctl "$@"; }}\n{block}'
    with subprocess.Popen(
        ["sh", "-ec", script],
        cwd=directory,
        env=environment,
        stdin=subprocess.DEVNULL,
        start_new_session=True,
    ) as shell:
        try:
            assert shell.wait(TIMEOUT_S) == 0, block
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
