"""Starts, signals and stops the kvnode processes of a playground, and records them in `cluster.json`.

This module only knows whether a process exists. `kvctl.remote.probe` checks whether it serves requests.
"""

from __future__ import annotations

import atexit
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from kvctl.playground import process
from kvctl.playground.files import (
    ETCD_PORTS,
    HOST,
    NODES_MAX,
    ClusterRecord,
    PlaygroundError,
    PlaygroundFiles,
    ProcessId,
    etcd_addresses_for,
    record_of,
)
from kvctl.playground.process import ProcessState

STOP_TIMEOUT_S = 15.0
"""The time allowed for a graceful stop, which transfers leadership and flushes data to disk."""
DAEMON = (sys.executable, "-m", "kvnode", "run", "--config", "{config}")

CHECK = (sys.executable, "-m", "kvnode", "config", "check", "--settings-only", "--config", "{config}")
CHECK_TIMEOUT_S = 30.0
PORTS = range(17_000, 17_000 + len(ETCD_PORTS), NODES_MAX + 1)
"""The first ports of the blocks from which `reserved_base_port` chooses, below the ephemeral range.

In a wider range, two blocks would prefer the same ports for etcd's API.
"""
_reservations = ExitStack()
"""The reservations that last until this process exits."""
atexit.register(_reservations.close)


def environment() -> dict[str, str]:
    """Return the environment for the nodes, without the variables that set a node's or cluster's identity.

    Environment variables override the configuration files, so these would give all nodes the same identity.
    """
    prefixes = ("KVNODE_NODE__", "KVNODE_CLUSTER__")
    return {key: value for key, value in os.environ.items() if not key.startswith(prefixes)}


def check_config(files: PlaygroundFiles, record: ClusterRecord) -> None:
    """Validate the settings with `kvnode config check`. Raise PlaygroundError if they are invalid.

    A playground with a custom command is not checked, because that program may accept other settings.
    """
    if record.command is not None:
        return
    with tempfile.TemporaryDirectory(prefix="kvctl-") as directory:
        draft = Path(directory) / "kvnode.toml"
        draft.write_text(files.config_text(record, next(iter(record.nodes))))
        command = [part.replace("{config}", str(draft)) for part in CHECK]
        completed = subprocess.run(
            command,
            env=environment(),
            capture_output=True,
            text=True,
            timeout=CHECK_TIMEOUT_S,
            check=False,
            cwd=directory,
        )
    if completed.returncode == 0:
        return
    if "No module named kvnode" in completed.stderr:
        raise PlaygroundError(
            "kvnode is not installed, but the playground needs it to run the nodes",
            hint="in a clone of the kvnode repository, run: pip install .",
        )
    problems = [
        line.removeprefix("kvnode: ").replace(f" (from {draft})", "")
        for line in completed.stderr.splitlines()
    ]
    raise PlaygroundError(
        f"invalid settings: {'; '.join(problems)}",
        hint="nothing was changed; remove a setting with --set SECTION.FIELD=, "
        "or list all settings with kvnode config dump --preset local",
        usage=True,
    )


