"""A million keys of 100 bytes: restored, backed up, copied to a new disk, and what writers feel of that; beside etcd.

python benchmarks/backup.py [--keys 1000000] [--rate 16] [--turns 5]
"""

from __future__ import annotations

import argparse
import asyncio
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import grpc
import uvloop
from measure import end_cleanly, kvctl, machine, p99_ms, steady_puts, tail_within, verdict
from systems import SETTLED_S, Etcd, etcd_program

import kvclient
from kvapi.v1 import backup_pb2, backup_pb2_grpc, cluster_pb2, cluster_pb2_grpc, kv_pb2
from kvcommon.backup_format import encoded
from kvcommon.transport import async_channel
from kvctl.playground.cluster import Playground, free_base_port

CUTS = 200
QUIET_S = 65
"""Two times from one flush to the next: flushes make the tail, and the quiet time shall have its share of them."""


@contextmanager
def timed(what: str) -> Iterator[None]:
    """Prints how long the block took."""
    began = time.monotonic()
    yield
    print(f"{what}: {time.monotonic() - began:.1f} s", flush=True)


def chunks(keys: int, size: int) -> Iterator[backup_pb2.BackupChunk]:
    """The data."""
    for first in range(0, keys, size):
        names = [b"bench/%08d" % number for number in range(first, min(first + size, keys))]
        ones = dict.fromkeys(("revisions", "create_revisions", "versions", "hlcs"), (1,) * len(names))
        yield backup_pb2.BackupChunk(
            keys=names, values=[random.randbytes(100) for _ in names], ttls_ms=[0] * len(names), **ones
        )


def restored(file: Path, directory: Path) -> Playground:
    """Not started."""
    playground = Playground.create(directory, 3, free_base_port(3))
    command = [sys.executable, "-m", "kvnode", "restore", file, "--config", playground.node("n1").config_path]
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
    return playground


async def cuts(address: str) -> list[float]:
    """For how many seconds each has held writes; one that was given up counts as the longest."""
    held = []
    async with async_channel("kvwire", address) as channel:
        stub = backup_pb2_grpc.BackupStub(channel)
        for _ in range(CUTS):
            try:
                begun = await stub.BeginBackup(backup_pb2.BeginBackupRequest())
                await stub.EndBackup(backup_pb2.EndBackupRequest(backup=begun.backup))
                held.append(begun.held_us / 1e6)
            except grpc.RpcError:
                held.append(float("inf"))
            await asyncio.sleep(0.05)
    return held


async def beside_writers(
    playground: Playground, file: Path, rate: float, keys: int, turns: int
) -> dict[str, bool]:
    """Backups and quiet times in turns; then cuts alone. On a shared machine the quiet p99 alone doubles and halves from one
    minute to the next: it takes several turns."""
    quiet = []
    busy = []
    async with kvclient.connect(playground.uri) as kv:
        for _ in range(turns):
            before = await steady_puts(kv, asyncio.ensure_future(asyncio.sleep(QUIET_S)), keys=keys)
            with timed("kvctl backup beside 300 puts a second"):
                saving = asyncio.ensure_future(
                    asyncio.to_thread(kvctl, playground, "backup", file, "--rate", rate)
                )
                during = await steady_puts(kv, saving, keys=keys)
                await saving
            print(f"p99 {p99_ms(during):.1f} ms after {p99_ms(before):.1f}", flush=True)
            quiet += before
            busy += during
        await steady_puts(kv, held := asyncio.ensure_future(cuts(playground.endpoints[0])), 1_000)
    held_ms = p99_ms(held.result())
    return {
        **tail_within("during a backup", busy, 1.5, quiet),
        f"a cut beside 1,000 puts a second holds {held_ms:.1f} ms at p99, at most 50": held_ms <= 50,
    }


