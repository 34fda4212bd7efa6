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

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING, Final

from kvnode.invariant import invariant
from kvnode.storage.long_keys import LONG_KEY_FACTOR, LONG_KEY_SIZE_BYTES_MIN
from kvnode.types import Shard, Tree

if TYPE_CHECKING:
    from kvnode.storage.store import Store

ROW_OVERHEAD_BYTES: Final = 160
"""The memory per row in addition to its key and value: two object headers, a dict slot and a list slot."""
INSERTION_RATIO: Final = 32
"""New keys are inserted one by one if the sorted keys outnumber them by this factor.

Otherwise all are sorted.
"""
_LOOKUP_COST: Final = 5
"""A lookup in the store takes about as long as counting this many of its rows."""
_CHANGES_PER_COUNT: Final = 256
"""A count checks its budget after this many keys of the memtable."""
Row = tuple[bytes, bytes]
Change = tuple[bytes, bytes | None]


def row_bytes(key: bytes) -> int:
    """Return the size that a row counts as, without its value.

    Flushes and the accounting of disk space rely on this size, so it includes the links of a long key.
    """
    size_bytes = len(key)
    if size_bytes >= LONG_KEY_SIZE_BYTES_MIN:
        size_bytes *= LONG_KEY_FACTOR
    return size_bytes + ROW_OVERHEAD_BYTES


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
        "_added",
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
        """The approximate size of the active memtable. See `row_bytes`."""
        self._frozen: dict[bytes, bytes | None] | None = None
        self._frozen_keys = _Keys()
        self._frozen_bytes = 0
        self._added: dict[bytes, int] = {}
        """The rows that a key of the active memtable adds to the store (1, 0 or -1), once it was counted."""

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
            old = memory[key]
            self.size_bytes += len(value) - len(old or b"")
            if old is None:
                self._added.pop(key, 0)
        else:
            self._keys.new.append(key)
            self.size_bytes += row_bytes(key) + len(value)
        memory[key] = value

    def delete(self, key: bytes) -> None:
        """Delete the key by writing a tombstone."""
        memory = self._memory
        if key in memory:
            self.size_bytes -= len(memory[key] or b"")
            self._added.pop(key, 0)
        else:
            self._keys.new.append(key)
            self.size_bytes += row_bytes(key)
        memory[key] = None

    def scan(self, start: bytes, end: bytes | None, reverse: bool = False) -> Iterator[Row]:
        """Iterate over the rows in [start, end) in byte order, or in reverse. An `end` of None is unbounded.

        The caller may write during the scan, but must not let other code run. Use `view` for that.
        """
        rows = self._store.scan(self._shard, start, end, reverse)
        if self._frozen is not None:
            rows = _overlay(self._frozen, self._frozen_keys.ordered(), rows, start, end, reverse)
        return _overlay(self._memory, self._keys.ordered(), rows, start, end, reverse)

    def count(self, start: bytes, end: bytes | None, budget: int) -> tuple[int, bytes | None]:
        """Count the rows in [start, end), with about the work that `budget` keys of the store take.

        Return the count and the `start` of the remainder, or None if there is none. No flush may be in
        progress, because the store would change between the reads.
        """
        invariant(self._frozen is None, "shard %s: rows were counted during a flush", self._shard)
        keys = self._keys.ordered()
        at: int = bisect_left(keys, start)
        high: int = len(keys) if end is None else bisect_left(keys, end)
        total = 0
        while True:
            cut = min(at + _CHANGES_PER_COUNT, high)
            stored, rest = self._store.count(self._shard, start, keys[cut] if cut < high else end, budget)
            if rest is not None:
                cut = bisect_left(keys, rest)
                budget = 0  # The store has used it up, even if it has counted fewer rows.
            elif cut < high:
                rest = keys[cut]
            known = len(self._added)
            total += stored + self._rows_added(keys[at:cut])
            budget -= stored + (cut - at) // 2 + (len(self._added) - known) * _LOOKUP_COST
            if rest is None or budget <= 0:
                return total, rest
            start = rest
            at = cut

    def _rows_added(self, keys: list[bytes]) -> int:
        """Return the net number of rows that these keys of the active memtable add to the store's rows."""
        total = 0
        for key in keys:
            added = self._added.get(key)
            if added is None:
                # Comparing with the keys that the store has counted would not do, because they are not
                # verified. A corrupt key could differ from this key, or become equal to it.
                added = 0 if self._memory[key] is None else 1
                if self._store.get(self._shard, key) is not None:
                    added -= 1
                self._added[key] = added
            total += added
        return total

    def view(self) -> TableView:
        """Return a view that later writes and flushes do not affect. This copies the memtables."""
        return TableView({**(self._frozen or {}), **self._memory}, self._store.view(self._shard))

    def newest_tree(self) -> Tree:
        """Return the `Span.tree` for a view that has just been taken."""
        return self._store.newest_tree()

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
        self._added = {}
        if self._frozen is None:
            return
        if not flushed:
            self._memory = {**self._frozen, **self._memory}
            self._keys = _Keys(list(self._memory))
            self.size_bytes = sum(row_bytes(key) + len(value or b"") for key, value in self._memory.items())
        self._frozen, self._frozen_keys = None, _Keys()

    def reset(self) -> None:
        """Discard both memtables, because a snapshot has replaced the shard's rows in the store."""
        self._memory, self._keys, self.size_bytes = {}, _Keys(), 0
        self._frozen, self._frozen_keys = None, _Keys()
        self._added = {}

    @property
    def is_flushing(self) -> bool:
        """True between `freeze` and `thaw`."""
        return self._frozen is not None

    @property
    def unflushed_bytes(self) -> int:
        """The approximate size of the active and the frozen memtable together."""
        return self.size_bytes + (0 if self._frozen is None else self._frozen_bytes)

    def __len__(self) -> int:
        """Return the number of rows and tombstones in the active memtable."""
        return len(self._memory)


