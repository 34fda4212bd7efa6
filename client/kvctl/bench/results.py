"""Aggregates the workers' samples into latency histograms, error counts and a timeline.

Samples are processed as they arrive. An interval is complete once every worker has moved past it.
"""

from __future__ import annotations

import math
import time
from array import array
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from kvcommon.histogram import rank
from kvctl.bench.latency import Latency, Summary
from kvctl.bench.plan import KINDS, Plan
from kvctl.bench.samples import Finished, Message, Sample, microseconds

if TYPE_CHECKING:
    from kvctl.bench.hdr_log import HdrLog

OUTCOME_UNKNOWN = "OUTCOME_UNKNOWN"
LIVE_S = 1.0
"""The window over which the live display computes throughput and latency."""


@dataclass
class KindResult:
    """The results for one kind of operation, or for all kinds together."""

    latency: Latency = field(default_factory=Latency)
    """The time from the scheduled start (in a closed loop, the actual start), including failed operations."""
    service: Latency = field(default_factory=Latency)
    """The time from the actual start. It is recorded only in an open loop."""
    ended: int = 0
    ended_in_time: int = 0
    """The number of operations that completed before the end of the measurement."""
    succeeded_in_time: int = 0
    errors: Counter[str] = field(default_factory=Counter)
    """The number of failed operations, by reason."""
    not_found: int = 0
    unstarted: int = 0
    """The number of scheduled operations that never started. Their time in the queue is in `latency`."""

    @property
    def unknown(self) -> int:
        """The number of writes with an unknown outcome."""
        return self.errors[OUTCOME_UNKNOWN]

    @property
    def failures(self) -> dict[str, int]:
        """The number of failed operations by reason, most frequent first, excluding unknown outcomes."""
        return {reason: count for reason, count in self.errors.most_common() if reason != OUTCOME_UNKNOWN}

    @property
    def failed(self) -> int:
        """The number of failed operations, excluding those with an unknown outcome."""
        return self.errors.total() - self.unknown

    def add(self, other: KindResult) -> None:
        """Merge another result into this one."""
        self.latency.add(other.latency)
        self.service.add(other.service)
        self.ended += other.ended
        self.ended_in_time += other.ended_in_time
        self.succeeded_in_time += other.succeeded_in_time
        self.errors.update(other.errors)
        self.not_found += other.not_found
        self.unstarted += other.unstarted


class Live(NamedTuple):
    """The current throughput and latency, for the progress bar."""

    ended: int
    """The number of operations completed since the measurement began."""
    per_second: float
    p50_ms: float
    """The median latency, or NaN if no operation completed recently."""
    p99_ms: float
    errors: int
    """The number of errors since the measurement began."""


class IntervalResult(NamedTuple):
    """The results of one interval of the timeline."""

    at_s: float
    per_second: float
    errors: int
    latency: Summary | None


@dataclass
class _Interval:
    by_kind: dict[str, Latency] = field(default_factory=dict)
    succeeded_in_time: int = 0
    errors: int = 0


