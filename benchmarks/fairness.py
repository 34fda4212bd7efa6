"""Measure a light client beside one that offers five times the capacity, on kvnode and on etcd.

The heavy client has eight connections, and a deadline of one second. The light client puts 200 keys a second
through one connection, and on kvnode it also holds a lock. Both call the leader, or with `--at-follower`
another node. For comparison, the heavy client also runs alone, and at half of the capacity beside the light
one. Finally, two clients that each could saturate the cluster run side by side.

Example:
    python -m benchmarks fairness --python .venv-wheel/bin/python
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import grpc

import kvclient
from benchmarks.loaders import Failed, replay
from benchmarks.measure import machine, verdict
from benchmarks.rounds import Clusters
from benchmarks.systems import Kvnode, System, etcd_program
from benchmarks.workloads import EVENTUAL_PUT, KEYS, PUT, WORKLOADS, Workload, key
from kvapi.v1 import kv_pb2, kv_pb2_grpc

DEFAULTS = {"seconds": 6.0}
OVERLOAD = 5
LIGHT_PER_SECOND = 200
RAMP_S = 1.5
"""The time that the heavy client gets to fill the queues before the light one starts."""
HEAVY = (
    *(
        each
        for each in WORKLOADS
        if each.name in ("put", "batch of 16 puts", "transaction, two keys", "range of 100 keys")
    ),
    EVENTUAL_PUT,
)


class Target:
    """One node of a cluster, and the files with the requests for it."""

    def __init__(self, name: str, system: System, directory: Path, at_follower: bool) -> None:
        self._name = name
        self._directory = directory
        leader = system.leaders([key(0)])[key(0)]
        self.address = next(each for each in system.addresses if (each != leader) == at_follower)

    def run(self, workload: Workload, seconds: float, *options: object) -> dict[str, Any]:
        """Run the load generator with further options, and return its report."""
        requests = workload.requests_for(self._name)
        assert requests is not None
        path = self._directory / f"{self._name} {workload.name}"
        if not path.exists():
            numbers = range(0, KEYS, max(workload.step, 10))
            path.write_text("".join(f"0 {requests.encode(number).hex()}\n" for number in numbers))
        try:
            return replay(["-t", self.address, "-p", requests.path, "-k", path, *options], seconds, 1)
        except Failed as error:  # A client that starves is a result.
            print(f"{self._name}, {workload.name}: {error}")
            return {"per_second": 0, "p99_us": float("inf"), "bad": {}, "late": 1, "unsent": 0}

    def peak(self, workload: Workload, seconds: float) -> float:
        """Return the calls per second of a closed loop."""
        return float(self.run(workload, seconds, "-c", 8, "-m", 32)["per_second"])

    def offer(self, workload: Workload, per_second: float, seconds: float) -> float:
        """Return the calls per second of an open loop that succeed in time, once its backlog has drained."""
        found = self.run(workload, seconds, "-c", 8, "-m", 1_000, "-o", int(per_second), "-d", 1_000)
        time.sleep(RAMP_S)
        return float(found["per_second"])

    def light(self, seconds: float) -> tuple[float, int]:
        """Return the p99 of the light client in milliseconds, and its failed calls."""
        found = self.run(PUT, seconds, "-m", 1_000, "-o", LIGHT_PER_SECOND, "-d", 1_000)
        return found["p99_us"] / 1_000, sum(found["bad"].values()) + found["late"] + found["unsent"]


@contextmanager
def holding_a_lock(system: System, lost: list[bool]) -> Iterator[None]:
    """Hold a lock with the shortest lease on kvnode, and append to `lost` whether it was lost."""
    with ExitStack() as stack:
        if isinstance(system, Kvnode):
            kv = stack.enter_context(kvclient.connect_sync(system.playground.uri))
            lock = stack.enter_context(kv.lock("fairness", ttl=5))
            stack.callback(lambda: lost.append(lock.lost.is_set()))
        yield


def beside(target: Target, heavy: Workload, per_second: float, seconds: float) -> tuple[float, int, float]:
    """Return the light client's p99 and failures, and the useful calls per second of the heavy client."""
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(target.offer, heavy, per_second, seconds + 2 * RAMP_S)
        time.sleep(RAMP_S)
        return *target.light(seconds), running.result()


