"""Measure continuous backups and restores against their targets.

`load` compares strong puts with and without `kvctl backup follow`, in alternating rounds, at full load and at
a steady rate. It also reports the most writes that the loss of all disks would have cost, as the longest time
from one cut until the next one was stored.

`size` compares the cost of a cut in a small and in a large store. It then deletes 100,000 keys under load,
kills a node, restores them, and reports the peak memory of each command.

Example:
    python -m benchmarks recovery --keys 1000000 --rounds 6
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import statistics
import subprocess
import tempfile
import threading
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

import kvclient
from benchmarks.measure import machine, p99_ms, process_memory_mib, steady_puts, summary, verdict
from benchmarks.storage import fill, key
from benchmarks.systems import PUT_STRONG, Kvnode
from kvapi.v1.backup_pb2 import BeginBackupRequest
from kvcommon.times import time_text
from kvctl.cli.options import Context
from kvctl.remote.backup_stream import BackupStream

DEFAULTS = {"rounds": 6, "seconds": 15.0}
VALUE = bytes(100)
LOST_S_MAX = 15.0
THROUGHPUT_SHARE_MIN = 0.95
P99_FACTOR_MAX = 1.2
STEADY_PUTS_PER_S = 1_000
SMALL_KEYS = 10_000
CUTS = 40
CHANGES_PER_CUT = 1_000
CUT_COST_FACTOR_MAX = 1.5
DELETED_KEYS = 100_000
MEMORY_MIB_MAX = 256


class Follower:
    """The events of a running `kvctl backup follow`, each with the time at which it arrived."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.pid = process.pid
        self.events: list[dict[str, Any]] = []
        self._process = process
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        for line in self._process.stdout or ():
            self.events.append(json.loads(line) | {"at_s": time.time()})

    def wait(self, kind: str) -> dict[str, Any]:
        """Return the next event of a kind. A restorable cut may also be an earlier one."""
        first = 0 if kind == "restorable" else len(self.events)
        while not (found := [event for event in self.events[first:] if event["event"] == kind]):
            if self._process.poll() is not None:
                raise SystemExit("kvctl backup follow has ended")
            time.sleep(0.01)
        return found[0]

    def lost_s(self) -> float:
        """Return the longest time from a cut until the next one was stored."""
        cuts = [event for event in self.events if event["event"] in ("base", "delta")]
        return float(max(later["at_s"] - cut["taken_ms"] / 1000 for cut, later in pairwise(cuts)))


@contextmanager
def following(kvnode: Kvnode, directory: str, python: list[str]) -> Iterator[Follower]:
    """Run a continuous backup, from its first restorable cut on."""
    command = [*python, "-m", "kvctl", "backup", "follow", directory, "-o", "json"]
    with subprocess.Popen(
        [*command, "--dir", kvnode.playground.directory], stdout=subprocess.PIPE
    ) as process:
        try:
            follower = Follower(process)
            follower.wait("restorable")
            yield follower
        finally:
            process.terminate()


async def _steady_p99_ms(kvnode: Kvnode, seconds: float) -> float:
    async with kvclient.connect(kvnode.playground.uri) as kv:
        end = asyncio.ensure_future(asyncio.sleep(seconds))
        return p99_ms(await steady_puts(kv, end, STEADY_PUTS_PER_S))


def load(options: argparse.Namespace) -> dict[str, bool]:
    """Alternate rounds with and without a continuous backup."""
    results: dict[tuple[str, bool], list[float]] = {}
    lost_s = 0.0
    with Kvnode(options.python) as kvnode:
        for number in range(options.rounds):
            for is_followed in (False, True)[:: -1 if number % 2 else 1]:
                with (
                    tempfile.TemporaryDirectory() as directory,
                    following(kvnode, directory, options.python)
                    if is_followed
                    else nullcontext() as follower,
                ):
                    report = kvnode.load(PUT_STRONG, 4, 16, options.seconds, len(VALUE))
                    measured = {
                        "puts/s": report["per_second"],
                        "ms p99 at full load": report["p99_us"] / 1000,
                        "ms p99 at a steady rate": asyncio.run(_steady_p99_ms(kvnode, options.seconds)),
                    }
                    lost_s = max(lost_s, follower.lost_s() if follower else 0.0)
                for name, value in measured.items():
                    results.setdefault((name, is_followed), []).append(value)
    for (name, is_followed), values in sorted(results.items()):
        print(summary("with a backup" if is_followed else "without", values, name), flush=True)
    claims = {f"at most {LOST_S_MAX:g} s of writes are lost ({lost_s:.1f} s)": lost_s <= LOST_S_MAX}
    for name in measured:
        ratio = statistics.median(results[name, True]) / statistics.median(results[name, False])
        holds = ratio >= THROUGHPUT_SHARE_MIN if name == "puts/s" else ratio <= P99_FACTOR_MAX
        claims[f"following changes the {name} by a factor of {ratio:.2f}"] = holds
    return claims


