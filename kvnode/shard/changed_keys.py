"""The keys of the events that a shard's buffer has evicted, from which a continuous backup takes its deltas.

A key needs a few bytes here, and its event needs hundreds. This list therefore reaches back much further than
the buffer, whatever the size of the values. It is not replicated state.

Invariant: the blocks name every key that an entry above `floor` has written, up to the buffer's first event.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from typing import Final

from librt.strings import BytesWriter

from kvnode.codec.protobuf import UNLIMITED, Reader, varint
from kvnode.types import Index

BLOCK_KEYS_MAX: Final = 1_024
"""The keys of one block, which is compressed and decompressed without a pause."""
BLOCK_OVERHEAD_BYTES: Final = 160

Block = tuple[Index, bytes]
"""The index of the last change, and the compressed changes."""


class ChangedKeys:
    """The keys that a range of log entries has written, in the order of the log."""

    def __init__(self, floor: Index) -> None:
        self.floor = floor
        self.size_bytes = 0
        self._blocks: list[Block] = []

    def copy(self) -> ChangedKeys:
        """Return a list that later calls of `add` and `evict` do not affect."""
        other = ChangedKeys(self.floor)
        other.size_bytes = self.size_bytes
        other._blocks = self._blocks.copy()
        return other

    def add(self, indexes: list[Index], keys: list[bytes]) -> None:
        """Append changes. `indexes` has the log index of each key's change."""
        for first in range(0, len(keys), BLOCK_KEYS_MAX):
            out = BytesWriter()
            last = 0
            for at in range(first, min(first + BLOCK_KEYS_MAX, len(keys))):
                key = keys[at]
                varint(out, indexes[at] - last)
                varint(out, len(key))
                out.write(key)
                last = indexes[at]
            packed = zlib.compress(out.getvalue(), 1)
            self._blocks.append((last, packed))
            self.size_bytes += BLOCK_OVERHEAD_BYTES + len(packed)

    def evict(self, size_bytes_max: int) -> None:
        """Drop the oldest blocks until the rest has at most this size."""
        count = 0
        while self.size_bytes > size_bytes_max:
            last, packed = self._blocks[count]
            self.floor = max(self.floor, last)
            self.size_bytes -= BLOCK_OVERHEAD_BYTES + len(packed)
            count += 1
        del self._blocks[:count]

    def after(self, since: Index) -> Iterator[tuple[Index, bytes]]:
        """Yield the index and the key of each change above `since`. The list must not change meanwhile."""
        for last, packed in self._blocks:
            if last > since:
                data = zlib.decompress(packed)
                reader = Reader(data, UNLIMITED)
                index = 0
                while reader.at < len(data):
                    index += reader.uint64()
                    key = reader.blob()
                    if index > since:
                        yield index, key
