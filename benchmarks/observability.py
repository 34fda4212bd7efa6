"""Measure the cost of tracing by comparing throughput with 0, 1 and 100 % of requests sampled.

Each measurement uses a new cluster, and the rounds alternate so that noise affects all ratios alike. The
table shows medians, also relative to its first row. Stage timings and their histograms are always on, and
`--before` adds another checkout to compare with. Half of the operations are strong puts and half are strong
gets.

Example:
    python benchmarks/observability.py [--rounds 5] [--callers 64] [--seconds 4] [--before CHECKOUT]
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import statistics
import subprocess
import sys
from pathlib import Path
from typing import Any

RATIOS = {"0 %": 0.0, "1 %": 0.01, "100 %": 1.0}
COST_MAX = 0.05
"""The fraction of throughput that sampling 1 % of requests may cost."""


def measure(ratio: float, callers: int, seconds: float) -> dict[str, float]:
    """Return the operations per second, the p99 latency, and the CPU time of all nodes per operation."""
    from measure import cluster, usage
    from throughput import _histogram, _loop

    with cluster(settings={"tracing.sample_ratio": ratio, "tracing.file": "traces.jsonl"}) as playground:
        asyncio.run(_loop(playground.uri, "put strong", callers, 1.0, 100))
        before = usage(playground)
        encoded, count, failed = asyncio.run(
            _loop(playground.uri, "mixed (half strong puts, half strong gets)", callers, seconds, 100)
        )
        after = usage(playground)
    if failed:
        sys.exit(f"{failed} operations failed")
    histogram = _histogram()
    histogram.decode_and_add(encoded.encode())
    spent = sum(after.cores_since(before).values()) * (after.at_s - before.at_s)
    return {
        "rate": count / seconds,
        "p99_ms": histogram.get_value_at_percentile(99) / 1000,
        "cpu_us": spent / (count * (seconds + 1.0) / seconds) * 1e6,
    }


def _measure_in_subprocess(checkout: Path, ratio: float, options: argparse.Namespace) -> dict[str, float]:
    """Run `measure` in a subprocess that imports the code of `checkout`."""
    paths = os.pathsep.join(map(str, (checkout, checkout / "client", Path(__file__).parent)))
    command = [sys.executable, __file__, "--one", str(ratio), "--callers", str(options.callers)]
    command += ["--seconds", str(options.seconds)]
    completed = subprocess.run(
        command, env=os.environ | {"PYTHONPATH": paths}, stdout=subprocess.PIPE, text=True
    )
    if completed.returncode:
        sys.exit(f"the measurement of {checkout} at {ratio} failed")
    found: dict[str, float] = json.loads(completed.stdout.splitlines()[-1])
    return found


def main() -> int:
    """Run the benchmark. Return 0 if sampling 1 % of requests costs at most 5 % of throughput."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--callers", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=4.0)
    parser.add_argument("--before", type=Path, help="another checkout to measure at 0 %% for comparison")
    parser.add_argument("--one", type=float, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.one is not None:
        print(json.dumps(measure(options.one, options.callers, options.seconds)))
        return 0
    here = Path(__file__).resolve().parent.parent
    columns: dict[str, tuple[Path, float]] = {"before": (options.before, 0.0)} if options.before else {}
    columns |= {name: (here, ratio) for name, ratio in RATIOS.items()}
    found: dict[str, list[dict[str, float]]] = {name: [] for name in columns}
    for number in range(options.rounds):
        for name, (checkout, ratio) in columns.items():
            found[name].append(_measure_in_subprocess(checkout, ratio, options))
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


if __name__ == "__main__":
    sys.exit(main())
