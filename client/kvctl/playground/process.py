"""Starts detached processes, signals them, and waits for them to exit.

The system reuses pids, so a process is identified by its pid, its start time and the machine's boot id. All
three are checked before each signal. Process state comes from psutil rather than pidfds, which are specific
to Linux and missing from Python builds for older C libraries, such as conda-forge's.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from enum import Enum
from pathlib import Path

import psutil

from kvctl.playground.files import ProcessId

_BOOT_ID_PATH = Path("/proc/sys/kernel/random/boot_id")
_TICKS_PER_S = 100
_POLL_INTERVAL_S = 0.002


class ProcessState(Enum):
    """The state of a process, as reported by the kernel."""

    RUNNING = "running"
    PAUSED = "paused"
    """Stopped by SIGSTOP."""
    GONE = "gone"
    """The process has exited, and its pid may have been reused."""


def boot_id() -> str:
    """Return the machine's boot id, or an empty string if the system does not provide one."""
    try:
        return _BOOT_ID_PATH.read_text().strip()
    except OSError:
        return ""


def _time_origin_s() -> float:
    """Return the Unix time from which the kernel counts the start times of processes."""
    # On Linux, psutil adds the boot time to each start time, and the boot time moves when the system clock is
    # set. A recorded start time that included it would no longer match, and the playground would lose track
    # of its processes.
    return psutil.boot_time() if psutil.LINUX else 0.0


def _start_ticks(found: psutil.Process) -> int:
    return round((found.create_time() - _time_origin_s()) * _TICKS_PER_S)


def spawn(
    command: Sequence[str], *, cwd: Path, log_path: Path, env: Mapping[str, str] | None = None
) -> ProcessId:
    """Start a process in its own session, so that it outlives the caller. Append its output to `log_path`.

    Raises:
        OSError: The program cannot be started.
    """
    with log_path.open("ab") as log:
        child = subprocess.Popen(
            command,
            cwd=cwd,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    # The lookup cannot fail, because a child exists at least as a zombie until it is reaped.
    start_ticks = _start_ticks(psutil.Process(child.pid))
    child.returncode = 0  # Keep Popen from reaping the child, which `state_of` does.
    return ProcessId(child.pid, start_ticks, boot_id())


def state_of(process: ProcessId) -> ProcessState:
    """Return the current state of a process, and reap it if it is a child that has exited."""
    if process.boot_id != boot_id():
        return ProcessState.GONE
    try:
        found = psutil.Process(process.pid)
        if _start_ticks(found) != process.start_ticks:
            return ProcessState.GONE
        status = found.status()
        if status in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP):
            return ProcessState.PAUSED
        # A process whose main thread has exited looks like a zombie while its other threads still hold its
        # files and ports.
        if status not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD) or found.num_threads() > 1:
            return ProcessState.RUNNING
    except (psutil.NoSuchProcess, psutil.AccessDenied):
        # Access is denied if the pid now belongs to another user's process.
        return ProcessState.GONE
    with suppress(ChildProcessError):  # If it is not our child, its parent or init reaps it.
        os.waitpid(process.pid, os.WNOHANG)
    return ProcessState.GONE


def age_s(process: ProcessId) -> float:
    """Return the seconds since the process was started."""
    return max(0.0, time.time() - _time_origin_s() - process.start_ticks / _TICKS_PER_S)


def send_signal(process: ProcessId, signal_number: signal.Signals) -> bool:
    """Send a signal to the process, never to a later one with its pid. Return False if it has exited."""
    if state_of(process) is ProcessState.GONE:
        return False
    try:
        os.kill(process.pid, signal_number)
    except ProcessLookupError:
        return False
    return True


def wait_gone(process: ProcessId, timeout_s: float) -> bool:
    """Wait for the process to end. Return False if it still exists after `timeout_s` seconds."""
    return wait_state(process, ProcessState.GONE, timeout_s)


def wait_state(process: ProcessId, state: ProcessState, timeout_s: float) -> bool:
    """Wait until the process is in `state` or has exited. Return True if it reached `state` in time."""
    deadline = time.monotonic() + timeout_s
    while (current := state_of(process)) not in (state, ProcessState.GONE) and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL_S)
    return current is state
