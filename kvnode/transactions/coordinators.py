"""Runs transactions over several shards: `protocol/two_phase_commit/attempt` says what to ask, here it is asked and waited for.

Owns the attempts of one request (each a transaction of its own, all as old as the first), and the resolving after the answer.
Never decides: the anchor's log does; nothing here must survive, `pushes` ends what a dead coordinator left.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable
from dataclasses import replace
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
from kvnode.shard.evaluate import has_lost, locks_of
from kvnode.transactions.split import ShardedTxn, attempt_of, joined
from kvnode.types import Hlc, Seconds, Shard, Txn

COLLECTIONS_MAX = 4
"""Collections of a read-only transaction; two that follow each other and are equal end it. Then it takes locks."""
RESOLVE_WITHIN: Seconds = 5.0
"""How long the end is told to participants that cannot be reached; `pushes` tells them later."""
TOMBSTONE_WITHIN: Seconds = 0.5
"""The same for shards that have not voted, where nothing is locked, as far as is known."""
FORGET_AFTER: Seconds = 0.1
"""How long decisions that all have applied are gathered, so that one entry forgets many."""
SPARE_PACES = 2
"""What a transaction must have left when its turn comes, in what one takes lately: else it would only undo its votes."""
RETRY_PAUSE_MIN: Seconds = 0.005
RETRY_PAUSE_MAX: Seconds = 0.2


class Coordinators:
    """Of one node."""

    def __init__(
        self,
        local: LocalReplicas,
        leaders: LeaderClient,
        clock: Callable[[], Hlc],
        vote_within: Seconds,
        rng: random.Random,
        deciding: dict[Txn, asyncio.Task[Any]],
    ) -> None:
        """`vote_within`: whoever has not all votes by then gives up; others would push it anyway."""
        self._local = local
        self._leaders = leaders
        self._clock = clock
        self._vote_within = vote_within
        self._rng = rng
        self._loop = local.driver.loop
        self._start_above: Hlc = 0
        self._running = 0
        self._tasks = BackgroundTasks(self._loop, self._on_failed)
        self.deciding = deciding
        """Transactions with all votes, whose decision is on its way into the log."""
        self._forgettable: dict[Shard, list[two_phase_commit_pb2.TransactionId]] = {}

    @property
    def under_way(self) -> int:
        """Transactions that this node coordinates now, and requests to shards for them."""
        return self._running + len(self._tasks)

    async def stop(self) -> None:
        """Ends what goes on in the background."""
        await self._tasks.stop()

    def _on_failed(self, error: BaseException) -> None:
        if not isinstance(error, KvnodeError):
            self._local.driver.fatal(error)

    # ---- read-only --------------------------------------------------------------------------------------------------

    async def read(
        self, request: kv_pb2.TxnRequest, parts: ShardedTxn, context: RequestContext
    ) -> kv_pb2.TxnResponse | None:
        """A read-only transaction, without locks: two equal collections, one after the other, were one state at every moment
        between them. None: the keys change too often, take locks."""
        before: dict[Shard, two_phase_commit_pb2.CollectResponse] = {}
        for _ in range(COLLECTIONS_MAX):
            try:
                found = await self._collect(parts, context)
            except Conflict:
                return None
            if before and all(found[shard].fingerprint == before[shard].fingerprint for shard in found):
                return self._read_response(request, parts, found)
            before = found
        return None

    async def _collect(
        self, parts: ShardedTxn, context: RequestContext
    ) -> dict[Shard, two_phase_commit_pb2.CollectResponse]:
        asked = [
            self._leaders.ask(
                shard, two_phase_commit_pb2.CollectRequest(shard=shard, part=part), context.deadline
            )
            for shard, part in parts.parts.items()
        ]
        try:
            with ChildSpan(context.timeline, SHARD_READS, REPLY):
                answers = await asyncio.gather(*asked)
        except NotSent as late:
            raise DeadlineExpired(f"the deadline passed before all shards were read: {late.why}") from late
        return dict(zip(parts.parts, answers, strict=True))

    @staticmethod
    def _read_response(
        request: kv_pb2.TxnRequest,
        parts: ShardedTxn,
        found: dict[Shard, two_phase_commit_pb2.CollectResponse],
    ) -> kv_pb2.TxnResponse:
        response = joined(request, parts, all(answer.matched for answer in found.values()), found)
        response.served.extend(answer.served for answer in found.values())
        return response

    # ---- with two-phase commit --------------------------------------------------------------------------------------

    async def run(
        self, request: kv_pb2.TxnRequest, parts: ShardedTxn, context: RequestContext
    ) -> kv_pb2.TxnResponse:
        """The outcome. Aborted attempts are repeated within the deadline, as old as the first, so that at last nobody is older.

        Raises `Conflict`, `DeadlineExpired`, `OutcomeUnknown`, `SessionExpired`, and what a shard refuses for good.
        """
        if self.under_way >= limits.TRANSACTIONS_COORDINATED_MAX:
            raise Overloaded(
                f"{limits.TRANSACTIONS_COORDINATED_MAX} transactions are in progress here, which is the maximum"
            )
        self._running += 1
        try:
            start = self._clock()
            attempt = 0
            while True:
                start = max(start, self._start_above)
                outcome = await self._run_in_turn(
                    request, parts, Txn(start, self._rng.randbytes(16)), context
                )
                if isinstance(outcome, KvnodeError):
                    raise outcome
                if not isinstance(outcome, Aborted):
                    return outcome
                self._start_above = max(self._start_above, outcome.horizon + 1)
                attempt += 1
                pause = min(RETRY_PAUSE_MAX, RETRY_PAUSE_MIN * 2 ** min(attempt, 6)) * self._rng.uniform(
                    0.5, 1.0
                )
                if self._loop.time() + pause >= context.deadline:
                    times = "once" if attempt == 1 else f"{attempt} times, the last time"
                    raise Conflict(f"the transaction was aborted {times}: {outcome.why}")
                context.timeline.enter(BACKOFF)
                await asyncio.sleep(pause)
        finally:
            self._running -= 1

    async def _run_in_turn(
        self, request: kv_pb2.TxnRequest, parts: ShardedTxn, txn: Txn, context: RequestContext
    ) -> Outcome:
        """Waits for the anchor's locks first, while nothing is locked elsewhere: transactions that meet on their first key go
        one after the other, and whoever has lost by then costs nobody a vote."""
        replica = self._local.replica(parts.anchor)
        part = parts.parts[parts.anchor]
        locks = self._local.locks
        wanted = locks_of(part, replica.machine.sequence_suffix)
        until = context.deadline - SPARE_PACES * locks.pace
        locks.check_time(replica, wanted, until)
        await locks.until_free(replica, wanted, replace(context, deadline=until), txn, txn)
        began = self._loop.time()
        try:
            if (
                not request.otherwise
                and has_lost(replica.machine, part)
                and replica.machine.clients.is_new(request.request)
            ):
                # (Had it been executed before, this shard would know: the entry that did so is the one that recorded it.)
                return kv_pb2.TxnResponse(
                    succeeded=False, served=[self._local.served(replica, kv_pb2.CONSISTENCY_STRONG, b"")]
                )
            outcome = await self._run_once(attempt_of(request, parts, txn), context)
            locks.on_decided(self._loop.time() - began)
            return outcome
        finally:
            locks.give_back(replica, txn)

    async def _run_once(self, attempt: Attempt, context: RequestContext) -> Outcome:
        """From the first PREPARE to the anchor's decision."""
        with ChildSpan(context.timeline, PREPARE, REPLY):
            asks = await self._ask_for_votes(attempt, context)
        if attempt.outcome is not None:
            self.resolve(attempt, asks)
            return attempt.outcome
        (decide,) = asks
        with ChildSpan(context.timeline, DECIDE, REPLY):
            deciding = self._tasks.start(
                self._decide(attempt, decide, context), f"decide {attempt.machine.txn}"
            )
            if deciding is None:
                raise Unavailable("the node is stopping; use another one")
            self.deciding[attempt.machine.txn] = deciding
            deciding.add_done_callback(lambda _: self.deciding.pop(attempt.machine.txn))
            # (A caller who is gone leaves no locks behind.)
            return await asyncio.shield(deciding)

    async def _ask_for_votes(self, attempt: Attempt, context: RequestContext) -> tuple[ShardRequest, ...]:
        """What follows from the votes: the decision, or the aborts."""
        # (What a decision takes is left, or a busy node would say too late that nothing happened.)
        until = min(context.deadline - self._local.locks.pace, self._loop.time() + self._vote_within)
        inbox: asyncio.Queue[tuple[ShardRequest, Any]] = asyncio.Queue()
        asking = [
            self._tasks.start(
                self._vote(ask, until, context, inbox), f"prepare {attempt.machine.txn} in shard {ask.shard}"
            )
            for ask in attempt.begin()
        ]
        asks: tuple[ShardRequest, ...] = ()
        try:
            while attempt.machine.state is State.PREPARING:
                if self._tasks.closed:
                    raise Unavailable("the node is stopping; use another one")
                asks = attempt.on_answer(*await inbox.get())
        except (Exception, asyncio.CancelledError):
            # The caller is gone, or the node stops.
            self.resolve(attempt, attempt.give_up("its coordinator gave up"))
            raise
        finally:
            for task in asking:
                if task is not None:
                    task.cancel()
        return asks

    async def _vote(
        self,
        ask: ShardRequest,
        until: Seconds,
        context: RequestContext,
        inbox: asyncio.Queue[tuple[ShardRequest, Any]],
    ) -> None:
        answer: Any = NotSent("the node is stopping")
        try:
            with context.timeline.aside("prepare", {"kvnode.shard": ask.shard}):
                answer = await self._answer(ask, until)
        finally:
            inbox.put_nowait((ask, answer))

    async def _decide(self, attempt: Attempt, decide: ShardRequest, context: RequestContext) -> Outcome:
        with context.timeline.aside("decide", {"kvnode.shard": decide.shard}):
            answer = await self._answer(decide, context.deadline)
        self.resolve(attempt, attempt.on_answer(decide, answer))
        assert attempt.outcome is not None
        return attempt.outcome

    async def _answer(self, ask: ShardRequest, until: Seconds) -> Any:
        """What the shard's leader answers, or the error with which asking it ended."""
        try:
            return await self._leaders.ask(ask.shard, ask.request, until)
        except (NotSent, KvnodeError) as error:
            return error

    def resolve(self, attempt: Attempt, asks: Iterable[ShardRequest]) -> None:
        """Phase two, while nobody waits for it."""
        for ask in asks:
            if isinstance(ask.request, replication_pb2.ForgetCommand):
                self.forget(ask)
                continue
            within = RESOLVE_WITHIN if attempt.machine.has_voted(ask.shard) else TOMBSTONE_WITHIN
            self._tasks.start(
                self._resolve(attempt, ask, within), f"resolve {attempt.machine.txn} in shard {ask.shard}"
            )

    async def _resolve(self, attempt: Attempt, ask: ShardRequest, within: Seconds) -> None:
        answer = await self._answer(ask, self._loop.time() + within)
        self.resolve(attempt, attempt.on_answer(ask, answer))

    # ---- forgetting -------------------------------------------------------------------------------------------------

    def forget(self, ask: ShardRequest) -> None:
        """Every participant has applied the decision: the anchor need not keep it for ever. If this gets lost, `pushes` of
        whoever leads the anchor finds out again."""
        if ask.shard not in self._forgettable:
            self._loop.call_later(FORGET_AFTER, self._forget, ask.shard)
        self._forgettable.setdefault(ask.shard, []).extend(ask.request.transactions)

    def _forget(self, anchor: Shard) -> None:
        names = self._forgettable.pop(anchor, [])
        replica = self._local.replicas.get(anchor)
        if (
            self._tasks.closed
            or replica is None
            or not replica.takes_proposals
            or self._local.driver.out_of_space
        ):
            return
        command = replication_pb2.Command(
            hlc=self._clock(), forget=replication_pb2.ForgetCommand(transactions=names)
        )
        replica.propose([(None, command.SerializeToString())], self._loop.time())
        self._local.driver.wake(anchor)