async def has_left(address: str, name: str) -> None:
    """Waits until that member is gone."""
    async with async_channel("kvwire", address) as channel, asyncio.timeout(600):
        stub = cluster_pb2_grpc.ClusterStub(channel)
        names = [name]
        while name in names:
            await asyncio.sleep(1)
            names = [one.name for one in (await stub.Topology(cluster_pb2.TopologyRequest())).members]


async def replaced_disk(playground: Playground, keys: int) -> dict[str, bool]:
    """n3 gets all its shards again, beside 500 puts a second."""
    async with kvclient.connect(playground.uri) as kv:
        quiet = await steady_puts(kv, asyncio.ensure_future(asyncio.sleep(QUIET_S)), 500, keys)
        playground.stop("n3")
        shutil.rmtree(playground.node("n3").data_path)
        began = time.monotonic()
        kvctl(playground, "node", "replace", "n3")
        playground.start("n3", is_invited=True)
        busy = await steady_puts(
            kv, leaving := asyncio.ensure_future(has_left(playground.endpoints[0], "n3")), 500, keys
        )
        await leaving
        seconds = time.monotonic() - began
    return {
        **tail_within("during a replacement", busy, 2, quiet),
        f"it takes {seconds:.0f} s, at most 180": seconds <= 180,
    }


def with_etcd(program: str, keys: int, place: Path) -> None:
    """The same keys, written by transactions."""
    with (
        closing(Etcd(program)) as etcd,
        grpc.insecure_channel(address := etcd.leaders([b""])[b""]) as channel,
    ):
        for chunk in chunks(keys, 128):
            # (A put there has the fields of ours; it is field 2 of an operation, which is field 2 of a transaction.)
            puts = (
                kv_pb2.PutRequest(key=key, value=value).SerializeToString()
                for key, value in zip(chunk.keys, chunk.values, strict=True)
            )
            channel.unary_unary("/etcdserverpb.KV/Txn")(
                b"".join(bytes([18, len(put) + 2, 18, len(put)]) + put for put in puts)
            )
        etcdctl = [Path(program).with_name("etcdctl"), "--endpoints", address, "snapshot"]
        for step in (
            ["save", place / "etcd.db"],
            ["restore", place / "etcd.db", "--data-dir", place / "etcd"],
        ):
            with timed(f"etcd {etcd.version}, snapshot {step[0]}"):
                subprocess.run([*etcdctl, *step], capture_output=True, check=True)
    print(f"etcd's file: {(place / 'etcd.db').stat().st_size / 2**20:.0f} MiB")


def main() -> int:
    """Run it."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--rate", type=float, default=16, help="MiB a second, beside writers")
    parser.add_argument(
        "--turns", type=int, default=5, help="backups beside writers, each after a quiet time"
    )
    options = parser.parse_args()
    end_cleanly()
    print(machine())
    with tempfile.TemporaryDirectory() as directory:
        place = Path(directory)
        file = Path(directory, "backup")
        file.write_bytes(b"".join(encoded(backup_pb2.BackupHeader(cut=[1]), chunks(options.keys, 2_000))))
        with restored(file, place / "first") as playground:
            with timed("from the start of a restored cluster until all copies are there"):
                kvctl(playground, "health", "--wait", 300)
            time.sleep(SETTLED_S)
            with timed("kvctl backup --rate 1000"):
                saved = kvctl(playground, "backup", file, "--rate", 1_000)
            print(f"{saved['keys']:,} keys, {saved['size_bytes'] / 2**20:.0f} MiB")
            claims = uvloop.run(beside_writers(playground, file, options.rate, options.keys, options.turns))
            claims |= uvloop.run(replaced_disk(playground, options.keys))
        with timed("kvctl backup verify"):
            kvctl(playground, "backup", "verify", file)
        with timed("kvnode restore"):
            restored(file, place / "second")
        if program := etcd_program():
            with_etcd(program, options.keys, place)
    return verdict(claims)


if __name__ == "__main__":
    sys.exit(main())
