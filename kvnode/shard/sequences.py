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
from typing import Final

from kvcommon.key_text import quote_key
from kvnode import rules
from kvnode.codec.messages import TransactionPart
from kvnode.errors import InvalidRequest
from kvnode.shard.budget import Budget, WorkMeter, read_cost
from kvnode.shard.placement import Table
from kvnode.shard.row_layout import DATA
from kvnode.types import Index

OFFSET_ROW: Final = b"o"
_SUFFIX: Final = re.compile(rb"[0-9a-f]{16}")
_NUMBER_MAX: Final = (1 << 64) - 1


def sequential_key(key: bytes, number: int) -> bytes:
    """Return `key` followed by the 16 hexadecimal digits of the sequence number."""
    return key + f"{_NUMBER_MAX - number:016x}".encode()


class Sequences:
    """The sequence numbers of one shard."""

    def __init__(self, table: Table, meter: WorkMeter) -> None:
        self._table = table
        self._meter = meter
        self.offset = int.from_bytes(table.get(OFFSET_ROW) or b"", "big")

    def budget(self) -> Budget:
        """Return the budget for the searches of one entry."""
        return Budget(self._meter, rules.SEQUENCE_SEARCH_WORK_MAX)

    def next_number(self, key: bytes, revision: Index, budget: Budget) -> int:
        """Return the number that a sequential put of `key` gets at `revision`.

        The first lookup is part of the cost of the write, so only further rows and large values are charged.

        Raises:
            InvalidRequest: The search has exceeded the budget.
            CorruptRow: A row under the prefix is corrupt.
        """
        prefix = DATA + key
        number = revision + self.offset
        if number <= rules.SEQUENCE_NUMBER_REACHABLE_MAX:
            newer = self._table.scan(
                sequential_key(prefix, rules.SEQUENCE_NUMBER_REACHABLE_MAX),
                sequential_key(prefix, number) + b"\0",
            )
            scan = Budget(self._meter, rules.SEQUENCE_SCAN_WORK_MAX)
            for row_key, row in newer:
                if _SUFFIX.fullmatch(row_key, len(prefix)):
                    number = _NUMBER_MAX - int(row_key[len(prefix) :], 16) + 1
                    self._meter.total += read_cost(row_key, len(row)) - 1
                    break
                self._meter.total += read_cost(row_key, len(row))
                if scan.left <= 0:
                    break
        while budget.left >= 0:
            taken = self._table.get(sequential_key(prefix, number))
            if taken is None:
                return number
            self._meter.total += read_cost(key, len(taken))
            number += 1
        raise InvalidRequest(
            "sequential",
            f"finding a free name under {quote_key(key)} is too much work, because many other keys start "
            "with that prefix and 'ff'; nothing was written. Use a prefix that has only sequential keys",
        )

    def allocate(self, key: bytes, revision: Index, budget: Budget) -> bytes:
        """Return the full name for a sequential put of `key` at `revision`, raising the offset if needed."""
        number = self.next_number(key, revision, budget)
        self.raise_offset(number - revision)
        return sequential_key(key, number)

    def raise_offset(self, offset: int) -> None:
        """Make the offset at least `offset`."""
        if offset > self.offset:
            self.offset = offset
            self._table.put(OFFSET_ROW, offset.to_bytes(8, "big"))

    def allocate_all(self, part: TransactionPart, revision: Index) -> None:
        """Replace the keys of the part's sequential puts by their full names, or raise as `next_number`."""
        budget = self.budget()
        for operation in part.then + part.otherwise:
            if operation.put is not None and operation.put.sequential:
                operation.put.key = self.allocate(operation.put.key, revision, budget)
