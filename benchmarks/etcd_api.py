"""Send the same requests of etcd's API to a kvnode keyspace and to etcd, in turns.

The workloads are the core workloads of `make bench`. The exit code is 1 if the geometric mean of the
throughput ratios is below 1, or if a workload is below 0.6. With `--disk`, the script overwrites 1,000 keys a
million times instead, and shows how the disk use of both systems grows.

Example:
    make wheel-venv
    ETCD=/usr/bin/etcd .venv/bin/python benchmarks/etcd_api.py --python .venv-wheel/bin/python
"""

from __future__ import annotations

import argparse
import os
import statistics
import sys
from contextlib import closing
from dataclasses import replace

from comparison import Clusters, measure_workload
from measure import end_cleanly, machine, verdict
from systems import PUT_STRONG, Etcd, KvnodeKeyspace, System, etcd_program
from workloads import VALUE, WORKLOADS

MEAN_RATIO_MIN = 1.0
RATIO_MIN = 0.6
OVERWRITES = 1_000_000
GROWTH_MAX = 1.1
"""Disk use has levelled off if the last quarter of the overwrites raises it by less than this factor."""


def compare_throughput(clusters: Clusters, only: str, rounds: int, seconds: float) -> int:
    """Print a row for each workload, and return the exit code."""
    workloads = [workload for workload in WORKLOADS if workload.group == "core" and only in workload.name]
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


def main() -> int:
    """Run the benchmark and return the exit code."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--python", type=os.path.abspath, default=sys.executable, help="the interpreter that runs the nodes"
    )
    parser.add_argument("--only", default="", help="run only the workloads whose name contains this text")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--disk", action="store_true", help="measure the disk use instead of the throughput")
    arguments = parser.parse_args()
    etcd = etcd_program() or sys.exit("etcd was not found; install it, or set ETCD to its path")
    end_cleanly()
    print(machine())
    if not arguments.disk:
        with closing(Clusters([arguments.python], etcd)) as clusters:
            return compare_throughput(clusters, arguments.only, arguments.rounds, arguments.seconds)
    with closing(KvnodeKeyspace([arguments.python])) as keyspace:
        sizes = disk_use_mib(keyspace)
    with closing(Etcd(etcd)) as other:
        disk_use_mib(other)
    return verdict({"kvnode's disk use has levelled off": sizes[-1] < GROWTH_MAX * sizes[-2]})


if __name__ == "__main__":
    sys.exit(main())
