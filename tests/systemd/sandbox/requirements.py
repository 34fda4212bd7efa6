"""Checks that the host can run the sandbox, which needs root, namespaces, systemd and a few programs.

The check runs in temporary namespaces and does not change the host.
"""

from __future__ import annotations

import functools
import os
import shutil
import subprocess
from pathlib import Path

from tests.systemd.sandbox.namespaces import ENVIRONMENT, MACHINE_NAMESPACES

PROGRAMS = {
    "systemd": (
        "/lib/systemd/systemd",
        "systemctl",
        "journalctl",
        "systemd-analyze",
        "systemd-sysusers",
        "systemd-tmpfiles",
    ),
    "util-linux": ("unshare", "nsenter", "setpriv", "mount"),
    "iproute2": ("ip",),
    "procps": ("kill",),
    "python3": ("/usr/bin/python3",),
}
"""The required programs, by the Debian package that provides them."""

_ATTEMPT = """
mount -t tmpfs tmpfs "$1"; cd "$1"; mkdir cgroups processes usr upper
mount -t cgroup2 cgroup2 cgroups
current=$(sed -n 's/^0:://p' /proc/self/cgroup)
mkdir "cgroups${current%/}/$2"; rmdir "cgroups${current%/}/$2"
mount -t proc proc processes
mount -t overlay -o lowerdir=upper:/usr usr usr
mknod null c 1 3; : > null
ip link add left type veth peer name right
ip link add bridge type bridge
unshare --cgroup true
"""


@functools.cache
def skip_reason() -> str:
    """Return the reason why a machine cannot boot on this host, or "" if it can."""
    if os.geteuid() != 0:
        return "needs root, for namespaces and mounts"
    for package, programs in PROGRAMS.items():
        for program in programs:
            if shutil.which(program, path=ENVIRONMENT["PATH"]) is None:
                return f"needs {program} from the Debian package {package}"
    name = f"kvnode-lab-{os.getpid()}-attempt"
    command = ["unshare", *MACHINE_NAMESPACES, "sh", "-euc", _ATTEMPT, "sh", str(Path(__file__).parent), name]
    done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=30)
    if done.returncode:
        last = (done.stderr.strip().splitlines() or [f"exit code {done.returncode}"])[-1]
        return f"needs permission to create namespaces, mounts and network devices: {last}"
    return ""
