"""The in-memory Raft log of a shard: the entries after the last compaction point.

The log tracks which entries are durable on this node (`stable`), but does no I/O.

Invariants: indexes are contiguous, and `offset <= stable <= last_index`. A committed entry is never
truncated, which the caller checks because it knows the commit index.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvnode.invariant import InvariantViolated, invariant
from kvnode.types import Entry, Index, Term


class RaftLog:
    """The entries from `offset + 1` to `last_index`, and the term of the entry at `offset`."""

    def __init__(self, offset: Index = 0, offset_term: Term = 0, entries: Sequence[Entry] = ()) -> None:
        self.offset = offset
        self.offset_term = offset_term
        self._entries: list[Entry] = []
        self._size_bytes = 0
        """The size of the data of all entries that were ever appended and not truncated."""
        self._starts: list[int] = []
        """For each entry, the value of `_size_bytes` before it was appended."""
        self._extend(entries)
        self.stable = self.last_index
        """The last index known to be durable on this node. Recovered entries are durable."""
        invariant(
            not entries or entries[0].index == offset + 1,
            f"the log starts at {entries and entries[0].index}, not directly after its offset {offset}",
        )

    @property
    def first_index(self) -> Index:
        """The index of the first entry, or `last_index + 1` if the log is empty."""
        return self.offset + 1

    @property
    def last_index(self) -> Index:
        """The index of the last entry, or `offset` if the log is empty."""
        return self.offset + len(self._entries)

    @property
    def last_term(self) -> Term:
        """The term of the entry at `last_index`."""
        return self._entries[-1].term if self._entries else self.offset_term

    def term(self, index: Index) -> Term | None:
        """Return the term of the entry at `index`, or None if the index is outside the log."""
        position = index - self.offset - 1
        if position == -1:
            return self.offset_term
        return self._entries[position].term if 0 <= position < len(self._entries) else None

    def entry(self, index: Index) -> Entry:
        """Return the entry at `index`, which must be in the log."""
        if not self.offset < index <= self.last_index:
            raise InvariantViolated(f"entry {index} is not in the log ({self.offset}, {self.last_index}]")
        return self._entries[index - self.offset - 1]

    def slice(self, first: Index, size_bytes_max: int) -> list[Entry]:
        """Return the entries from `first` on that fit into `size_bytes_max`, but at least one if there is
        any.
        """
        invariant(first > self.offset, "entry %s is compacted, the log starts after %s", first, self.offset)
        chosen: list[Entry] = []
        size = 0
        for position in range(first - self.offset - 1, len(self._entries)):
            entry = self._entries[position]
            size += len(entry.data) + 16
            if chosen and size > size_bytes_max:
                break
            chosen.append(entry)
        return chosen

    def entries_after(self, index: Index) -> list[Entry]:
        """Return a new list of all entries after `index`, which must not be below the offset."""
        invariant(index >= self.offset, "entry %s is compacted, the log starts after %s", index, self.offset)
        return self._entries[index - self.offset :]

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries, which are not yet stable."""
        if entries:
            invariant(
                entries[0].index == self.last_index + 1,
                "cannot append entry %s after entry %s",
                entries[0].index,
                self.last_index,
            )
            self._extend(entries)

    def _extend(self, entries: Sequence[Entry]) -> None:
        self._entries.extend(entries)
        for entry in entries:
            self._starts.append(self._size_bytes)
            self._size_bytes += len(entry.data)

    def size_bytes_after(self, index: Index) -> int:
        """Return the data size of the entries after `index`, in constant time."""
        position = max(0, index - self.offset)
        return self._size_bytes - self._starts[position] if position < len(self._starts) else 0

    def truncate(self, first_removed: Index) -> None:
        """Remove the entries from `first_removed` on."""
        invariant(
            first_removed > self.offset,
            f"cannot truncate at {first_removed}: the log is compacted up to {self.offset}",
        )
        self._size_bytes -= self.size_bytes_after(first_removed - 1)
        del self._entries[first_removed - self.offset - 1 :]
        del self._starts[first_removed - self.offset - 1 :]
        self.stable = min(self.stable, self.last_index)

    def on_durable(self, index: Index, term: Term) -> None:
        """Mark the log as stable up to (index, term), unless that entry has since been replaced."""
        if index > self.stable and self.term(index) == term:
            self.stable = index

    def tail_start(self, last: Index, size_bytes_max: int) -> Index:
        """Return the lowest index such that the entries after it, up to `last`, fit into `size_bytes_max`."""
        index = min(last, self.last_index)
        while index > self.offset:
            size_bytes_max -= len(self._entries[index - self.offset - 1].data) + 16
            if size_bytes_max < 0:
                break
            index -= 1
        return index

    def compact(self, index: Index) -> None:
        """Drop the entries up to `index`, whose effects must be durable in the store (invariant 14)."""
        if index <= self.offset:
            return
        term = self.term(index)
        invariant(
            term is not None and index <= self.stable,
            f"cannot compact up to {index}: the log is stable only up to {self.stable}",
        )
        del self._entries[: index - self.offset]
        del self._starts[: index - self.offset]
        self.offset = index
        self.offset_term = term or 0

    def reset(self, index: Index, term: Term) -> None:
        """Restart the log at a snapshot's (index, term).

        Keep later entries if the log has that entry (chapter 5).
        """
        if self.term(index) == term:
            self.stable = max(self.stable, index)
            self.compact(index)
            return
        self._entries.clear()
        self._starts.clear()
        self.offset = index
        self.offset_term = term
        self.stable = index

    def is_up_to_date(self, last_index: Index, last_term: Term) -> bool:
        """Return True if a candidate's log is at least as up to date as this one (section 3.6.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def conflict_hint(self, index: Index, term_limit: Term) -> tuple[Index, Term]:
        """Return the last (index, term) at or below `index` whose term is at most `term_limit`.

        This is the last entry at which two logs can still match. It lets one rejection skip a whole term
        instead of one entry (section 3.5).
        """
        index = min(index, self.last_index)
        while index > self.offset:
            term = self._entries[index - self.offset - 1].term
            if term <= term_limit:
                return index, term
            index -= 1
        return self.offset, self.offset_term
