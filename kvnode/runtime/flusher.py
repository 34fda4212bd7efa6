"""Moves the memory tables into the store, then cuts the log; and makes room when the disk is full.

All shards are frozen at the same moment, each at its applied index. Each is committed in one synced transaction with everything
its index implies; only then may the log forget it (invariant 14; docs/protocols/storage.md). Shards with few rows share a
transaction, others do not: the log's syncs wait behind whatever the disk is given at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from typing import Protocol

import structlog

from kvcommon.histogram import Histogram
from kvnode.runtime.driver import Driver
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.pacer import Pacer
from kvnode.runtime.space import Space
from kvnode.runtime.worker import Worker
from kvnode.shard.replica import Replica
from kvnode.storage.disk import Disk, OutOfSpace
from kvnode.storage.memtable import Change, Table
from kvnode.storage.store import Store
from kvnode.storage.wal import Wal
from kvnode.types import Index, Seconds, Shard

logger = structlog.get_logger(__name__)

NODE_ROWS: Shard = 65_535
"""The store's place for rows of the node itself, behind every shard."""

FULL_RETRY_INTERVAL: Seconds = 1.0
"""A flush that found no space is tried again after this: it costs the loop time, and space does not come back that fast."""

SHORT_INTERVAL: Seconds = 1.0
"""The flush interval while space is short: deletes free nothing, and the log is not cut, until they are flushed."""

PARTS_MAX = 32
"""Transactions for full memory tables."""

NOT_HELD = 1 << 62
"""Stands for the flushed index of a shard that is not held here."""

Rows = list[Change]


class NodeState(Protocol):
    """What the node itself has to be flushed; `runtime.event_log` is the real one."""

    def rows(self) -> Rows: ...
    def on_flushed(self) -> None: ...


