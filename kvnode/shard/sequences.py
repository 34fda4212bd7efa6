"""Chooses the names of sequential keys (`PutRequest.sequential`).

A name is the request's key followed by a sequence number, encoded so that higher numbers sort first. The
number is the write's revision plus the shard's offset, which is replicated state. The offset is 0 until a put
finds a number under its prefix that is not below its own, which happens when keys were imported from another
cluster. The offset then rises, and it never falls.

Invariant 29: a sequential put never overwrites a key, and a shard never assigns the same number in two log
entries.
"""

from __future__ import annotations

import re
from itertools import islice
from typing import Final

from kvnode.codec.messages import TransactionPart
from kvnode.shard.placement import Table
from kvnode.shard.row_layout import DATA
from kvnode.types import Index

OFFSET_ROW: Final = b"o"
REACHABLE_NUMBER_MAX: Final = (1 << 56) - 1
"""No cluster reaches a higher number, so a key with a higher one was named by the user.

Raising the offset to such a number could exhaust the number space.
"""
SCAN_ROWS_MAX: Final = 1_000
"""Bounds the search for the newest name where other keys share the prefix."""
_SUFFIX: Final = re.compile(rb"[0-9a-f]{16}")
_NUMBER_MAX: Final = (1 << 64) - 1


def sequential_key(key: bytes, number: int) -> bytes:
    """Return `key` followed by the 16 hexadecimal digits of the sequence number."""
    return key + f"{_NUMBER_MAX - number:016x}".encode()


class Sequences:
    """The sequence numbers of one shard."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self.offset = int.from_bytes(table.get(OFFSET_ROW) or b"", "big")

    def next_number(self, key: bytes, revision: Index) -> int:
        """Return the number that a sequential put of `key` gets at `revision`. May raise `CorruptRow`."""
        prefix = DATA + key
        number = revision + self.offset
        if number <= REACHABLE_NUMBER_MAX:
            newer = self._table.scan(
                sequential_key(prefix, REACHABLE_NUMBER_MAX), sequential_key(prefix, number) + b"\0"
            )
            for row_key, _ in islice(newer, SCAN_ROWS_MAX):
                if _SUFFIX.fullmatch(row_key, len(prefix)):
                    number = _NUMBER_MAX - int(row_key[len(prefix) :], 16) + 1
                    break
        while self._table.get(sequential_key(prefix, number)) is not None:
            number += 1
        return number

    def allocate(self, key: bytes, revision: Index) -> bytes:
        """Return the full name for a sequential put of `key` at `revision`, raising the offset if needed."""
        number = self.next_number(key, revision)
        self.raise_offset(number - revision)
        return sequential_key(key, number)

    def raise_offset(self, offset: int) -> None:
        """Make the offset at least `offset`."""
        if offset > self.offset:
            self.offset = offset
            self._table.put(OFFSET_ROW, offset.to_bytes(8, "big"))

    def allocate_all(self, part: TransactionPart, revision: Index) -> None:
        """Replace the keys of the part's sequential puts by their full names."""
        for operation in part.then + part.otherwise:
            if operation.put is not None and operation.put.sequential:
                operation.put.key = self.allocate(operation.put.key, revision)
