"""Compare one LMDB file for a node with one file for each shard (ADR 36), without the rest of a node.

cost  file sizes, syncs, bytes written and CPU time of flushes, and of replacing a shard by a snapshot
room  how much a nearly full disk accepts after deletes, in the same shards or in another one

Both layouts use the real store and load their rows in key order, so their pages are full. The benchmark
needs Linux, and `room` needs root to mount a tmpfs of 128 MiB. That test ignores `--keys` and `--shards`.

Examples:
    python -m benchmarks shard-files cost
    python -m benchmarks shard-files cost --keys 200000 --shards 8
    python -m benchmarks shard-files room
"""

from __future__ import annotations

import argparse
import random
import shutil
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

from benchmarks.engines import KEY_BYTES, MIB, SMALL_DISK_BYTES, small_disk
from kvcommon import portable
from kvnode.limits import SNAPSHOT_STEP_SIZE_BYTES
from kvnode.runtime.flusher import PARTS_MAX
from kvnode.storage.disk import OutOfSpace
from kvnode.storage.memtable import ROW_OVERHEAD_BYTES
from kvnode.storage.store import LmdbStore, Row
from kvnode.storage.store_copy import CopyFailed
from kvnode.types import META_KEY, Shard

MAP_SIZE_BYTES = 1 << 36
MEMTABLE_BYTES = 16 * MIB
VALUE = bytes(256)
ROW_BYTES = KEY_BYTES + len(VALUE)
WARM_UP_FLUSHES = 4
"""LMDB reuses a page two commits after it was freed, so the files have stopped growing by then."""
MEASURED_FLUSHES = 3
ROOM_SHARDS = 8
ROOM_KEYS = 340_000
"""The keys that leave about a tenth of the small disk free, like the reserve of a full node."""
ROOM_FLUSH_ROWS = 1000

Keys = Mapping[Shard, Sequence[bytes]]


class OneFile:
    """The current layout, in which all shards share a store."""

    name = "one file"

    def __init__(self, path: Path, shards: int) -> None:
        self.stores = dict.fromkeys(range(shards), LmdbStore(path / "store", MAP_SIZE_BYTES))

    def flush(self, keys: Keys, value: bytes | None) -> None:
        """Write or delete the keys. As in `Flusher`, small shards share a transaction."""
        part: dict[Shard, list[tuple[bytes, bytes | None]]] = {}
        for shard in keys:
            if sum(map(len, part.values())) * (ROW_BYTES + ROW_OVERHEAD_BYTES) >= MEMTABLE_BYTES // PARTS_MAX:
                self.stores[shard].commit(part)
                part = {}
            part[shard] = flush_rows(keys[shard], value)
        self.stores[0].commit(part)

    def replace(self, shard: Shard, keys: Sequence[bytes]) -> None:
        """Replace a shard's rows by staging, switching and sweeping."""
        store = self.stores[shard]
        for rows in steps(keys):
            store.stage(shard, rows)
        store.switch(shard, keeps_local=True)
        while not store.sweep(shard, SNAPSHOT_STEP_SIZE_BYTES, iter):
            pass

    def close(self) -> None:
        self.stores[0].close()


class FilePerShard:
    """The alternative layout, in which each shard has a store of its own."""

    name = "per shard"

    def __init__(self, path: Path, shards: int) -> None:
        self._path = path
        self.stores = {shard: LmdbStore(path / str(shard), MAP_SIZE_BYTES) for shard in range(shards)}

    def flush(self, keys: Keys, value: bytes | None) -> None:
        """Write or delete the keys, in one transaction for each shard."""
        for shard in keys:
            self.stores[shard].commit({shard: flush_rows(keys[shard], value)})

    def replace(self, shard: Shard, keys: Sequence[bytes]) -> None:
        """Replace a shard's rows by renaming a new file.

        The store syncs three times for each step. A file that is not in use yet would need only one sync.
        """
        directory = self._path / str(shard)
        with closing(LmdbStore(self._path / "new", MAP_SIZE_BYTES)) as store:
            load(store, shard, keys)
        self.stores[shard].close()
        (self._path / "new/data.mdb").rename(directory / "data.mdb")
        portable.sync_directory(directory)
        self.stores[shard] = LmdbStore(directory, MAP_SIZE_BYTES)

    def close(self) -> None:
        for store in self.stores.values():
            store.close()


