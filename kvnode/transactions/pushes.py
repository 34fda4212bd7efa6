"""Ends transactions whose coordinator does not: by push, from every side that is blocked (docs/protocols/two_phase_commit.md).

A shard's leader that has had a vote for longer than the push time-out asks the anchor's log for the decision, which is ABORT
where there is none. An anchor's leader that has a decision not known to be applied everywhere tells the participants again.

Owns how long this node has known what; time never decides an outcome, only when to ask.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Coroutine, Mapping
from typing import Any

import structlog

from kvapi.v1 import replication_pb2
from kvnode.errors import KvnodeError, Unavailable
from kvnode.protocol.two_phase_commit.messages import NotSent
from kvnode.protocol.two_phase_commit.push import Steps, push, spread
from kvnode.routing.leader_client import LeaderClient
from kvnode.runtime.driver import Driver
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.shard.replica import Replica
from kvnode.shard.transaction_table import TxnOutcome
from kvnode.transactions.coordinators import Coordinators
from kvnode.types import Seconds, Shard, Txn

logger = structlog.get_logger(__name__)

ASK_WITHIN: Seconds = 5.0
AT_ONCE_PER_ANCHOR_MAX = 16
"""Transactions with one anchor that a node pushes at once, and as many whose decision it spreads: neither an anchor without a
leader nor a participant without one keeps the others waiting."""
PAUSE_MIN: Seconds = 0.1
PAUSE_MAX: Seconds = 1.0
"""Between two attempts for one transaction, doubling."""


class Pushes:
    """Of one node, for the shards that it leads."""

    def __init__(
        self,
        driver: Driver,
        replicas: Mapping[Shard, Replica],
        leaders: LeaderClient,
        coordinators: Coordinators,
        push_after: Seconds,
    ) -> None:
        self._driver = driver
        self._replicas = replicas
        self._leaders = leaders
        self._coordinators = coordinators
        self._push_after = push_after
        self._loop = driver.loop
        self._since: dict[tuple[Shard, Txn], Seconds] = {}
        self._tasks = BackgroundTasks(driver.loop, self._on_failed)
        self._under_way: set[tuple[Shard, Txn]] = set()
        self._in_flight: Counter[tuple[str, Shard]] = Counter()
        """Tasks by what they do, and the anchor that they ask, or speak for."""
        self._backlog: dict[tuple[str, Shard], dict[tuple[Shard, Txn], None]] = {}
        """What found no place, in order."""
        self._pauses: dict[tuple[Shard, Txn], tuple[Seconds, Seconds]] = {}
        """When to try again, and how long the pause was."""

    async def stop(self) -> None:
        """Ends all tasks."""
        await self._tasks.stop()

    def _on_failed(self, error: BaseException) -> None:
        if not isinstance(error, KvnodeError | NotSent):
            self._driver.fatal(error)

    def known_for(self, shard: Shard, txn: Txn) -> Seconds:
        """How long this node, as the shard's leader, has known that the transaction is under way."""
        since = self._since.get((shard, txn))
        return 0.0 if since is None else self._loop.time() - since

    def step(self) -> None:
        """To be called regularly: pushes whatever has been under way for too long."""
        now = self._loop.time()
        known = self._since
        self._since = {}
        self._pauses = {what: pause for what, pause in self._pauses.items() if what in known}
        for shard, replica in self._replicas.items():
            transactions = replica.machine.transactions
            if not replica.is_leader or not (transactions.prepared or transactions.spreading):
                continue
            for txn in (*transactions.prepared, *transactions.spreading):
                since = self._since[shard, txn] = known.get((shard, txn), now)
                if now - since >= self._push_after:
                    self.push(shard, txn)

    def push(self, shard: Shard, txn: Txn) -> None:
        """Has the transaction end in this shard, unless that is under way already."""
        replica = self._replicas.get(shard)
        if replica is None:
            return  # The shard has moved away while the transaction was in the backlog.
        transactions = replica.machine.transactions
        prepared = transactions.prepared.get(txn)
        end = transactions.spreading.get(txn)
        coroutine: Coroutine[Any, Any, Any]
        if prepared is not None:
            lane = ("push", prepared.command.anchor)
            coroutine = self._end(txn, prepared.command.anchor, (shard,))
        elif end is not None:
            lane = ("spread", shard)
            coroutine = self._spread(shard, txn, end)
        else:
            return
        due, _ = self._pauses.get((shard, txn), (0.0, 0.0))
        full = self._in_flight[lane] >= AT_ONCE_PER_ANCHOR_MAX
        if (shard, txn) in self._under_way or full or self._loop.time() < due:
            coroutine.close()
            if full:
                self._backlog.setdefault(lane, {})[shard, txn] = None
            return
        task = self._tasks.start(coroutine, f"end {txn} in shard {shard}")
        if task is not None:
            self._under_way.add((shard, txn))
            self._in_flight[lane] += 1
            task.add_done_callback(lambda done: self._on_done(shard, txn, lane))

    def _on_done(self, shard: Shard, txn: Txn, lane: tuple[str, Shard]) -> None:
        self._under_way.discard((shard, txn))
        self._in_flight[lane] -= 1
        waiting = self._backlog.get(lane, {})
        while waiting and self._in_flight[lane] < AT_ONCE_PER_ANCHOR_MAX:
            following = next(iter(waiting))
            del waiting[following]
            self.push(*following)
        # (Also after a success: its effect on this replica may take a moment.)
        pause = min(PAUSE_MAX, max(PAUSE_MIN, 2 * self._pauses.get((shard, txn), (0.0, 0.0))[1]))
        self._pauses[shard, txn] = (self._loop.time() + pause, pause)

    async def end(self, txn: Txn, anchor: Shard) -> bool:
        """Has a transaction that is under way end in all its shards, and answers whether it is committed. Raises `Unavailable`
        where its anchor cannot be asked."""
        shards: dict[Shard, None] = {}
        for replica in self._replicas.values():
            prepared = replica.machine.transactions.prepared.get(txn)
            spreading = replica.machine.transactions.spreading.get(txn)
            shards.update(
                dict.fromkeys(
                    prepared.command.participants if prepared else spreading.unresolved if spreading else ()
                )
            )
        try:
            return await self._end(txn, anchor, tuple(shards))
        except NotSent as error:
            raise Unavailable(
                f"transaction {txn}: {error.why}; its anchor is shard {anchor}", shard=anchor
            ) from error

    async def _end(self, txn: Txn, anchor: Shard, shards: tuple[Shard, ...]) -> bool:
        committed = await self._drive(push(txn, anchor, shards))
        logger.info(
            "transaction pushed",
            shards=list(shards),
            anchor=anchor,
            transaction=str(txn),
            committed=committed,
        )
        return committed

    async def _spread(self, anchor: Shard, txn: Txn, end: TxnOutcome) -> None:
        await self._drive(spread(txn, anchor, end.unresolved, end.succeeded, end.committed_at))
        logger.info(
            "decision spread again", anchor=anchor, transaction=str(txn), participants=list(end.unresolved)
        )

    async def _drive(self, steps: Steps) -> bool:
        answer: Any = None
        while True:
            try:
                step = steps.send(answer)
            except StopIteration as end:
                return bool(end.value)
            until = self._loop.time() + ASK_WITHIN
            if isinstance(step, list):
                # All of them are told, also where one cannot be reached.
                answer = await asyncio.gather(
                    *(self._leaders.ask(*ask, until) for ask in step), return_exceptions=True
                )
                for error in answer:
                    if isinstance(error, BaseException):
                        raise error
            elif isinstance(step.request, replication_pb2.ForgetCommand):
                self._coordinators.forget(step)
            else:
                answer = await self._leaders.ask(*step, until)
