"""Reclaims the space of deleted rows while the node serves.

A *repack* turns partly empty pages into free pages inside the store's file. A full node starts one by itself.
A *compaction* (`kvctl node compact`) returns the free pages to the file system by making a copy
(`storage.store_copy`). Both advance in short steps on the store thread, so flushes can run between the steps.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass

import structlog

from kvapi.v1 import cluster_pb2
from kvnode.errors import NoSpace, Unavailable
from kvnode.runtime.driver import Driver
from kvnode.runtime.flusher import Flusher
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.pacer import Pacer
from kvnode.runtime.sweeper import Sweeper
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.runtime.worker import Worker
from kvnode.space.accounting import Space
from kvnode.space.capacity import mib
from kvnode.storage.disk import BALLAST_NAME, Disk, OutOfSpace, release_retained
from kvnode.storage.store import Store
from kvnode.storage.store_copy import CopyFailed, Row

logger = structlog.get_logger(__name__)

STEP_SIZE_BYTES = 1024 * 1024
REPACK_STEP_SIZE_BYTES_MIN = 32 * 1024
REPACK_RETRY_INTERVAL_S = 1.0
MARGIN_BYTES_MIN = 128 * 1024
COMPACTION_SHARE = 0.25
"""The fraction of the time that a compaction may use while the node serves requests."""


@dataclass(eq=False, repr=False)
class Compaction(Subsystem):
    """Runs at most one compaction and one repack at a time, and keeps the last compaction's status."""

    ticks_while_idle = False

    _driver: Driver
    _disk: Disk
    _store: Store
    _worker: Worker
    _space: Space
    _flusher: Flusher
    _sweeper: Sweeper
    _pacer: Pacer

    def __post_init__(self) -> None:
        self._tasks = BackgroundTasks(self._driver.loop, self._driver.fatal)
        self._repack_lock = asyncio.Lock()
        self._repack_task: asyncio.Task[None] | None = None
        self._repack_position = b""
        """The position of a repack that is running or was interrupted."""
        self.status = cluster_pb2.CompactionStatus()

    def tick(self) -> None:
        """Start a repack if the node is full and rows were deleted."""
        is_running = self._repack_task is not None and not self._repack_task.done()
        if self._space.is_full and not is_running and self._is_repack_due():
            self._repack_task = self._tasks.start(self._repack_in_background(), "repack the store")

    def _is_repack_due(self) -> bool:
        return bool(self._repack_position) or self._store.may_be_sparse

    async def _repack_in_background(self) -> None:
        await self._repack()
        await asyncio.sleep(REPACK_RETRY_INTERVAL_S)

    async def _repack(self) -> None:
        """Repack the store up to its end, or until a step does not fit or would grow the file."""
        async with self._repack_lock:
            # While an old reader exists, freed pages cannot be reused, so each step would grow the file.
            while self._is_repack_due() and not self._store.usage().has_old_reader:
                size_bytes = min(
                    max(self._space.measured.capacity.reserve_bytes // 32, REPACK_STEP_SIZE_BYTES_MIN),
                    STEP_SIZE_BYTES,
                )
                try:
                    position = await self._worker.submit(
                        self._store.repack, self._repack_position, size_bytes, self._pace
                    )
                except OutOfSpace:
                    # A non-empty position keeps the repack due even if its first step failed.
                    self._repack_position = self._repack_position or b"\0"
                    return
                self._repack_position = position
                if not position:
                    logger.info("repacked", used_bytes=self._store.usage().used_bytes)
                    return

    def compact(self) -> None:
        """Start a compaction, unless one is running.

        Raises:
            NoSpace: The file system has no space for the copy.
            Unavailable: The node is stopping.
        """
        if self.status.running:
            return
        if self._tasks.closed:
            raise Unavailable("the node is stopping; compact it after its restart")
        if not self._is_repack_due() and not self._store.shards_with_inactive_rows:
            self._ensure_disk_space()
        usage = self._store.usage()
        self.status = cluster_pb2.CompactionStatus(
            running=True, total_bytes=usage.used_bytes, before_bytes=usage.file_bytes
        )
        self._space.is_compacting = True
        self._tasks.start(self._run(), "compact the store")

    def _ensure_disk_space(self) -> None:
        """Release the ballast if the copy needs its space. Raise `NoSpace` if that is not enough."""
        needed_bytes = self._store.usage().used_bytes + self._margin_bytes()
        disk = self._disk.usage()
        spare_bytes = disk.free_bytes + disk.retained_bytes
        free_bytes = spare_bytes + disk.sizes.get(BALLAST_NAME, 0)
        if free_bytes < needed_bytes:
            raise NoSpace(
                f"a compaction needs {mib(needed_bytes)} for a copy of the store, but the file system has "
                f"{mib(free_bytes)} free. Nothing was changed. Delete other files, or enlarge the file "
                "system. Deleting keys makes the copy smaller, and new writes reuse their space without a "
                "compaction"
            )
        if spare_bytes < needed_bytes:
            self._disk.release_ballast()

    async def _has_free(self, size_bytes: int) -> bool:
        """Return True if this much space is free. Release the retained WAL unless a step fits as well."""
        disk = self._disk.usage()
        if disk.retained_bytes and disk.free_bytes < size_bytes + 2 * STEP_SIZE_BYTES:
            await self._worker.submit(release_retained, self._disk)
            disk = self._disk.usage()
        return disk.free_bytes >= size_bytes

    def _margin_bytes(self) -> int:
        """Return the free space that the copy must leave to flushes."""
        return max(
            MARGIN_BYTES_MIN,
            min(self._space.measured.capacity.reserve_bytes, self._space.measured.usage.used_bytes) // 4,
        )

    def _pace(self, rows: Iterable[Row]) -> Iterable[Row]:
        return self._pacer.on_thread(rows, self._flusher.lock.locked)

    async def _run(self) -> None:
        status = self.status
        try:
            await self._sweeper.finish()  # Each of its steps would abort the copy.
            try:
                self._ensure_disk_space()
            except NoSpace:
                await self._repack()  # Partly empty pages count as in use, but the copy will not have them.
                self._ensure_disk_space()
            await self._has_free(self._store.usage().used_bytes + self._margin_bytes())
            await self._worker.submit(self._store.begin_compaction)
            while (
                copied_bytes := await self._worker.submit(self._store.compact, STEP_SIZE_BYTES, self._pace)
            ) is not None:
                status.copied_bytes = min(copied_bytes, status.total_bytes)
                if not await self._has_free(self._margin_bytes()):
                    raise CopyFailed("the file system has filled up; delete keys or other files first")
        except (CopyFailed, NoSpace) as error:
            status.error = f"the compaction was abandoned, and the store is unchanged: {error}"
            logger.warning("compaction abandoned", error=str(error))
        else:
            status.copied_bytes = status.total_bytes
            logger.info("compacted", before_bytes=status.before_bytes, after_bytes=self._store.size_bytes)
        finally:
            discarded = self._worker.submit(self._store.discard_compaction)
        await discarded
        self._space.is_compacting = False
        status.running = False

    async def stop(self) -> None:
        """Abandon a running compaction or repack."""
        await self._tasks.stop()
