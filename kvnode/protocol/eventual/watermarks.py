"""Per-origin watermarks of sequenced eventual writes, which detect duplicates.

An origin is one incarnation of a node, and numbers its writes from 1. Once all writes of an incarnation are
sequenced, `retire` drops its watermark, and any further write from it is a duplicate (invariant 9). The state
therefore grows with the number of nodes and not with the number of restarts.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Final

from kvnode.codec.messages import OriginPosition
from kvnode.protocol.eventual.seen import origin_of
from kvnode.types import NodeName, Origin

EVERYTHING: Final = 1 << 62
"""The watermark of a retired incarnation, which is higher than any sequence number."""
_ENTRY: Final = struct.Struct(">QQQB")
"""The watermark, the result of `needed`, the incarnation, and the length of the node name that follows."""


class Watermarks:
    """The watermarks of one shard as of its applied index."""

    def __init__(self) -> None:
        self._latest: dict[Origin, int] = {}
        self._retired: dict[NodeName, int] = {}
        """The last retired incarnation of each node. All earlier ones are retired too."""
        self._needed: dict[Origin, int] = {}

    def __getitem__(self, origin: Origin) -> int:
        """Return the sequence number up to which the origin's writes are sequenced."""
        if origin.incarnation <= self._retired.get(origin.node, -1):
            return EVERYTHING
        return self._latest.get(origin, 0)

    def __setitem__(self, origin: Origin, sequence: int) -> None:
        self._latest[origin] = sequence

    def needed(self, origin: Origin) -> int:
        """Return the last write that replaces a coalesced write below the origin's watermark, or 0."""
        return self._needed.get(origin, 0)

    def on_skipped(self, origin: Origin, replaced_by: int) -> None:
        """Record that the watermark has passed coalesced writes, which those up to `replaced_by` replace."""
        self._needed[origin] = max(self.needed(origin), replaced_by)

    def reflects(self, origin: Origin, sequence: int) -> bool:
        """Return True if the log has the origin's writes up to `sequence`, or the ones that replace them."""
        return self[origin] >= max(sequence, self.needed(origin))

    def lacks(self, position: OriginPosition) -> bool:
        """Return True if the write at this position is not in the log. A node's writes enter it in order."""
        return self[origin_of(position)] < position.sequence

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
            self._needed.pop(origin, 0)
        self._retired[last.node] = max(last.incarnation, self._retired.get(last.node, 0))

    def encode(self) -> bytes:
        """Encode the watermarks for the end of the shard's META row."""
        entries: list[bytes] = []
        for origin, sequence in self.items():
            name = origin.node.encode()
            entries.append(_ENTRY.pack(sequence, self.needed(origin), origin.incarnation, len(name)) + name)
        return b"".join(entries)


def decode_watermarks(data: bytes) -> Watermarks:
    """Decode the output of `Watermarks.encode`. Raise `ValueError` or `struct.error` if it is malformed."""
    found = Watermarks()
    for origin, sequence, needed in _entries(data):
        if found[origin]:
            raise ValueError(f"duplicate watermark for {origin}")
        if sequence == EVERYTHING:
            found.retire(origin)
        else:
            found[origin] = sequence
            found.on_skipped(origin, needed)
    return found


def _entries(data: bytes) -> Iterable[tuple[Origin, int, int]]:
    position = 0
    while position < len(data):
        sequence, needed, incarnation, size = _ENTRY.unpack_from(data, position)
        position += _ENTRY.size
        name = data[position : position + size]
        if len(name) < size:
            raise ValueError(f"the origin's name is truncated: {len(name)} of {size} bytes")
        yield Origin(name.decode(), incarnation), sequence, needed
        position += size
