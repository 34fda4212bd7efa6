"""Coordinates transactions that span several shards.

The pure state machine in `protocol/two_phase_commit/attempt` chooses the requests, and this module sends them
and waits for the responses. Each attempt is a separate transaction that keeps the priority of the first. The
second phase runs in the background after the client has its response.

The outcome is decided in the anchor shard's log, so a coordinator keeps no durable state. If it dies,
`pushes` resolves its transactions.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any

from kvapi.v1 import kv_pb2, replication_pb2, two_phase_commit_pb2
from kvnode import limits
from kvnode.errors import Conflict, DeadlineExpired, KvnodeError, Overloaded, Unavailable
from kvnode.observability.child_span import ChildSpan
from kvnode.observability.stages import BACKOFF, DECIDE, PREPARE, REPLY, SHARD_READS
from kvnode.protocol.two_phase_commit.attempt import Aborted, Attempt, Outcome
from kvnode.protocol.two_phase_commit.messages import NotSent, ShardRequest
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.routing.leader_client import LeaderClient
from kvnode.routing.local_replicas import LocalReplicas
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.shard.evaluate import can_never_match, locks_of
from kvnode.transactions.split import ShardedTxn, attempt_of, merge_results
from kvnode.types import Hlc, Seconds, Shard, Txn

COLLECTIONS_MAX = 4
"""The number of times that a read-only transaction reads all shards without locks before it takes locks."""
RESOLVE_WITHIN: Seconds = 5.0
"""The timeout for sending the outcome to a participant. After it, `Pushes` takes over."""
TOMBSTONE_WITHIN: Seconds = 0.5
"""The same limit for shards that have not voted, and so probably hold no locks."""
FORGET_AFTER: Seconds = 0.1
"""The delay for batching fully resolved transactions, so that one log entry removes many decisions."""
SPARE_HOLD_TIMES = 2
"""The time that a transaction must have left to start preparing, as a multiple of the mean hold time.

