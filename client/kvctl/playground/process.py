"""Starts daemons as detached processes, signals them, and waits for them to end.

The system reuses pids, so a process is identified by its pid, its start time and the boot of the machine. All three are
checked before each signal. psutil reads the state of a process: pidfds are specific to Linux, and Python builds for older C
libraries (conda-forge's, for example) do not have them even there.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

import psutil

_BOOT_ID_PATH = Path("/proc/sys/kernel/random/boot_id")
_TICKS_PER_S = 100
_POLL_INTERVAL_S = 0.002


class ProcessState(Enum):
    """What the kernel says about a process."""

    RUNNING = "running"
    PAUSED = "paused"
    """Stopped by SIGSTOP."""
    GONE = "gone"
    """Ended, or another process has the pid now."""


@dataclass(frozen=True)
class ProcessId:
    """A process, for all time: a later one with the same pid is not equal."""

    pid: int
    start_ticks: int
    """The start time in hundredths of a second: since the boot on Linux, since 1970 on other systems."""
    boot_id: str
    """Start times are comparable only within one boot."""


def boot_id() -> str:
    """Return the identity of this boot of the machine, or an empty string if the system does not provide one."""
    try:
        return _BOOT_ID_PATH.read_text().strip()
    except OSError:
        return ""


def _time_origin_s() -> float:
    """Return the Unix time from which the kernel counts the start times of processes."""
    # On Linux, psutil adds the boot time to each start time, and the boot time moves when the system clock is set. A recorded
    # start time that included it would no longer match, and the playground would lose its daemons.
    return psutil.boot_time() if psutil.LINUX else 0.0


def _start_ticks(found: psutil.Process) -> int:
    return round((found.create_time() - _time_origin_s()) * _TICKS_PER_S)


def spawn(
    command: Sequence[str], *, cwd: Path, log_path: Path, env: Mapping[str, str] | None = None
) -> ProcessId:
    """Start a detached process: own session, no input, output appended to `log_path`. It outlives its starter.

    Raises OSError if the program cannot be started.
    """
    with log_path.open("ab") as log:
        child = subprocess.Popen(
            list(command),
            cwd=cwd,
            env=None if env is None else dict(env),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    start_ticks = _start_ticks(
        psutil.Process(child.pid)
    )  # A child exists, at least as a zombie, until it is waited for.
    child.returncode = 0  # The Popen object must forget the child; `state_of` collects it.
    return ProcessId(child.pid, start_ticks, boot_id())


def state_of(process: ProcessId) -> ProcessState:
    """Return the current state of a process. If it is a child of this process and has ended, collect it."""
    if process.boot_id != boot_id():
        return ProcessState.GONE
    try:
        found = psutil.Process(process.pid)
        if _start_ticks(found) != process.start_ticks:
            return ProcessState.GONE
        status = found.status()
        if status in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP):
            return ProcessState.PAUSED
        # A process whose main thread has ended looks like a zombie while its other threads still hold its files and ports.
        if status not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD) or found.num_threads() > 1:
            return ProcessState.RUNNING
    except (
        psutil.NoSuchProcess,
        psutil.AccessDenied,
    ):  # Access is denied if another user's process has the pid now.
        return ProcessState.GONE
    with suppress(ChildProcessError):  # Another process started it; that process or init collects it.
        os.waitpid(process.pid, os.WNOHANG)
    return ProcessState.GONE


def age_s(process: ProcessId) -> float:
    """Return the seconds since the process was started."""
    return max(0.0, time.time() - _time_origin_s() - process.start_ticks / _TICKS_PER_S)


def send_signal(process: ProcessId, signal_number: signal.Signals) -> bool:
    """Send a signal to the process, but not to a later one with the same pid. Return False if the process is gone."""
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
    """Wait until the process is in a state, or gone. Returns whether it is in that state."""
    deadline = time.monotonic() + timeout_s
    while (now_in := state_of(process)) not in (state, ProcessState.GONE) and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL_S)
    return now_in is state
