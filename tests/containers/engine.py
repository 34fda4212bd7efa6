"""Runs Podman with its own storage and namespaces, so that the tests leave nothing on the host.

The engine has its own network namespace. Its bridges, firewall rules and published ports are real, but only
commands that `Engine.run` starts can reach them. When the engine closes, its PID namespace ends every process
that is left.
"""

from __future__ import annotations

import fcntl
import os
import shlex
import shutil
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support import harness
from tests.support.source_files import ROOT
from tools import interpreter

SUITE = "bookworm"
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin:/sbin:{ROOT}/build/tools/bin"
PROGRAMS = (
    *("podman", "runc", "catatonit", "debootstrap", "docker-compose", "iptables", "ip", "unshare", "nsenter"),
    *("/usr/lib/podman/netavark", "/usr/lib/podman/aardvark-dns", "curl", "micromamba"),
)
TIMEOUT_S = 1200.0
"""The time limit of one command. On a very busy machine, debootstrap takes ten minutes."""
_UNSHARE = ("unshare", "--mount", "--pid", "--kill-child", "--mount-proc")

# These settings need neither systemd nor permission to raise resource limits.
_CONTAINERS_CONF = """
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
log_driver = "k8s-file"

[network]
network_backend = "netavark"
network_config_dir = "{directory}/networks"

[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
"""
_STORAGE_CONF = """
[storage]
driver = "overlay"
graphroot = "/var/lib/containers/storage"
runroot = "/run/containers/storage"
"""
# The empty /run hides the host's systemd from Podman, and possibly the target of /etc/resolv.conf. The
# storage is in memory, because overlayfs cannot use a directory on overlayfs, as in a CI job's container.
_INIT = """
resolvers=$(cat /etc/resolv.conf)
for directory in /run /dev/shm /var/lib/containers; do mount --mkdir -t tmpfs tmpfs $directory; done
[ -e /etc/resolv.conf ] || echo "$resolvers" | install -D /dev/stdin "$(readlink -m /etc/resolv.conf)"
mount --make-rshared /
ip link set lo up
podman system service --time 0 unix:///run/podman.sock &
exec catatonit -P
"""
_DEBOOTSTRAP = """
mkdir "$1/tree"; mount -t tmpfs -o mode=755 tmpfs "$1/tree"
debootstrap --variant=minbase --include=ca-certificates "$2" "$1/tree"
rm -r "$1/python/conda-meta"; cp -a "$1/python/." "$1/tree/usr/local"
rm -rf "$1"/tree/var/cache/apt/archives/*.deb
tar -C "$1/tree" --one-file-system -cf "$1/base.tar" .
"""


def skip_reason() -> str:
    """Return the reason why this machine cannot run the engine, or "" if it can."""
    if os.geteuid() != 0:
        return "needs root, for namespaces and mounts"
    if missing := [name for name in PROGRAMS if not shutil.which(name, path=PATH)]:
        return f"needs {', '.join(missing)}; run make tools"
    attempt = subprocess.run(["unshare", "--net", "--mount", "true"], capture_output=True, text=True)
    return f"needs permission to create namespaces: {attempt.stderr}" if attempt.returncode else ""


def base_archive(scratch: Path) -> Path:
    """Return the cached root file system of Debian with Python in /usr/local, built without a registry."""
    archive = ROOT / "build" / f"debian-{SUITE}-python-{interpreter.VERSION}.tar"
    archive.parent.mkdir(exist_ok=True)
    with archive.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not archive.exists():
            interpreter.install(scratch / "python", "/usr/local")
            command = [*_UNSHARE, "sh", "-euc", _DEBOOTSTRAP, "sh", scratch, SUITE]
            subprocess.run(command, env=os.environ | {"PATH": PATH}, check=True, timeout=TIMEOUT_S)
            shutil.move(scratch / "base.tar", archive.with_suffix(".part"))
            archive.with_suffix(".part").rename(archive)
    return archive


