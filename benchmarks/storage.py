"""Measure long runs of random writes on a large store beside etcd: on a cloud volume, and after a restart.

The cloud volume is a control group for each node, with 3,000 operations and 125 MiB per second. It needs root
and the blkio and memory controllers of control groups v1. Bytes written are those of the whole device, so the
machine must be idle. The temporary directory must be on a block device. The second half of `cloud-disk` gives
each node an ext4 file system of its own, on a loop device.

Example:
    python -m benchmarks storage --only cloud-disk
"""

from __future__ import annotations

import argparse
import hashlib
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import grpc

from benchmarks.loaders import build_grpcload, replay
from benchmarks.measure import machine, process_memory_mib
from benchmarks.systems import GET_STRONG, PUT_STRONG, Etcd, Kvnode, System, etcd_program, field
from kvapi.v1 import kv_pb2

DEFAULTS = {"seconds": 40.0, "callers": 30}
MIB = 1024 * 1024
BLKIO = Path("/sys/fs/cgroup/blkio")
MEMORY = Path("/sys/fs/cgroup/memory")
CLOUD_VOLUME = {"read_iops": 3_000, "write_iops": 3_000, "read_bps": 125 * MIB, "write_bps": 125 * MIB}
BATCH_KEYS = 100
MISSED_PUTS = 100_000
PATIENCE_S = 600.0
DOWN_S = 30.0
HOT_KEYS = 500
SLOW_READS = 300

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


@contextmanager
def random_calls(system: System, operation: str, keys: int, callers: int) -> Iterator[list[Any]]:
    """Provide grpcload's arguments for calls with random keys at their leaders."""
    leaders = system.leaders(map(key, range(keys)))
    nodes = sorted(set(leaders.values()))
    with tempfile.NamedTemporaryFile("w", suffix=".keys") as file:
        file.writelines(f"{nodes.index(node)} {name.decode()}\n" for name, node in leaders.items())
        file.flush()
        arguments: list[Any] = ["-i", "-t", ",".join(nodes), "-p", system.paths[operation], "-k", file.name]
        yield [*arguments, "-c", 6 // len(nodes), "-m", max(1, callers // 6)]


def put_randomly(system: System, keys: int, value_bytes: int, callers: int, seconds: float) -> dict[str, Any]:
    """Overwrite random keys, and return grpcload's report."""
    with random_calls(system, PUT_STRONG, keys, callers) as arguments:
        return replay([*arguments, "-v", value_bytes], seconds, 1, is_whole=False)


def failures_in(report: dict[str, Any]) -> int:
    """Return the number of failed calls in a report of grpcload."""
    return int(report["transport_errors"] + sum(report["bad"].values()))


def device_of(directory: Path) -> str:
    """Return the major and minor number of the device with a directory."""
    device = directory.stat().st_dev
    return f"{os.major(device)}:{os.minor(device)}"


def written_bytes(system: System) -> int:
    """Return the bytes that the device has written so far."""
    os.sync()
    return int(Path(f"/sys/dev/block/{device_of(system.directory)}/stat").read_text().split()[6]) * 512


@contextmanager
def control_group(controller: Path, name: str, settings: dict[str, object]) -> Iterator[Path]:
    """Provide the process list of a new control group. Its processes leave it at the end."""
    group = controller / name
    group.mkdir()
    try:
        for setting, value in settings.items():
            (group / setting).write_text(str(value))
        yield group / "cgroup.procs"
    finally:
        for pid in (group / "cgroup.procs").read_text().split():
            (controller / "cgroup.procs").write_text(pid)
        group.rmdir()


def cloud_volume(system: System, name: object, directory: Path) -> AbstractContextManager[Path]:
    """Return a control group with the limits of a cloud volume on the device with `directory`."""
    device = device_of(directory)
    limits: dict[str, object] = {
        f"blkio.throttle.{kind}_device": f"{device} {limit}" for kind, limit in CLOUD_VOLUME.items()
    }
    return control_group(BLKIO, f"{system.directory.name}-{name}", limits)


@contextmanager
def on_cloud_volumes(system: System) -> Iterator[None]:
    """Limit the I/O of each node."""
    os.sync()
    with ExitStack() as cleanup:
        for pid, directory in zip(system.pids, system.data_directories, strict=True):
            cleanup.enter_context(cloud_volume(system, pid, directory)).write_text(str(pid))
        yield


@contextmanager
def on_own_file_systems(system: System) -> Iterator[None]:
    """Restart each node with its data on a new file system, so that the nodes share no journal."""
    system.kill_all()
    with ExitStack() as cleanup:
        for directory in system.data_directories:
            image = directory.with_suffix(".image")
            before = directory.rename(directory.with_suffix(".before"))
            directory.mkdir(mode=0o700)
            command = ["mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", str(image), "8G"]
            subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
            command = ["losetup", "--find", "--show", "--direct-io=on", str(image)]
            device = subprocess.check_output(command, text=True).strip()
            cleanup.callback(subprocess.run, ["losetup", "--detach", device])
            subprocess.run(["mount", device, directory], check=True)
            cleanup.callback(subprocess.run, ["umount", directory])
            (directory / "lost+found").rmdir()
            subprocess.run(["cp", "--archive", f"{before}/.", directory], check=True)
            shutil.rmtree(before)
        cleanup.callback(system.kill_all)
        system.start_all()
        for address in system.addresses:
            wait_until_serving(system, address)
        if isinstance(system, Kvnode):
            system.wait_for_preferred_leaders()
        yield


def cloud_disk(system: System, options: argparse.Namespace) -> Figures:
    """Overwrite random keys with values of 1 KiB on throttled disks."""
    keys = options.keys // 4
    fill(system, range(keys), os.urandom(1024))
    yield from put_on_cloud_volumes(system, keys, options)
    with on_own_file_systems(system):
        for label, figure in put_on_cloud_volumes(system, keys, options):
            yield f"own file systems: {label}", figure


def put_on_cloud_volumes(system: System, keys: int, options: argparse.Namespace) -> Figures:
    """Throttle the disks, and measure the puts."""
    terms = system.terms()
    with on_cloud_volumes(system):
        report = put_randomly(system, keys, 1024, options.callers, options.seconds)
    yield "puts per second", report["per_second"]
    yield "p99.9 in ms", report["p999_us"] / 1000
    yield "slowest put in ms", report["max_us"] / 1000
    yield "seconds in 100 ms intervals without a put", report["per_100ms"].count(0) / 10
    yield "failed puts", failures_in(report)
    yield "elections", system.terms() - terms
    yield "private memory per node in MiB", private_memory_mib(system)


def private_memory_mib(system: System) -> float:
    """Return the private memory of the largest node."""
    return max(process_memory_mib(pid)["private"] for pid in system.pids)


def cpu_seconds(system: System) -> float:
    """Return the CPU time that all nodes have used."""
    fields = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in system.pids]
    return sum(int(each[11]) + int(each[12]) for each in fields) / os.sysconf("SC_CLK_TCK")


