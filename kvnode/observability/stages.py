"""The stages of one request: where its time goes, recorded always, at a few hundred nanoseconds a stage.

Owns the names of stages and the timeline that a request carries with it (`RequestContext.timeline`). Never decides anything,
and never makes a span: `recorder` does, afterwards. Invariant: stages follow each other without gaps from arrival to answer, so
they explain the whole time of a request by construction; what runs at the same time on other nodes is told beside them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from opentelemetry.context import attach, detach
from opentelemetry.trace import SpanContext, TraceFlags

from kvnode.observability.tracing import child_of, context_of, current, traceparent_of

if TYPE_CHECKING:
    from kvnode.observability.wal_timings import LogWrite, WalTimings
    from kvnode.types import Index, Shard

ADMISSION: Final = "admission"
"""From arrival in the handler: checked, routed."""
LEADER_WAIT: Final = "leader_wait"
"""No leader is known, or it hands over."""
LOCK_WAIT: Final = "lock_wait"
"""A transaction holds the key."""
FORWARD: Final = "forward"
"""Another node serves it."""
WAL_QUEUE: Final = "wal_queue"
"""Proposed; the log still writes an earlier batch."""
WAL_WRITE: Final = "wal_write"
"""This node writes and syncs its batch."""
QUORUM: Final = "quorum"
"""Durable here; followers are waited for."""
APPLY: Final = "apply"
"""Committed; being applied."""
READ_INDEX: Final = "read_index"
"""A strong read: a majority confirms the leader, and this replica applies up to its index."""
SESSION_WAIT: Final = "session_wait"
"""The replica does not yet have what the session has seen."""
ACK_WAIT: Final = "ack_wait"
"""Other replicas shall hold an eventual write."""
PREPARE: Final = "prepare"
"""The shards of a transaction vote."""
DECIDE: Final = "decide"
"""The anchor's log decides."""
SHARD_READS: Final = "shard_reads"
"""Several shards are read."""
BATCH_OPS: Final = "batch_ops"
"""The operations of a batch run."""
BACKOFF: Final = "backoff"
"""A transaction was aborted for another; a pause before it is tried again."""
REPLY: Final = "reply"
"""The answer is made."""

Clock = Callable[[], float]
"""Seconds that only grow; `time.perf_counter` of a real node."""
Attributes = Mapping[str, Any]


class Stage(NamedTuple):
    """One stage of a request, in the clock's seconds."""

    name: str
    start: float
    end: float
    attributes: Attributes | LogWrite | None
    """Of a write of the log: the batch."""
    span: SpanContext | None
    """Its identity, where somebody else has heard of it already."""


class ParallelSpan(NamedTuple):
    """Something that was asked of another shard or node beside the stages."""

    name: str
    start: float
    end: float
    attributes: Attributes
    span: SpanContext
    parent: SpanContext


