"""A shell with helm, kubectl and kvctl for one namespace of the test's control plane."""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from tests.kubernetes.control_plane import CHART, TIMEOUT_S, ControlPlane, tool
from tests.kubernetes.kubelet import IMAGE_ENVIRONMENT
from tests.support import harness

T = TypeVar("T")

KUBECTL = """#!/bin/sh
# A real kubelet would serve exec and logs.
case $1 in
exec) script={pods}/$2/exec; shift 3; exec sh "$script" "$@" ;;
logs) exec cat {pods}/"$2"/log ;;
*) exec {kubectl} "$@" ;;
esac
"""


def until(probe: Callable[[], T], what: str) -> T:
    """Poll `probe` until it returns a true value, and return that value."""
    return harness.until(probe, TIMEOUT_S, what)


class Workstation:
    """A directory with a copy of the chart, in which commands run as the administrator of a new namespace."""

    def __init__(self, plane: ControlPlane, namespace: str, directory: Path) -> None:
        self.plane = plane
        self.namespace = namespace
        self.directory = directory
        self.pods = directory / "pods"
        """The directory for the namespace's kubelet."""
        plane.create_namespace(namespace)
        values = shutil.copytree(CHART, directory / "deploy/helm/kvnode") / "values.yaml"
        # Without the delay, only the readiness probe holds a rolling update. Fewer shards move sooner.
        text = values.read_text().replace("minReadySeconds: 10", "minReadySeconds: 0")
        values.write_text(text.replace("shards: 8", "shards: 4"))
        programs = directory / "bin"
        programs.mkdir()
        (programs / "helm").symlink_to(tool("helm"))
        paths = {"pods": shlex.quote(str(self.pods)), "kubectl": shlex.quote(tool("kubectl"))}
        (programs / "kubectl").write_text(KUBECTL.format(**paths))
        (programs / "kubectl").chmod(0o755)
        self._environment = IMAGE_ENVIRONMENT | {
            "PATH": f"{programs}:{IMAGE_ENVIRONMENT['PATH']}",
            "HOME": str(directory),
            "LC_ALL": "C.UTF-8",
            "KUBECONFIG": str(plane.write_kubeconfig(directory / "kubeconfig", namespace)),
        }

    def attempt(self, commands: str) -> tuple[int, str]:
        """Run commands in a shell that exits at the first failure. Return its exit code and all output."""
        with subprocess.Popen(
            [*self.plane.enter_network, "bash", "-eo", "pipefail", "-c", commands],
            cwd=self.directory,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        ) as shell:
            try:
                output = shell.communicate(timeout=TIMEOUT_S)[0]
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(shell.pid, signal.SIGKILL)
        return shell.returncode, output

    def run(self, commands: str) -> str:
        """Run commands that must succeed, and return their output."""
        code, output = self.attempt(commands)
        assert code == 0, f"{commands}\n{output}"
        return output

    def fail(self, commands: str) -> str:
        """Run commands that must fail, and return their output."""
        code, output = self.attempt(commands)
        assert code != 0, f"{commands}\n{output}"
        return output
