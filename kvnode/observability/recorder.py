"""Records the latency of every request in histograms, and selects the requests that get spans.

A request gets spans if it was sampled, was slow, or failed. The last two cases (tail sampling) are limited
per second. Spans are built from the request's timeline shortly after the response, so that they never delay
the request and can include the responses of slower followers.

The history needs the slowest and the failed requests of each interval, whatever that limit has let through. A
request therefore also gets spans if it is the first with its outcome, or clearly the slowest so far, in its
series and interval. Those spans are not exported.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final, Protocol

from kvcommon.histogram import Histogram
from kvnode.config.settings import Tracing as TracingSettings
from kvnode.observability.slow_log import ADMIN_PREFIX, SlowLog
from kvnode.observability.span_context import SpanContext
from kvnode.observability.spans import CONSISTENCIES, Spans
from kvnode.observability.stages import CLIENT_QUEUE, Clock, Timeline
from kvnode.observability.token_bucket import TokenBucket
from kvnode.observability.trace_selection import EXPECTED, LONG_POLL
from kvnode.observability.tracing import Tracing
from kvnode.observability.wal_timings import WalTimings, WalWrite
from kvnode.types import Seconds

SPANS_AFTER_S: Final[Seconds] = 0.1
"""The delay before a request's spans are built, during which slower followers can respond."""
TIMER_TOLERANCE: Final[Seconds] = 0.01
"""The time by which a timer may fire early."""
SPANS_AT_ONCE: Final = 32
"""The limit on requests whose spans are built in one loop iteration, which takes a few milliseconds."""
PENDING_MAX: Final = 10_000
"""The limit on requests that wait for their spans to be built."""
WINDOW: Final = 2_000
"""The number of requests in a series after which its slow threshold is recomputed."""
SLOWEST_FACTOR: Final = 1.25
"""A request must exceed the slowest one by this factor, or a growing queue would make every request count."""


class Later(Protocol):
    """The signature of `loop.call_later`."""

    def __call__(self, delay: float, callback: Callable[[], None], /) -> object: ...


class _StageLatency:
    """The histogram of one stage in a series."""

    __slots__ = ("histogram", "is_open", "open_s")

    def __init__(self) -> None:
        self.histogram = Histogram()
        self.is_open = False
        """True while `open_s` sums the visits of one request to this stage, which count as one value."""
        self.open_s = 0.0


class Series:
    """The latency histograms and outcome counts of one combination of operation and consistency."""

    __slots__ = ("_window", "_window_count", "failures", "outcomes", "slow_s", "slowest_s", "stages", "whole")

    def __init__(self, slow_s: float) -> None:
        self.whole = Histogram()
        self.stages: dict[str, _StageLatency] = {}
        self.outcomes: dict[str, int] = {}
        self.slow_s = slow_s
        """The threshold in seconds above which a request counts as slow."""
        self.slowest_s = 0.0
        """The duration in seconds from which a request is the slowest of the history's current interval."""
        self.failures: set[str] = set()
        """The outcomes with which requests have failed in that interval."""
        self._window = Histogram()
        """The state of `whole` when the current window began."""
        self._window_count = 0

    def record(self, timeline: Timeline, outcome: str, slow_s_max: float) -> float:
        """Record a completed request, and return its duration in seconds."""
        seconds = timeline.ended - timeline.began
        self.whole.record(int(seconds * 1e6), timeline.count)
        self._record_stages(timeline)
        if timeline.client_wait_s:
            self._stage(CLIENT_QUEUE).histogram.record(int(timeline.client_wait_s * 1e6))
        if not timeline.hops:
            # Only the node that first received a request counts its outcome, so that it is not counted twice.
            self.outcomes[outcome] = self.outcomes.get(outcome, 0) + timeline.count
        self._window_count += timeline.count
        if self._window_count >= WINDOW:
            self._window_count = 0
            recent = self.whole.since(self._window)
            self.slow_s = min(slow_s_max, recent.percentile(99) / 1e6)
            self._window = self.whole.copy()
        return seconds

    def _stage(self, name: str) -> _StageLatency:
        latency = self.stages.get(name)
        if latency is None:
            latency = self.stages[name] = _StageLatency()
        return latency

    def _record_stages(self, timeline: Timeline) -> None:
        for stage in timeline.stages:
            latency = self._stage(stage.name)
            latency.is_open = True
            latency.open_s += stage.end - stage.start
        for stage in timeline.stages:
            latency = self.stages[stage.name]
            if latency.is_open:
                latency.histogram.record(int(latency.open_s * 1e6), timeline.count)
                latency.is_open = False
                latency.open_s = 0.0


