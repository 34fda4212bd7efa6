"""Flushes the memtables to the store and truncates the WAL. Also frees space when the disk is full.

All shards are frozen at the same moment, each at its applied index. Each shard is committed in one synced
transaction with everything that this index implies. Only then may the WAL drop its records (invariant 14,
docs/protocols/storage.md). Only small shards share a transaction, because the WAL's fsyncs queue behind any
large write to the disk.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol

import structlog

from kvcommon.histogram import Histogram
from kvnode import limits
from kvnode.memory_budget import MemoryBudget
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.runtime.driver import Driver
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.pacer import Pacer
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.runtime.worker import Worker
from kvnode.runtime.write_throttle import allowed_bytes_per_s
from kvnode.shard.pending_rows import FlushRow, encode_rows
from kvnode.shard.replica import Replica
from kvnode.space.accounting import Space
from kvnode.storage.disk import Disk, OutOfSpace, release_retained
from kvnode.storage.live_records import NODE_ROWS
from kvnode.storage.memtable import Table
from kvnode.storage.store import Store
from kvnode.storage.wal import Wal
from kvnode.types import Index, Seconds, Shard

logger = structlog.get_logger(__name__)

FULL_RETRY_INTERVAL: Seconds = 1.0
"""The delay before a flush that found no space is retried. Each attempt costs event loop time."""

SHORT_INTERVAL: Seconds = 1.0
"""The flush interval while space is short. Deletes free nothing until a flush."""

PARTS_MAX = 32
"""The approximate maximum number of transactions into which a flush of full memtables is split."""

PAUSE_SIZE_BYTES_MIN = 32 * 1024 * 1024
"""Applying pauses while the active memtables have twice their size limit, and at least this size if the
node's memory allows it.

Writes are throttled once the unflushed rows are halfway from the size limit to that size. With its log entry
and its dirty page, a small row takes about three times the memory that it counts as.
"""

RATE_MEMORY = 0.75
"""The weight that earlier transactions keep in the measured flush rate when another one ends."""

STEP_PAGES = 4
"""The pages that steps may write for each row of a flush. Theirs are mostly adjacent, and so cost less."""
STEPS_SIZE_BYTES_MAX = 32 * 1024 * 1024
"""The size up to which the steps between two transactions of a flush grow. They are held in memory."""

NO_REPLICA = 1 << 62
"""The flushed index for a shard without a replica here, which lets the WAL drop all its entries."""

Rows = list[FlushRow]


class NodeState(Protocol):
    """The node's own state that each flush includes, implemented by `ClusterEventLog`."""

    def rows(self) -> Rows: ...
    def on_flushed(self) -> None: ...


class Follower(Protocol):
    """A copy of the shards that follows their flushes, implemented by `resharding.copy`."""

    def add(self, shard: Shard, changes: Mapping[bytes, bytes | None]) -> None: ...
    async def keep_up(self) -> None: ...


