"""Measures a workload on several clusters in alternating rounds, and returns every round's figures."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks.loaders import Failed, replay
from benchmarks.measure import process_cpu_s, process_memory_mib
from benchmarks.results import SHARDS
from benchmarks.systems import Etcd, Kvnode, KvnodeKeyspace, System
from benchmarks.workloads import KEYS, PREFIX, Requests, Workload, fill

CALLERS_PER_CONNECTION = 128
PAUSE_AFTER_FILL_S = 2.0
"""The time that a cluster gets to flush its initial keys."""


class Clusters:
    """The clusters of one run. Each runs only while it is needed, because idle nodes use CPU time too."""

    def __init__(self, python: Sequence[str], etcd: str | None) -> None:
        self._python = python
        self._etcd = etcd
        self._running: dict[str, System] = {}

    def get(self, name: str) -> System | None:
        """Return a cluster that holds the initial keys, or None for etcd if it is not installed."""
        began = time.monotonic()
        if name not in self._running and (system := self.start(name)):
            try:
                fill(system)
                time.sleep(PAUSE_AFTER_FILL_S)
            except BaseException:
                system.close()
                raise
            self._running[name] = system
            print(f"Started and filled the cluster {name} in {time.monotonic() - began:.0f} s.", flush=True)
        return self._running.get(name)

    def start(self, name: str) -> System | None:
        """Start an empty cluster, which the caller must close. Return None if etcd is not installed."""
        if name in ("etcd", "etcd-tls"):
            return Etcd(self._etcd, tls=name == "etcd-tls") if self._etcd else None
        if name == "keyspace":
            return KvnodeKeyspace(self._python)
        return Kvnode(
            python=self._python,
            shards=SHARDS if name == "sharded" else None,
            transport="grpcio" if name == "grpcio" else None,
            tls_prefix=PREFIX if name == "tls" else "",
        )

    def stop_unused(self, remaining: Sequence[Workload]) -> None:
        """Stop the clusters that none of the remaining workloads needs."""
        needed = {name for workload in remaining for name in workload.clusters}
        with ExitStack() as stack:
            for name in self._running.keys() - needed:
                stack.callback(self._running.pop(name).close)

    def close(self) -> None:
        """Stop all clusters."""
        self.stop_unused(())


def measure_workload(workload: Workload, clusters: Clusters, rounds: int, seconds: float) -> dict[str, Any]:
    """Return the workload's row of the results, whose format results.py describes."""
    with tempfile.TemporaryDirectory(prefix="kvnode-bench-") as directory:
        sides = {
            name: (system, requests)
            for name in workload.clusters
            if (requests := workload.requests_for(name)) and (system := clusters.get(name))
        }
        options = {name: _prepare(workload, *side, Path(directory, name)) for name, side in sides.items()}
        measured: dict[str, list[dict[str, Any]]] = {name: [] for name in sides}
        for seed in range(1, rounds + 1):
            for name, (system, _) in sides.items():
                measured[name].append(_measure_round(system, options[name], seconds, seed))
    return {
        "name": workload.name,
        "group": workload.group,
        "cluster": workload.cluster,
        "baseline": workload.baseline if workload.baseline in sides else None,
        "rounds": measured,
    }


def _prepare(workload: Workload, system: System, requests: Requests, path: Path) -> list[Any]:
    """Check one response, write the requests to `path`, and return the options for the load generator."""
    targets = _route(workload, system)
    first, address = next(iter(targets.items()))
    with system.channel(address) as channel:
        response = channel.unary_unary(requests.path)(requests.encode(first), timeout=30)
    if not requests.is_expected(response):
        raise Failed(f"{system.name} sent an unexpected response to {requests.path}: {response[:200]!r}")
    nodes = sorted(set(targets.values()))
    with path.open("w") as file:
        for number, address in targets.items():
            file.write(f"{nodes.index(address)} {requests.encode(number).hex()}\n")
    callers_per_node = workload.callers // len(nodes)
    connections = min(callers_per_node, max(2, callers_per_node // CALLERS_PER_CONNECTION))
    options = ["-t", ",".join(nodes), "-p", requests.path, "-k", path]
    options += ["-c", connections, "-m", callers_per_node // connections]
    return [*options, "-T", system.credentials] if system.credentials else options


def _route(workload: Workload, system: System) -> dict[int, str]:
    """Return the address that receives each request, by the request's number."""
    numbers = range(0, KEYS, workload.step)
    if workload.routing_key is None:
        addresses = system.addresses
        return {number: addresses[number % len(addresses)] for number in numbers}
    keys = {number: workload.routing_key(number) for number in numbers}
    leaders = system.leaders(keys.values())
    targets = {number: leaders[key] for number, key in keys.items()}
    if workload.callers == 1:
        # The load generator runs at least one caller per node, so a single caller must stay with one node.
        return {number: address for number, address in targets.items() if address == targets[0]}
    return targets


def _cache_stores(system: System) -> None:
    """Read each node's database file, because some machines evict unused pages although memory is free."""
    for directory in system.data_directories:
        for path in (*directory.glob("store/data.mdb"), *directory.glob("member/snap/db")):
            with path.open("rb") as file:
                while file.read(1 << 20):
                    pass


def _measure_round(system: System, options: Sequence[Any], seconds: float, seed: int) -> dict[str, Any]:
    pids = system.pids
    if len(pids) < len(system.addresses):
        raise Failed(f"a node of {system.name} has exited")
    _cache_stores(system)
    cpu_before_s = sum(map(process_cpu_s, pids))
    report = replay(options, seconds, seed)
    cpu_s = sum(map(process_cpu_s, pids)) - cpu_before_s
    return {
        "per_second": report["per_second"],
        "p50_ms": report["p50_us"] / 1000,
        "p99_ms": report["p99_us"] / 1000,
        "failed": report["transport_errors"] + sum(report["bad"].values()),
        # Both the CPU time and the total include the warm-up.
        "cpu_us": round(cpu_s / report["total"] * 1e6, 1),
        "anonymous_mib": [process_memory_mib(pid)["private"] for pid in pids],
    }
