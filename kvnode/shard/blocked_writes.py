"""The queue of sequenced eventual writes whose keys are locked by a transaction.

The queue is replicated state and keeps log order. When a key is unlocked, all of its blocked writes leave the
queue together, so writes to one key stay in order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from kvnode.protocol.eventual.write import Write
from kvnode.protocol.two_phase_commit.locks import Locks
from kvnode.types import Index, Origin


class BlockedWrites:
    """Blocked writes, numbered from 1 in log order. Numbering restarts when the queue is empty."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self.work = 0
        """The work of applying all writes. One entry may have to do it."""
        self._work: dict[int, int] = {}
        self._writes: dict[int, Write] = {}
        self._by_key: dict[bytes, list[Write]] = {}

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
        self._by_key.setdefault(write.key, []).append(write)

    def take_unlocked(self, released: Locks, is_locked: Callable[[bytes], bool]) -> list[tuple[int, Write]]:
        """Remove and return, in order, the writes that the release of `released` has unblocked."""
        free = {key for key in self._by_key if released.cover(key) and not is_locked(key)}
        if not free:
            return []
        taken = [(number, write) for number, write in self._writes.items() if write.key in free]
        for number, write in taken:
            del self._writes[number]
            self.work -= self._work.pop(number)
            self.size_bytes -= len(write.key) + len(write.value)
            self._by_key.pop(write.key, None)
        return taken

    def at_key(self, key: bytes) -> list[Write]:
        """Return the blocked writes of a key, in order."""
        return self._by_key.get(key, [])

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
