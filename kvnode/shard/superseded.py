"""Records of superseded eventual writes, and the public ids of eventual writes."""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from kvnode.protocol.eventual.conflict import Superseded
from kvnode.protocol.eventual.write import Write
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
