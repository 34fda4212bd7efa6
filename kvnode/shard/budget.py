"""Limits the time, memory and disk space that one log entry or one read may take (invariants 31 and 48).

**Work** is counted in units, and a unit is the work of reading one small row. The state machine charges its
`WorkMeter` wherever it reads or writes a row. The charges depend only on replicated state and not on
memtables or caches, so all replicas refuse the same entries.

**Space** is what an entry stores beyond its own size: old values in the history of a keyspace, tombstones,
and results for retries. Admission cannot see those bytes, so the leader writes a limit into each entry.
"""

from __future__ import annotations

from kvnode import rules
from kvnode.shard.version import Version


def read_cost(key: bytes, size_bytes: int) -> int:
    """Return the work of reading a row with a value of `size_bytes`."""
    return rules.scan_cost(key) + (size_bytes >> rules.READ_SIZE_SHIFT)


def copy_cost(size_bytes: int) -> int:
    """Return the work of copying bytes that stay in memory. The rate limits the memory, not the time."""
    return size_bytes >> rules.COPY_SIZE_SHIFT


def write_cost(key: bytes, size_bytes: int, old: Version | None) -> int:
    """Return the work of writing a value of `size_bytes`. Events and history also keep the old value."""
    if old is not None and old.value is not None:
        size_bytes += len(old.value)
    return rules.WRITE_COST * rules.scan_cost(key) + copy_cost(size_bytes)


def delete_space(key: bytes, is_adjacent: bool) -> int:
    """Return the bytes that a flush needs for a delete, before the deleted row's space can be used again.

    A tombstone has two rows with the key, and a long key takes three times its size. The store also copies
    the key's page, unless the key is adjacent to another deleted one.
    """
    key_bytes = len(key) if rules.scan_cost(key) == 1 else 3 * len(key)
    return 2 * (key_bytes + rules.DELETE_ROW_SIZE_BYTES) + (
        0 if is_adjacent else rules.DELETE_PAGE_SIZE_BYTES
    )


class WorkMeter:
    """The running total of the work that a node has done. Only differences have a meaning."""

    def __init__(self) -> None:
        self.total = 0


class Budget:
    """The work that one job may do. Nothing else may charge the meter until the job ends."""

    def __init__(self, meter: WorkMeter, work_max: int) -> None:
        self._meter = meter
        self._end = meter.total + work_max

    @property
    def left(self) -> int:
        """The work that remains. It is negative once the budget is exceeded."""
        return self._end - self._meter.total

    def reserve(self, work: int) -> None:
        """Set aside the work of a write. A job decides about all its writes before it makes the first."""
        self._end -= work


def too_much_work() -> str:
    """Return the explanation for a request that has exceeded `rules.ENTRY_WORK_MAX`."""
    work_max = rules.ENTRY_WORK_MAX
    return (
        f"the request is too much work for one step: in one shard, it may read about {work_max} small keys "
        f"or {work_max >> 10} MiB, or replace or delete about {work_max // (1 + rules.WRITE_COST)} small "
        f"keys or {work_max // 5 >> 10} MiB, and a key counts four more times for every 512 bytes of "
        "its length; nothing was written. Split it into smaller requests"
    )


class SpaceAllowance:
    """The space that a shard's entries take beyond their own size. This is replicated state.

    The limit is a value of the running total, so all entries in flight share the space that the leader saw.
    """

    def __init__(self, total: int) -> None:
        self.total = total
        self.limit = 0
        """The `Command.space_allowance` of the entry that is being applied. 0 means no limit."""

    def fits(self, size_bytes: int) -> bool:
        """Return True if the entry may store this many more bytes."""
        return not self.limit or self.total + size_bytes <= self.limit

    def take(self, size_bytes: int) -> bool:
        """Count the bytes and return True if they fit."""
        if not self.fits(size_bytes):
            return False
        self.total += size_bytes
        return True
