"""Measure backup, restore and disk replacement with a million keys, and their effect on write latency.

Values have 100 bytes. If etcd is available, its snapshot commands are timed for comparison.

Example:
    python -m benchmarks backup --keys 1000000 --rate 16 --rounds 5
"""

from __future__ import annotations

import argparse
import asyncio
import random
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import grpc
import uvloop

import kvclient
from benchmarks.measure import kvctl, machine, p99_ms, steady_puts, tail_within, verdict
from benchmarks.systems import SETTLED_S, Etcd, Kvnode, etcd_program
from kvapi.v1 import backup_pb2, backup_pb2_grpc, cluster_pb2, cluster_pb2_grpc, kv_pb2
from kvcommon.backup_format import encode_backup
from kvcommon.transport import async_channel
from kvctl.playground.cluster import Playground

DEFAULTS = {"rounds": 5}
COMMIT_PAUSES = 200
QUIET_S = 65
"""The length of a baseline measurement.

It covers two flush intervals, because flushes cause the tail latency.
"""


@contextmanager
def timed(what: str) -> Iterator[None]:
    """Print how long the block took."""
    began = time.monotonic()
    yield
    print(f"{what}: {time.monotonic() - began:.1f} s", flush=True)


def chunks(keys: int, size: int) -> Iterator[backup_pb2.BackupChunk]:
    """Yield backup chunks of `size` keys each, with random values."""
    for first in range(0, keys, size):
        names = [b"bench/%08d" % number for number in range(first, min(first + size, keys))]
        ones = dict.fromkeys(("revisions", "create_revisions", "versions", "hlcs"), (1,) * len(names))
        yield backup_pb2.BackupChunk(
            keys=names, values=[random.randbytes(100) for _ in names], ttls_ms=[0] * len(names), **ones
        )


async def commit_pauses(address: str) -> list[float]:
    """Begin and end many backups. Return the seconds that each paused commits, or inf if it failed."""
    pauses = []
    async with async_channel("kvwire", address) as channel:
        stub = backup_pb2_grpc.BackupStub(channel)
        for _ in range(COMMIT_PAUSES):
            try:
                begun = await stub.BeginBackup(backup_pb2.BeginBackupRequest())
                await stub.EndBackup(backup_pb2.EndBackupRequest(backup=begun.backup))
                pauses.append(begun.held_us / 1e6)
            except grpc.RpcError:
                pauses.append(float("inf"))
            await asyncio.sleep(0.05)
    return pauses


async def backup_under_load(
    playground: Playground, file: Path, rate: float, keys: int, rounds: int
) -> dict[str, bool]:
    """Measure write latency with and without a running backup, then measure the commit pause.

    On a shared machine the baseline p99 can double from one minute to the next, so several rounds alternate.
    """
    quiet = []
    busy = []
    async with kvclient.connect(playground.uri) as kv:
        for _ in range(rounds):
            before = await steady_puts(kv, asyncio.ensure_future(asyncio.sleep(QUIET_S)), keys=keys)
            with timed("kvctl backup during 300 puts/s"):
                saving = asyncio.ensure_future(
                    asyncio.to_thread(kvctl, playground, "backup", file, "--rate", rate)
                )
                during = await steady_puts(kv, saving, keys=keys)
                await saving
            print(f"p99 {p99_ms(during):.1f} ms, baseline {p99_ms(before):.1f} ms", flush=True)
            quiet += before
            busy += during
        await steady_puts(kv, pauses := asyncio.ensure_future(commit_pauses(playground.endpoints[0])), 1_000)
    pause_ms = p99_ms(pauses.result())
    return {
        **tail_within("during a backup", busy, 1.5, quiet),
        f"the commit pause at 1,000 puts/s is {pause_ms:.1f} ms at p99, at most 50": pause_ms <= 50,
    }