class Flusher(Subsystem):
    """One flush at a time; installing a snapshot excludes it through `lock`."""

    def __init__(
        self,
        driver: Driver,
        replicas: Mapping[Shard, Replica],
        tables: Mapping[Shard, Table],
        log: Wal,
        store: Store,
        disk: Disk,
        log_worker: Worker,
        store_worker: Worker,
        memtable_size_bytes: int,
        interval: Seconds,
        entries_retained: int,
        node: NodeState,
        shards: int,
        background: Pacer,
        space: Space,
    ) -> None:
        """`shards`: how many the cluster has."""
        self._driver = driver
        self._replicas = replicas
        self._tables = tables
        self._log = log
        self._store = store
        self._disk = disk
        self._log_worker = log_worker
        self._store_worker = store_worker
        self.memtable_size_bytes = memtable_size_bytes
        self.interval = interval
        """What is too large, and too old, to stay in memory; may be changed at any time."""
        self._entries_retained = entries_retained
        self._node = node
        self._shards = shards
        self._background = background
        self._retry_at: Seconds = 0.0
        self.lock = asyncio.Lock()
        self.replaced: dict[Shard, Index] = {}
        """Shards whose stored rows are a snapshot up to this index that their replica has not loaded yet."""
        self._flushed_at = driver.loop.time()
        self._space = space
        self._log_size_bytes = 0
        """The size of the log when the last flush began, less what that flush cut."""
        self.flushes = 0
        self.durations = Histogram()
        """Of flushes that succeeded, with their pauses; the cutting of the log left out."""
        self._flush_task: asyncio.Task[None] | None = None
        self._space_task: asyncio.Task[None] | None = None

    @property
    def is_full(self) -> bool:
        """Whether the tables have all the memory that they may have. Any thread may ask."""
        return sum(table.size_bytes for table in list(self._tables.values())) >= self.memtable_size_bytes

    @property
    def due(self) -> bool:
        """Whether the tables are large enough, or old enough, to be flushed; after a full disk not at once again."""
        if self._driver.loop.time() < self._retry_at:
            return False
        if (
            self.is_full
            or self._space.has_flush_failed
            or self._space.wants_flush(self._log.size_bytes - self._log_size_bytes)
        ):
            return True
        age = self._driver.loop.time() - self._flushed_at
        if age >= SHORT_INTERVAL and (self._log.is_short or self._space.is_log_pinned):
            return True
        old = age >= (min(self.interval, SHORT_INTERVAL) if self._space.is_full else self.interval)
        # (Not every entry writes into the table before it is frozen: votes, ends and results do not.)
        return old and any(r.applied > r.flushed for r in self._replicas.values())

    @property
    def _is_urgent(self) -> bool:
        return self.is_full or self._space.is_restricted or self._log.is_short

    def tick(self) -> None:
        """Start a flush if one is due or the disk is full, unless the previous one is still running."""
        is_idle = self._flush_task is None or self._flush_task.done()
        if is_idle and (self.due or self._driver.out_of_space):
            self._flush_task = self._driver.loop.create_task(self._maybe_flush(), name="flush")

    async def _maybe_flush(self) -> None:
        if self.due and not self.lock.locked():
            await self.flush(gives_way=not self._is_urgent)
        if self._driver.out_of_space:
            await self._maybe_leave_full_disk()

    async def flush(self, gives_way: bool = False) -> bool:
        """Flushes everything that is applied now; `gives_way`: to callers, until the next tables are full.

        False: no space; the log keeps all, and writes that add data are refused.
        """
        async with self.lock:
            began = self._driver.loop.time()
            segment = self._log.active_segment
            self._log_size_bytes = self._log.size_bytes
            # (Those that are held now: some may come, or go, meanwhile.)
            replicas = dict(self._replicas)
            tables = dict(self._tables)
            # Nothing in the log is kept for a shard that is not held here any more.
            flushed = dict.fromkeys(range(self._shards), NOT_HELD)
            replaced = dict(self.replaced)
            for shard, replica in replicas.items():
                if shard in replaced:
                    # Until the mark is durable, recovery needs the entry at that index to recognize a conflicting log.
                    flushed[shard] = replaced[shard] - 1
                    tables[shard].reset()
                elif replica.machine.torn_by is None:
                    flushed[shard] = replica.before_freeze()
                else:
                    flushed[shard] = replica.flushed
                    tables[shard].reset()
            rows: dict[Shard, Rows] = {}
            sizes = {shard: table.size_bytes for shard, table in tables.items()}
            for shard, replica in replicas.items():
                rows[shard] = list(tables[shard].freeze().items())
                rows[shard].extend(replica.local_rows())
            rows[NODE_ROWS] = self._node.rows()
            # Only the text is kept: the exception refers to this frame, and the cycle would keep the rows in memory.
            failure: str | None = None
            for part in _parts(rows, sizes, self.memtable_size_bytes // PARTS_MAX):
                try:
                    await self._store_worker.submit(self._commit, part, gives_way)
                except OutOfSpace as error:
                    failure = str(error)
                    continue  # The deletes of the other shards may make room for this part.
                except BaseException as error:
                    self._driver.fatal(error)
                    raise
                for shard in part:
                    if shard in replicas:
                        tables[shard].thaw(flushed=True)
                        index = replicas[shard].flushed if shard in replaced else flushed[shard]
                        replicas[shard].on_flushed(index, self._entries_retained)
            if failure is not None:
                for table in tables.values():
                    table.thaw(flushed=False)
                self._on_full(failure)
                return False
            self._node.on_flushed()
            self._flushed_at = self._driver.loop.time()
            self.durations.record(int((self._flushed_at - began) * 1_000_000))
            self.flushes += 1
            self._space.has_flush_failed = False
            uncut_bytes = self._log.size_bytes
            cut = await self._log_worker.submit(self._log.cut, flushed, segment)
            self._log_size_bytes -= max(0, uncut_bytes - self._log.size_bytes)
            self._unpin_log()
            logger.debug("flushed", rows=sum(len(part) for part in rows.values()), segments_cut=cut)
            return True

    def _unpin_log(self) -> None:
        """Write the entries of stalled shards again, so that the next flush can cut the log (invariant 31).

        A shard without a majority would otherwise make the log grow by everything that the other shards write.
        """
        pinning = [self._replicas[shard] for shard in self._log.pinned_by if shard in self._replicas]
        # Entries that are written behind a snapshot's mark would revive the log that the snapshot has replaced.
        stalled = [
            replica for replica in pinning if replica.applied == replica.flushed and not replica.installing
        ]
        size_bytes = sum(replica.raft.log.size_bytes_after(replica.flushed) for replica in stalled)
        room_bytes = (
            0
            if self._driver.out_of_space
            else min(self._space.storage.segment_size_bytes, self._log.room_bytes) // 2
        )
        self._space.is_log_pinned = bool(stalled) and size_bytes > room_bytes
        if not self._space.is_log_pinned:
            for replica in stalled:
                replica.raft.save_again(replica.flushed)
                self._driver.wake(replica.shard)

    def _commit(self, part: Mapping[Shard, Iterable[Change]], gives_way: bool) -> None:
        """Commit on the store's thread, and try once more if there is no space.

        A failed commit makes the pages that the previous one freed usable. A later retry would include the deletes that have
        arrived meanwhile, and the pages that they copy might never fit.
        """
        try:
            self._store.commit(
                {
                    shard: self._background.on_thread(part[shard], lambda: self._is_urgent or not gives_way)
                    for shard in part
                }
            )
        except OutOfSpace:
            self._store.commit(
                {shard: self._background.on_thread(part[shard], lambda: True) for shard in part}
            )

    # ---- a full disk ------------------------------------------------------------------------------------------------

    def _on_full(self, reason: str) -> None:
        self._space.has_flush_failed = True
        self._disk.release_ballast()
        self._retry_at = self._driver.loop.time() + FULL_RETRY_INTERVAL
        # Deletes shrink the tables, so entries are accepted for as long as the memory allows.
        if self._is_out_of_memory():
            self._driver.set_out_of_space(True, reason)

    def _is_out_of_memory(self) -> bool:
        return sum(table.size_bytes for table in self._tables.values()) >= 2 * self.memtable_size_bytes

    def on_space_wanted(self) -> None:
        """Try to make room on a full disk, unless an attempt is already running."""
        if self._space_task is None or self._space_task.done():
            self._space_task = self._driver.loop.create_task(self._make_room(), name="make room")

    async def _make_room(self) -> None:
        """Gives the ballast back, so that a flush can finish and the log be cut."""
        self._disk.release_ballast()
        is_too_soon = self._driver.loop.time() < self._retry_at  # (Blocked writes ask four times a second.)
        if (
            not is_too_soon
            and not self.lock.locked()
            and any(table.size_bytes for table in self._tables.values())
        ):
            await self.flush()

    async def _maybe_leave_full_disk(self) -> None:
        if self._driver.writing_blocked or (self._space.has_flush_failed and self._is_out_of_memory()):
            return
        if await self._log_worker.submit(self._log.reserve_spare):
            self._driver.set_out_of_space(False)

    async def close(self) -> None:
        """Cancel the attempt to make room. Call this after the final flush."""
        if self._space_task is not None:
            self._space_task.cancel()
            await asyncio.gather(self._space_task, return_exceptions=True)


def _parts(
    rows: Mapping[Shard, Rows], sizes: Mapping[Shard, int], size_bytes: int
) -> Iterator[Mapping[Shard, Iterable[Change]]]:
    """Whole shards, as many at a time as make up that size."""
    part: dict[Shard, Rows] = {}
    size = 0
    for shard, of_shard in rows.items():
        if size >= size_bytes and sizes.get(shard):
            yield part
            part = {}
            size = 0
        part[shard] = of_shard
        size += sizes.get(shard, 0)
    yield part
