"""Assembles the participants, coordinators and pushes of two-phase commit on one node."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any

from kvnode.observability.recorder import Recorder
from kvnode.peer.transport import Transport
from kvnode.routing.leader_client import LeaderClient
from kvnode.routing.local_replicas import LocalReplicas
from kvnode.routing.router import Router
from kvnode.runtime.lifecycle import Subsystem
from kvnode.transactions.coordinators import Coordinators
from kvnode.transactions.participants import Participants
from kvnode.transactions.pushes import Pushes
from kvnode.transactions.router import TransactionRouter
from kvnode.types import Hlc, Seconds, Txn


class TwoPhaseCommit(Subsystem):
    """The subsystem that runs transactions."""

    def __init__(
        self,
        router: Router,
        local: LocalReplicas,
        transport: Transport,
        clock: Callable[[], Hlc],
        push_after: Seconds,
        rng: random.Random,
        recorder: Recorder,
    ) -> None:
        driver = local.driver
        deciding: dict[Txn, asyncio.Task[Any]] = {}
        # A prepare need not wait longer than `push_after`, because its transaction is being pushed by then.
        self.participants = Participants(
            local, router.map.shards, vote_within=push_after, recorder=recorder, deciding=deciding
        )
        handlers = self.participants.handlers
        leaders = LeaderClient(router.me, router.map, router.leader_of, handlers, transport, driver.loop, rng)
        self.coordinators = Coordinators(local, leaders, clock, push_after, rng, deciding)
        self.pushes = Pushes(driver, local.replicas, leaders, self.coordinators, push_after)
        self.router = TransactionRouter(router, local, self.coordinators)

    def tick(self) -> None:
        """Push the transactions that have been prepared for too long."""
        self.pushes.step()

    async def stop(self) -> None:
        """Cancel the background tasks. Other nodes push the transactions that remain."""
        await asyncio.gather(self.coordinators.stop(), self.pushes.stop())
