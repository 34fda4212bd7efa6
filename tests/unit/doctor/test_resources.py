"""Tests for the doctor's checks of the open file limit and the available memory."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kvnode.doctor.finding import Severity
from kvnode.doctor.resources import (
    assess_file_limit,
    assess_memory,
    check_files,
    check_memory,
    files_needed,
    memory_needed,
    soft_limit,
)
from tests.support.doctor_targets import make_config, make_target

MIB = 1024**2
LIMITS = """\
Limit                     Soft Limit           Hard Limit           Units
Max processes             128000               128000               processes
Max open files            {}                1048576              files
"""


def fake_proc(
    path: Path, pid: str, limits: str = "1024", available_kib: int = 4 * 1024 * 1024, group: str = "0::/"
) -> Path:
    """Create the files of /proc that the checks read, in the kernel's format, and return `path`."""
    (path / pid).mkdir(parents=True)
    (path / "meminfo").write_text(f"MemTotal:  8000000 kB\nMemAvailable: {available_kib} kB\n")
    (path / pid / "limits").write_text(LIMITS.format(limits))
    (path / pid / "status").write_text("Name:\tkvnode\nVmRSS:\t  102400 kB\n")
    (path / pid / "cgroup").write_text(f"{group}\n")
    return path


def test_files_needed_depend_on_connections_and_members() -> None:
    """The minimum assumes no clients. The maximum assumes all allowed client and metrics connections."""
    assert files_needed(make_config()) == (128 + 2 * 4, 128 + 2 * 4 + 8192)
    assert files_needed(make_config(metrics__listen="127.0.0.1:0"))[1] == 128 + 2 * 4 + 8192 + 64


@pytest.mark.parametrize(
    ("limit", "severity"),
    [
        (100, Severity.PROBLEM),
        (135, Severity.PROBLEM),
        (1024, Severity.WARNING),
        (65536, Severity.OK),
        (-1, Severity.OK),
    ],
)
def test_open_file_limit_determines_severity(limit: int, severity: Severity) -> None:
    """Too few for an idle node is a problem, too few for all clients a warning. -1 means unlimited."""
    assert assess_file_limit(limit, "in this shell", *files_needed(make_config())).severity == severity


def test_file_limit_is_read_from_the_running_node(tmp_path: Path) -> None:
    (found,) = check_files(make_target(tmp_path, pid=17), fake_proc(tmp_path / "proc", "17"))
    assert (found.severity, "at most 1024 (of process 17)" in found.found) == (Severity.WARNING, True)
    (own,) = check_files(make_target(tmp_path, pid=os.getpid()))
    assert f"(of process {os.getpid()})" in own.found
    assert soft_limit(LIMITS.format("unlimited")) == -1


def test_file_limit_falls_back_to_the_shell_if_the_process_is_unreadable(tmp_path: Path) -> None:
    (found,) = check_files(make_target(tmp_path, pid=17), tmp_path)
    assert "in this shell; this user cannot read the limits of process 17" in found.found


def test_memory_needed_follows_the_budget() -> None:
    assert memory_needed(make_config()) == (128 * MIB, 448 * MIB)
    assert memory_needed(make_config(node__memory_bytes="256MiB")) == (128 * MIB, 224 * MIB)


@pytest.mark.parametrize(
    ("available", "severity"), [(100, Severity.PROBLEM), (400, Severity.WARNING), (500, Severity.OK)]
)
def test_available_memory_determines_severity(available: int, severity: Severity) -> None:
    """Less than the minimum is a problem, and less than the worst case is a warning."""
    assert assess_memory(available * MIB, "of this host", *memory_needed(make_config())).severity == severity


def test_memory_used_by_the_running_node_counts_as_available(tmp_path: Path) -> None:
    proc = fake_proc(tmp_path / "proc", "17", available_kib=300 * 1024)
    (found,) = check_memory(make_target(tmp_path, pid=17), proc, tmp_path)
    assert found.found.startswith("400 MiB available on this host")


def test_cgroup_limit_caps_the_available_memory(tmp_path: Path) -> None:
    """The tightest limit among the process's cgroups applies, and the page cache counts as reclaimable."""
    for name, limit, used in (
        ("system.slice", "max", 0),
        ("system.slice/kvnode@n1.service", str(350 * MIB), 50 * MIB),
    ):
        group = tmp_path / "cgroup" / name
        group.mkdir(parents=True)
        (group / "memory.max").write_text(f"{limit}\n")
        (group / "memory.current").write_text(f"{used + 30 * MIB}\n")
        (group / "memory.stat").write_text(
            f"anon 5\ninactive_file {20 * MIB}\nactive_file {10 * MIB}\nfile 7\n"
        )
    proc = fake_proc(tmp_path / "proc", "17", group="0::/system.slice/kvnode@n1.service")
    (found,) = check_memory(make_target(tmp_path, pid=17), proc, tmp_path / "cgroup")
    assert found.found.startswith("400 MiB available in control group /system.slice/kvnode@n1.service")
    assert found.severity == Severity.WARNING


def test_real_memory_statistics_can_be_read(tmp_path: Path) -> None:
    (found,) = check_memory(make_target(tmp_path))
    assert found.severity != Severity.SKIPPED
    (unknown,) = check_memory(make_target(tmp_path), tmp_path)
    assert unknown.severity == Severity.SKIPPED
