"""The base class of everything that a node does for a request. An operation is completed by callbacks.

An operation asks the `Planner` for its next step and starts it. A proposal, a read index and a forwarded
request need no task, coroutine or timer: their results arrive in a callback, which continues the operation in
the same loop iteration. Only a wait for a leader, a lock or a session runs in a task. That task does nothing
else, and the operation plans again when it ends.

Invariants:

- An operation has at most one step in progress, and every step ends by the operation's deadline.
- A step that depends on a leader is repeated by the rule in `routing.retries`, on the node that has received
  the request from its client.
- An operation plans only for the shards that existed when it was created. After a split, `recreate` replaces
  it by a new one (invariant 42).
- An operation ends exactly once: with a result or an error for its responder, or by `cancel`.
- An unexpected exception fails only its operation. A violated invariant halts the node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import structlog
from google.protobuf.message import Message as LibraryMessage

from kvnode import limits
from kvnode.codec.messages import Command, RequestId, SessionPosition
from kvnode.concurrency.contention_queue import ContentionQueue
from kvnode.concurrency.lock_wait_queue import LockWaitQueue
from kvnode.errors import (
    CompareFailed,
    CorruptRow,
    DeadlineExpired,
    ErrorKind,
    KeyspaceError,
    KvnodeError,
    NotLeader,
    OutcomeUnknown,
    is_split,
    split_in_progress,
)
from kvnode.invariant import InvariantViolated
from kvnode.observability.activity import Activity
from kvnode.observability.stages import ADMISSION, DISK_READ, LEADER_WAIT, READ_INDEX, REPLY
from kvnode.protocol.eventual.write import Ttl, Write
from kvnode.protocol.two_phase_commit.locks import Locks
from kvnode.protocol.waiter import Waiter
from kvnode.routing.forwarder import Forwarder
from kvnode.routing.local_replicas import LocalReplicas
from kvnode.routing.planner import Forward, Planner, Serve, WaitForLeader, WritePlan
from kvnode.routing.proposer import Proposer
from kvnode.routing.read_index import ReadIndexes
from kvnode.routing.responses import Responses
from kvnode.routing.retries import Retries
from kvnode.routing.router import LEADER_WAIT_MAX, Router
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.deadlines import Deadlines, Expiring
from kvnode.runtime.driver import Driver
from kvnode.runtime.prefetch import Prefetch, Prefetcher
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.tasks import Step, deliver
from kvnode.runtime.waiters import resolve
from kvnode.scheduling.scheduler import Scheduler
from kvnode.shard.apply_result import ApplyResult
from kvnode.shard.client_sessions import answer_to_retry
from kvnode.shard.replica import Replica
from kvnode.shard.row_layout import RowSet
from kvnode.types import Change, Index, NodeName, Seconds, Shard

logger = structlog.get_logger(__name__)


DEADLINE_TOLERANCE: Final[Seconds] = 0.05
"""A cancellation this close to the deadline counts as a timeout, because timers are imprecise."""
PATIENCE: Final[Seconds] = 7.0
"""The time for which a request is retried if its client never retries. It is etcd's default timeout."""
LAST_ATTEMPT: Final[Seconds] = 0.1
"""The time that a retry needs at least. With less, it would only turn a definite error into a timeout."""

_PROPOSAL: Final = 1
_EVENTUAL_WRITE: Final = 2
_READ_INDEX: Final = 3
_CONFIRMATION: Final = 4
"""A read index that confirms the leadership before a keyspace's state refuses a proposal."""


class Services:
    """The parts of a node that operations use."""

    def __init__(
        self,
        *,
        driver: Driver,
        deadlines: Deadlines,
        shard_map: ShardMap,
        planner: Planner,
        proposer: Proposer,
        read_indexes: ReadIndexes,
        forwarder: Forwarder,
        responses: Responses,
        locks: LockWaitQueue,
        contention: ContentionQueue,
        local: LocalReplicas,
        router: Router,
        scheduler: Scheduler,
        prefetcher: Prefetcher,
        activity: Activity,
    ) -> None:
        self.driver = driver
        self.deadlines = deadlines
        self.shard_map = shard_map
        self.planner = planner
        self.proposer = proposer
        self.read_indexes = read_indexes
        self.forwarder = forwarder
        self.responses = responses
        self.locks = locks
        self.contention = contention
        self.local = local
        self.router = router
        self.scheduler = scheduler
        self.prefetcher = prefetcher
        self.activity = activity


