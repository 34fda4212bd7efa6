"""Starts processes in new Linux namespaces and runs code in another process's network namespace.

The host's own namespaces are never modified.
"""

from __future__ import annotations

import ctypes
import os
import subprocess
import threading
from collections.abc import Callable, Sequence
from typing import IO

ENVIRONMENT = {
    "PATH": "/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/bin",
    "LC_ALL": "C.UTF-8",
    "SYSTEMD_PAGER": "",
    "SYSTEMD_COLORS": "0",
}
"""The environment of all sandbox commands. Nothing is inherited from the caller."""
MACHINE_NAMESPACES = (
    "--pid",
    "--fork",
    "--kill-child",
    "--mount",
    "--uts",
    "--ipc",
    "--net",
    "--propagation",
    "private",
)
"""The `unshare` options for a machine. boot.sh creates the cgroup namespace itself."""
_CLONE_NEWNET = 0x40000000


def spawn(
    namespaces: Sequence[str], command: Sequence[str], output: IO[bytes] | int
) -> subprocess.Popen[bytes]:
    """Start a process in new namespaces. It is killed when this process exits, even by SIGKILL."""
    return subprocess.Popen(
        ["setpriv", "--pdeathsig", "KILL", "unshare", *namespaces, *command],
        env=ENVIRONMENT,
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=subprocess.STDOUT,
        start_new_session=True,
    )


def run(
    command: Sequence[str], timeout_s: float = 60.0, check: bool = True
) -> subprocess.CompletedProcess[str]:
    """Run a command. Raise AssertionError with its output if it fails and `check` is True."""
    done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=timeout_s)
    if check and done.returncode:
        raise AssertionError(f"{' '.join(command)}\nexit code {done.returncode}\n{done.stdout}{done.stderr}")
    return done


def call_in_network[T](pid: int, work: Callable[[], T]) -> T:
    """Call `work` in the network namespace of the process `pid`, and return its result.

    Namespaces belong to threads, and a new thread inherits those of the thread that starts it. Every socket
    that `work` or its threads open is therefore in that network, including those of the SDK.
    """
    results: list[T] = []
    errors: list[BaseException] = []

    def enter_and_work() -> None:
        try:
            _enter_network(pid)
            results.append(work())
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=enter_and_work, name=f"in the network of {pid}")
    thread.start()
    thread.join()
    if errors:
        raise errors[0]
    return results[0]


def _enter_network(pid: int) -> None:
    namespace = os.open(f"/proc/{pid}/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        if ctypes.CDLL(None, use_errno=True).setns(namespace, _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter the network of process {pid}")
    finally:
        os.close(namespace)
