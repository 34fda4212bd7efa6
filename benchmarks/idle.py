"""Measure the CPU usage of three idle nodes, which must stay under 10 % of one core in total.

Example:
    python -m benchmarks idle --seconds 20
"""

from __future__ import annotations

import argparse
import time

from benchmarks.measure import machine, memory_mib, usage, verdict
from benchmarks.systems import Kvnode

DEFAULTS = {"seconds": 20.0}
CORES_MAX = 0.10
SETTLE_S = 8.0
"""The time for elections, the first flush, and leadership transfers to the preferred nodes to complete."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--shards", type=int, default=8)


def main(options: argparse.Namespace) -> int:
    """Run the benchmark."""
    with Kvnode(options.python, shards=options.shards) as kvnode:
        playground = kvnode.playground
        time.sleep(SETTLE_S)
        before = usage(playground)
        time.sleep(options.seconds)
        cores = usage(playground).cores_since(before)
        memory = memory_mib(playground)
    total = sum(cores.values())
    print(machine())
    for name, used in cores.items():
        node_memory = memory[name]
        print(
            f"{name}: {used:.1%} of a core, {node_memory['resident']} MiB resident, "
            f"{node_memory['private']} MiB private"
        )
    return verdict({f"three idle nodes use {total:.1%} of a core, under {CORES_MAX:.0%}": total < CORES_MAX})
