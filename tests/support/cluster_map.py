"""Builds the initial cluster map for tests, as `kvnode.membership.bootstrap` would."""

from __future__ import annotations

from collections.abc import Collection

from kvnode import cluster_version
from kvnode.config.settings import Config
from kvnode.protocol.placement.cluster_map import ClusterMap, InitialMember, initial_map

GENERATION = 7


def bootstrap_map(config: Config, names: Collection[str] = ()) -> ClusterMap:
    """Return the initial map for the configured members in `names`, or for all if `names` is empty.

    Each member's data directory id is its name followed by "-disk1".
    """
    cluster = config.cluster
    members = {name: address for name, address in cluster.members.items() if not names or name in names}
    initial_members = {name: InitialMember(address, f"{name}-disk1") for name, address in members.items()}
    return initial_map(
        initial_members,
        cluster.initial_shards,
        cluster.replication_factor,
        GENERATION,
        cluster_version.MAX_SUPPORTED,
    )
