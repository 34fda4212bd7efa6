"""Batches of watch events, the interface of their sources, and the time budget for producing them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from kvapi.v1 import kv_pb2
from kvnode import limits
from kvnode.shard.event_buffer import Event

ITERATION_BUDGET_US: Final = 4_000
"""The microseconds that all watches may use per loop iteration, so that heartbeats and writes proceed.

The cost is estimated instead of measured, so that the simulator schedules the work the same way.
"""
VISIT_US = 3
ENCODE_US = 10
RESPONSE_US = 25
SKIP_US = 0.3
"""The estimated microseconds to poll a reader, encode an event, send a response, and skip an event or row."""
EXAMINED_PER_BATCH_MAX = 2_000
"""The maximum number of events or rows that are examined for one batch."""


@dataclass(slots=True)
class Budget:
    """The time that watches may still use in this loop iteration."""

    left_us: float = ITERATION_BUDGET_US


@dataclass(slots=True, eq=False)
class EventBatch:
    """A serialized `WatchResponse` without the fields that vary by client or over time.

    Protobuf merges concatenated messages, so a batch is encoded once for all its receivers, and the varying
    fields are appended for each one.
    """

    data: bytes
    count: int = 0
    """The number of events or rows."""
    events: Sequence[Event] = ()
    """The events, if they were applied on this node."""
    was_sent: bool = False


class Reader(Protocol):
    """The source of batches for one watch in one shard: a `Watcher` or a `WatchProxy`."""

    @property
    def token(self) -> bytes:
        """The resume token after the last response that was read, or empty before the first one."""

    @property
    def is_readable(self) -> bool:
        """True if `read` has work to do. The reader calls its `wake` callback when this becomes true."""

    def read(self, budget: Budget) -> EventBatch | None:
        """Return the next batch, or None if none is ready. Raise `KvnodeError` if the watch must end."""

    def progress(self) -> EventBatch | None:
        """Return a progress notification for the position that has been read, if there is one."""

    def describe(self, batch: EventBatch, header: kv_pb2.WatchResponse) -> None:
        """Add the fields that vary over time to `header`. Call this right after reading the batch."""

    def close(self) -> None:
        """Release the reader's resources."""


def is_full(count: int, size_bytes: int) -> bool:
    """Return True if a batch of `count` events is too full for one that would bring it to `size_bytes`."""
    return count >= limits.WATCH_PAGE_EVENTS_MAX or (
        count > 0 and size_bytes > limits.WATCH_PAGE_SIZE_BYTES_MAX
    )
