"""The supervisor process, which starts the command of `kvctl lock` and terminates all its descendants.

    kvctl           holds the lock; sends lease deadlines to the supervisor and signals to the relay
      supervisor    has its own session, so it survives when kvctl's process group is stopped or killed
        command     in kvctl's process group, so the terminal and job control work as in a direct run
        relay       in kvctl's process group; forwards the signals that only kvctl received

On Linux the supervisor is a subreaper: every orphaned descendant becomes its child, whatever its process
group or session. On other systems the supervisor polls the process tree, and misses a process that starts
and is orphaned between two polls.
"""

from __future__ import annotations

import errno
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from multiprocessing.connection import Connection, wait
from typing import NamedTuple, NoReturn

import psutil

from kvcommon.portable import become_subreaper, boot_time, die_with_parent

POLL_INTERVAL_S = 0.05
DRAIN_S = 0.5
"""The time for descendants to exit after the command. `exec > >(tee log)` needs it for the last lines."""
RELAY_DELAY_S = 0.02
"""The time for the relay's copy of a signal to arrive. systemd signals processes one after another."""
GROUP_SIGNAL_AGE_S_MAX = 1.0
FORWARDED = signal.valid_signals() - {
    signal.SIGKILL,
    signal.SIGSTOP,
    # These report an event in the receiving process itself.
    signal.SIGCHLD,
    signal.SIGPIPE,
    signal.SIGXFSZ,
    signal.SIGSEGV,
    signal.SIGBUS,
    signal.SIGFPE,
    signal.SIGILL,
    signal.SIGTRAP,
    signal.SIGSYS,
}
STOP_SIGNALS = (signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU)


class Command(NamedTuple):
    """A program to run, and the process state that it inherits."""

    path: str
    arguments: list[bytes]
    environment: dict[bytes, bytes]
    descriptors: list[int]
    """The open file descriptors above 2."""
    ignored_signals: set[int]
    blocked_signals: set[int]


class Outcome(NamedTuple):
    """The result of a command."""

    returncode: int
    """The exit code, or the negated number of the signal that killed the command."""
    expired: bool
    """True if the deadline passed while the command was running."""


def descendants(known: Iterable[psutil.Process] = ()) -> set[psutil.Process]:
    """Return the descendants of this process, and the `known` processes that still exist."""
    return {
        *psutil.Process().children(recursive=True),
        *(process for process in known if process.is_running()),
    }


def signal_all(processes: Iterable[psutil.Process], number: int) -> None:
    """Send a signal to each process that still exists and that this user may signal."""
    for process in processes:
        with suppress(psutil.NoSuchProcess, psutil.AccessDenied):
            process.send_signal(number)


def release_descriptors(command: Command) -> None:
    """Close this process's copies of the command's files except stderr, so the command can close a pipe."""
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in (0, 1, *command.descriptors):
        os.dup2(null, descriptor)


def supervise(
    command: Command,
    deadline: float,
    grace_s: float,
    results_fd: int,
    signals_fd: int,
    deadlines: Connection[float, float],
) -> None:
    """Run the command and wait until all its descendants have exited.

    The process must have started with all forwarded signals blocked.

    Args:
        command: The command to run.
        deadline: The time on the clock `boot_time` at which all descendants receive SIGTERM.
        grace_s: The seconds between SIGTERM and SIGKILL.
        results_fd: A pipe that receives the command's process id, and later its `Outcome`.
        signals_fd: A pipe that delivers one byte for each signal that kvctl receives.
        deadlines: A pipe that delivers new deadlines. When it closes, kvctl has died and all descendants
            receive SIGKILL.
    """
    for descriptor in (deadlines.fileno(), results_fd, signals_fd):
        os.set_inheritable(descriptor, False)
    results = Connection(results_fd, readable=False)
    is_subreaper = become_subreaper()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    gate, opener = os.pipe()
    pid = _fork(lambda: _execute(command, gate), close=opener)
    relay = _fork(lambda: _relay(command, pid, signals_fd, results_fd), close=opener)
    os.setsid()
    # The command starts only now, when a signal to kvctl's process group can no longer kill the supervisor.
    if boot_time() < deadline:
        os.write(opener, b"\n")
    release_descriptors(command)
    with suppress(BrokenPipeError):
        results.send(pid)
    outcome = _Supervisor(pid, relay, deadline, grace_s, is_subreaper).run(deadlines)
    with suppress(BrokenPipeError):
        results.send(outcome)


