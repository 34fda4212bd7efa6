"""Assembles the participants, coordinators and pushes of two-phase commit on one node."""

from __future__ import annotations

import random
from collections.abc import Callable

from kvnode.observability.recorder import Recorder
from kvnode.peer.relay import Relay
from kvnode.protocol.two_phase_commit.messages import Request, Response
from kvnode.routing.leader_client import ATTEMPT_TIMEOUT, LeaderClient
from kvnode.routing.operation import Services
from kvnode.runtime.lifecycle import Subsystem
from kvnode.transactions.coordinators import Coordinators
from kvnode.transactions.decisions import Decisions
from kvnode.transactions.participants import Participants
from kvnode.transactions.pushes import Pushes
from kvnode.types import Hlc, NodeName, Seconds


class TwoPhaseCommit(Subsystem):
    """The subsystem that runs transactions."""

    def __init__(
        self,
        me: NodeName,
        services: Services,
        relay: Relay,
        clock: Callable[[], Hlc],
        push_after: Seconds,
        rng: random.Random,
        recorder: Recorder,
    ) -> None:
        driver = services.driver
        self._decisions = decisions = Decisions(driver, clock)
        # A vote takes a quorum write, which on slow disks can exceed `push_after`. If that ended the attempt,
        # no retry would succeed either. A push still aborts a transaction that waits for locks.
        vote_within = max(push_after, ATTEMPT_TIMEOUT)
        self.participants = Participants(me, services, relay, decisions, vote_within, recorder)
        leaders: LeaderClient[Request, Response] = LeaderClient(
            services.shard_map, services.router.leader_of, self.participants.send, driver.loop, rng
        )
        self.coordinators = Coordinators(
            me, driver, leaders, decisions, services.locks, clock, vote_within, rng
        )
        self.pushes = Pushes(driver, services.local.replicas, leaders, decisions, push_after)

    def tick(self) -> None:
        """Push the transactions that have been prepared for too long, or that keep older ones waiting."""
        self.pushes.step()
        self.coordinators.locks.tick()

    async def stop(self) -> None:
        """Stop the background work. Other nodes push the transactions that remain."""
        self._decisions.is_stopped = True
        self.coordinators.stop()
        await self.pushes.stop()
