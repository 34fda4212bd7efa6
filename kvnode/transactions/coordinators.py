"""Coordinates transactions that span several shards.

The pure state machine in `protocol/two_phase_commit/attempt` chooses the requests, and this module sends them
and passes the responses back. Each attempt is a separate transaction that keeps the priority of the first.
The client gets its response when all shards have voted. The decision and the second phase run in the
background.

The outcome is decided in the anchor shard's log, so a coordinator keeps no durable state. If it dies,
`pushes` resolves its transactions.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from functools import partial
from typing import Final

from kvnode import limits
from kvnode.codec.messages import (
    DecideRequest,
    ForgetCommand,
    RequestId,
    TransactionPart,
    TxnRequest,
    TxnResponse,
)
from kvnode.concurrency.lock_wait_queue import LockWaitQueue
from kvnode.errors import Conflict, DeadlineExpired, KvnodeError, OutcomeUnknown, Overloaded, Unavailable
from kvnode.observability.span_context import SpanContext, child_of
from kvnode.observability.stages import BACKOFF, DECIDE, PREPARE, REPLY, Timeline
from kvnode.protocol.two_phase_commit.attempt import Aborted, Attempt, Outcome
from kvnode.protocol.two_phase_commit.locks import Locks
from kvnode.protocol.two_phase_commit.messages import NotSent, Request, Response, ShardRequest
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.routing.leader_client import LeaderCall, LeaderClient
from kvnode.routing.operation import Operation, Services
from kvnode.runtime.driver import Driver
from kvnode.runtime.request_context import RequestContext
from kvnode.shard.evaluate import can_never_match
from kvnode.shard.replica import Replica
from kvnode.transactions.decisions import Decisions
from kvnode.transactions.split import ShardedTxn
from kvnode.types import STRONG, Hlc, Index, NodeName, Seconds, Txn

RESOLVE_WITHIN: Final[Seconds] = 5.0
"""The timeout for logging the decision or sending it to a participant. After it, `Pushes` takes over."""
TOMBSTONE_WITHIN: Final[Seconds] = 0.5
"""The same limit for shards that have not voted, and so probably hold no locks."""
SPARE_HOLD_TIMES = 2
"""The time that a transaction must have left to start preparing, as a multiple of the mean hold time.

With less time, it would probably abort after it has taken its locks.
"""
ABORT_RESERVE_FRACTION: Final = 0.1
ABORT_RESERVE_MAX: Final[Seconds] = 0.1
"""An attempt stops waiting for votes this long before the deadline, so that the anchor can log the abort.

The reserve is a fraction of the remaining time, up to the maximum, and at least the mean hold time.
"""
RESERVED_HOLD_TIME_MAX: Final[Seconds] = 0.2
"""The limit on the hold time in that reserve. On slow disks, all of it would leave the votes no time."""
BACKOFF_MIN: Seconds = 0.005
BACKOFF_MAX: Seconds = 0.2


class Coordinators:
    """The state that all transactions share which this node coordinates."""

    def __init__(
        self,
        me: NodeName,
        driver: Driver,
        leaders: LeaderClient[Request, Response],
        decisions: Decisions,
        locks: LockWaitQueue,
        clock: Callable[[], Hlc],
        vote_within: Seconds,
        rng: random.Random,
    ) -> None:
        self.me = me
        self.driver = driver
        self.locks = locks
        self.leaders = leaders
        self.decisions = decisions
        self.clock = clock
        self.vote_within = vote_within
        """An attempt aborts if it lacks a vote after this time, so that it releases its other locks."""
        self.rng = rng
        self.start_above: Hlc = 0
        """New attempts start no earlier, because a shard has evicted the outcomes of older transactions."""
        self.running = 0
        self.requests: dict[_Request, None] = {}
        self.is_stopped = False

    @property
    def in_flight(self) -> int:
        """The number of transactions that this node coordinates, plus their requests to shards."""
        return self.running + len(self.requests)

    def stop(self) -> None:
        """Fail the requests in flight, and send no more."""
        self.is_stopped = True
        while self.requests:
            next(iter(self.requests)).call.abandon("the node is stopping")


class _Request:
    """An attempt's request to a shard. With a `parent` span, it is recorded as the parallel span `name`."""

    def __init__(
        self, runner: _AttemptRunner, ask: ShardRequest, until: Seconds, name: str, parent: SpanContext | None
    ) -> None:
        assert not isinstance(ask.request, ForgetCommand)
        self.ask = ask
        self._runner = runner
        self._name = name
        self._parent = parent
        # A request without a name has no span of its own, so the shard's span is a child of `parent`.
        self._span = child_of(parent) if parent is not None and name else parent
        self._began = runner.timeline.now()
        self.call: LeaderCall[Request, Response] = runner.owner.leaders.call(
            ask.shard, ask.request, until, self._on_answer, self._span
        )
        runner.owner.requests[self] = None

    def cancel(self) -> None:
        """Stop waiting for the response, unless it has arrived."""
        requests = self._runner.owner.requests
        if self in requests:
            del requests[self]
            self.call.cancel()
            if self._span is not None and self._parent is not None and self._name:
                attributes = {"kvnode.shard": self.ask.shard}
                self._runner.timeline.add_parallel_span(
                    self._name, self._began, attributes, self._span, self._parent
                )

    def _on_answer(self, answer: Response | BaseException) -> None:
        self.cancel()
        owner = self._runner.owner
        # The network may duplicate a request to another node (invariant 9).
        owner.driver.run(self._runner.on_answer, self.ask, answer, self.call.was_certain_on(owner.me))


