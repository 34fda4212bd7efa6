"""Compare Django's cache on kvnode with Django's Redis backend on Valkey, for one blocking caller.

Valkey is a single server with `appendfsync always`, so both systems have a write on disk before they answer.
The two alternate in every round. The exit code is 1 if a get costs the client more than 1.5 times the CPU
time that it costs with Valkey.

Example:
    make test ONLY="frameworks-venv wheel"
    micromamba create --yes --prefix build/valkey --channel conda-forge valkey-server
    .venv-frameworks/bin/python -m benchmarks django-cache --python .venv-wheel/bin/python
"""

from __future__ import annotations

import argparse
import itertools
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.measure import machine, p99_ms, verdict
from benchmarks.systems import Kvnode
from kvctl.playground.daemons import reserved_base_port

DEFAULTS = {"rounds": 7, "seconds": 1.0, "nodes": 3}
KEYS = [f"page:{number}" for number in range(1_000)]
VALUE = {"title": "x" * 200, "views": 7}
OPERATIONS: dict[str, Callable[[Any, str], object]] = {
    "get": lambda cache, key: cache.get(key),
    "set": lambda cache, key: cache.set(key, VALUE, 3_600),
}
SYSTEMS = ("kvnode", "Valkey")
GET_CPU_RATIO_MAX = 1.5
VALKEY_DIRECTORY = Path(__file__).resolve().parents[1] / "build/valkey/bin"


class Round(NamedTuple):
    """The measurements of one operation on one system in one round."""

    median_us: float
    p99_us: float
    cpu_us: float
    """The CPU time of all threads of this process per operation."""


@contextmanager
def valkey(program: str) -> Iterator[str]:
    """Run a Valkey server that syncs every write, and yield its URL."""
    with reserved_base_port(1) as port, tempfile.TemporaryDirectory(prefix="kvnode-bench-") as directory:
        options = {
            "bind": "127.0.0.1",
            "port": port,
            "appendonly": "yes",
            "appendfsync": "always",
            "save": "",
        }
        command = [program, *(part for name, value in options.items() for part in (f"--{name}", str(value)))]
        with subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE, text=True) as server:
            try:
                if not any("Ready to accept connections" in line for line in server.stdout):
                    sys.exit(f"{program} ended before it was ready")
                yield f"redis://127.0.0.1:{port}"
            finally:
                server.kill()


def measure(cache: Any, operation: Callable[[Any, str], object], seconds: float) -> Round:
    """Run an operation in a closed loop."""
    latencies: list[float] = []
    keys = itertools.cycle(KEYS)
    cpu_before = time.process_time()
    until = time.perf_counter() + seconds
    while (began := time.perf_counter()) < until:
        operation(cache, next(keys))
        latencies.append(time.perf_counter() - began)
    cpu_s = time.process_time() - cpu_before
    return Round(statistics.median(latencies) * 1e6, p99_ms(latencies) * 1e3, cpu_s / len(latencies) * 1e6)


def compare(caches: Any, rounds: int, seconds: float) -> dict[tuple[str, str], list[Round]]:
    """Return the rounds of each operation and system."""
    for system in SYSTEMS:
        caches[system].set_many(dict.fromkeys(KEYS, VALUE), 3_600)
        assert all(caches[system].get(key) == VALUE for key in KEYS)
    results: dict[tuple[str, str], list[Round]] = {key: [] for key in itertools.product(OPERATIONS, SYSTEMS)}
    for number in range(rounds):
        for name, operation in OPERATIONS.items():
            for system in SYSTEMS[:: -1 if number % 2 else 1]:
                results[name, system].append(measure(caches[system], operation, seconds))
    return results


def spread(values: list[float], digits: int = 0) -> str:
    """Format the median with the minimum and the maximum."""
    return f"{statistics.median(values):,.{digits}f} ({min(values):,.{digits}f} to {max(values):,.{digits}f})"


def report(results: dict[tuple[str, str], list[Round]]) -> int:
    """Print the table of docs/frameworks/django.md, and return the exit code."""
    print("| Operation | Backend | Median latency, µs | 99th percentile, µs | Client CPU, µs |")
    print("|---|---|---|---|---|")
    for (name, system), rounds in results.items():
        columns = (spread(list(column)) for column in zip(*rounds, strict=True))
        print(f"| `{name}` | {system} | {' | '.join(columns)} |")
    pairs = zip(results["get", "kvnode"], results["get", "Valkey"], strict=True)
    ratios = [ours.cpu_us / theirs.cpu_us for ours, theirs in pairs]
    print(f"\nA get costs the client {spread(ratios, 2)} times the CPU time that it costs with Valkey.")
    return verdict({f"at most {GET_CPU_RATIO_MAX} times": statistics.median(ratios) <= GET_CPU_RATIO_MAX})


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--valkey", help="the program valkey-server; default: in build/valkey or on the PATH")


def main(options: argparse.Namespace) -> int:
    # Only .venv-frameworks has Django, and --help must work without it.
    from django.conf import settings
    from django.core.cache import caches

    program = (
        options.valkey
        or shutil.which("valkey-server", path=VALKEY_DIRECTORY)
        or shutil.which("valkey-server")
    )
    if program is None:
        sys.exit("valkey-server was not found; --help shows how to install it")
    with valkey(program) as valkey_url, Kvnode(options.python, options.nodes) as cluster:
        kvnode_url = f"kv://{','.join(cluster.addresses)}"
        settings.configure(
            CACHES={
                "kvnode": {"BACKEND": "kvclient.contrib.django.KvnodeCache", "LOCATION": kvnode_url},
                "Valkey": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": valkey_url},
            }
        )
        results = compare(caches, options.rounds, options.seconds)
    server = subprocess.check_output([program, "--version"], text=True).partition(" sha=")[0]
    print(f"{machine()}; Django {version('django')}, redis-py {version('redis')}, {server}\n")
    return report(results)
