"""A substitute for the scheduler, the kubelet, DNS and the storage of one namespace.

It runs each container as a local process with the container's command, environment, user, mounts and probes,
and with a read-only root. The programs of the test run take the place of the image. Each pod has its own
network namespace and a new IP address. A volume claim is a directory, and DNS is a shared hosts file.
"""

from __future__ import annotations

import base64
import http.client
import itertools
import os
import re
import shlex
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.kubernetes.control_plane import ApiError, ControlPlane, Object
from tests.systemd.sandbox import namespaces

SYNC_INTERVAL_S = 0.25
RESTART_DELAY_S = 1.0
HOSTS_SIZE_BYTES = 8192
"""The hosts file is mounted, so it is overwritten in place, always with the same size."""
IMAGE_ENVIRONMENT = {"PATH": f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin"} | {
    name: os.environ[name] for name in ("PYTHONPATH",) if name in os.environ
}
_HOST_NUMBERS = itertools.cycle(range(1, 250))


@dataclass(eq=False)
class Pod:
    """A pod that is bound to the node. A thread of its own runs its containers."""

    manifest: Object
    directory: Path
    address: str = ""
    phase: str = "Pending"
    is_ready: bool = False
    reason: str = ""
    """The latest response to the readiness probe."""
    failed_readiness_probes: int = 0
    """The number of consecutive readiness probes that have failed."""
    exit_codes: list[int] = field(default_factory=list)
    was_killed_by_probe: bool = False
    stopping: threading.Event = field(default_factory=threading.Event)
    reported: object = None
    thread: threading.Thread = field(init=False)

    @property
    def name(self) -> str:
        return str(self.manifest["metadata"]["name"])

    @property
    def log(self) -> str:
        return (self.directory / "log").read_text()

    @property
    def has_ended(self) -> bool:
        return self.phase in ("Succeeded", "Failed")


