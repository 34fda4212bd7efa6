"""Lets followers that lag far behind catch up from the WAL on disk, instead of from a snapshot.

This module decides how much of the WAL the node retains for them, and reads the windows of entries that its
leaders ask for. `storage.wal_index` finds the entries, and `protocol.raft.leader` sends them. See
docs/protocols/storage.md#retained-segments.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import NamedTuple

import structlog

from kvnode.errors import Corrupt
from kvnode.protocol.raft import leader
from kvnode.protocol.raft.log import RaftLog
from kvnode.runtime.driver import Driver
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.runtime.worker import Worker
from kvnode.shard.replica import Replica
from kvnode.space.accounting import Space
from kvnode.space.capacity import retention_bytes
from kvnode.storage.disk import Disk, DiskFailed
from kvnode.storage.wal import Wal
from kvnode.storage.wal_index import Block, Span, read_block
from kvnode.types import Index, NodeName, Shard, Term

logger = structlog.get_logger(__name__)


class _Request(NamedTuple):
    """A leader's request for the window that contains the entry `wanted`."""

    replica: Replica
    peer: NodeName
    wanted: Index
    offset: Index
    offset_term: Term
    """The position at which the leader's log in memory begins. It is committed."""


@dataclass(eq=False, repr=False, kw_only=True)
class CatchUp(Subsystem):
    """Keeps the retained WAL segments within their budget, and reads entries for lagging followers."""

    ticks_while_idle = False

    size_bytes_max: int
    driver: Driver
    wal: Wal
    disk: Disk
    space: Space
    log_worker: Worker
    read_worker: Worker

    def __post_init__(self) -> None:
        self.entries_read = 0
        """The number of entries that were read for followers since the node started."""
        self._requests: list[_Request] = []
        self._tasks = BackgroundTasks(self.driver.loop, self.driver.fatal)
        self._trim_task: asyncio.Task[None] | None = None
        self._read_task: asyncio.Task[None] | None = None

    @property
    def retained_bytes(self) -> int:
        """The disk space of the retained segments at the last measurement."""
        return self.space.measured.disk_usage.retained_bytes

    def tick(self) -> None:
        """Tell the WAL what to retain, and delete the segments that exceed it."""
        space = self.space
        affordable_bytes = retention_bytes(
            space.measured.disk_usage, space.measured.capacity, space.layout, space.measured.used_bytes
        )
        self.wal.retention_bytes = 0 if space.report.is_full else min(self.size_bytes_max, affordable_bytes)
        self.wal.needed_after = {
            shard: replica.raft.needed_after for shard, replica in self.driver.replicas.items()
        }
        if self.wal.has_retained and (self._trim_task is None or self._trim_task.done()):
            self._trim_task = self._tasks.start(self._trim(), "delete retained WAL segments")

    async def _trim(self) -> None:
        # Each job deletes one file, so that WAL writes can run in between.
        while await self.log_worker.submit(self.wal.trim_retained):
            pass

    async def stop(self) -> None:
        """Cancel the reads. The next start deletes the retained segments."""
        await self._tasks.stop()

    def want_window(self, shard: Shard, peer: NodeName) -> None:
        """Read the next entries that a follower of the shard needs, and pass them to the shard's leader."""
        replica = self.driver.replicas[shard]
        progress = replica.raft.progress.get(peer)
        if progress is None:
            return
        log = replica.raft.log
        self._requests.append(
            _Request(replica, peer, min(progress.next, log.offset), log.offset, log.offset_term)
        )
        if self._read_task is None or self._read_task.done():
            self._read_task = self._tasks.start(self._read_all(), "read the WAL for followers")

    async def _read_all(self) -> None:
        """Serve the requests in rounds. The shards that a follower lags in usually need the same block."""
        while requests := self._requests:
            self._requests = []
            blocks: dict[Block, list[tuple[_Request, Span]]] = {}
            spans = await self.log_worker.submit(self._locate, requests)
            for request, span in zip(requests, spans, strict=True):
                if span is None:
                    self._deliver(request, None)
                else:
                    blocks.setdefault(span.block, []).append((request, span))
            for block, wanted in blocks.items():
                windows = await self.read_worker.submit(self._read, block, [span for _, span in wanted])
                for (request, _), window in zip(wanted, windows, strict=True):
                    self._deliver(request, window)

    def _locate(self, requests: list[_Request]) -> list[Span | None]:
        """Look the requests up in the WAL's index. This runs on the WAL thread, which owns the index."""
        return [
            self.wal.index_of(each.replica.shard).locate(each.wanted, each.offset, each.offset_term)
            for each in requests
        ]

    def _read(self, block: Block, spans: list[Span]) -> list[RaftLog | None]:
        """Return the window of each span, or None if it cannot be read. This runs on the read thread."""
        try:
            found = read_block(self.disk, block, spans)
        except (Corrupt, DiskFailed, OSError) as error:
            if not isinstance(error, FileNotFoundError):
                logger.warning(
                    "cannot read the WAL for a follower, so it gets a snapshot; check the disk",
                    error=str(error),
                )
            return [None] * len(spans)
        return [
            RaftLog(span.first - 1, span.previous_term, entries)
            for span, entries in zip(spans, found, strict=True)
        ]

    def _deliver(self, request: _Request, window: RaftLog | None) -> None:
        if window is not None:
            self.entries_read += window.last_index - window.offset
        leader.on_window_read(request.replica.raft, request.peer, request.wanted, window)
        self.driver.wake(request.replica.shard)