class Daemons:
    """Controls the node processes of one playground."""

    def __init__(self, files: PlaygroundFiles) -> None:
        self._files = files

    def start(self, record: ClusterRecord, name: str) -> bool:
        """Start a node, or resume it if it is paused. Return True if a new process was started.

        The caller must hold the directory lock and save `record` afterwards (see `PlaygroundFiles.edit`).

        Raises:
            PlaygroundError: The node does not exist, its port is in use, or its command cannot be run.
        """
        node = record_of(record, name)
        if node.process is not None and process.state_of(node.process) is not ProcessState.GONE:
            process.send_signal(node.process, signal.SIGCONT)
            return False
        _check_port_free(name, node.address)
        if node.etcd_address and not _bindable(_port_of(node.etcd_address)):
            # The user has not chosen this port, so another program that holds it must not stop the node.
            free = (address for address in etcd_addresses_for(record, name) if _bindable(_port_of(address)))
            node.etcd_address = next(free, node.etcd_address)
            self._files.write_config(record, name)
        if not self._files.config_path(name).exists():
            self._files.write_config(record, name)
        config = str(self._files.config_path(name))
        command = [part.replace("{config}", config) for part in record.command or DAEMON]
        node.log_offset = self._files.log_size_bytes(name)
        try:
            node.process = process.spawn(
                command,
                cwd=self._files.node_directory(name),
                log_path=self._files.log_path(name),
                env=environment(),
            )
        except OSError as error:
            raise PlaygroundError(f"cannot start {name}: cannot run {command[0]}: {error.strerror}") from None
        return True

    def signal_and_wait(
        self, names: Iterable[str], signum: signal.Signals, timeout_s: float
    ) -> dict[str, tuple[float, bool]]:
        """Send a signal to the nodes and wait for them to exit. Nodes that exit are recorded as stopped.

        Returns:
            For each node, the seconds waited and whether it exited.
        """
        with self._files.locked():
            record = self._files.load()
            processes = {name: record_of(record, name).process for name in names}
            began = time.monotonic()
            for running in processes.values():
                if running is not None:
                    process.send_signal(running, signum)
                    # A paused process handles SIGTERM only after it has been resumed.
                    process.send_signal(running, signal.SIGCONT)
        results = {name: _wait_for_exit(running, began, timeout_s) for name, running in processes.items()}
        # Stopping must work on a full disk. A node whose stop is not recorded only appears to have crashed.
        with suppress(OSError), self._files.edit() as record:
            for name, (_, ended) in results.items():
                if ended and record.nodes[name].process == processes[name]:
                    record.nodes[name].process = None
        return results

    def terminate(self, names: Iterable[str], timeout_s: float) -> dict[str, float]:
        """Stop the nodes with SIGTERM, then SIGKILL after `timeout_s`. Return the seconds that each took."""
        results = self.signal_and_wait(names, signal.SIGTERM, timeout_s)
        still_running = [name for name, (_, ended) in results.items() if not ended]
        killed = self.signal_and_wait(still_running, signal.SIGKILL, STOP_TIMEOUT_S)
        return {
            name: seconds + (killed[name][0] if name in killed else 0.0)
            for name, (seconds, _) in results.items()
        }

    def set_state(self, name: str, signum: signal.Signals, state: ProcessState) -> None:
        """Send a signal to a node and wait until its process is in `state`, or raise PlaygroundError."""
        running = record_of(self._files.load(), name).process
        if running is None or not process.send_signal(running, signum):
            raise PlaygroundError(
                f"{name} is not running",
                hint=f"start it: kvctl cluster start {name} --dir {self._files.directory}",
            )
        if not process.wait_state(running, state, STOP_TIMEOUT_S):
            raise PlaygroundError(
                f"{name} (pid {running.pid}) is not {state.value} {STOP_TIMEOUT_S:.0f} s after {signum.name}"
            )


def _wait_for_exit(running: ProcessId | None, began: float, timeout_s: float) -> tuple[float, bool]:
    if running is None:
        return 0.0, True
    ended = process.wait_gone(running, began + timeout_s - time.monotonic())
    return time.monotonic() - began, ended


def _bindable(port: int) -> bool:
    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listener.bind((HOST, port))
        except OSError:
            return False
        return True


def _port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


def _check_port_free(name: str, address: str) -> None:
    if not _bindable(_port_of(address)):
        raise PlaygroundError(
            f"{name} cannot listen on {address}: the port is in use",
            hint="choose another --base-port, or check for a running playground with kvctl cluster status",
        )


def free_base_port(nodes: int) -> int:
    """Return a `reserved_base_port` whose reservation lasts until this process exits."""
    return _reservations.enter_context(reserved_base_port(nodes))


@contextmanager
def reserved_base_port(nodes: int) -> Iterator[int]:
    """Yield the first of `nodes` free, consecutive ports, which no other caller gets until the block ends.

    A port looks free while its node is starting or stopped, so parallel test runs could otherwise share one.
    A reservation covers `NODES_MAX` ports, and is a UDP socket on the port that follows them.
    """
    rng = random.SystemRandom()  # Test runners may give the global generator the same seed in all processes.
    for base in rng.sample(PORTS, len(PORTS)):
        with socket.socket(type=socket.SOCK_DGRAM) as reservation:
            try:
                reservation.bind((HOST, base + NODES_MAX))
            except OSError:
                continue
            if all(_bindable(port) for port in range(base, base + nodes)):
                yield base
                return
    raise PlaygroundError(f"could not find {nodes} consecutive free ports on {HOST}")
