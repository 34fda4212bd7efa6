"""A queue in which the flow that has had the least service goes next.

This is start-time fair queuing (Goyal, Vin and Cheng, SIGCOMM 1996, section 2), which needs the cost of a job
only after the job has run.

A flow without waiting jobs may fall behind the virtual time by a fixed credit. A client with a limited number
of calls leaves the queue while its calls run, and would otherwise lose its share for that time. A flow runs
several small jobs in a row, up to a *quantum*, so that their responses share a write to the socket.

Invariant: no flow starts before one that has its full credit. The next job of a flow without waiting jobs
therefore waits for at most one quantum of each other flow, unless its own jobs have used up credit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Final

from kvnode.observability.stages import UNTIMED, Timeline

_IDLE_FLOWS_KEPT: Final = 64
_QUANTA_PER_CREDIT: Final = 16


class Job:
    """A call that waits for its turn. Its request's timeline is in the stage `stage` meanwhile."""

    def __init__(self, flow: str, call: Callable[[], None], timeline: Timeline, stage: str) -> None:
        self.flow = flow
        self._call: Callable[[], None] | None = call
        self._timeline = timeline
        self._stage = stage
        self._interrupted = timeline.current
        timeline.enter(stage)

    def cancel(self) -> None:
        """Drop the call and all that it refers to. The job may stay in its queue for long."""
        self._call = None
        self._timeline = UNTIMED

    def run(self) -> None:
        """Return to the stage that the wait has interrupted, unless the request has ended, and call."""
        call = self._call
        if call is not None:
            self._call = None
            if self._timeline.current == self._stage:
                self._timeline.enter(self._interrupted)
            call()


class _Flow:
    def __init__(self) -> None:
        self.used = 0.0
        """The virtual time at which the flow's next job starts."""
        self.lanes: dict[str, deque[Job]] = {}


class FairQueue:
    """The waiting jobs of all flows. A flow's jobs of one kind keep their order, and its kinds take turns."""

    def __init__(self, credit: int = 0) -> None:
        self.length = 0
        self._credit = credit
        self._flows: dict[str, _Flow] = {}
        self._current: _Flow | None = None
        self._quantum_ends = 0.0
        self._waiting: list[tuple[float, int, _Flow]] = []
        """A heap of the other flows that have jobs. An item's time may be behind that of its flow."""
        self._earliest = 0.0
        """The virtual time less the credit."""
        self._pushes = 0
        self._prune_at = _IDLE_FLOWS_KEPT

    def push(self, kind: str, job: Job) -> None:
        """Add a job behind those of the same flow and kind."""
        flow = self._flows.get(job.flow)
        if flow is None:
            if len(self._flows) >= self._prune_at:
                self._prune()
            flow = self._flows[job.flow] = _Flow()
        if not flow.lanes:
            flow.used = max(flow.used, self._earliest)
            self._enlist(flow)
        lane = flow.lanes.get(kind)
        if lane is None:
            lane = flow.lanes[kind] = deque()
        lane.append(job)
        self.length += 1

    def pop(self) -> Job:
        """Remove and return the next job. The queue must not be empty."""
        flow = self._current
        if flow is None or flow.used >= self._quantum_ends:
            flow = self._begin_quantum()
        lanes = flow.lanes
        kind = next(iter(lanes))
        lane = lanes[kind]
        job = lane.popleft()
        if not lane or len(lanes) > 1:
            del lanes[kind]
            if lane:
                lanes[kind] = lane
        self._current = flow if lanes else None
        self.length -= 1
        if not self.length:
            self._flows.clear()
        return job

    def _begin_quantum(self) -> _Flow:
        if self._current is not None:
            self._enlist(self._current)
        start, _, flow = heappop(self._waiting)
        while start != flow.used and self._waiting and flow.used >= self._waiting[0][0]:
            self._enlist(flow)
            start, _, flow = heappop(self._waiting)
        self._earliest = max(self._earliest, flow.used - self._credit)
        self._quantum_ends = flow.used + self._credit // _QUANTA_PER_CREDIT
        return flow

    def charge(self, name: str, cost: int) -> None:
        """Count the service that a flow has had. Service without contention does not count."""
        flow = self._flows.get(name)
        if flow is not None:
            flow.used += cost
            # Time must also pass while only new flows are served, or they would starve the older ones. It
            # passes at half of a flow's share, so that waiting flows still get ahead of it by the credit.
            self._earliest += cost / (2 * (len(self._waiting) + 1))

    def _enlist(self, flow: _Flow) -> None:
        self._pushes += 1
        heappush(self._waiting, (flow.used, self._pushes, flow))

    def _prune(self) -> None:
        self._flows = {
            name: flow for name, flow in self._flows.items() if flow.lanes or flow.used > self._earliest
        }
        self._prune_at = _IDLE_FLOWS_KEPT + 2 * len(self._flows)
