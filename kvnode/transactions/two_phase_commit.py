"""Two-phase commit on one node, wired: participants, coordinators and pushes around the shards that the node holds."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any

from kvnode.observability.recorder import Recorder
from kvnode.peer.transport import Transport
from kvnode.routing.leader_client import LeaderClient
from kvnode.routing.router import Router
from kvnode.runtime.lifecycle import Subsystem
from kvnode.transactions.coordinators import Coordinators
from kvnode.transactions.participants import Participants
from kvnode.transactions.pushes import Pushes
from kvnode.transactions.router import TransactionRouter
from kvnode.types import Hlc, Seconds, Txn


class TwoPhaseCommit(Subsystem):
    """What is wired to what."""

    def __init__(
        self,
        router: Router,
        transport: Transport,
        clock: Callable[[], Hlc],
        push_after: Seconds,
        rng: random.Random,
        recorder: Recorder,
    ) -> None:
        local = router.local
        driver = router.local.driver
        deciding: dict[Txn, asyncio.Task[Any]] = {}
        # A vote that waits longer is one for a transaction that others push by now.
        self.participants = Participants(
            local, router.map.shards, vote_within=push_after, recorder=recorder, deciding=deciding
        )
        handlers = self.participants.handlers
        leaders = LeaderClient(router.me, router.map, router.leader_of, handlers, transport, driver.loop, rng)
        self.coordinators = Coordinators(local, leaders, clock, push_after, rng, deciding)
        self.pushes = Pushes(driver, local.replicas, leaders, self.coordinators, push_after)
        self.router = TransactionRouter(router, self.coordinators)

    def tick(self) -> None:
        """Push the transactions that have been prepared for too long."""
        self.pushes.step()

    async def stop(self) -> None:
        """Ends what goes on in the background; others push what is left."""
        await asyncio.gather(self.coordinators.stop(), self.pushes.stop())