def unaccounted(address: str) -> float:
    """Return the share of a burst's latency that no stage reports. It includes the client and the network."""
    puts: list[Any] = [{"put": {"key": key(number)}} for number in range(256)]
    request = kv_pb2.BatchRequest(operations=puts)
    latencies_s: SimpleQueue[float] = SimpleQueue()
    calls = []
    with grpc.insecure_channel(address) as channel:
        batch: Any = kv_pb2_grpc.KVStub(channel).Batch
        batch(request, timeout=30)
        for _ in range(100):
            began = time.monotonic()
            calls.append(batch.future(request, timeout=30, metadata=[("x-kvnode-timing", "1")]))
            calls[-1].add_done_callback(lambda _, began=began: latencies_s.put(time.monotonic() - began))
        waited_s = sum(latencies_s.get() for _ in calls)
    timings = [dict(call.trailing_metadata())["x-kvnode-timing"] for call in calls]
    reported_ms = sum(float(each.split(", ")[0].removeprefix("total;dur=")) for each in timings)
    return 1 - reported_ms / 1_000 / waited_s


def shares(target: Target, workloads: Sequence[Workload], seconds: float) -> list[float]:
    """Return the share of the work that each of two saturating clients gets. The first has more in flight."""
    peaks = [target.peak(each, seconds / 2) for each in workloads]
    with ThreadPoolExecutor(2) as pool:
        running = [
            pool.submit(target.run, each, seconds, "-m", in_flight)
            for each, in_flight in zip(workloads, (700, 200), strict=True)
        ]
        work = [each.result()["per_second"] / peak for each, peak in zip(running, peaks, strict=True)]
    return [each / sum(work) for each in work]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--at-follower", action="store_true", help="send all calls to a follower")
    parser.add_argument("--without-etcd", action="store_true", help="measure only kvnode")


def main(options: argparse.Namespace) -> int:
    """Run the benchmark."""
    print(machine())
    seconds = options.seconds
    claims: dict[str, bool] = {}
    etcd_p99_ms: dict[str, float] = {}
    for name in ("etcd", "kvnode"):
        clusters = Clusters(options.python, None if options.without_etcd else etcd_program())
        with closing(clusters), tempfile.TemporaryDirectory(prefix="kvnode-bench-") as directory:
            system = clusters.get(name)
            if system is None:
                continue
            target = Target(name, system, Path(directory), options.at_follower)
            idle_ms, _ = target.light(seconds)
            print(f"{name}: the light client's p99 on the idle cluster is {idle_ms:.1f} ms")
            for heavy in [each for each in HEAVY if each.requests_for(name)]:
                lost: list[bool] = []
                peak = target.peak(heavy, seconds)
                with holding_a_lock(system, lost):
                    p99_ms, failed, useful = beside(target, heavy, OVERLOAD * peak, seconds)
                print(
                    f"{name}, beside {heavy.name}: p99 {p99_ms:.1f} ms, {failed} failed; "
                    f"the heavy client gets {useful / peak:.0%} of the peak",
                    flush=True,
                )
                if name == "etcd":
                    etcd_p99_ms[heavy.name] = p99_ms
                    continue
                alone = target.offer(heavy, OVERLOAD * peak, seconds + 2 * RAMP_S)
                print(
                    f"    Alone, it gets {alone / peak:.0%}. Beside half of the peak, "
                    f"the light client's p99 is {beside(target, heavy, peak / 2, seconds)[0]:.1f} ms."
                )
                claims[f"{heavy.name}: no failed call and no lost lock"] = not failed and not any(lost)
                claims[f"{heavy.name}: the p99 is at most five times the idle one"] = p99_ms <= 5 * idle_ms
                claims[f"{heavy.name}: 90 % of the peak is useful"] = useful >= 0.9 * peak
                claims[f"{heavy.name}: 90 % of the peak is useful without the light client"] = (
                    alone >= 0.9 * peak
                )
                if heavy.name in etcd_p99_ms:
                    claims[f"{heavy.name}: the p99 is below etcd's"] = p99_ms < etcd_p99_ms[heavy.name]
            for heavy in HEAVY if name == "kvnode" else ():
                first, second = shares(target, (heavy, PUT), seconds)
                claims[f"{heavy.name} gets {first:.0%} and put {second:.0%}"] = min(first, second) >= 0.4
            if name == "kvnode":
                share = unaccounted(target.address)
                claims[f"no stage accounts for {share:.1%} of the latency of queued batches"] = share < 0.05
    return verdict(claims)
