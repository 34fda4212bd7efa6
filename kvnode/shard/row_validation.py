"""Validates the format of a shard's stored rows, and of a snapshot's rows while it arrives.

Malformed rows raise `Corrupt`, and a snapshot that contains one is not installed. Corruption that leaves a
row well-formed, such as a flipped bit in a value, is detected earlier by the store's checksums.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from google.protobuf.message import DecodeError

from kvapi.v1 import keyspaces_pb2, members_pb2, replication_pb2
from kvnode import rules
from kvnode.codec.messages import WriteOrder
from kvnode.errors import Corrupt
from kvnode.protocol.eventual.watermarks import decode_watermarks
from kvnode.shard.client_sessions import session_name
from kvnode.shard.expiry import LEASE_TIME_FIELDS
from kvnode.shard.keyspace.history import Change
from kvnode.shard.leases import GRANT_FIELDS, LEASE_FIELDS, NAMED_LEASE_FIELDS
from kvnode.shard.quarantine import QUARANTINE_FIELDS
from kvnode.shard.row_layout import Position
from kvnode.shard.superseded import decode_superseded
from kvnode.shard.tombstone_archive import ARCHIVE_FIELDS
from kvnode.shard.version import decode_version

META_FIELDS: Final = struct.Struct(">QQQQQQQ")
HORIZON_FIELDS: Final = struct.Struct(">QQQQ")
_UNREADABLE: Final = (struct.error, DecodeError, IndexError, ValueError, RecursionError)
_NUMBER: Final = struct.Struct(">Q")
_KEY_SIZE_BYTES_MAX: Final = 1 + _NUMBER.size + rules.KEY_SIZE_BYTES_MAX
_FIXED_SIZES: Final = {
    b"a": LEASE_TIME_FIELDS.size,
    b"b": _NUMBER.size,
    b"h": _NUMBER.size,
    b"o": _NUMBER.size,
    b"n": HORIZON_FIELDS.size,
    b"Q": QUARANTINE_FIELDS.size,
}


@contextmanager
def readable(what: str) -> Iterator[None]:
    """Convert decoding errors into `Corrupt`. Use this as a context manager or as a decorator."""
    try:
        yield
    except _UNREADABLE as error:
        raise _unreadable(what, error) from error


def _unreadable(what: str, error: Exception) -> Corrupt:
    return Corrupt(
        f"{what} cannot be read: {error}. The other replicas continue without this node. Check the disk; "
        "restore the whole data directory from a copy made while the node was stopped"
    )


class _Counts:
    """The rows counted in a snapshot so far, for comparison with its META row."""

    def __init__(self) -> None:
        self.keys = self.tombstones = self.superseded = 0
        self.meta: bytes | None = None


class SnapshotValidator:
    """Raises `Corrupt` unless the rows that it is given are the full, sorted state at a log position."""

    def __init__(self, expected: Position) -> None:
        self._expected = expected
        self._counts = _Counts()
        self._last = b""

    def check(self, rows: Iterable[tuple[bytes, bytes]]) -> None:
        """Validate the next rows."""
        for key, row in rows:
            if not self._last < key or len(key) > _KEY_SIZE_BYTES_MAX:
                raise Corrupt(
                    f"snapshot row {key[:40]!r} after {self._last[:40]!r} is out of order, duplicated or "
                    "too long"
                )
            self._last = key
            try:
                if not _is_row(key, row, self._counts):
                    raise Corrupt(f"snapshot row {key[:40]!r} is malformed or of an unknown kind")
            except _UNREADABLE as error:
                raise _unreadable(f"snapshot row {key[:40]!r}", error) from error

    def check_complete(self) -> None:
        """Verify that no row is missing."""
        counts = self._counts
        expected = self._expected
        if counts.meta is None:
            raise Corrupt("the snapshot is incomplete: it has no row with its log position")
        index, term, _, _, superseded, keys, tombstones = META_FIELDS.unpack_from(counts.meta)
        position = (index, term)
        if position != tuple(expected):
            raise Corrupt(
                f"the snapshot for index {expected[0]}, term {expected[1]} holds the state at {position}"
            )
        found = (counts.keys, counts.tombstones, counts.superseded)
        declared = (keys, tombstones, min(superseded, rules.SUPERSEDED_WRITES_PER_SHARD_MAX))
        if found != declared:
            raise Corrupt(
                f"the snapshot has {found} keys, tombstones and superseded writes, but declares {declared}"
            )


def _is_row(key: bytes, row: bytes, counts: _Counts) -> bool:
    prefix = key[:1]
    rest = key[1:]
    if key in _FIXED_SIZES:
        return len(row) == _FIXED_SIZES[key]
    if key == b"F":
        return len(row) >= ARCHIVE_FIELDS.size and len(row) % 2 == 0
    if prefix in (b"d", b"f"):
        version = decode_version(row)
        if len(version.order):
            WriteOrder.decode(version.order)
        counts.keys += version.value is not None
        return 0 < len(rest) <= rules.KEY_SIZE_BYTES_MAX and (prefix == b"d" or version.value is None)
    if prefix == b"t":
        counts.tombstones += 1
        return len(rest) > _NUMBER.size and not row
    if prefix == b"s":
        counts.superseded += 1
        decode_superseded(row)
        return len(rest) == _NUMBER.size
    if prefix == b"m":
        META_FIELDS.unpack_from(row)
        decode_watermarks(row[META_FIELDS.size :])
        counts.meta = row
        return not rest
    if prefix in (b"x", b"k", b"i"):
        return len(rest) > _NUMBER.size and not row
    if prefix == b"q":
        return len(rest) == _NUMBER.size and len(row) > 0 and len(row) % LEASE_FIELDS.size == 0
    if prefix == b"y":
        return len(rest) == _NUMBER.size and len(row) == GRANT_FIELDS.size
    if prefix == b"z":
        return len(rest) > _NUMBER.size and len(row) == NAMED_LEASE_FIELDS.size
    if prefix == b"u":
        change = Change(row)
        change.old()
        return len(rest) > 2 * _NUMBER.size and change.new().keyspace_revision > 0
    return _is_message(prefix, rest, row)


def _is_message(prefix: bytes, rest: bytes, row: bytes) -> bool:
    if prefix in (b"w", b"Q"):
        replication_pb2.EventualWrite.FromString(row)
        return len(rest) == _NUMBER.size
    if prefix == b"v":
        return not rest and bool(replication_pb2.ConfigureCommand.FromString(row).voters)
    if prefix == b"g":
        return not rest and bool(members_pb2.ClusterMap.FromString(row).epoch)
    if prefix == b"j":
        return bool(rest) and keyspaces_pb2.KeyspaceInfo.FromString(row).name.encode() == rest
    if prefix == b"r":
        deletion = replication_pb2.KeyspaceDeletion.FromString(row)
        return bool(rest) and deletion.finished_ranges < len(deletion.ranges)
    if prefix == b"c":
        session = replication_pb2.ClientSession.FromString(row)
        return session_name(session.session, session.owner) == rest
    if prefix == b"C":
        return len(rest) > _NUMBER.size and len(row) > rules.SMALL_RESPONSE_SIZE_BYTES
    if prefix == b"e":
        return rest == _NUMBER.pack(replication_pb2.EndedTransaction.FromString(row).number)
    if prefix == b"p":
        transaction = replication_pb2.PreparedTransaction.FromString(row).command.transaction
        return rest == _NUMBER.pack(transaction.start) + transaction.id
    return False