class Operation[R](Expiring):
    """A request, or a part of one, that is in progress. `R` is the type of its result.

    A subclass implements `advance`, which starts one step or calls `finish`. Its methods may raise a
    `KvnodeError`, which fails the operation. An operation is the `Waiter` of its own steps.
    """

    def __init__(self, services: Services, context: RequestContext) -> None:
        super().__init__(context.deadline)
        self.services = services
        self.context = context
        self._responder: Waiter[R] | None = None
        self._is_done = False
        self._step: Step | None = None
        """The task, forwarded request or other operation in progress."""
        self._after_forward: Callable[[bytes], None] | None = None
        self._replica: Replica | None = None
        """The replica from which a reply is expected."""
        self._awaited = 0
        self._index: Index = 0
        self.is_write = False
        self.is_repeatable = False
        """True if the request may be sent again after an attempt with an unknown outcome."""
        self.is_patient = False
        """True if the client cannot retry, so that the operation also waits out this node's own troubles."""
        self.may_retry = True
        """False if the owner handles a failed attempt."""
        self.retries: Retries | None = None
        """The failed attempts, if there are any."""
        self._waits_for_seats = False
        self.has_large_token = False
        """True if building the response is expensive because of the request's session token."""
        self._has_prefetched = False
        self._has_looked_up = False
        self._has_confirmed = False
        self.splits = services.shard_map.splits
        """The number of splits after which the operation's shard numbers are valid."""
        self.recreate: Callable[[], Operation[R]] | None = None
        """Creates the operation again from its request."""
        self._recreate_until: Seconds = 0.0

    # ---- for the owner -------------------------------------------------------------------------------------

    def start(self, responder: Waiter[R]) -> None:
        """Begin. `responder` receives the result, and may be completed before this returns."""
        self._responder = responder
        try:
            self.advance()
        except (Exception, InvariantViolated) as error:
            self._crash(error)

    def start_after(self, error: KvnodeError, responder: Waiter[R]) -> None:
        """Begin as if the first attempt had failed with `error`. Another operation has made that attempt."""
        self._responder = responder
        self._on_forward_ended(error)

    def cancel(self) -> None:
        """End the operation without a result. A write may still take effect."""
        self._end(asyncio.CancelledError())

    # ---- for subclasses to override ------------------------------------------------------------------------

    def advance(self) -> None:
        """Plan the next step and start it."""
        raise NotImplementedError

    def on_result(self, replica: Replica, result: ApplyResult) -> None:
        """Handle the result of `propose`."""
        raise NotImplementedError

    def on_accepted(self, replica: Replica, write: Write) -> None:
        """Handle the result of `accept_eventual`."""
        raise NotImplementedError

    def on_read_index(self, replica: Replica, index: Index) -> None:
        """Handle the result of `get_read_index`."""
        raise NotImplementedError

    def on_error(self, replica: Replica, error: KvnodeError) -> None:
        """Handle the error of one of those steps."""
        if not self._maybe_retry(error):
            self.fail(error)

    def on_recreate(self) -> None:
        """Undo the changes to the request that a new operation must not find."""

    def on_end(self, error: BaseException | None) -> None:
        """Release what the operation holds. This runs once, before the responder is completed."""

    # ---- steps ---------------------------------------------------------------------------------------------

    def check_layout(self) -> None:
        """Raise `split_in_progress` if the operation's shard numbers are outdated, or about to be."""
        shard_map = self.services.shard_map
        if self.splits != shard_map.splits or shard_map.is_switching:
            raise split_in_progress()

    def check_not_paused(self) -> None:
        """Raise `split_in_progress` if a handover keeps this operation from beginning its work."""
        if self.services.shard_map.is_paused:
            raise split_in_progress()
        self.check_layout()

    def plan_write(self, shard: Shard, locks_in: Callable[[Replica], Locks] | None = None) -> WritePlan:
        """Return the result of `Planner.plan_write`, after `check_layout`."""
        self.check_layout()
        return self.services.planner.plan_write(shard, locks_in)

    def propose(self, replica: Replica, command: Command) -> None:
        """Propose a command on this leader. The result is that of applying it."""
        self._check_deadline()
        services = self.services
        try:
            self._index = services.proposer.propose(replica, command, self, self.context.timeline)
        except KeyspaceError:
            if self._has_confirmed:
                raise
            # The refusal is final, but a new or deposed leader may see an earlier state of the keyspace.
            self.get_read_index(replica, services.local.me)
            self._awaited = _CONFIRMATION
            return
        self._expect(replica, _PROPOSAL)

    def accept_eventual(
        self, replica: Replica, key: bytes, change: Change, acks: int, seen: SessionPosition | None, ttl: Ttl
    ) -> None:
        """Accept an eventual write. The result is the `Write`, once it is durable on this node."""
        self._check_deadline()
        self.services.proposer.accept_eventual(replica, key, change, acks, seen, self, self.context, ttl)
        self._expect(replica, _EVENTUAL_WRITE)

    def get_read_index(self, replica: Replica, leader: NodeName) -> None:
        """Get a read index. The result is that index, once the replica has applied it."""
        self._check_deadline()
        timeline = self.context.timeline
        timeline.shard = replica.shard
        timeline.enter(READ_INDEX)
        self.services.read_indexes.request(replica, leader, self, self.deadline)
        self._expect(replica, _READ_INDEX)

    def forward(
        self,
        shard: Shard,
        to: NodeName,
        method: str,
        request: bytes,
        then: Callable[[bytes], None],
        *,
        is_write: bool,
        is_parked: bool = False,
    ) -> None:
        """Forward a serialized request, and call `then` with the response. See `Forwarder.forward`."""
        self._step = self.services.forwarder.forward(
            to,
            method,
            request,
            self.context,
            self._on_forward_ended,
            is_write=is_write,
            is_parked=is_parked,
            shard=shard,
        )
        self._after_forward = then

    def wait[T](self, wait: Callable[[], Awaitable[T]], then: Callable[[T], None] | None = None) -> None:
        """Await `wait()` in a task. Then call `then` with its result, or else `advance`."""
        self.services.driver.hurry()  # A deferred entry may release the lock that this operation waits for.
        self._step = self.services.driver.loop.create_task(deliver(wait, partial(self.resume, then)))

    def defer(self, kind: str, then: Callable[[None], None] | None = None) -> None:
        """Wait in the `Scheduler` behind the flow's requests of this kind. Then call `then` or `advance`."""
        if self.has_large_token:
            kind = "large token"  # Cheap requests of the same kind must not wait behind this one.
        context = self.context
        self._step = self.services.scheduler.defer(
            context.flow, kind, partial(self._on_work_turn, then), context.timeline
        )

    def waits_for_seats(self, seats: int) -> bool:
        """Return False if a write may enter the WAL now. Otherwise wait, and then call `advance`."""
        services = self.services
        if services.scheduler.take_seats(seats):
            services.driver.hold_seats(seats)
            return False
        self._waits_for_seats = True
        services.deadlines.add(self)
        self._step = services.scheduler.wait_for_seats(
            self.context.flow, self._on_seats, self.context.timeline
        )
        return True

    def _on_seats(self) -> None:
        self._stop_expecting()
        self.resume(None, None)

    def defers_response[T](self, then: Callable[[T], None], result: T) -> bool:
        """Return False if the response may be built now. Otherwise call `then(result)` in a later turn.

        One commit may complete many writes. They have taken effect, so this wait ignores the deadline.
        """
        scheduler = self.services.scheduler
        if scheduler.has_work_budget:
            return False
        scheduler.defer(
            self.context.flow, "response", partial(self.resume, then, result), self.context.timeline
        )
        return True

    def _on_work_turn(self, then: Callable[[None], None] | None) -> None:
        if self.services.driver.time() < max(self.deadline, self.context.caller_deadline):
            self.resume(then, None)
        else:
            error = DeadlineExpired(
                "the deadline expired behind other expensive requests; nothing was stored"
            )
            self.resume(None, error)

    def waits_for_disk(self, rows: dict[Shard, RowSet], then: Callable[[None], None] | None = None) -> bool:
        """Return False if the rows may be read now. Otherwise load them, and then call `then` or `advance`.

        Only call this while the prefetcher is cold. The first call after a wait returns False.
        """
        if self._has_prefetched:
            self._has_prefetched = False
            return False
        # A long count continues after `deadline`, but none of its waits may be longer than any other.
        latest = self.services.driver.time() + limits.REQUEST_WAIT_S_MAX
        until = min(max(self.deadline, self.context.caller_deadline), latest)
        prefetch = Prefetch(self.services.prefetcher, partial(self._on_prefetched, then, until), until)
        if prefetch.is_ready(rows):
            return False
        self._step = prefetch
        self.context.timeline.enter(DISK_READ)
        return True

    def _on_prefetched(self, then: Callable[[None], None] | None, until: Seconds) -> None:
        self._has_prefetched = True
        self.context.timeline.enter(ADMISSION if self.is_write else REPLY)
        if self.services.driver.time() < until:
            self.resume(then, None)
        else:
            me = self.services.forwarder.me
            error = DeadlineExpired(f"the deadline expired while {me} read from its disk; nothing was stored")
            self.resume(None, error)

    def wait_for_leader(self, plan: WaitForLeader) -> None:
        """Wait until the shard has a leader, and then plan again."""
        self.wait(partial(self.services.router.leader, plan.shard, self.context, plan.for_write))

    def run[T](self, operation: Operation[T], then: Callable[[T], None]) -> None:
        """Run another operation as a step of this one, and call `then` with its result."""
        self._step = operation
        operation.splits = self.splits
        operation.start(Callback(partial(self.resume, then)))

    def resume[T](self, then: Callable[[T], None] | None, outcome: T | BaseException) -> None:
        """Continue after a step with `then(outcome)` or `advance`, or fail if `outcome` is an exception."""
        if self._is_done:
            return
        self._step = None
        if isinstance(outcome, BaseException):
            self._crash(outcome)
            return
        try:
            if then is None:
                self.advance()
            else:
                then(outcome)
        except (Exception, InvariantViolated) as error:
            self._crash(error)

    def finish(self, result: R) -> None:
        """End the operation with its result, which for a request is the serialized response."""
        responder = self._responder
        if self._end(None):
            resolve(responder, result)

    def fail(self, error: KvnodeError) -> None:
        """End the operation with an error, unless a split has caused it and the request can be repeated."""
        if error.transient and self._maybe_recreate(error):
            return
        error = self.final_error(error)
        responder = self._responder
        if self._end(error):
            resolve(responder, error)

    def maybe_answer_retry(self, error: KvnodeError, shard: Shard, request: RequestId | None) -> bool:
        """Answer a rejected write from an earlier attempt, if the local replica has one. Return True if so.

        Most checks precede the log entry that recognizes a retry, but their errors must not hide that the
        request has taken effect (invariant 12). A stored result is committed, so any replica may pass it to
        `on_result`. After a transient error, the client tries again anyway.
        """
        if request is None or not error.definite or error.transient or self._is_done or self._has_looked_up:
            return False
        self._has_looked_up = True
        replica: Replica | None = self.services.local.replicas.get(shard)
        if replica is None:
            return False
        known = replica.machine.clients.look_up(request)
        lease = replica.machine.expiry.grants.lease_of(request)
        answer = answer_to_retry(None if isinstance(known, KvnodeError) else known, lease)
        if answer is not None:
            self.resume(partial(self.on_result, replica), answer)
            return True  # The response may still wait in the work queue.
        if replica.is_leader and (txn := replica.machine.transactions.prepared_for(request)) is not None:
            # A follower may still have the vote of an attempt that the leader has reported as aborted.
            self.fail(
                OutcomeUnknown(
                    f"transaction {txn} is still executing this request, and may or may not take effect. "
                    f"The retry failed: {error.message}"
                )
            )
        return self._is_done

    def final_error(self, error: KvnodeError) -> KvnodeError:
        """Return the error for the client, which is not definite if an earlier attempt may take effect."""
        is_in_doubt = self.is_write and self.retries is not None and self.retries.is_in_doubt
        # The shard stores a failed comparison as the result of the request itself.
        if not is_in_doubt or not error.definite or isinstance(error, CompareFailed):
            return error
        return OutcomeUnknown(
            "the leader changed during the write, which may or may not have taken effect. "
            f"The retry failed: {error.message}"
        )

    # ---- the `Waiter` interface, and the deadline ----------------------------------------------------------

    def done(self) -> bool:
        """Return True if the operation has ended."""
        return self._is_done

    def set_result(self, result: Index | Write | ApplyResult, /) -> None:
        """Continue with a replica's reply."""
        replica = self._replica
        assert replica is not None
        if self._awaited == _CONFIRMATION:
            self.context.timeline.enter(ADMISSION)
            self._stop_expecting()
            self._has_confirmed = True
            self.resume(None, None)
            return
        if isinstance(result, int):
            self.context.timeline.enter(REPLY)
        elif isinstance(result, Write):
            self.context.timeline.record_eventual_write(
                self.services.driver.times, replica.shard, result.sequence
            )
        self._stop_expecting()
        try:
            if isinstance(result, int):
                self.on_read_index(replica, result)
            elif isinstance(result, Write):
                self.on_accepted(replica, result)
            else:
                self.on_result(replica, result)
        except (Exception, InvariantViolated) as error:
            self._crash(error)

    def set_exception(self, error: KvnodeError, /) -> None:
        """Continue with a replica's error."""
        replica = self._replica
        assert replica is not None
        self._stop_expecting()
        try:
            self.on_error(replica, error)
        except (Exception, InvariantViolated) as other:
            self._crash(other)

    def expire(self) -> None:
        """Fail with an error that says what the operation was waiting for."""
        replica = self._replica
        if replica is None:
            me = self.services.forwarder.me
            self.fail(
                DeadlineExpired(f"the deadline expired while the disk of {me} was busy; nothing was stored")
            )
            return
        local = self.services.local
        is_read = self._awaited in (_READ_INDEX, _CONFIRMATION)
        self.fail(local.read_timeout_error(replica) if is_read else local.write_timeout_error(replica))

    # ---- internals -----------------------------------------------------------------------------------------

    def _check_deadline(self) -> None:
        if self.services.driver.time() >= self.deadline:
            raise DeadlineExpired("the deadline expired before the request was proposed; nothing was stored")

    def _expect(self, replica: Replica, awaited: int) -> None:
        self._replica = replica
        self._awaited = awaited
        self.services.deadlines.add(self)

    def _stop_expecting(self) -> None:
        if self._waits_for_seats:
            self._waits_for_seats = False
            self.services.deadlines.remove(self)
        replica = self._replica
        if replica is not None:
            self._replica = None
            self.services.deadlines.remove(self)
            if self._awaited == _PROPOSAL:
                self.context.timeline.record_proposal(self.services.driver.times, replica.shard, self._index)

    def _on_forward_ended(self, outcome: bytes | BaseException) -> None:
        then = self._after_forward
        self._after_forward = None
        if not (isinstance(outcome, KvnodeError) and self._maybe_retry(outcome)):
            self.resume(then, outcome)

    def _maybe_retry(self, error: KvnodeError) -> bool:
        """Plan again after a delay if `routing.retries` allows it. Return True in that case."""
        services = self.services
        if self._is_done or self.context.hops or not (self.may_retry and services.proposer.serving):
            return False
        if is_split(error):
            return False
        now = services.driver.time()
        until = min(now + (PATIENCE if self.is_patient else LEADER_WAIT_MAX), self.deadline - LAST_ATTEMPT)
        if self.retries is None:
            self.retries = Retries(until, self.is_repeatable)
        elif not error.definite and not self.retries.is_in_doubt:
            self.retries.until = until  # The request had found a leader, so this is a new outage.
        # A repair, a flush or a peer's backlog of responses also ends by itself.
        kind = error.metadata.get("kind")
        ends_soon = kind == ErrorKind.RESPONSES or (
            self.is_patient and (isinstance(error, CorruptRow) or kind == ErrorKind.FLUSH)
        )
        delay = self.retries.on_failure(error, error.transient or ends_soon, now)
        if delay is not None:
            self.context.timeline.enter(ADMISSION if ends_soon else LEADER_WAIT)
            self.wait(partial(asyncio.sleep, delay))
        return delay is not None

    def _maybe_recreate(self, error: KvnodeError) -> bool:
        """Repeat the request after a split's handover, on its entry node. Return True in that case."""
        services = self.services
        is_outdated = self.splits != services.shard_map.splits
        if (
            self.recreate is None
            or self._is_done
            or self.context.hops
            or not (is_outdated or is_split(error))
        ):
            return False
        now = services.driver.time()
        if not self._recreate_until:  # A node that is cut off must leave its client time to try another one.
            wait = PATIENCE if self.is_patient else min(LEADER_WAIT_MAX, (self.deadline - now) / 2)
            self._recreate_until = min(now + wait, self.deadline - LAST_ATTEMPT)
        if not error.definite or now >= self._recreate_until or not services.proposer.serving:
            return False
        if self._step is not None:
            self._step.cancel()
        self.context.timeline.enter(LEADER_WAIT)
        self.wait(partial(services.router.after_handover, self._recreate_until), self._run_again)
        return True

    def _run_again(self, _: None) -> None:
        assert self.recreate is not None
        self.context.timeline.enter(ADMISSION)
        self.on_recreate()
        operation = self.recreate()
        operation.recreate = None
        self._step = operation
        operation.start(Callback(partial(self.resume, self.finish)))

    def _end(self, error: BaseException | None) -> bool:
        if self._is_done:
            return False
        self._is_done = True
        self._responder = None
        self._after_forward = None
        self.recreate = None
        if self._replica is not None:
            self._replica.waiters.forget(self)
        self._stop_expecting()
        step = self._step
        if step is not None:
            self._step = None
            step.cancel()
        try:
            self.on_end(error)
        except Exception as failure:  # The responder must be completed all the same.
            unexpected(failure)
        return True

    def _crash(self, error: BaseException) -> None:
        if isinstance(error, InvariantViolated):
            self.services.driver.fatal(error)
        elif isinstance(error, KvnodeError):
            error.__traceback__ = None  # Its frames refer to the request, which may in turn keep the error.
            # If the wait for a leader times out, the request ends, so that its client tries elsewhere.
            if not ((self.is_patient or isinstance(error, NotLeader)) and self._maybe_retry(error)):
                self.fail(error)
        else:
            self.fail(unexpected(error))


