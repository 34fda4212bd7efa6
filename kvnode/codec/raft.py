"""The messages that each entry travels in. Encoding one and having it parsed is quicker than setting its fields."""

from __future__ import annotations

from typing import Final

from librt.strings import BytesWriter

from kvapi.v1 import replication_pb2
from kvnode.codec import protobuf
from kvnode.types import Entry, Index, Shard, Term

_parse: Final = replication_pb2.ShardAppend.FromString


def shard_append(
    shard: Shard, term: Term, previous: Index, previous_term: Term, commit: Index, entries: list[Entry]
) -> replication_pb2.ShardAppend:
    """With the entries behind `previous`."""
    out = BytesWriter()
    one = BytesWriter()
    protobuf.write_varint(out, 1, shard)
    protobuf.write_varint(out, 2, term)
    protobuf.write_varint(out, 3, previous)
    protobuf.write_varint(out, 4, previous_term)
    protobuf.write_varint(out, 5, commit)
    for entry in entries:
        one.truncate(0)
        protobuf.write_varint(one, 1, entry.term)
        protobuf.write_varint(one, 2, entry.kind)
        protobuf.write_bytes(one, 3, entry.data)
        protobuf.write_message(out, 6, one.getvalue())
    return _parse(out.getvalue())
