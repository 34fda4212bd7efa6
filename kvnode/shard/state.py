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
  h                             which history this is: the stamp of the log's first entry, or of `kvnode force-new-cluster` or `restore`
  v                             the shard's replicas, once they have changed
  g                             in shard 0: the cluster's map
  l + …                         local to this replica, not part of the replicated state: held eventual writes
"""

from __future__ import annotations

import struct
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final, NamedTuple

import xxhash

from kvnode import limits
from kvnode.errors import DamagedRow
from kvnode.protocol.eventual.watermarks import Watermarks, decode_watermarks
from kvnode.protocol.eventual.write import decode_write
from kvnode.shard.blocked_writes import BlockedWrites
from kvnode.shard.client_sessions import ClientSessions
from kvnode.shard.event_buffer import EventBuffer
from kvnode.shard.expiry import Expiry
from kvnode.shard.placement import PlacementState, Table
from kvnode.shard.row_validation import HORIZON_FIELDS, META_FIELDS, readable
from kvnode.shard.sequences import Sequences, sequential_key
from kvnode.shard.superseded import Settled, SupersededRecord, decode_superseded, encode_superseded
from kvnode.shard.transaction_table import TransactionTable
from kvnode.shard.version import Version, decode_version, encode_version
from kvnode.types import Hlc, Index, Origin, Term

DATA: Final = b"d"
TOMBSTONE = b"t"
SUPERSEDED = b"s"
META = b"m"
WAITING = b"w"
PREPARED = b"p"
ENDED = b"e"
CLIENT = b"c"
HORIZONS = b"n"
HISTORY = b"h"
_U64: Final = struct.Struct(">Q")
_hash: Final[Callable[[bytes, int], int]] = xxhash.xxh3_64_intdigest


class Position(NamedTuple):
    """A place in the log."""

    index: Index  # type: ignore[assignment]
    term: Term


class State:
    """One shard's replicated state over a `Table`."""

    def __init__(self, table: Table) -> None:
        self.table = table
        self.transactions = TransactionTable()
        self.events = EventBuffer()
        self.reload()

    @readable("the stored state of a shard")
    def reload(self) -> None:
        """Reads what the table's last freeze, or a snapshot, says about the whole."""
        self.applied: Index = 0
        self.applied_term: Term = 0
        self.torn_by: DamagedRow | None = None
        """An entry met this, and is half applied: nothing is read, applied or flushed until a snapshot replaces it all."""
        self.state_hash = self.horizon = self.superseded_total = self.keys = self.tombstones = 0
        self.sequenced = Watermarks()
        self.settled: list[Settled] = []
        """Eventual writes that somebody may want to hear of, since `Replica.ready` took them."""
        row = self.table.get(META)
        if row is not None:
            (
                self.applied,
                self.applied_term,
                self.state_hash,
                self.horizon,
                self.superseded_total,
                self.keys,
                self.tombstones,
            ) = META_FIELDS.unpack_from(row)
            self.sequenced = decode_watermarks(row[META_FIELDS.size :])
        self.events.reset(self.applied)
        history = self.table.get(HISTORY)
        self.history: Hlc = _U64.unpack(history)[0] if history else 0
        """The same on all replicas for ever, and another one in a cluster that is made anew; 0: nothing is applied yet."""
        self.place = PlacementState(self.table)
        self.expiry = Expiry(self.table)
        self.sequences = Sequences(self.table, DATA)
        self.superseded: OrderedDict[tuple[Origin, int], SupersededRecord] = OrderedDict()
        self.placed: deque[tuple[Origin, int, Index, bytes]] = deque()
        """Where the latest eventual writes took effect, and on which key; not part of the state: it only answers questions."""
        for value in self._rows(SUPERSEDED):
            record = decode_superseded(value)
            self.superseded[record.origin, record.sequence] = record
        horizons = self.table.get(HORIZONS)
        session_horizon, session_time, horizon, ends = (
            HORIZON_FIELDS.unpack(horizons) if horizons else (0, 0, 0, 0)
        )
        self.clients = ClientSessions()
        self.clients.restore(self._rows(CLIENT), session_horizon, session_time)
        # (Whoever waits for an end looks again: it may have come with these rows.)
        self.transactions = TransactionTable(releases=self.transactions.releases + 1)
        self.transactions.restore(self._rows(PREPARED), self._rows(ENDED), horizon, ends)
        self.waiting = BlockedWrites()
        for key, row in self.table.scan(WAITING, _after(WAITING)):
            self.waiting.restore(_U64.unpack_from(key, 1)[0], decode_write(row))

    def _rows(self, space: bytes) -> Iterator[bytes]:
        return (row for _, row in self.table.scan(space, _after(space)))

    @staticmethod
    @readable("the stored position of a shard")
    def position(meta_row: bytes | None) -> Position:
        """What a flushed META row stands for; (0, 0) without one."""
        return Position(0, 0) if meta_row is None else Position(*META_FIELDS.unpack_from(meta_row)[:2])

    def before_freeze(self) -> None:
        """Writes what the applied index implies into the table, so that it is flushed in the same transaction."""
        meta = META_FIELDS.pack(
            self.applied,
            self.applied_term,
            self.state_hash,
            self.horizon,
            self.superseded_total,
            self.keys,
            self.tombstones,
        )
        self.table.put(META, meta + self.sequenced.encode())
        self.expiry.before_freeze()
        clients = self.clients
        transactions = self.transactions
        horizons = (clients.horizon, clients.time, transactions.horizon, transactions.ends)
        if any(horizons):
            self.table.put(HORIZONS, HORIZON_FIELDS.pack(*horizons))
        for name, row in clients.rows_due():
            self._put_or_delete(CLIENT + name, row)
        for txn, row in transactions.prepared_rows_due():
            self._put_or_delete(PREPARED + _U64.pack(txn.start) + txn.id, row)
        for number, row in transactions.ended_rows_due():
            self._put_or_delete(ENDED + _U64.pack(number), row)

    def _put_or_delete(self, key: bytes, row: bytes | None) -> None:
        if row is None:
            self.table.delete(key)
        else:
            self.table.put(key, row)

    # ---- reading ----------------------------------------------------------------------------------------------------

    def place_of(self, origin: Origin, sequence: int) -> tuple[Index, bytes]:
        """Where an eventual write took effect, and its key; 0: not lately. A search, as few ask, and mostly for the latest."""
        for placed in reversed(self.placed):
            if placed[1] == sequence and placed[0] == origin:
                return placed[2], placed[3]
        return 0, b""

    @property
    def sequence_suffix(self) -> bytes:
        """The digits that a sequential put would probably get if it were proposed now."""
        return sequential_key(b"", self.applied + 1 + self.sequences.offset)

    def version(self, key: bytes) -> Version | None:
        """The key's version, a tombstone too; None where nothing is remembered."""
        self._check_whole()
        row = self.table.get(DATA + key)
        return None if row is None else decode_version(row)

    def scan(self, start: bytes, end: bytes | None, reverse: bool = False) -> Iterator[tuple[bytes, Version]]:
        """Versions with start <= key < end in key order, or backwards, tombstones too."""
        self._check_whole()
        for key, row in self.table.scan(DATA + start, _after(DATA) if end is None else DATA + end, reverse):
            yield key[1:], decode_version(row)

    def tear(self, by: DamagedRow) -> None:
        """See `torn_by`. Watches go on at other replicas."""
        self.torn_by = by
        self.events.reset(self.applied)

    def _check_whole(self) -> None:
        if self.torn_by is not None:
            raise DamagedRow(self.torn_by.message, **self.torn_by.metadata)

    # ---- writing ----------------------------------------------------------------------------------------------------

    def _write(
        self,
        index: Index,
        key: bytes,
        value: bytes | None,
        old: Version | None,
        hlc: Hlc,
        strong: Index,
        node: str,
        incarnation: int,
        expires: int = 0,
        lease: int = 0,
    ) -> None:
        existed = old is not None and old.value is not None
        create = old.create_revision if old is not None and existed and value is not None else index
        number = old.version + 1 if old is not None and existed and value is not None else 1
        row = encode_version(index, create, number, hlc, strong, node, incarnation, value, expires, lease)
        self.expiry.on_write(key, old, expires, lease)
        self.table.put(DATA + key, row)
        self.events.add(self.applied + 1, key, row, old if existed else None)
        self.keys += (value is not None) - existed
        if value is None:
            tombstone = TOMBSTONE + _U64.pack(max(index, strong)) + key
            # (One entry may write a key twice: where writes have waited for a transaction.)
            self.tombstones += self.table.get(tombstone) is None
            self.table.put(tombstone, b"")
        self._mix(key + row)

    def _tombstones(self, up_to: Index) -> Iterator[tuple[bytes, bytes]]:
        # (Not from the beginning: until the next flush that would pass over all that were collected.)
        return self.table.scan(
            TOMBSTONE + _U64.pack(min(self.horizon, up_to)), TOMBSTONE + _U64.pack(up_to + 1)
        )

    def _collect(self, horizon: Index) -> None:
        for row_key, _ in list(self._tombstones(horizon)):
            place = _U64.unpack_from(row_key, 1)[0]
            key = row_key[9:]
            self.table.delete(row_key)
            self.tombstones -= 1
            version = self.version(key)
            if version is not None and version.value is None and version.place == place:
                self.table.delete(DATA + key)
                self._mix(key)
        self.horizon = max(self.horizon, horizon)

    def oldest_tombstones(self, count: int, up_to: Index) -> Index:
        """The horizon that collects at most `count` tombstones, none newer than `up_to`; 0 when there is none."""
        horizon = 0
        for row_key, _ in self._tombstones(up_to):
            horizon = _U64.unpack_from(row_key, 1)[0]
            count -= 1
            if count <= 0:
                break
        return horizon

    def tombstone_bytes(self) -> int:
        """Estimate the size of the tombstones from the oldest ones. Each has two rows that contain its key."""
        sizes = (
            [len(row_key) for row_key, _ in islice(self._tombstones(self.applied), 64)]
            if self.tombstones
            else []
        )
        return self.tombstones * 2 * (sum(sizes) // max(1, len(sizes)) + 32)

    def _remember_superseded(self, record: SupersededRecord) -> None:
        self.superseded_total += 1
        self.table.put(SUPERSEDED + _U64.pack(self.superseded_total), encode_superseded(record))
        self.superseded[record.origin, record.sequence] = record
        if len(self.superseded) > limits.SUPERSEDED_KEPT_PER_SHARD:
            self.superseded.popitem(last=False)
            self.table.delete(
                SUPERSEDED + _U64.pack(self.superseded_total - limits.SUPERSEDED_KEPT_PER_SHARD)
            )
        self._mix(record.key)

    def _mix(self, data: bytes) -> None:
        self.state_hash = _hash(data, self.state_hash)


def _after(space: bytes) -> bytes:
    return bytes([space[0] + 1])
