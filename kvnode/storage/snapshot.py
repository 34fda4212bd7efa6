"""Encodes a shard snapshot as chunks, and stages received chunks in a file on the follower.

A chunk is one or more whole rows, each encoded as key size (u16), value size (u32), key and value. It has at
most `chunk_size_bytes`, unless a single row is larger. The staging file is named `snapshot-<shard>`, and
`Store.replace` installs its rows.

Invariants:
- `Staging.finish` yields exactly what was appended, and verifies the CRC-32C of each chunk again.
- A staging file never survives a restart.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

import google_crc32c
from librt.strings import BytesWriter, read_i16_le, read_i32_le, write_i16_le, write_i32_le

from kvnode.errors import Corrupt
from kvnode.storage.disk import Disk
from kvnode.types import Shard

_PREFIX = "snapshot-"
_HEAD_SIZE: Final = 6
_RESERVED_SIZE_BYTES = 4 * 1024 * 1024
"""The largest step in which the staging file is preallocated."""


def encode_chunks(rows: Iterable[tuple[bytes, bytes]], chunk_size_bytes: int) -> Iterator[bytes]:
    """Encode rows as chunks. An empty shard yields no chunks."""
    out = BytesWriter()
    for key, value in rows:
        if len(out) and len(out) + _HEAD_SIZE + len(key) + len(value) > chunk_size_bytes:
            yield out.getvalue()
            out.truncate(0)
        write_i16_le(out, len(key))
        write_i32_le(out, len(value))
        out.write(key)
        out.write(value)
    if len(out):
        yield out.getvalue()


def decode_chunk(data: bytes) -> list[tuple[bytes, bytes]]:
    """Decode the rows of a chunk. Raises `Corrupt` if it is truncated or malformed."""
    rows: list[tuple[bytes, bytes]] = []
    offset = 0
    end = len(data)
    while offset < end:
        if offset + _HEAD_SIZE > end:
            raise Corrupt(f"snapshot chunk is truncated: incomplete row at byte {offset} of {end}")
        key_size = int(read_i16_le(data, offset))
        value_size = int(read_i32_le(data, offset + 2))
        key_end = offset + _HEAD_SIZE + key_size
        value_end = key_end + value_size
        if value_end > end or key_size <= 0 or value_size < 0:
            raise Corrupt(f"snapshot chunk has a malformed row at byte {offset} of {end}")
        rows.append((data[offset + _HEAD_SIZE : key_end], data[key_end:value_end]))
        offset = value_end
    return rows


def remove_leftovers(disk: Disk) -> None:
    """Remove the staging files of interrupted transfers. Call this at startup."""
    for name in disk.names():
        if name.startswith(_PREFIX):
            disk.remove(name)


class Staging:
    """The staging file for an incoming snapshot of one shard. Creating it discards any earlier file."""

    def __init__(self, disk: Disk, shard: Shard, ignore_quota: bool = False) -> None:
        self._ignore_quota = ignore_quota
        self._disk = disk
        self._name = f"{_PREFIX}{shard}"
        self.size_bytes = 0
        """The bytes received so far, which is the offset of the next chunk."""
        self._reserved_bytes = 0
        self._chunks: list[tuple[int, int, int]] = []
        disk.remove(self._name)

    def append(self, offset: int, data: bytes, crc: int) -> None:
        """Write the chunk that starts at `offset`. A duplicate chunk is ignored.

        Raises:
            Corrupt: The data does not match `crc`, its CRC-32C.
            ValueError: The chunk does not start at the end of the staged data.
            OutOfSpace: The disk is full. Nothing was written.
            DiskFailed: The write failed.
        """
        if google_crc32c.value(data) != crc:
            raise Corrupt(f"{self._name}: the chunk at byte {offset} was corrupted in transit; send it again")
        if offset + len(data) <= self.size_bytes:
            return
        if offset != self.size_bytes:
            raise ValueError(
                f"{self._name}: expected a chunk at byte {self.size_bytes}, got one at byte {offset}"
            )
        end = offset + len(data)
        if end > self._reserved_bytes:
            reserved_bytes = -(-end // _RESERVED_SIZE_BYTES) * _RESERVED_SIZE_BYTES
            # Preallocate at most an eighth extra, so that a small snapshot fits on a nearly full disk.
            reserved_bytes = min(reserved_bytes, end + end // 8)
            self._disk.preallocate(self._name, reserved_bytes, self._ignore_quota)
            self._reserved_bytes = reserved_bytes
        self._disk.write(self._name, offset, data)
        self._chunks.append((offset, len(data), crc))
        self.size_bytes = end

    def finish(self) -> Iterator[tuple[bytes, bytes]]:
        """Read the staged rows back from the file. Raises `Corrupt` if a chunk fails its checksum."""
        for offset, size_bytes, crc in self._chunks:
            data = self._disk.read(self._name, offset, size_bytes)
            if google_crc32c.value(data) != crc:
                message = f"{self._name}: the staged chunk at byte {offset} is corrupt; check the disk"
                raise Corrupt(message, file=self._name)
            yield from decode_chunk(data)

    def discard(self) -> None:
        """Remove the staging file."""
        self._disk.remove(self._name)
        self._chunks.clear()
        self.size_bytes = self._reserved_bytes = 0
