"""A key's stored version: value or tombstone, with what later writes are compared against."""

from __future__ import annotations

from typing import Final

from librt.strings import BytesWriter, read_i64_be, write_i64_be

from kvnode.codec.protobuf import signed, unsigned
from kvnode.errors import Corrupt
from kvnode.protocol.eventual.conflict import Current, Stamp
from kvnode.types import Hlc, Index, NodeName, Value

_HEADER_SIZE: Final = 50
"""Flags, six numbers of eight bytes with the highest first, and the size of the origin's name."""
_TOMBSTONE: Final = 1
_EXPIRES: Final = 2
_LEASED: Final = 4


class Version(Value):
    """What the table holds for a key."""

    __slots__ = (
        "create_revision",
        "expires",
        "hlc",
        "incarnation",
        "lease",
        "node",
        "revision",
        "strong_index",
        "value",
        "version",
    )

    def __init__(
        self,
        revision: Index,
        create_revision: Index,
        version: int,
        hlc: Hlc,
        strong_index: Index,
        node: NodeName,
        incarnation: int,
        value: bytes | None,
        expires: int = 0,
        lease: int = 0,
    ) -> None:
        self.revision = revision
        """Log index of the last write; of a transaction's over several shards: of this shard's vote."""
        self.create_revision = create_revision
        """Log index of the write that created the key; of a tombstone: the deletion's."""
        self.version = version
        """Writes since the key was created."""
        self.hlc = hlc
        self.strong_index = strong_index
        """Log index of the entry that made the last strong write take effect."""
        self.node = node
        """Origin of an eventual write; empty for a strong one."""
        self.incarnation = incarnation
        self.value = value
        """None: a tombstone."""
        self.expires = expires
        """The shard's age at which it is deleted, milliseconds; 0: none."""
        self.lease = lease
        """Or the lease with whose end it is."""

    def _fields(self) -> tuple[object, ...]:
        return (
            self.revision,
            self.create_revision,
            self.version,
            self.hlc,
            self.strong_index,
            self.node,
            self.incarnation,
            self.value,
            self.expires,
            self.lease,
        )

    @property
    def place(self) -> Index:
        """Log index of the entry that made the last write take effect: who had applied it had seen the version."""
        return max(self.revision, self.strong_index)

    @property
    def current(self) -> Current:
        """What `verdict` compares against."""
        return Current(Stamp(self.hlc, self.node, self.incarnation), self.revision, self.strong_index)


def encode_version(
    revision: Index,
    create_revision: Index,
    version: int,
    hlc: Hlc,
    strong_index: Index,
    node: NodeName,
    incarnation: int,
    value: bytes | None,
    expires: int = 0,
    lease: int = 0,
) -> bytes:
    """The table row of a `Version` with these fields: a header of 50 bytes, the origin's name, expiry or lease, the value."""
    out = BytesWriter()
    name = node.encode() if node else b""
    flags = _TOMBSTONE if value is None else _LEASED if lease else _EXPIRES if expires else 0
    out.append(flags)
    write_i64_be(out, signed(revision))
    write_i64_be(out, signed(create_revision))
    write_i64_be(out, signed(version))
    write_i64_be(out, signed(hlc))
    write_i64_be(out, signed(strong_index))
    write_i64_be(out, signed(incarnation))
    out.append(len(name))
    out.write(name)
    if flags > _TOMBSTONE:
        write_i64_be(out, signed(lease or expires))
    if value is not None:
        out.write(value)
    return out.getvalue()


def row_of(v: Version) -> bytes:
    """The same of one that is made already."""
    return encode_version(
        v.revision,
        v.create_revision,
        v.version,
        v.hlc,
        v.strong_index,
        v.node,
        v.incarnation,
        v.value,
        v.expires,
        v.lease,
    )


def decode_version(row: bytes) -> Version:
    """The reverse. Raises `Corrupt` for a row that is too short to be one."""
    if len(row) < _HEADER_SIZE:
        raise Corrupt(f"a version of {len(row)} bytes is shorter than its header")
    flags = row[0]
    node_size = row[_HEADER_SIZE - 1]
    begin = _HEADER_SIZE + node_size
    expires = 0
    lease = 0
    if len(row) < begin:
        raise Corrupt(f"a version of {len(row)} bytes ends within its origin's name of {node_size} bytes")
    try:
        node = row[_HEADER_SIZE:begin].decode() if node_size else ""
    except UnicodeDecodeError as error:
        raise Corrupt(f"a version of {len(row)} bytes has an origin that is not a name") from error
    if flags in (_EXPIRES, _LEASED) and len(row) >= begin + 8 and (end := _at(row, begin)):
        expires, lease = (end, 0) if flags == _EXPIRES else (0, end)
        begin += 8
    elif flags & ~_TOMBSTONE or (flags and len(row) > begin):
        raise Corrupt(f"a version of {len(row)} bytes has flags {flags}, which fit no version")
    value = None if flags & _TOMBSTONE else row[begin:]
    return Version(
        _at(row, 1),
        _at(row, 9),
        _at(row, 17),
        _at(row, 25),
        _at(row, 33),
        node,
        _at(row, 41),
        value,
        expires,
        lease,
    )


def _at(row: bytes, offset: int) -> int:
    return unsigned(read_i64_be(row, offset))


def is_tombstone(row: bytes) -> bool:
    """Whether the row is a deletion's, without decoding it."""
    return bool(row[0] & _TOMBSTONE)
