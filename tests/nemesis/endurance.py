"""Runs real nodes under load and faults, and checks that their resource use levels off. Linux only.

The exit code is 0 if the run passes, 1 if it fails, and 2 for invalid arguments. See docs/nemesis.md.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import asdict
from pathlib import Path
from typing import TextIO

import psutil

import kvclient
from kvctl.playground.cluster import Node, Playground, PlaygroundError
from tests.support import harness, secured
from tests.support.cluster import create_cluster

from . import growth
from .admin_ops import BackupRestore, RotateCertificates
from .faults import Fault, FaultTarget, Kill, Partition, Pause, Restart
from .growth import MIB, Sample
from .kinds import faults_for
from .member_faults import Drain, ReplaceDisk
from .nemesis import heal_all
from .record import Recorder
from .summary import fault_line

NODES = 4
SHARDS = 4
SAMPLE_INTERVAL_S = 10.0
PROGRESS_INTERVAL_S = 60.0
FINAL_CHECK_S_MAX = 300.0
CLIENT = "client"
SURVIVORS = ("n1", "n2", CLIENT)
"""These processes are never restarted, because a restart would hide a leak."""
LEADING_SHARE_MIN = 0.5
"""n1 must lead a shard in this share of its samples, or the run says little about leaders' state."""

FAULT_CYCLE: Sequence[Fault] = (
    Kill(["n3"], 5.0),
    BackupRestore([], 0.0, {"shards": 2}),
    ReplaceDisk(["n4"], 1.0),
    Partition(["n2"], 8.0),
    Kill(["n4"], 0.0),
    Drain(["n2"], 10.0),
    Pause(["n3"], 5.0),
    RotateCertificates([], 9.0),
    Restart(["n3"], 1.0),
)
"""The faults, run one at a time. n1 is never drained or partitioned, as a snapshot would reset its state."""

SETTINGS = {
    **harness.SMALL_STORAGE,
    **secured.SETTINGS,
    "storage.flush_interval_s": 10.0,
    "replication.entries_retained": 256,
    "replication.wal_retention_bytes": MIB,  # A long absence must still lead to snapshots.
    "watch.history_size_bytes": MIB,
    "history.size_bytes_max": 8 * MIB,  # The smallest file. One of the default size takes days to fill.
    "tracing.sample_ratio": 0.2,
    "metrics.listen": "127.0.0.1:0",
    "faults.enabled": True,
}
RULES = {"CLIENT_SESSIONS_PER_SHARD_MAX": 64, "TRANSACTION_OUTCOMES_PER_SHARD_MAX": 512}
LIMITS = {"SEQUENCED_WRITES_PER_SHARD_MAX": 512}
"""Lower values for `kvnode.rules` and `kvnode.limits`. The real ones would take hours to reach."""
LAUNCHER = (
    "import runpy; from kvnode import limits, rules; "
    f"vars(rules).update({RULES}); vars(limits).update({LIMITS}); "
    "runpy.run_module('kvnode', run_name='__main__')"
)
FIXED_LABELS = (
    "kvnode_requests_total",
    "kvnode_request_duration_seconds",
    "kvnode_request_stage_duration_seconds",
)
"""Metrics with fixed label sets. A rare outcome or stage adds its series late, which is not a leak."""
GAUGES = (
    "shard_leader",
    "shard_keys",
    "tombstones",
    "watches",
    "leases",
    "watch_history_bytes",
    "log_size_bytes",
)
"""These metrics are sampled to help explain a growth. Each is summed over its labels."""


def measure_process(pid: int) -> dict[str, float]:
    """Measure a process. Memory is the anonymous part of the RSS, which excludes the store's mapping."""
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    process = psutil.Process(pid)
    return {
        "memory_bytes": int(status.get("RssAnon", "0").split()[0]) * 1024,
        "threads": process.num_threads(),
        "descriptors": process.num_fds(),
        "cpu_s": sum(process.cpu_times()[:2]),
    }


def measure_node(node: Node, pid: int) -> dict[str, float]:
    """Measure a node's process and data directory, and scrape its metrics if it answers."""
    values = measure_process(pid)
    with suppress(FileNotFoundError):  # The node may delete a segment meanwhile.
        values["disk_bytes"] = sum(path.stat().st_blocks * 512 for path in node.data_path.rglob("*"))
    ports = {
        connection.laddr.port
        for connection in psutil.Process(pid).net_connections("tcp4")
        if connection.status == psutil.CONN_LISTEN
    }
    for port in ports - {int(node.address.rpartition(":")[2])}:
        with (
            suppress(OSError),
            urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=3) as response,
        ):
            series = [
                line for line in response.read().decode().splitlines() if line and not line.startswith("#")
            ]
            values["metric_series"] = sum(not line.startswith(FIXED_LABELS) for line in series)
            values["all_metric_series"] = len(series)
            for name in GAUGES:
                prefixes = (f"kvnode_{name} ", f"kvnode_{name}{{")
                values[name] = sum(float(line.split()[-1]) for line in series if line.startswith(prefixes))
    return values


def take_samples(cluster: Playground, client_pid: int, at_s: float) -> list[Sample]:
    """Measure the process of the load and every running node."""
    samples = [Sample(at_s, CLIENT, client_pid, measure_process(client_pid))]
    for node in cluster.nodes:
        if node.pid is not None and node.state == "running":
            # A fault may kill the node meanwhile.
            with suppress(psutil.Error, FileNotFoundError, ProcessLookupError):
                samples.append(Sample(at_s, node.name, node.pid, measure_node(node, node.pid)))
    return samples