async def wait_until_removed(address: str, name: str) -> None:
    """Wait until the topology no longer lists a member with this name."""
    async with async_channel("kvwire", address) as channel, asyncio.timeout(600):
        stub = cluster_pb2_grpc.ClusterStub(channel)
        names = [name]
        while name in names:
            await asyncio.sleep(1)
            names = [member.name for member in (await stub.Topology(cluster_pb2.TopologyRequest())).members]


async def replaced_disk(playground: Playground, keys: int) -> dict[str, bool]:
    """Wipe n3's data, and measure how long it takes to replace the node during 500 puts/s."""
    async with kvclient.connect(playground.uri) as kv:
        quiet = await steady_puts(kv, asyncio.ensure_future(asyncio.sleep(QUIET_S)), 500, keys)
        playground.stop("n3")
        shutil.rmtree(playground.node("n3").data_path)
        began = time.monotonic()
        kvctl(playground, "node", "replace", "n3")
        playground.start("n3", expect_join=True)
        busy = await steady_puts(
            kv, leaving := asyncio.ensure_future(wait_until_removed(playground.endpoints[0], "n3")), 500, keys
        )
        await leaving
        seconds = time.monotonic() - began
    return {
        **tail_within("during a replacement", busy, 2, quiet),
        f"the replacement takes {seconds:.0f} s, at most 180": seconds <= 180,
    }


def with_etcd(program: str, keys: int, work_dir: Path) -> None:
    """Load the same keys into etcd, and time saving and restoring a snapshot."""
    with (
        Etcd(program) as etcd,
        grpc.insecure_channel(address := etcd.leaders([b""])[b""]) as channel,
    ):
        for chunk in chunks(keys, 128):
            # etcd's PutRequest has the same field numbers as ours. It is field 2 of a RequestOp, which is
            # field 2 of a TxnRequest.
            puts = (
                kv_pb2.PutRequest(key=key, value=value).SerializeToString()
                for key, value in zip(chunk.keys, chunk.values, strict=True)
            )
            channel.unary_unary("/etcdserverpb.KV/Txn")(
                b"".join(bytes([18, len(put) + 2, 18, len(put)]) + put for put in puts)
            )
        for name, step, options in (
            ("etcdctl", "save", ["--endpoints", address]),
            ("etcdutl", "restore", ["--data-dir", work_dir / "etcd"]),
        ):
            command = [Path(program).with_name(name), "snapshot", step, work_dir / "etcd.db", *options]
            with timed(f"etcd {etcd.version}, snapshot {step}"):
                subprocess.run(command, capture_output=True, check=True)
    print(f"etcd snapshot size: {(work_dir / 'etcd.db').stat().st_size / 2**20:.0f} MiB")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--rate", type=float, default=16, help="backup rate in MiB/s while clients write")


def main(options: argparse.Namespace) -> int:
    """Run the benchmark."""
    print(machine())
    with tempfile.TemporaryDirectory() as directory:
        work_dir = Path(directory)
        file = Path(directory, "backup")
        file.write_bytes(
            b"".join(encode_backup(backup_pb2.BackupHeader(cut=[1]), chunks(options.keys, 2_000)))
        )
        with Kvnode(options.python, start=False) as kvnode:
            kvnode.restore(file)
            playground = kvnode.playground
            playground.up()
            with timed("start of the restored cluster until it is fully replicated"):
                kvctl(playground, "health", "--wait", 300)
            time.sleep(SETTLED_S)
            with timed("kvctl backup --rate 1000"):
                saved = kvctl(playground, "backup", file, "--rate", 1_000)
            print(f"{saved['keys']:,} keys, {saved['size_bytes'] / 2**20:.0f} MiB")
            claims = uvloop.run(
                backup_under_load(playground, file, options.rate, options.keys, options.rounds)
            )
            claims |= uvloop.run(replaced_disk(playground, options.keys))
        with Kvnode(options.python, start=False) as kvnode:
            with timed("kvctl backup verify"):
                kvctl(kvnode.playground, "backup", "verify", file)
            with timed("kvnode restore"):
                kvnode.restore(file)
        if program := etcd_program():
            with_etcd(program, options.keys, work_dir)
    return verdict(claims)
