"""Runs a command for as long as a lease lasts.

This is the part that runs in kvctl's own process. `kvctl.locking.supervisor` describes the process tree.
"""

from __future__ import annotations

import math
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Pipe
from typing import NoReturn

import psutil

from kvcommon.portable import become_subreaper, boot_time, initial_environment
from kvctl.locking import supervisor
from kvctl.locking.supervisor import FORWARDED, POLL_INTERVAL_S, STOP_SIGNALS, Command, Outcome

_CONTINUE_WITHIN_S = 1.0
"""The time for the SIGCONT of `fg` to reach the command through the relay."""
_BOOTSTRAP = """
import sys
from multiprocessing.connection import Connection
pipe = Connection(int(sys.argv[1]))
sys.path[:] = pipe.recv()
pipe.recv()(pipe)
"""
"""The supervisor's startup code.

Its command line must not contain "kvctl", or the relay would mistake `pkill -f kvctl` for a signal to the
process group.
"""


def inherit_process_state(path: str, arguments: Sequence[str]) -> Command:
    """Describe a command that inherits kvctl's initial process state.

    Call this before connecting, because sockets may be inheritable.
    """
    descriptors = []
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # The listing includes its own descriptor, which is closed by now.
            if descriptor > 2 and os.get_inheritable(descriptor):
                descriptors.append(descriptor)
    # Python ignores SIGPIPE and SIGXFSZ at its start, and does not record whether they were ignored before.
    candidates = signal.valid_signals() - {signal.SIGPIPE, signal.SIGXFSZ}
    ignored = {int(number) for number in candidates if signal.getsignal(number) == signal.SIG_IGN}
    blocked = set(map(int, signal.pthread_sigmask(signal.SIG_BLOCK, ())))
    environment = initial_environment()  # kvctl changes its own, and Python may set LC_CTYPE (PEP 538).
    return Command(path, list(map(os.fsencode, arguments)), environment, descriptors, ignored, blocked)


def run_supervised(command: Command, remaining_s: Callable[[], float], grace_s: float) -> Outcome:
    """Run a command, and return when it and all its descendants have exited.

    The command takes over kvctl's standard input and output. The signal handlers stay in place afterwards, so
    that a late signal does not interrupt the release of the lock.

    Args:
        command: The command to run.
        remaining_s: Returns the seconds for which the command may still run. At 0, all descendants receive
            SIGTERM.
        grace_s: The seconds between SIGTERM and SIGKILL.
    """

    def deadline() -> float:
        # Read the clock first. If kvctl is stopped between the two calls, the deadline is then too early,
        # never too late.
        return boot_time() + remaining_s()

    become_subreaper()
    # A shell that executes kvctl leaves its own children here, such as `<(...)`.
    unrelated = supervisor.descendants()
    signals = _Signals()
    their_deadlines, deadlines = Pipe(duplex=False)
    results, their_results = Pipe(duplex=False)
    pipes = (their_deadlines.fileno(), their_results.fileno(), signals.reader)
    with their_deadlines, their_results:
        process = _start_supervisor(pipes[0], [*pipes, *command.descriptors])
    with process, deadlines, results:
        try:
            deadlines.send(sys.path)
            deadlines.send(partial(supervisor.supervise, command, deadline(), grace_s, *pipes[1:]))
            supervisor.release_descriptors(command)
            pid = results.recv()
            while not results.poll(POLL_INTERVAL_S):
                with suppress(BrokenPipeError):
                    deadlines.send(deadline())
                signals.maybe_stop_with(pid)
            outcome: Outcome = results.recv()
        except EOFError, BrokenPipeError:
            process.wait()
            _kill_orphans(unrelated)
            return Outcome(-signal.SIGKILL, expired=False)
    return outcome


def _start_supervisor(pipe: int, descriptors: list[int]) -> subprocess.Popen[bytes]:
    # The path of a virtual environment may contain "kvctl", so start the interpreter that it links to.
    argv = [os.path.realpath(sys.executable), "-ISc", _BOOTSTRAP, str(pipe)]
    signal.pthread_sigmask(signal.SIG_BLOCK, FORWARDED)
    try:
        return subprocess.Popen(argv, pass_fds=descriptors)
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED)


def _kill_orphans(unrelated: set[psutil.Process]) -> None:
    """Kill and collect the processes that kvctl adopted because the supervisor was killed."""
    while orphans := supervisor.descendants() - unrelated:
        supervisor.signal_all(orphans, signal.SIGKILL)
        time.sleep(POLL_INTERVAL_S)
        for orphan in orphans:
            with suppress(ChildProcessError):
                os.waitpid(orphan.pid, os.WNOHANG)


class _Signals:
    """Catches kvctl's signals and writes their numbers to a pipe, which the relay reads."""

    def __init__(self) -> None:
        self.reader, writer = os.pipe()
        self._stop_signal: int | None = None
        self._continued_at = -math.inf
        os.set_blocking(writer, False)
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        for number in FORWARDED:
            signal.signal(number, self._on_signal)

    def _on_signal(self, number: int, _: object) -> None:
        if number in STOP_SIGNALS:
            self._stop_signal = number
        elif number == signal.SIGCONT:
            self._stop_signal = None
            self._continued_at = time.monotonic()

    def maybe_stop_with(self, pid: int) -> None:
        """Stop kvctl if the command has stopped, so that the shell sees the job stop.

        This requires a job control signal, or a terminal that would otherwise hang, since a program may stop
        itself. kvctl must not stop before the command, because a command that ignores Ctrl-Z still needs its
        lock renewed.
        """
        number = self._stop_signal
        if (
            number is None
            and time.monotonic() > self._continued_at + _CONTINUE_WITHIN_S
            and _is_in_foreground()
        ):
            number = signal.SIGTSTP
        with suppress(psutil.Error):
            if number is not None and psutil.Process(pid).status() == psutil.STATUS_STOPPED:
                self._stop_signal = None
                signal.signal(number, signal.SIG_DFL)
                signal.raise_signal(number)
                signal.signal(number, self._on_signal)


def exit_like(returncode: int) -> NoReturn:
    """Exit with the command's exit code, or with 128 plus the number of the signal that killed it."""
    if returncode == -signal.SIGINT and _is_in_foreground():
        # After Ctrl-C, bash aborts a script only if the child that it waits for has died of SIGINT.
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.raise_signal(signal.SIGINT)
    raise SystemExit(returncode if returncode >= 0 else 128 - returncode)


def _is_in_foreground() -> bool:
    with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False
