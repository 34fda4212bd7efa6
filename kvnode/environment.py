"""The interface between a node and the outside world."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from kvnode.memory_budget import AMPLE_BYTES
from kvnode.observability.recorder import Later
from kvnode.observability.stages import Clock
from kvnode.observability.tracing import Tracing
from kvnode.peer.transport import Transport
from kvnode.runtime.worker import Worker
from kvnode.storage.disk import Disk
from kvnode.storage.io_budget import IoBudget
from kvnode.storage.records import Record
from kvnode.storage.store import Store
from kvnode.types import Extent, Seconds


@dataclass(frozen=True, slots=True)
class Environment:
    """All sources of I/O, time and randomness of a node.

    `kvnode.process.daemon` provides the real ones, and the simulator provides deterministic ones.
    """

    loop: asyncio.AbstractEventLoop
    disk: Disk
    store: Store
    log_worker: Worker
    """The thread that writes and syncs the WAL."""
    store_worker: Worker
    """The thread that commits to the store."""
    catch_up_worker: Worker
    """The thread that reads the WAL for lagging followers. It changes nothing, so no stop waits for it."""
    password_worker: Worker
    """The thread that hashes passwords. No stop waits for it either."""
    load_pages: Callable[[list[Extent]], asyncio.Future[None]]
    """Reads pages of the store into the page cache. No stop waits for it either."""
    transport: Transport
    wall_ms: Callable[[], int]
    """Returns the wall clock in Unix milliseconds."""
    rng: random.Random
    """The source of jitter and of public ids. Its output reveals its state."""
    secrets: random.Random
    """The source of salts, and of ids that clients must not be able to guess."""
    new_uid: Callable[[], str]
    """Returns an id for a new data directory."""
    on_fatal: Callable[[BaseException], None]
    """Ends the process after an error. The node acknowledges nothing after this call."""
    on_removed: Callable[[], None]
    """Ends the process after the cluster has removed this node."""
    tracing: Tracing | None = None
    """The exporter of spans, or None to export nothing."""
    stage_clock: Clock = lambda: 0.0
    """Returns the seconds with which request stages and disk writes are timed."""
    precise_clock: Clock | None = None
    """Returns the seconds with which round trips are timed, if the event loop's clock is too coarse."""
    call_later: Later | None = None
    """Schedules the deferred work of the telemetry. The simulator schedules none."""
    watch_replay: Callable[[Iterator[Record]], Iterator[Record]] = iter
    """Wraps the records of the WAL during recovery, so that the process can report its progress."""
    monotonic: Callable[[], Seconds] | None = None
    """Returns the exact monotonic time, if the event loop caches its own time for a whole iteration."""
    cpu_time: Clock = lambda: 0.0
    """Returns the CPU seconds that the calling thread has used."""
    memory_bytes: int = AMPLE_BYTES
    """The memory that the system offers to the node."""
    io_budget: IoBudget = field(default_factory=IoBudget)
    """The budget that the store shares with the node's other background work."""
