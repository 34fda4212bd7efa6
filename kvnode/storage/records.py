"""The record types of the WAL and their binary encoding.

The first byte of a record is its type. All integers are little-endian.

    1 entry       shard u16, index u64, term u64, kind u8, data
    2 hard state  shard u16, term u64, commit u64, vote (UTF-8)
    3 eventual    shard u16, data
    4 node        kind u8, data

Within a frame, each record is preceded by its length (u32). Checksums belong to the frame, not the record.

Every node encodes each entry once and decodes it again on a restart, so `encode_all` and `decode_all` inline
the common record types.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

from librt.strings import BytesWriter, write_i32_le, write_i64_le

from kvnode.codec.protobuf import signed
from kvnode.errors import Corrupt
from kvnode.types import Index, NodeName, Shard, Term, Value


class EntryRecord(Value):
    """A Raft log entry of a shard. It replaces all earlier records with the same or a higher index."""

    __slots__ = ("data", "index", "kind", "shard", "term")

    def __init__(self, shard: Shard, index: Index, term: Term, kind: int, data: bytes) -> None:
        self.shard = shard
        self.index = index
        self.term = term
        self.kind = kind
        self.data = data

    def _fields(self) -> tuple[object, ...]:
        return self.shard, self.index, self.term, self.kind, self.data


class HardStateRecord(NamedTuple):
    """The persistent Raft state of a shard. The latest record wins."""

    shard: Shard
    term: Term
    vote: NodeName
    commit: Index


class EventualRecord(Value):
    """An eventual write that this node accepted or received, encoded by the eventual protocol."""

    __slots__ = ("data", "shard")

    def __init__(self, shard: Shard, data: bytes) -> None:
        self.shard = shard
        self.data = data

    def _fields(self) -> tuple[object, ...]:
        return self.shard, self.data


class NodeRecord(NamedTuple):
    """Node-level state. For each kind below `NODE_KINDS_KEPT`, the latest record survives WAL truncation."""

    kind: int
    data: bytes


Record = EntryRecord | HardStateRecord | EventualRecord | NodeRecord

NODE_KINDS_KEPT: Final = 16

ENTRY: Final = 1
HARD_STATE: Final = 2
EVENTUAL: Final = 3
NODE: Final = 4

_LENGTH: Final = struct.Struct("<I")
_ENTRY: Final = struct.Struct("<BHQQB")
_HARD_STATE: Final = struct.Struct("<BHQQ")
_EVENTUAL: Final = struct.Struct("<BH")
_NODE: Final = struct.Struct("<BB")
_SHARD_TO_KIND: Final = struct.Struct("<HQQB")
_SHARD: Final = struct.Struct("<H")


def encode(record: Record) -> bytes:
    """Encode a record, without its length prefix."""
    if type(record) is EntryRecord:
        return _ENTRY.pack(ENTRY, record.shard, record.index, record.term, record.kind) + record.data
    if type(record) is EventualRecord:
        return _EVENTUAL.pack(EVENTUAL, record.shard) + record.data
    if type(record) is HardStateRecord:
        return _HARD_STATE.pack(HARD_STATE, record.shard, record.term, record.commit) + record.vote.encode()
    if type(record) is NodeRecord:
        return _NODE.pack(NODE, record.kind) + record.data
    raise TypeError(f"{type(record).__name__} is not a WAL record type")


def _decode(body: bytes) -> Record:
    """Decode a record of a type that `decode_all` does not inline."""
    tag = body[0]
    if tag == HARD_STATE:
        _, shard, term, commit = _HARD_STATE.unpack_from(body)
        return HardStateRecord(shard, term, body[_HARD_STATE.size :].decode(), commit)
    if tag == NODE:
        return NodeRecord(_NODE.unpack_from(body)[1], body[_NODE.size :])
    raise Corrupt(f"unknown WAL record type {tag}; a newer release may have written it")


def encoded_size(record: Record) -> int:
    """Return the number of bytes that `encode_all` writes for the record."""
    if isinstance(record, EntryRecord):
        return 24 + len(record.data)
    return 7 + len(record.data) if isinstance(record, EventualRecord) else 4 + len(encode(record))


def encode_all(records: Iterable[Record]) -> bytes:
    """Encode the records, each with its length."""
    out = BytesWriter()
    for record in records:
        if isinstance(record, EntryRecord):
            write_i32_le(out, 20 + len(record.data))
            out.append(ENTRY)
            out.append(record.shard & 255)
            out.append(record.shard >> 8)
            write_i64_le(out, signed(record.index))
            write_i64_le(out, signed(record.term))
            out.append(record.kind)
            out.write(record.data)
        else:
            body = encode(record)
            write_i32_le(out, len(body))
            out.write(body)
    return out.getvalue()


def decode_all(data: bytes, offset: int, end: int) -> list[Record]:
    """Decode the records that `encode_all` wrote to `data[offset:end]`. Raises `Corrupt`."""
    records: list[Record] = []
    append = records.append
    length_of = _LENGTH.unpack_from
    fields_of = _SHARD_TO_KIND.unpack_from
    try:
        while offset < end:
            (size,) = length_of(data, offset)
            body = offset + 4
            offset = body + size
            if offset > end or not size:
                raise Corrupt(
                    f"the WAL record at byte {body - 4} is corrupt: its length field is {size}, "
                    f"but a record cannot be empty or extend past the end of its frame at byte {end}"
                )
            tag = data[body]
            if tag == ENTRY:
                shard, index, term, kind = fields_of(data, body + 1)
                append(EntryRecord(shard, index, term, kind, data[body + 20 : offset]))
            elif tag == EVENTUAL:
                append(EventualRecord(_SHARD.unpack_from(data, body + 1)[0], data[body + 3 : offset]))
            else:
                append(_decode(data[body:offset]))
    except (struct.error, UnicodeDecodeError, IndexError) as error:
        raise Corrupt(f"cannot decode the WAL record at byte {offset}: {error}") from error
    return records
