"""Returns the store's free pages to the file system while the node serves (`kvctl node compact`).

The copy (`storage.store_copy`) advances in short steps on the store's thread, so flushes run between them.
"""

from __future__ import annotations

from collections.abc import Iterable

import structlog

from kvapi.v1 import cluster_pb2
from kvnode.errors import NoSpace, Unavailable
from kvnode.runtime.background import Background
from kvnode.runtime.driver import Driver
from kvnode.runtime.flusher import Flusher
from kvnode.runtime.space import Space, mib
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.runtime.worker import Worker
from kvnode.storage.disk import BALLAST_NAME, Disk
from kvnode.storage.store import Store
from kvnode.storage.store_copy import CopyFailed, Row

logger = structlog.get_logger(__name__)

STEP_SIZE_BYTES = 1024 * 1024
MARGIN_BYTES_MIN = 128 * 1024
COMPACTION_SHARE = 0.25
"""The share of the time that a compaction takes while the node serves requests."""


class Compaction:
    """Runs at most one compaction at a time, and remembers how the last one ended."""

    def __init__(
        self, driver: Driver, disk: Disk, store: Store, worker: Worker, space: Space, flusher: Flusher, background: Background
    ) -> None:
        self._disk = disk
        self._store = store
        self._worker = worker
        self._space = space
        self._flusher = flusher
        self._background = background
        self._tasks = BackgroundTasks(driver.loop, driver.fatal)
        self.status = cluster_pb2.CompactionStatus()

    def start(self) -> None:
        """Start a compaction, unless one is running.

        Raises:
            NoSpace: The file system has no room for the copy.
            Unavailable: The node is stopping.
        """
        if self.status.running:
            return
        if self._tasks.closed:
            raise Unavailable("the node is stopping; compact it after its restart")
        usage = self._store.usage()
        disk = self._disk.usage()
        needed_bytes = usage.used_bytes + self._margin_bytes()
        free_bytes = disk.free_bytes + disk.sizes.get(BALLAST_NAME, 0)
        if free_bytes < needed_bytes:
            raise NoSpace(
                f"a compaction needs {mib(needed_bytes)} for a copy of the store, but the file system has {mib(free_bytes)} "
                "free. Nothing was changed. Delete keys or other files first"
            )
        if disk.free_bytes < needed_bytes:
            self._disk.release_ballast()
        self.status = cluster_pb2.CompactionStatus(running=True, total_bytes=usage.used_bytes, before_bytes=usage.file_bytes)
        self._space.is_compacting = True
        self._tasks.start(self._run(), "compact the store")

    def _margin_bytes(self) -> int:
        """Return the free space that the copy must leave to flushes."""
        return max(MARGIN_BYTES_MIN, min(self._space.capacity.reserve_bytes, self._space.usage.used_bytes) // 4)

    def _pace(self, rows: Iterable[Row]) -> Iterable[Row]:
        return self._background.on_thread(rows, self._flusher.lock.locked)

    async def _run(self) -> None:
        status = self.status
        try:
            await self._worker.submit(self._store.begin_compaction)
            while (copied_bytes := await self._worker.submit(self._store.compact, STEP_SIZE_BYTES, self._pace)) is not None:
                status.copied_bytes = min(copied_bytes, status.total_bytes)
                if self._disk.usage().free_bytes < self._margin_bytes():
                    raise CopyFailed("the file system has filled up; delete keys or other files first")
        except CopyFailed as error:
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
        """Abandon a running compaction."""
        await self._tasks.stop()
