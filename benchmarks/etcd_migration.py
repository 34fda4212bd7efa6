"""Measure how long `kvctl etcd promote` cuts the applications off, between three-node clusters.

An application writes and renews the leases until the cut-off. The pause lasts from the start of the cut-off
command until kvctl has exited. The exit code is 1 if it exceeds 2 s, or if a key or lease is lost.

Example:
    python -m benchmarks etcd-migration --keys 100000 --leases 10000
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks.measure import machine, verdict
from benchmarks.systems import Etcd, Kvnode, etcd_program
from kvapi.v1 import etcd_pb2 as pb
from kvctl.migration.etcd_cluster import LEASE_EXISTS, EtcdAccess, EtcdCluster
from kvctl.migration.lease_keeper import LeaseKeeper
from kvctl.playground.files import KEYSPACE

PAUSE_S_MAX = 2.0
TIMEOUT_S = 60.0
VALUE = bytes(256)
WRITE_INTERVAL_S = 0.01


def put_keys(etcd: EtcdCluster, numbers: range, *, has_leases: bool) -> None:
    """Write the keys with these numbers. A key's number is also the id of its lease."""
    puts = [
        {"request_put": {"key": b"key/%09d" % number, "value": VALUE, "lease": number * has_leases}}
        for number in numbers
    ]
    requests = [pb.EtcdTxnRequest(success=puts[first : first + 100]) for first in range(0, len(puts), 100)]
    etcd.call_all("KV/Txn", requests, pb.EtcdTxnResponse)


def run_application(etcd: EtcdCluster, directory: Path, options: argparse.Namespace) -> None:
    """Register the leases, and then write until the file `stop` appears. Two other files report progress."""
    with etcd.connect_again() as renewing, ExitStack() as stack:
        stack.callback((directory / "stopped").touch)  # After a failure, the cut-off must not wait forever.
        with LeaseKeeper(renewing):
            leased = range(1, options.leases + 1)
            grants = [pb.EtcdLeaseGrantRequest(ID=lease, TTL=options.ttl) for lease in leased]
            etcd.call_all("Lease/LeaseGrant", grants, pb.EtcdLeaseResponse, LEASE_EXISTS)
            put_keys(etcd, leased, has_leases=True)
            (directory / "started").touch()
            while not (directory / "stop").exists():
                put_keys(etcd, range(options.keys, options.keys + 1), has_leases=False)
                time.sleep(WRITE_INTERVAL_S)
            (directory / "stopped").touch()


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--keys", type=int, default=100_000, help="the number of keys, above that of leases")
    parser.add_argument("--leases", type=int, default=10_000, help="the number of leases, with a key each")
    parser.add_argument("--ttl", type=int, default=60, help="the TTL of the leases in seconds")


def main(options: argparse.Namespace) -> int:
    """Run the benchmark and return the exit code."""
    program = etcd_program() or sys.exit("This benchmark needs etcd.")
    print(machine())
    with Kvnode(options.python, etcd=True) as kvnode, Etcd(program) as source:
        urls = ",".join(source.addresses)
        directory = source.directory

        def kvctl(*words: str) -> Any:
            command = [sys.executable, "-m", "kvctl", "etcd", *words, KEYSPACE, "--from", urls, "-o", "json"]
            began = time.monotonic()
            output = subprocess.check_output([*command, "-e", ",".join(kvnode.addresses)], cwd=directory)
            print(f"{words[0]} took {time.monotonic() - began:.1f} s", flush=True)
            return json.loads(output)

        with EtcdCluster(urls, EtcdAccess(), TIMEOUT_S) as etcd, ThreadPoolExecutor(1) as pool:
            put_keys(etcd, range(options.leases + 1, options.keys + 1), has_leases=False)
            application = pool.submit(run_application, etcd, directory, options)
            try:
                while not ((directory / "started").exists() or application.done()):
                    time.sleep(0.1)
                kvctl("follow", "--once")
                done = kvctl("promote", "--cut-off", "touch stop; until [ -e stopped ]; do sleep 0.01; done")
                pause_s = time.time() - (directory / "stop").stat().st_mtime
            finally:
                (directory / "stop").touch()
            application.result()
    print(f"the keyspace has {done['keys']:,} keys and {done['leases']:,} leases")
    print(f"the pause was {pause_s:.2f} s, and the keyspace was open after {done['pause_s']:.2f} s")
    return verdict(
        {
            f"the pause is below {PAUSE_S_MAX} s": pause_s < PAUSE_S_MAX,
            "no key or lease is lost": (done["keys"], done["leases"]) == (options.keys, options.leases),
        }
    )