class Engine:
    """A shell on the engine's host, which has the commands `podman` and `docker compose`."""

    def __init__(self, unshare_pid: int, environment: dict[str, str]) -> None:
        self._namespaces = f"/proc/{unshare_pid}/ns"
        self._environment = environment

    def attempt(self, commands: str, cwd: Path = Path("/"), *, online: bool = False) -> tuple[int, str]:
        """Run commands until one fails, and return the exit code and all output.

        With `online`, the commands use the machine's network instead of the engine's, as a build must.
        """
        enter = [f"--mount={self._namespaces}/mnt", f"--pid={self._namespaces}/pid_for_children"]
        if not online:
            enter.append(f"--net={self._namespaces}/net")
        done = subprocess.run(
            ["nsenter", *enter, "env", f"--chdir={cwd}", "bash", "-o", "pipefail", "-ec", commands],
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
        )
        return done.returncode, done.stdout

    def run(self, commands: str, cwd: Path = Path("/"), *, online: bool = False) -> str:
        """Run commands like `attempt`, assert that they succeed, and return their output."""
        exit_code, printed = self.attempt(commands, cwd, online=online)
        assert exit_code == 0, f"exit code {exit_code}: {commands}\n{printed}"
        return printed

    def until_succeeds(self, commands: str, cwd: Path = Path("/")) -> None:
        """Repeat read-only commands until they succeed."""
        harness.until(lambda: self.attempt(commands, cwd)[0] == 0, 120, commands)

    def remove_containers(self) -> None:
        """Print the end of every container's log, and remove all containers, volumes and networks."""
        print(self.run("for id in $(podman ps -aq); do podman logs --names --tail 20 $id || true; done"))
        self.run(
            "podman rm --all --force --time 0; podman volume prune --force; podman network prune --force"
        )


@contextmanager
def start_engine(directory: Path) -> Iterator[Engine]:
    """Start an engine without images, with its configuration in `directory`."""
    (directory / "containers.conf").write_text(_CONTAINERS_CONF.format(directory=directory))
    (directory / "storage.conf").write_text(_STORAGE_CONF)
    # Docker's command line only passes `docker compose` on to this program.
    (directory / "docker").write_text('#!/bin/sh\n[ "$1" = compose ] && shift && exec docker-compose "$@"\n')
    (directory / "docker").chmod(0o755)
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("KV", "XDG_", "COMPOSE_", "DOCKER_", "CONTAINER"))
    }
    environment = inherited | {
        "PATH": f"{directory}:{PATH}",
        "HOME": str(directory),
        "LC_ALL": "C.UTF-8",
        "CONTAINERS_CONF": str(directory / "containers.conf"),
        "CONTAINERS_STORAGE_CONF": str(directory / "storage.conf"),
        # Podman schedules health checks with systemd, so the tests run them with `podman healthcheck run`.
        "DISABLE_HC_SYSTEMD": "true",
        "DOCKER_HOST": "unix:///run/podman.sock",
    }
    command = [*_UNSHARE, "--net", "sh", "-euc", _INIT]
    with subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL) as unshare:
        try:
            socket = Path(f"/proc/{unshare.pid}/root", "run/podman.sock")
            harness.until(lambda: unshare.poll() is not None or socket.exists(), what="Podman's socket")
            assert unshare.returncode is None, "the engine did not start"
            yield Engine(unshare.pid, environment)
        finally:
            unshare.kill()


@contextmanager
def start_engine_with_base(directory: Path) -> Iterator[Engine]:
    """Start an engine that has only the image `base`, with its temporary files in `directory`."""
    archive = base_archive(directory)
    with start_engine(directory) as engine:
        engine.run(f"podman import --change ENV=PATH=/usr/local/bin:/usr/sbin:/usr/bin {archive} base")
        yield engine


def build_options(directory: Path) -> str:
    """Return the options of `podman build` for the image `base`, and this machine's package index and CA."""
    settings = subprocess.check_output([sys.executable, "-m", "pip", "config", "list"], text=True)
    indexes = [line.partition(".index-url=")[2].strip("'") for line in settings.splitlines()]
    pip_conf = directory / "pip.conf"
    index = "".join([f"index-url = {url}\n" for url in indexes if url][-1:])
    pip_conf.write_text(f"# A secret of the build host.\n[global]\ntimeout = 180\n{index}")
    options = ["--network=host", "--build-arg=BASE=base", f"--secret=id=pip.conf,src={pip_conf}"]
    if ca_file := ssl.get_default_verify_paths().cafile:
        options.append(f"--secret=id=ca.crt,src={ca_file}")
    return shlex.join(options)
