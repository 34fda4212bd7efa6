"""The in-memory form of an eventual write, and fast codecs for it and for the entry that sequences it.

Every replica reads every field of every write, which is slow with protobuf messages (ADR 20). As in
`codec.kv`, the codecs agree with the protobuf library on every input, and leave unusual messages to it.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final, NamedTuple

from librt.strings import BytesWriter

from kvapi.v1 import replication_pb2
from kvnode.codec import legacy as protobuf
from kvnode.types import Change, Hlc, Index, Origin, Value

_origin: Final = lru_cache(maxsize=256)(Origin)


class Ttl(NamedTuple):
    """The expiry options of an eventual write, from its request to its `Write`."""

    ttl_ms: int = 0
    keep: bool | None = None
    """None is the default: an increment keeps the key's expiry time or lease, and other writes remove it."""


NO_TTL: Final = Ttl()


class Write(Value):
    """An eventual write, with the fields of `replication_pb2.EventualWrite`."""

    def __init__(
        self,
        origin: Origin,
        sequence: int,
        hlc: Hlc,
        base: Index,
        key: bytes,
        change: Change,
        traceparent: str = "",
        ttl_ms: int = 0,
        keep_ttl: bool | None = None,
    ) -> None:
        self.origin = origin
        self.sequence = sequence
        self.hlc = hlc
        self.base = base
        self.key = key
        self.change = change
        self.traceparent = traceparent
        self.ttl_ms = ttl_ms
        self.keep_ttl = self.adds if keep_ttl is None else keep_ttl

    def _fields(self) -> tuple[object, ...]:
        return (
            self.origin,
            self.sequence,
            self.hlc,
            self.base,
            self.key,
            self.change,
            self.traceparent,
            self.ttl_ms,
            self.keep_ttl,
        )

    @property
    def adds(self) -> bool:
        """True if the write is an increment."""
        return isinstance(self.change, int)

    @property
    def value(self) -> bytes:
        """The value of a put. Empty for other writes."""
        return self.change if isinstance(self.change, bytes) else b""

    @property
    def size_bytes(self) -> int:
        """The approximate encoded size."""
        return len(self.key) + len(self.value) + 64

    @property
    def growth_bytes(self) -> int:
        """The disk space that the write needs.

        A delete needs none, so a full store can be emptied (invariant 31).
        """
        return 0 if self.change is None else self.size_bytes

    def encode(self) -> bytes:
        """Encode the write as an `EventualWrite`, for the disk and for peers."""
        out = BytesWriter()
        change = self.change
        protobuf.write_bytes(out, 1, self.origin.node.encode())
        protobuf.write_varint(out, 2, self.origin.incarnation)
        protobuf.write_varint(out, 3, self.sequence)
        protobuf.write_fixed64(out, 4, self.hlc)
        protobuf.write_varint(out, 5, self.base)
        protobuf.write_bytes(out, 6, self.key)
        protobuf.write_bytes(out, 7, self.value)
        if not isinstance(change, bytes) or self.traceparent:
            by = change if isinstance(change, int) else None
            rest = replication_pb2.EventualWrite(
                deletion=change is None, traceparent=self.traceparent, increment=by
            )
            out.write(rest.SerializeToString())
        protobuf.write_varint(out, 11, self.ttl_ms)
        if self.keep_ttl != self.adds:
            protobuf.write_varint(out, 12, int(self.keep_ttl), optional=True)
        return out.getvalue()


def write_of(message: replication_pb2.EventualWrite) -> Write:
    """Convert a protobuf message into a `Write` that keeps no reference to it."""
    change = (
        message.increment if message.HasField("increment") else None if message.deletion else message.value
    )
    origin = _origin(message.node, message.incarnation)
    keep_ttl = message.keep_ttl if message.HasField("keep_ttl") else None
    return Write(
        origin,
        message.sequence,
        message.hlc,
        message.base,
        message.key,
        change,
        message.traceparent,
        message.ttl_ms,
        keep_ttl,
    )


def decode_write(data: bytes) -> Write:
    """Decode an `EventualWrite`. Raise `DecodeError` if it is malformed."""
    reader = protobuf.Reader(data)
    node = reader.blob(1)
    incarnation = reader.number(2)
    sequence = reader.number(3)
    hlc = reader.fixed(4)
    base = reader.number(5)
    key = reader.blob(6)
    value = reader.blob(7)
    ttl_ms = reader.number(11)
    if reader.is_done and node.isascii():
        return Write(_origin(node.decode(), incarnation), sequence, hlc, base, key, value, "", ttl_ms)
    return write_of(replication_pb2.EventualWrite.FromString(data))


class Sequencing:
    """A decoded `Command` that sequences eventual writes."""

    def __init__(self, hlc: Hlc, writes: list[Write], age_ms: int) -> None:
        self.hlc = hlc
        self.writes = writes
        self.age_ms = age_ms

    def encode(self) -> bytes:
        """Encode the command as the data of a log entry."""
        out = BytesWriter()
        operation = BytesWriter()
        for write in self.writes:
            protobuf.write_message(operation, 1, write.encode())
        protobuf.write_fixed64(out, 1, self.hlc)
        protobuf.write_message(out, 5, operation.getvalue())
        protobuf.write_varint(out, 21, self.age_ms)
        return out.getvalue()


def decode_sequencing(data: bytes) -> Sequencing | None:
    """Decode a log entry's data, or return None if it needs the protobuf library. May raise `DecodeError`."""
    reader = protobuf.Reader(data)
    hlc = reader.fixed(1)
    operation = reader.nested(5)
    age_ms = reader.number(21)
    if operation is None or not reader.is_done:
        return None
    inner = protobuf.Reader(operation)
    parts: list[bytes] = []
    while (part := inner.nested(1)) is not None:
        parts.append(part)
    return Sequencing(hlc, [decode_write(each) for each in parts], age_ms) if inner.is_done else None
