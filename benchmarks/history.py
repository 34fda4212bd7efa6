"""Measure the history against its targets. `--before` names a build without one, and needs its kvctl too.

- The history costs at most 2 % of the throughput. Two clusters, one of each build, take turns under a
  saturating load of strong puts or strong gets. Throughput is counted per CPU second of the nodes. New
  clusters are started for each round. The target is undecided if the 95 % confidence interval contains it.
- It takes at most 64 MiB. The intervals and traces of a node under a mixed load are stored again and again
  with the times of nine days, and the result shows how far each tier then reaches back.
- Opening the Latency page again takes a fifth of the CPU time that it takes in the other build. The load
  continues for `PAUSE_S` seconds in between. The time includes that of kvctl and of the nodes.

Example:
    python -m benchmarks history --python NEW/bin/python --before OLD/bin/python
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import math
import sqlite3
import statistics
import sys
import tempfile
import time
import zlib
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from benchmarks.console import throughput
from benchmarks.measure import interpreter, machine, process_cpu_s, summary, verdict
from benchmarks.systems import GET_STRONG, PUT_STRONG, Kvnode
from benchmarks.throughput import closed_loop
from kvapi.v1.observability_pb2 import HistoryInterval
from kvnode.config.settings import History
from kvnode.history.database import STEPS_MS, StoredTrace
from kvnode.history.store import FILE_NAME, MIB, HistoryStore
from tests.support.console import running_console

DEFAULTS = {"rounds": 6, "callers": 96, "seconds": 5.0}
COST_MAX = 0.02
REOPEN_SHARE_MAX = 0.2
PAIRS = 4
FILL_S = 120.0
PAUSE_S = 10.0
DAYS = 9
DETAILED_MS = 6 * 3_600_000
"""Only this last part is stored at the finest step. Before it, each minute has one row."""


def log_ratios(options: argparse.Namespace) -> list[float]:
    """Return the mean logarithm of the ratio of throughputs for each round."""
    means = []
    for number in range(options.rounds):
        with Kvnode(options.python) as new, Kvnode(options.before) as old:
            turns = [new, old] if number % 2 else [old, new]
            for kvnode in turns:
                throughput(kvnode, PUT_STRONG, options)  # This writes the keys, and warms up the nodes.
            ratios = []
            for pair in range(PAIRS):
                operation = (PUT_STRONG, GET_STRONG)[pair // 2 % 2]
                rates = {kvnode: throughput(kvnode, operation, options) for kvnode in turns}
                ratios.append(math.log(rates[new] / rates[old]))
                turns.reverse()
        means.append(statistics.fmean(ratios))
        print(f"round {number + 1}/{options.rounds}: {math.exp(means[-1]):.3f} of the throughput", flush=True)
    return means


def load(kvnode: Kvnode, seconds: float) -> None:
    asyncio.run(
        closed_loop(kvnode.playground.uri, "mixed (half strong puts, half strong gets)", 16, seconds, 100)
    )


def page_cpu_s(kvnode: Kvnode, python: Sequence[str], count: int) -> list[float]:
    """Return the CPU seconds of each of `count` visits to the Latency page."""
    seconds = []
    with running_console("--dir", kvnode.playground.directory, python=python) as console:
        for _ in range(count):
            load(kvnode, PAUSE_S)
            pids = [console.process.pid, *kvnode.pids]
            before_s = sum(map(process_cpu_s, pids))
            page = console.get("latency").text
            while 'id="waits"' not in page:
                time.sleep(0.3)
                page = console.get("latency", HX_Request="true").text
            seconds.append(sum(map(process_cpu_s, pids)) - before_s)
    return seconds


def recorded(kvnode: Kvnode) -> list[tuple[HistoryInterval, list[StoredTrace]]]:
    """Stop the cluster, and return the busiest intervals of its leader with their traces."""
    leader = kvnode.playground.node(kvnode.playground.leaders()[0])
    kvnode.playground.down()
    found = []
    with closing(sqlite3.connect(leader.config_path.with_name("data") / "history" / FILE_NAME)) as connection:
        rows = connection.execute("select summary, series from intervals where tier = 0 order by -size_bytes")
        for row in rows.fetchmany(12):
            interval = HistoryInterval.FromString(b"".join(map(zlib.decompress, row)))
            sql = 'select from_ms, to_ms, "group", score, span_id, trace_id, line from traces where at_ms = ?'
            traces = connection.execute(sql, (interval.from_ms,))
            found.append(
                (
                    interval,
                    [StoredTrace._make((*each[:6], zlib.decompress(each[6]).decode())) for each in traces],
                )
            )
    return found


def fill(samples: Sequence[tuple[HistoryInterval, list[StoredTrace]]]) -> int:
    """Store nine days, print the reach of each tier, and return the largest size of the files."""
    end_ms = DAYS * 86_400_000
    times_ms = [
        *range(STEPS_MS[1], end_ms - DETAILED_MS, STEPS_MS[1]),
        *range(end_ms - DETAILED_MS, end_ms, STEPS_MS[0]),
    ]
    largest_bytes = 0
    with tempfile.TemporaryDirectory() as directory:
        store = HistoryStore(Path(directory))
        store.fit(History().size_bytes_max)
        for at_ms, (interval, traces) in zip(times_ms, itertools.cycle(samples)):
            interval.from_ms = at_ms
            interval.to_ms = at_ms + STEPS_MS[0]
            store.add(interval, [trace._replace(from_ms=at_ms, to_ms=at_ms) for trace in traces])
            largest_bytes = max(largest_bytes, sum(file.stat().st_size for file in Path(directory).iterdir()))
        store.use(lambda database: database.close())
        with closing(sqlite3.connect(Path(directory) / FILE_NAME)) as connection:
            for table in ("intervals", "traces"):
                for tier, first_ms in connection.execute(
                    f"select tier, min(from_ms) from {table} group by tier"
                ):
                    hours = (end_ms - first_ms) / 3.6e6
                    print(f"{table} with a step of {STEPS_MS[tier] // 1000} s: {hours:.1f} hours")
    return largest_bytes


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--before", type=interpreter, metavar="PYTHON", help="a build without a history")


def main(options: argparse.Namespace) -> int:
    """Run the benchmark. Return 0 if it shows that all targets are met."""
    if not options.before:
        sys.exit("--before must name the interpreter of a build without a history, to compare with")
    print(machine(), flush=True)
    means = log_ratios(options)
    margin = 2.6 * statistics.stdev(means) / math.sqrt(len(means))  # This is Student's t for six rounds.
    cost, least, most = (1 - math.exp(statistics.fmean(means) + shift) for shift in (0, margin, -margin))
    print(f"cost: {cost:.1%} of the throughput ({least:.1%} to {most:.1%})", flush=True)
    with Kvnode(options.before) as old:
        load(old, FILL_S / 4)
        _, *old_s = page_cpu_s(old, options.before, 4)
    with Kvnode(options.python) as new:
        load(new, FILL_S)
        first_s, *new_s = page_cpu_s(new, options.python, 4)
        samples = recorded(new)
    print(summary("Latency page again, before", old_s, "CPU s"))
    print(summary("Latency page again", new_s, "CPU s"), f"; the first time {first_s:.2f}", flush=True)
    largest_bytes = fill(samples)
    print(f"largest size: {largest_bytes / MIB:.1f} MiB")
    page_share = statistics.median(new_s) / statistics.median(old_s)
    if least <= COST_MAX < most:
        print("The cost is undecided. More rounds on an idle machine narrow its interval.")
    return verdict(
        {
            f"the cost is shown to be at most {COST_MAX:.0%}": most <= COST_MAX,
            "the files stay within history.size_bytes_max": largest_bytes <= History().size_bytes_max,
            f"the Latency page takes a fifth of the time ({page_share:.2f})": page_share <= REOPEN_SHARE_MAX,
        }
    )
