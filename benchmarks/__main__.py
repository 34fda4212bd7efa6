"""Run one of the benchmarks behind the figures in the documentation. `NAME --help` describes it."""

from __future__ import annotations

import argparse
import importlib
import signal
import sys
from collections.abc import Sequence

from benchmarks.measure import interpreter

BENCHMARKS = {
    "compare": "throughput, latency, memory and failover compared with etcd, for the documentation",
    "backup": "backup, restore and disk replacement with a million keys",
    "celery-chord": "the cost of a task in a Celery chord compared with Redis",
    "console": "the speed of kvctl ui, and its cost for the cluster",
    "curves": "scaling with callers, value size, shards, nodes and keys",
    "degraded": "throughput and latency while one node is slow or half reachable",
    "django-cache": "Django's cache on kvnode compared with Valkey",
    "engines": "the store compared with other layouts and storage engines",
    "etcd-api": "etcd's API on kvnode compared with etcd",
    "etcd-migration": "the pause of a migration from etcd",
    "expensive": "a search for the valid requests that take the most time and memory",
    "failover": "the outage of strong writes after a leader is killed",
    "fairness": "a light client beside one that overloads the cluster, compared with etcd",
    "generator": "the CPU time of the load generator of kvctl bench",
    "history": "the throughput, disk space and console time that the history costs",
    "idle": "the CPU time and memory of idle nodes",
    "leases": "key expiry, leases and locks",
    "memory": "the peak memory of nodes with an enforced limit, under heavy valid loads",
    "observability": "the cost of tracing",
    "pauses": "the delays that restarts, membership changes and flushes cause",
    "reconnect": "the recovery of many TLS clients from a restart of all nodes",
    "recovery": "the cost of a continuous backup, and the restore of a prefix",
    "round-trips": "the round trips between nodes that each operation waits for",
    "sdk": "the Python SDK compared with a grpcio stub for etcd",
    "security": "the cost of mutual TLS and of handshake storms",
    "shard-files": "one LMDB file for a node compared with one for each shard",
    "split": "the pause, the cost and the gain of a split of the shards",
    "start": "the start time and disk use of a kvtesting node",
    "storage": "random writes on a large store and on a cloud volume, and catch-up, compared with etcd",
    "throughput": "throughput and latency through the async SDK",
    "transactions": "transactions over one, two and four shards",
    "transfers": "transfers between accounts through the SDK compared with etcd, with network delay",
    "watch": "the latency and cost of watches",
    "wire": "kvwire compared with grpcio",
}
"""Each name is a module whose `main(options)` returns the exit code.

A module may define `DEFAULTS` to select from `SHARED_OPTIONS`, and `add_arguments(parser)` for other options.
"""
SHARED_OPTIONS = {
    "rounds": (int, "the number of rounds"),
    "seconds": (float, "the duration of each measurement"),
    "callers": (int, "the number of concurrent callers in a process"),
    "nodes": (int, "the number of nodes"),
}


def _parser(name: str, description: str | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog=f"python -m benchmarks {name}".strip(),
        description=description,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--python",
        type=interpreter,
        default=[sys.executable],
        help="the interpreter whose installed kvnode runs the servers (default: this interpreter)",
    )
    return parser


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    """Return the options, with the chosen benchmark's function in `main`. Import only that benchmark."""
    parser = _parser("", __doc__)
    parser.epilog = "benchmarks:\n" + "\n".join(f"  {name:15}{text}" for name, text in BENCHMARKS.items())
    parser.add_argument("name", nargs="?", choices=BENCHMARKS, metavar="NAME", help="a benchmark from below")
    parser.add_argument("options", nargs=argparse.REMAINDER, help="the options of that benchmark")
    chosen = parser.parse_args(arguments)
    if chosen.name is None:
        parser.print_help()
        parser.exit()
    module = importlib.import_module(f"benchmarks.{chosen.name.replace('-', '_')}")
    parser = _parser(chosen.name, module.__doc__)
    parser.set_defaults(python=chosen.python, main=module.main)
    for name, default in getattr(module, "DEFAULTS", {}).items():
        kind, text = SHARED_OPTIONS[name]
        parser.add_argument(f"--{name}", type=kind, default=default, help=f"{text} (default: {default})")
    if hasattr(module, "add_arguments"):
        module.add_arguments(parser)
    return parser.parse_args(chosen.options)


if __name__ == "__main__":
    # SIGTERM raises KeyboardInterrupt, so that the benchmark stops its nodes before it exits.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    options = parse(sys.argv[1:])
    sys.exit(options.main(options))