class _AttemptRunner:
    """Sends the requests of one attempt. It outlives the client's request, so that no lock is left held."""

    def __init__(
        self,
        owner: Coordinators,
        attempt: Attempt,
        context: RequestContext,
        on_outcome: Callable[[Outcome], None],
    ) -> None:
        self.owner = owner
        self.timeline: Timeline = context.timeline
        self._attempt = attempt
        self._deadline = context.deadline
        self._on_outcome: Callable[[Outcome], None] | None = on_outcome
        self._prepares: list[_Request] = []
        self._began = owner.driver.time()
        self._timer: asyncio.TimerHandle | None = None

    def start(self, votes_until: Seconds) -> None:
        """Ask all shards for their votes."""
        span = self.timeline.enter_with_span(PREPARE)
        self._prepares = [_Request(self, ask, votes_until, "prepare", span) for ask in self._attempt.begin()]

    def cancel(self) -> None:
        """Abort the attempt if it is still collecting votes. No outcome is reported."""
        self._on_outcome = None
        self._stop_timer()
        if self._attempt.machine.state is State.PREPARING:
            self._continue(self._attempt.abort("its coordinator was cancelled"))

    def on_answer(self, ask: ShardRequest, answer: Response | BaseException, is_only_copy: bool) -> None:
        """Handle a shard's response, or the error with which the request failed."""
        if isinstance(answer, BaseException) and not isinstance(answer, (KvnodeError, NotSent)):
            raise answer
        attempt = self._attempt
        requests = attempt.on_answer(ask, answer, is_only_copy)
        if isinstance(ask.request, DecideRequest):
            self.owner.decisions.end(attempt.machine.txn)
            if not isinstance(answer, BaseException):
                self.owner.locks.on_decided(self.owner.driver.time() - self._began)
        if attempt.machine.state is not State.PREPARING:
            self._continue(requests)

    def _continue(self, requests: tuple[ShardRequest, ...]) -> None:
        """Send the requests that follow the votes, and report the outcome as soon as it is known."""
        prepares = self._prepares
        self._prepares = []
        for prepare in prepares:
            prepare.cancel()
        owner = self.owner
        outcome = self._attempt.outcome
        for ask in requests:
            if isinstance(ask.request, ForgetCommand):
                owner.decisions.forget(ask.shard, ask.request.transactions)
            elif not owner.is_stopped:
                self._send(ask, outcome is None and self._on_outcome is not None)
        if outcome is not None:
            self._report(outcome)
        elif owner.is_stopped:
            self._report(self._attempt.outcome_unknown("the node is stopping"))

    def _send(self, ask: ShardRequest, is_awaited: bool) -> None:
        owner = self.owner
        machine = self._attempt.machine
        is_decision = isinstance(ask.request, DecideRequest)
        if is_decision:
            owner.decisions.begin(machine.txn)
        may_hold_locks = machine.awaits_decision or machine.has_voted(ask.shard)
        until = owner.driver.time() + (RESOLVE_WITHIN if may_hold_locks else TOMBSTONE_WITHIN)
        if is_awaited:  # The request is an abort, which must continue after the client's deadline.
            self._timer = owner.driver.loop.call_at(self._deadline, self._on_deadline)
            _Request(self, ask, max(until, self._deadline), "decide", self.timeline.enter_with_span(DECIDE))
        else:
            _Request(self, ask, until, "", self.timeline.sampled_span)

    def _on_deadline(self) -> None:
        self._report(self._attempt.outcome_unknown("the deadline expired"))

    def _report(self, outcome: Outcome) -> None:
        on_outcome = self._on_outcome
        if on_outcome is not None:
            self._on_outcome = None
            self._stop_timer()
            self.timeline.enter(REPLY)
            on_outcome(outcome)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class Coordinate(Operation[TxnResponse]):
    """Runs a transaction with two-phase commit on the anchor's leader. The result is a `TxnResponse`.

    Aborted attempts are retried until the deadline. They keep the first attempt's start time, so the
    transaction eventually becomes the oldest and wins its conflicts.

    The errors are `Conflict`, `DeadlineExpired`, `OutcomeUnknown`, `Overloaded`, `SessionExpired`, and a
    participant's non-retryable errors.
    """

    def __init__(
        self,
        services: Services,
        context: RequestContext,
        owner: Coordinators,
        request: TxnRequest,
        parts: ShardedTxn,
    ) -> None:
        """Count the transaction until it ends. Raise `Overloaded` if the node has too many."""
        super().__init__(services, context)
        if owner.in_flight >= limits.TRANSACTIONS_COORDINATED_MAX:
            raise Overloaded(
                f"{limits.TRANSACTIONS_COORDINATED_MAX} transactions are in progress on this node, "
                "which is the maximum; try again later"
            )
        owner.running += 1
        self._owner = owner
        self._request = request
        self._parts = parts
        self._start = owner.clock()
        self._aborts = 0
        self._claim: tuple[Replica, Txn] | None = None
        self._runner: _AttemptRunner | None = None

    def advance(self) -> None:
        """Begin an attempt by waiting for the anchor's locks.

        Waiting before anything is locked elsewhere serializes transactions that conflict on the anchor. One
        whose comparison can no longer succeed then fails without a prepare on any shard.
        """
        self.check_not_paused()
        if self.waits_for_seats(self.context.seats):
            return
        replica: Replica = self.services.local.replica(self._parts.anchor)
        self._start = max(self._start, self._owner.start_above, replica.machine.transactions.horizon + 1)
        txn = Txn(self._start, self._owner.rng.getrandbits(128).to_bytes(16, "little"))
        self._claim = (replica, txn)
        self._claim_anchor(replica, txn, None)

    def _claim_anchor(self, replica: Replica, txn: Txn, _: object) -> None:
        locks = self.services.locks
        wanted = replica.machine.locks_for(self._parts.parts[self._parts.anchor])
        # The check of the locks may use up the budget.
        has_lock_check_budget = self.services.scheduler.has_lock_check_budget
        if locks.claims.try_claim(replica, wanted, txn):
            self._prepare(replica, txn, None)
            return
        if not has_lock_check_budget:
            # The transaction keeps its place, and the estimate of its wait needs that budget too.
            self.defer("Coordinate", partial(self._claim_anchor, replica, txn))
            return
        until = self.deadline - SPARE_HOLD_TIMES * locks.mean_hold_time
        locks.check_expected_wait(replica, wanted, until)
        until_free = partial(locks.until_free, replica, wanted, self.context.with_deadline(until), txn, txn)
        self.wait(until_free, partial(self._prepare, replica, txn))

    def _prepare(self, replica: Replica, txn: Txn, _: object) -> None:
        request = self._request
        if self._owner.is_stopped:
            raise Unavailable("the node is stopping; use another node")
        self.check_not_paused()
        part = self._parts.parts[self._parts.anchor]
        may_skip_votes = not request.otherwise and self.services.scheduler.has_work_budget
        if may_skip_votes and (key := self._key_being_replaced(replica, part)) is not None:
            # Waiting for that entry is cheaper than votes that find a failed comparison.
            until_applied = partial(
                self.services.locks.until_readable, replica, key, replica.applied, self.context
            )
            self.wait(until_applied, partial(self._prepare, replica, txn))
            return
        if (
            may_skip_votes
            and can_never_match(replica.machine.rows, part)
            and replica.machine.clients.look_up(request.request or RequestId()) is None
        ):
            # The request cannot have been executed before, because the entry that commits it also records its
            # id in this shard.
            self.finish(TxnResponse(served=[self.services.responses.served(replica, STRONG, b"")]))
            return
        now = self.services.driver.time()
        parts = self._parts
        attempt = Attempt(
            txn,
            parts.anchor,
            parts.parts,
            parts.layout,
            request.request,
            self._owner.clock,
            partial(_decided_up_to, replica),
            self.services.shard_map.shards,
            request.turn,
        )
        self._runner = _AttemptRunner(self._owner, attempt, self.context, self._on_attempt_ended)
        reserve = min(ABORT_RESERVE_MAX, ABORT_RESERVE_FRACTION * (self.deadline - now))
        reserve = max(reserve, min(self.services.locks.mean_hold_time, RESERVED_HOLD_TIME_MAX))
        self._runner.start(min(self.deadline - reserve, now + self._owner.vote_within))

    def _key_being_replaced(self, replica: Replica, part: TransactionPart) -> bytes | None:
        """Return a compared key that a vote newer than the expected revision is about to write, if any."""
        locks = self.services.locks
        if locks.claims.queue_of(replica).releasing:
            for compare in part.compare:
                if compare.revision:
                    index = locks.lowest_prepare_index(replica, Locks(reads=(compare.key,)))
                    if index is not None and index > compare.revision:
                        return compare.key
        return None

    def _on_attempt_ended(self, outcome: Outcome) -> None:
        if self._parts.reads_only and isinstance(outcome, OutcomeUnknown):
            outcome = Aborted("its anchor did not confirm the outcome")  # A commit would change nothing.
        if isinstance(outcome, Aborted):
            self.resume(self._on_aborted, outcome)
        else:
            self.resume(self.finish, outcome)

    def _on_aborted(self, outcome: Aborted) -> None:
        now = self.services.driver.time()
        self._end_attempt()
        self._owner.start_above = max(self._owner.start_above, outcome.horizon + 1)
        self._aborts += 1
        if outcome.is_conflict:
            self.services.activity.on_abort(self._request, self.context.known_user)
        backoff = min(BACKOFF_MAX, BACKOFF_MIN * (1 << min(self._aborts, 6))) * self._owner.rng.uniform(
            0.5, 1.0
        )
        if now + backoff >= self.deadline:
            times = "once" if self._aborts == 1 else f"{self._aborts} times, most recently"
            aborted = f"the transaction was aborted {times}: {outcome.reason}"
            if outcome.is_conflict:
                raise Conflict(aborted)
            raise DeadlineExpired(f"the deadline expired, and nothing was stored; {aborted}")
        self.context.timeline.enter(BACKOFF)
        self.wait(partial(asyncio.sleep, backoff))

    def _end_attempt(self) -> None:
        runner = self._runner
        claim = self._claim
        self._runner = None
        self._claim = None
        if runner is not None:
            runner.cancel()
        if claim is not None:
            self.services.locks.claims.release(claim[0], claim[1])

    def on_end(self, error: BaseException | None) -> None:
        """Abort an attempt that is still collecting votes, and release the anchor's locks."""
        self._owner.running -= 1
        self._end_attempt()


def _decided_up_to(replica: Replica) -> Index:
    machine = replica.machine
    return machine.transactions.decided_up_to(machine.applied)
