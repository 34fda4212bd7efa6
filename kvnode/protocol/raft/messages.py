"""The messages that each entry travels in. Encoding one and having it parsed is quicker than setting its fields."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from librt.strings import BytesWriter

from kvapi.v1 import replication_pb2
from kvnode import wire
from kvnode.types import Entry, Index

if TYPE_CHECKING:
    from kvnode.protocol.raft.core import Raft

_parse: Final = replication_pb2.ShardAppend.FromString


def shard_append(r: Raft, previous: Index, entries: list[Entry]) -> replication_pb2.ShardAppend:
    """With the entries behind `previous`."""
    out, one = BytesWriter(), BytesWriter()
    wire.number(out, 1, r.shard)
    wire.number(out, 2, r.term)
    wire.number(out, 3, previous)
    wire.number(out, 4, r.log.term(previous) or 0)
    wire.number(out, 5, r.commit)
    for entry in entries:
        one.truncate(0)
        wire.number(one, 1, entry.term)
        wire.number(one, 2, entry.kind)
        wire.blob(one, 3, entry.data)
        wire.nested(out, 6, one.getvalue())
    return _parse(out.getvalue())
