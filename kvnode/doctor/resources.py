"""Checks the limit of open files and the available memory against what the node may need.

For a running node, the checks read the limits of its process. Otherwise they use the doctor's own limits,
which may differ from those of the service.
"""

from __future__ import annotations

import re
import resource
from collections.abc import Iterator
from pathlib import Path

import kvwire.core.limits
from kvcommon import portable
from kvnode import limits
from kvnode.config.settings import Config
from kvnode.doctor.finding import Finding, format_size, ok, problem, skipped, warning
from kvnode.doctor.target import Target
from kvnode.memory_budget import SIZE_BYTES_ADVISED, SIZE_BYTES_MIN

FILES = "open files"
MEMORY = "memory"
OWN_FILES = 128
"""A generous estimate of the open files other than connections: WAL segments, store, snapshots and event
loops.
"""
PEER_CONNECTIONS = 4
"""The connections per peer: one in each direction for heartbeats, and one in each for all other traffic."""


def files_needed(config: Config) -> tuple[int, int]:
    """Return the file descriptors that a node needs with no clients and with the most clients it admits."""
    least = OWN_FILES + PEER_CONNECTIONS * (len(config.cluster.addresses) - 1)
    scrapers = limits.METRICS_CONNECTIONS_MAX if config.metrics.listen else 0
    return least, least + kvwire.core.limits.CONNECTIONS_MAX + scrapers


def check_files(target: Target, proc: Path = portable.PROC) -> list[Finding]:
    """Check the limit of open files against what the node may need."""
    limit = None
    scope = "in this shell; a service has its own limit, LimitNOFILE="
    if target.pid:
        try:
            limit = soft_limit((proc / str(target.pid) / "limits").read_text())
            scope = f"of process {target.pid}"
        except OSError:
            scope = f"in this shell; this user cannot read the limits of process {target.pid}"
    if limit is None:
        limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return [assess_file_limit(limit, scope, *files_needed(target.config))]


def assess_file_limit(limit: int, scope: str, least: int, most: int) -> Finding:
    """Return the finding for a limit of open files. `scope` says where the limit applies.

    Below `least` the node may fail to open a WAL segment and stop. Below `most` it may only reject clients.
    """
    what = f"at most {'unlimited' if limit < 0 else limit} ({scope})"
    advice = "Set LimitNOFILE=65536 in the unit, or `ulimit -n 65536` before the node starts"
    if 0 <= limit < least:
        found = (
            f"{what}; the node needs {least} without any clients, and stops if it cannot open the next "
            "WAL segment"
        )
        return problem(FILES, found, advice)
    if 0 <= limit < most:
        found = f"{what}; with the maximum number of connections, the node needs up to {most}"
        return warning(FILES, found, advice)
    return ok(FILES, f"{what}, enough for {most}")


def soft_limit(text: str) -> int:
    """Return the soft limit of open files from the text of /proc/PID/limits, or -1 if it is unlimited."""
    match = re.search(r"^Max open files\s+(\S+)", text, re.MULTILINE)
    if match is None:
        raise OSError("the limits of the process have no entry for open files")
    return -1 if match[1] == "unlimited" else int(match[1])


def memory_needed(config: Config) -> tuple[int, int]:
    """Return the bytes that any node needs, and those that it needs with full buffers."""
    # The doctor's own process takes a part of a control group's memory.
    return SIZE_BYTES_MIN, (config.node.memory_bytes or SIZE_BYTES_ADVISED) * 7 // 8


def check_memory(
    target: Target, proc: Path = portable.PROC, cgroups: Path = portable.CGROUPS
) -> list[Finding]:
    """Check the memory available on the host and in the cgroup. The node's own memory counts as available."""
    least, most = memory_needed(target.config)
    try:
        available = _available(proc)
        where = "on this host"
        own = _resident(proc, target.pid)
        for headroom, group in _cgroup_headroom(proc, cgroups, target.pid):
            if headroom < available:
                available = headroom
                where = f"in control group {group}"
    except (OSError, ValueError) as error:
        return [skipped(MEMORY, f"cannot be read: {error}")]
    return [assess_memory(available + own, where, least, most)]


def assess_memory(available: int, where: str, least: int, most: int) -> Finding:
    """Return the finding for the available memory."""
    what = f"{format_size(available)} available {where}"
    if available < least:
        return problem(MEMORY, f"{what}, but a node needs {format_size(least)}", "Add memory")
    if available < most:
        found = f"{what}; under heavy load, the node may need {format_size(most)} or more"
        return warning(MEMORY, found, "Add memory, or set node.memory_bytes to what is available")
    return ok(MEMORY, what)


def _available(proc: Path) -> int:
    match = re.search(r"^MemAvailable:\s+(\d+) kB", (proc / "meminfo").read_text(), re.MULTILINE)
    if match is None:
        raise ValueError(f"{proc}/meminfo has no MemAvailable")
    return int(match[1]) * 1024


def _resident(proc: Path, pid: int) -> int:
    if not pid:
        return 0
    match = re.search(r"^VmRSS:\s+(\d+) kB", (proc / str(pid) / "status").read_text(), re.MULTILINE)
    return int(match[1]) * 1024 if match else 0


def _cgroup_headroom(proc: Path, cgroups: Path, pid: int) -> Iterator[tuple[int, str]]:
    """Yield the free bytes and name of each limited cgroup (v2 only) of process `pid`, or of this process if
    0.
    """
    lines = (proc / (str(pid) if pid else "self") / "cgroup").read_text().splitlines()
    group = next((line.removeprefix("0::") for line in lines if line.startswith("0::")), "")
    parts = [part for part in group.split("/") if part]
    for length in range(len(parts), 0, -1):
        name = "/".join(parts[:length])
        try:
            limit = (cgroups / name / "memory.max").read_text().strip()
            if limit != "max":
                yield max(0, int(limit) - _in_use(cgroups / name)), f"/{name}"
        except OSError:
            continue


def _in_use(group: Path) -> int:
    """Return the memory of a cgroup that cannot be reclaimed, which is its usage without the page cache."""
    files = re.findall(r"^(?:in)?active_file (\d+)$", (group / "memory.stat").read_text(), re.MULTILINE)
    return int((group / "memory.current").read_text()) - sum(map(int, files))
