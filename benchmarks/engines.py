"""Compare kvnode's store with the alternatives of ADR 31, without the rest of a node.

cost        disk writes, CPU time, space and memory of random overwrites in steady state
blocking    how long an operation that waits for the disk delays other threads
full        whether deletes return space, and whether writes resume after a full disk
corruption  the effects of one flipped bit on reads and on later writes
tombstones  the time to find the head of a queue after many deletes

The benchmark needs root, the blkio controller of cgroup v1, and a temporary directory on a disk without
partitions. It counts only its own I/O. It skips the engines whose packages are missing:

    pip install rocksdict==0.3.29 pyrex-rocksdb==0.6.0 rdbpython==0.2.7 plyvel==1.5.1

Examples:
    python -m benchmarks engines cost --keys 2000000 --value-bytes 256
    python -m benchmarks engines cost --keys 250000 --value-bytes 256 --memtable-mib 0.5
    python -m benchmarks engines cost --engines rocksdict plyvel --memtable-mib 16
    python -m benchmarks engines blocking
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import random
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from threading import Thread
from typing import Any

from benchmarks import engine_prototypes as prototypes
from benchmarks.engine_prototypes import Changes, files_bytes
from kvnode.storage.memtable import ROW_OVERHEAD_BYTES

MIB = 1 << 20
SHARDS = 8
KEY_BYTES = 36
VOLUME_OPERATIONS_PER_S = 3000
VOLUME_BYTES_PER_S = 125 * MIB
BLKIO = Path("/sys/fs/cgroup/blkio")
SMALL_BUFFER_BYTES = 2 * MIB
SMALL_DISK_BYTES = 128 * MIB
ENGINES = {
    "current": prototypes.Current,
    "appending": prototypes.Appending,
    "lmdb": prototypes.Lmdb,
    "rocksdict": prototypes.Rocksdict,
    "pyrex": prototypes.Pyrex,
    "rdbpython": prototypes.Rdbpython,
    "plyvel": prototypes.Plyvel,
}
LSM_TREES = ["rocksdict", "pyrex", "rdbpython", "plyvel"]


@contextmanager
def limited(path: Path, limit: str, per_s: int) -> Iterator[Callable[[], list[int]]]:
    """Limit this process on the device of `path`. Yield a function that returns its writes and bytes."""
    device = f"{os.major(path.stat().st_dev)}:{os.minor(path.stat().st_dev)}"
    parent = BLKIO / Path("/proc/self/cgroup").read_text().split(":blkio:/")[1].partition("\n")[0]
    group = parent / f"engines-{os.getpid()}"
    counters = [group / f"blkio.throttle.{name}" for name in ("io_serviced", "io_service_bytes")]
    group.mkdir()
    try:
        (group / f"blkio.throttle.{limit}_device").write_text(f"{device} {per_s}")
        (group / "cgroup.procs").write_text(str(os.getpid()))
        yield lambda: [int(file.read_text().split(f"{device} Write")[1].split()[0]) for file in counters]
    finally:
        (parent / "cgroup.procs").write_text(str(os.getpid()))
        group.rmdir()


def random_keys(count: int) -> list[bytes]:
    """Return keys like session ids, whose shards alternate."""
    return [bytes([i % SHARDS]) + b"ds/" + random.randbytes(16).hex().encode() for i in range(count)]


def by_shard(keys: Sequence[bytes], value: bytes | None) -> list[Changes]:
    """Return the transactions of a flush that sets all `keys` to `value`."""
    parts: dict[int, list[tuple[bytes, bytes | None]]] = {}
    for key in sorted(keys):
        parts.setdefault(key[0], []).append((key, value))
    return list(parts.values())


def write(store: Any, keys: Sequence[bytes], value: bytes | None, flush_rows: int = 2000) -> None:
    for first in range(0, len(keys), flush_rows):
        for rows in by_shard(keys[first : first + flush_rows], value):
            store.commit(rows)


def wait_for_compactions() -> None:
    """Wait until the other threads of this process are idle."""
    while True:
        began = time.process_time()
        time.sleep(0.5)
        if time.process_time() - began < 0.002:
            return


def anonymous_mib() -> float:
    return int(Path("/proc/self/status").read_text().split("RssAnon:")[1].split()[0]) / 1024


def cpu_us(action: Callable[[Any], object], arguments: Sequence[Any]) -> float:
    began = time.thread_time()
    for argument in arguments:
        action(argument)
    return (time.thread_time() - began) / len(arguments) * 1e6


def outcome(action: Callable[..., object], *arguments: object) -> str:
    """Return "ok", or the start of the error."""
    try:
        action(*arguments)
    except Exception as error:
        return f"FAILS ({str(error)[:60]})"
    return "ok"


def cost(engine: Any, path: Path, options: argparse.Namespace) -> Iterator[str]:
    keys = random_keys(options.keys)
    value = random.randbytes(options.value_bytes)
    row_bytes = KEY_BYTES + len(value)
    memory_mib = anonymous_mib()
    store = engine(path, int(min(options.memtable_mib) * MIB))

    def overwrite(flush_rows: int, flushes: int) -> float:
        """Return the CPU time of all threads, without the time to choose the rows."""
        began = time.process_time()
        for _ in range(flushes):
            choosing = time.thread_time()
            parts = by_shard(random.sample(keys, flush_rows), value)
            began += time.thread_time() - choosing
            for rows in parts:
                store.commit(rows)
        wait_for_compactions()
        return time.process_time() - began

    for memtable_mib in options.memtable_mib:
        flush_rows = int(memtable_mib * MIB) // (row_bytes + ROW_OVERHEAD_BYTES)
        # LMDB's free pages are scattered after a few flushes, but garbage needs a turnover of the keys.
        turnover = 0 if engine is prototypes.Current else len(keys) // flush_rows
        if memtable_mib == options.memtable_mib[0]:
            write(store, keys, value, flush_rows)
            overwrite(flush_rows, turnover)
        overwrite(flush_rows, max(6, turnover // 4))
        flushes = max(4, turnover // 3)
        rows = flushes * flush_rows
        # The kernel counts only the I/O of groups that have a limit.
        with limited(path, "write_iops", 10**9) as written:
            cpu_s = overwrite(flush_rows, flushes)
            operations, size = (total / rows for total in written())
        rows_per_s = min(VOLUME_OPERATIONS_PER_S / operations, VOLUME_BYTES_PER_S / size)
        space = files_bytes(path) / len(keys) / row_bytes
        yield (
            f"{memtable_mib:g} MiB: {operations:.3f} writes, {size:,.0f} bytes and "
            f"{cpu_s / rows * 1e6:.0f} µs per row; {rows_per_s:,.0f} rows/s; "
            f"space {space:.2f}; memory {anonymous_mib() - memory_mib:.0f} MiB"
        )
    sample = random.choices(keys, k=20_000)
    assert all(store.get(key) == value for key in sample)
    scan_us = cpu_us(lambda key: list(islice(store.scan(key), 100)), sample[:1000])
    yield f"get {cpu_us(store.get, sample):.1f} µs; scan of 100 rows {scan_us:.0f} µs"


def blocking(engine: Any, path: Path, options: argparse.Namespace) -> Iterator[str]:
    keys = random_keys(30_000)
    value = random.randbytes(1024)
    store = engine(path, SMALL_BUFFER_BYTES)
    write(store, keys, value)
    wait_for_compactions()

    def delays(limit: str, per_s: int, action: Callable[[], object]) -> str:
        def longest_ms(step: Callable[[], object]) -> float:
            longest_s = 0.0
            while not slow.done():
                began = time.perf_counter()
                time.sleep(0.002)
                step()
                longest_s = max(longest_s, time.perf_counter() - began)
            return longest_s * 1000

        store.get(keys[0])
        with limited(path, limit, per_s), ThreadPoolExecutor(3) as pool:
            began = time.perf_counter()
            slow = pool.submit(lambda: (time.sleep(0.05), action()))
            timer = pool.submit(longest_ms, lambda: None)
            reader = pool.submit(longest_ms, lambda: store.get(keys[0]))
        slow.result()
        return (
            f"takes {time.perf_counter() - began:.1f} s, delays a timer by {timer.result():.0f} ms "
            f"and a cached get by {reader.result():.0f} ms"
        )

    reads = {
        "get": lambda: [store.get(key) for key in keys[1:4]],
        "scan": lambda: [next(store.scan(key)) for key in keys[1:4]],
    }
    for name, read in reads.items():
        store.db.close()
        for file in path.iterdir():
            with file.open("rb") as opened:
                os.posix_fadvise(opened.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        store = engine(path, SMALL_BUFFER_BYTES)
        wait_for_compactions()
        yield f"cold {name} " + delays("read_iops", 4, read)
    rows = by_shard(keys[:8000], value)[0]
    yield "commit " + delays("write_bps", MIB, lambda: store.commit(rows))
    yield "sustained commits " + delays("write_bps", 16 * MIB, lambda: write(store, keys, value, 16_000))
    if hasattr(store, "compact"):
        yield "compaction " + delays("write_bps", 32 * MIB, lambda: store.compact(b"\0", b"\xff"))


@contextmanager
def small_disk(path: Path) -> Iterator[None]:
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={SMALL_DISK_BYTES}", "tmpfs", path], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


def full(engine: Any, path: Path, options: argparse.Namespace) -> Iterator[str]:
    keys = random_keys(50_000)
    value = random.randbytes(1024)

    def leave_free(size_bytes: int) -> None:
        """Let another file take the rest of the disk."""
        with open(path / "other", "wb") as other:
            status = os.statvfs(path)
            os.posix_fallocate(other.fileno(), 0, status.f_bavail * status.f_frsize - size_bytes)

    def used_mib() -> str:
        wait_for_compactions()
        is_reused = engine is prototypes.Current
        return f"{(store.db.usage().used_bytes if is_reused else files_bytes(path / 'db')) / MIB:.0f} MiB"

    def compact() -> None:
        for shard in range(SHARDS):
            store.compact(bytes([shard]), bytes([shard + 1]))

    # kvnode reserves at least four memtables, and at most a third of the capacity.
    for free_bytes in (4 * SMALL_BUFFER_BYTES, 12 * SMALL_BUFFER_BYTES):
        with small_disk(path):
            store = engine(path / "db", SMALL_BUFFER_BYTES)
            write(store, keys, value)
            report = f"{free_bytes // MIB} MiB free: {used_mib()}"
            leave_free(free_bytes)
            report += f", deleting 90 % {outcome(write, store, keys[5000:], None, 200)}, {used_mib()}"
            if hasattr(store, "compact"):
                report += f", compaction {outcome(compact)}, {used_mib()}"
            yield f"{report}, new rows {outcome(write, store, keys[5000:25_000], value, 200)}"
            outcome(store.db.close)
    with small_disk(path):
        store = engine(path / "db", SMALL_BUFFER_BYTES)
        write(store, keys[:25_000], value)
        wait_for_compactions()
        leave_free(4 * MIB)
        results: list[str] = []
        filling = Thread(
            target=lambda: results.append(outcome(write, store, keys[25_000:], value)), daemon=True
        )
        filling.start()
        filling.join(20)
        if not results:
            yield "filling BLOCKS"
            return
        report = f"filling {results[0]}"
        (path / "other").unlink()
        began = time.monotonic()
        while (result := outcome(write, store, keys[:100], value)) != "ok" and time.monotonic() < began + 20:
            time.sleep(0.5)
        yield f"{report}; with space again, a commit after {time.monotonic() - began:.0f} s {result}"


def corruption(engine: Any, path: Path, options: argparse.Namespace) -> Iterator[str]:
    keys = random_keys(20_000)
    value = random.randbytes(1024)
    marked = random.randbytes(1024)
    store = engine(path, SMALL_BUFFER_BYTES)
    write(store, keys[:1], marked)
    write(store, keys[1:], value)
    wait_for_compactions()
    store.db.close()
    for file in path.iterdir():
        if marked in (content := file.read_bytes()):
            file.write_bytes(content.replace(marked, bytes([marked[0] ^ 1]) + marked[1:]))
    store = engine(path, SMALL_BUFFER_BYTES)
    lost = sum(outcome(store.get, key) != "ok" for key in keys[1:])
    yield f"get {outcome(store.get, keys[0])}; scan {outcome(list, store.scan(b''))}; {lost} other keys fail"

    def overwrite() -> None:
        for _ in range(3):
            write(store, keys, value)
            wait_for_compactions()

    # A repair replaces the corrupt shard, while the other shards continue to write.
    yield f"overwriting all keys {outcome(overwrite)}"
    outcome(store.db.close)
    store = engine(path, SMALL_BUFFER_BYTES)
    yield f"the same after reopening {outcome(overwrite)}"


def tombstones(engine: Any, path: Path, options: argparse.Namespace) -> Iterator[str]:
    store = engine(path, 16 * MIB)
    keys = [b"\0t%016d" % i for i in range(100_001)]
    write(store, keys, b"")
    for deleted in (0, 100_000):
        write(store, keys[:deleted], None)
        wait_for_compactions()
        yield f"{cpu_us(lambda key: next(store.scan(key)), [keys[0]] * 20):,.0f} µs after {deleted:,} deletes"


TESTS = {
    "cost": (cost, ["current", "appending", "rocksdict", "plyvel"]),
    "blocking": (blocking, ["lmdb", *LSM_TREES]),
    "full": (full, ["current", *LSM_TREES]),
    "corruption": (corruption, ["current", *LSM_TREES]),
    "tombstones": (tombstones, ["current", *LSM_TREES]),
}
"""Each test with its default engines."""


def run(name: str, path: Path, options: argparse.Namespace) -> None:
    random.seed(1)
    try:
        for line in TESTS[options.test][0](ENGINES[name], path, options):
            print(f"{name:10} {line}", flush=True)
    except ModuleNotFoundError as error:
        print(f"{name:10} skipped: {error}")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("test", nargs="?", choices=TESTS, default="cost")
    parser.add_argument("--engines", nargs="+", choices=ENGINES, help="the default depends on the test")
    parser.add_argument("--keys", type=int, default=500_000)
    parser.add_argument("--value-bytes", type=int, default=1024)
    parser.add_argument(
        "--memtable-mib",
        type=float,
        nargs="+",
        default=[48, 16],
        help="the sizes of a flush; the smallest is also the write buffer of an LSM tree (default: 48 16)",
    )


def main(options: argparse.Namespace) -> int:
    failures = 0
    for name in options.engines or TESTS[options.test][1]:
        with tempfile.TemporaryDirectory(prefix="engines-") as path:
            # A process for each engine keeps their memory and their background threads apart.
            process = multiprocessing.get_context("fork").Process(
                target=run, args=(name, Path(path), options)
            )
            process.start()
            try:
                process.join()
            finally:
                process.terminate()
                process.join()
        failures += process.exitcode != 0
    return int(failures > 0)
