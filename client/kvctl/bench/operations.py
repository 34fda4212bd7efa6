"""Implements each kind of benchmark operation with the SDK.

Every operation returns True if it was a read that found no key, and False otherwise.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from kvclient import AsyncClient, AsyncSession, Consistency, Put
from kvctl.bench.plan import Plan
from kvctl.bench.workload import Workload

type Target = AsyncClient | AsyncSession
type Perform = Callable[[Target], Awaitable[bool]]

RANGE_KEYS = 10
"""The number of keys that a range operation reads."""


class Operations:
    """Performs operations with the keys and values of one worker's workload."""

    def __init__(self, plan: Plan, workload: Workload) -> None:
        self._workload = workload
        self._prefix = plan.prefix
        self._read_options: dict[str, Any] = {
            "consistency": Consistency[plan.read_consistency.upper()],
            "max_staleness": plan.max_staleness_s,
        }
        self._write_options: dict[str, Any] = {
            "consistency": Consistency[plan.write_consistency.upper()],
            "acks": plan.acks,
        }

    @property
    def by_kind(self) -> dict[str, Perform]:
        """The method that performs each kind of operation."""
        return {
            "read": self.read,
            "write": self.write,
            "delete": self.delete,
            "cas": self.cas,
            "txn": self.txn,
            "range": self.range,
        }

    async def read(self, target: Target) -> bool:
        """Get a key."""
        return await target.get(self._workload.read_key(), **self._read_options) is None

    async def write(self, target: Target) -> bool:
        """Put a key."""
        await target.put(self._workload.write_key(), self._workload.value(), **self._write_options)
        return False

    async def delete(self, target: Target) -> bool:
        """Delete a key."""
        await target.delete(self._workload.write_key(), **self._write_options)
        return False

    async def cas(self, target: Target) -> bool:
        """Read a key and then write it with compare-and-set. The latency covers both requests."""
        key = self._workload.write_key()
        found = await target.get(key, consistency=Consistency.STRONG)
        await target.compare_and_set(key, self._workload.value(), 0 if found is None else found.revision)
        return False

    async def txn(self, target: Target) -> bool:
        """Write two keys in one transaction. The keys are usually on different shards."""
        puts = [Put(key, self._workload.value()) for key in self._workload.two_keys()]
        await target.txn().then(*puts).commit()
        return False

    async def range(self, target: Target) -> bool:
        """Read up to RANGE_KEYS keys with their values, starting at a key chosen by the workload."""
        start = self._workload.read_key()
        page = await target.range_page(
            prefix=self._prefix, start=start, limit=RANGE_KEYS, **self._read_options
        )
        return not page.items
