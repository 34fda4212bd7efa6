"""The rows of a shard as they were at one index, read in pages while writes go on.

No read transaction stays open, and the store keeps no old versions: a row that is written before the scan has come to it is
taken from that write's event, which has what the key held before.

Invariant: each key that existed at `index` comes once, as it was then, and no other. A key below `_next` has come; of the
others, those whose first write behind `index` is at or before `_seen`.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from kvapi.v1 import kv_pb2
from kvnode.shard.event_buffer import behind
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.version import Version
from kvnode.types import Index
from kvnode.watch.event_batch import ENCODE_US, LOOKS_MAX, VISIT_US, Budget, is_full
from kvnode.watch.filter import Filter


class Scan:
    """Of the state that is applied now. Its history must reach back to `index` whenever it is read."""

    def __init__(self, state: StateMachine, wanted: Filter, known: Index) -> None:
        """`known`: the caller has the state of that index."""
        self._state = state
        self._filter = wanted
        self.known = known
        self.index = state.applied
        self._seen = behind(self.index)
        self._next = wanted.start
        self.is_done = False

    def fill(self, response: kv_pb2.WatchResponse, budget: Budget) -> None:
        """Adds the next rows; maybe none."""
        size = 0
        for key, version in islice(self._versions(), LOOKS_MAX):
            budget.left_us -= VISIT_US
            if version is not None and version.value is not None and version.place <= self.index:
                size += len(key) + len(version.value)
                if is_full(len(response.events), size):
                    return
                self._filter.show_row(response, key, version, version.place <= self.known)
                budget.left_us -= ENCODE_US
            self._seen, self._next = self._behind

    def _versions(self) -> Iterator[tuple[bytes, Version | None]]:
        """What may be a row; `_behind` says where the scan is once that is dealt with."""
        events = self._state.events
        for at in range(events.after(self._seen), len(events.keys)):
            key = events.keys[at]
            self._behind = events.positions[at], self._next
            yield key, events.event(at).old if key >= self._next and self._filter.has(key) else None
        for key, version in self._state.scan(self._next, self._filter.end):
            self._behind = self._seen, key + b"\0"
            yield key, version
        self.is_done = True
