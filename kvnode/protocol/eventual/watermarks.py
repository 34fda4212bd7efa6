"""Per-origin watermarks of sequenced eventual writes, which detect duplicates.

An origin is one incarnation of a node, and numbers its writes from 1. Once all writes of an incarnation are
sequenced, `retire` drops its watermark, and any further write from it is a duplicate (invariant 9). The state
therefore grows with the number of nodes and not with the number of restarts.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Final

from kvnode.types import NodeName, Origin

EVERYTHING: Final = 1 << 62
"""The watermark of a retired incarnation, which is higher than any sequence number."""
_ENTRY: Final = struct.Struct(">QQB")
"""The watermark, the incarnation, and the length of the node name that follows."""


class Watermarks:
    """The watermarks of one shard as of its applied index."""

    def __init__(self) -> None:
        self._latest: dict[Origin, int] = {}
        self._retired: dict[NodeName, int] = {}
        """The last retired incarnation of each node. All earlier ones are retired too."""

    def __getitem__(self, origin: Origin) -> int:
        """Return the sequence number up to which the origin's writes are sequenced."""
        if origin.incarnation <= self._retired.get(origin.node, -1):
            return EVERYTHING
        return self._latest.get(origin, 0)

    def __setitem__(self, origin: Origin, sequence: int) -> None:
        self._latest[origin] = sequence

    def items(self) -> Iterator[tuple[Origin, int]]:
        """Yield each origin with its watermark. Only the last retired incarnation of a node is included."""
        for node, incarnation in self._retired.items():
            yield Origin(node, incarnation), EVERYTHING
        yield from self._latest.items()

    def has_before(self, origin: Origin) -> bool:
        """Return True if an earlier incarnation of the origin's node still has its own watermark."""
        return any(
            known.node == origin.node and known.incarnation < origin.incarnation for known in self._latest
        )

    def retire(self, last: Origin) -> None:
        """Retire `last` and the earlier incarnations of its node, all of whose writes are sequenced."""
        for origin in [o for o in self._latest if o.node == last.node and o.incarnation <= last.incarnation]:
            del self._latest[origin]
        self._retired[last.node] = max(last.incarnation, self._retired.get(last.node, 0))

    def encode(self) -> bytes:
        """Encode the watermarks for the end of the shard's META row."""
        entries = ((sequence, origin.incarnation, origin.node.encode()) for origin, sequence in self.items())
        return b"".join(
            _ENTRY.pack(sequence, incarnation, len(name)) + name for sequence, incarnation, name in entries
        )


def decode_watermarks(data: bytes) -> Watermarks:
    """Decode the output of `Watermarks.encode`. Raise `ValueError` or `struct.error` if it is malformed."""
    found = Watermarks()
    for origin, sequence in _entries(data):
        if found[origin]:
            raise ValueError(f"duplicate watermark for {origin}")
        if sequence == EVERYTHING:
            found.retire(origin)
        else:
            found[origin] = sequence
    return found


def _entries(data: bytes) -> Iterable[tuple[Origin, int]]:
    position = 0
    while position < len(data):
        sequence, incarnation, size = _ENTRY.unpack_from(data, position)
        position += _ENTRY.size
        name = data[position : position + size]
        if len(name) < size:
            raise ValueError(f"the origin's name is truncated: {len(name)} of {size} bytes")
        yield Origin(name.decode(), incarnation), sequence
        position += size
