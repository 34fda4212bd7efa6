"""Detects a backup that was restored on several nodes, creating clusters with the same id (invariant 53).

A restored node invites the other nodes in its configuration, which should start with empty data directories.
Until they have joined, it probes them for a different cluster with the same id. Clients that know both
addresses would otherwise see two different stores.

A cluster keeps serving if a majority of the members belong to it, since at most one cluster can have that
majority. Any other cluster rejects key requests, backups and access changes, and admits no members.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

import structlog

from kvapi.v1 import members_pb2
from kvnode.errors import KvnodeError
from kvnode.peer.header import OTHER_GENERATION
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.placement.cluster_map import ClusterMap
from kvnode.runtime.lifecycle import Subsystem
from kvnode.runtime.tasks import BackgroundTasks
from kvnode.types import NodeName, Seconds

logger = structlog.get_logger(__name__)

PROBE_INTERVAL: Seconds = 0.5
PROBE_TIMEOUT: Seconds = 1.0


def awaited_members(cluster_map: ClusterMap) -> dict[NodeName, str]:
    """Return the addresses of the members that a restore has invited and that have not joined yet."""
    return {
        member.name: member.address
        for member in cluster_map.members
        if not member.uid and member.name in cluster_map.restored_members
    }


@dataclass(eq=False, repr=False)
class SplitRestoreDetector(Subsystem):
    """Probes the invited members of a restored cluster, and blocks requests if the restore is split.

    Attributes:
        me: This node's name.
        cluster_map: Returns the newest cluster map.
        transport: A transport that can reach the invited members.
        loop: The event loop.
        on_refusal: Receives the reason for rejecting requests, or "" when they may be served.
        on_fatal: Receives any unexpected exception.
    """

    me: NodeName
    cluster_map: Callable[[], ClusterMap]
    transport: Transport
    loop: asyncio.AbstractEventLoop
    on_refusal: Callable[[str], None]
    on_fatal: Callable[[BaseException], None]

    def __post_init__(self) -> None:
        self._map = self.cluster_map()
        self._tasks = BackgroundTasks(self.loop, self.on_fatal)
        self._probe_at: Seconds = 0.0
        self._has_probed = False
        self._has_majority = False
        self.conflicting: dict[NodeName, int] = {}
        """The members that belong to another cluster with this id, each with that cluster's generation."""
        self._publish()

    def tick(self) -> None:
        """Follow the map, and start a round of probes if one is due."""
        cluster_map = self.cluster_map()
        if cluster_map is not self._map:
            self._map = cluster_map
            self._publish()
        if (
            cluster_map.restored_members
            and self.loop.time() >= self._probe_at
            and awaited_members(cluster_map)
        ):
            self._probe_at = float("inf")
            self._tasks.start(self._probe_all(), "probe awaited members")

    async def stop(self) -> None:
        """Cancel the probes in flight."""
        await self._tasks.stop()

    async def _probe_all(self) -> None:
        # Also probe members that have joined, because every restored cluster admits an empty node that
        # reaches it.
        names = [member.name for member in self._map.members if member.name != self.me]
        generations = await asyncio.gather(*map(self._probe, names))
        conflicting = {
            name: generation
            for name, generation in zip(names, generations, strict=True)
            if generation not in (0, self._map.history)
        }
        self._has_majority = 2 * (1 + generations.count(self._map.history)) > 1 + len(names)
        is_new_conflict = bool(conflicting) and conflicting != self.conflicting
        self.conflicting = conflicting
        self._has_probed = True
        self._probe_at = self.loop.time() + PROBE_INTERVAL
        self._publish()
        if is_new_conflict:
            logger.error("several clusters have the same id", problem=self.problem)

    async def _probe(self, name: NodeName) -> int:
        """Return the generation of the member's cluster, or 0 if it is unknown or has another cluster id."""
        try:
            await self.transport.call(name, members_pb2.JoinRequest(), PROBE_TIMEOUT)
        except PeerUnreachable:
            return self.conflicting.get(name, 0)  # It may only be restarting.
        except KvnodeError as error:
            return int(error.metadata.get(OTHER_GENERATION, 0))
        return self._map.history

    @property
    def problem(self) -> str:
        """A description of the conflict with repair advice, or "" if there is no conflict.

        `kvnode.doctor` splits the description from the advice at the first ". ".
        """
        if not self.conflicting:
            return ""
        others = ", ".join(self.conflicting)
        if self._has_majority:
            repair = (
                f"{self.me} belongs to the majority: keep its data, "
                f"and restart only {others} with an empty data directory"
            )
        elif 2 * max(Counter(self.conflicting.values()).values()) > len(self._map.members):
            repair = (
                "The others are a majority: keep their data, "
                f"and restart only {self.me} with an empty data directory"
            )
        else:
            repair = (
                "Keep one node (the one with new writes, if any). "
                "Stop all the others, empty their data directories, then start them"
            )
        return (
            f"{self.me} and {others} are separate clusters with the same id, probably because a backup was "
            f"restored more than once. {repair}. If a node then waits to join, its log shows the kvctl "
            "command to run"
        )

    def _publish(self) -> None:
        awaited = awaited_members(self._map)
        members = [member.name for member in self._map.members]
        self.conflicting = {
            name: generation for name, generation in self.conflicting.items() if awaited and name in members
        }
        if not awaited or self._has_majority:
            self.on_refusal("")
        elif not self._has_probed:
            self.on_refusal(f"{self.me} is checking that it is the only restored node; try again")
        else:
            self.on_refusal(self.problem)
