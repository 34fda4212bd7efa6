"""Compare kvnode with etcd, write results.json, and update the charts and tables of docs/performance.md.

The same gRPC load generator (`grpcload.c`) drives both systems in alternating rounds. Trust the ratios rather
than the absolute numbers, because everything shares one machine whose speed varies. If `tools/etcd.py`
cannot provide etcd, only kvnode is measured. A run without etcd, with `--only` or with `--json` changes
neither results.json nor the documentation.

Example:
    make bench ARGS="compare --rounds 5 --seconds 2"     # more precise than the default
    make bench ARGS="compare --only 'get*' --only put"   # some of the workloads in workloads.py
    ETCD=/path/to/etcd make bench
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from benchmarks.loaders import Failed, build_grpcload
from benchmarks.measure import machine, memory_mib
from benchmarks.results import RESULTS, progress_line, sections
from benchmarks.rounds import Clusters, measure_workload
from benchmarks.systems import PUT_STRONG, Etcd, Kvnode, System, etcd_program
from benchmarks.workloads import WORKLOADS, Workload
from tools.etcd import etcd_version

DEFAULTS = {"rounds": 3, "seconds": 1.2}
VALUE_SIZE_BYTES = 64
OVERLOAD_S = 60
SERVER_PROBE = """
import importlib.util, platform
origin = importlib.util.find_spec("kvnode.protocol.raft.core").origin
print("interpreted" if origin.endswith(".py") else "compiled", "on Python", platform.python_version())
"""


def describe_run(python: Sequence[str], etcd: str | None) -> dict[str, Any]:
    """Return the date, the versions and the machine of this run."""

    def output(*command: str | Path) -> str:
        # Outside the checkout, the interpreter imports the same kvnode as the nodes do.
        return subprocess.check_output(command, text=True, cwd=tempfile.gettempdir()).strip()

    git = ["git", "-C", str(RESULTS.parent), "describe", "--always", "--dirty"]
    return {
        "day": time.strftime("%Y-%m-%d"),
        "commit": subprocess.run(git, stdout=subprocess.PIPE, text=True).stdout.strip() or "unknown",
        "kvnode": output(*python, "-c", SERVER_PROBE),
        "etcd": etcd_version(etcd) if etcd else None,
        "cores": os.cpu_count(),
        "load_average": round(os.getloadavg()[0], 2),
    }


def compare(options: argparse.Namespace, python: Sequence[str], workloads: Sequence[Workload]) -> int:
    """Measure the workloads, save and publish the results, and return the exit code."""
    etcd = etcd_program()
    should_publish = etcd is not None and not options.only and not options.json
    if should_publish:
        # Import matplotlib now, so that its absence does not surface after minutes of measuring.
        from benchmarks.publish import publish
    path = RESULTS if should_publish else options.json
    build_grpcload()
    rows: list[dict[str, Any]] = []
    results = describe_run(python, etcd) | {
        "rounds": options.rounds,
        "seconds": options.seconds,
        "rows": rows,
    }
    print(f"{machine()}; kvnode is {results['kvnode']}; etcd is {results['etcd'] or 'not installed'}")
    with closing(Clusters(python, etcd)) as clusters:
        for position, workload in enumerate(workloads):
            clusters.stop_unused(workloads[position:])
            try:
                rows.append(measure_workload(workload, clusters, options.rounds, options.seconds))
            except (Failed, grpc.RpcError) as error:
                print(f"{workload.name}: not measured: {error}", file=sys.stderr)
                continue
            print(progress_line(rows[-1]), flush=True)
            if path:
                path.write_text(json.dumps(results, indent=1) + "\n")
    generated = sections(results)
    print(*filter(None, (generated[name] for name in ("mean", "transaction-latency", "memory"))), sep="\n\n")
    if len(rows) < len(workloads):
        print("Some workloads were not measured, so the documentation is unchanged.", file=sys.stderr)
        return 1
    if should_publish:
        publish(RESULTS)
    return 0


def overload(kvnode: Kvnode, seconds: float) -> None:
    """Measure the throughput when the offered load exceeds the peak. Each call has a deadline of one second.

    The load generator is pinned to its own core, so that it does not take CPU time from the nodes.
    """
    own, *others = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {own})
    for node in kvnode.playground.nodes:
        for thread in os.listdir(f"/proc/{node.pid}/task"):
            os.sched_setaffinity(int(thread), others or {own})
    closed_loop = partial(kvnode.load, PUT_STRONG, 9, 128, seconds, VALUE_SIZE_BYTES, "-d", "1000")
    _, peak = (closed_loop()["per_second"] for _ in ("cold", "warm"))
    print(f"peak: {peak:,.0f} strong puts/s")
    terms = kvnode.terms()
    for factor, duration_s in ((1, seconds), (2, seconds), (5, OVERLOAD_S)):
        more = ("-o", str(int(peak * factor)), "-d", "1000")
        found = kvnode.load(PUT_STRONG, 12, 1_000, duration_s, VALUE_SIZE_BYTES, *more)
        rejected = found["bad"].pop("8", 0)
        other = sum(found["bad"].values())
        print(
            f"{factor}x load: {found['per_second'] / peak:4.0%} of the peak, "
            f"p99 {found['p99_us'] / 1000:.0f} ms; {rejected:,} rejected, "
            f"{found['late'] + other:,} late or unknown, {found['unsent']:,} never sent",
            flush=True,
        )
    memory = max(node_memory["private"] for node_memory in memory_mib(kvnode.playground).values())
    print(f"{kvnode.terms() - terms} elections; {memory:.0f} MiB on the largest node")
    time.sleep(5)
    again = closed_loop()["per_second"]
    print(f"5 s later: {again / peak:.0%} of the peak")


def failover(system: System, kills: int) -> list[float]:
    """Kill a key's leader repeatedly, and return the seconds until a new put succeeded each time."""
    outages = []
    key = b"bench/failover"
    request = (
        b"\x0a" + bytes([len(key)]) + key + b"\x12\x01v" + bytes.fromhex(system.tails.get(PUT_STRONG, ""))
    )
    for _ in range(kills):
        leader = system.leaders([key])[key]
        channels = [grpc.insecure_channel(address) for address in system.addresses if address != leader]
        puts = [channel.unary_unary(system.paths[PUT_STRONG]) for channel in channels]
        for put in puts:
            put(request, timeout=5)
        system.kill(leader)
        killed_at = time.monotonic()
        for attempt in range(10_000):
            try:
                puts[attempt % len(puts)](request, timeout=0.1)
                break
            except grpc.RpcError:
                time.sleep(0.005)
        outages.append(time.monotonic() - killed_at)
        for channel in channels:
            channel.close()
        system.restart()
    print(
        f"{system.name}: median {statistics.median(outages):.2f} s, "
        f"{min(outages):.2f} to {max(outages):.2f} s",
        flush=True,
    )
    return outages


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--only", action="append", metavar="PATTERN", help="a workload's name or a glob; can be repeated"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results to this file instead")
    parser.add_argument(
        "--overload", action="store_true", help="offer up to five times the peak load instead"
    )
    parser.add_argument(
        "--failover", type=int, metavar="KILLS", default=0, help="kill each system's leader instead"
    )
    parser.add_argument(
        "--redraw", action="store_true", help="only update the documentation from results.json"
    )


def main(options: argparse.Namespace) -> int:
    """Run the benchmark."""
    if options.redraw:
        from benchmarks.publish import publish

        publish(RESULTS)
        return 0
    python = options.python
    if not options.overload and not options.failover:
        patterns = options.only or ["*"]
        workloads = [one for one in WORKLOADS if any(fnmatchcase(one.name, glob) for glob in patterns)]
        if not workloads:
            sys.exit(f"--only matches none of: {'; '.join(one.name for one in WORKLOADS)}")
        return compare(options, python, workloads)
    print(f"{machine()}; kvnode is {describe_run(python, None)['kvnode']}", flush=True)
    with Kvnode(python) as kvnode:
        if options.overload:
            overload(kvnode, options.seconds * 8)
            return 0
        failover(kvnode, options.failover)
    if program := etcd_program():
        with Etcd(program) as etcd:
            failover(etcd, options.failover)
    return 0
