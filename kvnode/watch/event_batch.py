"""What a watch is sent next of one shard, who has it, and how much of the event loop's time that may take."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from kvapi.v1 import kv_pb2
from kvnode import limits
from kvnode.shard.event_buffer import Event

TURN_US: Final = 4_000
"""What all watches of a node get of one turn of the event loop, so that heartbeats and writes pass. Work is counted, not timed:
the simulator then takes the same turns."""
VISIT_US = 3
ENCODE_US = 10
RESPONSE_US = 25
LOOK_US = 0.3
"""About what it takes to ask a reader, to encode an event, to send a response, and to pass over an event or a deleted row."""
LOOKS_MAX = 2_000
"""Events or rows that are looked at for one page."""


@dataclass(slots=True)
class Budget:
    """What is left of a turn."""

    left_us: float = TURN_US


@dataclass(slots=True, eq=False)
class EventBatch:
    """A serialized `WatchResponse` without what differs from one caller, and one moment, to the next: protobuf joins messages
    by concatenation, so the page is encoded once for all who get it."""

    data: bytes
    count: int = 0
    """Its events or rows."""
    events: Sequence[Event] = ()
    """Those that were applied on this node."""
    was_sent: bool = False


class Reader(Protocol):
    """Where the pages of one watch in one shard come from: a `Watcher`, or a `Relay`."""

    @property
    def has_news(self) -> bool:
        """Whether `read` has something to do. When that comes about the reader says so."""

    def read(self, budget: Budget) -> EventBatch | None:
        """The next page; None: not yet. Raises `KvnodeError` where the watch cannot go on."""

    def mark(self) -> EventBatch | None:
        """What has been read so far, as a MARK."""

    def describe(self, page: EventBatch, head: kv_pb2.WatchResponse) -> None:
        """Adds what holds for the page now, right after it was read."""

    def close(self) -> None:
        """Nobody reads any more."""


def is_full(count: int, size_bytes: int) -> bool:
    """Whether a page of `count` events ends before the next one, with which it would have that size."""
    return count >= limits.WATCH_PAGE_EVENTS_MAX or (
        count > 0 and size_bytes > limits.WATCH_PAGE_SIZE_BYTES_MAX
    )