class Proposal(Operation[ApplyResult]):
    """One attempt to propose a command on this leader. The result is that of applying it."""

    def __init__(
        self, services: Services, context: RequestContext, replica: Replica, command: Command
    ) -> None:
        super().__init__(services, context)
        self._leader = replica
        self._command = command

    def advance(self) -> None:
        """Propose the command."""
        if self._has_confirmed:
            self.services.local.check_hosted(self._leader)
        self.propose(self._leader, self._command)

    def on_result(self, replica: Replica, result: ApplyResult) -> None:
        """End with the result."""
        self.finish(result)

    def on_error(self, replica: Replica, error: KvnodeError) -> None:
        """Leave the retry to the caller."""
        self.fail(error)


class AtLeader[R](Operation[R | bytes]):
    """A repeatable request for the shard's leader. On other nodes, the result is the serialized response."""

    def __init__(
        self, services: Services, context: RequestContext, shard: Shard, method: str, request: bytes
    ) -> None:
        super().__init__(services, context)
        self.is_repeatable = True
        self._shard = shard
        self._method = method
        self._request = request

    def serve(self, replica: Replica) -> None:
        """Serve the request on this leader."""
        raise NotImplementedError

    def advance(self) -> None:
        """Serve the request, forward it, or wait for a leader."""
        plan = self.plan_write(self._shard)
        if isinstance(plan, Serve):
            self.serve(plan.replica)
        elif isinstance(plan, Forward):
            self.forward(
                self._shard, plan.to, self._method, self._request, self.finish, is_write=self.is_write
            )
        else:
            assert isinstance(plan, WaitForLeader)
            self.wait_for_leader(plan)