class Recorder:
    """Creates the timelines of a node's requests, and records them when the requests complete."""

    def __init__(self, clock: Clock, spans: Spans, tracing: Tracing, times: WalTimings, later: Later) -> None:
        self.clock = clock
        self.spans = spans
        self._times = times
        self._later = later
        self._is_traced = not tracing.is_silent
        self._slow_log = None if tracing.is_silent else SlowLog(clock)
        self._pending: deque[tuple[Timeline, str, str, str]] = deque()
        self._is_scheduled = False
        self._batches: dict[int, tuple[WalWrite, list[SpanContext]]] = {}
        """The group commits by number, each with the spans of its recently traced requests."""
        self.series: dict[tuple[str, int], Series] = {}
        self.ended = 0
        self.configure(tracing.settings)

    def configure(self, settings: TracingSettings) -> None:
        """Apply the slow threshold and the tail sampling rate of `settings`."""
        self._slow_s = settings.slow_ms / 1000 if settings.slow_ms else float("inf")
        self._per_second = settings.tail_samples_per_s_max
        self._is_sampling = settings.sample_ratio > 0
        self._rate_limit = TokenBucket()
        for series in self.series.values():
            series.slow_s = self._slow_s  # The next window adapts the threshold again.

    # ---- recording -----------------------------------------------------------------------------------------

    def begin(
        self, operation: str, consistency: int, span: SpanContext | None, parent: SpanContext | None = None
    ) -> Timeline:
        """Return the timeline for a new request, with its span context and parent span if it has them."""
        # Protobuf enums are open. An unknown number from a client must not create a new series.
        known = consistency if consistency in CONSISTENCIES else 0
        return Timeline(self.clock, operation, known, span, parent, self._is_traced)

    def count(self, operation: str, outcome: str) -> None:
        """Count the outcome of a request that was rejected before it got a timeline."""
        series = self._series_of(operation, 0)
        series.outcomes[outcome] = series.outcomes.get(outcome, 0) + 1

    def _series_of(self, operation: str, consistency: int) -> Series:
        series = self.series.get((operation, consistency))
        if series is None:
            series = self.series[operation, consistency] = Series(self._slow_s)
        return series

    def end(self, timeline: Timeline, outcome: str = "OK", status: str = "OK") -> None:
        """Record a completed request with its outcome ("OK" or the error's reason) and gRPC status."""
        timeline.finish()
        self.ended += timeline.count
        series = self._series_of(timeline.operation, timeline.consistency)
        seconds = series.record(timeline, outcome, self._slow_s)
        if timeline.batch is not None:
            timeline.batch.last_item = timeline
            timeline.batch = None
        if timeline.operation == LONG_POLL:
            seconds = 0.0
        failed = outcome not in EXPECTED
        if self._slow_log and (failed or seconds > self._slow_s):
            self._slow_log.log(timeline, outcome, failed)
        span = timeline.span or timeline.parent
        if span is not None and span.is_sampled:
            self._keep(timeline, outcome, status, "sampled", True)
        elif (failed or seconds + timeline.client_wait_s > series.slow_s) and self.take_tail_sample():
            self._keep(timeline, outcome, status, "failed" if failed else "slow", True)
        if failed and outcome not in series.failures:
            series.failures.add(outcome)
            self._keep_for_history(timeline, outcome, status, "failed")
        if seconds > series.slowest_s:
            # The first request of an interval is chosen regardless of its duration, like a sampled one.
            is_typical = self._is_sampling and not series.slowest_s
            series.slowest_s = SLOWEST_FACTOR * seconds
            reason = "failed" if failed else "sampled" if is_typical else "slow"
            self._keep_for_history(timeline, outcome, status, reason)

    def begin_interval(self) -> None:
        """Begin an interval of the history."""
        for series in self.series.values():
            series.slowest_s = 0.0
            series.failures.clear()

    def _keep_for_history(self, timeline: Timeline, outcome: str, status: str, reason: str) -> None:
        is_wanted = self.spans.selection.is_on and not timeline.operation.startswith(ADMIN_PREFIX)
        if is_wanted and not timeline.is_kept and (reason == "sampled" or self._per_second):
            self._keep(timeline, outcome, status, reason, False)

    def take_tail_sample(self) -> bool:
        """Take a token from the tail sampling rate limit. Return False if none is left."""
        return self._rate_limit.take(self.clock(), self._per_second)

    def _keep(self, timeline: Timeline, outcome: str, status: str, reason: str, is_exported: bool) -> None:
        if len(self._pending) < PENDING_MAX or not is_exported:
            timeline.is_kept = True
            timeline.is_exported = is_exported
            self._pending.append((timeline, outcome, status, reason))
            self._schedule(SPANS_AFTER_S)

    def _schedule(self, after: Seconds) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._later(after, self._on_due)

    def _on_due(self) -> None:
        """Build the spans of the requests that are due, leaving any excess for the next loop iteration."""
        self._is_scheduled = False
        now = self.clock()
        made = 0
        while (
            self._pending
            and made < SPANS_AT_ONCE
            and now - self._pending[0][0].ended > SPANS_AFTER_S - TIMER_TOLERANCE
        ):
            self._make_spans()
            made += 1
        if made < SPANS_AT_ONCE:
            self._make_spans_of_batches()
        if self._pending:
            self._schedule(max(self._pending[0][0].ended + SPANS_AFTER_S - now, 0.0))

    def flush(self) -> None:
        """Build the spans of all pending requests now."""
        while self._pending:
            self._make_spans()
        self._make_spans_of_batches()

    def _make_spans(self) -> None:
        timeline, outcome, status, reason = self._pending.popleft()
        self.spans.request(timeline, outcome, status, reason)
        write = self._times.write_of(*timeline.log_position) if timeline.log_position else None
        if write is not None and write.done and timeline.span is not None and timeline.is_exported:
            self._batches.setdefault(write.number, (write, []))[1].append(timeline.span)

    def _make_spans_of_batches(self) -> None:
        batches = self._batches
        self._batches = {}
        for write, requests in batches.values():
            self.spans.wal_batch(write, requests)

    # ---- results -------------------------------------------------------------------------------------------

    @property
    def latency(self) -> dict[tuple[str, int, str], Histogram]:
        """The histograms by operation, consistency and stage. The stage "" is the whole request."""
        found: dict[tuple[str, int, str], Histogram] = {}
        for (operation, consistency), series in self.series.items():
            found[operation, consistency, ""] = series.whole
            for stage, latency in series.stages.items():
                found[operation, consistency, stage] = latency.histogram
        return found

    @property
    def outcomes(self) -> dict[tuple[str, int, str], int]:
        """The request counts by operation, consistency and outcome."""
        return {
            (operation, consistency, outcome): count
            for (operation, consistency), series in self.series.items()
            for outcome, count in series.outcomes.items()
        }

    def background(
        self, name: str, start: float, end: float, attributes: dict[str, Any], **more: Any
    ) -> None:
        """Emit a span for background work if the rate limit allows it. See `Spans.background`."""
        if self.take_tail_sample():
            self.spans.background(name, start, end, attributes, **more)
