"""The stored version of a key, which is a value or a tombstone with its metadata, and its row encoding."""

from __future__ import annotations

from typing import Final

from librt.strings import BytesWriter, read_i64_be, write_i64_be

from kvnode.codec.protobuf import signed, unsigned
from kvnode.errors import Corrupt
from kvnode.types import Hlc, Index, NodeName, Value

_HEADER_SIZE: Final = 50
"""One byte of flags, six big-endian 64-bit integers, and one byte for the length of the origin's name."""
_TOMBSTONE: Final = 1
_EXPIRES: Final = 2
_LEASED: Final = 4
_IN_KEYSPACE: Final = 8
"""The row has three more integers after the origin's name: its revisions and its lease in a keyspace."""
_ORDERED: Final = 16
"""The origin's name is directly followed by a length of two bytes and a `WriteOrder`."""


class Version(Value):
    """The current value or tombstone of a key, with its metadata."""

    __slots__ = (
        "create_revision",
        "expires",
        "hlc",
        "incarnation",
        "keyspace_create_revision",
        "keyspace_lease",
        "keyspace_revision",
        "lease",
        "node",
        "order",
        "revision",
        "strong_index",
        "value",
        "version",
    )

    def __init__(
        self,
        value: bytes | None,
        *,
        revision: Index = 0,
        create_revision: Index = 0,
        version: int = 0,
        hlc: Hlc = 0,
        strong_index: Index = 0,
        node: NodeName = "",
        incarnation: int = 0,
        expires: int = 0,
        lease: int = 0,
        order: bytes = b"",
    ) -> None:
        self.revision = revision
        """The log index of the last write. For a cross-shard transaction, the index of this shard's vote."""
        self.create_revision = create_revision
        """The log index of the write that created the key. For a tombstone, the index of the delete."""
        self.version = version
        """The number of writes since the key was created."""
        self.hlc = hlc
        self.strong_index = strong_index
        """The log index of the entry at which a strong write took effect.

        An eventual write or an expiry keeps the `strong_revision` of the version before it.
        """
        self.node = node
        """The origin node of an eventual write. Empty for a strong write."""
        self.incarnation = incarnation
        self.value = value
        """The value, or None for a tombstone."""
        self.expires = expires
        """The lease time in milliseconds at which the key expires, or 0 if it has no TTL."""
        self.lease = lease
        """The lease that the key is attached to, or 0."""
        self.order = order
        """An encoded `WriteOrder`, which is empty unless eventual writes are involved."""
        self.keyspace_revision = 0
        """The keyspace's revision of the last write, or 0 if the key is not in a keyspace."""
        self.keyspace_create_revision = 0
        self.keyspace_lease = 0
        """The id that the key's lease has in the keyspace, or 0."""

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
            self.keyspace_revision,
            self.keyspace_create_revision,
            self.keyspace_lease,
            self.order,
        )

    @property
    def effective_index(self) -> Index:
        """The log index at which the last write took effect. Replicas that applied it saw this version."""
        return max(self.revision, self.strong_index)

    @property
    def strong_revision(self) -> Index:
        """The revision of the key's last strong write, which is the index that its client has learned."""
        return min(self.revision, self.strong_index)


def encode_version(
    value: bytes | None,
    *,
    revision: Index = 0,
    create_revision: Index = 0,
    version: int = 0,
    hlc: Hlc = 0,
    strong_index: Index = 0,
    node: NodeName = "",
    incarnation: int = 0,
    expires: int = 0,
    lease: int = 0,
    keyspace_revision: int = 0,
    keyspace_create_revision: int = 0,
    keyspace_lease: int = 0,
    order: bytes = b"",
) -> bytes:
    """Encode a version's fields as a row.

    It has a 50-byte header, the origin's name, the order, the keyspace's fields, the expiry or lease, and the
    value.
    """
    out = BytesWriter()
    name = node.encode() if node else b""
    flags = _TOMBSTONE if value is None else _LEASED if lease else _EXPIRES if expires else 0
    out.append(flags | (_IN_KEYSPACE if keyspace_revision else 0) | (_ORDERED if len(order) else 0))
    write_i64_be(out, signed(revision))
    write_i64_be(out, signed(create_revision))
    write_i64_be(out, signed(version))
    write_i64_be(out, signed(hlc))
    write_i64_be(out, signed(strong_index))
    write_i64_be(out, signed(incarnation))
    out.append(len(name))
    out.write(name)
    if len(order):
        out.append(len(order) >> 8)
        out.append(len(order) & 0xFF)
        out.write(order)
    if keyspace_revision:
        write_i64_be(out, keyspace_revision)
        write_i64_be(out, keyspace_create_revision)
        write_i64_be(out, keyspace_lease)
    if flags > _TOMBSTONE:
        write_i64_be(out, signed(lease or expires))
    if value is not None:
        out.write(value)
    return out.getvalue()


