"""Detects missing, extra and stale rows, whose checksums are valid.

The *digest* of a root (see `long_keys`) is the sum of the hashes of its LMDB rows, including links. It is
stored in one more row of that root, unless it is 0. That row counts negatively, so the sum over all rows of
an intact root is 0.

Invariants:
- A transaction changes a digest by exactly the rows that it adds and removes. The sum of a damaged root
  therefore stays wrong until a repair, even if the damaged row is overwritten. That is necessary, because
  entries may have been applied to the wrong row.
- Between transactions, `ScrubPass` has the sums of the current rows up to its position. A pass therefore
  needs neither a pause in the writes nor a long read transaction.
"""

from __future__ import annotations

from typing import Final

from kvnode.storage import checksums
from kvnode.storage.long_keys import CHILD_FLAG, LOCAL_FLAG, ROOT_SIZE_BYTES
from kvnode.types import LOCAL_PREFIX, META_KEY

DIGEST_KEY: Final = LOCAL_PREFIX
"""No read looks for this key among the replicated rows. It is next to `META_KEY`, which each flush writes."""
_LOCAL_DIGEST_KEY: Final = META_KEY
"""No read looks for this key among the local rows."""
_MODULUS: Final = 2**61 - 1
_SIZE_BYTES: Final = 8


def has_digest(root: bytes) -> bool:
    """Return False for the rows outside all shards, which no replica could repair."""
    return root[0] & 0x7F != 0x7F


def digest_key(root: bytes) -> bytes:
    """Return the LMDB key of a root's digest."""
    return root + (_LOCAL_DIGEST_KEY if _root_of(root) & LOCAL_FLAG else DIGEST_KEY)


def _root_of(key: bytes) -> int:
    return (key[0] << 8 | key[1]) & ~CHILD_FLAG


def _hash(key: bytes, stored: bytes) -> int:
    if len(key) == ROOT_SIZE_BYTES + 1 and key == digest_key(key[:ROOT_SIZE_BYTES]):
        return -int.from_bytes(stored[:_SIZE_BYTES], "little")
    # A CRC is linear. Without the square, the same change to two rows would cancel out too often.
    crcs = int.from_bytes(stored[-checksums.SIZE_BYTES :], "little")
    return crcs * crcs


class Sums:
    """The sums of the hashes of some LMDB rows, by root."""

    def __init__(self) -> None:
        self.by_root: dict[int, int] = {}

    def add(self, key: bytes, stored: bytes, sign: int = 1) -> None:
        """Add a row, or remove it if `sign` is -1."""
        root = _root_of(key)
        self.by_root[root] = self.by_root.get(root, 0) + sign * _hash(key, stored)

    def digest(self, root: bytes) -> bytes | None:
        """Return the value of the row that would bring the root's sum to 0, or None if it is 0."""
        total = self.by_root.get(_root_of(root), 0) % _MODULUS
        return total.to_bytes(_SIZE_BYTES, "little") if total else None


class Changes:
    """The rows that one transaction adds and removes. `scrubbed` has those that the scrub has passed."""

    def __init__(self, scrub_position: bytes) -> None:
        self._scrub_position = scrub_position
        self.all = Sums()
        self.scrubbed = Sums()

    def add(self, key: bytes, stored: bytes, sign: int = 1) -> None:
        """Add a row, or remove it if `sign` is -1."""
        self.all.add(key, stored, sign)
        if key <= self._scrub_position:
            self.scrubbed.add(key, stored, sign)


class ScrubPass:
    """The sums of the rows that one pass of the scrub has read."""

    def __init__(self) -> None:
        self.position = b""
        self._sums = Sums()
        self._excluded: set[bytes] = set()

    def on_row(self, key: bytes, stored: bytes) -> None:
        """Advance to the next row."""
        self.position = key
        self._sums.add(key, stored)

    def on_commit(self, changes: Changes) -> None:
        """Correct the sums by the changes of a successful transaction."""
        sums = self._sums.by_root
        for root, change in changes.scrubbed.by_root.items():
            sums[root] = sums.get(root, 0) + change

    def exclude(self, root: bytes) -> None:
        """Leave a root to the next pass, because its rows are being replaced or deleted in bulk."""
        self._excluded.add(root)

    def damaged_roots(self) -> list[bytes]:
        """At the end of the pass, return the roots whose rows do not match their digest."""
        roots = [root.to_bytes(ROOT_SIZE_BYTES, "big") for root in self._sums.by_root]
        return [
            root
            for root in roots
            if has_digest(root) and root not in self._excluded and self._sums.digest(root)
        ]
