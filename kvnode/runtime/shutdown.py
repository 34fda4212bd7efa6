"""The last steps of a node that serves nobody any more: log, flush, the clock's bound, connections, files; each in time."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable
from typing import TYPE_CHECKING

import structlog

from kvnode.runtime.wal_replay import clock_record
from kvnode.storage.disk import OutOfSpace
from kvnode.types import Seconds

if TYPE_CHECKING:
    from kvnode.node import Node

logger = structlog.get_logger(__name__)

SEAL_MAX: Seconds = 0.2
"""What is kept of a stop's time for the clock's last word."""


async def close(node: Node, until: Seconds) -> bool:
    """Whether all is flushed and closed by `until`."""
    done = await _in_time(node.driver.drained(), until, "the log hangs: unacknowledged writes may be lost")
    # (What comes after the flush is small, and worth more: else the next start's clock is seconds ahead.)
    done = done and await _in_time(
        _flush(node), until - SEAL_MAX, "not flushed: the next start replays the log"
    )
    node.driver.stop()
    done = await _in_time(_seal_clock(node), until, "the next start's clock is seconds ahead") and done
    await _in_time(node.transport.close(), until, "connections to peers are not closed")
    if done:
        node.ports.log_worker.close()
        node.ports.store_worker.close()
        node.log.close()
        node.store.close()
    return done


async def _flush(node: Node) -> None:
    await node.snapshots.stop()
    await node.flusher.flush()
    await node.flusher.stop()


async def _seal_clock(node: Node) -> None:
    last_word = clock_record(node.clock.seal())
    with contextlib.suppress(OutOfSpace):
        await node.ports.log_worker.submit(node.log.write, [last_word])


async def _in_time(step: Awaitable[object], until: Seconds, otherwise: str) -> bool:
    """Whether a step of the stop was done by then; if not it goes on, and ends with the process."""
    task = asyncio.ensure_future(step)
    finished, _ = await asyncio.wait((task,), timeout=max(0.0, until - asyncio.get_running_loop().time()))
    if not finished:
        logger.warning(f"not enough time for a clean stop: {otherwise}")
        return False
    await task
    return True
