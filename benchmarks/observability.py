"""Measure the cost of tracing by comparing throughput with 0, 1 and 100 % of requests sampled.

Each measurement uses a new cluster, and the rounds alternate so that noise affects all ratios alike. The
table shows medians, also relative to its first row. Stage timings and their histograms are always on, and
`--before` adds another build to compare with. Half of the operations are strong puts and half are strong
gets.

Example:
    python -m benchmarks observability --rounds 5 --callers 64 --seconds 4 --before OTHER/bin/python
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import sys
from collections.abc import Sequence
from typing import Any

from benchmarks.measure import interpreter, usage
from benchmarks.systems import Kvnode
from benchmarks.throughput import closed_loop, new_histogram

DEFAULTS = {"rounds": 5, "callers": 64, "seconds": 4.0}
RATIOS = {"0 %": 0.0, "1 %": 0.01, "100 %": 1.0}
COST_MAX = 0.05
"""The fraction of throughput that sampling 1 % of requests may cost."""


def measure(python: Sequence[str], ratio: float, callers: int, seconds: float) -> dict[str, float]:
    """Return the operations per second, the p99 latency, and the CPU time of all nodes per operation."""
    with Kvnode(python, settings={"tracing.sample_ratio": ratio, "tracing.file": "traces.jsonl"}) as kvnode:
        playground = kvnode.playground
        asyncio.run(closed_loop(playground.uri, "put strong", callers, 1.0, 100))
        before = usage(playground)
        encoded, count, failed = asyncio.run(
            closed_loop(playground.uri, "mixed (half strong puts, half strong gets)", callers, seconds, 100)
        )
        after = usage(playground)
    if failed:
        sys.exit(f"{failed} operations failed")
    histogram = new_histogram()
    histogram.decode_and_add(encoded.encode())
    spent = sum(after.cores_since(before).values()) * (after.at_s - before.at_s)
    return {
        "rate": count / seconds,
        "p99_ms": histogram.get_value_at_percentile(99) / 1000,
        "cpu_us": spent / (count * (seconds + 1.0) / seconds) * 1e6,
    }


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--before", type=interpreter, metavar="PYTHON", help="also measure its installed kvnode at 0 %%"
    )


def main(options: argparse.Namespace) -> int:
    """Run the benchmark. Return 0 if sampling 1 % of requests costs at most 5 % of throughput."""
    columns = {"before": (options.before, 0.0)} if options.before else {}
    columns |= {name: (options.python, ratio) for name, ratio in RATIOS.items()}
    found: dict[str, list[dict[str, float]]] = {name: [] for name in columns}
    for number in range(options.rounds):
        for name, (python, ratio) in columns.items():
            found[name].append(measure(python, ratio, options.callers, options.seconds))
            print(
                f"round {number + 1}/{options.rounds}  {name:>6}  "
                f"{found[name][-1]['rate']:8,.0f} operations/s",
                file=sys.stderr,
            )
    first = next(iter(columns))
    print(
        f"{'sampled':>8}  {'operations/s':>12}  {'of ' + first:>10}  "
        f"{'p99 ms':>7}  {'nodes us/op':>11}  {'of ' + first:>10}"
    )
    medians: dict[str, dict[str, Any]] = {}
    for name, rounds in found.items():
        row = {metric: statistics.median(result[metric] for result in rounds) for metric in rounds[0]}
        medians[name] = row
        shares = [row[metric] / medians[first][metric] for metric in ("rate", "cpu_us")]
        rate = row["rate"]
        p99 = row["p99_ms"]
        cpu = row["cpu_us"]
        print(f"{name:>8}  {rate:12,.0f}  {shares[0]:10.3f}  {p99:7.1f}  {cpu:11.0f}  {shares[1]:10.3f}")
    cost = 1 - medians["1 %"]["rate"] / medians["0 %"]["rate"]
    print(f"sampling 1 % costs {cost:.1%} of throughput; the limit is {COST_MAX:.0%}")
    return int(cost > COST_MAX)
