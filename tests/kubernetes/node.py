"""A real Kubernetes node for the test's control plane: the kubelet, containerd, kube-proxy and CoreDNS.

The node shares the control plane's private network, and has its own namespaces otherwise. It ends with the
process that started it, even after SIGKILL. Only empty cgroups are then left, and the next node removes them.
"""

from __future__ import annotations

import json
import os
import resource
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.containers import engine
from tests.kubernetes.control_plane import ControlPlane, Object, tool, until
from tests.systemd.sandbox.namespaces import ENVIRONMENT
from tests.systemd.sandbox.network import OWN_ADDRESS, PREFIX

CGROUPS = Path("/sys/fs/cgroup")
CGROUP_PREFIX = "kvnode-kubernetes-"
VOLUMES = 40
VOLUME_SIZE_BYTES = 256 << 20
ZONE = "zone-a"

_CONTAINERD = """
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:latest"
restrict_oom_score_adj = true  # Lowering the score would need CAP_SYS_RESOURCE.
disable_apparmor = true
cni = {{bin_dir = "/usr/lib/cni", conf_dir = "{directory}"}}
"""
# The cache makes the name of a new pod lead to the previous pod's address for some seconds.
_COREFILE = """
. {
  errors
  kubernetes cluster.local {
    kubeconfig kubeconfig test
    ttl 5
  }
  cache 5
}
"""
_BRIDGE = {
    "type": "bridge",
    "bridge": "bridge",
    "hairpinMode": True,
    "ipam": {
        "type": "host-local",
        "subnet": f"{PREFIX}.0/24",
        "gateway": OWN_ADDRESS,
        "routes": [{"dst": "0.0.0.0/0", "gw": OWN_ADDRESS}],
    },
}
_KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "clusterDNS": [OWN_ADDRESS],
    "clusterDomain": "cluster.local",
    "resolvConf": "",
    "failCgroupV1": False,
    "failSwapOn": False,
    "protectKernelDefaults": True,
    "oomScoreAdj": 0,
    "maxOpenFiles": resource.getrlimit(resource.RLIMIT_NOFILE)[1],
    "volumePluginDir": "/var/lib/kubelet/volume-plugins",
    # The images cannot be pulled again, and a busy machine is no reason to evict a pod.
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {"memory.available": "1Mi"},
    # Mounted secrets and config maps are updated this often.
    "syncFrequency": "10s",
}


def skip_reason() -> str:
    """Return the reason why this machine cannot run the node or build its images, or "" if it can."""
    if not (CGROUPS / "memory").is_dir():
        return "needs cgroup v1"
    for program in ("containerd", "ctr", "/usr/lib/cni/bridge"):
        if not shutil.which(program, path=ENVIRONMENT["PATH"]):
            return f"needs {program}; run make tools"
    return engine.skip_reason()


@contextmanager
def start_node(plane: ControlPlane, images: Path, directory: Path) -> Iterator[None]:
    """Run a node that has the image archives in the directory `images`, and a stock of small volumes."""
    _configure(plane, directory)
    programs = [Path(tool(name)).parent for name in ("kubelet", "kube-proxy", "kube-scheduler", "coredns")]
    environment = {
        "PATH": ":".join(map(str, [*programs, ENVIRONMENT["PATH"]])),
        "TMPDIR": "/run",
        "ADDRESS": OWN_ADDRESS,
        "IMAGES": str(images),
        "VOLUMES": str(VOLUMES),
        "VOLUME_SIZE_BYTES": str(VOLUME_SIZE_BYTES),
    }
    with ExitStack() as stack:
        cgroups = stack.enter_context(_cgroups())
        log = directory / "node.log"
        process = subprocess.Popen(
            [
                *("setpriv", "--pdeathsig", "KILL", *plane.enter_network),
                *("unshare", "--mount", "--pid", "--ipc", "--uts", "--kill-child", "--mount-proc"),
                *("bash", Path(__file__).with_name("node.sh"), *cgroups),
            ],
            cwd=directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=stack.enter_context(log.open("wb")),
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        stack.callback(process.wait)
        stack.callback(process.kill)

        def is_schedulable() -> bool:
            assert process.poll() is None, log.read_text()
            nodes = plane.request("GET", "/api/v1/nodes")["items"]
            return bool(nodes) and not nodes[0]["spec"].get("taints")

        _create_volumes(plane)
        until(is_schedulable, f"the node; see the logs in {directory}")
        plane.request(
            "PATCH", "/api/v1/nodes/node", {"metadata": {"labels": {"topology.kubernetes.io/zone": ZONE}}}
        )
        yield


def _configure(plane: ControlPlane, directory: Path) -> None:
    plane.write_kubeconfig(directory / "kubeconfig", "default")
    (directory / "containerd.toml").write_text(_CONTAINERD.format(directory=directory / "cni"))
    (directory / "Corefile").write_text(_COREFILE)
    (directory / "kubelet.json").write_text(json.dumps(_KUBELET))
    (directory / "cni").mkdir()
    network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [_BRIDGE]}
    (directory / "cni/pods.conflist").write_text(json.dumps(network))


def _create_volumes(plane: ControlPlane) -> None:
    """Create local volumes in place of a provisioner. Each is used by one claim, and never again."""
    default = {"storageclass.kubernetes.io/is-default-class": "true"}
    storage_class = {
        "metadata": {"name": "local", "annotations": default},
        "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer",
    }
    plane.request("POST", "/apis/storage.k8s.io/v1/storageclasses", storage_class)
    any_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    for number in range(1, VOLUMES + 1):
        spec: Object = {
            "capacity": {"storage": "50Gi"},
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": "local",
            "local": {"path": f"/var/lib/volumes/{number}"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [any_node]}},
        }
        volume = {"metadata": {"name": f"local-{number}"}, "spec": spec}
        plane.request("POST", "/api/v1/persistentvolumes", volume)


@contextmanager
def _cgroups() -> Iterator[list[Path]]:
    """Create a cgroup in each hierarchy, below this process's own so that its limits still apply."""
    parents = []
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        hierarchy = CGROUPS / (controllers.removeprefix("name=") or "unified")
        if hierarchy.is_dir():
            parents.append(hierarchy / path.lstrip("/"))
    for parent in parents:
        for old in parent.glob(f"{CGROUP_PREFIX}*"):
            if not Path("/proc", old.name.removeprefix(CGROUP_PREFIX)).exists():
                _remove_cgroup(old)
    cgroups = [parent / f"{CGROUP_PREFIX}{os.getpid()}" for parent in parents]
    try:
        for cgroup in cgroups:
            cgroup.mkdir()
            for name in ("cpuset.cpus", "cpuset.mems"):
                if (cgroup / name).exists():
                    (cgroup / name).write_text((cgroup.parent / name).read_text())
            # By default, all pods together would have the weight of one process.
            if (cgroup / "cpu.shares").exists():
                (cgroup / "cpu.shares").write_text("4096")
        yield cgroups
    finally:
        # A cgroup is busy until the kernel has ended all processes of the node.
        until(lambda: all(map(_remove_cgroup, cgroups)), "the end of the node's processes")


def _remove_cgroup(cgroup: Path) -> bool:
    """Remove a cgroup and its descendants as far as they are empty. Return True if it is gone."""
    for directory, _, _ in os.walk(cgroup, topdown=False):
        with suppress(OSError):
            Path(directory).rmdir()
    return not cgroup.exists()