Layout = OneFile | FilePerShard


@dataclass
class Cost:
    """The resources that this thread has used. The bytes are those that it has passed to write calls."""

    syncs: int = 0
    written_bytes: int = 0
    cpu_s: float = 0.0

    def describe(self, repeats: int = 1) -> str:
        """Return the average cost of one of `repeats` operations."""
        return (
            f"{self.syncs / repeats:.0f} syncs, {self.written_bytes / repeats / MIB:.2f} MiB written, "
            f"{self.cpu_s / repeats * 1000:,.0f} ms of CPU time"
        )


@contextmanager
def measured() -> Iterator[Cost]:
    """Yield a cost that is filled in when the block ends."""
    cost = Cost()
    with (
        mock.patch.object(portable, "sync_data", wraps=portable.sync_data) as sync_data,
        mock.patch.object(portable, "sync_file", wraps=portable.sync_file) as sync_file,
    ):
        written_bytes = portable.bytes_written_by_thread()
        began = time.thread_time()
        yield cost
        cost.cpu_s = time.thread_time() - began
        cost.written_bytes = portable.bytes_written_by_thread() - written_bytes
        cost.syncs = sync_data.call_count + sync_file.call_count


def sorted_keys(count: int) -> list[bytes]:
    """Return random keys like session ids, in key order."""
    return sorted(b"ds/" + random.randbytes(17).hex().encode()[: KEY_BYTES - 3] for _ in range(count))


def flush_rows(keys: Sequence[bytes], value: bytes | None) -> list[tuple[bytes, bytes | None]]:
    """Return a shard's part of a flush, which always includes its applied index."""
    return [*((key, value) for key in keys), (META_KEY, bytes(64))]


def steps(keys: Sequence[bytes]) -> Iterator[list[Row]]:
    """Yield the rows in steps of the size that a snapshot uses."""
    step_rows = SNAPSHOT_STEP_SIZE_BYTES // ROW_BYTES
    for first in range(0, len(keys), step_rows):
        yield [(key, VALUE) for key in keys[first : first + step_rows]]


def load(store: LmdbStore, shard: Shard, keys: Sequence[bytes]) -> None:
    for rows in steps(keys):
        store.commit({shard: rows})


def used_bytes(layout: Layout) -> int:
    return sum(store.usage().used_bytes for store in set(layout.stores.values()))


def sizes(layout: Layout) -> str:
    """Describe the size of the layout's files, and the part of it that is in use."""
    file_bytes = sum(store.size_bytes for store in set(layout.stores.values()))
    return f"files {file_bytes / MIB:,.0f} MiB, in use {used_bytes(layout) / MIB:,.0f} MiB"


def cost(layout: Layout, keys: Keys) -> Iterator[str]:
    def overwrite(rows_per_shard: int, flushes: int) -> str:
        samples = [
            {shard: sorted(random.sample(own, min(rows_per_shard, len(own)))) for shard, own in keys.items()}
            for _ in range(flushes)
        ]
        with measured() as spent:
            for sample in samples:
                layout.flush(sample, VALUE)
        return spent.describe(flushes)

    for shard in keys:
        load(layout.stores[shard], shard, keys[shard])
    yield f"loaded: {sizes(layout)}"
    rows_per_shard = MEMTABLE_BYTES // (ROW_BYTES + ROW_OVERHEAD_BYTES) // len(keys)
    overwrite(rows_per_shard, WARM_UP_FLUSHES)
    yield f"warmed up: {sizes(layout)}"
    yield f"full flush: {overwrite(rows_per_shard, MEASURED_FLUSHES)}; {sizes(layout)}"
    yield f"flush of one key in each shard: {overwrite(1, MEASURED_FLUSHES)}"
    with measured() as spent:
        layout.replace(0, keys[0])
    assert layout.stores[0].get(0, keys[0][-1]) == VALUE
    yield f"snapshot of one shard: {spent.describe()}; {sizes(layout)}"


def compact(store: LmdbStore) -> bool:
    """Compact a store. Return False if its copy does not fit."""
    try:
        store.begin_compaction()
        while store.compact(MIB, iter) is not None:
            pass
    except CopyFailed:
        store.discard_compaction()
        return False
    return True


