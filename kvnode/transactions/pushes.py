"""Resolves transactions whose coordinator has died or stalled, by pushing them.

If a transaction stays prepared for longer than the push timeout, the shard's leader asks the anchor for the
decision. If there is none, it collects the votes and makes the anchor decide. The anchor's leader also
resends each commit that is not known to be applied by all participants. See
docs/protocols/two_phase_commit.md.

Timeouts only determine when to ask. They never decide an outcome.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Coroutine, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

import structlog

from kvnode.codec.messages import DecideResponse, ForgetCommand
from kvnode.errors import KvnodeError, Unavailable
from kvnode.protocol.two_phase_commit.messages import NotSent, Request, Response, ShardRequest
from kvnode.protocol.two_phase_commit.push import Steps, force_decision, push, resend_commit
from kvnode.routing.leader_client import LeaderClient
from kvnode.runtime.driver import Driver
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.shard.replica import Replica
from kvnode.shard.transaction_table import TxnOutcome
from kvnode.transactions.decisions import Decisions
from kvnode.types import Seconds, Shard, Txn

logger = structlog.get_logger(__name__)

REQUEST_TIMEOUT: Seconds = 5.0
IN_FLIGHT_PER_ANCHOR_MAX = 16
"""The limit on concurrent pushes for one anchor, and separately on its concurrent commit resends.