class _Supervisor:
    """The state of one command, from its start until its last descendant is gone."""

    def __init__(self, pid: int, relay: int, deadline: float, grace_s: float, is_subreaper: bool) -> None:
        self._pid = pid
        self._relay = psutil.Process(relay)
        self._terminate_at = deadline
        self._grace_s = grace_s
        self._is_subreaper = is_subreaper
        self._returncode: int | None = None
        self._expired = False
        self._is_terminating = False
        self._known: set[psutil.Process] = set()

    def run(self, deadlines: Connection[float, float]) -> Outcome:
        """Follow the deadlines, and return when no descendant is left."""
        wakeup, waker = os.pipe()
        os.set_blocking(waker, False)
        signal.set_wakeup_fd(waker, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCHLD})
        while self._reap() or self._known:
            ready = wait([wakeup] if deadlines.closed else [wakeup, deadlines], POLL_INTERVAL_S)
            if wakeup in ready:
                os.read(wakeup, 4096)
            self._receive(deadlines)
            self._enforce()
        assert self._returncode is not None
        return Outcome(self._returncode, self._expired)

    def _reap(self) -> bool:
        """Collect the children that have exited. Return True if any child is left."""
        try:
            while (child := os.waitpid(-1, os.WNOHANG))[0]:
                if child[0] == self._pid and self._returncode is None:
                    self._returncode = os.waitstatus_to_exitcode(child[1])
                    self._terminate_at = min(self._terminate_at, boot_time() + DRAIN_S)
                    signal_all([self._relay], signal.SIGKILL)
        except ChildProcessError:
            return False
        return True

    def _receive(self, deadlines: Connection[float, float]) -> None:
        try:
            while not deadlines.closed and deadlines.poll():
                deadline = deadlines.recv()
                is_ending = self._is_terminating or self._returncode is not None
                self._terminate_at = min(self._terminate_at, deadline) if is_ending else deadline
        except EOFError:
            deadlines.close()
            self._terminate_at = boot_time() - self._grace_s

    def _enforce(self) -> None:
        overdue_s = boot_time() - self._terminate_at
        if overdue_s >= 0 or not self._is_subreaper:
            self._known = descendants(self._known)
        if overdue_s < 0:
            return
        self._expired |= self._returncode is None
        if overdue_s >= self._grace_s:
            signal_all(self._known, signal.SIGKILL)
        elif not self._is_terminating:
            signal_all(self._known, signal.SIGTERM)
            # A stopped process handles SIGTERM only after it continues.
            signal_all(self._known, signal.SIGCONT)
        self._is_terminating = True


def _fork(work: Callable[[], None], close: int) -> int:
    """Run `work` in a child that closes descriptor `close` and dies with the supervisor. Return its pid."""
    pid = os.fork()
    if pid == 0:
        try:
            die_with_parent()
            os.close(close)
            work()
        finally:
            os._exit(126)
    return pid


def _execute(command: Command, gate: int) -> None:
    """Wait until the gate opens, then replace this process with the command."""
    if not os.read(gate, 1):
        return
    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        signal.signal(number, signal.SIG_IGN if number in command.ignored_signals else signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, command.blocked_signals)
    try:
        _exec(command)
    except OSError as error:
        print(f"kvctl: cannot run {command.path}: {error.strerror}", file=sys.stderr, flush=True)
        os._exit(127 if isinstance(error, FileNotFoundError) else 126)


def _exec(command: Command) -> NoReturn:
    try:
        os.execve(command.path, command.arguments, command.environment)
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
    # POSIX runs a script without a shebang line in the shell.
    os.execve("/bin/sh", [b"sh", os.fsencode(command.path), *command.arguments[1:]], command.environment)


def _relay(command: Command, pid: int, signals_fd: int, results_fd: int) -> None:
    """Forward kvctl's signals to the command, except those that the command has received itself.

    A process cannot tell whether a signal was sent to it or to its whole group. A signal that both kvctl and
    the relay receive went to the group, so it has reached the command if the command is still a member.
    """
    os.close(results_fd)
    release_descriptors(command)
    received: list[tuple[int, float]] = []
    for forwarded in FORWARDED:
        signal.signal(forwarded, lambda number, _: received.append((number, boot_time())))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED)
    while numbers := os.read(signals_fd, 4096):
        time.sleep(RELAY_DELAY_S)
        # Pending signals coalesce, so kvctl may report fewer than the relay saw. The surplus must not hide
        # later signals.
        while received and received[0][1] < boot_time() - GROUP_SIGNAL_AGE_S_MAX:
            del received[0]
        for number in numbers:
            copy = next((entry for entry in received if entry[0] == number), None)
            if copy is not None:
                received.remove(copy)
            elif number in STOP_SIGNALS and any(entry[0] == signal.SIGCONT for entry in received):
                # SIGCONT discards a pending stop signal, so a late relay has no copy. The job must not stop
                # again.
                continue
            with suppress(ProcessLookupError, PermissionError):
                if copy is None or os.getpgid(pid) != os.getpgrp():
                    os.kill(pid, number)
