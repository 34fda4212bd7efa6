"""Reads a key range of a keyspace as of one revision, in slices, while writes continue.

No read transaction stays open between slices. The view reads the current rows, and takes each key that has
changed since its revision from the first later change in the history. The keyspace's index finds that change.
The view scans the changes that the index has evicted, and all changes while an entry is applied.

Invariant: the view returns exactly the keys that existed at its revision, each once, in order, and with the
version of that revision. Whenever it reads rows, `_replaced` has every remaining key that has changed up to
the revision `_seen`, and the index has all later changes.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from kvnode import rules
from kvnode.errors import Corrupt
from kvnode.shard.budget import Budget, copy_cost
from kvnode.shard.keyspace.change_index import ChangedKey
from kvnode.shard.keyspace.history import Keyspace
from kvnode.shard.row_layout import RowSet, counted_rows, data_span
from kvnode.shard.rows import Rows
from kvnode.shard.version import Version

KEYS_COUNTED_PER_ROW: Final = 6
"""Counting this many keys takes about as long as reading one row."""
_PASSED_KEYS_MIN: Final = 64
"""A read may pass this many changed keys however few it is asked for, because they may all be new."""

Item = tuple[bytes, Version]
Overlay = dict[bytes, Version | None]
"""Versions that take the place of the stored ones. None means that the key does not exist."""


def live(version: Version | None) -> Version | None:
    """Return the version unless it is a tombstone."""
    return None if version is None or version.value is None else version


class View:
    """The native keys in [start, end) as of one revision."""

    def __init__(
        self,
        rows: Rows,
        keyspace: Keyspace,
        revision: int,
        start: bytes,
        end: bytes,
        overlay: Overlay,
        is_applying: bool,
    ) -> None:
        """Create a view. It takes over `overlay`, which has the transaction's writes within the range."""
        self._rows = rows
        self._keyspace = keyspace
        self._revision = revision
        self._is_applying = is_applying
        self.next = start
        """The view has passed all keys below this one."""
        self.end = end
        rows.meter.total += len(overlay)
        self._seen = revision
        self._ordinal = 0
        self._replaced: Overlay = overlay
        self._replaced_keys = sorted(self._replaced)

    @property
    def is_done(self) -> bool:
        """True if the view has passed all its keys."""
        return self.next >= self.end

    @property
    def is_lookup(self) -> bool:
        """True if the view has a single key, and needs no history."""
        return self.end == self.next + b"\0" and self._revision == self._keyspace.info.revision

    @property
    def _needs_index(self) -> bool:
        # The work of an entry must not depend on what a replica has indexed.
        return not self._is_applying and self._seen < self._keyspace.info.revision

    def next_rows(self, count_max: int, is_counting: bool) -> RowSet:
        """Return the stored rows of the next call of `count`, or of the calls of `read` in one slice."""
        rows: RowSet = [
            data_span(
                self.next,
                self.end,
                min(count_max, 2 * rules.KEYSPACE_SLICE_COST),
                2 * rules.KEYSPACE_SLICE_COST,
            )
        ]
        if is_counting:
            rows = counted_rows(self.next, self.end, rules.KEYSPACE_SLICE_COST * KEYS_COUNTED_PER_ROW)
        keyspace = self._keyspace
        info = keyspace.info
        if self._seen == info.revision:
            return rows
        backfill = keyspace.index.backfill_for(self._seen + 1, info.compacted, info.revision)
        if backfill is not None or self._seen + 1 < keyspace.index.first_revision:
            first = self._seen + 1 if backfill is None else backfill.revision
            rows.append(keyspace.history_span(first, rules.KEYSPACE_SLICE_COST + rules.APPLY_WORK_MAX))
        elif not is_counting:
            earlier = self._earlier_before(self._slice_end(count_max))[
                : min(count_max, rules.KEYSPACE_SLICE_COST)
            ]
            rows.extend([keyspace.change_key(changed.revision, changed.ordinal) for _, changed in earlier])
        return rows

    def read(self, count_max: int) -> list[Item]:
        """Return the next keys, at most `count_max`. There may be none although the view is not done.

        Raise `KeyspaceError` if the revision has been compacted meanwhile.
        """
        if self.is_done:
            return []
        key = self.next
        if len(self.end) == len(key) + 1 and self.end == key + b"\0" and key not in self._replaced:
            current = live(self._rows.version(key))
            is_present = self._revision == self._keyspace.info.revision
            if is_present or (current is not None and current.keyspace_revision <= self._revision):
                self.next = self.end
                return [] if current is None else [(key, current)]
        return self._read_rows(count_max) if self._catch_up() else []

    def _read_rows(self, count_max: int) -> list[Item]:
        items: list[Item] = []
        replaced = self._replaced
        needs_index = self._needs_index
        end = self._slice_end(count_max)
        until = end
        newer = 0
        budget = Budget(self._rows.meter, rules.KEYSPACE_SLICE_COST)
        for key, version in self._rows.scan(self.next, end):
            if len(items) + max(0, newer - _PASSED_KEYS_MIN) >= count_max:
                until = key
                break
            if needs_index and version.keyspace_revision > self._revision:
                newer += 1
            elif version.value is not None and key not in replaced:
                items.append((key, version))
            if budget.left <= 0:
                until = key + b"\0"
                break
        unchanged = len(items)
        if needs_index:
            until = self._read_earlier(items, until, count_max)
        if replaced:
            for key in self._replaced_before(until):
                if (earlier := replaced[key]) is not None:
                    items.append((key, earlier))
        if len(items) > unchanged:
            items.sort(key=_key_of)
            while items[-1][0] >= until:
                items.pop()
            if len(items) > count_max:
                until = items[count_max][0]
                del items[count_max:]
        self.next = until
        return items

    def _read_earlier(self, items: list[Item], until: bytes, count_max: int) -> bytes:
        """Add the changed keys below `until` from the history. Return the key below which all were added."""
        budget = Budget(self._rows.meter, rules.KEYSPACE_SLICE_COST)
        for number, (key, changed) in enumerate(self._earlier_before(until)):
            if number and (number == count_max or budget.left <= 0):
                return key
            change = self._keyspace.change(changed.revision, changed.ordinal)
            old = None if change is None else change.old()
            if old is None:
                raise Corrupt(f"the history lacks change {changed.ordinal} of revision {changed.revision}")
            items.append((key, old))
        return until

    def count(self) -> int:
        """Pass the next keys without reading their values, and return their number."""
        if self.is_done or not self._catch_up():
            return 0
        end = self._slice_end(rules.KEYSPACE_SLICE_COST * KEYS_COUNTED_PER_ROW)
        count, rest = self._rows.count(self.next, end, rules.KEYSPACE_SLICE_COST * KEYS_COUNTED_PER_ROW)
        until = end if rest is None else rest
        self._rows.meter.total += 1 + count // KEYS_COUNTED_PER_ROW
        for key in self._replaced_before(until):
            count += (self._replaced[key] is not None) - (live(self._rows.version(key)) is not None)
        if self._needs_index:
            for key, changed in self._keyspace.index.changed_keys(self._seen, self.next, until).items():
                if key not in self._replaced:
                    count += changed.existed - changed.exists
        self.next = until
        return count

    def _slice_end(self, count_max: int) -> bytes:
        """Return the key at which a slice ends at the latest, so that it has a bounded number of changes."""
        if not self._needs_index:
            return self.end
        keys_max = max(count_max, _PASSED_KEYS_MIN)
        return self._keyspace.index.slice_end(
            self._seen, self.next, self.end, keys_max, rules.KEYSPACE_SLICE_COST
        )

    def _earlier_before(self, until: bytes) -> list[tuple[bytes, ChangedKey]]:
        """Return the keys below `until` whose versions must be found through the index, in order."""
        found = self._keyspace.index.changed_keys(self._seen, self.next, until)
        keys = [key for key, changed in found.items() if changed.existed and key not in self._replaced]
        keys.sort()
        self._rows.meter.total += len(keys) // KEYS_COUNTED_PER_ROW
        return [(key, found[key]) for key in keys]

    def _replaced_before(self, until: bytes) -> list[bytes]:
        keys = self._replaced_keys
        return keys[bisect_left(keys, self.next) : bisect_left(keys, until)]

    def _catch_up(self) -> bool:
        """Index or scan a slice of the changes since the view's revision. Return True if none is left."""
        keyspace = self._keyspace
        current = keyspace.info.revision
        if self._seen == current:
            return True
        if self._seen + 1 < keyspace.info.compacted:
            raise keyspace.compacted_error(self._revision)
        last = current
        if not self._is_applying:
            if not keyspace.index_back_to(self._seen + 1, rules.KEYSPACE_SLICE_COST):
                return False
            last = min(current, keyspace.index.first_revision - 1)
        # Each call must read more than was written since the last one, or the view would never catch up.
        budget = Budget(self._rows.meter, rules.KEYSPACE_SLICE_COST + rules.APPLY_WORK_MAX)
        while self._seen < last and budget.left > 0:
            change = keyspace.change(self._seen + 1, self._ordinal)
            if change is None:
                self._seen += 1
                self._ordinal = 0
                continue
            self._ordinal += 1
            key = change.key
            if self.next <= key < self.end and key not in self._replaced:
                self._replaced[key] = change.old()
                self._rows.meter.total += 1 + copy_cost(change.size_bytes)
                self._replaced_keys.append(key)
        self._replaced_keys.sort()
        return self._seen >= last


def _key_of(item: Item) -> bytes:
    return item[0]
