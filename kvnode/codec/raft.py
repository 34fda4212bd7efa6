"""The messages that each entry travels in. Encoding one and having it parsed is quicker than setting its fields."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from librt.strings import BytesWriter

from kvapi.v1 import replication_pb2
from kvnode.codec import protobuf
from kvnode.types import Entry, Index

if TYPE_CHECKING:
    from kvnode.protocol.raft.core import Raft

_parse: Final = replication_pb2.ShardAppend.FromString


def shard_append(r: Raft, previous: Index, entries: list[Entry]) -> replication_pb2.ShardAppend:
    """With the entries behind `previous`."""
    out, one = BytesWriter(), BytesWriter()
    protobuf.number(out, 1, r.shard)
    protobuf.number(out, 2, r.term)
    protobuf.number(out, 3, previous)
    protobuf.number(out, 4, r.log.term(previous) or 0)
    protobuf.number(out, 5, r.commit)
    for entry in entries:
        one.truncate(0)
        protobuf.number(one, 1, entry.term)
        protobuf.number(one, 2, entry.kind)
        protobuf.blob(one, 3, entry.data)
        protobuf.nested(out, 6, one.getvalue())
    return _parse(out.getvalue())