With less time, it would probably abort after it has taken its locks.
"""
BACKOFF_MIN: Seconds = 0.005
BACKOFF_MAX: Seconds = 0.2


@dataclass(eq=False, repr=False)
class Coordinators:
    """Runs the coordinator's side of all multi-shard transactions on this node."""

    local: LocalReplicas
    leaders: LeaderClient
    clock: Callable[[], Hlc]
    vote_within: Seconds
    """An attempt aborts if it lacks a vote after this time, when others would push it anyway."""
    rng: random.Random
    deciding: dict[Txn, asyncio.Task[Any]]
    """The transactions that have all votes and whose decision is being committed."""

    def __post_init__(self) -> None:
        self._loop = self.local.driver.loop
        self._start_above: Hlc = 0
        self._running = 0
        self._tasks = BackgroundTasks(self._loop, self._on_failed)
        self._forgettable: dict[Shard, list[two_phase_commit_pb2.TransactionId]] = {}

    @property
    def in_flight(self) -> int:
        """The number of transactions that this node coordinates, plus their background requests to shards."""
        return self._running + len(self._tasks)

    async def stop(self) -> None:
        """Cancel the background tasks."""
        await self._tasks.stop()

    def _on_failed(self, error: BaseException) -> None:
        if not isinstance(error, KvnodeError):
            self.local.driver.fatal(error)

    # ---- read-only -----------------------------------------------------------------------------------------

    async def read(
        self, request: kv_pb2.TxnRequest, parts: ShardedTxn, context: RequestContext
    ) -> kv_pb2.TxnResponse | None:
        """Run a read-only transaction without locks. Return None if the keys change too often for that.

        If two consecutive reads of all shards are equal, they show the state at every moment between them.
        """
        before: dict[Shard, two_phase_commit_pb2.CollectResponse] = {}
        for _ in range(COLLECTIONS_MAX):
            try:
                found = await self._collect(parts, context)
            except Conflict:
                return None
            if before and all(found[shard].fingerprint == before[shard].fingerprint for shard in found):
                matched = all(reply.matched for reply in found.values())
                response = merge_results(request, parts, matched, found)
                response.served.extend(reply.served for reply in found.values())
                return response
            before = found
        return None

    async def _collect(
        self, parts: ShardedTxn, context: RequestContext
    ) -> dict[Shard, two_phase_commit_pb2.CollectResponse]:
        calls = [
            self.leaders.ask(
                shard, two_phase_commit_pb2.CollectRequest(shard=shard, part=part), context.deadline
            )
            for shard, part in parts.parts.items()
        ]
        try:
            with ChildSpan(context.timeline, SHARD_READS, REPLY):
                replies = await asyncio.gather(*calls)
        except NotSent as error:
            raise DeadlineExpired(
                f"the deadline expired before all shards were read: {error.reason}"
            ) from error
        return dict(zip(parts.parts, replies, strict=True))

    # ---- with two-phase commit -----------------------------------------------------------------------------

    async def run(
        self, request: kv_pb2.TxnRequest, parts: ShardedTxn, context: RequestContext
    ) -> kv_pb2.TxnResponse:
        """Run the transaction with two-phase commit and return its response.

        Aborted attempts are retried until the deadline. They keep the first attempt's start time, so the
        transaction eventually becomes the oldest and wins its conflicts.

        Raise `Conflict`, `DeadlineExpired`, `OutcomeUnknown`, `Overloaded`, `SessionExpired`, or a
        participant's non-retryable error.
        """
        if self.in_flight >= limits.TRANSACTIONS_COORDINATED_MAX:
            raise Overloaded(
                f"{limits.TRANSACTIONS_COORDINATED_MAX} transactions are in progress on this node, "
                "which is the maximum; try again later"
            )
        self._running += 1
        try:
            start = self.clock()
            attempt = 0
            while True:
                start = max(start, self._start_above)
                outcome = await self._run_after_anchor_locks(
                    request, parts, Txn(start, self.rng.randbytes(16)), context
                )
                if isinstance(outcome, KvnodeError):
                    raise outcome
                if not isinstance(outcome, Aborted):
                    return outcome
                self._start_above = max(self._start_above, outcome.horizon + 1)
                attempt += 1
                backoff = min(BACKOFF_MAX, BACKOFF_MIN * 2 ** min(attempt, 6)) * self.rng.uniform(0.5, 1.0)
                if self._loop.time() + backoff >= context.deadline:
                    times = "once" if attempt == 1 else f"{attempt} times, most recently"
                    raise Conflict(f"the transaction was aborted {times}: {outcome.reason}")
                context.timeline.enter(BACKOFF)
                await asyncio.sleep(backoff)
        finally:
            self._running -= 1

    async def _run_after_anchor_locks(
        self, request: kv_pb2.TxnRequest, parts: ShardedTxn, txn: Txn, context: RequestContext
    ) -> Outcome:
        """Wait for the anchor's locks, then run one attempt.

        Waiting before anything is locked elsewhere serializes transactions that conflict on the anchor. One
        whose comparison can no longer succeed then fails without a prepare on any shard.
        """
        replica = self.local.replica(parts.anchor)
        part = parts.parts[parts.anchor]
        locks = self.local.locks
        wanted = locks_of(part, replica.machine.sequence_suffix)
        until = context.deadline - SPARE_HOLD_TIMES * locks.mean_hold_time
        locks.check_expected_wait(replica, wanted, until)
        await locks.until_free(replica, wanted, replace(context, deadline=until), txn, txn)
        began = self._loop.time()
        try:
            if (
                not request.otherwise
                and can_never_match(replica.machine, part)
                and replica.machine.clients.is_new(request.request)
            ):
                # The request cannot have been executed before, because the entry that commits it also records
                # its id in this shard.
                return kv_pb2.TxnResponse(
                    succeeded=False, served=[self.local.served(replica, kv_pb2.CONSISTENCY_STRONG, b"")]
                )
            outcome = await self._run_once(attempt_of(request, parts, txn), context)
            locks.on_decided(self._loop.time() - began)
            return outcome
        finally:
            locks.release(replica, txn)

    async def _run_once(self, attempt: Attempt, context: RequestContext) -> Outcome:
        """Run one attempt, from the first prepare to the anchor's decision."""
        with ChildSpan(context.timeline, PREPARE, REPLY):
            requests = await self._collect_votes(attempt, context)
        if attempt.outcome is not None:
            self.resolve(attempt, requests)
            return attempt.outcome
        (decide,) = requests
        with ChildSpan(context.timeline, DECIDE, REPLY):
            deciding = self._tasks.start(
                self._decide(attempt, decide, context), f"decide {attempt.machine.txn}"
            )
            if deciding is None:
                raise Unavailable("the node is stopping; use another node")
            self.deciding[attempt.machine.txn] = deciding
            deciding.add_done_callback(lambda _: self.deciding.pop(attempt.machine.txn))
            # Finish the decision even if the call is cancelled, so that no locks are left behind.
            return await asyncio.shield(deciding)

    async def _collect_votes(self, attempt: Attempt, context: RequestContext) -> tuple[ShardRequest, ...]:
        """Collect the votes, and return the requests that follow from them: the decision or the aborts."""
        # Reserve time for the decision. Otherwise a busy node would report a definite failure too late.
        until = min(context.deadline - self.local.locks.mean_hold_time, self._loop.time() + self.vote_within)
        inbox: asyncio.Queue[tuple[ShardRequest, Any]] = asyncio.Queue()
        tasks = [
            self._tasks.start(
                self._vote(ask, until, context, inbox), f"prepare {attempt.machine.txn} in shard {ask.shard}"
            )
            for ask in attempt.begin()
        ]
        requests: tuple[ShardRequest, ...] = ()
        try:
            while attempt.machine.state is State.PREPARING:
                if self._tasks.closed:
                    raise Unavailable("the node is stopping; use another node")
                requests = attempt.on_answer(*await inbox.get())
        except (Exception, asyncio.CancelledError):
            # The call was cancelled, or the node is stopping.
            self.resolve(attempt, attempt.abort("its coordinator was cancelled"))
            raise
        finally:
            for task in tasks:
                if task is not None:
                    task.cancel()
        return requests

    async def _vote(
        self,
        ask: ShardRequest,
        until: Seconds,
        context: RequestContext,
        inbox: asyncio.Queue[tuple[ShardRequest, Any]],
    ) -> None:
        reply: Any = NotSent("the node is stopping")
        try:
            with context.timeline.parallel_span("prepare", {"kvnode.shard": ask.shard}):
                reply = await self._send(ask, until)
        finally:
            inbox.put_nowait((ask, reply))

    async def _decide(self, attempt: Attempt, decide: ShardRequest, context: RequestContext) -> Outcome:
        with context.timeline.parallel_span("decide", {"kvnode.shard": decide.shard}):
            reply = await self._send(decide, context.deadline)
        self.resolve(attempt, attempt.on_answer(decide, reply))
        assert attempt.outcome is not None
        return attempt.outcome

    async def _send(self, ask: ShardRequest, until: Seconds) -> Any:
        """Return the response of the shard's leader, or the error if the request failed."""
        try:
            return await self.leaders.ask(ask.shard, ask.request, until)
        except (NotSent, KvnodeError) as error:
            return error

    def resolve(self, attempt: Attempt, requests: Iterable[ShardRequest]) -> None:
        """Start the second phase in the background."""
        for ask in requests:
            if isinstance(ask.request, replication_pb2.ForgetCommand):
                self.forget(ask)
                continue
            within = RESOLVE_WITHIN if attempt.machine.has_voted(ask.shard) else TOMBSTONE_WITHIN
            self._tasks.start(
                self._resolve(attempt, ask, within), f"resolve {attempt.machine.txn} in shard {ask.shard}"
            )

    async def _resolve(self, attempt: Attempt, ask: ShardRequest, within: Seconds) -> None:
        reply = await self._send(ask, self._loop.time() + within)
        self.resolve(attempt, attempt.on_answer(ask, reply))

    # ---- removing decisions --------------------------------------------------------------------------------

    def forget(self, ask: ShardRequest) -> None:
        """Schedule the removal of a decision that all participants have applied.

        The removal is best effort. If it is lost, `Pushes` on the anchor's leader resends the decision and
        retries.
        """
        if ask.shard not in self._forgettable:
            self._loop.call_later(FORGET_AFTER, self._forget, ask.shard)
        self._forgettable.setdefault(ask.shard, []).extend(ask.request.transactions)

    def _forget(self, anchor: Shard) -> None:
        ids = self._forgettable.pop(anchor, [])
        replica = self.local.replicas.get(anchor)
        if (
            self._tasks.closed
            or replica is None
            or not replica.takes_proposals
            or self.local.driver.out_of_space
        ):
            return
        command = replication_pb2.Command(
            hlc=self.clock(), forget=replication_pb2.ForgetCommand(transactions=ids)
        )
        replica.propose([(None, command.SerializeToString())])
        self.local.driver.wake(anchor)