def wait_until_serving(system: System, address: str) -> None:
    """Wait until a node answers a strong get. etcd answers once it has applied everything."""
    with system.channel(address) as channel:
        until_success(partial(channel.unary_unary(system.paths[GET_STRONG]), field(1, key(0)), timeout=5))


def catch_up(system: System) -> float:
    """Restart the third node, and return the seconds until it has caught up."""
    began = time.monotonic()
    system.restart()
    wait_until_serving(system, system.addresses[2])
    return time.monotonic() - began


def reboot(system: System, options: argparse.Namespace) -> Figures:
    """Keep a node down, and let it catch up while puts of 4 KiB continue. No disk is throttled."""
    keys = options.keys // 8
    fill(system, range(keys), os.urandom(4096))
    system.kill(system.addresses[2])
    time.sleep(5)
    with random_calls(system, PUT_STRONG, keys, options.callers) as arguments:
        command = [build_grpcload(), *arguments, "-v", 4096, "-s", PATIENCE_S]
        with subprocess.Popen(list(map(str, command)), stdout=subprocess.DEVNULL) as load:
            try:
                time.sleep(DOWN_S)
                yield f"seconds to catch up after {DOWN_S:g} s, under load", catch_up(system)
            finally:
                load.kill()


def large_store(system: System, options: argparse.Namespace) -> Figures:
    """Load a store with values of 256 bytes, overwrite random keys, and let a node catch up."""
    value = os.urandom(256)
    began = time.monotonic()
    cpu_before = cpu_seconds(system)
    fill(system, range(options.keys), value)
    yield "keys loaded per second", options.keys / (time.monotonic() - began)
    yield "CPU time of all nodes per key in µs", (cpu_seconds(system) - cpu_before) / options.keys * 1e6
    before = written_bytes(system)
    report = put_randomly(system, options.keys, len(value), 4 * options.callers, options.seconds)
    yield "puts per second", report["per_second"]
    yield "bytes written per put and node", (written_bytes(system) - before) / report["total"] / 3
    yield "private memory per node in MiB", private_memory_mib(system)
    files = system.data_directories[0].rglob("*")
    yield "disk space per node in MiB", sum(path.stat().st_blocks for path in files) * 512 / MIB
    system.kill(system.addresses[2])
    fill(system, range(options.keys, options.keys + MISSED_PUTS), value)
    before = written_bytes(system)
    yield f"seconds to catch up with {MISSED_PUTS:,} puts", catch_up(system)
    yield "MiB written meanwhile", (written_bytes(system) - before) / MIB


