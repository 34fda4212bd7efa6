"""Tests of how the playground starts, identifies and signals processes."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from kvctl.playground import process
from kvctl.playground.files import ProcessId
from kvctl.playground.process import ProcessState
from tests.support.harness import until

Spawn = Callable[..., ProcessId]


@pytest.fixture
def spawn(tmp_path: Path) -> Iterator[Spawn]:
    """Return a function that starts shell commands, and kill the remaining processes after the test."""
    started: list[ProcessId] = []

    def start(command: str) -> ProcessId:
        started.append(process.spawn(["/bin/sh", "-c", command], cwd=tmp_path, log_path=tmp_path / "log"))
        return started[-1]

    yield start
    for process_id in started:
        process.send_signal(process_id, signal.SIGKILL)
        assert process.wait_gone(process_id, 60.0)


def test_spawned_process_runs_in_its_own_session(spawn: Spawn) -> None:
    """A separate session keeps the terminal's signals from reaching the daemon."""
    started = spawn("exec sleep 60")
    assert process.state_of(started) is ProcessState.RUNNING
    assert os.getsid(started.pid) == started.pid


def test_stdout_and_stderr_of_every_run_are_appended_to_the_log(spawn: Spawn, tmp_path: Path) -> None:
    for word in ("first", "second"):
        assert process.wait_gone(spawn(f"echo {word}; echo {word} >&2"), 60.0)
    assert (tmp_path / "log").read_text().split() == ["first", "first", "second", "second"]


def test_killed_process_is_reaped(spawn: Spawn) -> None:
    started = spawn("exec sleep 60")
    assert process.send_signal(started, signal.SIGKILL)
    assert process.wait_gone(started, 60.0)
    assert not psutil.pid_exists(started.pid)
    assert not process.send_signal(started, signal.SIGKILL)


def test_process_state_reflects_sigstop_and_sigcont(spawn: Spawn) -> None:
    started = spawn("exec sleep 60")
    process.send_signal(started, signal.SIGSTOP)
    assert process.wait_state(started, ProcessState.PAUSED, 60.0)
    process.send_signal(started, signal.SIGCONT)
    assert process.wait_state(started, ProcessState.RUNNING, 60.0)


def test_pid_recycled_by_another_process_is_never_signalled(spawn: Spawn) -> None:
    """A process with the same pid but a different start time is a different process."""
    unrelated = spawn("exec sleep 60")
    predecessor = replace(unrelated, start_ticks=unrelated.start_ticks - 1)
    assert process.state_of(predecessor) is ProcessState.GONE
    assert not process.send_signal(predecessor, signal.SIGKILL)
    assert process.wait_gone(predecessor, 0.0)
    assert process.state_of(unrelated) is ProcessState.RUNNING


def test_pid_from_before_a_reboot_is_never_signalled(spawn: Spawn) -> None:
    """Start times from different boots are not comparable, so a matching pid and start time prove nothing."""
    unrelated = spawn("exec sleep 60")
    assert not process.send_signal(replace(unrelated, boot_id="another boot"), signal.SIGKILL)
    assert process.state_of(unrelated) is ProcessState.RUNNING


def test_process_whose_main_thread_exited_is_still_running(spawn: Spawn, tmp_path: Path) -> None:
    """The process looks like a zombie, but its other threads still hold the files and ports that a restart
    needs.
    """
    started = spawn(f"exec {sys.executable} -S {Path(__file__).with_name('headless.py')}")
    until(
        lambda: psutil.Process(started.pid).status() == psutil.STATUS_ZOMBIE,
        what="the exit of the main thread",
    )
    assert process.state_of(started) is ProcessState.RUNNING
    assert not process.wait_gone(started, 0.02)
    assert process.send_signal(started, signal.SIGKILL)
    assert process.wait_gone(started, 60.0)


def test_process_without_a_boot_id_is_recognized_by_its_lock(
    spawn: Spawn, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The second process stands for one that has received the pid of the first."""
    monkeypatch.setattr(process, "boot_id", str)
    first = spawn("exec sleep 60")
    assert process.send_signal(first, signal.SIGKILL)
    assert process.wait_gone(first, 60.0)
    assert not psutil.pid_exists(first.pid)
    second = spawn("exec sleep 60")
    assert not process.send_signal(replace(first, pid=second.pid), signal.SIGKILL)
    assert process.state_of(second) is ProcessState.RUNNING
    assert list(tmp_path.glob("*.lock")) == [Path(second.lock_path)]


def test_wait_gone_returns_false_on_timeout(spawn: Spawn) -> None:
    assert not process.wait_gone(spawn("exec sleep 3600"), 0.02)


def test_process_is_signalled_by_a_python_without_pidfds(
    spawn: Spawn, monkeypatch: pytest.MonkeyPatch
) -> None:
    """conda-forge's Python 3.15 has neither function, and no Python has them outside Linux."""
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    monkeypatch.delattr(signal, "pidfd_send_signal", raising=False)
    started = spawn("exec sleep 60")
    assert process.send_signal(started, signal.SIGKILL)
    assert process.wait_gone(started, 60.0)


def test_process_is_still_recognized_after_the_system_clock_was_set(
    spawn: Spawn, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Setting the clock changes the boot time that Linux reports, and with it psutil's `create_time`."""
    started = spawn("exec sleep 60")
    created_at = psutil.Process(started.pid).create_time()
    booted_at = psutil.boot_time()
    monkeypatch.setattr("psutil._pslinux.boot_time", lambda: booted_at + 3600)
    assert psutil.Process(started.pid).create_time() == pytest.approx(created_at + 3600, abs=1)
    assert process.state_of(started) is ProcessState.RUNNING
