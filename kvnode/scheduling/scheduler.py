"""Gives the requests of all flows fair shares of the event loop and of the WAL (invariants 15 and 38).

A *flow* is a user, or else a connection. A request waits for a *turn* if the node has done enough work in
this iteration of the event loop, so that heartbeats get through. A write also takes *seats* until the WAL has
synced it, because the log cannot be reordered: a long backlog there would delay every flow alike. A request
passes through many iterations and two syncs, so both get shorter while a light flow runs beside heavy ones.

Invariant: turns and seats become free without the help of any other node or request. A turn lasts for one
call, and a seat for one write to the local disk and the applying of what is already committed. Nodes
therefore cannot deadlock on each other's capacity, and a request that waits for a lock, a leader or a peer
holds up no other.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial
from typing import Final

from kvnode import limits
from kvnode.invariant import InvariantViolated
from kvnode.observability.stages import QUEUE, UNTIMED, WRITE_QUEUE, Timeline
from kvnode.observability.tally import Tally
from kvnode.scheduling.fair_queue import FairQueue, Job
from kvnode.shard.budget import WorkMeter
from kvnode.types import Seconds

DEBT_TURNS_MAX: Final = 8
"""The short iterations that follow an expensive start. A heartbeat or a commit takes several iterations."""
SEAT_TIMEOUT: Final[Seconds] = 1.0
"""After this time without a sync, no write waits for seats, because it may have to find a new leader."""
SYNC_S_PER_SEATS: Final[Seconds] = 0.0025
SEATS_FACTOR_MAX: Final = 8.0
"""A disk gets `limits.WRITE_SEATS` for each `SYNC_S_PER_SEATS` of its fastest syncs, up to this factor."""
LIGHT_LINGER: Final[Seconds] = 0.05
"""Turns and seats stay reduced for one to two times this long after a light flow's request."""


def request_work(operations: int, size_bytes: int) -> int:
    """Estimate the work of parsing, starting and answering a request, without the rows that it reads."""
    return 60 + 15 * operations + (size_bytes >> 8)


def response_work(size_bytes: int) -> int:
    """Estimate the work of reading the rows of a response, and of encoding and sending it."""
    return size_bytes >> 7


def seats_for(operations: int, size_bytes: int) -> int:
    """Return the seats of a write: one for each operation, and one for each 4 KiB."""
    return operations + (size_bytes >> 12)


