"""Processes are known by more than their pid, and end as told."""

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
from kvctl.playground.process import ProcessId, ProcessState
from tests.support.harness import until

Spawn = Callable[..., ProcessId]


@pytest.fixture
def spawn(tmp_path: Path) -> Iterator[Spawn]:
    """Starts shell commands, and ends what is left of them."""
    started: list[ProcessId] = []

    def start(command: str) -> ProcessId:
        started.append(process.spawn(["/bin/sh", "-c", command], cwd=tmp_path, log_path=tmp_path / "log"))
        return started[-1]

    yield start
    for one in started:
        process.send_signal(one, signal.SIGKILL)
        assert process.wait_gone(one, 60.0)


def test_process_started_runs_detached_in_its_own_session(spawn: Spawn) -> None:
    """A daemon gets a session of its own, so that the terminal's signals do not reach it."""
    started = spawn("exec sleep 60")
    assert process.state_of(started) is ProcessState.RUNNING
    assert os.getsid(started.pid) == started.pid


def test_process_output_is_appended_to_the_log(spawn: Spawn, tmp_path: Path) -> None:
    """Both outputs of all its lives end up in one file."""
    for word in ("first", "second"):
        assert process.wait_gone(spawn(f"echo {word}; echo {word} >&2"), 60.0)
    assert (tmp_path / "log").read_text().split() == ["first", "first", "second", "second"]


def test_process_killed_is_gone_and_leaves_no_zombie(spawn: Spawn) -> None:
    """After SIGKILL the process is gone for us, and collected."""
    started = spawn("exec sleep 60")
    assert process.send_signal(started, signal.SIGKILL)
    assert process.wait_gone(started, 60.0)
    assert not psutil.pid_exists(started.pid)
    assert not process.send_signal(started, signal.SIGKILL)


def test_process_paused_and_resumed_is_seen_as_such(spawn: Spawn) -> None:
    """SIGSTOP and SIGCONT show in the state that the kernel reports."""
    started = spawn("exec sleep 60")
    process.send_signal(started, signal.SIGSTOP)
    assert process.wait_state(started, ProcessState.PAUSED, 60.0)
    process.send_signal(started, signal.SIGCONT)
    assert process.wait_state(started, ProcessState.RUNNING, 60.0)


def test_pid_recycled_by_another_process_is_never_signalled(spawn: Spawn) -> None:
    """The same pid with another start time is a stranger: it counts as gone and survives a SIGKILL meant for its forerunner."""
    stranger = spawn("exec sleep 60")
    forerunner = replace(stranger, start_ticks=stranger.start_ticks - 1)
    assert process.state_of(forerunner) is ProcessState.GONE
    assert not process.send_signal(forerunner, signal.SIGKILL)
    assert process.wait_gone(forerunner, 0.0)
    assert process.state_of(stranger) is ProcessState.RUNNING


def test_pid_from_before_a_reboot_is_never_signalled(spawn: Spawn) -> None:
    """Start times of another boot mean nothing, even when pid and start time happen to agree."""
    stranger = spawn("exec sleep 60")
    assert not process.send_signal(replace(stranger, boot_id="another boot"), signal.SIGKILL)
    assert process.state_of(stranger) is ProcessState.RUNNING


def test_process_whose_first_thread_is_dead_is_not_gone(spawn: Spawn, tmp_path: Path) -> None:
    """It looks like a zombie, but its other threads still hold its files and ports: a restart would find them taken."""
    started = spawn(f"exec {sys.executable} -S {Path(__file__).with_name('headless.py')}")
    until(
        lambda: psutil.Process(started.pid).status() == psutil.STATUS_ZOMBIE,
        what="the end of the first thread",
    )
    assert process.state_of(started) is ProcessState.RUNNING
    assert not process.wait_gone(started, 0.02)
    assert process.send_signal(started, signal.SIGKILL)
    assert process.wait_gone(started, 60.0)


def test_wait_gone_returns_false_when_the_time_is_up(spawn: Spawn) -> None:
    """Waiting for a process that does not end is bounded."""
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
    """Setting the clock moves the boot time that Linux reports, and with it psutil's `create_time` of every process."""
    started = spawn("exec sleep 60")
    created_at = psutil.Process(started.pid).create_time()
    booted_at = psutil.boot_time()
    monkeypatch.setattr("psutil._pslinux.boot_time", lambda: booted_at + 3600)
    assert psutil.Process(started.pid).create_time() == pytest.approx(created_at + 3600, abs=1)
    assert process.state_of(started) is ProcessState.RUNNING
