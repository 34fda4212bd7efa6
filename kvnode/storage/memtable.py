"""The memtable of a shard, which buffers recent writes in memory on top of the store.

As in an LSM store, there are three layers: the active memtable, a frozen memtable that is being flushed, and
the store. The caller decides when to flush, and writes the frozen memtable to the store.

Invariants:
- A read returns the value from the newest layer that has the key. A tombstone hides the older layers.
- The frozen memtable is immutable, so the flush thread can iterate over it. It is dropped only after the
  store has committed it, so a read never misses a row.
- Sorted key lists are replaced and never modified, so a scan keeps the order that it started with. A scan may
  or may not see a row that is written while it runs.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, insort
from collections.abc import Iterator, Mapping
from operator import itemgetter
from types import MappingProxyType
from typing import TYPE_CHECKING, Final

from kvnode.invariant import invariant
from kvnode.types import Shard

if TYPE_CHECKING:
    from kvnode.storage.store import Store

ROW_OVERHEAD_BYTES: Final = 160
"""The memory per row in addition to its key and value: two object headers, a dict slot and a list slot."""
INSERTION_RATIO: Final = 32
"""New keys are inserted one by one if the sorted keys outnumber them by this factor.

Otherwise all are sorted.
"""


class _Keys:
    """The keys of a memtable, sorted lazily when a scan needs them.

    Sorting on every write, or at the start of a flush, would stall the event loop.
    """

    __slots__ = ("_sorted", "new")

    def __init__(self, new: list[bytes] | None = None) -> None:
        self._sorted: list[bytes] = []
        self.new = new or []

    def ordered(self) -> list[bytes]:
        """Return all keys, sorted, in a list that never changes."""
        new = self.new
        if new:
            if len(new) * INSERTION_RATIO < len(self._sorted):
                keys = self._sorted.copy()
                for key in new:
                    insort(keys, key)
            else:
                # Timsort detects the sorted run and merges the new keys into it.
                keys = self._sorted + new
                keys.sort()
            self._sorted = keys
            self.new = []
        return self._sorted


class Table:
    """The ordered rows of one shard, across memtables and store. Only the event loop's thread may use it."""

    __slots__ = (
        "_frozen",
        "_frozen_bytes",
        "_frozen_keys",
        "_keys",
        "_memory",
        "_shard",
        "_store",
        "size_bytes",
    )

    def __init__(self, shard: Shard, store: Store) -> None:
        self._shard = shard
        self._store = store
        self._memory: dict[bytes, bytes | None] = {}
        self._keys = _Keys()
        self.size_bytes = 0
        """The approximate memory use of the active memtable."""
        self._frozen: dict[bytes, bytes | None] | None = None
        self._frozen_keys = _Keys()
        self._frozen_bytes = 0

    def get(self, key: bytes) -> bytes | None:
        """Return the key's value, or None."""
        found = self._memory.get(key)
        if found is not None or key in self._memory:
            return found
        if self._frozen is not None and key in self._frozen:
            return self._frozen[key]
        return self._store.get(self._shard, key)

    def put(self, key: bytes, value: bytes) -> None:
        """Set the key's value."""
        memory = self._memory
        if key in memory:
            self.size_bytes += len(value) - len(memory[key] or b"")
        else:
            self._keys.new.append(key)
            self.size_bytes += len(key) + len(value) + ROW_OVERHEAD_BYTES
        memory[key] = value

    def delete(self, key: bytes) -> None:
        """Delete the key by writing a tombstone."""
        memory = self._memory
        if key in memory:
            self.size_bytes -= len(memory[key] or b"")
        else:
            self._keys.new.append(key)
            self.size_bytes += len(key) + ROW_OVERHEAD_BYTES
        memory[key] = None

    def scan(self, start: bytes, end: bytes | None, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the rows in [start, end) in byte order, or in reverse. An `end` of None is unbounded.

        The caller may write during the scan, but must not let other code run. Use `view` for that.
        """
        if reverse:
            return self._scan_back(start, end)
        newer = _overlay(self._memory, self._keys.ordered(), start, end)
        if self._frozen is not None:
            newer = _merge(newer, _overlay(self._frozen, self._frozen_keys.ordered(), start, end))
        first = next(newer, None)
        rows = self._store.scan(self._shard, start, end)
        return rows if first is None else _merge_live(first, newer, rows)

    def view(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over a point-in-time view of [start, end), unaffected by later writes and flushes.

        This copies the memtables immediately, and sorts the copy when the first row is requested.
        """
        changes = {**(self._frozen or {}), **self._memory}
        return _iterate_view(changes, self._store.scan(self._shard, start, end), start, end)

    def _scan_back(self, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        layers: list[Iterator[Change]] = [
            _overlay(self._memory, self._keys.ordered(), start, end, reverse=True)
        ]
        if self._frozen is not None:
            layers.append(_overlay(self._frozen, self._frozen_keys.ordered(), start, end, reverse=True))
        layers.append(self._store.scan(self._shard, start, end, reverse=True))
        return _newest(heapq.merge(*layers, key=itemgetter(0), reverse=True))

    def freeze(self) -> Mapping[bytes, bytes | None]:
        """Start a flush: freeze the active memtable and return it. A value of None is a tombstone.

        The result does not change until `thaw`. New writes go to an empty memtable.
        """
        invariant(self._frozen is None, f"shard {self._shard}: a flush started while another is in progress")
        self._frozen = self._memory
        self._frozen_keys = self._keys
        self._frozen_bytes = self.size_bytes
        self._memory, self._keys, self.size_bytes = {}, _Keys(), 0
        return MappingProxyType(self._frozen)

    def thaw(self, flushed: bool) -> None:
        """End a flush. If it failed, merge the frozen memtable back under the newer writes.

        This does nothing if `reset` was called during the flush.
        """
        if self._frozen is None:
            return
        if not flushed:
            self._memory = {**self._frozen, **self._memory}
            self._keys = _Keys(list(self._memory))
            self.size_bytes = sum(
                len(key) + len(value or b"") + ROW_OVERHEAD_BYTES for key, value in self._memory.items()
            )
        self._frozen, self._frozen_keys = None, _Keys()

    def reset(self) -> None:
        """Discard both memtables, because a snapshot has replaced the shard's rows in the store."""
        self._memory, self._keys, self.size_bytes = {}, _Keys(), 0
        self._frozen, self._frozen_keys = None, _Keys()

    @property
    def unflushed_bytes(self) -> int:
        """The approximate memory use of the active and the frozen memtable together."""
        return self.size_bytes + (0 if self._frozen is None else self._frozen_bytes)

    def __len__(self) -> int:
        """Return the number of rows and tombstones in the active memtable."""
        return len(self._memory)


Change = tuple[bytes, bytes | None]


def _overlay(
    values: Mapping[bytes, bytes | None],
    keys: list[bytes],
    start: bytes,
    end: bytes | None,
    reverse: bool = False,
) -> Iterator[Change]:
    found = range(bisect_left(keys, start), len(keys) if end is None else bisect_left(keys, end))
    for index in reversed(found) if reverse else found:
        key = keys[index]
        yield key, values[key]


def _iterate_view(
    changes: dict[bytes, bytes | None], rows: Iterator[tuple[bytes, bytes]], start: bytes, end: bytes
) -> Iterator[tuple[bytes, bytes]]:
    newer = _overlay(changes, sorted(changes), start, end)
    first = next(newer, None)
    yield from rows if first is None else _merge_live(first, newer, rows)


def _merge(newer: Iterator[Change], older: Iterator[Change]) -> Iterator[Change]:
    """Merge two sorted iterators. If both have a key, the newer change wins."""
    above = next(newer, None)
    below = next(older, None)
    while above is not None and below is not None:
        if below[0] < above[0]:
            yield below
            below = next(older, None)
        else:
            if below[0] == above[0]:
                below = next(older, None)
            yield above
            above = next(newer, None)
    if above is not None:
        yield above
        yield from newer
    elif below is not None:
        yield below
        yield from older


def _newest(changes: Iterator[Change]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the first, and thus newest, change of each key, unless it is a tombstone."""
    last: bytes | None = None
    for key, value in changes:
        if key != last and value is not None:
            yield key, value
        last = key


def _merge_live(
    first: Change, newer: Iterator[Change], older: Iterator[tuple[bytes, bytes]]
) -> Iterator[tuple[bytes, bytes]]:
    """Merge sorted changes over the store's rows, omitting deleted keys."""
    above: Change | None = first
    for row in older:
        while above is not None and above[0] < row[0]:
            if above[1] is not None:
                yield above[0], above[1]
            above = next(newer, None)
        if above is None:
            yield row
            yield from older
            return
        if above[0] != row[0]:
            yield row
    while above is not None:
        if above[1] is not None:
            yield above[0], above[1]
        above = next(newer, None)
