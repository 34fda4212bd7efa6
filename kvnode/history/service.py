"""Ends the history's intervals, and passes all work with its store to a thread.

Invariant 41: the event loop never waits for that thread, and the work that is queued for it is bounded. If
the disk hangs, intervals wait in memory, and queries return without the stored ones.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import structlog

from kvapi.v1 import observability_pb2 as pb
from kvcommon.futures import shield
from kvcommon.history import merge_intervals
from kvnode.history.database import STEPS_MS, TIME_MS_MAX, Database, StoredTrace
from kvnode.history.episodes import CLIENT_CAUSES, OWN_CAUSES
from kvnode.history.sampler import Sampler
from kvnode.history.store import HistoryStore
from kvnode.observability.telemetry import Telemetry
from kvnode.observability.trace_selection import SelectedTrace
from kvnode.runtime.worker import Worker
from kvnode.types import Seconds

logger = structlog.get_logger(__name__)


INTERVALS_MAX: Final = 400
TRACES_MAX: Final = 1_000
TRACES_BY_ID_MAX: Final = 50
KNOWN_IDS_MAX: Final = 20_000
QUERY_TIMEOUT: Final[Seconds] = 5.0
QUERIES_MAX: Final = 16
UNSTORED_MAX: Final = 360
"""The intervals that may wait for the thread, which cover half an hour."""
UNSTORED_WITH_TRACES_MAX: Final = 12
_TIMER_MARGIN_MS: Final = 10
"""A timer may fire a little early, but an interval must not start before its step does."""
_NO_RESPONSE: Final = (
    "the history is not available at the moment, because its disk is slow or it has many readers"
)


class History:
    """The history of one node. Its thread calls `size_bytes_max` for the disk space that it may use now."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        wall_ms: Callable[[], int],
        sampler: Sampler,
        telemetry: Telemetry,
        store: HistoryStore,
        worker: Worker,
        size_bytes_max: Callable[[], int],
    ) -> None:
        self._loop = loop
        self._wall_ms = wall_ms
        self._sampler = sampler
        self._selection = telemetry.spans.selection
        self._tracing = telemetry.tracing
        self._store = store
        self._worker = worker
        self._size_bytes_max = size_bytes_max
        self._timer: asyncio.TimerHandle | None = None
        self._step = wall_ms() // STEPS_MS[0]
        self._writes = 0
        self._queries = 0
        self.slowness: list[pb.Episode] = []
        """The episodes of the last interval that concern the node's health."""

    def start(self) -> None:
        """Open the store in the background, and begin to record."""
        self._selection.is_on = True
        self._fit()
        self._schedule()

    async def stop(self, within: Seconds) -> None:
        """Store the last interval, and wait for that for at most `within` seconds."""
        if self._timer is not None:
            self._timer.cancel()
        self._end_interval()
        self._fit(is_last=True)
        await asyncio.wait([self._worker.submit(lambda: None)], timeout=within)

    def _schedule(self) -> None:
        delay_ms = 1000 - self._wall_ms() % 1000 + _TIMER_MARGIN_MS
        self._timer = self._loop.call_later(delay_ms / 1000, self._every_second)

    def _every_second(self) -> None:
        self._schedule()
        self._sampler.every_second()
        step = self._wall_ms() // STEPS_MS[0]
        if not self._writes:
            self._fit()
        if step != self._step:
            self._step = step
            self._end_interval()

    def _fit(self, *, is_last: bool = False) -> None:
        self._write(lambda: self._store.fit(self._size_bytes_max(), is_last=is_last))

    def _end_interval(self) -> None:
        interval = self._sampler.end_interval()
        self.slowness = [episode for episode in interval.episodes if episode.cause in OWN_CAUSES]
        traces = self._selection.take()
        if self._writes >= UNSTORED_WITH_TRACES_MAX:
            traces = []
            interval.ClearField("series")
        if self._writes < UNSTORED_MAX:
            self._write(lambda: self._store.add(interval, [self._encode(trace) for trace in traces]))

    def _write(self, job: Callable[[], None]) -> None:
        self._writes += 1
        self._worker.submit(job).add_done_callback(self._on_written)

    def _on_written(self, written: asyncio.Future[None]) -> None:
        self._writes -= 1
        if (error := written.exception()) is not None:
            logger.error("cannot store the history", error=repr(error))

    def _encode(self, trace: SelectedTrace) -> StoredTrace:
        root = trace.root
        return StoredTrace(
            root.start_ns // 1_000_000,
            root.end_ns // 1_000_000,
            trace.group,
            trace.score,
            root.context.span_id,
            root.context.trace_id,
            self._tracing.line_of(trace.stored_spans()),
        )

    async def _query[T](self, job: Callable[[Database], T]) -> T | None:
        """Run a job on the thread. Return None if that takes too long."""
        if self._queries >= QUERIES_MAX:
            return None
        self._queries += 1
        result = self._worker.submit(self._store.use, job)
        result.add_done_callback(self._on_queried)
        with suppress(TimeoutError):
            # A cancelled query still occupies the thread's queue, so it must keep counting.
            return await asyncio.wait_for(shield(result), QUERY_TIMEOUT)
        return None

    def _on_queried(self, _: object) -> None:
        self._queries -= 1

    async def intervals(self, request: pb.HistoryRequest, *, has_names: bool) -> pb.HistoryResponse:
        """Return the intervals of a period. Without `has_names`, their episodes name no keys or clients."""
        from_ms, to_ms = _period_of(request)
        intervals_max = min(request.intervals_max or INTERVALS_MAX, INTERVALS_MAX)
        current = self._sampler.current()
        to_ms = min(to_ms, current.to_ms + 1)  # Rows of a clock that was ahead must not lengthen the period.
        if not request.with_series:
            current.ClearField("series")

        def read(database: Database) -> pb.HistoryResponse:
            step_ms, found, is_cut = database.intervals(
                from_ms, to_ms, intervals_max, with_series=request.with_series
            )
            for episode in (episode for interval in found for episode in interval.episodes):
                if episode.cause in CLIENT_CAUSES and not has_names:
                    episode.subject = ""
            problem = "the period is too long for one response, so its start is missing" * is_cut
            return pb.HistoryResponse(
                step_ms=step_ms, intervals=found, problem=problem or self._store.problem
            )

        # The thread runs its jobs in order, so the result lacks exactly the current interval.
        response = await self._query(read) or pb.HistoryResponse(step_ms=STEPS_MS[0], problem=_NO_RESPONSE)
        if current.to_ms > from_ms and current.from_ms < to_ms:
            response.intervals.append(merge_intervals([current]))
        return response

    async def traces(self, request: pb.TracesRequest) -> pb.TracesResponse:
        """Return the best traces of a period, including those of the current interval. The id is valid."""
        from_ms, to_ms = _period_of(request)
        traces_max = min(request.history_limit or TRACES_BY_ID_MAX, TRACES_MAX)
        current = [
            trace
            for trace in self._selection.best()
            if trace.root.context.trace_id.startswith(request.trace_id)
            and trace.root.overlaps(from_ms, to_ms)
        ]

        def read(database: Database) -> pb.TracesResponse:
            known = set(request.known_ids[:KNOWN_IDS_MAX])
            lines = database.traces(request.trace_id, from_ms, to_ms, traces_max, known)
            for trace in current:
                if trace.root.context.span_id not in known:
                    lines[trace.root.context.span_id] = self._encode(trace).line
            return pb.TracesResponse(
                lines=lines.values(), history_ids=lines, history_problem=self._store.problem
            )

        return await self._query(read) or pb.TracesResponse(history_problem=_NO_RESPONSE)


def _period_of(request: pb.HistoryRequest | pb.TracesRequest) -> tuple[int, int]:
    return min(request.from_ms, TIME_MS_MAX), min(request.to_ms or TIME_MS_MAX, TIME_MS_MAX)
