"""Detects that a backup was restored on several nodes, which makes several clusters with one id (invariant 25).

A restored node invites the other nodes of its configuration, which should start with empty data directories. Until they have
joined, it asks them whether they belong to another cluster of the same id. If one does, clients that know both addresses would
see two stores. A cluster in which a majority of the members answers keeps serving, as at most one can have that. Any
other refuses all requests for keys, backups and access changes, and admits no member.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable

import structlog

from kvapi.v1 import members_pb2
from kvnode.errors import KvnodeError
from kvnode.peer.header import OTHER_HISTORY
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
        one.name: one.address
        for one in cluster_map.members
        if not one.uid and one.name in cluster_map.restored_members
    }


class SplitRestoreDetector(Subsystem):
    """Probes the awaited members of a restored cluster.

    Args:
        me: This node's name.
        cluster_map: Returns the newest cluster map.
        transport: Can call the awaited members.
        loop: The event loop.
        on_refusal: Receives the reason why requests must be refused, or an empty string when they may be served.
        on_fatal: Receives an unexpected exception.
    """

    def __init__(
        self,
        me: NodeName,
        cluster_map: Callable[[], ClusterMap],
        transport: Transport,
        loop: asyncio.AbstractEventLoop,
        on_refusal: Callable[[str], None],
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        self._me = me
        self._newest_map = cluster_map
        self._map = cluster_map()
        self._transport = transport
        self._loop = loop
        self._on_refusal = on_refusal
        self._tasks = BackgroundTasks(loop, on_fatal)
        self._probe_at: Seconds = 0.0
        self._has_probed = False
        self._has_majority = False
        self.conflicting: dict[NodeName, int] = {}
        """The members that belong to another cluster with this id, and the history of that cluster."""
        self._publish()

    def tick(self) -> None:
        """Follow the map, and start a round of probes if one is due."""
        cluster_map = self._newest_map()
        if cluster_map is not self._map:
            self._map = cluster_map
            self._publish()
        if (
            cluster_map.restored_members
            and self._loop.time() >= self._probe_at
            and awaited_members(cluster_map)
        ):
            self._probe_at = float("inf")
            self._tasks.start(self._probe_all(), "probe awaited members")

    async def stop(self) -> None:
        """Cancel the probes in flight."""
        await self._tasks.stop()

    async def _probe_all(self) -> None:
        # Members that have been admitted are asked too: an empty node is admitted by every restored cluster that it reaches.
        names = [member.name for member in self._map.members if member.name != self._me]
        histories = await asyncio.gather(*map(self._probe, names))
        conflicting = {
            name: one for name, one in zip(names, histories, strict=True) if one not in (0, self._map.history)
        }
        self._has_majority = 2 * (1 + histories.count(self._map.history)) > 1 + len(names)
        is_news = bool(conflicting) and conflicting != self.conflicting
        self.conflicting = conflicting
        self._has_probed = True
        self._probe_at = self._loop.time() + PROBE_INTERVAL
        self._publish()
        if is_news:
            logger.error("several clusters have the same id", problem=self.problem)

    async def _probe(self, name: NodeName) -> int:
        """Return the history of the member's cluster; 0 if it is unknown, or if the member belongs to none with this id."""
        try:
            await self._transport.call(name, members_pb2.IntroduceRequest(), PROBE_TIMEOUT)
        except PeerUnreachable:
            return self.conflicting.get(name, 0)  # It may only be restarting.
        except KvnodeError as error:
            return int(error.metadata.get(OTHER_HISTORY, 0))
        return self._map.history

    @property
    def problem(self) -> str:
        """A description of the conflict and its repair; empty if there is none."""
        if not self.conflicting:
            return ""
        others = ", ".join(self.conflicting)
        if self._has_majority:
            repair = f"{self._me} belongs to the majority: keep its data, and restart only {others} with an empty data directory"
        elif 2 * max(Counter(self.conflicting.values()).values()) > len(self._map.members):
            repair = f"The others are a majority: keep their data, and restart only {self._me} with an empty data directory"
        else:
            repair = "Keep one node (the one with new writes, if any). Stop all the others, empty their data, then start them"
        return (
            f"{self._me} and {others} are separate clusters with the same id, probably because a backup was restored more than "
            f"once. {repair}. If a node then waits, its log names the kvctl command that it needs"
        )

    def _publish(self) -> None:
        awaited = awaited_members(self._map)
        members = [member.name for member in self._map.members]
        self.conflicting = {
            name: history for name, history in self.conflicting.items() if awaited and name in members
        }
        if not awaited or self._has_majority:
            self._on_refusal("")
        elif not self._has_probed:
            self._on_refusal(f"{self._me} is checking that it is the only restored node; try again")
        else:
            self._on_refusal(self.problem)
