"""Measures the fsync latency of the data directory's disk, which every strong write waits for.

The measurement uses an unnamed temporary file, so it leaves nothing behind and never touches the node's
files.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future

from kvcommon import portable
from kvcommon.histogram import rank
from kvnode.doctor.filesystem import nearest_existing
from kvnode.doctor.finding import Finding, ok, problem, run_check, skipped, warning
from kvnode.doctor.target import Target
from kvnode.types import Seconds

NAME = "sync latency"
SYNCS = 100
WRITE_SIZE_BYTES = 4096
PROBE_MAX: Seconds = 2.0
"""The measurement stops after this time, even if it has made fewer than `SYNCS` syncs."""
SLOW: Seconds = 0.010
"""The p99 latency that gives a warning. etcd, which syncs at the same points, recommends this limit for
`wal_fsync_duration_seconds` in production.
"""
TOO_SLOW: Seconds = 0.100
"""The p99 latency that counts as a problem.

Syncs get several times slower under load, and a leader whose write takes `election.timeout_ms_min` (800 ms by
default) steps down.
"""
HANGS: Seconds = 10.0
"""If the measurement has not finished after this time, the disk is considered to hang."""
SYNCS_MIN = 20
"""The minimum number of syncs for a meaningful p99. A disk that manages fewer within `PROBE_MAX` is too slow.
"""


def check_fsync_latency(target: Target) -> list[Finding]:
    """Measure fsync in the data directory or its nearest existing ancestor.

    Block for `PROBE_MAX` plus one sync.
    """
    where = nearest_existing(target.path)
    try:
        return [assess_latency(measure(where))]
    except OSError as error:
        found = f"cannot write a probe file in {where}: {error.strerror}"
        return [skipped(NAME, found, target.permission_advice)]


async def check_fsync_latency_with_timeout(target: Target) -> list[Finding]:
    """Run `check_fsync_latency` on a daemon thread, which is abandoned if the disk hangs."""
    outcome: Future[list[Finding]] = Future()

    def probe() -> None:
        # A running future cannot be cancelled, so setting the result after the timeout does not raise.
        outcome.set_running_or_notify_cancel()
        outcome.set_result(run_check(NAME, check_fsync_latency, target))

    threading.Thread(target=probe, name="probe", daemon=True).start()
    try:
        async with asyncio.timeout(HANGS):
            return await asyncio.wrap_future(outcome)
    except TimeoutError:
        found = f"a 4 KiB write did not reach the disk within {HANGS:.0f} s"
        return [problem(NAME, found, "The disk hangs: see the kernel log (`dmesg`)")]


def measure(directory: str, clock: Callable[[], float] = time.perf_counter) -> list[Seconds]:
    """Return the duration of each fdatasync after a write to preallocated space, which is how the WAL writes.

    Raises:
        OSError: The probe file cannot be created or written.
    """
    durations: list[Seconds] = []
    until = clock() + PROBE_MAX
    with tempfile.TemporaryFile(dir=directory, prefix="kvnode-doctor-", buffering=0) as probe:
        descriptor = probe.fileno()
        portable.preallocate(descriptor, 0, SYNCS * WRITE_SIZE_BYTES)
        portable.sync_file(descriptor)
        for number in range(SYNCS):
            os.pwrite(descriptor, os.urandom(WRITE_SIZE_BYTES), number * WRITE_SIZE_BYTES)
            started = clock()
            portable.sync_data(descriptor)
            ended = clock()
            durations.append(ended - started)
            if ended > until:
                break
    return durations


def assess_latency(durations: Sequence[Seconds]) -> Finding:
    """Return the finding for the measured fsync durations."""
    p50 = percentile(durations, 50)
    p99 = percentile(durations, 99)
    what = f"{len(durations)} writes of 4 KiB: p50 {p50 * 1000:.2f} ms, p99 {p99 * 1000:.2f} ms"
    if p99 > TOO_SLOW or len(durations) < SYNCS_MIN:
        found = f"{what}; above {TOO_SLOW * 1000:.0f} ms, leaders will lose their leadership under load"
        advice = "Use a dedicated disk with fast fsync, such as an SSD with power-loss protection"
        return problem(NAME, found, advice)
    if p99 > SLOW:
        found = (
            f"{what}; every strong write waits for an fsync on two disks, and more than {SLOW * 1000:.0f} "
            "ms is noticeable"
        )
        advice = "Use a disk with faster fsync, or check what else writes to it (`iostat -x 1`)"
        return warning(NAME, found, advice)
    return ok(NAME, what)


def percentile(values: Sequence[float], percent: float) -> float:
    """Return the given percentile of `values`."""
    return sorted(values)[rank(len(values), percent) - 1]