A push that needs a shard without a leader counts for that shard instead, so that it does not block unrelated
transactions.
"""
BACKOFF_MIN: Seconds = 0.1
BACKOFF_MAX: Seconds = 1.0
"""The backoff between attempts for one transaction doubles up to this limit."""


@dataclass(eq=False, repr=False)
class Pushes:
    """Pushes the overdue transactions of the shards that this node leads."""

    driver: Driver
    replicas: Mapping[Shard, Replica]
    leaders: LeaderClient[Request, Response]
    decisions: Decisions
    push_after: Seconds

    def __post_init__(self) -> None:
        self._loop = self.driver.loop
        self._since: dict[tuple[Shard, Txn], Seconds] = {}
        self._tasks = BackgroundTasks(self.driver.loop, self._on_failed)
        self._running: set[tuple[Shard, Txn]] = set()
        self._in_flight: Counter[tuple[str, Shard]] = Counter()
        """The number of running tasks for each kind of task and anchor."""
        self._backlog: dict[tuple[str, Shard], dict[tuple[Shard, Txn], None]] = {}
        """The transactions that wait for a free task slot, in order of arrival."""
        self._backoffs: dict[tuple[Shard, Txn], tuple[Seconds, Seconds]] = {}
        """The time of each transaction's next attempt, and its current backoff."""

    async def stop(self) -> None:
        """Cancel all tasks."""
        await self._tasks.stop()

    def _on_failed(self, error: BaseException) -> None:
        if not isinstance(error, KvnodeError | NotSent):
            self.driver.fatal(error)

    def known_for(self, shard: Shard, txn: Txn) -> Seconds:
        """Return how long this node, as the shard's leader, has known of the unresolved transaction."""
        since = self._since.get((shard, txn))
        return 0.0 if since is None else self._loop.time() - since

    def step(self) -> None:
        """Push every transaction that has been unresolved for too long. The node calls this on every tick."""
        now = self._loop.time()
        known = self._since
        self._since = {}
        self._backoffs = {key: backoff for key, backoff in self._backoffs.items() if key in known}
        for shard, replica in self.replicas.items():
            transactions = replica.machine.transactions
            if not replica.is_leader or not (transactions.prepared or transactions.unresolved_commits):
                continue
            for txn in (*transactions.prepared, *transactions.unresolved_commits):
                since = known.get((shard, txn), now)
                self._since[shard, txn] = since
                if now - since >= self.push_after:
                    self.push(shard, txn)

    def push(self, shard: Shard, txn: Txn) -> None:
        """Start to resolve the transaction in this shard, unless a push is running or backing off."""
        replica = self.replicas.get(shard)
        if replica is None:
            return  # The shard has moved away while the transaction was in the backlog.
        transactions = replica.machine.transactions
        prepared = transactions.prepared.get(txn)
        end = transactions.unresolved_commits.get(txn)
        coroutine: Coroutine[object, None, object]
        if prepared is not None:
            anchor = prepared.command.anchor
            needed = (anchor, *prepared.command.participants)
            group = ("push", next((one for one in needed if not self.leaders.has_leader(one)), anchor))
            coroutine = self._resolve(txn, anchor, (shard,))
        elif end is not None:
            group = ("spread", shard)
            coroutine = self._resend_commit(shard, txn, end)
        else:
            return
        due, _ = self._backoffs.get((shard, txn), (0.0, 0.0))
        full = self._in_flight[group] >= IN_FLIGHT_PER_ANCHOR_MAX
        if (shard, txn) in self._running or full or self._loop.time() < due:
            coroutine.close()
            if full:
                self._backlog.setdefault(group, {})[shard, txn] = None
            return
        task = self._tasks.start(coroutine, f"end {txn} in shard {shard}")
        if task is not None:
            self._running.add((shard, txn))
            self._in_flight[group] += 1
            task.add_done_callback(lambda done: self._on_done(shard, txn, group))

    def _on_done(self, shard: Shard, txn: Txn, group: tuple[str, Shard]) -> None:
        self._running.discard((shard, txn))
        self._in_flight[group] -= 1
        waiting = self._backlog.get(group, {})
        while waiting and self._in_flight[group] < IN_FLIGHT_PER_ANCHOR_MAX:
            queued = next(iter(waiting))
            del waiting[queued]
            self.push(*queued)
        # Back off after a success too, because the result may take a moment to reach this replica.
        backoff = min(BACKOFF_MAX, max(BACKOFF_MIN, 2 * self._backoffs.get((shard, txn), (0.0, 0.0))[1]))
        self._backoffs[shard, txn] = (self._loop.time() + backoff, backoff)

    async def resolve(self, txn: Txn, anchor: Shard) -> bool:
        """Resolve the transaction in all its shards, and return True if it committed.

        Raise `Unavailable` if the anchor or a participant cannot be reached.
        """
        shards: dict[Shard, None] = {}
        for replica in self.replicas.values():
            transactions = replica.machine.transactions
            if txn in transactions.prepared:
                shards.update(dict.fromkeys(transactions.prepared[txn].command.participants))
            elif txn in transactions.unresolved_commits:
                shards.update(dict.fromkeys(transactions.unresolved_commits[txn].unresolved))
        with _as_unavailable(txn, anchor):
            return await self._resolve(txn, anchor, tuple(shards))

    async def decision_of(self, txn: Txn, anchor: Shard) -> DecideResponse:
        """Return the transaction's decision, and force one if necessary. It fails like `resolve`."""
        with _as_unavailable(txn, anchor):
            return await self._drive(force_decision(txn, anchor))

    async def _resolve(self, txn: Txn, anchor: Shard, shards: tuple[Shard, ...]) -> bool:
        committed = await self._drive(push(txn, anchor, shards))
        logger.info(
            "transaction pushed",
            shards=list(shards),
            anchor=anchor,
            transaction=str(txn),
            committed=committed,
        )
        return committed

    async def _resend_commit(self, anchor: Shard, txn: Txn, end: TxnOutcome) -> None:
        await self._drive(resend_commit(txn, anchor, end.unresolved, end.succeeded, end.committed_at))
        logger.info(
            "commit resent to participants",
            anchor=anchor,
            transaction=str(txn),
            participants=list(end.unresolved),
        )

    async def _drive[Result](self, steps: Steps[Result]) -> Result:
        response: Response | list[Response | BaseException] | None = None
        while True:
            try:
                step = steps.send(response)
            except StopIteration as end:
                result: Result = end.value
                return result
            until = self._loop.time() + REQUEST_TIMEOUT
            if isinstance(step, list):
                # Send to all participants, even if one of them is unreachable.
                response = await asyncio.gather(
                    *(self._ask(ask, until) for ask in step), return_exceptions=True
                )
                for error in response:
                    if isinstance(error, BaseException) and not isinstance(error, KvnodeError | NotSent):
                        raise error
            elif isinstance(step.request, ForgetCommand):
                self.decisions.forget(step.shard, step.request.transactions)
            else:
                response = await self._ask(step, until)

    def _ask(self, ask: ShardRequest, until: Seconds) -> asyncio.Future[Response]:
        assert not isinstance(ask.request, ForgetCommand)
        return self.leaders.ask(ask.shard, ask.request, until)


@contextmanager
def _as_unavailable(txn: Txn, anchor: Shard) -> Iterator[None]:
    try:
        yield
    except NotSent as error:
        raise Unavailable(
            f"cannot resolve transaction {txn} (its anchor is shard {anchor}): {error.reason}", shard=anchor
        ) from error
