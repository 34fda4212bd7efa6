"""Leads a split from the leader of shard 0, and reports its progress on any node.

The handover is a two-phase commit whose log is the cluster map. The coordinator keeps no state that matters:
a new leader of shard 0 continues from the map, and a frozen map ends by a commit or by its thaw.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import structlog

from kvapi.v1 import cluster_pb2, members_pb2
from kvnode.errors import ChangeRefused, KvnodeError
from kvnode.membership.controller import ClusterMapController
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.placement import split
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.resharding.participant import SplitParticipant
from kvnode.runtime.driver import Driver
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.types import NodeName, Seconds

logger = structlog.get_logger(__name__)

POLL_INTERVAL: Seconds = 0.5
REPORT_TIMEOUT: Seconds = 2.0
FLUSH_TIMEOUT: Seconds = 60.0
QUICK_FLUSH: Seconds = 0.1
FLUSHES_MAX = 8
"""The members flush until that is quick, or this many times. Each flush leaves less for the next one."""
PAUSE_MIN: Seconds = 0.5
PAUSE_MAX: Seconds = 8.0
"""The bounds of the time for the drain and for the votes. It doubles after each failure, for slow disks."""
REST_FACTOR = 4
"""After a failed handover, clients run undisturbed for this many times as long as it has taken."""

MapChange = Callable[[ClusterMap], ClusterMap]
Responses = Mapping[NodeName, members_pb2.SplitStepResponse]


@dataclass(eq=False, repr=False)
class SplitCoordinator(Subsystem):
    """Runs the handover while this node leads shard 0 and the map has a split."""

    me: NodeName
    driver: Driver
    controller: ClusterMapController
    participant: SplitParticipant
    transport: Transport

    def __post_init__(self) -> None:
        self._loop = self.driver.loop
        self._tasks = BackgroundTasks(self._loop, self.driver.fatal)
        self._running: asyncio.Task[None] | None = None
        self._pause = PAUSE_MIN

    async def stop(self) -> None:
        """Stop coordinating. The next leader of shard 0 continues."""
        await self._tasks.stop()

    def tick(self) -> None:
        """Take the split's next steps, unless that is in progress."""
        if not self.controller.map.HasField("split"):
            self._pause = PAUSE_MIN
        elif self.controller.is_leader and (self._running is None or self._running.done()):
            self._running = self._tasks.start(self._run(), "coordinate the split")

    # ---- for operators -------------------------------------------------------------------------------------

    async def check(self, shards: int) -> Responses:
        """Return the members' reports for a split that has not begun. Raise `ChangeRefused` if it cannot."""
        cluster_map = self.controller.map
        split.check_start(cluster_map, shards)
        request = members_pb2.SplitStepRequest(shards=shards)
        until = self._loop.time() + REPORT_TIMEOUT
        reports = await self._ask(cluster_map, request, REPORT_TIMEOUT)
        # A call to a member that has just started fails at once until the reconnect backoff has ended.
        while len(reports) < len(cluster_map.members) and (left := until - self._loop.time()) > POLL_INTERVAL:
            await asyncio.sleep(POLL_INTERVAL / 5)
            reports = {**reports, **await self._ask(cluster_map, request, left)}
        if missing := [member.name for member in cluster_map.members if member.name not in reports]:
            raise ChangeRefused(
                f"a split needs every member, but {', '.join(missing)} cannot be reached: see kvctl "
                "health, and start, replace or remove the nodes that are down"
            )
        if error := _first_error(reports):
            raise ChangeRefused(error)
        return reports

    async def status(self, request: cluster_pb2.SplitStatusRequest) -> cluster_pb2.SplitStatusResponse:
        """Report the split that is in progress, or check the one in the request."""
        cluster_map = self.controller.map
        response = cluster_pb2.SplitStatusResponse(
            shards=len(cluster_map.shards),
            target=cluster_map.split.shards,
            error=cluster_map.split_error,
            epoch=cluster_map.epoch,
        )
        if request.shards and request.shards != response.target:
            reports = await self.check(request.shards)
        elif response.target:
            report = members_pb2.SplitStepRequest(shards=response.target)
            reports = await self._ask(cluster_map, report, REPORT_TIMEOUT)
        else:
            return response
        for member in cluster_map.members:
            silent = cluster_pb2.SplitProgress(node=member.name, waits_for="it does not respond")
            response.nodes.append(reports[member.name].progress if member.name in reports else silent)
        return response

    # ---- the handover --------------------------------------------------------------------------------------

    async def _run(self) -> None:
        rest = POLL_INTERVAL
        with suppress(KvnodeError):  # This node no longer leads shard 0, or cannot write.
            if self.controller.map.split.is_frozen or await self._is_ready():
                began = self._loop.time()
                obstacle = await self._hand_over()
                if not obstacle:
                    logger.info("the split is committed", pause_ms=round((self._loop.time() - began) * 1000))
                    await self.controller.exchange()
                    return
                logger.warning("the handover of a split is postponed", reason=obstacle)
                self._pause = min(2 * self._pause, PAUSE_MAX)
                await self._publish(partial(split.frozen, is_frozen=False))
                rest = max(rest, REST_FACTOR * (self._loop.time() - began))
        await asyncio.sleep(0 if self.controller.map.split.is_frozen else rest)

    async def _is_ready(self) -> bool:
        """Return True once all members have copied and flushed. Cancel the split if one of them cannot."""
        cluster_map = self.controller.map
        reports = await self._step(cluster_map, members_pb2.SPLIT_STEP_UNSPECIFIED, REPORT_TIMEOUT)
        if error := _first_error(reports):
            logger.error("the split is cancelled", reason=error)
            await self._publish(_if_unchanged(cluster_map, partial(split.cancelled, error=error)))
            return False
        for _ in range(FLUSHES_MAX):
            if _first_obstacle(cluster_map, reports):
                return False
            began = self._loop.time()
            reports = await self._step(cluster_map, members_pb2.SPLIT_STEP_FLUSH, FLUSH_TIMEOUT)
            if self._loop.time() - began <= QUICK_FLUSH:
                break
        return not _first_obstacle(cluster_map, reports)

    async def _hand_over(self) -> str:
        """Drain, freeze, collect the votes and commit. Return the reason for a failure, or ""."""
        cluster_map = self.controller.map
        if not cluster_map.split.is_frozen:
            reports = await self._step(cluster_map, members_pb2.SPLIT_STEP_DRAIN, self._pause)
            if obstacle := _first_obstacle(cluster_map, reports):
                return obstacle
            await self._publish(_if_unchanged(cluster_map, partial(split.frozen, is_frozen=True)))
        until = self._loop.time() + 2 * self._pause
        while (cluster_map := self.controller.map).split.is_frozen:
            reports = await self._step(cluster_map, members_pb2.SPLIT_STEP_VOTE, until - self._loop.time())
            obstacle = _first_obstacle(cluster_map, reports)
            votes = {name: report.votes for name, report in reports.items()}
            if not obstacle and (first := split.first_position(cluster_map, votes)) is not None:
                commit = partial(split.committed, first_index=first[0], first_term=first[1])
                if (
                    await self.controller.change(_if_unchanged(cluster_map, commit))
                ).splits != cluster_map.splits:
                    return ""
            if self._loop.time() >= until or len(reports) < len(cluster_map.members):
                return obstacle or "the replicas of a shard have different logs, or no leader"
            await asyncio.sleep(POLL_INTERVAL / 100)
        return "the cluster map has changed"

    async def _publish(self, make: MapChange) -> None:
        await self.controller.change(make)
        await self.controller.exchange()

    async def _step(self, cluster_map: ClusterMap, step: members_pb2.SplitStep, within: Seconds) -> Responses:
        within = max(0.0, within)
        request = members_pb2.SplitStepRequest(
            step=step, shards=cluster_map.split.shards, epoch=cluster_map.epoch, within_ms=int(within * 1000)
        )
        return await self._ask(cluster_map, request, within + PAUSE_MIN / 2)

    async def _ask(
        self, cluster_map: ClusterMap, request: members_pb2.SplitStepRequest, timeout: Seconds
    ) -> Responses:
        """Send a request to all members, and return the responses that arrive in time."""
        responses: dict[NodeName, members_pb2.SplitStepResponse] = {}

        async def ask(name: NodeName) -> None:
            own = members_pb2.SplitStepRequest()
            own.CopyFrom(request)
            with suppress(PeerUnreachable, KvnodeError):
                responses[name] = await (
                    self.participant.on_step(own)
                    if name == self.me
                    else self.transport.call(name, own, timeout)
                )

        calls = [self._tasks.start(ask(member.name), "a step of the split") for member in cluster_map.members]
        if started := [call for call in calls if call is not None]:
            await asyncio.wait(started, timeout=timeout)
        return dict(responses)


def _if_unchanged(expected: ClusterMap, make: MapChange) -> MapChange:
    """Return a change that applies only to the map under which the members have responded."""
    return lambda current: make(current) if current.epoch == expected.epoch else current


def _first_error(reports: Responses) -> str:
    return next((report.progress.error for _, report in sorted(reports.items()) if report.progress.error), "")


def _first_obstacle(cluster_map: ClusterMap, reports: Responses) -> str:
    for member in cluster_map.members:
        report = reports.get(member.name)
        if report is None:
            return f"{member.name} does not respond"
        if reason := report.progress.error or report.progress.waits_for:
            return f"{member.name} is not ready: {reason}"
    return ""
