"""Defines the stages of a request and the timeline that records how long each one takes.

Every request carries a timeline (`RequestContext.timeline`), at a cost of a few hundred nanoseconds per
stage. Stages follow each other without gaps, so they always add up to the request's total duration.
Concurrent work on other nodes is recorded separately, as parallel spans. `recorder` turns timelines into
histograms and spans.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

from kvcommon.key_text import abbreviate
from kvnode.observability.span_context import NOT_SAMPLED, SpanContext, child_of, root, traceparent_of

if TYPE_CHECKING:
    from kvnode.observability.wal_timings import WalTimings, WalWrite
    from kvnode.types import Index, NodeName, Shard

CLIENT_QUEUE: Final = "client.queue"
"""The request has waited in the SDK before it was sent. This time precedes the timeline."""
ADMISSION: Final = "admission"
"""The request is validated and routed."""
QUEUE: Final = "queue"
"""The request waits for its flow's turn on the event loop."""
WRITE_QUEUE: Final = "write_queue"
"""The write waits for its flow's turn at the WAL, which has as many writes as it can sync at once."""
RESPONSE_WAIT: Final = "response_wait"
"""A large read waits until clients have read earlier responses."""
LEADER_WAIT: Final = "leader_wait"
"""The request waits because no leader is known or leadership is being transferred."""
LOCK_WAIT: Final = "lock_wait"
"""The request waits for a key that a transaction has locked, or for a reservation of a contended key."""
FORWARD: Final = "forward"
"""Another node serves the request."""
WAL_QUEUE: Final = "wal_queue"
"""The proposal waits while the WAL writes an earlier batch."""
WRITE_THROTTLE: Final = "write_throttle"
"""The proposal waits for its turn, because the node accepts writes only as fast as it can flush them."""
WAL_WRITE: Final = "wal_write"
"""This node writes and syncs the proposal's batch."""
QUORUM: Final = "quorum"
"""The entry is durable on this node and waits for the followers."""
APPLY: Final = "apply"
"""The committed entry is being applied."""
READ_INDEX: Final = "read_index"
"""A strong read waits for a quorum to confirm the leader, and for the read index to be applied."""
SESSION_WAIT: Final = "session_wait"
"""The request waits for the replica to catch up with the client's session."""
DISK_READ: Final = "disk_read"
"""The request waits for rows that are not in the page cache."""
ACK_WAIT: Final = "ack_wait"
"""An eventual write waits for acknowledgements from other replicas."""
PREPARE: Final = "prepare"
"""The shards of a transaction vote."""
DECIDE: Final = "decide"
"""The transaction's decision is committed to the anchor shard's log."""
SHARD_READS: Final = "shard_reads"
"""The request reads from several shards."""
BATCH_OPS: Final = "batch_ops"
"""The operations of a batch run."""
BACKOFF: Final = "backoff"
"""A transaction that was aborted by a conflict waits before its retry."""
REPLY: Final = "reply"
"""The response is built."""

Clock = Callable[[], float]
"""The stage clock, in monotonic seconds. A real node uses `time.perf_counter`."""
AttributeValue = str | bool | int | float
Attributes = Mapping[str, AttributeValue]


class Stage:
    """One completed stage of a request, with times in seconds on the stage clock."""

    __slots__ = ("attributes", "end", "name", "span", "start")

    def __init__(
        self,
        name: str,
        start: float,
        end: float,
        attributes: Attributes | WalWrite | NodeName | None,
        span: SpanContext | None,
    ) -> None:
        self.name = name
        self.start = start
        self.end = end
        self.attributes = attributes
        """The span attributes. `WAL_WRITE` has its batch instead, and `QUORUM` the node that completed it."""
        self.span = span
        """The stage's span context, if it has already been propagated to other work."""


class ParallelSpan:
    """A call to another shard or node that ran concurrently with the request's stages."""

    __slots__ = ("attributes", "end", "name", "parent", "span", "start")

    def __init__(
        self,
        name: str,
        start: float,
        end: float,
        attributes: Attributes,
        span: SpanContext,
        parent: SpanContext,
    ) -> None:
        self.name = name
        self.start = start
        self.end = end
        self.attributes = attributes
        self.span = span
        self.parent = parent