@dataclass(eq=False, repr=False)
class Flusher(Subsystem):
    """Runs one flush at a time. Snapshots take `lock` to exclude flushes."""

    ticks_while_idle = False

    _driver: Driver
    _replicas: Mapping[Shard, Replica]
    _tables: Mapping[Shard, Table]
    _log: Wal
    _store: Store
    _disk: Disk
    _log_worker: Worker
    _store_worker: Worker
    memtable_size_bytes_max: int
    interval: Seconds
    """The settings for the memtable size and age that trigger a flush. Both may be changed at any time."""
    _entries_retained: int
    _node: NodeState
    _shards: int
    """The number of shards in the cluster."""
    _pacer: Pacer
    _space: Space
    _memory: MemoryBudget

    def __post_init__(self) -> None:
        self._retry_at: Seconds = 0.0
        self.lock = asyncio.Lock()
        self.follower: Follower | None = None
        self.replaced: dict[Shard, Index] = {}
        """The last index of each snapshot that is in the store but that its replica has not loaded yet."""
        self._flushed_at = self._driver.loop.time()
        self._written_bytes = -self._log.size_bytes
        """The value of `Wal.written_bytes` when the last flush began."""
        self.durations = Histogram()
        """The durations of successful flushes in microseconds, with pacing but without WAL truncation."""
        self._is_near_pause = False
        self._dirty_share = 0.0
        """The fraction of the memory for changed pages that the next flush needs in one transaction."""
        self._committed_bytes = 0.0
        self._committing: Seconds = 0.0
        """The decaying sums of the size and the duration of the transactions that were not paced."""
        self._committing_rows = 0
        """The number of rows in the transaction that the store thread is committing, or is about to."""
        self._tasks = BackgroundTasks(self._driver.loop, self._driver.fatal)
        self._flush_task: asyncio.Task[None] | None = None
        self._fatal_error: BaseException | None = None
        """The error of a flush that has left the tables frozen. Later flushes raise it too."""
        self._space_task: asyncio.Task[None] | None = None

    @property
    def memtable_size_bytes(self) -> int:
        """The size at which the memtables are flushed."""
        return min(self.memtable_size_bytes_max, self._memory.memtable_bytes // 2)

    @property
    def _memtable_bytes(self) -> int:
        # Copy the tables, because the store thread calls this while the event loop may add a replica.
        return sum(table.size_bytes for table in list(self._tables.values()))

    @property
    def is_full(self) -> bool:
        """True if the memtables have reached their size limit. Any thread may read this."""
        return self._memtable_bytes >= self.memtable_size_bytes or self._dirty_share >= 1 / 2

    @property
    def is_behind(self) -> bool:
        """True if writes may soon have to wait for a flush. Any thread may read this."""
        return self.is_full or self._is_near_pause

    @property
    def due(self) -> bool:
        """True if a flush should start. This is False for a while after a flush has found no space."""
        if self._driver.loop.time() < self._retry_at:
            return False
        layout = self._space.layout
        logged_bytes = self._log.written_bytes - self._written_bytes
        if self.is_full or self._space.has_flush_failed or self._space.wants_flush():
            return True
        if logged_bytes >= max(layout.log_bytes, layout.segment_bytes):  # A start would have to read it all.
            return True
        age = self._driver.loop.time() - self._flushed_at
        # Only a flush tells the WAL that a snapshot has replaced entries.
        is_short = self._space.is_full or self._log.live_bytes > layout.log_bytes
        old = age >= (min(self.interval, SHORT_INTERVAL) if is_short else self.interval)
        # The node's own records fill the WAL even if it is idle.
        if old and logged_bytes >= layout.segment_bytes:
            return True
        # Compare indexes, not sizes: transaction votes, outcomes and results reach the memtable only when it
        # is frozen.
        return old and any(r.applied > r.flushed or r.has_obsolete_rows for r in self._replicas.values())

    @property
    def _is_urgent(self) -> bool:
        return self.is_behind or self._space.is_restricted

    def step_bytes(self, writers: int = 1) -> int:
        """Return the size of a step for each of `writers` snapshots or sweeps.

        Steps and the transactions of a flush take turns on the store thread. The steps grow with the
        transaction, so that neither starves the other on a slow disk.
        """
        turn_bytes = min(self._committing_rows * STEP_PAGES * self._space.page_bytes, STEPS_SIZE_BYTES_MAX)
        turn_bytes = min(turn_bytes, self._memory.dirty_pages_bytes // 4)
        return min(
            max(turn_bytes // writers, limits.SNAPSHOT_STEP_SIZE_BYTES), self._space.measured.step_bytes_max
        )

    def on_cluster_map(self, cluster_map: ClusterMap) -> None:
        """Follow the number of shards."""
        self._shards = len(cluster_map.shards)

    def tick(self) -> None:
        """Start a flush if one is due or the disk is full, unless the previous one is still running."""
        self._limit_writes()
        is_idle = self._flush_task is None or self._flush_task.done()
        if is_idle and (self.due or self._driver.out_of_space):
            self._flush_task = self._tasks.start(self._maybe_flush(), "flush")

    def _limit_writes(self) -> None:
        """Throttle writes while the flushes fall behind, and pause applying if that is not enough."""
        pause_bytes = min(
            max(2 * self.memtable_size_bytes, PAUSE_SIZE_BYTES_MIN), self._memory.memtable_bytes
        )
        throttle_bytes = (self.memtable_size_bytes + pause_bytes) // 2
        unflushed_bytes = sum(table.unflushed_bytes for table in self._tables.values())
        excess = (unflushed_bytes - throttle_bytes) / (pause_bytes - throttle_bytes)
        self._dirty_share = self._measure_dirty_share()
        # Eventual writes are rejected once their part of the WAL is full, and rejections starve the flush.
        eventual_share = self._space.log.eventual_bytes / self._space.layout.eventual_bytes
        excess = max(excess, 4 * max(self._dirty_share, eventual_share) - 3)
        # After a failed flush, only the entries that delete can free disk space for the next one.
        can_flush = not self._space.has_flush_failed
        flush_bytes_per_s = self._committed_bytes / self._committing if self._committing and can_flush else 0
        self._driver.throttle.bytes_per_s = allowed_bytes_per_s(flush_bytes_per_s, excess)
        self._is_near_pause = excess > 0 or self._space.is_log_half_full()
        must_pause = self._memtable_bytes >= pause_bytes or self._dirty_share >= 1
        self._driver.pause_applying(must_pause and can_flush)

    def _measure_dirty_share(self) -> float:
        """Assume that each row changes another page, as random keys do in a large store."""
        usage = self._space.measured.usage
        if usage.used_bytes <= self._memory.dirty_pages_bytes:
            return 0.0
        rows = max(map(len, self._tables.values()), default=0)
        return rows * usage.page_bytes / self._memory.dirty_pages_bytes

    async def _maybe_flush(self) -> None:
        if self.due and not self.lock.locked():
            await self.flush(paced=not self._is_urgent)
        if self._driver.out_of_space:
            await self._maybe_leave_full_disk()

    async def flush(self, paced: bool = False) -> bool:
        """Flush everything that has been applied, and truncate the WAL.

        Args:
            paced: Yield to client requests until the flush becomes urgent.

        Returns:
            False if there was no space. The WAL then keeps what is unflushed, and writes that add data are
            rejected.
        """
        async with self.lock:
            if self._fatal_error is not None:
                raise self._fatal_error
            began = self._driver.loop.time()
            # The worker keeps the order, so all records that are created from now on follow this mark.
            self._log_worker.submit(self._log.begin_flush)
            self._written_bytes = self._log.written_bytes
            eventual_bytes = self._space.log.eventual_bytes
            # Copy both, because replicas may be added or removed during the flush.
            replicas = dict(self._replicas)
            tables = dict(self._tables)
            # The WAL keeps nothing for a shard that no longer has a replica here.
            flushed = dict.fromkeys([*range(self._shards), NODE_ROWS], NO_REPLICA)
            replaced = dict(self.replaced)
            for shard, replica in replicas.items():
                if shard in replaced:
                    # Until the snapshot marker is durable, recovery needs the entry at the snapshot's index
                    # to recognize a conflicting log.
                    flushed[shard] = replaced[shard] - 1
                    tables[shard].reset()
                elif replica.machine.rows.corruption is None:
                    flushed[shard] = replica.before_freeze()
                else:
                    flushed[shard] = replica.flushed
                    tables[shard].reset()
            rows: dict[Shard, Rows] = {}
            sizes = {shard: table.size_bytes for shard, table in tables.items()}
            for shard, replica in replicas.items():
                rows[shard] = self._freeze(shard, tables[shard])
                rows[shard].extend(replica.local_rows())
            self._dirty_share = 0.0
            rows[NODE_ROWS] = self._node.rows()
            count = sum(map(len, rows.values()))
            tails_bytes = self._memory.log_tails_bytes // 2
            # Keep only the text. The exception refers to this frame, and that cycle would retain the rows.
            failure: str | None = None
            for part in _split_transactions(rows, sizes, self.memtable_size_bytes // PARTS_MAX):
                part_began = self._driver.loop.time()
                is_measured = not paced or self._is_urgent
                self._committing_rows = sum(len(rows[shard]) for shard in part)
                try:
                    await self._store_worker.submit(self._commit, part, paced)
                except OutOfSpace as error:
                    failure = str(error)
                    flushed = {shard: index for shard, index in flushed.items() if shard not in part}
                    continue  # The deletes of the other shards may free disk space for this part.
                except BaseException as error:
                    self._fatal_error = error
                    self._driver.fatal(error)
                    raise
                finally:
                    self._committing_rows = 0
                if is_measured:
                    self._on_committed(sum(sizes.get(shard, 0) for shard in part), part_began)
                for shard in part:
                    rows[shard].clear()  # On a slow disk, the other shards may take a minute.
                    if shard in replicas:
                        tables[shard].thaw(flushed=True)
                        index = replicas[shard].flushed if shard in replaced else flushed[shard]
                        replicas[shard].on_flushed(
                            index, self._entries_retained, tails_bytes // len(replicas), tails_bytes
                        )
            if failure is not None:
                for table in tables.values():
                    table.thaw(flushed=False)
                self._on_full(failure)
                await self._log_worker.submit(self._log.truncate, flushed)
                return False
            self._node.on_flushed()
            self._flushed_at = self._driver.loop.time()
            self.durations.record(int((self._flushed_at - began) * 1_000_000))
            self._space.has_flush_failed = False
            self._space.log.eventual_bytes -= eventual_bytes
            cut = await self._log_worker.submit(self._log.truncate, flushed)
            logger.debug("flushed", rows=count, segments_cut=cut)
            if self.follower is not None:
                await self.follower.keep_up()
            return True

    def _freeze(self, shard: Shard, table: Table) -> Rows:
        frozen = table.freeze()
        if self.follower is not None:
            self.follower.add(shard, frozen)
        return list(frozen.items())

    def _on_committed(self, size_bytes: int, began: Seconds) -> None:
        if size_bytes < self.memtable_size_bytes // PARTS_MAX:
            return  # The duration of a small transaction is that of its syncs.
        self._committed_bytes = self._committed_bytes * RATE_MEMORY + size_bytes
        self._committing = self._committing * RATE_MEMORY + self._driver.loop.time() - began

    def _commit(self, part: Mapping[Shard, Rows], paced: bool) -> None:
        """Commit on the store thread, and retry once immediately if there is no space.

        A failed commit makes the pages that the previous commit freed usable. A later retry would include the
        deletes that have arrived meanwhile, and the pages that they copy might never fit.
        """

        def commit(is_urgent: Callable[[], bool]) -> None:
            self._store.commit(
                {shard: self._pacer.on_thread(encode_rows(part[shard]), is_urgent) for shard in part}
            )

        try:
            commit(lambda: self._is_urgent or not paced)
        except OutOfSpace:
            release_retained(self._disk)
            commit(lambda: True)

    # ---- a full disk ---------------------------------------------------------------------------------------

    def _on_full(self, reason: str) -> None:
        self._space.on_flush_failed()
        self._disk.release_ballast()
        self._retry_at = self._driver.loop.time() + FULL_RETRY_INTERVAL
        # Deletes free disk space, so keep accepting entries for as long as memory allows.
        if self._is_out_of_memory():
            self._driver.set_out_of_space(True, reason)

    def _is_out_of_memory(self) -> bool:
        return self._memtable_bytes >= 2 * self.memtable_size_bytes or (
            self._space.log.applied_bytes() >= 3 * self._space.layout.log_bytes // 4
        )

    def on_space_wanted(self) -> None:
        """Try to free space on a full disk, unless an attempt is already running."""
        if self._space_task is None or self._space_task.done():
            self._space_task = self._tasks.start(self._free_disk_space(), "make room")

    async def _free_disk_space(self) -> None:
        """Release the ballast, so that a flush can finish and truncate the WAL."""
        self._disk.release_ballast()
        # Blocked writes trigger this four times a second.
        is_too_soon = self._driver.loop.time() < self._retry_at
        if not is_too_soon and not self.lock.locked() and self._memtable_bytes:
            await self.flush()

    async def _maybe_leave_full_disk(self) -> None:
        if self._driver.writing_blocked or (self._space.has_flush_failed and self._is_out_of_memory()):
            return
        with suppress(OutOfSpace):
            await self._log_worker.submit(self._log.check_writable)
            self._driver.set_out_of_space(False)

    async def close(self) -> None:
        """Cancel the attempt to free disk space. Call this after the final flush."""
        if self._space_task is not None:
            self._space_task.cancel()
            await asyncio.gather(self._space_task, return_exceptions=True)


def _split_transactions(
    rows: Mapping[Shard, Rows], sizes: Mapping[Shard, int], size_bytes: int
) -> Iterator[Mapping[Shard, Rows]]:
    """Split the rows into groups of whole shards. A group ends once it has reached `size_bytes`."""
    part: dict[Shard, Rows] = {}
    size = 0
    for shard, shard_rows in rows.items():
        if size >= size_bytes and sizes.get(shard):
            yield part
            part = {}
            size = 0
        part[shard] = shard_rows
        size += sizes.get(shard, 0)
    yield part
