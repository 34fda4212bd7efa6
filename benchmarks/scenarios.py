"""The measurements of `make bench` that need a new cluster: idle memory, failover and the cloud disk.

Each function runs unchanged on both systems, and returns the samples of each of its metrics.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import ExitStack

import grpc

from benchmarks import storage
from benchmarks.loaders import Failed
from benchmarks.measure import process_memory_mib
from benchmarks.systems import PUT_STRONG, SETTLED_S, Kvnode, System, field

KILLS = 10
OUTAGE_S_MAX = 30.0
ATTEMPT_TIMEOUT_S = 0.1
CLOUD_DISK_KEYS = 500_000
CLOUD_DISK_CALLERS = 30
CLOUD_DISK_S = 60.0

Samples = dict[str, list[float]]


def idle(system: System) -> Samples:
    """Measure the memory of each node of an empty cluster."""
    time.sleep(SETTLED_S)
    return {"anonymous_mib": _anonymous_mib(system)}


def failover(system: System) -> Samples:
    """Kill a key's leader repeatedly, and measure the time until another node acknowledges a put."""
    outages_s = []
    for _ in range(KILLS):
        outages_s.append(round(_outage_s(system, b"bench/failover"), 3))
        system.restart()
        if isinstance(system, Kvnode):
            # Otherwise the leadership could move just before the next kill, which would then hit a follower.
            system.wait_for_preferred_leaders()
    return {"outage_s": outages_s}


def _outage_s(system: System, key: bytes) -> float:
    request = field(1, key) + field(2, b"v") + bytes.fromhex(system.tails.get(PUT_STRONG, ""))
    leader = system.leaders([key])[key]
    with ExitStack() as stack:
        channels = [stack.enter_context(system.channel(node)) for node in system.addresses if node != leader]
        puts = [channel.unary_unary(system.paths[PUT_STRONG]) for channel in channels]
        for put in puts:
            put(request, timeout=OUTAGE_S_MAX, wait_for_ready=True)
        killed_at = time.monotonic()
        system.kill(leader)
        while time.monotonic() - killed_at < OUTAGE_S_MAX:
            puts.reverse()
            try:
                puts[0](request, timeout=ATTEMPT_TIMEOUT_S)
            except grpc.RpcError:
                time.sleep(0.005)
            else:
                return time.monotonic() - killed_at
    raise Failed(f"{system.name} acknowledged no put within {OUTAGE_S_MAX:g} s after its leader was killed")


def cloud_disk(system: System) -> Samples:
    """Overwrite random keys with values of 1 KiB, while each node has the limits of a cloud volume."""
    storage.fill(system, range(CLOUD_DISK_KEYS), os.urandom(1024))
    with storage.on_cloud_volumes(system):
        report = storage.put_randomly(system, CLOUD_DISK_KEYS, 1024, CLOUD_DISK_CALLERS, CLOUD_DISK_S)
    return {
        "per_second": [report["per_second"]],
        "p999_ms": [report["p999_us"] / 1000],
        "max_ms": [report["max_us"] / 1000],
        "failed": [storage.failures_in(report)],
        "anonymous_mib": _anonymous_mib(system),
    }


def _anonymous_mib(system: System) -> list[float]:
    return [process_memory_mib(pid)["private"] for pid in system.pids]


SCENARIOS: dict[str, Callable[[System], Samples]] = {
    "idle": idle,
    "failover": failover,
    "cloud-disk": cloud_disk,
}
