"""The first map of a cluster that tests found by hand, as `kvnode.membership.bootstrap` would."""

from __future__ import annotations

from collections.abc import Collection

from kvnode import cluster_version
from kvnode.config.settings import Config
from kvnode.protocol.placement.cluster_map import ClusterMap, InitialMember, found

HISTORY = 7


def founded(config: Config, names: Collection[str] = ()) -> ClusterMap:
    """Of these members of the configuration, or of all; the data directory of n1 is "n1-disk1"."""
    cluster = config.cluster
    members = {name: address for name, address in cluster.members.items() if not names or name in names}
    founders = {name: InitialMember(address, f"{name}-disk1") for name, address in members.items()}
    return found(founders, cluster.shards, cluster.replication_factor, HISTORY, cluster_version.MAX_SUPPORTED)
