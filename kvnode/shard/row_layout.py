"""The layout of a shard's table: the key prefix of each kind of row.

| key | content |
|---|---|
| d + key | the key's version (`version.py`) |
| t + log index (8 bytes) + key | a tombstone, ordered so that garbage collection finds the oldest first |
| f + shortened key | an archived tombstone (`tombstone_archive.py`) |
| i + log index (8 bytes) + shortened key | the same, ordered so that the oldest is forgotten first |
| F | the counters of that archive |
| Q + number (8 bytes) | a quarantined eventual write (`quarantine.py`) |
| Q | the range of those numbers |
| s + number (8 bytes) | one of the last `SUPERSEDED_WRITES_PER_SHARD_MAX` superseded eventual writes |
| w + number (8 bytes) | an eventual write that is blocked by a transaction's lock |
| p + start (8 bytes) + id | a prepared transaction |
| e + number (8 bytes) | one of the last `TRANSACTION_OUTCOMES_PER_SHARD_MAX` transaction outcomes |
| c + session [+ user (4 bytes)] | the results of a client's writes |
| c + user (4 bytes) | the horizon of a user whose sessions were evicted |
| C + session [+ user (4 bytes)] + sequence (8 bytes) | a large response among a client's results |
| x + lease time (8 bytes) + key | a key that expires at that time (`expiry.py`) |
| k + lease (8 bytes) + key | a key that is attached to that lease |
| q + number (8 bytes) | a group of leases (`leases.py`) |
| y + lease (8 bytes) | the id of the request whose `new_lease` it is (`leases.py`) |
| z + name | the id and TTL of a lease that has a name (`leases.py`) |
| j + name | the state of a keyspace (`keyspace/history.py`) |
| r + name | the unfinished deletion of a keyspace (`keyspace/deletion.py`) |
| u + name + } + revision (8 bytes) + ordinal (8 bytes) | a change in the history of a keyspace |
| o | the offset of sequential keys, if it is not 0 (`sequences.py`) |
| a | the shard's lease time and expiry counters |
| b | the running total of the space allowance (`budget.py`) |
| m | the applied index and term, state hash, counters and watermarks |
| n | the horizons and counters of transactions and client sessions |
| h | the generation: the timestamp of the first entry, or of the last recovery or restore |
| v | the shard's configuration, once it has changed |
| g | the cluster map, in shard 0 only |
| l + ... | a pending eventual write, which is local to this replica and not replicated |

The rows p, e, c, q, j, r, a, b, m and n are written only when the table is frozen for a flush.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvnode.types import META_KEY, Index, Span, Term

DATA: Final = b"d"
TOMBSTONE: Final = b"t"
ARCHIVED: Final = b"f"
ARCHIVE_INDEX: Final = b"i"
ARCHIVE_COUNTERS: Final = b"F"
QUARANTINED: Final = b"Q"
SUPERSEDED: Final = b"s"
META: Final = META_KEY
WAITING: Final = b"w"
PREPARED: Final = b"p"
ENDED: Final = b"e"
CLIENT: Final = b"c"
RESPONSE: Final = b"C"
HORIZONS: Final = b"n"
HISTORY: Final = b"h"
KEYSPACE: Final = b"j"
DELETION: Final = b"r"
CHANGE: Final = b"u"
ALLOWANCE: Final = b"b"
_AFTER_DATA: Final = b"e"
_COUNTED_LINK_WORK: Final = 24
"""A count charges about this much for a link of a long key, so one step reads only a few such keys."""

RowSet = list[bytes | Span]
"""The keys and the spans of rows that are about to be read."""


class Position(NamedTuple):
    """The index and term of a log entry."""

    index: Index  # type: ignore[assignment]
    term: Term


def after_prefix(prefix: bytes) -> bytes:
    """Return the first key after all rows of one kind."""
    return bytes([prefix[0] + 1])


def data_span(start: bytes, end: bytes | None, rows_max: int, work_max: int, reverse: bool = False) -> Span:
    """Return the span of the versions of the keys in [start, end). An `end` of None is unbounded."""
    return Span(DATA + start, _AFTER_DATA if end is None else DATA + end, rows_max, work_max, reverse)


def counted_rows(start: bytes, end: bytes | None, budget: int) -> RowSet:
    """Return the rows of one step of `Rows.count`, which reads many keys or fewer whole rows."""
    keys = data_span(start, end, budget, budget)
    keys.keys_only = True
    rows = data_span(start, end, budget // 3, budget)
    keys.link_work = _COUNTED_LINK_WORK
    rows.link_work = _COUNTED_LINK_WORK
    return [keys, rows]
