"""Send the same requests of etcd's API to a kvnode keyspace and to etcd, in turns.

The workloads are the core workloads of `make bench`. The exit code is 1 if the geometric mean of the
throughput ratios is below 1, or if a workload is below 0.6. With `--disk`, the script overwrites 1,000 keys a
million times instead, and shows how the disk use of both systems grows. With `--past`, it lists 2,000 keys in
pages at a revision that 50,000 changes have followed, and compares the CPU time.

Example:
    make bench ARGS="etcd-api"
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from typing import Any

from benchmarks.measure import machine, process_cpu_s, verdict
from benchmarks.rounds import Clusters, measure_workload
from benchmarks.systems import PUT_STRONG, Etcd, KvnodeKeyspace, System, etcd_program
from benchmarks.workloads import VALUE, WORKLOADS
from kvapi.v1 import etcd_pb2 as pb

DEFAULTS = {"rounds": 3, "seconds": 2.0}
MEAN_RATIO_MIN = 1.0
RATIO_MIN = 0.6
OVERWRITES = 1_000_000
GROWTH_MAX = 1.1
"""Disk use has levelled off if the last quarter of the overwrites raises it by less than this factor."""
LISTED_KEYS = 2_000
PAGE_KEYS = 100
LISTS = 20
"""The lists of one measurement. The CPU time of a process has a resolution of 10 ms."""
LATER_CHANGES = 50_000
PAST_COST_MAX = 3.0
LATER_KEYS = {
    "none": [],
    "other keys": [b"events/%d" % number for number in range(1_000)],
    "the listed keys": [b"pods/%05d" % number for number in range(LISTED_KEYS)],
}
"""The keys that change after the revision of the list, in the order of the measurements."""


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
        in_keyspace = replace(workload, cluster="keyspace", variant=None)
        measured = measure_workload(in_keyspace, clusters, rounds, seconds)["rounds"]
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


def past_list_costs_ms(system: System) -> list[float]:
    """Return the leader's CPU time for one list after each kind of change in `LATER_KEYS`."""
    [address] = system.leaders([b"pods/"]).values()
    pid = system.pids[system.addresses.index(address)]
    with system.channel(address) as channel:
        txn = channel.unary_unary(
            "/etcdserverpb.KV/Txn", pb.EtcdTxnRequest.SerializeToString, pb.EtcdTxnResponse.FromString
        )
        read = channel.unary_unary(
            "/etcdserverpb.KV/Range", pb.EtcdRangeRequest.SerializeToString, pb.EtcdRangeResponse.FromString
        )

        def write(keys: list[bytes], count: int) -> int:
            puts: list[Any] = [{"request_put": {"key": key, "value": VALUE}} for key in keys]
            revision = 0
            for first in range(0, count if keys else 0, PAGE_KEYS):
                request = pb.EtcdTxnRequest(success=puts[first % len(keys) :][:PAGE_KEYS])
                revision = txn(request, timeout=60).header.revision
            return revision

        revision = write(LATER_KEYS["the listed keys"], LISTED_KEYS)
        costs = []
        for keys in LATER_KEYS.values():
            write(keys, LATER_CHANGES)
            before_s = process_cpu_s(pid)
            for _ in range(LISTS):
                request = pb.EtcdRangeRequest(
                    key=b"pods/", range_end=b"pods0", limit=PAGE_KEYS, revision=revision
                )
                while (page := read(request, timeout=60)).more:
                    request.key = page.kvs[-1].key + b"\0"
            costs.append((process_cpu_s(pid) - before_s) * 1000 / LISTS)
    return costs


def compare_past_reads(python: Sequence[str], etcd: str) -> int:
    """Print a row for each kind of later change, and return the exit code."""
    with KvnodeKeyspace(python) as keyspace:
        ours = past_list_costs_ms(keyspace)
    with Etcd(etcd) as reference:
        theirs = past_list_costs_ms(reference)
    print("| Later changes | Ratio | CPU ms per list, kvnode | CPU ms per list, etcd |")
    print("|---|---|---|---|")
    ratios = [one / other for one, other in zip(ours, theirs, strict=True)]
    for name, ratio, one, other in zip(LATER_KEYS, ratios, ours, theirs, strict=True):
        print(f"| {name} | ×{ratio:.2f} | {one:.1f} | {other:.1f} |")
    return verdict({f"no list costs more than ×{PAST_COST_MAX} of etcd's": max(ratios) <= PAST_COST_MAX})


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", default="", help="run only the workloads whose name contains this text")
    parser.add_argument("--disk", action="store_true", help="measure the disk use instead of the throughput")
    parser.add_argument("--past", action="store_true", help="measure lists at a past revision instead")


def main(options: argparse.Namespace) -> int:
    """Run the benchmark and return the exit code."""
    etcd = etcd_program() or sys.exit("This benchmark needs etcd.")
    print(machine())
    if options.past:
        return compare_past_reads(options.python, etcd)
    if not options.disk:
        with closing(Clusters(options.python, etcd)) as clusters:
            return compare_throughput(clusters, options.only, options.rounds, options.seconds)
    with KvnodeKeyspace(options.python) as keyspace:
        sizes = disk_use_mib(keyspace)
    with Etcd(etcd) as other:
        disk_use_mib(other)
    return verdict({"kvnode's disk use has levelled off": sizes[-1] < GROWTH_MAX * sizes[-2]})
