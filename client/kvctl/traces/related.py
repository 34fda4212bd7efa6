"""Finds other spans that affected a request, such as group commits, elections and disk stalls.

Spans are matched by link, by batch id (because the number of links is capped), and by time and location.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable

from kvctl.traces.span import Span

BACKGROUND = "kvnode."
"""The name prefix of background spans, which are no stage of a request."""
WAL_BATCH = "kvnode.wal_batch"
ELECTION = "kvnode.election"
DISK_STALL = "kvnode.disk_stall"
EVENTUAL_APPLY = "kvnode.eventual.apply"
_WRITES = ("wal_queue", "wal_write", "append")
_WAITS_FOR_A_LEADER = ("leader_wait", "client.backoff")


def is_background(span: Span) -> bool:
    """Return True if the span is background work. It has a parent if a traced request caused it."""
    return span.name.startswith(BACKGROUND) and bool(span.node or not span.parent_id)


def is_client_batch(span: Span) -> bool:
    """Return True if the span is an SDK RPC that carries several operations."""
    return span.kind == "client" and span.operation == "batch" and bool(span.batch_id)


class Related:
    """An index of background and batch spans. The input may contain other spans too."""

    def __init__(self, spans: Iterable[Span] = ()) -> None:
        self._children: dict[tuple[str, str], list[Span]] = defaultdict(list)
        self._batches: dict[str, list[Span]] = defaultdict(list)
        self._links: dict[tuple[str, str], list[Span]] = defaultdict(list)
        self._by_location: dict[tuple[str, object], list[Span]] = defaultdict(list)
        for span in sorted(spans, key=lambda span: (span.start_ns, span.span_id)):
            self._index(span)

    def _index(self, span: Span) -> None:
        if span.kind == "server" and span.parent_id:
            self._children[span.trace_id, span.parent_id].append(span)
        if not (is_background(span) or is_client_batch(span)):
            return
        if span.batch_id:
            self._batches[span.batch_id].append(span)
        for link in span.links:
            self._links[link.trace_id, link.span_id].append(span)
        location = span.shard if span.name == ELECTION else span.node
        self._by_location[span.name, location].append(span)

    def batch_on_node(self, batch_id: str) -> Span | None:
        """Return the server span of the SDK batch with this id, if known."""
        for batch in self._batches.get(batch_id, ()):
            if is_client_batch(batch):
                return next(iter(self._children.get((batch.trace_id, batch.span_id), ())), None)
        return None

    def group_commit(self, batch_id: str) -> Span | None:
        """Return the span of the group commit with this id, if known."""
        return next((span for span in self._batches.get(batch_id, ()) if span.name == WAL_BATCH), None)

    def of(self, spans: Iterable[Span]) -> list[Span]:
        """Return the spans related to the given spans of one trace, sorted by start time."""
        spans = list(spans)
        own = {(span.trace_id, span.span_id) for span in spans}
        shard = next((span.shard for span in spans if span.shard is not None), None)
        found: dict[tuple[str, str], Span] = {}
        for span in spans:
            for other in self._related_to(span, shard):
                if (other.trace_id, other.span_id) not in own:
                    # A group commit is recorded once for each trace that it has served.
                    is_commit = other.name == WAL_BATCH and other.batch_id
                    key = (WAL_BATCH, other.batch_id) if is_commit else (other.trace_id, other.span_id)
                    found[key] = other
        return sorted(found.values(), key=lambda span: (span.start_ns, span.span_id))

    def _related_to(self, span: Span, shard: object) -> Iterable[Span]:
        yield from self._links.get((span.trace_id, span.span_id), ())
        if span.batch_id:
            yield from self._batches.get(span.batch_id, ())
        stage = span.stage or span.name
        location = str(span.attributes.get("kvnode.node", span.node))
        if stage in _WAITS_FOR_A_LEADER:
            yield from self._during(ELECTION, shard if span.shard is None else span.shard, span)
        if stage in _WRITES:
            yield from self._during(DISK_STALL, location, span)
        if stage == "wal_queue":
            yield from self._during(WAL_BATCH, location, span)

    def _during(self, name: str, location: object, span: Span) -> Iterable[Span]:
        """Yield the spans called `name` at `location` that overlap `span`.

        Spans with the same name and location are assumed not to overlap each other.
        """
        candidates = self._by_location.get((name, location), [])
        started = bisect_left(candidates, span.end_ns, key=lambda other: other.start_ns)
        for other in reversed(candidates[:started]):
            if other.end_ns <= span.start_ns:
                return
            yield other