class Timeline:
    """The stages of one request. `Recorder.begin` creates it, and `Recorder.end` records it."""

    __slots__ = (
        "_attributes",
        "_clock",
        "_span",
        "attributes",
        "batch",
        "began",
        "client_wait_s",
        "consistency",
        "count",
        "current",
        "ended",
        "hops",
        "is_exported",
        "is_kept",
        "is_traced",
        "last_item",
        "log_position",
        "operation",
        "parallel_spans",
        "parent",
        "peer",
        "shard",
        "size_bytes",
        "span",
        "stages",
        "user",
    )

    def __init__(
        self,
        clock: Clock,
        operation: str,
        consistency: int,
        span: SpanContext | None,
        parent: SpanContext | None,
        is_traced: bool = False,
    ):
        self.is_traced = is_traced
        """False if tracing is off, so that no trace id is ever drawn for the request."""
        self._clock = clock
        self.operation = operation
        self.consistency = consistency
        self.span = span
        """The request's span context. If it is None, one is created when spans are needed."""
        self.parent = parent
        self.began = clock()
        self.ended = self.began
        """The end of the last completed stage, which after `finish` is the end of the request."""
        self.current = ADMISSION
        """The name of the open stage, or an empty string after `finish`."""
        self._attributes: Attributes | None = None
        self._span: SpanContext | None = None
        self.stages: list[Stage] = []
        """The completed stages in order."""
        self.count = 1
        """The number of operations that go through these stages together. The metrics count each of them."""
        self.hops = 0
        """The number of times that the request was forwarded before it reached this node."""
        self.shard: int | None = None
        self.parallel_spans: list[ParallelSpan] | None = None
        self.attributes: dict[str, AttributeValue] | None = None
        """Additional attributes for the request's span."""
        self.peer: str | None = None
        """The caller's address in gRPC's format, or None if the request is not a call of its own."""
        self.user = ""
        """The authenticated client, or empty if it is anonymous or the request came from another node."""
        self.size_bytes = 0
        """The size of the request's message, or 0 if it is unknown."""
        self.log_position: tuple[Shard, Index] | None = None
        """The shard and log index of the request's entry."""
        self.client_wait_s = 0.0
        """The time for which the request has waited in its client, as far as the client has reported it."""
        self.batch: Timeline | None = None
        """The timeline of the batch that contains this operation, until the operation ends."""
        self.last_item: Timeline | None = None
        """For a batch, the operation that has ended last. It explains the stage `BATCH_OPS`."""
        self.is_kept = False
        """True if the request was selected to get spans."""
        self.is_exported = False
        """True if its spans are also kept in memory and exported, and not only offered to the history."""

    def enter(
        self, stage: str, attributes: Attributes | None = None, span: SpanContext | None = None
    ) -> None:
        """End the current stage and begin `stage`."""
        self._add(self.current, self._clock(), self._attributes, self._span)
        self.current = stage
        self._attributes = attributes
        self._span = span

    def _add(
        self,
        name: str,
        end: float,
        attributes: Attributes | WalWrite | NodeName | None = None,
        span: SpanContext | None = None,
    ) -> None:
        """Append a completed stage, which begins where the previous one ended."""
        self.stages.append(Stage(name, self.ended, end, attributes, span))
        self.ended = end

    def record_proposal(self, times: WalTimings, shard: Shard, index: Index) -> None:
        """Split the wait for a proposal into its WAL, quorum and apply stages, and enter `REPLY`.

        Call this in the stage `WAL_QUEUE`, when the proposal has succeeded or failed.
        """
        now = self._clock()
        self.shard = shard
        self.log_position = (shard, index)
        write = times.write_of(shard, index)
        commit = times.commit_of(shard, index)
        # If the entry was not committed, its last stage lasts until now.
        committed = now if commit is None else min(commit.at, now)
        if write is not None:
            # This holds even if the followers committed the entry first, because it is applied only once it
            # is durable on this node.
            self._add(_wait_before(write), min(max(write.submitted, self.ended), now))
            durable = min(write.done or now, now)
            if durable > self.ended:
                self._add(WAL_WRITE, durable, write)
        if committed > self.ended:
            waited_for = WAL_QUEUE if write is None and commit is None else QUORUM
            self._add(waited_for, committed, None if commit is None else commit.by)
        if commit is not None:
            self._add(APPLY, max(min(times.applied_at(shard, index) or now, now), self.ended))
        self.current = REPLY
        self._attributes = None
        self._span = None

    def record_eventual_write(self, times: WalTimings, shard: Shard, sequence: int) -> None:
        """Split the wait for a durable eventual write into `WAL_QUEUE` and `WAL_WRITE`, and enter `REPLY`."""
        now = self._clock()
        self.shard = shard
        write = times.eventual_write_of(shard, sequence)
        if write is None:
            self.enter(REPLY)
            return
        self._add(_wait_before(write), min(max(write.submitted, self.ended), now))
        self._add(WAL_WRITE, max(min(write.done or now, now), self.ended), write)
        self.current = REPLY

    def continue_from(self, shared: Timeline) -> None:
        """Begin with the completed stages of a timeline that the operation has shared with others so far."""
        self.began = shared.began
        self.ended = shared.ended
        self.stages = shared.stages.copy()
        self.shard = shared.shard

    def finish(self) -> None:
        """End the last stage."""
        self._add(self.current, self._clock(), self._attributes, self._span)
        self.current = ""

    def sums(self) -> dict[str, float]:
        """Return the total seconds spent in each stage."""
        sums: dict[str, float] = {}
        for stage in self.stages:
            sums[stage.name] = sums.get(stage.name, 0.0) + stage.end - stage.start
        return sums

    @property
    def traceparent(self) -> str:
        """The `traceparent` that links later work to the request. Empty for an unsampled root span."""
        span = self.span or self.parent
        if span is None or (self.parent is None and not span.is_sampled):
            return ""
        return traceparent_of(span)

    @property
    def sampled_span(self) -> SpanContext | None:
        """The request's span context if it is sampled. Work after the response links to it."""
        span = self.span
        return span if span is not None and span.is_sampled else None

    def own_span(self) -> SpanContext:
        """Return the request's span context, and create it first if the request has none."""
        span = self.span
        if span is None:
            span = root(NOT_SAMPLED) if self.parent is None else child_of(self.parent)
            self.span = span
        return span

    def parent_for_calls(self) -> SpanContext | None:
        """Return the span context that calls to other nodes continue, or None if tracing is off.

        An unsampled request gets its trace id only now. The id lets the nodes correlate their logs, and their
        spans if the request turns out to be slow.
        """
        if self.span is None and self.parent is None and self.is_traced:
            self.span = root(NOT_SAMPLED)
        return self.span or self.parent

    def enter_with_span(self, stage: str, attributes: Attributes | None = None) -> SpanContext | None:
        """Begin `stage` with a span of its own, and return that span as the parent of work on other nodes."""
        parent = self.parent_for_calls()
        span = None if parent is None else child_of(parent)
        self.enter(stage, attributes, span)
        return span

    def now(self) -> float:
        """Return the time on the stage clock."""
        return self._clock()

    def add_parallel_span(
        self, name: str, start: float, attributes: Attributes, span: SpanContext, parent: SpanContext
    ) -> None:
        """Record a call that began at `start` on the stage clock and has just ended."""
        if self.parallel_spans is None:
            self.parallel_spans = []
        self.parallel_spans.append(ParallelSpan(name, start, self._clock(), attributes, span, parent))

    def wait_for_key(self, key: bytes, count: int) -> None:
        """Record that the request waits for a hot key after `count` other requests."""
        self.set_attribute("kvnode.hot_key", abbreviate(key).decode(errors="replace"))
        self.set_attribute("kvnode.hot_key.waiting", count)

    def set_attribute(self, name: str, value: AttributeValue) -> None:
        """Set an attribute of the request's span."""
        if self.attributes is None:
            self.attributes = {}
        self.attributes[name] = value

    @property
    def is_recorded(self) -> bool:
        """False if the timeline discards everything."""
        return True


