"""Helpers shared by the benchmarks: resource usage of nodes, a steady load, and result formatting."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import platform
import random
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from kvclient import AsyncClient
from kvctl.playground.cluster import Playground

CLOCK_TICKS = os.sysconf("SC_CLK_TCK")


def interpreter(python: str) -> list[str]:
    """Return the command that starts an interpreter from any directory."""
    # With -I, a checkout on PYTHONPATH cannot shadow the kvnode that is installed for the interpreter.
    return [os.path.abspath(shutil.which(python) or python), "-I"]


class Usage(NamedTuple):
    """The cumulative CPU time of each node's process at one point in time."""

    at_s: float
    cpu_s: dict[str, float]

    def cores_since(self, before: Usage) -> dict[str, float]:
        """Return the average number of cores that each process has used since `before`."""
        seconds = self.at_s - before.at_s
        return {
            name: (cpu - before.cpu_s[name]) / seconds
            for name, cpu in self.cpu_s.items()
            if name in before.cpu_s
        }


def process_cpu_s(pid: int) -> float:
    """Read the user and system time of a process from /proc."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / CLOCK_TICKS


def process_memory_mib(pid: int) -> dict[str, float]:
    """Return the resident, private (anonymous), file-mapped and peak memory of a process in MiB."""
    lines = dict(
        line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines() if ":" in line
    )
    fields = {"resident": "VmRSS", "private": "RssAnon", "mapped": "RssFile", "peak": "VmHWM"}
    return {label: round(int(lines[field].split()[0]) / 1024, 1) for label, field in fields.items()}


def usage(playground: Playground) -> Usage:
    """Read the CPU time of every running node."""
    cpu = {node.name: process_cpu_s(node.pid) for node in playground.nodes if node.pid is not None}
    return Usage(time.monotonic(), cpu)


def memory_mib(playground: Playground) -> dict[str, dict[str, float]]:
    """Return `process_memory_mib` for every running node."""
    return {node.name: process_memory_mib(node.pid) for node in playground.nodes if node.pid is not None}


def disk_mib(playground: Playground) -> dict[str, float]:
    """Return the allocated size of each node's data directory in MiB."""
    return {
        node.name: round(sum(f.stat().st_blocks for f in node.data_path.rglob("*") if f.is_file()) / 2048, 1)
        for node in playground.nodes
    }


def machine() -> str:
    """Describe the Python version, core count and load of this machine."""
    load = ", ".join(f"{value:.1f}" for value in os.getloadavg())
    return f"Python {platform.python_version()}, {os.cpu_count()} cores, load average {load}"


def summary(name: str, values: Sequence[float], unit: str) -> str:
    """Format the median, average, minimum and maximum in one line."""
    return (
        f"{name}: median {statistics.median(values):.3f} {unit}, average {statistics.fmean(values):.3f}, "
        f"min {min(values):.3f}, max {max(values):.3f} ({len(values)} values)"
    )


def verdict(claims: Mapping[str, bool]) -> int:
    """Print whether each bound holds, and return the exit code."""
    for claim, holds in claims.items():
        print(f"{'holds ' if holds else 'BROKEN'}  {claim}")
    sys.stdout.flush()
    return 0 if all(claims.values()) else 1


def kvctl(playground: Playground, *arguments: object) -> Any:
    """Run a kvctl command against the playground and return its first JSON document."""
    command = [
        sys.executable,
        "-m",
        "kvctl",
        *map(str, arguments),
        "-o",
        "json",
        "--dir",
        str(playground.directory),
    ]
    return json.JSONDecoder().raw_decode(
        subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    )[0]


async def steady_puts(
    kv: AsyncClient, until: asyncio.Future[Any], rate: float = 300, keys: int = 1_000
) -> list[float]:
    """Send strong puts of random keys in an open loop until `until` completes, and return their latencies.

    Latencies are in seconds. A failed put raises an exception.
    """
    seconds: list[float] = []

    async def put() -> None:
        began = time.monotonic()
        await kv.put(b"bench/%08d" % random.randrange(keys), bytes(100))
        seconds.append(time.monotonic() - began)

    gc.freeze()  # Keep this process's garbage collection pauses out of the tail latency.
    began = time.monotonic()
    number = 0
    async with asyncio.TaskGroup() as puts:
        while not until.done():
            puts.create_task(put())
            number += 1
            await asyncio.sleep(began + number / rate - time.monotonic())
    return seconds


def p99_ms(seconds: Sequence[float]) -> float:
    """Return the 99th percentile, in milliseconds, of durations given in seconds."""
    return sorted(seconds)[int(len(seconds) * 0.99)] * 1000


def tail_within(label: str, busy: Sequence[float], factor: float, quiet: Sequence[float]) -> dict[str, bool]:
    """Print both latency distributions, and check that the busy p99 is at most `factor` times the baseline.

    The output includes the median p99 over windows of 1,000 puts, which excludes rare events such as disk
    stalls.
    """
    for name, seconds in (("baseline", quiet), (label, busy)):
        typical = statistics.median(p99_ms(seconds[at : at + 1_000]) for at in range(0, len(seconds), 1_000))
        print(
            f"{name}: {len(seconds):,} puts; p50 {statistics.median(seconds) * 1000:.1f} ms, "
            f"p99 {p99_ms(seconds):.1f}, median p99 per 1,000 puts {typical:.1f}, "
            f"max {max(seconds) * 1000:.0f}",
            flush=True,
        )
    ratio = p99_ms(busy) / p99_ms(quiet)
    return {f"p99 {label} is {ratio:.2f} times the baseline, at most {factor:g}": ratio <= factor}