def small_memory(system: System, options: argparse.Namespace) -> Figures:
    """Start nodes on cloud volumes with an empty page cache, and with a quarter of their store as memory."""
    if not isinstance(system, Kvnode):
        return
    keys = options.keys // 2
    fill(system, range(keys), os.urandom(1024))
    yield from start_cold(system, keys, options)


def start_cold(system: Kvnode, keys: int, options: argparse.Namespace) -> Figures:
    """Restart all nodes with the limits of `small_memory`, and measure their reads."""
    system.kill_all()
    os.sync()
    for path in filter(Path.is_file, system.directory.rglob("*")):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    memory_bytes = max(path.stat().st_size for path in system.directory.rglob("data.mdb")) // 4
    yield "memory limit in MiB", memory_bytes / MIB
    with ExitStack() as cleanup:
        began = time.monotonic()
        for name in system.playground.names:  # A node inherits the control groups of this process.
            limit: dict[str, object] = {"memory.limit_in_bytes": memory_bytes}
            for group in (
                cloud_volume(system, name, system.directory),
                control_group(MEMORY, f"{system.directory.name}-{name}", limit),
            ):
                cleanup.enter_context(group).write_text(str(os.getpid()))
            system.playground.start(name)
        for controller in (BLKIO, MEMORY):
            (controller / "cgroup.procs").write_text(str(os.getpid()))
        for address in system.addresses:  # A node must first apply its WAL, which reads the old values.
            with system.channel(address) as channel:
                get = channel.unary_unary(system.paths[GET_STRONG])
                for number in range(64):
                    until_success(partial(get, field(1, key(number)), timeout=5))
        yield "seconds for a cold start", time.monotonic() - began
        system.wait_for_preferred_leaders()
        yield from read_hot_and_cold_keys(system, keys, options)


def read_hot_and_cold_keys(system: Kvnode, keys: int, options: argparse.Namespace) -> Figures:
    """Read a few keys at a fixed rate: alone, beside random gets, and beside random puts.

    A small machine runs out of CPU time before three volumes run out of reads, so a slower disk follows.
    """
    terms = system.terms()
    seconds = options.seconds / 4
    with random_calls(system, GET_STRONG, HOT_KEYS, 60) as hot, ThreadPoolExecutor() as pool:
        hot += ["-o", 500]
        replay(hot, 10, 1, is_whole=False)
        yield "hot gets alone, p99 in ms", replay(hot, 3, 2, is_whole=False)["p99_us"] / 1000
        for seed, (reads, name) in enumerate(
            product((CLOUD_VOLUME["read_iops"], SLOW_READS), ("gets", "puts"))
        ):
            for group in BLKIO.glob(f"{system.directory.name}-*"):
                (group / "blkio.throttle.read_iops_device").write_text(
                    f"{device_of(system.directory)} {reads}"
                )
            with random_calls(
                system, GET_STRONG if name == "gets" else PUT_STRONG, keys, options.callers
            ) as cold:
                cold += [] if name == "gets" else ["-v", 1024]
                running = pool.submit(replay, cold, seconds + 2, 10 + seed, is_whole=False)
                time.sleep(1)
                beside = replay(hot, seconds, 3, is_whole=False)
                report = running.result()
            yield f"{reads:,} reads a second: random {name} per second", report["per_second"]
            yield "  hot gets beside them, median in ms", beside["p50_us"] / 1000
            yield "  hot gets beside them, p99 in ms", beside["p99_us"] / 1000
            yield "  failed calls", failures_in(report) + failures_in(beside)
    yield "elections", system.terms() - terms


SCENARIOS = {
    "cloud-disk": cloud_disk,
    "large-store": large_store,
    "reboot": reboot,
    "small-memory": small_memory,
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("--only", choices=SCENARIOS, help="run one scenario")
    parser.add_argument(
        "--keys",
        type=int,
        default=2_000_000,
        help="the keys of the large store; small-memory has half, cloud-disk a quarter, and reboot an eighth",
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
                    print(f"{name:12} {system.name:7} {label:60} {figure:10,.1f}", flush=True)
    return 0
