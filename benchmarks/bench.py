"""Compare kvnode with etcd, print the first table of docs/performance.md, and append to history.jsonl.

The same gRPC load generator (`grpcload.c`) drives both systems in alternating rounds. Trust the ratios rather
than the absolute numbers, because everything shares one machine whose speed varies. etcd is looked up on PATH
unless ETCD is set. Without etcd, only kvnode is measured.

Example:
    make bench ARGS="--rounds 5 --seconds 2"     # more precise than the default
    ETCD=/path/to/etcd make bench
    python benchmarks/bench.py --overload        # up to five times the peak throughput
    python benchmarks/bench.py --failover 20     # kill -9 the leader 20 times in each system
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import grpc
from measure import end_cleanly, machine, memory_mib
from systems import GET_EVENTUAL, GET_STRONG, PUT_EVENTUAL, PUT_STRONG, Etcd, Kvnode, System, etcd_program

LEVELS = {"1 caller": (1, 1), "32 callers": (4, 8), "1,024 callers": (8, 128)}
"""The number of connections, and the number of calls in flight on each."""
HISTORY = Path(__file__).with_name("history.jsonl")
VALUE_SIZE_BYTES = 64
OVERLOAD_S = 60


def compare(systems: Sequence[System], rounds: int, seconds: float) -> dict[str, float]:
    """Print the comparison table, and return the ratios of kvnode's median throughput to etcd's."""
    ratios = {}
    print(
        f"{'':14}{'':15}"
        + "".join(f"{system.name + ' /s':>12}{'p50 ms':>8}{'p99':>8}" for system in systems)
        + "   ratio"
    )
    for operation in (PUT_STRONG, GET_STRONG, GET_EVENTUAL, PUT_EVENTUAL):
        for level, (connections, in_flight) in LEVELS.items():
            results: dict[str, list[dict[str, float]]] = {}
            for _ in range(rounds):
                for system in systems:
                    # etcd has no eventual put, so ours is compared with its ordinary put.
                    measured = operation if operation in system.paths else PUT_STRONG
                    results.setdefault(system.name, []).append(
                        system.load(measured, connections, in_flight, seconds, VALUE_SIZE_BYTES)
                    )
            medians = {
                name: [
                    statistics.median(run[metric] for run in runs)
                    for metric in ("per_second", "p50_us", "p99_us")
                ]
                for name, runs in results.items()
            }
            line = "".join(
                f"{rate:12,.0f}{p50 / 1000:8.2f}{p99 / 1000:8.2f}" for rate, p50, p99 in medians.values()
            )
            if len(medians) == 2:
                (ours, our_p50, _), (theirs, their_p50, _) = medians.values()
                ratios[f"{operation}, {level}"] = round(ours / theirs, 2)
                line += f"   ×{ours / theirs:.2f}, p50 ×{our_p50 / their_p50:.2f}"
            print(f"{operation:14}{level:15}{line}", flush=True)
    return ratios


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


def main() -> int:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.0, help="duration of each measurement")
    parser.add_argument("--overload", action="store_true")
    parser.add_argument("--failover", type=int, metavar="KILLS", default=0)
    options = parser.parse_args()
    end_cleanly()
    spec = importlib.util.find_spec("kvnode.protocol.raft.core")
    is_compiled = spec is not None and not str(spec.origin).endswith(".py")
    program = None if options.overload else etcd_program()
    print(
        f"{machine()}; kvnode is {'compiled' if is_compiled else 'interpreted (make compiled)'}", flush=True
    )
    systems: list[System] = []
    try:
        kvnode = Kvnode()
        systems.append(kvnode)
        if program:
            systems.append(Etcd(program))
        if options.overload:
            overload(kvnode, options.seconds * 8)
        elif options.failover:
            for system in systems:
                failover(system, options.failover)
        else:
            ratios = compare(systems, options.rounds, options.seconds)
            if ratios:
                append_history(ratios, is_compiled, getattr(systems[-1], "version", ""))
    finally:
        for system in systems:
            system.close()
    return 0


def append_history(ratios: dict[str, float], is_compiled: bool, etcd: str) -> None:
    """Append this commit's ratios to history.jsonl."""
    git = ["git", "-C", str(HISTORY.parent), "describe", "--always", "--dirty"]
    commit = subprocess.run(git, stdout=subprocess.PIPE, text=True).stdout.strip()
    line = {
        "commit": commit,
        "day": time.strftime("%Y-%m-%d"),
        "compiled": is_compiled,
        "etcd": etcd,
        "ratios": ratios,
    }
    with HISTORY.open("a") as history:
        history.write(json.dumps(line) + "\n")


if __name__ == "__main__":
    sys.exit(main())