class FindLeader(AtLeader[Replica]):
    """Ends with the leader's replica, so that a coroutine can serve the request without another task."""

    def serve(self, replica: Replica) -> None:
        """End with the replica."""
        self.finish(replica)


class Callback[T]:
    """A `Waiter` that passes its result or exception to a function."""

    def __init__(self, function: Callable[[T | KvnodeError], None]) -> None:
        self._function = function

    def done(self) -> bool:
        """Return False, because the function decides whether it still needs the outcome."""
        return False

    def set_result(self, result: T, /) -> None:
        """Call the function with the result."""
        self._function(result)

    def set_exception(self, error: KvnodeError, /) -> None:
        """Call the function with the error."""
        self._function(error)


class CoroutineOperation(Operation[bytes]):
    """An operation that only awaits a coroutine, for requests that are too rare to need callbacks."""

    def __init__(
        self, services: Services, context: RequestContext, serve: Callable[[], Awaitable[LibraryMessage]]
    ) -> None:
        super().__init__(services, context)
        self._serve = serve

    def advance(self) -> None:
        """Start the coroutine."""
        self.wait(self._serve, self._respond)

    def _respond(self, response: LibraryMessage) -> None:
        self.finish(response.SerializeToString())


def unexpected(error: BaseException) -> KvnodeError:
    """Log an exception that a bug has caused, and return the error for the client."""
    logger.error("unexpected exception in a request", exc_info=error)
    return KvnodeError(f"Unexpected {type(error)}: {error}")


def cancellation_error(services: Services, deadline: Seconds) -> BaseException:
    """Return the error to record for a cancelled request. At its deadline, that is a timeout."""
    if services.driver.time() >= deadline - DEADLINE_TOLERANCE:
        return DeadlineExpired("the deadline expired")
    return asyncio.CancelledError()
