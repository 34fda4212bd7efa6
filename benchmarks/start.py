"""Measure how soon a node of `kvtesting` accepts a put, and how much disk it uses.

The time runs from the call of `run_node` to the response of the put. Each round uses a new interpreter, so
the time includes importing the SDK, as it does in the first test of a pytest run.

Example:
    python -m benchmarks start --rounds 10 --nodes 3
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import tempfile
from collections.abc import Sequence

from benchmarks.measure import machine, summary, verdict

DEFAULTS = {"rounds": 10, "nodes": 1}
START_S_MAX = 1.0
DISK_MB_MAX = 20
ROUND = """
import json, pathlib, sys, tempfile, time
import kvtesting

tempfile.tempdir = sys.argv[2]
began = time.monotonic()
with kvtesting.run_cluster(int(sys.argv[1])) as cluster:
    import kvclient

    with kvclient.connect_sync(cluster.url) as kv:
        kv.put("key", "value")
        start_s = time.monotonic() - began
    time.sleep(1)  # A node allocates its spare WAL segment in the background.
    disk_bytes = sum(path.stat().st_blocks * 512 for path in pathlib.Path(sys.argv[2]).rglob("*"))
print(json.dumps([start_s, disk_bytes / 1e6]))
"""


def run_round(python: Sequence[str], nodes: int) -> tuple[float, float]:
    """Return the seconds until the first put succeeded, and the disk use in MB."""
    with tempfile.TemporaryDirectory() as directory:
        output = subprocess.check_output([*python, "-c", ROUND, str(nodes), directory], cwd=directory)
    start_s, disk_mb = json.loads(output)
    return start_s, disk_mb


def main(options: argparse.Namespace) -> int:
    """Run the benchmark."""
    run_round(options.python, options.nodes)  # The first round writes the bytecode caches.
    starts_s, disks_mb = zip(
        *(run_round(options.python, options.nodes) for _ in range(options.rounds)), strict=True
    )
    print(machine())
    print(summary("time to the first put", starts_s, "s"))
    print(summary("disk use", disks_mb, "MB"))
    if options.nodes > 1:
        return 0
    return verdict(
        {
            f"one node accepts a put in under {START_S_MAX:.0f} s": statistics.median(starts_s) < START_S_MAX,
            f"one node uses under {DISK_MB_MAX} MB of disk": max(disks_mb) < DISK_MB_MAX,
        }
    )
