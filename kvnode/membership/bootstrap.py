"""A node with an empty data directory: founds a cluster with the others, or waits until one takes it in.

**Found by all, run by most.** An empty node takes part in founding only when *every* node of its configuration answers, and is
as empty as itself; the first by name then writes the first map down. So nodes that lost their disks can never outvote the one
that has the data: where somebody knows a cluster already, or does not answer, there is nothing to found (invariant 22).
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterable
from typing import Any

import structlog

from kvapi.v1 import members_pb2, message_pb2
from kvnode import cluster_version
from kvnode.config.settings import Config
from kvnode.errors import KvnodeError, WrongCluster
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.placement.cluster_map import (
    ClusterMap,
    InitialMember,
    found,
    member_of,
    member_with,
    node_of,
)
from kvnode.types import NodeName, Seconds

logger = structlog.get_logger(__name__)

ASK_INTERVAL: Seconds = 0.05
ASK_INTERVAL_MAX: Seconds = 0.5
ASK_TIMEOUT: Seconds = 1.0
SAID_AFTER: Seconds = 2.0
"""Nodes that are started together need a moment: what is missing is said after so long."""


def founding(config: Config) -> str:
    """What a configuration says of a new cluster; all who found it must say the same."""
    cluster = config.cluster
    members = ", ".join(f"{name}={address}" for name, address in sorted(cluster.members.items()))
    return f"members {members}; {cluster.shards} shards; {cluster.replication_factor} copies"


def found_alone(config: Config, uid: str, history: int) -> ClusterMap:
    """The first map of a cluster of one."""
    founder = InitialMember(config.node.advertise, uid, config.node.zone)
    return found(
        {config.node.name: founder},
        config.cluster.shards,
        config.cluster.replication_factor,
        history,
        cluster_version.MAX_SUPPORTED,
    )


class NoCluster(Exception):
    """The data directory `uid` is empty, and no cluster has taken it in yet: see `Bootstrapper`."""

    def __init__(self, uid: str) -> None:
        super().__init__(f"data directory {uid} belongs to no cluster")
        self.uid = uid


class Bootstrapper:
    """Until it belongs to a cluster."""

    def __init__(
        self,
        config: Config,
        uid: str,
        transport: Transport,
        loop: asyncio.AbstractEventLoop,
        new_history: Callable[[], int],
        say: Callable[[str], None] = lambda text: None,
    ) -> None:
        """`new_history` makes 64 random bits. `say` is told what this node waits for, when that changes."""
        self._config = config
        self._uid = uid
        self._transport = transport
        self._loop = loop
        self._new_history = new_history
        self._say = say
        self._name: NodeName = config.node.name
        self._others = [name for name in config.cluster.members if name != self._name]
        self._founding = founding(config)
        self.waits_for = ""
        """Why it is no member yet, and what to do about it; empty: nobody has answered yet."""
        self._told = ""

    async def run(self) -> ClusterMap:
        """Until there is a map that has this data directory. Raises `WrongCluster` if this node does not fit into the
        cluster."""
        began = self._loop.time()
        interval = ASK_INTERVAL
        while True:
            answers = await asyncio.gather(*(self._ask(name) for name in self._others))
            known = self._judge(dict(zip(self._others, answers, strict=True)))
            if known is not None:
                return known
            if self._loop.time() >= began + SAID_AFTER:
                self._tell()
                interval = ASK_INTERVAL_MAX
            await asyncio.sleep(interval)

    def _tell(self) -> None:
        if self.waits_for != self._told:
            self._told = self.waits_for
            self._say(self.waits_for)
            logger.warning("waits to become a member", why=self.waits_for)

    def _seal(self, message: Any, to: NodeName) -> Any:
        config = self._config
        envelope = message.message
        envelope.from_node = self._name
        envelope.to_node = to
        envelope.type = message_pb2.MESSAGE_TYPE_CONTROL
        envelope.cluster_id = config.cluster.id
        envelope.from_uid = self._uid
        return message

    async def _ask(self, name: NodeName) -> members_pb2.IntroduceResponse | str:
        """Its answer, or why there is none."""
        node = self._config.node
        request = members_pb2.IntroduceRequest(
            address=node.advertise, zone=node.zone, founding=self._founding
        )
        try:
            answer: members_pb2.IntroduceResponse = await self._transport.call(
                name, self._seal(request, name), ASK_TIMEOUT
            )
        except PeerUnreachable as error:
            return (
                "nobody listens there"
                if error.refused and not re.search("TLS|SSL|certificate|reset", str(error))
                else str(error)
            )
        except KvnodeError as error:
            return error.message
        if answer.message.cluster_id != self._config.cluster.id:
            return f"it belongs to cluster {answer.message.cluster_id[:64]}"
        return answer

    def _judge(self, answers: dict[NodeName, members_pb2.IntroduceResponse | str]) -> ClusterMap | None:
        """What the others' answers make of this node; None: it waits."""
        silent = {name: answer for name, answer in answers.items() if isinstance(answer, str)}
        there = {name: answer for name, answer in answers.items() if not isinstance(answer, str)}
        maps = [answer.map for answer in there.values() if answer.HasField("map")]
        if maps:
            return self._known(max(maps, key=lambda one: one.epoch))
        others = [name for name, answer in there.items() if answer.founding != self._founding]
        if others:
            theirs = there[others[0]].founding
            self.waits_for = (
                f"{others[0]} would found another cluster: it has {theirs}; here it is {self._founding}. Make [cluster] the "
                "same on all nodes"
            )
        elif silent:
            name, why = next(iter(silent.items()))
            self.waits_for = (
                f"a new cluster is founded when all of its nodes are there: {', '.join(silent)} "
                f"{'do' if len(silent) > 1 else 'does'} not answer ({name}: {why}). Start {', '.join(silent)}; or, if this "
                "cluster is not new, the nodes that have its data"
            )
        elif self._name == min(self._config.cluster.members):
            return self._found(there)
        else:
            self.waits_for = f"{min(self._config.cluster.members)} founds the cluster"
        return None

    def _known(self, latest: ClusterMap) -> ClusterMap | None:
        """Somebody knows the cluster."""
        if member_with(latest, self._uid) is None:
            before = member_of(latest, self._name)
            if before is not None and before.uid:
                what = f"{self._name} has been a member with another data directory, and this one is empty"
                self.waits_for = f"{what}. If the other one is lost: kvctl node replace {self._name}"
            elif before is not None:
                self.waits_for = (
                    f"{self._name} is expected, and will be taken in as soon as shard 0 has a leader"
                )
            else:
                what = f"{self._name} is no member of {self._config.cluster.id} yet"
                self.waits_for = (
                    f"{what}. To take it in: kvctl node add {self._name}={self._config.node.advertise}"
                )
            return None
        if not cluster_version.is_supported(latest.level):
            raise WrongCluster(
                f"the cluster is of level {latest.level}, this release understands {cluster_version.MIN_SUPPORTED} to {cluster_version.newest()}: "
                "install the release that the other nodes run"
            )
        if len(latest.shards) != self._config.cluster.shards:
            raise WrongCluster(
                f"the cluster has {len(latest.shards)} shards, the configuration of {self._name} says "
                f"{self._config.cluster.shards}: "
                f"set cluster.shards = {len(latest.shards)}"
            )
        return latest

    def _found(self, others: dict[NodeName, members_pb2.IntroduceResponse]) -> ClusterMap:
        config = self._config
        founders = {self._name: InitialMember(config.node.advertise, self._uid, config.node.zone)}
        for name, answer in others.items():
            founders[name] = InitialMember(config.cluster.members[name], answer.message.from_uid, answer.zone)
        logger.info("founds the cluster", cluster=config.cluster.id, members=sorted(founders))
        return found(
            founders,
            config.cluster.shards,
            config.cluster.replication_factor,
            self._new_history(),
            cluster_version.MAX_SUPPORTED,
        )

    async def handle(self, request: members_pb2.IntroduceRequest) -> members_pb2.IntroduceResponse:
        """Another node asks: this one is empty. Raises `WrongCluster` for a node of another cluster."""
        envelope = request.message
        if envelope.cluster_id != self._config.cluster.id:
            raise WrongCluster(
                f"{self._name} is for cluster {self._config.cluster.id}, not for {envelope.cluster_id[:64] or 'none'}"
            )
        response = members_pb2.IntroduceResponse(founding=self._founding, zone=self._config.node.zone)
        sealed: members_pb2.IntroduceResponse = self._seal(response, envelope.from_node)
        return sealed


def unconfigured_peers(config: Config, members: Iterable[NodeName]) -> list[str]:
    """Return the other members if `cluster.members` names only this node.

    After losing its disk, such a node would ask none of them. It would bootstrap a second cluster with the
    same id, and answer that keys do not exist.
    """
    names = dict.fromkeys(node_of(name) for name in members)
    return [name for name in names if name != config.node.name] if len(config.cluster.members) == 1 else []
