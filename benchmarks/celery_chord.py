"""Compare the cost of a chord's task on kvnode with its cost on Celery's Redis backend.

A worker with one thread runs a chord of empty tasks from a broker in memory. Each measurement lasts from the
start of the first task to the start of the body. Redis is a single server with `appendfsync always`, so both
systems have a write on disk before they answer. The two alternate in every round. The exit code is 1 if a
task costs the worker more than twice the CPU time that it costs with Redis.

Example:
    make test ONLY="frameworks-venv wheel"
    .venv-frameworks/bin/python -m benchmarks celery-chord --python .venv-wheel/bin/python
"""

from __future__ import annotations

import argparse
import queue
import shutil
import statistics
import subprocess
import sys
import time
from importlib.metadata import version
from typing import NamedTuple

from benchmarks.django_cache import spread, valkey
from benchmarks.measure import machine, verdict
from benchmarks.systems import Kvnode

DEFAULTS = {"rounds": 3, "nodes": 3}
SIZES = (100, 3_000)
CPU_RATIO_MAX = 2


class Cost(NamedTuple):
    """The cost of one task of a chord."""

    cpu_ms: float
    """The CPU time of all threads of the worker's process."""
    elapsed_ms: float


def measure(url: str, size: int) -> Cost:
    """Queue a chord of `size` tasks, and then run it."""
    # Only .venv-frameworks needs Celery, and --help must work without it.
    from celery import Celery, chord
    from celery.contrib.testing.worker import start_worker

    app = Celery(broker="memory://", backend=url)
    app.conf.update(broker_transport_options={"polling_interval": 0.01}, worker_prefetch_multiplier=0)
    clocks: queue.Queue[tuple[float, float]] = queue.Queue()

    @app.task(shared=False)
    def step(*_: object, is_timed: bool) -> None:
        if is_timed:
            clocks.put((time.process_time(), time.perf_counter()))

    result = chord([step.s(is_timed=number == 0) for number in range(size)])(step.s(is_timed=True))
    with start_worker(app, perform_ping_check=False):
        first = clocks.get(timeout=600)
        last = clocks.get(timeout=600)
    result.forget()  # This also ends the client's subscriptions to Redis, including those of the header.
    return Cost(*((after - before) / size * 1e3 for before, after in zip(first, last, strict=True)))


def compare(urls: dict[str, str], rounds: int) -> int:
    """Print the table of docs/frameworks/celery.md, and return the exit code."""
    for url in urls.values():
        measure(url, 10)  # This opens the connections.
    print("| Tasks | Backend | Worker CPU per task, ms | Elapsed time per task, ms |")
    print("|---|---|---|---|")
    ratios = {}
    for size in SIZES:
        costs: dict[str, list[Cost]] = {system: [] for system in urls}
        for number in range(rounds):
            for system in list(urls)[:: -1 if number % 2 else 1]:
                costs[system].append(measure(urls[system], size))
        for system, measured in costs.items():
            columns = (spread(list(column), 2) for column in zip(*measured, strict=True))
            print(f"| {size:,} | {system} | {' | '.join(columns)} |")
        pairs = zip(costs["kvnode"], costs["Redis"], strict=True)
        ratios[size] = [ours.cpu_ms / theirs.cpu_ms for ours, theirs in pairs]
    print()
    for size, values in ratios.items():
        print(
            f"In a chord of {size:,}, a task takes {spread(values, 2)} times the CPU time of Redis's backend."
        )
    worst = max(map(statistics.median, ratios.values()))
    return verdict({f"at most {CPU_RATIO_MAX} times": worst <= CPU_RATIO_MAX})


def main(options: argparse.Namespace) -> int:
    program = shutil.which("redis-server") or sys.exit("redis-server was not found; `make tools` installs it")
    server = subprocess.check_output([program, "--version"], text=True).partition(" sha=")[0]
    print(f"{machine()}; Celery {version('celery')}, redis-py {version('redis')}, {server}\n")
    with valkey(program) as redis_url, Kvnode(options.python, options.nodes) as cluster:
        return compare({"kvnode": f"kv://{','.join(cluster.addresses)}", "Redis": redis_url}, options.rounds)
