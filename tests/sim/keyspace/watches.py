"""Checks the messages of etcd's watch streams against the keyspace's history (invariant 33).

Each response must have exactly the matching events between the previous header of its watch and its own.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from kvapi.v1 import etcd_pb2 as pb
from tests.sim.history import Violation

from .calls import WATCH, Call
from .model import KeyspaceHistory, covers, show

IN_ORDER = "an etcd watch has each event once and in order"
WHOLE_REVISIONS = "an etcd watch never splits a revision"
PROGRESS = "no progress notification is ahead of its events"
PROGRESS_NOT_BEHIND = "no progress notification is behind its watch"
CANCELLED = "an etcd watch is cancelled only for a reason"
ALL_WATCHES = -1
"""The watch id of the answer to a progress request."""
OVERLOADED = "etcdserver: too many requests"
"""The end of the reason with which a node refuses a valid watch at one of its limits on watches."""


def check_watches(history: KeyspaceHistory, calls: Sequence[Call]) -> Iterator[Violation]:
    """Yield the first violation of each stream."""
    streams: dict[str, list[Call]] = {}
    for call in calls:
        if call.method == WATCH:
            streams.setdefault(call.client, []).append(call)
    for messages in streams.values():
        if violation := next(_Stream(history).check(messages), None):
            yield violation


@dataclass
class _Watch:
    """A watch that the server has confirmed."""

    request: pb.EtcdWatchCreateRequest
    complete: int
    """The revision up to which the watch has all its events."""
    last_event: int = 0
    fragments: list[pb.EtcdEvent] = field(default_factory=list)


class _Stream:
    """The state of one stream, as its client knows it."""

    def __init__(self, history: KeyspaceHistory) -> None:
        self._history = history
        self._requested: dict[int, pb.EtcdWatchCreateRequest] = {}
        self._cancelled: list[int] = []
        self._watches: dict[int, _Watch] = {}

    def check(self, messages: Sequence[Call]) -> Iterator[Violation]:
        """Yield the violations. Only the first is meaningful."""
        for call in messages:
            if call.request is None:
                for rule, problem in self._on_response(call.response, call.invoked):
                    yield Violation(rule, f"{call}: {problem}")
            elif call.request.HasField("create_request"):
                self._requested[call.request.create_request.watch_id] = call.request.create_request
            elif call.request.HasField("cancel_request"):
                self._cancelled.append(call.request.cancel_request.watch_id)

    def _on_response(self, response: pb.EtcdWatchResponse, tick: int) -> Iterator[tuple[str, str]]:
        revision = response.header.revision
        if revision > self._history.revision:
            yield PROGRESS, f"the history ends at revision {self._history.revision}"
        if response.created and response.canceled:
            if not response.cancel_reason.endswith(OVERLOADED):
                yield CANCELLED, "the request was valid"
            # A stream answers requests in order. The client asks again on its next stream.
            del self._requested[next(iter(self._requested))]
            return
        if response.created:
            request = self._requested.pop(response.watch_id)
            complete = request.start_revision - 1 if request.start_revision else revision
            self._watches[response.watch_id] = _Watch(request, complete)
        if response.watch_id == ALL_WATCHES:
            for watch in self._watches.values():
                if revision < watch.request.start_revision - 1:
                    yield PROGRESS_NOT_BEHIND, f"the watch {show(watch.request)} starts later"
                yield from self._advance(watch, revision, [])
        elif response.watch_id not in self._watches:
            yield IN_ORDER, "the stream has no such watch"
        elif response.canceled:
            watch = self._watches.pop(response.watch_id)
            is_compacted = watch.complete + 1 < response.compact_revision <= self._history.compacted_at(tick)
            is_dropped = bool(response.cancel_reason) and self._history.dropped_at <= tick
            if response.watch_id not in self._cancelled and not is_compacted and not is_dropped:
                yield CANCELLED, f"the watch {show(watch.request)} is complete up to {watch.complete}"
        else:
            watch = self._watches[response.watch_id]
            watch.fragments += response.events
            if response.fragment and not watch.request.fragment:
                yield WHOLE_REVISIONS, "the watch has not asked for fragments"
            if not response.fragment:
                yield from self._advance(watch, revision, watch.fragments)
                watch.fragments = []

    def _advance(self, watch: _Watch, revision: int, events: list[pb.EtcdEvent]) -> Iterator[tuple[str, str]]:
        known = self._history.events
        if watch.complete < min(revision, self._history.first_revision - 1):
            yield IN_ORDER, f"the watch {show(watch.request)} has skipped the changes that a restore has lost"
        expected = [
            _as_requested(watch.request, event)
            for each in range(watch.complete + 1, revision + 1)
            for event in known.get(each, ())
            if covers(watch.request, event.kv.key) and event.type not in watch.request.filters
        ]
        received = [event for event in events if event.kv.mod_revision in known]
        if received != expected:
            rule = IN_ORDER if events else PROGRESS
            if received and received == expected[: len(received)]:
                is_split = expected[len(received)].kv.mod_revision == received[-1].kv.mod_revision
                rule = WHOLE_REVISIONS if is_split else PROGRESS
            yield rule, f"after {watch.complete}, the watch {show(watch.request)} needs {show(*expected)}"
        if revision < watch.last_event:  # A client that resumes from this header would get an event again.
            yield PROGRESS_NOT_BEHIND, f"the watch has had an event of revision {watch.last_event}"
        watch.complete = max(watch.complete, revision)
        watch.last_event = events[-1].kv.mod_revision if events else watch.last_event


def _as_requested(request: pb.EtcdWatchCreateRequest, event: pb.EtcdEvent) -> pb.EtcdEvent:
    return event if request.prev_kv else pb.EtcdEvent(type=event.type, kv=event.kv)