class Recorder:
    """Collects the samples of all workers during the measurement."""

    def __init__(self, plan: Plan, hdr_log: HdrLog | None = None) -> None:
        self.plan = plan
        self._hdr_log = hdr_log
        self.kinds = {kind: KindResult() for kind in KINDS if kind in plan.mix}
        """The results by kind of operation. Latencies are complete only after all workers have finished."""
        self.finished: list[Finished] = []
        self.timeline: list[IntervalResult] = []
        self.began_unix_s = 0.0
        self._began = 0.0
        self._intervals: dict[int, _Interval] = {}
        self._closed = 0
        self._positions = dict.fromkeys(range(plan.processes), 0)
        self._recent: deque[tuple[float, array[int]]] = deque()

    def begin(self, at_unix_s: float) -> None:
        """Record the start time of the measurement."""
        self.began_unix_s = at_unix_s
        self._began = time.monotonic()
        if self._hdr_log is not None:
            self._hdr_log.begin(at_unix_s)

    def on_message(self, process: int, message: Message) -> None:
        """Handle a message from the worker with index `process`."""
        if isinstance(message, Sample):
            self._on_sample(process, message)
        elif isinstance(message, Finished):
            self._on_finished(process, message)

    def _on_sample(self, process: int, sample: Sample) -> None:
        number = self._interval(sample.interval)
        interval = self._intervals.setdefault(number, _Interval())
        for kind, kind_sample in sample.kinds.items():
            result = self.kinds[kind]
            latencies = microseconds(kind_sample.latencies_us)
            errors = sum(kind_sample.errors.values())
            succeeded_in_time = (len(latencies) - errors) * sample.in_time
            result.ended += len(latencies)
            result.ended_in_time += len(latencies) * sample.in_time
            result.succeeded_in_time += succeeded_in_time
            result.errors.update(kind_sample.errors)
            result.not_found += kind_sample.not_found
            result.service.record(microseconds(kind_sample.services_us))
            self._record(number, kind, latencies)
            interval.succeeded_in_time += succeeded_in_time
            interval.errors += errors
            self._recent.append((time.monotonic(), latencies))
        self._positions[process] = number
        self._close_before(min(self._positions.values()))

    def _on_finished(self, process: int, finished: Finished) -> None:
        last = self._positions[process]
        self._intervals.setdefault(last, _Interval())
        for kind, data in finished.unstarted.items():
            waited = microseconds(data)
            self.kinds[kind].unstarted += len(waited)
            self._record(last, kind, waited)
        self.finished.append(finished)
        del self._positions[process]
        self._close_before(min(self._positions.values(), default=max(self._intervals) + 1))

    def _record(self, number: int, kind: str, latencies: array[int]) -> None:
        self._intervals[number].by_kind.setdefault(kind, Latency()).record(latencies)
        if self._hdr_log is not None:
            self._hdr_log.record(number, kind, latencies)

    def _interval(self, number: int) -> int:
        """Clamp an interval number, so that operations that complete after the end count in the last one."""
        if math.isinf(self.plan.duration_s):
            return number
        return min(number, max(0, math.ceil(self.plan.duration_s / self.plan.interval_s - 1e-9) - 1))

    def _close_before(self, number: int) -> None:
        """Finalize all intervals before `number`, to which no worker will add any more samples."""
        for closed in range(self._closed, number):
            interval = self._intervals.pop(closed, _Interval())
            start_s = closed * self.plan.interval_s
            length_s = min(self.plan.interval_s, self.plan.duration_s - start_s)
            if not self._positions:  # --operations or Ctrl-C may have shortened the last interval.
                length_s = max(1e-3, min(length_s, self.measured_s - start_s))
            if self._hdr_log is not None:
                self._hdr_log.write(closed, start_s, length_s)
            total = Latency()
            for kind, latency in interval.by_kind.items():
                total.add(latency)
                self.kinds[kind].latency.add(latency)
            per_second = interval.succeeded_in_time / length_s
            self.timeline.append(IntervalResult(start_s, per_second, interval.errors, total.summary()))
        self._closed = max(self._closed, number)

    def live(self) -> Live:
        """Return the throughput and latency of the last LIVE_S seconds."""
        now = time.monotonic()
        while self._recent and self._recent[0][0] < now - LIVE_S:
            self._recent.popleft()
        latest = sorted(value for _, latencies in self._recent for value in latencies)
        p50, p99 = (
            latest[rank(len(latest), percent) - 1] / 1e3 if latest else math.nan for percent in (50, 99)
        )
        per_second = len(latest) / max(1e-3, min(LIVE_S, now - self._began))
        ended = sum(result.ended for result in self.kinds.values())
        errors = sum(result.errors.total() for result in self.kinds.values())
        return Live(ended, per_second, p50, p99, errors)

    @property
    def measured_s(self) -> float:
        """The planned duration, or the actual one if --operations or Ctrl-C ended the run."""
        return min(self.plan.duration_s, max((finished.ended_s for finished in self.finished), default=0.0))

    def total(self) -> KindResult:
        """Return the combined results of all kinds of operations."""
        total = KindResult()
        for result in self.kinds.values():
            total.add(result)
        return total
