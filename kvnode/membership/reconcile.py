"""Makes a node follow the cluster's map: whom it talks to, which shards it holds, and whether it is a member at all."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from kvnode.config.settings import Config
from kvnode.protocol.placement.cluster_map import ClusterMap, member_with, node_of, replicas_of
from kvnode.types import NodeName

if TYPE_CHECKING:
    from kvnode.node import Node


def peers_in(cluster_map: ClusterMap, me: NodeName) -> dict[NodeName, str]:
    """The other members that have come, with their addresses."""
    return {member.name: member.address for member in cluster_map.members if member.uid and member.name != me}


def unconfigured_peers(config: Config, members: Iterable[NodeName]) -> list[str]:
    """The other nodes of the cluster, where this one's configuration names nobody but itself: with an empty disk it would ask
    none of them, found a second cluster under the same id, and answer that keys do not exist."""
    names = dict.fromkeys(node_of(name) for name in members)
    return [name for name in names if name != config.node.name] if len(config.cluster.members) == 1 else []


def apply_cluster_map(node: Node, cluster_map: ClusterMap) -> None:
    """The cluster's members, or its shards' places, have changed."""
    node.map = cluster_map
    node.on_map(cluster_map)
    if member_with(cluster_map, node.identity.uid) is None:
        node.on_removed()
        return
    peers = peers_in(cluster_map, node.me.node)
    node.envelopes.follow(cluster_map)
    node.membership.detector.set_peers(list(peers))
    node.membership.gossip.set_peers(list(peers))
    node.shard_map.follow(cluster_map)
    node.addresses.follow()
    node.outbox.set_peers(peers)
    node.heartbeats.set_peers(peers)
    node.snapshots.set_peers(peers)
    node.endpoint.inbound.set_peers(peers)
    node.observer.times.set_peers(peers)
    reconcile_replicas(node)
    for replica in node.replicas.values():
        replica.holder.set_peers(peers)
        node.holdings.serve_if_due(replica)
    node.log.level = cluster_map.level


def reconcile_replicas(node: Node) -> None:
    """Takes the shards that are new here, and gives up those that have moved. Call it again now and then: a shard that comes
    back cannot be taken before its former replica is gone."""
    for shard, place in enumerate(node.map.shards):
        mine = node.me.node in replicas_of(place)
        if mine and shard not in node.replicas:
            node.holdings.take(shard, place.now.voters)
        elif not mine and shard in node.replicas:
            node.holdings.give_up(shard)
