"""The candidates of `benchmarks.engines`, each reduced to the essential part of `Store`.

The first byte of a key is its shard, and a commit has the rows of one shard in key order. Each class imports
its own package, because only `lmdb` is a dependency of kvnode. The LSM trees use Bloom filters, verify their
checksums and do not compress, and `buffer_bytes` is the size of their write buffers and files.
"""

from __future__ import annotations

import mmap
import os
import struct
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

Row = tuple[bytes, bytes]
Changes = Sequence[tuple[bytes, bytes | None]]
MAP_SIZE_BYTES = 1 << 36
CACHE_BYTES = 8 << 20


def files_bytes(path: Path) -> int:
    """Return the disk space of a directory in which a compaction may be deleting files."""
    while True:
        try:
            return sum(file.stat().st_blocks for file in path.iterdir()) * 512
        except FileNotFoundError:
            continue


class Current:
    """kvnode's store, which keeps each value with its key in LMDB."""

    def __init__(self, path: Path, buffer_bytes: int) -> None:
        from kvnode.storage.store import LmdbStore

        self.db = LmdbStore(path, MAP_SIZE_BYTES)

    def commit(self, rows: Changes) -> None:
        self.db.commit({0: rows})

    def get(self, key: bytes) -> bytes | None:
        return self.db.get(0, key)

    def scan(self, start: bytes) -> Iterator[Row]:
        return self.db.scan(0, start, None)


class Lmdb:
    """The binding of LMDB alone, without kvnode's checksums. Unlike `Current`, any thread can read it."""

    def __init__(self, path: Path, buffer_bytes: int) -> None:
        import lmdb

        self.db = lmdb.open(str(path), map_size=MAP_SIZE_BYTES, readahead=False)

    def commit(self, rows: Changes) -> None:
        with self.db.begin(write=True) as txn:
            for key, value in rows:
                if value is None:
                    txn.delete(key)
                else:
                    txn.put(key, value)

    def get(self, key: bytes) -> bytes | None:
        return self.db.begin().get(key)

    def scan(self, start: bytes) -> Iterator[Row]:
        cursor = self.db.begin().cursor()
        return cursor.iternext() if cursor.set_range(start) else iter(())


class Appending(Current):
    """Appends the values to one file for each shard, and keeps their positions in kvnode's store.

    A commit that would make the file larger than `SPACE_MAX` times its live rows also moves the oldest live
    rows to the end, and then punches a hole where they were. Deletes and recovery are not implemented.
    """

    SPACE_MAX = 1.75
    HEADER = struct.Struct("<HI")
    POSITION = struct.Struct("<QI")

    def __init__(self, path: Path, buffer_bytes: int) -> None:
        from google_crc32c import value

        super().__init__(path, buffer_bytes)
        self._crc = value
        self._files = [os.open(path / f"values-{shard}", os.O_RDWR | os.O_CREAT) for shard in range(8)]
        self._start: Counter[int] = Counter()
        self._end: Counter[int] = Counter()
        self._live_bytes: Counter[int] = Counter()

    def commit(self, rows: Changes) -> None:
        shard = rows[0][0][0]
        file = self._files[shard]
        records = {}
        for key, value in rows:
            record = self.HEADER.pack(len(key), len(value)) + key + value
            records[key] = record + self._crc(record).to_bytes(4, "little")
            old = self.db.get(0, key)
            self._live_bytes[shard] += len(record) + 4 - (self.POSITION.unpack(old)[1] if old else 0)
        start = self._start[shard]
        end = self._end[shard]
        excess = end - start + sum(map(len, records.values())) - self.SPACE_MAX * self._live_bytes[shard]
        self._start[shard] = self._collect(file, start, excess, records)
        positions = []
        for key in sorted(records):
            positions.append((key, self.POSITION.pack(self._end[shard], len(records[key]))))
            self._end[shard] += len(records[key])
        os.pwrite(file, b"".join(records[key] for key, _ in positions), end)
        os.fdatasync(file)
        super().commit(positions)
        first, last = (offset - offset % mmap.PAGESIZE for offset in (start, self._start[shard]))
        if first < last:
            with mmap.mmap(file, last - first, offset=first) as collected:
                collected.madvise(mmap.MADV_REMOVE)

    def _collect(self, file: int, offset: int, garbage_bytes: float, records: dict[bytes, bytes]) -> int:
        """Add the live rows from `offset` on to `records` until enough is garbage. Return the next offset."""
        with open(file, "rb", buffering=1 << 16, closefd=False) as reader:
            reader.seek(offset)
            while garbage_bytes > 0:
                header = reader.read(self.HEADER.size)
                key_bytes, value_bytes = self.HEADER.unpack(header)
                record = header + reader.read(key_bytes + value_bytes + 4)
                key = record[len(header) : len(header) + key_bytes]
                if key not in records and self.db.get(0, key) == self.POSITION.pack(offset, len(record)):
                    records[key] = record
                else:
                    garbage_bytes -= len(record)
                offset += len(record)
        return offset

    def _read(self, key: bytes, position: bytes) -> bytes:
        offset, size = self.POSITION.unpack(position)
        record = os.pread(self._files[key[0]], size, offset)
        if self._crc(record[:-4]) != int.from_bytes(record[-4:], "little"):
            raise OSError(f"the value of {key!r} is corrupt")
        return record[self.HEADER.size + len(key) : -4]

    def get(self, key: bytes) -> bytes | None:
        position = self.db.get(0, key)
        return position and self._read(key, position)

    def scan(self, start: bytes) -> Iterator[Row]:
        return ((key, self._read(key, position)) for key, position in super().scan(start))


