"""Measure long runs of random writes on a large store beside etcd: on a cloud volume, and after a restart.

The cloud volume is a control group for each node, with 3,000 operations and 125 MiB per second. It needs root
and the blkio controller of control groups v1. Bytes written are those of the whole device, so the machine
must be idle. The temporary directory must be on a block device.

Example:
    python -m benchmarks storage --only cloud-disk
"""

from __future__ import annotations

import argparse
import hashlib
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from benchmarks.loaders import replay
from benchmarks.measure import machine, process_memory_mib
from benchmarks.systems import GET_STRONG, PUT_STRONG, Etcd, Kvnode, System, etcd_program, field
from kvapi.v1 import kv_pb2

DEFAULTS = {"seconds": 40.0, "callers": 30}
MIB = 1024 * 1024
BLKIO = Path("/sys/fs/cgroup/blkio")
CLOUD_VOLUME = {"read_iops": 3_000, "write_iops": 3_000, "read_bps": 125 * MIB, "write_bps": 125 * MIB}
BATCH_KEYS = 100
MISSED_PUTS = 100_000
PATIENCE_S = 600.0

Figures = Iterator[tuple[str, float]]


def key(number: int) -> bytes:
    """Return keys in random order, like session ids."""
    return b"s/" + hashlib.md5(b"%d" % number, usedforsecurity=False).hexdigest().encode()


def until_success(call: Callable[[], object]) -> None:
    """Repeat a call until it returns a true value without a gRPC error."""
    deadline = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline:
        try:
            if call():
                return
        except grpc.RpcError:
            pass
        time.sleep(0.2)
    raise SystemExit(f"a request did not succeed within {PATIENCE_S:g} s")


def fill(system: System, numbers: range, value: bytes) -> None:
    """Write the keys in batches, through the first node."""

    def write(first: int) -> bool:
        puts = [field(1, key(number)) + field(2, value) for number in range(first, first + BATCH_KEYS)]
        if system.has_etcd_api:
            request = b"".join(field(2, field(2, put)) for put in puts)
            return bool(channel.unary_unary("/etcdserverpb.KV/Txn")(request, timeout=30))
        request = b"".join(field(1, field(1, put)) for put in puts)
        response = channel.unary_unary("/kvapi.v1.KV/Batch")(request, timeout=30)
        return all(result.HasField("put") for result in kv_pb2.BatchResponse.FromString(response).results)

    with system.channel(system.addresses[0]) as channel, ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda first: until_success(partial(write, first)), numbers[::BATCH_KEYS]))


def put_randomly(system: System, keys: int, value_bytes: int, options: argparse.Namespace) -> dict[str, Any]:
    """Overwrite random keys at their leaders, and return grpcload's report."""
    leaders = system.leaders(map(key, range(keys)))
    nodes = sorted(set(leaders.values()))
    with tempfile.NamedTemporaryFile("w", suffix=".keys") as file:
        file.writelines(f"{nodes.index(node)} {name.decode()}\n" for name, node in leaders.items())
        file.flush()
        arguments: list[Any] = ["-i", "-t", ",".join(nodes), "-p", system.paths[PUT_STRONG], "-k", file.name]
        arguments += ["-c", 6 // len(nodes), "-m", max(1, options.callers // 6), "-v", value_bytes]
        return replay(arguments, options.seconds, 1, is_whole=False)


def device_of(system: System) -> str:
    """Return the major and minor number of the device with the nodes' data."""
    device = system.directory.stat().st_dev
    return f"{os.major(device)}:{os.minor(device)}"


def written_bytes(system: System) -> int:
    """Return the bytes that the device has written so far."""
    os.sync()
    return int(Path(f"/sys/dev/block/{device_of(system)}/stat").read_text().split()[6]) * 512


@contextmanager
def on_cloud_volumes(system: System) -> Iterator[None]:
    """Limit the I/O of each node."""
    os.sync()
    with ExitStack() as cleanup:
        for pid in system.pids:
            group = BLKIO / f"{system.directory.name}-{pid}"
            group.mkdir()
            cleanup.callback(group.rmdir)
            for name, limit in CLOUD_VOLUME.items():
                (group / f"blkio.throttle.{name}_device").write_text(f"{device_of(system)} {limit}")
            (group / "cgroup.procs").write_text(str(pid))
            cleanup.callback((BLKIO / "cgroup.procs").write_text, str(pid))
        yield


def cloud_disk(system: System, options: argparse.Namespace) -> Figures:
    """Overwrite random keys with values of 1 KiB on throttled disks."""
    keys = options.keys // 4
    fill(system, range(keys), os.urandom(1024))
    with on_cloud_volumes(system):
        report = put_randomly(system, keys, 1024, options)
    yield "puts per second", report["per_second"]
    yield "p99.9 in ms", report["p999_us"] / 1000
    yield "slowest put in ms", report["max_us"] / 1000
    yield "seconds in 100 ms intervals without a put", report["per_100ms"].count(0) / 10
    yield "failed puts", report["transport_errors"] + sum(report["bad"].values())
    yield "private memory per node in MiB", max(process_memory_mib(pid)["private"] for pid in system.pids)


def large_store(system: System, options: argparse.Namespace) -> Figures:
    """Load a store with values of 256 bytes, overwrite random keys, and let a node catch up."""
    value = os.urandom(256)
    began = time.monotonic()
    fill(system, range(options.keys), value)
    yield "keys loaded per second", options.keys / (time.monotonic() - began)
    before = written_bytes(system)
    report = put_randomly(system, options.keys, len(value), options)
    yield "puts per second", report["per_second"]
    yield "bytes written per put and node", (written_bytes(system) - before) / report["total"] / 3
    system.kill(system.addresses[2])
    fill(system, range(options.keys, options.keys + MISSED_PUTS), value)
    before = written_bytes(system)
    began = time.monotonic()
    system.restart()
    with system.channel(system.addresses[2]) as channel:  # etcd answers once it has applied everything.
        until_success(partial(channel.unary_unary(system.paths[GET_STRONG]), field(1, key(0)), timeout=5))
    yield f"seconds to catch up with {MISSED_PUTS:,} puts", time.monotonic() - began
    yield "MiB written meanwhile", (written_bytes(system) - before) / MIB


SCENARIOS = {"cloud-disk": cloud_disk, "large-store": large_store}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("--only", choices=SCENARIOS, help="run one scenario")
    parser.add_argument(
        "--keys",
        type=int,
        default=2_000_000,
        help="the keys of the large store; the cloud disk has a quarter",
    )
    parser.add_argument("--no-etcd", action="store_true", help="measure only kvnode")


def main(options: argparse.Namespace) -> int:
    """Run each scenario on a new cluster of each system, and print the figures."""
    print(machine())
    etcd = None if options.no_etcd else etcd_program()
    systems: Sequence[Callable[[], System]] = [
        partial(Kvnode, options.python),
        *([partial(Etcd, etcd)] if etcd else []),
    ]
    for name in [options.only] if options.only else SCENARIOS:
        for start in systems:
            with start() as system:
                for label, figure in SCENARIOS[name](system, options):
                    print(f"{name:12} {system.name:7} {label:44} {figure:10,.1f}", flush=True)
    return 0