def fill(layout: Layout, shards: Sequence[Shard]) -> int:
    """Write new keys to the shards in turn until the disk is full. Return the bytes of their pages.

    The number of keys would be misleading, because the position of a page break decides how full pages get.
    """
    before = used_bytes(layout)
    written = 0
    with suppress(OutOfSpace):
        while True:
            for shard in shards:
                keys = [b"dt/%0*d" % (KEY_BYTES - 3, written + i) for i in range(ROOM_FLUSH_ROWS)]
                layout.flush({shard: keys}, VALUE)
                written += len(keys)
    return used_bytes(layout) - before


@dataclass(frozen=True)
class RoomCase:
    """A distribution of the keys, the shards whose first half is deleted, and the shards that then grow."""

    name: str
    first_shard_share: float
    deleted: Sequence[Shard]
    written: Sequence[Shard]


ROOM_CASES = [
    RoomCase("equal shards, no deletes", 1 / ROOM_SHARDS, [], [1]),
    RoomCase(
        "equal shards, deletes and writes in all", 1 / ROOM_SHARDS, range(ROOM_SHARDS), range(ROOM_SHARDS)
    ),
    RoomCase("equal shards, deletes in one, writes in another", 1 / ROOM_SHARDS, [0], [1]),
    RoomCase("a shard with half of the keys, no deletes", 1 / 2, [], [1]),
    RoomCase("a shard with half of the keys, deletes in it, writes in another", 1 / 2, [0], [1]),
]


def room(layout: Layout, path: Path, case: RoomCase, compacts: bool) -> str:
    first_count = int(ROOM_KEYS * case.first_shard_share)
    counts = [first_count, *[(ROOM_KEYS - first_count) // (ROOM_SHARDS - 1)] * (ROOM_SHARDS - 1)]
    keys = [sorted_keys(count) for count in counts]
    for shard, own in enumerate(keys):
        load(layout.stores[shard], shard, own)
    report = f"{shutil.disk_usage(path).free / SMALL_DISK_BYTES:.0%} free"
    deleted = 0
    for shard in case.deleted:
        doomed = keys[shard][: counts[shard] // 2]
        for first in range(0, len(doomed), ROOM_FLUSH_ROWS):
            layout.flush({shard: doomed[first : first + ROOM_FLUSH_ROWS]}, None)
        deleted += len(doomed)
    report += f", {deleted:,} keys deleted"
    if compacts:
        report += ", compacted" if compact(layout.stores[0]) else ", the compaction DOES NOT FIT"
    return f"{report}, {fill(layout, case.written) / MIB:.0f} MiB of new pages fit"


def run_cost(options: argparse.Namespace) -> None:
    for shards in options.shards:
        random.seed(0)
        keys = {shard: sorted_keys(options.keys // shards) for shard in range(shards)}
        for kind in (OneFile, FilePerShard):
            random.seed(1)
            with (
                tempfile.TemporaryDirectory(prefix="shard-files-") as path,
                closing(kind(Path(path), shards)) as layout,
            ):
                for line in cost(layout, keys):
                    print(f"{shards:3} shards, {kind.name:10} {line}", flush=True)


def run_room() -> None:
    for case in ROOM_CASES:
        print(case.name)
        variants: list[tuple[type[Layout], bool]] = [(OneFile, False), (FilePerShard, False)]
        if case.deleted == [0]:
            variants.append((FilePerShard, True))
        for kind, compacts in variants:
            random.seed(1)
            with (
                tempfile.TemporaryDirectory(prefix="shard-files-") as path,
                small_disk(Path(path)),
                closing(kind(Path(path), ROOM_SHARDS)) as layout,
            ):
                print(f"  {kind.name:10} {room(layout, Path(path), case, compacts)}", flush=True)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("test", nargs="?", choices=["cost", "room"], default="cost")
    parser.add_argument("--keys", type=int, default=2_000_000, help="in all shards (default: 2000000)")
    parser.add_argument("--shards", type=int, nargs="+", default=[1, 8, 48], help="(default: 1 8 48)")


def main(options: argparse.Namespace) -> int:
    if options.test == "cost":
        run_cost(options)
    else:
        run_room()
    return 0
