"""Spreads expensive requests over event loop iterations, so that heartbeats get through (invariant 15).

Each request has a budget, but one read index or one batch can release thousands of requests at once.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TypeVar

from kvnode import limits
from kvnode.invariant import InvariantViolated
from kvnode.runtime.next_iteration import NextIteration
from kvnode.shard.budget import WorkMeter

T = TypeVar("T")


class WorkQueue:
    """The requests that wait because the node has done enough work in this iteration.

    Each user has a queue for each kind of request, and the queues take turns. A cheap request therefore does
    not wait for all the expensive ones.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, meter: WorkMeter, on_fatal: Callable[[BaseException], None]
    ) -> None:
        """Create the queue. `on_fatal` halts the node if a deferred call violates an invariant."""
        self._loop = loop
        self._meter = meter
        self._on_fatal = on_fatal
        self._start = meter.total
        """The meter's total when the node last returned to the event loop for this queue's sake."""
        self._queues: dict[tuple[str, str], deque[Callable[[], None]]] = {}
        self._next_turn = NextIteration(loop, self._resume_next)
        self._lock_work = 0
        """The part of the work since `_start` that checks of locks have done."""

    @property
    def has_room(self) -> bool:
        """True if a request may read rows now."""
        return self._meter.total - self._start < limits.REQUESTS_WORK_MAX

    def charge(self, work: int) -> None:
        """Count work that reads no rows, such as parsing or encoding."""
        self._meter.total += work

    @property
    def has_room_for_locks(self) -> bool:
        """True if a request may check locks now. Reading rows alone does not delay such checks."""
        return self._lock_work < limits.REQUESTS_WORK_MAX

    def charge_locks(self, work: int) -> None:
        """Count the work of checking locks."""
        self._lock_work += work
        self._meter.total += work

    def defer(self, user: str, kind: str, resume: Callable[[], None]) -> None:
        """Call `resume` in a later iteration, at a moment when `has_room` is true."""
        self._queues.setdefault((user, kind), deque()).append(resume)
        self._schedule()

    def reserve(self, user: str, kind: str, work: int) -> asyncio.Future[None]:
        """Return a future for a turn, which counts as `work`. The caller does that much without waiting."""
        turn: asyncio.Future[None] = self._loop.create_future()

        def grant() -> None:
            if not turn.done():
                self._meter.total += work
                turn.set_result(None)

        self.defer(user, kind, grant)
        return turn

    def run(self, user: str, kind: str, job: Callable[[], T]) -> asyncio.Future[T]:
        """Return a future for the outcome of `job`, which runs as soon as `has_room` is true.

        This is for work whose size is not known in advance.
        """
        outcome: asyncio.Future[T] = self._loop.create_future()
        if self.has_room:
            outcome.set_result(job())
        else:
            self.defer(user, kind, partial(_complete, outcome, job))
        return outcome

    def _schedule(self) -> None:
        if self._queues:
            self._next_turn.schedule()

    def _resume_next(self) -> None:
        self._start = self._meter.total
        self._lock_work = 0
        while self._queues and self.has_room:
            name = next(iter(self._queues))
            queue = self._queues.pop(name)
            resume = queue.popleft()
            if queue:
                self._queues[name] = queue
            try:
                resume()
            except InvariantViolated as violated:  # See findings/mypyc_except_reuses_name.sh.
                self._on_fatal(violated)
            except Exception as error:  # A bug in one call must not strand the others.
                self._loop.call_exception_handler({"message": "a deferred call failed", "exception": error})
            self._meter.total += 1
        self._schedule()


def _complete(outcome: asyncio.Future[T], job: Callable[[], T]) -> None:
    try:
        if not outcome.done():
            outcome.set_result(job())
    except Exception as error:
        outcome.set_exception(error)