class Kubelet:
    """Runs the pods of one namespace. Use `start_kubelet` to create it."""

    def __init__(self, plane: ControlPlane, namespace: str, directory: Path) -> None:
        self.plane = plane
        self.namespace = namespace
        self.directory = directory
        self.pods: dict[str, Pod] = {}
        """All pods that have ever started, by uid and in the order of their start."""
        self.stale_names: dict[str, str] = {}
        """The addresses that DNS keeps returning for some pods, by the name of the pod."""
        self.controllers: list[Callable[[], None]] = []
        """Further functions to call in each round."""
        self.errors: list[BaseException] = []
        self.stopping = threading.Event()
        self._prefix = f"/api/v1/namespaces/{namespace}"
        self._hosts = directory / "hosts"
        self._hosts.touch()

    def pod(self, name: str) -> Pod | None:
        """Return the latest pod of that name."""
        return next((pod for pod in reversed(list(self.pods.values())) if pod.name == name), None)

    def objects(self, plural: str) -> dict[str, Object]:
        """Return the namespace's objects of a core resource, by name."""
        items = self.plane.request("GET", f"{self._prefix}/{plural}")["items"]
        return {item["metadata"]["name"]: item for item in items}

    def run(self) -> None:
        """Synchronize with the API server until `stopping` is set."""
        with self._recording_errors(), self.plane.keep_alive():
            while not self.stopping.wait(SYNC_INTERVAL_S):
                try:
                    self._sync()
                except ApiError as error:
                    # An object was deleted or replaced after it was listed. The next round sees that.
                    if error.status not in (http.HTTPStatus.NOT_FOUND, http.HTTPStatus.CONFLICT):
                        raise

    @contextmanager
    def _recording_errors(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            self.errors.append(error)
            raise

    def _sync(self) -> None:
        for controller in self.controllers:
            controller()
        manifests = list(self.objects("pods").values())
        sources = {
            plural: self.objects(plural) for plural in ("secrets", "configmaps", "persistentvolumeclaims")
        }
        for manifest in manifests:
            self._sync_pod(manifest, sources)
        for uid in self.pods.keys() - {manifest["metadata"]["uid"] for manifest in manifests}:
            self.pods[uid].stopping.set()
        self._write_hosts()

    def _sync_pod(self, manifest: Object, sources: dict[str, dict[str, Object]]) -> None:
        metadata = manifest["metadata"]
        path = f"{self._prefix}/pods/{metadata['name']}"
        directory = self.directory / metadata["uid"]
        pod = self.pods.get(metadata["uid"])
        if "deletionTimestamp" in metadata:
            if pod is not None:
                pod.stopping.set()
                self._report(pod, path)
            if pod is None or (pod.has_ended and pod.reported == (pod.phase, False)):
                options = {"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}}
                self.plane.request("DELETE", path, options)
        elif pod is not None:
            if not pod.has_ended:
                self._prepare_volumes(manifest, directory, sources)
            self._report(pod, path)
        elif self._prepare_volumes(manifest, directory, sources):
            binding = {
                "metadata": {"name": metadata["name"], "uid": metadata["uid"]},
                "target": {"name": "local"},
            }
            self.plane.request("POST", f"{path}/binding", binding)
            pod = Pod(manifest, directory)
            self._link_names(pod)
            pod.thread = threading.Thread(target=self._run_pod, args=(pod,), name=pod.name)
            self.pods[metadata["uid"]] = pod
            pod.thread.start()

    def _report(self, pod: Pod, path: str) -> None:
        phase = pod.phase
        is_ready = pod.is_ready and phase == "Running"
        if pod.reported != (phase, is_ready):
            now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            conditions = [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}]
            self.plane.request(
                "PATCH", f"{path}/status", {"status": {"phase": phase, "conditions": conditions}}
            )
            pod.reported = phase, is_ready

    def _link_names(self, pod: Pod) -> None:
        """Link the names that `kubectl exec` and `kubectl logs` accept to the pod's directory."""
        (pod.directory / "log").touch()
        names = [pod.name]
        for owner in pod.manifest["metadata"].get("ownerReferences", ()):
            if owner["kind"] == "Job":
                names.append(f"job/{owner['name']}")
            elif owner["kind"] == "ReplicaSet":
                names.append(f"deploy/{owner['name'].rpartition('-')[0]}")
        for link in (self.directory / name for name in names):
            link.parent.mkdir(exist_ok=True)
            link.unlink(missing_ok=True)
            link.symlink_to(pod.directory)

    # ---- storage and DNS -----------------------------------------------------------------------------------

    def _prepare_volumes(
        self, manifest: Object, directory: Path, sources: dict[str, dict[str, Object]]
    ) -> bool:
        """Create or update the pod's volumes. Return False if one of them lacks its source."""
        group = manifest["spec"]["securityContext"]["fsGroup"]
        (directory / "volumes").mkdir(parents=True, exist_ok=True)
        for volume in manifest["spec"].get("volumes", ()):
            target = directory / "volumes" / volume["name"]
            if "persistentVolumeClaim" in volume:
                claim = sources["persistentvolumeclaims"].get(volume["persistentVolumeClaim"]["claimName"])
                if claim is None or "deletionTimestamp" in claim["metadata"]:
                    return False
                if not target.exists():
                    target.symlink_to(self._provision(claim, group))
                continue
            files = _files_of(volume, sources)
            if files is None:
                return False
            target.mkdir(exist_ok=True)
            for name, content in files.items():
                if not (target / name).exists() or (target / name).read_bytes() != content:
                    (target / name).parent.mkdir(exist_ok=True)
                    (target / ".new").write_bytes(content)
                    (target / ".new").replace(target / name)
        return True

    def _provision(self, claim: Object, group: int) -> Path:
        """Return the directory of a claim. The claim is bound only now, when a pod first uses it."""
        metadata = claim["metadata"]
        volume = self.directory / metadata["uid"]
        if not volume.exists():
            volume.mkdir()
            os.chown(volume, 0, group)
            volume.chmod(0o2775)
            path = f"{self._prefix}/persistentvolumeclaims/{metadata['name']}/status"
            self.plane.request("PATCH", path, {"status": {"phase": "Bound"}})
        return volume

    def _write_hosts(self) -> None:
        lines = ["127.0.0.1 localhost"]
        for name, service in self.objects("services").items():
            spec = service["spec"]
            domain = f"{name}.{self.namespace}.svc.cluster.local"
            for pod in self.pods.values():
                is_selected = spec["selector"].items() <= pod.manifest["metadata"].get("labels", {}).items()
                is_published = pod.is_ready or spec.get("publishNotReadyAddresses")
                if is_selected and is_published and pod.address and not pod.has_ended:
                    address = self.stale_names.get(pod.name, pod.address)
                    lines.append(f"{address} {domain}")
                    if pod.manifest["spec"].get("subdomain") == name:
                        lines.append(f"{address} {pod.manifest['spec']['hostname']}.{domain}")
        with self._hosts.open("r+b", buffering=0) as file:
            file.write("\n".join(lines).ljust(HOSTS_SIZE_BYTES, "\n").encode())

    # ---- containers ----------------------------------------------------------------------------------------

    def _run_pod(self, pod: Pod) -> None:
        spec = pod.manifest["spec"]
        (container,) = spec["containers"]
        with self._recording_errors(), self._network_of(pod) as pid:
            try:
                for init in spec.get("initContainers", ()):
                    code = self._run_container(pod, init, pid)
                    assert code == 0 or pod.stopping.is_set(), f"{pod.name} failed to initialize: {pod.log}"
                while not pod.stopping.is_set():
                    pod.exit_codes.append(self._run_container(pod, container, pid))
                    if spec["restartPolicy"] == "Never" or pod.stopping.wait(RESTART_DELAY_S):
                        break
            finally:
                pod.phase = "Succeeded" if pod.exit_codes[-1:] == [0] else "Failed"

    @contextmanager
    def _network_of(self, pod: Pod) -> Iterator[int]:
        """Yield the PID of a process in a new network namespace that is attached to the bridge."""
        holder: Any = namespaces.spawn(
            ("--net",), ["sh", "-c", "ip link set lo up; echo; exec sleep infinity"], subprocess.PIPE
        )
        try:
            holder.stdout.readline()
            pod.address = self.plane.network.attach(holder, next(_HOST_NUMBERS))
            yield holder.pid
        finally:
            holder.kill()
            holder.communicate()

    def _run_container(self, pod: Pod, container: Object, network_pid: int) -> int:
        """Run a container until it exits, fails its liveness probe or must stop. Return its exit code."""
        environment = _environment_of(pod, container)
        script = pod.directory / "exec"
        script.write_text(self._exec_script(pod, container, environment, network_pid))
        command = [_expand(word, environment) for word in (*container["command"], *container.get("args", ()))]
        with (pod.directory / "log").open("ab") as log:
            process = subprocess.Popen(
                ["sh", script, *command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        try:
            if container in pod.manifest["spec"]["containers"]:
                pod.phase = "Running"
                self._probe_until_end(pod, container, process)
            while (
                process.poll() is None
                and not pod.was_killed_by_probe
                and not pod.stopping.wait(SYNC_INTERVAL_S)
            ):
                pass
            pod.is_ready = False
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(pod.manifest["spec"]["terminationGracePeriodSeconds"])
        finally:
            process.kill()
        return process.wait()

    def _exec_script(self, pod: Pod, container: Object, environment: dict[str, str], network_pid: int) -> str:
        """Return a shell script that runs its arguments in the container."""
        overlay = pod.directory / "etc"
        mounts = container.get("volumeMounts", ())
        overlay.mkdir(exist_ok=True)
        (overlay / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
        (overlay / "host.conf").write_text("multi on\n")
        (overlay / "hosts").touch()
        steps = [
            ["mount", "-t", "overlay", "-o", f"lowerdir={overlay}:/etc", "overlay", "/etc"],
            ["mount", "--bind", str(self._hosts), "/etc/hosts"],
            ["mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/var/lib"],
        ]
        for mount in mounts:
            path = Path(mount["mountPath"])
            if path.is_relative_to("/etc"):
                (overlay / path.relative_to("/etc")).mkdir(parents=True, exist_ok=True)
            else:
                assert path.is_relative_to("/var/lib"), f"cannot create the mount point {path}"
                steps.append(["mkdir", str(path)])
            options = "bind,ro" if mount.get("readOnly") else "bind"
            steps.append(["mount", "-o", options, str(pod.directory / "volumes" / mount["name"]), str(path)])
        if container["securityContext"].get("readOnlyRootFilesystem"):
            steps.append(["mount", "-o", "remount,bind,ro", "/"])
        context = pod.manifest["spec"]["securityContext"]
        user = [
            f"--reuid={context['runAsUser']}",
            f"--regid={context['runAsGroup']}",
            f"--groups={context['fsGroup']}",
        ]
        # The programs may be installed in a directory that only root can read.
        user += ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search", "--pdeathsig=KILL"]
        variables = [f"{name}={value}" for name, value in environment.items()]
        steps += [["cd", "/"], ["exec", "setpriv", *user, "env", "-i", *variables]]
        inner = "\n".join(map(shlex.join, steps)) + ' "$@"'
        enter = [
            "nsenter",
            "--target",
            str(network_pid),
            "--net",
            "unshare",
            "--mount",
            "sh",
            "-ec",
            inner,
            "sh",
        ]
        return f'exec {shlex.join(enter)} "$@"\n'

    def _probe_until_end(self, pod: Pod, container: Object, process: subprocess.Popen[bytes]) -> None:
        """Run the container's probes until it exits, must stop, or has failed too many of them."""
        probes = {
            kind: container[kind]
            for kind in ("startupProbe", "livenessProbe", "readinessProbe")
            if kind in container
        }
        due = dict.fromkeys(probes, 0.0)
        failures = dict.fromkeys(probes, 0)
        pod.is_ready = not probes
        while probes and process.poll() is None and not pod.stopping.wait(SYNC_INTERVAL_S):
            for kind in ["startupProbe"] if "startupProbe" in probes else probes:
                if time.monotonic() < due[kind]:
                    continue
                due[kind] = time.monotonic() + probes[kind]["periodSeconds"]
                status, text = self._get(pod, container, probes[kind])
                is_success = status == http.HTTPStatus.OK
                failures[kind] = 0 if is_success else failures[kind] + 1
                has_failed = failures[kind] >= probes[kind]["failureThreshold"]
                if kind == "readinessProbe":
                    pod.reason = text
                    pod.failed_readiness_probes = failures[kind]
                    pod.is_ready = is_success or (pod.is_ready and not has_failed)
                elif has_failed:
                    pod.was_killed_by_probe = True
                    return
                elif kind == "startupProbe" and is_success:
                    del probes[kind]

    def _get(self, pod: Pod, container: Object, probe: Object) -> tuple[int, str]:
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        action = probe["httpGet"]
        connection = http.client.HTTPConnection(pod.address, ports[action["port"]], probe["timeoutSeconds"])
        try:
            self.plane.network.call(connection.connect)
            connection.request("GET", action["path"])
            response = connection.getresponse()
            return response.status, response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            return 0, str(error)
        finally:
            connection.close()


@contextmanager
def start_kubelet(plane: ControlPlane, namespace: str, directory: Path) -> Iterator[Kubelet]:
    """Run the pods of a namespace, and stop them at the end. Fail if a probe has killed a container."""
    directory.mkdir()
    kubelet = Kubelet(plane, namespace, directory)
    thread = threading.Thread(target=kubelet.run, name="kubelet")
    thread.start()
    try:
        yield kubelet
    finally:
        kubelet.stopping.set()
        thread.join()
        for pod in kubelet.pods.values():
            pod.stopping.set()
        for pod in kubelet.pods.values():
            pod.thread.join()
            print(f"---- {pod.name} {pod.exit_codes} {pod.reason}", *pod.log.splitlines()[-12:], sep="\n")
    assert not kubelet.errors
    assert not [pod.name for pod in kubelet.pods.values() if pod.was_killed_by_probe]


def _files_of(volume: Object, sources: dict[str, dict[str, Object]]) -> dict[str, bytes] | None:
    """Return the files of a volume by path, or None if a required object does not exist."""
    if "configMap" in volume:
        found = sources["configmaps"].get(volume["configMap"]["name"])
        return {name: text.encode() for name, text in found["data"].items()} if found else None
    if "secret" in volume:
        references = [volume["secret"] | {"name": volume["secret"]["secretName"]}]
    else:
        references = [source["secret"] for source in volume["projected"]["sources"]]
    files = {}
    for reference in references:
        if secret := sources["secrets"].get(reference["name"]):
            items = reference.get("items") or [{"key": key, "path": key} for key in secret["data"]]
            files |= {item["path"]: base64.b64decode(secret["data"][item["key"]]) for item in items}
        elif not reference.get("optional"):
            return None
    return files


def _environment_of(pod: Pod, container: Object) -> dict[str, str]:
    environment = dict(IMAGE_ENVIRONMENT)
    for variable in container.get("env", ()):
        if "valueFrom" in variable:
            section, key = variable["valueFrom"]["fieldRef"]["fieldPath"].split(".")
            environment[variable["name"]] = pod.manifest[section][key]
        else:
            environment[variable["name"]] = _expand(variable["value"], environment)
    return environment


def _expand(text: str, environment: dict[str, str]) -> str:
    """Replace each $(NAME) that is defined, as Kubernetes does."""
    return re.sub(r"\$\((\w+)\)", lambda match: environment.get(match[1], match[0]), text)
