"""Compare kvnode with etcd, write results.json, and update README.md and docs/performance.md from it.

The same gRPC load generator (`grpcload.c`) drives both systems in alternating rounds. Trust the ratios rather
than the absolute numbers, because everything shares one machine whose speed varies. If `tools/etcd.py`
cannot provide etcd, only kvnode is measured. A run without etcd, with `--only`, with `--json` or with a
failed measurement changes neither results.json nor the documentation.

Example:
    make bench ARGS="compare --only 'get*' --only put --seconds 2"   # some of workloads.py, briefly
    make bench ARGS="compare --only failover"                        # one of scenarios.py
    ETCD=/path/to/etcd make bench
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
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
from benchmarks.results import RESULTS, SYSTEMS, progress_line, sections
from benchmarks.rounds import Clusters, measure_workload
from benchmarks.scenarios import SCENARIOS, Samples
from benchmarks.storage import BLKIO
from benchmarks.systems import PUT_STRONG, Kvnode, etcd_program
from benchmarks.workloads import WORKLOADS, Workload
from tools.etcd import etcd_version

DEFAULTS = {"rounds": 3, "seconds": 6.0}
"""With these, the rounds of a workload span more than kvnode's flush interval of 30 s."""
UNPUBLISHED = RESULTS.parents[1] / "build" / "results.json"
"""The results so far, which replace results.json only after a complete run."""
VALUE_SIZE_BYTES = 64
OVERLOAD_STEP_S = 9.6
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


def measure_scenario(name: str, python: Sequence[str], etcd: str | None) -> dict[str, Samples]:
    """Run a scenario on a new cluster of each system, one after the other."""
    found = {}
    for cluster in SYSTEMS:
        if system := Clusters(python, etcd).start(cluster):
            with system:
                found[cluster] = SCENARIOS[name](system)
    return found


def compare(options: argparse.Namespace, workloads: Sequence[Workload], scenarios: Sequence[str]) -> int:
    """Measure the workloads and scenarios, save and publish the results, and return the exit code."""
    python = options.python
    etcd = etcd_program()
    should_publish = etcd is not None and not options.only and not options.json
    if should_publish:
        # Import matplotlib now, so that its absence does not surface after minutes of measuring.
        from benchmarks.publish import publish
    path = options.json or UNPUBLISHED
    build_grpcload()
    rows: list[dict[str, Any]] = []
    measured: dict[str, dict[str, Samples]] = {}
    results = describe_run(python, etcd) | {
        "rounds": options.rounds,
        "seconds": options.seconds,
        "rows": rows,
        "scenarios": measured,
    }
    print(f"{machine()}; kvnode is {results['kvnode']}; etcd is {results['etcd'] or 'not installed'}")
    for name in scenarios:
        try:
            measured[name] = measure_scenario(name, python, etcd)
        except (Failed, grpc.RpcError) as error:
            print(f"{name}: not measured: {error}", file=sys.stderr)
            continue
        print(f"{name}: {measured[name]}", flush=True)
        path.write_text(json.dumps(results, indent=1) + "\n")
    with closing(Clusters(python, etcd)) as clusters:
        for position, workload in enumerate(workloads):
            clusters.stop_unused(workloads[position:])
            try:
                rows.append(measure_workload(workload, clusters, options.rounds, options.seconds))
            except (Failed, grpc.RpcError) as error:
                print(f"{workload.name}: not measured: {error}", file=sys.stderr)
                continue
            print(progress_line(rows[-1]), flush=True)
            path.write_text(json.dumps(results, indent=1) + "\n")
    generated = sections(results)
    summary = ("mean", "transaction-latency", "memory", "failover", "cloud-disk")
    print(*filter(None, (generated[name] for name in summary)), sep="\n\n")
    if len(rows) < len(workloads) or len(measured) < len(scenarios):
        print(
            f"A measurement failed, so the documentation is unchanged. {path} has the others.",
            file=sys.stderr,
        )
        return 1
    if should_publish:
        shutil.copyfile(path, RESULTS)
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


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--only",
        action="append",
        metavar="PATTERN",
        help="a name or glob of workloads or scenarios; repeatable",
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results to this file instead")
    parser.add_argument(
        "--overload", action="store_true", help="offer up to five times the peak load instead"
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
    if options.overload:
        print(f"{machine()}; kvnode is {describe_run(options.python, None)['kvnode']}", flush=True)
        with Kvnode(options.python) as kvnode:
            overload(kvnode, OVERLOAD_STEP_S)
        return 0
    names = [*(workload.name for workload in WORKLOADS), *SCENARIOS]
    chosen = {name for name in names for glob in options.only or ["*"] if fnmatchcase(name, glob)}
    if not chosen:
        sys.exit(f"--only matches none of: {'; '.join(names)}")
    if "cloud-disk" in chosen and not os.access(BLKIO, os.W_OK):
        print(f"cloud-disk is left out, because it needs root and {BLKIO}.", file=sys.stderr)
        chosen.remove("cloud-disk")
    workloads = [workload for workload in WORKLOADS if workload.name in chosen]
    return compare(options, workloads, [name for name in SCENARIOS if name in chosen])
