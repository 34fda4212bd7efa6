"""Starts detached processes, signals them, and waits for them to exit.

The system reuses pids, so the identity of a process is checked before each signal:

- On Linux, it consists of the pid, the start time and the machine's boot id. Process state comes from psutil
  rather than pidfds, which Python builds for older C libraries lack, such as conda-forge's.
- Other systems have no boot id, and psutil shifts their start times when the clock is set. There a process
  inherits a locked file, which the kernel unlocks when the process ends. The file also records a pause, so a
  SIGSTOP from another program is not noticed.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from enum import Enum
from pathlib import Path
from typing import IO

import psutil

from kvcommon.portable import boot_id
from kvctl.playground.files import ProcessId

_TICKS_PER_S = 100
_POLL_INTERVAL_S = 0.002
_children: set[ProcessId] = set()
"""The children with a lock file that have not been reaped. Until then, their pids cannot be reused."""


class ProcessState(Enum):
    """The state of a process, as reported by the kernel."""

    RUNNING = "running"
    PAUSED = "paused"
    """Stopped by SIGSTOP."""
    GONE = "gone"
    """The process has exited, and its pid may have been reused."""


def _start_ticks(found: psutil.Process) -> int:
    # psutil adds the boot time to each start time, and the boot time moves when the system clock is set. A
    # recorded start time that included it would no longer match, and the process would seem to be gone.
    return round((found.create_time() - psutil.boot_time()) * _TICKS_PER_S)


def spawn(
    command: Sequence[str], *, cwd: Path, log_path: Path, env: Mapping[str, str] | None = None
) -> ProcessId:
    """Start a process in its own session, so that it outlives the caller. Append its output to `log_path`.

    Raises:
        OSError: The program cannot be started.
    """
    with log_path.open("ab") as log, ExitStack() as stack:
        lock = None if boot_id() else stack.enter_context(_create_lock(log_path.parent))
        child = subprocess.Popen(
            command,
            cwd=cwd,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            pass_fds=[lock.fileno()] if lock else [],
        )
    child.returncode = 0  # Keep Popen from reaping the child, which `state_of` does.
    if lock:
        started = ProcessId(child.pid, round(time.time() * _TICKS_PER_S), "", lock.name)
        _children.add(started)
        return started
    # The lookup cannot fail, because a child exists at least as a zombie until it is reaped.
    return ProcessId(child.pid, _start_ticks(psutil.Process(child.pid)), boot_id())


def _create_lock(directory: Path) -> IO[bytes]:
    """Create a locked file whose name no other process has had, and delete those of ended processes."""
    import fcntl

    for old in directory.glob("process-*.lock"):
        if _state_of_lock(old) is ProcessState.GONE:
            old.unlink(missing_ok=True)
    lock = (directory.absolute() / f"process-{os.urandom(8).hex()}.lock").open("xb")
    fcntl.flock(lock, fcntl.LOCK_EX)
    return lock


def _state_of_lock(path: Path) -> ProcessState:
    """Return the state of the process that inherited a lock file. The file is empty unless it is paused."""
    import fcntl

    try:
        with path.open("rb") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return ProcessState.PAUSED if os.fstat(lock.fileno()).st_size else ProcessState.RUNNING
    except FileNotFoundError:
        pass
    return ProcessState.GONE


def state_of(process: ProcessId) -> ProcessState:
    """Return the current state of a process, and reap it if it is a child that has exited."""
    if process.lock_path:
        state = _state_of_lock(Path(process.lock_path))
        if state is ProcessState.GONE and process in _children:
            # An exiting process may release the lock before its ports, so a child counts until it is reaped.
            with suppress(ChildProcessError):
                if not os.waitpid(process.pid, os.WNOHANG)[0]:
                    return ProcessState.RUNNING
            _children.discard(process)
        return state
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
    except psutil.NoSuchProcess, psutil.AccessDenied:
        # Access is denied if the pid now belongs to another user's process.
        return ProcessState.GONE
    with suppress(ChildProcessError):  # If it is not our child, its parent or init reaps it.
        os.waitpid(process.pid, os.WNOHANG)
    return ProcessState.GONE


def age_s(process: ProcessId) -> float:
    """Return the seconds since the process was started."""
    origin_s = 0.0 if process.lock_path else psutil.boot_time()
    return max(0.0, time.time() - origin_s - process.start_ticks / _TICKS_PER_S)


def send_signal(process: ProcessId, signal_number: signal.Signals) -> bool:
    """Send a signal to the process, never to a later one with its pid. Return False if it has exited."""
    if state_of(process) is ProcessState.GONE:
        return False
    try:
        os.kill(process.pid, signal_number)
    except ProcessLookupError:
        return False
    if process.lock_path and signal_number in (signal.SIGSTOP, signal.SIGCONT):
        with suppress(FileNotFoundError):
            os.truncate(process.lock_path, int(signal_number == signal.SIGSTOP))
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
