"""Counts the work of a request on three simulated nodes, so that no change loses speed unnoticed.

    python -m tests.sim.costs            # compare the counts with costs.json
    python -m tests.sim.costs --write    # accept them

The counts are deterministic, and no time is measured. They include the heartbeats of the virtual time that
the requests take. Only the server's lines count, without the transport, LMDB and the flush.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple
from unittest.mock import patch

import kvnode
from kvapi.v1 import kv_pb2
from kvcommon.hashing import shard_of
from tests.sim.cluster import SimulatedCluster, simulated_cluster
from tests.sim.network import LinkQuality
from tests.sim.trace_hash import checker_disabled

FILE = Path(__file__).with_suffix(".json")
PYTHON = (3, 14)
"""The version whose lines the file has. Later ones count the lines of comprehensions differently."""
TOLERANCE = 0.05
REQUESTS = 48
VALUE = bytes(256)
SETTLE_S = 0.02
"""The time that followers get to apply the last entries."""

Counts = dict[str, float]


class Workload(NamedTuple):
    """Requests to the node that leads all shards. `send` gets a stub and the number of the request."""

    send: Callable[[Any, int], Awaitable[Any]]
    shards: int = 1
    callers: int = 1


def _key(number: int, shard: int = 0, shards: int = 1) -> bytes:
    keys = (b"k/%d/%d" % (number, attempt) for attempt in range(1_000))
    return next(key for key in keys if shard_of(key, shards) == shard)


def _put_of(key: bytes) -> kv_pb2.BatchOperation:
    return kv_pb2.BatchOperation(put=kv_pb2.PutRequest(key=key, value=VALUE))


async def _put(stub: Any, number: int) -> None:
    await stub.Put(kv_pb2.PutRequest(key=_key(number), value=VALUE), timeout=5)


async def _eventual_put(stub: Any, number: int) -> None:
    request = kv_pb2.PutRequest(key=_key(number), value=VALUE, consistency=kv_pb2.CONSISTENCY_EVENTUAL)
    await stub.Put(request, timeout=5)


async def _get(stub: Any, number: int) -> None:
    await stub.Get(kv_pb2.GetRequest(key=_key(number)), timeout=5)


async def _batch(stub: Any, number: int) -> None:
    puts = [_put_of(_key(16 * number + at)) for at in range(16)]
    response = await stub.Batch(kv_pb2.BatchRequest(operations=puts), timeout=5)
    assert all(result.HasField("put") for result in response.results)


def _transaction(shards: int) -> Workload:
    async def send(stub: Any, number: int) -> None:
        keys = [_key(2 * number + at, at % shards, shards) for at in range(2)]
        compare = [kv_pb2.Compare(key=key, exists=False) for key in keys]
        request = kv_pb2.TxnRequest(compare=compare, then=[_put_of(key) for key in keys])
        assert (await stub.Txn(request, timeout=5)).succeeded

    return Workload(send, shards)


WORKLOADS = {
    "put": Workload(_put),
    "put, 16 callers": Workload(_put, callers=16),
    "put, 8 shards": Workload(_put, shards=8),
    "eventual put": Workload(_eventual_put, callers=16),
    "get, 16 callers": Workload(_get, callers=16),
    "batch of 16 puts": Workload(_batch),
    "transaction in one shard": _transaction(1),
    "transaction in two of 8 shards": _transaction(8),
}


class _Lines:
    """A trace function that counts the executed lines of the server."""

    def __init__(self) -> None:
        self.count = 0
        self._directory = str(Path(kvnode.__file__).parent) + "/"

    def on_call(self, frame: FrameType, event: str, argument: object) -> Any:
        return self._on_event if frame.f_code.co_filename.startswith(self._directory) else None

    def _on_event(self, frame: FrameType, event: str, argument: object) -> Any:
        self.count += event == "line"
        return self._on_event


def _totals(cluster: SimulatedCluster) -> tuple[int, int]:
    entries = sum(replica.raft.log.last_index for replica in cluster.node("n1").replicas.values())
    return entries, sum(cluster.node(name).storage.driver.batches_written for name in cluster.nodes)


async def _run(cluster: SimulatedCluster, workload: Workload) -> None:
    stub = cluster.stub("n1")

    async def call(first: int) -> None:
        for number in range(first, REQUESTS, workload.callers):
            await workload.send(stub, number)

    await asyncio.gather(*(call(first) for first in range(workload.callers)))
    await asyncio.sleep(SETTLE_S)


def measure(workload: Workload) -> Counts:
    """Return the log entries, network messages, WAL syncs and executed lines per request, of all nodes."""
    lines = _Lines()
    with checker_disabled(), simulated_cluster(shards=workload.shards) as cluster:
        network = cluster.network
        network.set_quality(LinkQuality(latency_s_min=0.0002, latency_s_mean=0.000_01, spike_probability=0))
        entries_before, syncs_before = _totals(cluster)
        with patch.object(network, "_arrival", wraps=network._arrival) as messages:
            previous = sys.gettrace()
            sys.settrace(lines.on_call)
            try:
                cluster.loop.run_until_complete(_run(cluster, workload))
            finally:
                sys.settrace(previous)
        entries, syncs = _totals(cluster)
    return {
        "entries": round((entries - entries_before) / REQUESTS, 2),
        "messages": round(messages.call_count / REQUESTS, 2),
        "syncs": round((syncs - syncs_before) / REQUESTS, 2),
        "lines": round(lines.count / REQUESTS),
    }


def changes(recorded: Counts, measured: Counts) -> list[str]:
    """Describe the counts that differ by more than the tolerance. An unrecorded gain could hide a loss."""
    names = [name for name in recorded if name != "lines" or sys.version_info[:2] == PYTHON]
    return [
        f"{name} per request: {measured[name]}, but {FILE.name} has {recorded[name]}"
        for name in names
        if abs(measured[name] - recorded[name]) > TOLERANCE * recorded[name]
    ]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--write", action="store_true", help=f"replace {FILE.name}")
    arguments = parser.parse_args()
    if arguments.write and sys.version_info[:2] != PYTHON:
        parser.error(f"--write needs Python {PYTHON[0]}.{PYTHON[1]}")
    recorded = json.loads(FILE.read_text()) if FILE.exists() else {}
    measured = {}
    for name, workload in WORKLOADS.items():
        counts = measured[name] = measure(workload)
        before = recorded.get(name, counts)
        print(f"{name:32}" + "".join(f"  {each} {counts[each]:g} ({before[each]:g})" for each in counts))
    if arguments.write:
        FILE.write_text(json.dumps(measured, indent=2) + "\n")


if __name__ == "__main__":
    main()