class Scheduler:
    """The requests of one node that wait for a turn or for seats. Work is in the units of `shard.budget`."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, meter: WorkMeter, on_fatal: Callable[[BaseException], None]
    ) -> None:
        """Create the scheduler. `on_fatal` halts the node if a deferred call violates an invariant."""
        self._loop = loop
        self._meter = meter
        self._on_fatal = on_fatal
        self.turns = FairQueue(limits.REQUESTS_WORK_MAX)
        self.writes = FairQueue(limits.WRITE_SEATS)
        self.work_by_flow = Tally()
        """The work of `charge_request`, from which the history names the client behind a heavy load."""
        self._divisor = 1
        """Divides the work of a turn and the number of seats."""
        self._has_seen_light = False
        self._is_scheduled = False
        self._start = meter.total
        """The meter's total when this iteration began."""
        self._lock_work = 0
        """The part of the work since `_start` that checks of locks have done."""
        self._estimated_work = 0
        """The part of the work since `_start` that `charge_request` has counted."""
        self._owed_work = 0
        """The work of `charge_request`. Each iteration deducts one turn from it, as in a leaky bucket."""
        self._is_in_turn = False
        self.seats = 0
        self._seats_factor = 1.0
        self._is_seating = False
        """True while a write that has waited for its seats runs."""
        self._seat_timer: asyncio.TimerHandle | None = None

    def on_light_request(self) -> None:
        """Favor latency over throughput for a moment, because a light flow is running beside heavy ones."""
        self._has_seen_light = True
        if self._divisor == 1:
            self._on_light_timer()

    def _on_light_timer(self) -> None:
        self._divisor = limits.LIGHT_FLOW_DIVISOR if self._has_seen_light else 1
        if self._has_seen_light:
            self._has_seen_light = False
            self._loop.call_later(LIGHT_LINGER, self._on_light_timer)

    # ---- turns ---------------------------------------------------------------------------------------------

    def may_start(self) -> bool:
        """Return True if a new request may start now. Otherwise it must be passed to `defer`."""
        if not self._is_scheduled:  # Nothing has started lately, so nothing is owed.
            self._begin_iteration()
            self._owed_work = 0
            self._schedule()
        return not self.turns.length and self._has_turn

    def charge_request(self, flow: str, work: int) -> None:
        """Count the `request_work` of a request that has started, or the `response_work` of one that ends.

        Later turns are shorter by this work, because most of it happens outside the request's own turn.
        """
        self.work_by_flow.add(flow, work)
        self._owed_work += work
        self._estimated_work += work
        self._meter.total += work
        if not self._is_in_turn:
            self.turns.charge(flow, work)

    @property
    def _has_turn(self) -> bool:
        done = self._meter.total - self._start
        return (
            max(done, self._owed_work) * self._divisor < limits.TURN_WORK and done < limits.REQUESTS_WORK_MAX
        )

    @property
    def has_work_budget(self) -> bool:
        """True if a request that has started may read rows now. One read index can release thousands.

        While others wait, the requests that continue outside their own turns read no more than a turn would.
        Their starts have paid for the responses, so cheap reads do not wait a second time.
        """
        done = self._meter.total - self._start
        is_contended = self.turns.length > 0 and not self._is_in_turn
        if is_contended and (done - self._estimated_work) * self._divisor >= limits.TURN_WORK:
            return False
        return done < limits.REQUESTS_WORK_MAX

    def charge(self, work: int) -> None:
        """Count work that reads no rows, such as parsing or encoding."""
        self._meter.total += work

    @property
    def has_lock_check_budget(self) -> bool:
        """True if a request may check locks now. Reading rows alone does not delay such checks."""
        return self._lock_work < limits.REQUESTS_WORK_MAX

    def charge_locks(self, work: int) -> None:
        """Count the work of checking locks."""
        self._lock_work += work
        self._meter.total += work

    def defer(self, flow: str, kind: str, resume: Callable[[], None], timeline: Timeline = UNTIMED) -> Job:
        """Call `resume` in a later turn, in which `has_work_budget` is true."""
        job = Job(flow, resume, timeline, QUEUE)
        self.turns.push(kind, job)
        self._schedule()
        return job

    def reserve(self, flow: str, kind: str, work: int, timeline: Timeline = UNTIMED) -> asyncio.Future[None]:
        """Return a future for a turn, which counts as `work`. The caller does that much without waiting."""
        turn: asyncio.Future[None] = self._loop.create_future()

        def grant() -> None:
            if not turn.done():
                self._meter.total += work
                turn.set_result(None)

        self.defer(flow, kind, grant, timeline)
        return turn

    def run[T](
        self, flow: str, kind: str, job: Callable[[], T], timeline: Timeline = UNTIMED
    ) -> asyncio.Future[T]:
        """Return a future for the outcome of `job`, which runs as soon as `has_work_budget` is true.

        This is for work whose size is not known in advance.
        """
        outcome: asyncio.Future[T] = self._loop.create_future()
        if self.has_work_budget:
            outcome.set_result(job())
        else:
            self.defer(flow, kind, partial(_complete, outcome, job), timeline)
        return outcome

    # ---- seats ---------------------------------------------------------------------------------------------

    def take_seats(self, seats: int) -> bool:
        """Take seats for a write, or return False if it must wait. Any number fits, so no write starves."""
        if self._is_seating:
            self._is_seating = False
        elif self.writes.length or not self._has_seats:
            return False
        self.seats += seats
        return True

    def wait_for_seats(self, flow: str, resume: Callable[[], None], timeline: Timeline) -> Job:
        """Call `resume` at a moment when its first call of `take_seats` succeeds."""
        job = Job(flow, resume, timeline, WRITE_QUEUE)
        self.writes.push("", job)
        self._watch_seats()
        return job

    def free_seats(self, seats: int, sync_s: Seconds) -> None:
        """Free the seats of the writes that the WAL has synced. `sync_s` is 0 while the WAL is throttled.

        A disk with slow syncs needs larger batches for the same throughput, so it gets more seats.
        """
        self.seats -= seats
        # The factor rises slowly, because on a busy machine single syncs seem slow on any disk.
        wanted = min(sync_s / SYNC_S_PER_SEATS, 1.1 * self._seats_factor)
        self._seats_factor = min(max(1.0, wanted), SEATS_FACTOR_MAX)
        if self._seat_timer is not None:
            self._seat_timer.cancel()
            self._seat_timer = None
        if self.writes.length:
            self._schedule()

    @property
    def _has_seats(self) -> bool:
        return self.seats * self._divisor < limits.WRITE_SEATS * self._seats_factor

    def _watch_seats(self) -> None:
        if self._seat_timer is None:
            self._seat_timer = self._loop.call_later(SEAT_TIMEOUT, self._on_seat_timeout)

    def _on_seat_timeout(self) -> None:
        self._seat_timer = None
        self._seats_factor = math.inf
        self._schedule()

    # ---- the iterations ------------------------------------------------------------------------------------

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._on_iteration)

    def _begin_iteration(self) -> None:
        self._start = self._meter.total
        self._lock_work = 0
        self._estimated_work = 0

    def _on_iteration(self) -> None:
        self._is_scheduled = False
        self._begin_iteration()
        turn = limits.TURN_WORK // self._divisor
        self._owed_work = max(0, min(self._owed_work - turn, DEBT_TURNS_MAX * turn))
        while self.writes.length and self._has_seats and self.has_work_budget:
            job = self.writes.pop()
            seats = self.seats
            self._is_seating = True
            self._run(job)
            self._is_seating = False
            self.writes.charge(job.flow, self.seats - seats)
        # The writes above must not use up the turn, or a full disk queue would starve the reads.
        self._begin_iteration()
        while self.turns.length and self._has_turn:
            job = self.turns.pop()
            work_before = self._meter.total
            self._is_in_turn = True
            self._run(job)
            self._is_in_turn = False
            self.turns.charge(job.flow, self._meter.total - work_before)
        if self.writes.length and not self._has_seats:
            self._watch_seats()
        elif self.writes.length:
            self._schedule()
        if self.turns.length or self._owed_work:
            self._schedule()

    def _run(self, job: Job) -> None:
        try:
            job.run()
        except InvariantViolated as violated:  # See findings/mypyc_except_reuses_name.sh.
            self._on_fatal(violated)
        except Exception as error:  # A bug in one call must not strand the others.
            self._loop.call_exception_handler({"message": "a deferred call failed", "exception": error})
        self._meter.total += 1


def _complete[T](outcome: asyncio.Future[T], job: Callable[[], T]) -> None:
    try:
        if not outcome.done():
            outcome.set_result(job())
    except Exception as error:
        outcome.set_exception(error)
