"""Bootstraps a new cluster, or joins an existing one, when a node starts with an empty data directory.

A cluster needs a majority to run, but all of its nodes to bootstrap. An empty node takes part in a bootstrap
only if every node in its configuration responds and is also empty. The node whose name sorts first then
writes the initial cluster map. If any node already has a map or does not respond, there is no bootstrap, so
nodes that lost their disks can never outvote the node that has the data (invariant 51).
The nodes in `cluster.seeds` can prevent a bootstrap in the same way, but are not part of the initial map.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import structlog

from kvapi.v1 import members_pb2, message_pb2
from kvcommon.member_names import node_of
from kvnode import cluster_version
from kvnode.config.settings import Config
from kvnode.errors import KvnodeError, WrongCluster
from kvnode.peer.header import header_of, incompatibility
from kvnode.peer.transport import PeerUnreachable, Transport
from kvnode.protocol.placement.cluster_map import (
    ClusterMap,
    InitialMember,
    initial_map,
    member_of,
    member_with,
)
from kvnode.types import NodeName, Seconds

logger = structlog.get_logger(__name__)

POLL_INTERVAL: Seconds = 0.05
POLL_INTERVAL_MAX: Seconds = 0.5
POLL_TIMEOUT: Seconds = 1.0
REPORT_AFTER: Seconds = 2.0
"""The delay before the reason for waiting is logged, because nodes that start together need a moment."""


def bootstrap_settings(config: Config) -> str:
    """Describe the cluster settings on which all nodes must agree in order to bootstrap."""
    cluster = config.cluster
    members = ", ".join(f"{name}={address}" for name, address in sorted(cluster.members.items()))
    if cluster.seeds:  # Only one member bootstraps, so it must know every seed that could prevent that.
        members += f"; seeds {', '.join(sorted(cluster.seeds))}"
    shards = cluster.initial_shards
    return f"members {members}; {shards} shards; replication factor {cluster.replication_factor}"


def single_node_map(config: Config, uid: str, generation_id: int) -> ClusterMap:
    """Return the initial map of a cluster whose only member is this node."""
    return _initial_map(config, uid, generation_id, others={})


def _initial_map(
    config: Config, uid: str, generation_id: int, others: dict[NodeName, InitialMember]
) -> ClusterMap:
    members = {config.node.name: InitialMember(config.node.advertise, uid, config.node.zone), **others}
    cluster = config.cluster
    return initial_map(
        members,
        cluster.initial_shards,
        cluster.replication_factor,
        generation_id,
        cluster_version.MAX_SUPPORTED,
    )


class NoCluster(Exception):
    """The data directory `uid` has not joined a cluster yet. The caller must run a `Bootstrapper`."""

    def __init__(self, uid: str) -> None:
        super().__init__(f"data directory {uid} belongs to no cluster")
        self.uid = uid


@dataclass(eq=False, repr=False)
class Bootstrapper:
    """Polls the configured nodes until this empty node has bootstrapped or joined a cluster.

    Attributes:
        config: The node's configuration.
        uid: The id of the node's data directory.
        transport: The transport to the configured nodes.
        loop: The event loop.
        new_generation: Returns a random 64-bit id for a new cluster.
        on_waiting: Receives the reason why the node is waiting, whenever that reason changes.
    """

    config: Config
    uid: str
    transport: Transport
    loop: asyncio.AbstractEventLoop
    new_generation: Callable[[], int]
    on_waiting: Callable[[str], None] = lambda text: None

    def __post_init__(self) -> None:
        self._name: NodeName = self.config.node.name
        self._others = list(self.config.peer_addresses)
        self._settings = bootstrap_settings(self.config)
        self.wait_reason = ""
        """The reason why the node is not a member yet, with advice. Empty until the first poll completes."""
        self._reported = ""

    async def run(self) -> ClusterMap:
        """Wait for a cluster map that lists this data directory, and return it.

        Raises:
            WrongCluster: The cluster's version is incompatible with this node.
        """
        began = self.loop.time()
        interval = POLL_INTERVAL
        while True:
            responses = await asyncio.gather(*(self._introduce(name) for name in self._others))
            cluster_map = self._evaluate(dict(zip(self._others, responses, strict=True)))
            if cluster_map is not None:
                return cluster_map
            if self.loop.time() >= began + REPORT_AFTER:
                self._report_waiting()
                interval = POLL_INTERVAL_MAX
            await asyncio.sleep(interval)

    def _report_waiting(self) -> None:
        if self.wait_reason != self._reported:
            self._reported = self.wait_reason
            self.on_waiting(self.wait_reason)
            logger.warning("waiting to join the cluster", reason=self.wait_reason)

    def _add_header(self, message: Any, to: NodeName) -> Any:
        config = self.config
        header = message.message
        header.from_node = self._name
        header.to_node = to
        header.type = message_pb2.MESSAGE_TYPE_CONTROL
        header.cluster_id = config.cluster.id
        header.from_uid = self.uid
        header.protocol_version = cluster_version.MAX_SUPPORTED
        header.rules_digest = cluster_version.digest_of(cluster_version.MAX_SUPPORTED)
        return message

    async def _introduce(self, name: NodeName) -> members_pb2.JoinResponse | str:
        """Introduce this node to a peer. Return the response, or a description of the failure."""
        node = self.config.node
        request = members_pb2.JoinRequest(address=node.advertise, zone=node.zone)
        try:
            response: members_pb2.JoinResponse = await self.transport.call(
                name, self._add_header(request, name), POLL_TIMEOUT
            )
        except PeerUnreachable as error:
            is_refused = error.refused and not re.search("TLS|SSL|certificate|reset", str(error))
            return "connection refused" if is_refused else str(error)
        except KvnodeError as error:
            return error.message
        if response.message.cluster_id != self.config.cluster.id:
            return f"it belongs to cluster {response.message.cluster_id[:64]}"
        if response.HasField("map"):
            return response
        # An empty node must not pass for the node that has the data, as it could with a stale DNS record.
        if node_of(response.message.from_node) != name:
            return f"{response.message.from_node[:64]} responds at its address"
        return incompatibility(self._name, header_of(response)) or response

    def _evaluate(self, responses: dict[NodeName, members_pb2.JoinResponse | str]) -> ClusterMap | None:
        """Return this node's cluster map. If it must keep waiting, record the reason and return None."""
        failures = {name: response for name, response in responses.items() if isinstance(response, str)}
        replies = {name: response for name, response in responses.items() if not isinstance(response, str)}
        maps = [response.map for response in replies.values() if response.HasField("map")]
        if maps:
            return self._check_existing(max(maps, key=lambda candidate: candidate.epoch))
        mismatched = [name for name, response in replies.items() if response.founding != self._settings]
        if mismatched:
            theirs = replies[mismatched[0]].founding
            self.wait_reason = (
                f"{mismatched[0]} has different cluster settings ({theirs}) than this node "
                f"({self._settings}). Make [cluster] the same on all nodes"
            )
        elif failures:
            name, reason = next(iter(failures.items()))
            self.wait_reason = (
                f"bootstrapping a new cluster requires all of its nodes, but {', '.join(failures)} "
                f"{'do' if len(failures) > 1 else 'does'} not respond ({name}: {reason}). "
                f"Start {', '.join(failures)}. If the cluster is not new, start the nodes that have its data"
            )
        elif self._name == min(self.config.cluster.members):
            return self._bootstrap(replies)
        else:
            self.wait_reason = f"{min(self.config.cluster.members)} will bootstrap the cluster"
        return None

    def _check_existing(self, latest: ClusterMap) -> ClusterMap | None:
        """Return the map of an existing cluster if it lists this data directory, or else None."""
        if not cluster_version.is_supported(latest.level):
            raise WrongCluster(
                f"the cluster version is {latest.level}, but this release supports "
                f"{cluster_version.supported_text()}: install the release that the other nodes run, and "
                "empty this node's data directory, which has no data yet. If the node then waits to join, "
                f"its log names the next step. To upgrade the cluster, see {cluster_version.UPGRADE_GUIDE}"
            )
        if member_with(latest, self.uid) is None:
            member = member_of(latest, self._name)
            if member is not None and member.uid:
                self.wait_reason = (
                    f"{self._name} is a member with a different data directory, and this one is empty. "
                    f"If the old directory is lost, run: kvctl node replace {self._name}"
                )
            elif member is not None:
                self.wait_reason = (
                    f"{self._name} has been added, and will join as soon as shard 0 has a leader"
                )
            else:
                self.wait_reason = (
                    f"{self._name} is not a member of {self.config.cluster.id} yet. "
                    f"To add it, run: kvctl node add {self._name}={self.config.node.advertise}"
                )
            return None
        return latest

    def _bootstrap(self, replies: dict[NodeName, members_pb2.JoinResponse]) -> ClusterMap:
        cluster = self.config.cluster
        others = {
            name: InitialMember(cluster.members[name], response.message.from_uid, response.zone)
            for name, response in replies.items()
            if name in cluster.members
        }
        logger.info("bootstrapping the cluster", cluster=cluster.id, members=sorted([self._name, *others]))
        return _initial_map(self.config, self.uid, self.new_generation(), others)

    async def handle(self, request: members_pb2.JoinRequest) -> members_pb2.JoinResponse:
        """Respond to a peer's introduction without a map.

        Raises:
            WrongCluster: The cluster ids differ, or the peer's build is incompatible.
        """
        header = request.message
        if header.cluster_id != self.config.cluster.id:
            raise WrongCluster(
                f"{self._name} is configured for cluster {self.config.cluster.id}, "
                f"but the request is for cluster {header.cluster_id[:64] or '(none)'}"
            )
        if problem := incompatibility(self._name, header_of(request)):
            raise WrongCluster(problem)
        response = members_pb2.JoinResponse(founding=self._settings, zone=self.config.node.zone)
        self._add_header(response, header.from_node)
        return response


def unconfigured_peers(config: Config, members: Iterable[NodeName]) -> list[str]:
    """Return the other members if `cluster.members` names only this node.

    After losing its disk, such a node would ask none of them. It would bootstrap a second cluster with the
    same id, and answer that keys do not exist.
    """
    names = dict.fromkeys(node_of(name) for name in members)
    return [] if config.peer_addresses else [name for name in names if name != config.node.name]
