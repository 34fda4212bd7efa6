"""Builds Raft append messages. Encoding one by hand and parsing it is faster than setting its fields."""

from __future__ import annotations

from typing import Final

from librt.strings import BytesWriter

from kvapi.v1 import replication_pb2
from kvnode.codec import legacy as protobuf
from kvnode.types import Entry, Index, Shard, Term

_parse: Final = replication_pb2.ShardAppend.FromString


def shard_append(
    shard: Shard, term: Term, previous: Index, previous_term: Term, commit: Index, entries: list[Entry]
) -> replication_pb2.ShardAppend:
    """Return an append with `entries`, which follow the entry at index `previous`."""
    out = BytesWriter()
    encoded_entry = BytesWriter()
    protobuf.write_varint(out, 1, shard)
    protobuf.write_varint(out, 2, term)
    protobuf.write_varint(out, 3, previous)
    protobuf.write_varint(out, 4, previous_term)
    protobuf.write_varint(out, 5, commit)
    for entry in entries:
        encoded_entry.truncate(0)
        protobuf.write_varint(encoded_entry, 1, entry.term)
        protobuf.write_varint(encoded_entry, 2, entry.kind)
        protobuf.write_bytes(encoded_entry, 3, entry.data)
        protobuf.write_message(out, 6, encoded_entry.getvalue())
    return _parse(out.getvalue())
