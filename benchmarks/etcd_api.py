"""Send the same requests of etcd's API to a kvnode keyspace and to etcd, in turns.

The workloads are the core workloads of `make bench`. The exit code is 1 if the geometric mean of the
throughput ratios is below 1, or if a workload is below 0.6. With `--disk`, the script overwrites 1,000 keys a
million times instead, and shows how the disk use of both systems grows.

Example:
    make bench ARGS="etcd-api"
"""

from __future__ import annotations

import argparse
import statistics
import sys
from contextlib import closing
from dataclasses import replace

from benchmarks.measure import machine, verdict
from benchmarks.rounds import Clusters, measure_workload
from benchmarks.systems import PUT_STRONG, Etcd, KvnodeKeyspace, System, etcd_program
from benchmarks.workloads import VALUE, WORKLOADS

DEFAULTS = {"rounds": 3, "seconds": 2.0}
MEAN_RATIO_MIN = 1.0
RATIO_MIN = 0.6
OVERWRITES = 1_000_000
GROWTH_MAX = 1.1
"""Disk use has levelled off if the last quarter of the overwrites raises it by less than this factor."""


def compare_throughput(clusters: Clusters, only: str, rounds: int, seconds: float) -> int:
    """Print a row for each workload, and return the exit code."""
    workloads = [workload for workload in WORKLOADS if workload.group == "core" and only in workload.name]
    if not workloads:
        sys.exit(f"no core workload of benchmarks/workloads.py has {only!r} in its name")
    for name in ("keyspace", "etcd"):
        clusters.get(name)
    print("| Workload | Ratio | Requests/s, kvnode | Requests/s, etcd | Failed, kvnode | Failed, etcd |")
    print("|---|---|---|---|---|---|")
    ratios = []
    for workload in workloads:
        measured = measure_workload(replace(workload, cluster="keyspace"), clusters, rounds, seconds)[
            "rounds"
        ]
        sides = measured["keyspace"], measured["etcd"]
        ours, theirs = (statistics.median(run["per_second"] for run in side) for side in sides)
        by_round = [one["per_second"] / other["per_second"] for one, other in zip(*sides, strict=True)]
        failed = " | ".join(str(sum(run["failed"] for run in side)) for side in sides)
        ratios.append(ours / theirs)
        ratio = f"×{ours / theirs:.2f} ({min(by_round):.2f}–{max(by_round):.2f})"
        print(f"| {workload.name} | {ratio} | {ours:,.0f} | {theirs:,.0f} | {failed} |", flush=True)
    mean = statistics.geometric_mean(ratios)
    print(f"\nThe geometric mean is ×{mean:.2f}.")
    return verdict(
        {
            f"the geometric mean is at least ×{MEAN_RATIO_MIN}": mean >= MEAN_RATIO_MIN,
            f"no workload is below ×{RATIO_MIN}": min(ratios) >= RATIO_MIN,
        }
    )


def disk_use_mib(system: System) -> list[float]:
    """Overwrite the keys, and return the disk use per node after each quarter of the writes."""
    sizes: list[float] = []
    written = 0
    while len(sizes) < 4:
        written += system.load(PUT_STRONG, 4, 64, 1.0, len(VALUE))["total"]
        if written >= (len(sizes) + 1) * OVERWRITES // 4:
            files = [path for path in system.directory.rglob("*") if path.is_file()]
            blocks = sum(path.stat().st_blocks for path in files if path.exists())
            sizes.append(blocks * 512 / 2**20 / len(system.addresses))
            print(f"{system.name}: {sizes[-1]:,.0f} MiB per node after {written:,} writes", flush=True)
    return sizes


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", default="", help="run only the workloads whose name contains this text")
    parser.add_argument("--disk", action="store_true", help="measure the disk use instead of the throughput")


def main(options: argparse.Namespace) -> int:
    """Run the benchmark and return the exit code."""
    etcd = etcd_program() or sys.exit("This benchmark needs etcd.")
    print(machine())
    if not options.disk:
        with closing(Clusters(options.python, etcd)) as clusters:
            return compare_throughput(clusters, options.only, options.rounds, options.seconds)
    with KvnodeKeyspace(options.python) as keyspace:
        sizes = disk_use_mib(keyspace)
    with Etcd(etcd) as other:
        disk_use_mib(other)
    return verdict({"kvnode's disk use has levelled off": sizes[-1] < GROWTH_MAX * sizes[-2]})