def _wait_before(write: WalWrite) -> str:
    return WRITE_THROTTLE if write.was_throttled else WAL_QUEUE


class _Untimed(Timeline):
    """A timeline that records nothing, for internal work that is not a request."""

    __slots__ = ()

    def __init__(self) -> None:
        super().__init__(lambda: 0.0, "", 0, None, None)

    def enter(
        self, stage: str, attributes: Attributes | None = None, span: SpanContext | None = None
    ) -> None:
        """Do nothing."""

    def record_proposal(self, times: WalTimings, shard: Shard, index: Index) -> None:
        """Do nothing."""

    def record_eventual_write(self, times: WalTimings, shard: Shard, sequence: int) -> None:
        """Do nothing."""

    def set_attribute(self, name: str, value: AttributeValue) -> None:
        """Do nothing."""

    @property
    def is_recorded(self) -> bool:
        return False


UNTIMED: Final[Timeline] = _Untimed()


def server_timing(timeline: Timeline) -> str:
    """Format the stages as W3C Server-Timing, in milliseconds: "total;dur=4.1, admission;dur=0.2"."""
    total = f"total;dur={(timeline.ended - timeline.began) * 1000:.3f}"
    return ", ".join(
        [total, *(f"{name};dur={seconds * 1000:.3f}" for name, seconds in timeline.sums().items())]
    )
