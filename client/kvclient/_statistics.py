"""Counts a client's operations and their latencies by operation, consistency level and outcome.

Completed operations are buffered and counted a few hundred at a time. That costs half as much as counting
each one, and threads need no lock to append to the buffer.

Invariant: an operation is counted once, when it completes or its caller is cancelled.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict, deque

from kvclient._requests import Call
from kvclient.types import Consistency, OperationStatistics, Statistics
from kvcommon.histogram import Histogram
from kvcommon.status import outcome_of

NOTED_MAX = 256
"""The size of the buffer. Counting it takes about 0.1 ms."""


class _Series:
    """The counts of one kind of operation at one consistency level."""

    __slots__ = ("attempts", "outcomes", "queue")

    def __init__(self) -> None:
        self.attempts = 0
        self.outcomes: defaultdict[str, Histogram] = defaultdict(Histogram)
        self.queue = Histogram()


class Counters:
    """The statistics of one client. Thread-safe."""

    def __init__(self) -> None:
        self._since = time.time()
        self._buffer: deque[tuple[str, Consistency | None, str, float, int, float]] = deque()
        """The operation, level, outcome, duration, attempts and queue time of each uncounted operation."""
        self._mutex = threading.Lock()
        """Guards `_series`."""
        self._series: defaultdict[tuple[str, Consistency | None], _Series] = defaultdict(_Series)

    def count(self, call: Call, error: BaseException | None) -> None:
        """Record that `call` has just completed, with `error` if it failed."""
        outcome = "OK" if error is None else outcome_of(error)
        duration_s = time.monotonic() - call.started
        self._buffer.append(
            (call.method.name, call.consistency, outcome, duration_s, call.attempts, call.queued_s)
        )
        if len(self._buffer) >= NOTED_MAX:
            with self._mutex:
                self._flush()

    def statistics(self) -> Statistics:
        """Return a snapshot of all counts."""
        with self._mutex:
            self._flush()
            operations = tuple(
                OperationStatistics(
                    operation=name.lower(),
                    consistency=consistency,
                    outcomes={
                        outcome: durations.copy() for outcome, durations in sorted(series.outcomes.items())
                    },
                    attempts=series.attempts,
                    queue=series.queue.copy(),
                )
                for (name, consistency), series in sorted(
                    self._series.items(), key=lambda item: (item[0][0], item[0][1] or 0)
                )
            )
        return Statistics(since=self._since, at=time.time(), operations=operations)

    def _flush(self) -> None:
        for _ in range(len(self._buffer)):
            name, consistency, outcome, duration_s, attempts, queued_s = self._buffer.popleft()
            series = self._series[name, consistency]
            series.outcomes[outcome].record(int(duration_s * 1e6))
            series.attempts += attempts
            if queued_s:
                series.queue.record(int(queued_s * 1e6))