class TableView:
    """A point-in-time view of a `Table`. The store cannot reuse its old pages while this object exists."""

    def __init__(
        self, changes: dict[bytes, bytes | None], scan_store: Callable[[bytes, bytes], Iterator[Row]]
    ) -> None:
        self._changes = changes
        self._scan_store = scan_store
        self._keys = _Keys(list(changes))

    def get(self, key: bytes) -> bytes | None:
        """Return the key's value, or None."""
        if key in self._changes:
            return self._changes[key]
        for _, value in self._scan_store(key, key + b"\0"):
            return value
        return None

    def scan(self, start: bytes, end: bytes) -> Iterator[Row]:
        """Iterate over the rows in [start, end) in byte order."""
        return _overlay(self._changes, self._keys.ordered(), self._scan_store(start, end), start, end, False)


def _overlay(
    changes: dict[bytes, bytes | None],
    keys: list[bytes],
    older: Iterator[Row],
    start: bytes,
    end: bytes | None,
    reverse: bool,
) -> Iterator[Row]:
    """Apply the changes in [start, end) to the rows of an older layer. `keys` are their sorted keys."""
    low: int = bisect_left(keys, start)
    high: int = len(keys) if end is None else bisect_left(keys, end)
    if low >= high:
        return older
    if reverse:
        return _merge(changes, keys, high - 1, low - 1, older)
    return _merge(changes, keys, low, high, older)


def _merge(
    changes: dict[bytes, bytes | None], keys: list[bytes], at: int, stop: int, older: Iterator[Row]
) -> Iterator[Row]:
    """Merge the changes from `keys[at]` to just before `keys[stop]` over the rows of an older layer."""
    reverse = stop < at
    step = -1 if reverse else 1
    for older_key, older_value in older:
        is_replaced = False
        while at != stop and not is_replaced:
            key = keys[at]
            is_replaced = key == older_key
            if not is_replaced and (key < older_key) == reverse:
                break
            at += step
            value = changes[key]
            if value is not None:
                yield key, value
        if not is_replaced:
            yield older_key, older_value
    while at != stop:
        key = keys[at]
        at += step
        value = changes[key]
        if value is not None:
            yield key, value
