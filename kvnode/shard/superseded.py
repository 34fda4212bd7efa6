"""Records of superseded eventual writes, and the public ids of eventual writes."""

from __future__ import annotations

import struct
from itertools import islice
from typing import Final, NamedTuple

from kvnode import rules
from kvnode.protocol.eventual.conflict import Superseded
from kvnode.protocol.eventual.write import Write
from kvnode.shard.placement import Table
from kvnode.shard.row_layout import SUPERSEDED, after_prefix
from kvnode.types import Hlc, Index, Origin

_SUPERSEDED: Final = struct.Struct(">QBQQQQ")


class SupersededRecord(NamedTuple):
    """An eventual write that had no effect."""

    origin: Origin
    sequence: int
    key: bytes
    revision: Index
    """The log index at which the write was superseded."""
    outcome: Superseded
    hlc: Hlc


class Settled(NamedTuple):
    """An eventual write whose outcome has been decided."""

    write: Write
    index: Index  # type: ignore[assignment]
    superseded: Superseded | None
    """The reason why the write had no effect, or None if it took effect."""


def encode_superseded(record: SupersededRecord) -> bytes:
    """Encode a record as a table row."""
    node = record.origin.node.encode()
    outcome = record.outcome
    fields = _SUPERSEDED.pack(
        record.sequence, outcome.reason, outcome.by, record.revision, record.hlc, record.origin.incarnation
    )
    return fields + bytes([len(node)]) + node + record.key


def decode_superseded(row: bytes) -> SupersededRecord:
    """Decode a table row. Wrap calls in `row_validation.readable` to turn errors into `Corrupt`."""
    sequence, reason, by, revision, hlc, incarnation = _SUPERSEDED.unpack_from(row)
    size = row[_SUPERSEDED.size]
    begin = _SUPERSEDED.size + 1
    if len(row) < begin + size:
        raise ValueError(f"the origin's name is truncated: {len(row) - begin} of {size} bytes")
    origin = Origin(row[begin : begin + size].decode(), incarnation)
    outcome = Superseded(reason, by)
    return SupersededRecord(origin, sequence, row[begin + size :], revision, outcome, hlc)


class SupersededLog:
    """The records of a shard's last superseded writes. Only their ids are kept in memory."""

    def __init__(self, table: Table, total: int) -> None:
        """Load the ids. `total` counts all writes that the shard has ever superseded."""
        self._table = table
        self.total = total
        self._numbers: dict[tuple[Origin, int], int] = {}
        origins: dict[Origin, Origin] = {}
        for key, row in table.scan(SUPERSEDED, after_prefix(SUPERSEDED)):
            record = decode_superseded(row)
            origin = origins.setdefault(record.origin, record.origin)
            self._numbers[origin, record.sequence] = int.from_bytes(key[1:], "big")

    def __len__(self) -> int:
        return len(self._numbers)

    def add(self, record: SupersededRecord) -> None:
        """Store a record, and drop the oldest one if there are too many."""
        self.total += 1
        self._table.put(_key(self.total), encode_superseded(record))
        self._numbers[record.origin, record.sequence] = self.total
        if len(self._numbers) > rules.SUPERSEDED_WRITES_PER_SHARD_MAX:
            self._table.delete(_key(self._numbers.pop(next(iter(self._numbers)))))

    def find(self, origin: Origin, sequence: int) -> SupersededRecord | None:
        """Return the record of a write, or None if there is none. Raises `CorruptRow`."""
        number = self._numbers.get((origin, sequence))
        row = None if number is None else self._table.get(_key(number))
        return None if row is None else decode_superseded(row)

    def latest(self, count: int = rules.SUPERSEDED_WRITES_PER_SHARD_MAX) -> list[SupersededRecord]:
        """Return up to `count` records, newest first. Raises `CorruptRow`."""
        rows = self._table.scan(SUPERSEDED, after_prefix(SUPERSEDED), True)
        return [decode_superseded(row) for _, row in islice(rows, count)]


def _key(number: int) -> bytes:
    return SUPERSEDED + number.to_bytes(8, "big")


def operation_id(shard: int, origin: Origin, sequence: int) -> str:
    """Return the public id of an eventual write."""
    return f"{shard}.{origin.node}.{origin.incarnation}.{sequence}"


def parse_operation_id(text: str) -> tuple[int, Origin, int]:
    """Return the shard, origin and sequence number of an id, ignoring `ShardMap.operation_suffix`.

    Raises:
        ValueError: The text is not a valid id.
    """
    text = text.partition("@")[0]
    shard, rest = text.split(".", 1)
    node, incarnation, sequence = rest.rsplit(".", 2)
    parsed = int(shard), Origin(node, int(incarnation)), int(sequence)
    if operation_id(*parsed) != text:
        raise ValueError(f"{text[:80]!r} is not a valid operation id")
    return parsed
