"""Stores a large value as several LMDB rows of one page each, so that it can reuse any free pages (ADR 38).

LMDB itself needs adjacent pages for such a value. Scattered deletes leave none, so the file would outgrow its
disk although it has free pages (invariant 31).

The *head* is the row under the value's own key. It has the first bytes of the value, followed by the size and
the CRC-32C of the whole value. The *fragments* have the other bytes. They are numbered rows of a node that no
link leads to (see `long_keys`), so scans and counts do not see them.

Invariants:
- Among the rows that reads can reach in a shard, exactly the heads have values of `SIZE_BYTES`.
- A head and its fragments are written and deleted in one transaction, unless their whole side is swept.
- A value is returned only if it matches the checksum in its head, so a stale fragment counts as corrupt.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from hashlib import sha256
from typing import Any, Final

import google_crc32c

from kvnode import rules
from kvnode.storage import checksums
from kvnode.storage.digests import Sums, has_digest
from kvnode.storage.long_keys import CHILD_FLAG, children_prefix

SIZE_BYTES: Final = rules.STORE_FRAGMENT_SIZE_BYTES
HEAD_STORED_BYTES: Final = SIZE_BYTES + checksums.SIZE_BYTES
_TRAILER: Final = struct.Struct("<II")
_FIRST_BYTES: Final[int] = SIZE_BYTES - _TRAILER.size
_KIND: Final = b"\xfd"
"""Takes the place of the kind of row in a node. No kind of row is this byte."""
_crc: Final[Callable[[bytes], int]] = google_crc32c.value


def is_head(key: bytes, stored_bytes: int) -> bool:
    """Return True if a reachable LMDB row of this size is a head. Rows outside all shards have no nodes."""
    return stored_bytes == HEAD_STORED_BYTES and has_digest(key)


def node_of(key: bytes) -> bytes:
    """Return the prefix of the LMDB keys of a head's fragments."""
    return children_prefix(key[0] << 8 | key[1]) + _KIND + sha256(key).digest()


def node_in(key: bytes) -> bytes:
    """Return the node of an LMDB key if that is the key of a fragment, and otherwise nothing."""
    return key[:-2] if key[0] << 8 & CHILD_FLAG and key[2:3] == _KIND else b""


def split(key: bytes, value: bytes) -> list[tuple[bytes, bytes]]:
    """Return the LMDB rows for a value, without their checksums. The first one has `key`."""
    if len(value) < SIZE_BYTES or not has_digest(key):
        return [(key, value)]
    node = node_of(key)
    rows = [(key, value[:_FIRST_BYTES] + _TRAILER.pack(len(value), _crc(value)))]
    for start in range(_FIRST_BYTES, len(value), SIZE_BYTES):
        rows.append((node + len(rows).to_bytes(2, "big"), value[start : start + SIZE_BYTES]))
    return rows


def join(cursor: Any, key: bytes, stored: bytes, sums: Sums | None) -> bytes | None:
    """Return the value of an intact head, or None if a fragment is corrupt. Add the fragments to `sums`."""
    trailer = _TRAILER.unpack_from(stored, _FIRST_BYTES)
    missing_bytes: int = trailer[0] - _FIRST_BYTES
    node = node_of(key)
    parts = [stored[:_FIRST_BYTES]]
    if not cursor.set_range(node):
        return None
    rows: Iterator[tuple[bytes, bytes]] = cursor.iternext()
    for found, fragment in rows:
        if not found.startswith(node):
            return None
        if sums is not None:
            sums.add(found, fragment)
        parts.append(fragment[: -checksums.SIZE_BYTES])
        missing_bytes -= SIZE_BYTES
        if missing_bytes <= 0:
            break
    value = b"".join(parts)
    return value if len(value) == trailer[0] and _crc(value) == trailer[1] else None
