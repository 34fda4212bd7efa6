"""Reads a shard's rows as of one log index, in batches, while writes continue.

No read transaction stays open, and the store keeps no old versions. If a key is written before the scan
reaches it, the scan takes the previous version from that write's event.

Invariant: the scan returns exactly the keys that existed at `index`, each once and with its version at that
index. It has returned the keys below `_next`, and the other keys whose first write after `index` is at or
before `_seen`.

A scan that starts before an unresolved vote counts each transaction at the index of its vote.
"""

from __future__ import annotations

from collections.abc import Iterator

from kvapi.v1 import kv_pb2
from kvnode import limits, rules
from kvnode.shard.event_buffer import position_after
from kvnode.shard.eventual_writes import EVENTUAL
from kvnode.shard.row_layout import data_span
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.version import Version, decode_version
from kvnode.types import Index, Span
from kvnode.watch.event_batch import ENCODE_US, EXAMINED_PER_BATCH_MAX, VISIT_US, Budget, is_full
from kvnode.watch.filter import Filter
from kvnode.watch.watcher_group import Cursor


class Scan:
    """A scan of one state of the shard. The event buffer must reach back to `index` at every read."""

    def __init__(self, state: StateMachine, watch_filter: Filter, known: Index, vote: Index) -> None:
        """Start a scan of the state before the index `vote`, or of the applied state if that is 0.

        The client already has the state as of index `known`.
        """
        self._state = state
        self._filter = watch_filter
        self.known = known
        self.index = vote - 1 if vote else state.applied
        self._voted = self.index if vote else 0
        self._seen = position_after(self.index)
        self.cursor: Cursor = (self._seen, self._seen if vote else 0)
        """The events whose effects the scan contains."""
        self._next = watch_filter.start
        self.is_done = False

    def move_to(self, index: Index) -> None:
        """Continue as a scan of a later index. No key of the filter may have changed up to that index."""
        self.index = index
        self._voted = 0
        self._seen = position_after(index)
        self.cursor = (self._seen, 0)

    def next_rows(self) -> Span:
        """Return the stored rows that the next `fill` will probably read."""
        return data_span(self._next, self._filter.end, limits.WATCH_PAGE_EVENTS_MAX, EXAMINED_PER_BATCH_MAX)

    def fill(self, response: kv_pb2.WatchResponse, budget: Budget) -> None:
        """Add the next rows to the response. This may add none although the scan is not done."""
        size = 0
        rows_left = EXAMINED_PER_BATCH_MAX
        for key, version in self._versions():
            cost = rules.scan_cost(key)
            budget.left_us -= VISIT_US * cost
            if version is not None and version.value is not None and self._contains(version):
                size += len(key) + len(version.value)
                if is_full(len(response.events), size):
                    return
                self._filter.add_row(response, key, version, version.effective_index <= self.known)
                budget.left_us -= ENCODE_US
            self._seen, self._next = self._after_candidate
            rows_left -= cost
            if rows_left <= 0:
                return

    def _contains(self, version: Version) -> bool:
        return version.effective_index <= self.index or self._has_voted(version)

    def _has_voted(self, version: Version) -> bool:
        return not version.node and 0 < version.revision <= self._voted

    def _replaced_by(self, offset: int) -> Version | None:
        """Return the version that an event has replaced, or None if it cannot be the one to return."""
        events = self._state.events
        event = events.event(offset)
        if self._voted and self._has_voted(decode_version(event.row)):
            return None
        # An entry that releases several blocked writes of a key gives the earlier ones lower revisions.
        if event.old is not None and event.old.node and event.source.cause == EVENTUAL:
            for at in range(events.after(position_after(event.index - 1)), offset):
                if events.keys[at] == event.key and events.event(at).superseded is None:
                    return None
        return event.old

    def _versions(self) -> Iterator[tuple[bytes, Version | None]]:
        """Yield candidate rows. `_after_candidate` is the scan's position once a candidate is consumed."""
        events = self._state.events
        for offset in range(events.after(self._seen), len(events.keys)):
            key = events.keys[offset]
            self._after_candidate = events.positions[offset], self._next
            yield key, self._replaced_by(offset) if key >= self._next and self._filter.has(key) else None
        for key, version in self._state.rows.scan(self._next, self._filter.end):
            self._after_candidate = self._seen, key + b"\0"
            yield key, version
        self.is_done = True
