"""A shard's replicated state: its rows, and how they are read, written and made ready for a flush.

Owns the meaning of every row of the shard's table. What an entry does to them is `state_machine`'s affair.

Rows, by the first byte of their key:
  d + key                       the key's version (`version.py`)
  t + place (8 bytes) + key     a tombstone, so that collection finds the oldest first
  s + number (8 bytes)          a superseded eventual write; the latest `SUPERSEDED_KEPT_PER_SHARD` are kept
  w + number (8 bytes)          an eventual write that waits for a transaction to end
  p + start (8 bytes) + id      a transaction that this shard has voted for
  e + number (8 bytes)          how a transaction ended; the latest `TRANSACTIONS_ENDED_PER_SHARD_MAX` are kept
  c + session                   what became of a client's writes
  x + age (8 bytes) + key       a key that expires then (`expiry.py`)
  k + lease (8 bytes) + key     a key of that lease
  q + number (8 bytes)          leases (`leases.py`)
  o                             the offset of sequential keys, once it is not 0 (`sequences.py`)
  a                             the shard's age, and counters of expiry
  m                             applied index and term, hash, counters, watermarks
  n                             horizons and counters of transactions and clients
                                (p, e, c, q, a, m and n are written when the table is frozen)
  h                             which history this is: the stamp of the log's first entry, or of `kvnode recover` or `restore`
  v                             the shard's replicas, once they have changed
  g                             in shard 0: the cluster's map
  l + …                         local to this replica, not part of the replicated state: held eventual writes
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvnode.types import Index, Term

DATA: Final = b"d"
TOMBSTONE: Final = b"t"
SUPERSEDED: Final = b"s"
META: Final = b"m"
WAITING: Final = b"w"
PREPARED: Final = b"p"
ENDED: Final = b"e"
CLIENT: Final = b"c"
HORIZONS: Final = b"n"
HISTORY: Final = b"h"


class Position(NamedTuple):
    """A place in the log."""

    index: Index  # type: ignore[assignment]
    term: Term