class Timeline:
    """One request, from its arrival on. Made by `Recorder.begin`, ended by `Recorder.end`."""

    __slots__ = (
        *(
            "_attributes",
            "_clock",
            "_current",
            "_pieces",
            "_span",
            "asides",
            "attributes",
            "began",
            "consistency",
            "ended",
        ),
        *("hops", "log", "operation", "parent", "peer", "shard", "span"),
    )

    def __init__(
        self,
        clock: Clock,
        operation: str,
        consistency: int,
        span: SpanContext | None,
        parent: SpanContext | None,
    ):
        self._clock = clock
        self.operation = operation
        self.consistency = consistency
        self.span = span
        self.parent = parent
        """Its identity in traces (None: that of its batch's trace, given when it is wanted), and whose child it is."""
        self.began = self.ended = clock()
        self._current = ADMISSION
        self._attributes: Attributes | None = None
        self._span: SpanContext | None = None
        self._pieces: list[tuple[str, float, Attributes | LogWrite | None, SpanContext | None]] = []
        self.hops = 0
        """How often other nodes have forwarded it before it came here."""
        self.shard: int | None = None
        self.asides: list[ParallelSpan] | None = None
        self.attributes: dict[str, Any] | None = None
        """Of its span, beside the usual ones."""
        self.peer: str | None = None
        """Of a request that is a call of its own: its caller, as gRPC writes it."""
        self.log: tuple[Shard, Index] | None = None
        """Where in which log it went."""

    def enter(
        self, stage: str, attributes: Attributes | None = None, span: SpanContext | None = None
    ) -> None:
        """The present stage ends now; another begins."""
        self._pieces.append((self._current, self._clock(), self._attributes, self._span))
        self._current = stage
        self._attributes = attributes
        self._span = span

    def proposed(self, times: WalTimings, shard: Shard, index: Index) -> None:
        """A proposal's way through the log has ended, well or not: what was one stage since WAL_QUEUE began becomes several.

        It is called in that stage; the next one is REPLY.
        """
        now = self._clock()
        began = self._pieces[-1][1] if self._pieces else self.began
        self.shard = shard
        self.log = (shard, index)
        write = times.write_of(shard, index)
        commit = times.commit_of(shard, index)
        # (Not committed: it was given up, and now is as far as it came.)
        committed = now if commit is None else min(commit.at, now)
        pieces = self._pieces
        at = began
        if write is not None:
            # (Also where the followers have committed it before: it is applied only when it is durable here.)
            at = min(max(write.submitted, at), now)
            pieces.append((WAL_QUEUE, at, None, None))
            durable = min(write.done or now, now)
            if durable > at:
                at = durable
                pieces.append((WAL_WRITE, at, write, None))
        if committed > at:
            at = committed
            waited_for = WAL_QUEUE if write is None and commit is None else QUORUM
            pieces.append((waited_for, at, {"kvnode.quorum.node": commit.by} if commit else None, None))
        if commit is not None:
            pieces.append((APPLY, max(min(times.applied_at(shard, index) or now, now), at), None, None))
        self._current = REPLY
        self._attributes = None
        self._span = None

    def accepted(self, times: WalTimings, shard: Shard, sequence: int) -> None:
        """The same for an eventual write that is durable here, called in WAL_QUEUE; the next stage is REPLY."""
        now = self._clock()
        self.shard = shard
        write = times.eventual_write_of(shard, sequence)
        if write is None:
            self.enter(REPLY)
            return
        began = self._pieces[-1][1] if self._pieces else self.began
        submitted = min(max(write.submitted, began), now)
        self._pieces.append((WAL_QUEUE, submitted, None, None))
        done = max(min(write.done or now, now), submitted)
        self._pieces.append((WAL_WRITE, done, write, None))
        self._current = REPLY

    def finish(self) -> None:
        """The answer is there: the last stage ends."""
        self.ended = self._clock()
        self._pieces.append((self._current, self.ended, self._attributes, self._span))

    def stages(self) -> Iterator[Stage]:
        """All that have ended, in order."""
        start = self.began
        for name, end, attributes, span in self._pieces:
            yield Stage(name, start, end, attributes, span)
            start = end

    def sums(self) -> dict[str, float]:
        """Stage -> seconds; a stage that came several times has their sum."""
        sums: dict[str, float] = {}
        start = self.began
        for name, end, _, _ in self._pieces:
            sums[name] = sums.get(name, 0.0) + end - start
            start = end
        return sums

    @property
    def traceparent(self) -> str:
        """What links later work to it, if it is sampled or part of its caller's trace; else empty."""
        span = self.span or self.parent
        if span is None or (self.parent is None and not span.trace_flags & TraceFlags.SAMPLED):
            return ""
        return traceparent_of(span)

    @contextmanager
    def aside(self, name: str, attributes: Attributes) -> Iterator[None]:
        """What is asked meanwhile is a child of the task's current span, and the parent of whatever is sent for it."""
        parent = current()
        if parent is None or not self.is_recorded:
            yield
            return
        span = child_of(parent)
        start = self._clock()
        token = attach(context_of(span))
        try:
            yield
        finally:
            detach(token)
            if self.asides is None:
                self.asides = []
            self.asides.append(ParallelSpan(name, start, self._clock(), attributes, span, parent))

    def wait_for_key(self, key: bytes, count: int) -> None:
        """It waits for a key for which so many others wait already."""
        self.describe("kvnode.hot_key", key.decode(errors="replace"))
        self.describe("kvnode.hot_key.waiting", count)

    def describe(self, name: str, value: Any) -> None:
        """An attribute of its span."""
        if self.attributes is None:
            self.attributes = {}
        self.attributes[name] = value

    @property
    def is_recorded(self) -> bool:
        """Whether anybody will look at it."""
        return True


class _Untimed(Timeline):
    """The timeline of what is not a request of its own: it takes everything and keeps nothing."""

    __slots__ = ()

    def __init__(self) -> None:
        super().__init__(lambda: 0.0, "", 0, None, None)

    def enter(
        self, stage: str, attributes: Attributes | None = None, span: SpanContext | None = None
    ) -> None:
        """See `Timeline.enter`."""

    def proposed(self, times: WalTimings, shard: Shard, index: Index) -> None:
        """See `Timeline.proposed`."""

    def accepted(self, times: WalTimings, shard: Shard, sequence: int) -> None:
        """See `Timeline.accepted`."""

    def describe(self, name: str, value: Any) -> None:
        """See `Timeline.describe`."""

    @property
    def is_recorded(self) -> bool:
        """See `Timeline.is_recorded`."""
        return False


UNTIMED: Final[Timeline] = _Untimed()


def server_timing(timeline: Timeline) -> str:
    """The stages in the syntax of W3C Server-Timing, durations in milliseconds: "total;dur=4.1, admission;dur=0.2"."""
    whole = f"total;dur={(timeline.ended - timeline.began) * 1000:.3f}"
    return ", ".join(
        [whole, *(f"{name};dur={seconds * 1000:.3f}" for name, seconds in timeline.sums().items())]
    )