async def sample(
    target: FaultTarget, load: subprocess.Popen[bytes], file: TextIO, stop: asyncio.Event
) -> None:
    """Write samples to `file` and print the progress until `stop` is set."""
    progress_due_s = 0.0
    while not stop.is_set():
        if load.poll() is not None:
            raise RuntimeError(f"the load ended early with exit code {load.returncode}; see its output above")
        at_s = round(target.recorder.now(), 1)
        samples = await asyncio.to_thread(take_samples, target.playground, load.pid, at_s)
        file.writelines(json.dumps(asdict(item)) + "\n" for item in samples)
        if at_s >= progress_due_s:
            progress_due_s += PROGRESS_INTERVAL_S
            memory = ", ".join(f"{item.process} {item.values['memory_bytes'] / MIB:.1f}" for item in samples)
            print(
                f"{at_s / 60:3.0f} min: {len(target.recorder.history.findings)} findings; "
                f"memory in MiB: {memory}",
                flush=True,
            )
        await asyncio.sleep(SAMPLE_INTERVAL_S)


async def inject_faults(target: FaultTarget, seconds: float, pause_s: float) -> None:
    """Run the cycle of faults for `seconds`, with a pause after each fault."""
    possible = faults_for([])
    for number, fault in enumerate(itertools.cycle(item for item in FAULT_CYCLE if item.kind in possible)):
        await asyncio.sleep(min(pause_s, seconds - target.recorder.now()))
        if target.recorder.now() >= seconds:
            return
        try:
            await fault.run(target, number)
        except (AssertionError, PlaygroundError, kvclient.KvError, subprocess.TimeoutExpired) as error:
            target.recorder.finding(f"{fault.kind} failed: {error}")


async def drive(
    target: FaultTarget, load: subprocess.Popen[bytes], samples_file: TextIO, seconds: float, pause_s: float
) -> None:
    """Run the faults and the sampling beside the load, then check the data. SIGTERM cancels the run."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    stop = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(target.watch(stop))
        tasks.create_task(sample(target, load, samples_file, stop))
        await inject_faults(target, seconds, pause_s)
        stop.set()
    await heal_all(target)
    await asyncio.to_thread(load.communicate, timeout=FINAL_CHECK_S_MAX)
    if load.returncode != 0:
        target.recorder.finding("a check in the load process failed; see its output above")
    try:
        await asyncio.to_thread(harness.await_agreement, target.playground)
    except AssertionError as error:
        target.recorder.finding(f"the replicas do not agree: {error}")


def run(directory: Path, seconds: float, pause_s: float) -> list[str]:
    """Run a cluster in `directory`, print the table of trends, and return the failures."""
    command = [sys.executable, "-c", LAUNCHER, "run", "--config", "{config}"]
    cluster = create_cluster(directory / "cluster", NODES, SHARDS, SETTINGS, command=command)
    with (
        secured.as_admin(secured.certify(cluster)),
        cluster,
        (directory / "history.jsonl").open("w", buffering=1) as history_file,
        (directory / "samples.jsonl").open("w", buffering=1) as samples_file,
        closing(
            FaultTarget(cluster, Recorder(history_file, {"seconds": seconds, "transport": harness.TRANSPORT}))
        ) as target,
        subprocess.Popen(
            [sys.executable, "-m", "tests.nemesis.mixed_load", cluster.directory], stdin=subprocess.PIPE
        ) as load,
    ):
        try:
            asyncio.run(drive(target, load, samples_file, seconds, pause_s))
        finally:
            load.kill()
        target.recorder.end()
    samples = [Sample(**json.loads(line)) for line in (directory / "samples.jsonl").read_text().splitlines()]
    trends = growth.trends(samples)
    print(growth.table(trends))
    print(f"{seconds / 60:g} minutes of load; {fault_line(target.recorder.history)}")
    failures = [*target.recorder.history.findings, *growth.failures(trends, SURVIVORS)]
    leads = [item.values.get("shard_leader", 0) > 0 for item in samples if item.process == "n1"]
    if sum(leads) < LEADING_SHARE_MIN * len(leads):
        failures.append(f"n1 led a shard in only {sum(leads)} of {len(leads)} samples")
    return failures


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line, and return its exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.nemesis.endurance", description=__doc__)
    parser.add_argument(
        "--minutes", type=float, default=60.0, help="the duration of the load; a verdict needs more than 25"
    )
    parser.add_argument("--pause", type=float, default=45.0, help="seconds between two faults")
    parser.add_argument(
        "--out",
        type=Path,
        help="a new directory for samples, history and nodes; default: build/endurance/TIME",
    )
    given = parser.parse_args(arguments)
    directory = given.out or Path("build/endurance") / time.strftime("%Y%m%d-%H%M%S")
    if directory.exists():
        parser.error(f"{directory} exists: remove it, or name another directory with --out")
    directory.mkdir(parents=True)
    print(f"{NODES} nodes, {SHARDS} shards, {given.minutes:g} minutes; files: {directory}", flush=True)
    if failures := run(directory.resolve(), given.minutes * 60, given.pause):
        print("FAILED:", *failures, f"The logs of the nodes are in {directory}/cluster.", sep="\n")
        return 1
    shutil.rmtree(directory / "cluster")
    print("PASSED: every resource levels off, no acknowledged write is lost, and the replicas agree.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
