"""Tests that the systemd sandbox always cleans up after itself and explains why it cannot run."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.harness import until
from tests.support.source_files import ROOT
from tests.systemd.sandbox import requirements
from tests.systemd.sandbox.machine import Machine, control_groups_of, remove_leftovers

TIMEOUT_S = 10.0
CREATOR = """
import sys, time
from pathlib import Path
from tests.systemd.sandbox.machine import Machine
from tests.systemd.sandbox.network import Network
network, machine = Network(), Machine(Path(sys.argv[1]), Path(sys.argv[2]))
network.attach(machine, 1)
print(machine.pid, flush=True)
time.sleep(1000)
"""


def test_machine_exits_when_its_creator_is_killed(installed: Path, tmp_path: Path) -> None:
    """No handler runs after SIGKILL. The kernel stops the machine, and the next one removes its cgroups."""
    command = [sys.executable, "-c", CREATOR, str(installed), str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT) as creator:
        assert creator.stdout is not None
        systemd = Path(f"/proc/{int(creator.stdout.readline())}")
        assert systemd.exists()
        creator.kill()
        until(lambda: not systemd.exists(), what="the exit of the machine")
        # The creator is a zombie and keeps its PID, so concurrent tests do not remove its cgroups.
        assert len(control_groups_of(creator.pid)) == 1
    remove_leftovers()
    assert control_groups_of(creator.pid) == []


def host_mounts() -> list[str]:
    """Return the mounts, without those of `small_file_system`, which other tests use at the same time."""
    lines = Path("/proc/self/mounts").read_text().splitlines()
    return [line for line in lines if "/kvnode-tmpfs-" not in line]


def test_halted_machine_leaves_no_process_mount_or_cgroup(installed: Path, tmp_path: Path) -> None:
    mounts = host_mounts()
    before = control_groups_of(os.getpid())
    with Machine(installed, tmp_path) as machine:
        assert len(control_groups_of(os.getpid())) == len(before) + 1
        systemd = Path(f"/proc/{machine.pid}")
        machine.halt()
    assert not systemd.exists()
    assert host_mounts() == mounts
    assert not list(tmp_path.iterdir())
    assert control_groups_of(os.getpid()) == before


def test_skip_reason_names_the_missing_requirement(installed: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(requirements.PROGRAMS, "nodebian", ("noprogram",))
    assert requirements.skip_reason.__wrapped__() == "needs noprogram from the Debian package nodebian"
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert requirements.skip_reason.__wrapped__() == "needs root, for namespaces and mounts"
