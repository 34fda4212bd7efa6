"""Records in the data directory that peers have accepted it, or that it is stale (invariant 22)."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import structlog

from kvnode.errors import StaleDataDir
from kvnode.runtime.driver import Driver
from kvnode.runtime.incarnations import Standing
from kvnode.runtime.wal_replay import STANDING_RECORD
from kvnode.runtime.worker import Worker
from kvnode.storage.records import NodeRecord
from kvnode.storage.wal import Wal
from kvnode.types import Seconds

logger = structlog.get_logger(__name__)

RECORD_WAIT_MAX: Seconds = 5.0
"""The longest time for which a hanging disk delays the exit of a stale node."""
REASON_LENGTH_MAX = 1000
"""The characters of an error that are stored. The error may come from a peer."""


@dataclass(eq=False, repr=False, kw_only=True)
class StandingRecorder:
    """Persists this node's `Standing`, and stops the node if its data directory is stale."""

    driver: Driver
    wal: Wal
    log_worker: Worker
    generation: int
    incarnation: int
    accepted: int
    """The durable `Standing.accepted`. If a higher one were announced, a crash would look like a copy."""

    def __post_init__(self) -> None:
        self.is_stale = False
        self._is_accepted = False

    def on_accepted(self) -> None:
        """Record that a peer has accepted this incarnation."""
        if not self._is_accepted:
            self._is_accepted = True
            record = NodeRecord(STANDING_RECORD, Standing(self.incarnation).encode())
            self.driver.write_node_record(record).add_done_callback(self._on_durable)

    def _on_durable(self, _: asyncio.Future[None]) -> None:
        self.accepted = self.incarnation

    def on_stale(self, error: StaleDataDir) -> None:
        """Stop voting and acknowledging at once, make later starts fail, and end the node with `error`.

        A supervisor will restart the node, and by then the peer that had the proof may be gone.
        """
        if self.is_stale:
            return
        self.is_stale = True
        self.driver.stop()
        timeout = self.driver.loop.call_later(RECORD_WAIT_MAX, self.driver.fatal, error)

        def on_written(write: asyncio.Future[None]) -> None:
            timeout.cancel()
            if not write.cancelled() and (failure := write.exception()):
                logger.error("cannot mark the data directory as stale", error=str(failure))
            self.driver.fatal(error)

        standing = Standing(self.accepted, error.message[:REASON_LENGTH_MAX], self.generation)
        records = [NodeRecord(STANDING_RECORD, standing.encode())]
        self.log_worker.submit(self.wal.write, records).add_done_callback(on_written)