def _cut_ms(kvnode: Kvnode, keys: int) -> float:
    """Return the median time to begin, read and end a delta with `CHANGES_PER_CUT` changes."""
    context = Context(directory=kvnode.playground.directory)
    request = BeginBackupRequest(continuous=True)
    durations_ms = []
    with kvclient.connect_sync(kvnode.playground.uri) as kv:
        for number in range(CUTS + 1):
            kv.put_many({key((number + each * 7_919) % keys): VALUE for each in range(CHANGES_PER_CUT)})
            began = time.monotonic()
            with BackupStream(context, request, math.inf) as stream:
                header = stream.begun.header
                deque(stream if request.since else (), maxlen=0)
            durations_ms.append(1000 * (time.monotonic() - began))
            request = BeginBackupRequest(
                continuous=True, since=header.cut, since_generation=header.generation
            )
    return statistics.median(durations_ms[1:])


def _peak_mib(label: str, *command: object) -> float:
    """Run a command, print its duration, and return its peak private memory."""
    began = time.monotonic()
    with subprocess.Popen(list(map(str, command)), stdout=subprocess.DEVNULL) as process:
        peak_mib = 0.0
        while process.poll() is None:
            with suppress(OSError, KeyError):
                peak_mib = max(peak_mib, process_memory_mib(process.pid)["private"])
            time.sleep(0.05)
    if process.returncode:
        raise SystemExit(f"{label} has failed")
    print(f"{label}: {time.monotonic() - began:.1f} s, {peak_mib:.0f} MiB", flush=True)
    return peak_mib


def _undo_deletion(kvnode: Kvnode, follower: Follower, directory: str, python: list[str]) -> dict[str, bool]:
    playground = kvnode.playground
    kvctl = [*python, "-m", "kvctl", "--dir", playground.directory]
    plan = Path(directory, "plan")
    with kvclient.connect_sync(f"{playground.uri}?timeout=30") as kv, ThreadPoolExecutor(1) as pool:
        kv.put_many((f"order/{number}", VALUE) for number in range(DELETED_KEYS))
        follower.wait("delta")
        at = time_text(follower.wait("delta")["taken_ms"])
        kv.delete_prefix("order/")
        kv.put("order/1", "newer")
        loading = pool.submit(_write_until, kv, is_done := threading.Event())
        try:
            peaks = [
                _peak_mib(
                    "plan",
                    *kvctl,
                    "restore",
                    "plan",
                    directory,
                    "--prefix=order/",
                    "--at",
                    at,
                    "--plan",
                    plan,
                )
            ]
            threading.Timer(2, playground.kill, ["n1"]).start()
            peaks.append(_peak_mib("apply", *kvctl, "restore", "apply", plan))
        finally:
            is_done.set()
        is_intact = (kv.count(prefix="order/"), kv.get("order/1", default=b"").value) == (
            DELETED_KEYS,
            b"newer",
        )
        is_intact &= kv.count(prefix="later/") == loading.result()
    peaks.append(process_memory_mib(follower.pid)["peak"])
    print(f"follow: {peaks[-1]:.0f} MiB, {sum(event['event'] == 'base' for event in follower.events)} bases")
    with Kvnode(python, start=False) as new:
        node = new.playground.node("n1")
        restore = ["-m", "kvnode", "restore", directory, "--config", node.config_path]
        peaks.append(_peak_mib("kvnode restore", *python, *restore, "--node.data_dir", node.data_path))
    return {
        f"{DELETED_KEYS:,} deleted keys come back, and later writes are intact": is_intact,
        f"no command needs {MEMORY_MIB_MAX} MiB ({max(peaks):.0f} MiB)": max(peaks) < MEMORY_MIB_MAX,
    }


def _write_until(kv: kvclient.Client, is_done: threading.Event) -> int:
    count = 0
    while not is_done.wait(0.002):
        kv.put(f"later/{count}", VALUE)
        count += 1
    return count


def size(options: argparse.Namespace) -> dict[str, bool]:
    """Compare the cuts of a small and a large store, and restore a prefix of the large one."""
    costs_ms = []
    claims: dict[str, bool] = {}
    for keys in (SMALL_KEYS, options.keys):
        with Kvnode(options.python) as kvnode, tempfile.TemporaryDirectory() as directory:
            fill(kvnode, range(keys), VALUE)
            costs_ms.append(_cut_ms(kvnode, keys))
            print(f"{keys:,} keys: a cut takes {costs_ms[-1]:.1f} ms", flush=True)
            if keys != SMALL_KEYS:
                with following(kvnode, directory, options.python) as follower:
                    claims = _undo_deletion(kvnode, follower, directory, options.python)
    ratio = costs_ms[1] / costs_ms[0]
    return {
        f"a cut of the large store takes {ratio:.2f} times as long": ratio <= CUT_COST_FACTOR_MAX,
        **claims,
    }


PARTS = {part.__name__: part for part in (load, size)}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--keys", type=int, default=1_000_000, help="the size of the large store")


def main(options: argparse.Namespace) -> int:
    """Run the measurements that the command line names, or all of them."""
    print(machine())
    claims: dict[str, bool] = {}
    for name in options.only:
        claims |= PARTS[name](options)
    return verdict(claims)