def row_of(v: Version) -> bytes:
    """Encode a `Version` as a table row."""
    return encode_version(
        v.value,
        revision=v.revision,
        create_revision=v.create_revision,
        version=v.version,
        hlc=v.hlc,
        strong_index=v.strong_index,
        node=v.node,
        incarnation=v.incarnation,
        expires=v.expires,
        lease=v.lease,
        keyspace_revision=v.keyspace_revision,
        keyspace_create_revision=v.keyspace_create_revision,
        keyspace_lease=v.keyspace_lease,
        order=v.order,
    )


def decode_version(row: bytes) -> Version:
    """Decode a table row. Raise `Corrupt` if it is malformed."""
    if len(row) < _HEADER_SIZE:
        raise Corrupt(f"a version of {len(row)} bytes is shorter than its header")
    flags = row[0]
    node_size = row[_HEADER_SIZE - 1]
    begin = _HEADER_SIZE + node_size
    expires = 0
    lease = 0
    if len(row) < begin:
        raise Corrupt(f"a version of {len(row)} bytes is too short for its origin name of {node_size} bytes")
    try:
        node = row[_HEADER_SIZE:begin].decode() if node_size else ""
    except UnicodeDecodeError as error:
        raise Corrupt(f"a version of {len(row)} bytes has an origin name that is not valid UTF-8") from error
    order = b""
    if flags & _ORDERED and begin + 2 < (order_end := _order_end(row, begin)) <= len(row):
        flags -= _ORDERED
        order = row[begin + 2 : order_end]
        begin = order_end
    keyspace_at = 0
    if flags & _IN_KEYSPACE and len(row) >= begin + 24 and _at(row, begin):
        flags -= _IN_KEYSPACE
        keyspace_at = begin
        begin += 24
    if flags in (_EXPIRES, _LEASED) and len(row) >= begin + 8 and (end := _at(row, begin)):
        expires, lease = (end, 0) if flags == _EXPIRES else (0, end)
        begin += 8
    elif flags & ~_TOMBSTONE or (flags and len(row) > begin):
        raise Corrupt(f"a version of {len(row)} bytes has the invalid flags {flags}")
    value = None if flags & _TOMBSTONE else row[begin:]
    # Interpreted, assignments are faster than passing keyword arguments to a class.
    version = Version(value)
    version.revision = _at(row, 1)
    version.create_revision = _at(row, 9)
    version.version = _at(row, 17)
    version.hlc = _at(row, 25)
    version.strong_index = _at(row, 33)
    version.node = node
    version.incarnation = _at(row, 41)
    version.expires = expires
    version.lease = lease
    version.order = order
    if keyspace_at:
        version.keyspace_revision = read_i64_be(row, keyspace_at)
        version.keyspace_create_revision = read_i64_be(row, keyspace_at + 8)
        version.keyspace_lease = read_i64_be(row, keyspace_at + 16)
    return version


def _order_end(row: bytes, begin: int) -> int:
    return begin + 2 + ((row[begin] << 8 | row[begin + 1]) if begin + 2 <= len(row) else 0)


def _at(row: bytes, offset: int) -> int:
    return unsigned(read_i64_be(row, offset))


def plain_value(row: bytes) -> bytes | None:
    """Return the value of a row, or None if it has none, expires, is in a keyspace or is malformed."""
    if len(row) < _HEADER_SIZE or row[0] & ~_ORDERED:
        return None
    begin = _HEADER_SIZE + row[_HEADER_SIZE - 1]
    if row[0]:
        begin = _order_end(row, begin)
    return row[begin:] if begin <= len(row) else None


def revisions_of(row: bytes) -> tuple[Index, Index, int, Hlc]:
    """Return the `revision`, `create_revision`, `version` and `hlc` of a well-formed row."""
    return _at(row, 1), _at(row, 9), _at(row, 17), _at(row, 25)


def is_tombstone(row: bytes) -> bool:
    """Return True if the row is a tombstone, without decoding it."""
    return bool(row[0] & _TOMBSTONE)
