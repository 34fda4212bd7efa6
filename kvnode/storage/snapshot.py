"""Encodes a shard snapshot as chunks.

A chunk is one or more whole rows, each encoded as key size (u16), value size (u32), key and value. It has at
most `chunk_size_bytes`, unless a single row is larger.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from librt.strings import BytesWriter, read_i16_le, read_i32_le, write_i16_le, write_i32_le

from kvnode.errors import Corrupt

_HEAD_SIZE: Final = 6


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
        if len(out) >= chunk_size_bytes:  # The sender may have to load the next row first.
            yield out.getvalue()
            out.truncate(0)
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
