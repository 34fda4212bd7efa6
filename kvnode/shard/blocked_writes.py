"""The queue of sequenced eventual writes whose keys are locked by a transaction.

The queue is replicated state and keeps log order. When a key is unlocked, all of its blocked writes leave the
queue together, so writes to one key stay in order.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator

from kvnode.protocol.eventual.write import Write
from kvnode.protocol.two_phase_commit.locks import Locks
from kvnode.types import Index, NodeName, Origin


class BlockedWrites:
    """Blocked writes, numbered from 1 in log order. Numbering restarts when the queue is empty."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self.work = 0
        """The work of applying all writes. One entry may have to do it."""
        self._work: dict[int, int] = {}
        self._writes: dict[int, Write] = {}
        self._by_key: dict[bytes, list[Write]] = {}
        self._numbers: dict[bytes, list[int]] = {}
        self._sorted_keys: list[bytes] = []
        self._by_node: dict[tuple[NodeName, bytes], dict[int, Write]] = {}
        """The writes of a node to a key, by number. The empty key stands for all keys."""

    def __len__(self) -> int:
        return len(self._writes)

    def add(self, write: Write, work: int) -> int:
        """Append a write to the queue and return its number."""
        number = next(reversed(self._writes), 0) + 1
        self.restore(number, write, work)
        return number

    def restore(self, number: int, write: Write, work: int) -> None:
        """Add a stored write. Calls must come in ascending order of `number`."""
        self._writes[number] = write
        self._work[number] = work
        self.work += work
        self.size_bytes += len(write.key) + len(write.value)
        if write.key not in self._by_key:
            insort(self._sorted_keys, write.key)
        self._by_key.setdefault(write.key, []).append(write)
        self._numbers.setdefault(write.key, []).append(number)
        for key in (write.key, b""):
            self._by_node.setdefault((write.origin.node, key), {})[number] = write

    def covered_by(self, locks: Locks) -> list[bytes]:
        """Return the distinct keys with blocked writes that any of the locks covers."""
        covered = {key: None for key in locks.writes + locks.reads if key in self._by_key}
        keys = self._sorted_keys
        for start, end in locks.covered_intervals():
            stop = len(keys) if end is None else bisect_left(keys, end)
            covered.update(dict.fromkeys(keys[bisect_left(keys, start) : stop]))
        return list(covered)

    def take(self, keys: list[bytes]) -> list[tuple[int, Write]]:
        """Remove and return the writes of these keys, in log order."""
        numbers: list[int] = []
        for key in keys:
            numbers.extend(self._numbers.pop(key))
            del self._by_key[key]
            del self._sorted_keys[bisect_left(self._sorted_keys, key)]
        taken = [(number, self._writes.pop(number)) for number in sorted(numbers)]
        for number, write in taken:
            self.work -= self._work.pop(number)
            self.size_bytes -= len(write.key) + len(write.value)
            for key in (write.key, b""):
                group = (write.origin.node, key)
                del self._by_node[group][number]
                if not self._by_node[group]:
                    del self._by_node[group]
        return taken

    def at_key(self, key: bytes) -> list[Write]:
        """Return the blocked writes of a key, in order."""
        return self._by_key.get(key, [])

    def has_up_to(self, origin: Origin, sequence: int, key: bytes) -> bool:
        """Return True if this write or an earlier one of its node is blocked at `key`, or at any if empty."""
        writes = self._by_node.get((origin.node, key))
        if writes is None:
            return False
        first = writes[next(iter(writes))]  # A node's writes enter the log in order.
        return (first.origin.incarnation, first.sequence) <= (origin.incarnation, sequence)

    def keys(self) -> Iterator[bytes]:
        """Return the keys that have blocked writes, in arbitrary order."""
        return iter(self._by_key)

    def key_of(self, origin: Origin, sequence: int) -> bytes:
        """Return the key of the write with this origin and sequence number, or b"" if it is not blocked."""
        for write in self._writes.values():
            if write.sequence == sequence and write.origin == origin:
                return write.key
        return b""

    def floor(self, applied: Index) -> Index:
        """Return the lowest base index of any blocked write, or `applied` if there is none."""
        return min((write.base for write in self._writes.values()), default=applied)