def _filled(batch, rows: Changes):
    for key, value in rows:
        if value is None:
            batch.delete(key)
        else:
            batch.put(key, value)
    return batch


class Rocksdict:
    """RocksDB through rocksdict, which exposes the most options."""

    def __init__(self, path: Path, buffer_bytes: int) -> None:
        import rocksdict

        table = rocksdict.BlockBasedOptions()
        table.set_bloom_filter(10, False)
        table.set_block_cache(rocksdict.Cache(CACHE_BYTES))
        options = rocksdict.Options(raw_mode=True)
        options.create_if_missing(True)
        options.set_block_based_table_factory(table)
        options.set_compression_type(rocksdict.DBCompressionType.none())
        options.set_write_buffer_size(buffer_bytes)
        options.set_target_file_size_base(buffer_bytes)
        options.set_max_bytes_for_level_base(4 * buffer_bytes)
        options.set_level_compaction_dynamic_level_bytes(True)
        self.db = rocksdict.Rdict(str(path), options)
        self.get = self.db.get
        self._batch = rocksdict.WriteBatch
        self._synced = rocksdict.WriteOptions()
        self._synced.sync = True

    def commit(self, rows: Changes) -> None:
        self.db.write(_filled(self._batch(raw_mode=True), rows), self._synced)

    def scan(self, start: bytes) -> Iterator[Row]:
        cursor = self.db.iter()
        cursor.seek(start)
        while cursor.valid():
            yield cursor.key(), cursor.value()
            cursor.next()
        cursor.status()

    def compact(self, start: bytes, end: bytes) -> None:
        self.db.compact_range(start, end)


class Pyrex:
    """RocksDB through pyrex-rocksdb, which can set the size of its files only by a preset of 2 MiB."""

    def __init__(self, path: Path, buffer_bytes: int) -> None:
        import pyrex

        options = pyrex.PyOptions()
        options.create_if_missing = True
        options.optimize_for_small_db()
        options.use_block_based_bloom_filter(10)
        options.compression = pyrex.CompressionType.kNoCompression
        options.write_buffer_size = buffer_bytes
        self.db = pyrex.PyRocksDB(str(path), options)
        self.get = self.db.get
        self._batch = pyrex.PyWriteBatch
        self._synced = pyrex.WriteOptions()
        self._synced.sync = True

    def commit(self, rows: Changes) -> None:
        self.db.write(_filled(self._batch(), rows), self._synced)

    def scan(self, start: bytes) -> Iterator[Row]:
        cursor = self.db.new_iterator()
        cursor.seek(start)
        while cursor.valid():
            yield cursor.key(), cursor.value()
            cursor.next()
        cursor.check_status()


class Rdbpython:
    """RocksDB through rdbpython."""

    def __init__(self, path: Path, buffer_bytes: int) -> None:
        import rdbpy

        options = rdbpy.Options(
            create_if_missing=True,
            table_factory=rdbpy.BlockBasedTableFactory(filter_policy=rdbpy.BloomFilterPolicy(10)),
            compression=rdbpy.CompressionType.no_compression,
            write_buffer_size=buffer_bytes,
            target_file_size_base=buffer_bytes,
            max_bytes_for_level_base=4 * buffer_bytes,
        )
        self.db = rdbpy.DB(str(path), options)
        self.get = self.db.get
        self._batch = rdbpy.WriteBatch

    def commit(self, rows: Changes) -> None:
        self.db.write(_filled(self._batch(), rows), sync=True)

    def scan(self, start: bytes) -> Iterator[Row]:
        cursor = self.db.iteritems()
        cursor.seek(start)
        return cursor

    def compact(self, start: bytes, end: bytes) -> None:
        self.db.compact_range(start, end)


class Plyvel:
    """LevelDB through plyvel, or through its fork plyvel-next. The sizes of its levels are fixed."""

    def __init__(self, path: Path, buffer_bytes: int) -> None:
        import plyvel

        self.db = plyvel.DB(
            str(path),
            create_if_missing=True,
            paranoid_checks=True,
            compression=None,
            bloom_filter_bits=10,
            write_buffer_size=buffer_bytes,
            max_file_size=buffer_bytes,
        )

    def commit(self, rows: Changes) -> None:
        _filled(self.db.write_batch(sync=True), rows).write()

    def get(self, key: bytes) -> bytes | None:
        return self.db.get(key, verify_checksums=True)

    def scan(self, start: bytes) -> Iterator[Row]:
        return self.db.iterator(start=start, verify_checksums=True)

    def compact(self, start: bytes, end: bytes) -> None:
        self.db.compact_range(start=start, stop=end)
