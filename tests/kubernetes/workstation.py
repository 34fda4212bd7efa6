"""A shell with helm, kubectl and kvctl for one namespace of the test's control plane."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from tests.kubernetes.control_plane import CHART, TIMEOUT_S, ControlPlane, Object, tool

SMALL = {
    # Without the delay, only the readiness probe holds a rolling update.
    "minReadySeconds: 10": "minReadySeconds: 0",
    "shards: 0": "shards: 4",
    "mode: required": "mode: preferred",
    'cpu: "1"': "cpu: 250m",
    "memory: 1Gi": "memory: 256Mi",
    # The health checks would fail whenever other tests take the processor from one node.
    # The volumes are too small for the default WAL, and count against the memory limit.
    "config: {}": (
        "config: {failure_detection: "
        "{degraded_disk_ms: 0, degraded_event_loop_ms: 0, degraded_network_ms: 0}, "
        "storage: {segment_size_bytes: 1048576, log_size_bytes: 4194304, ballast_size_bytes: 1048576}}"
    ),
    "healthTimeoutSeconds: 60": "healthTimeoutSeconds: 240",
    # A scheduled backup of the empty cluster would change what a restore finds.
    '"0 */6 * * *"': '"0 0 29 2 *"',
}
"""The changes of the chart's defaults that make a release work on one small and busy node."""
PATIENT_KVCTL = "kvctl --timeout 240"
"""The default of five seconds is too short on a busy machine."""
RESTRICTED = {"securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}}
"""The fields that a container needs to meet the Pod Security Standard of the namespaces."""


@dataclass(frozen=True)
class Pod:
    """The state of a pod. Two states are equal unless the pod was replaced, stopped or restarted."""

    uid: str
    is_stopping: bool
    restarts: int
    is_ready: bool = field(compare=False)
    manifest: Object = field(compare=False, repr=False)


class Workstation:
    """A directory with a copy of the chart, in which commands run as the administrator of a new namespace."""

    def __init__(self, plane: ControlPlane, namespace: str, directory: Path) -> None:
        self.plane = plane
        self.namespace = namespace
        self.directory = directory
        plane.create_namespace(namespace)
        values = shutil.copytree(CHART, directory / "deploy/helm/kvnode") / "values.yaml"
        text = values.read_text()
        for default, small in SMALL.items():
            assert default in text
            text = text.replace(default, small)
        values.write_text(text)
        programs = [Path(program).parent for program in (sys.executable, tool("helm"), tool("kubectl"))]
        self.environment = {
            "PATH": ":".join(map(str, [*programs, os.defpath])),
            "PYTHONPATH": os.environ.get("PYTHONPATH", ""),
            "HOME": str(directory),
            "LC_ALL": "C.UTF-8",
            "KUBECONFIG": str(plane.write_kubeconfig(directory / "kubeconfig", namespace)),
        }

    def attempt(self, commands: str) -> tuple[int, str]:
        """Run commands in a shell that exits at the first failure. Return its exit code and all output."""
        with subprocess.Popen(
            [*self.plane.enter_network, "bash", "-eo", "pipefail", "-c", commands],
            cwd=self.directory,
            env=self.environment,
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

    def objects(self, plural: str, group: str = "api/v1") -> dict[str, Object]:
        """Return the namespace's objects of one kind by name."""
        items = self.plane.request("GET", f"/{group}/namespaces/{self.namespace}/{plural}")["items"]
        return {item["metadata"]["name"]: item for item in items}

    def nodes(self) -> dict[int, Pod]:
        """Return the pods of the kvnode nodes by their number."""
        found = {}
        for name, pod in self.objects("pods").items():
            if pod["metadata"].get("labels", {}).get("app.kubernetes.io/component") == "node":
                conditions = {item["type"]: item["status"] for item in pod["status"].get("conditions", ())}
                found[int(name.rpartition("-")[2])] = Pod(
                    uid=pod["metadata"]["uid"],
                    is_stopping="deletionTimestamp" in pod["metadata"],
                    restarts=sum(item["restartCount"] for item in pod["status"].get("containerStatuses", ())),
                    is_ready=conditions.get("Ready") == "True",
                    manifest=pod,
                )
        return found

    def log(self, pod: str) -> str:
        """Return the output of a pod's containers, followed by an error for each that has not started."""
        return self.attempt(f"kubectl logs {pod} --all-containers --ignore-errors")[1]

    def call_etcd(self, service: str, port: int, method: str, body: Object, options: str) -> Object:
        """Call etcd's JSON gateway at a service's name, with further options for curl."""
        host = f"{service}.{self.namespace}.svc.cluster.local:{port}"
        address = self.objects("services")[service]["spec"]["clusterIP"]
        # kube-proxy may not have learned yet that the pods are ready.
        retry = "--retry 8 --retry-all-errors --connect-timeout 30"
        command = f"curl --silent --show-error {retry} --resolve {host}:{address} --output response {options}"
        self.run(f"{command} https://{host}/v3/{method} --data {shlex.quote(json.dumps(body))}")
        return dict(json.loads((self.directory / "response").read_text()))
