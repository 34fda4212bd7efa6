"""How many eventual writes of each life of a node have a place in the log: what tells a write from one that came before.

A life is one start of a node, and numbers its writes from one. Once everything that a life accepted has its place, `retire`
forgets the life's number: whatever still comes from it came before (invariant 9). So there is an entry for each node, and not
for each start of each node.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Final

from kvnode.types import NodeName, Origin

EVERYTHING: Final = 1 << 62
"""The watermark of a retired life: no life has that many writes."""
_ENTRY: Final = struct.Struct(">QQB")
"""Watermark, incarnation, length of the node's name, which follows."""


class Watermarks:
    """Of one shard, as of an index of its log."""

    def __init__(self) -> None:
        self._latest: dict[Origin, int] = {}
        self._retired: dict[NodeName, int] = {}
        """Of each node the last life that is retired, and with it all before."""

    def __getitem__(self, origin: Origin) -> int:
        """The origin's writes up to this have a place."""
        if origin.incarnation <= self._retired.get(origin.node, -1):
            return EVERYTHING
        return self._latest.get(origin, 0)

    def __setitem__(self, origin: Origin, sequence: int) -> None:
        self._latest[origin] = sequence

    def items(self) -> Iterator[tuple[Origin, int]]:
        """Each life that has an entry; for a retired one all before it go without saying."""
        for node, incarnation in self._retired.items():
            yield Origin(node, incarnation), EVERYTHING
        yield from self._latest.items()

    def has_before(self, origin: Origin) -> bool:
        """Whether earlier lives of that node have entries of their own."""
        return any(
            known.node == origin.node and known.incarnation < origin.incarnation for known in self._latest
        )

    def retire(self, last: Origin) -> None:
        """Everything that this life of the node, or one before it, ever accepted has a place in the log. Answers `last`."""
        for origin in [o for o in self._latest if o.node == last.node and o.incarnation <= last.incarnation]:
            del self._latest[origin]
        self._retired[last.node] = max(last.incarnation, self._retired.get(last.node, 0))

    def encode(self) -> bytes:
        """As stored behind the fields of a shard's position."""
        entries = ((sequence, origin.incarnation, origin.node.encode()) for origin, sequence in self.items())
        return b"".join(
            _ENTRY.pack(sequence, incarnation, len(name)) + name for sequence, incarnation, name in entries
        )


def decode_watermarks(data: bytes) -> Watermarks:
    """What `Watermarks.encode` made. Raises `ValueError` or `struct.error`."""
    found = Watermarks()
    for origin, sequence in _entries(data):
        if found[origin]:
            raise ValueError(f"{origin} comes twice")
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
            raise ValueError(f"an origin's name of {size} bytes ends after {len(name)}")
        yield Origin(name.decode(), incarnation), sequence
        position += size
