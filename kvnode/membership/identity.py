"""Loads a node's identity and cluster map from its data directory, and starts a new incarnation."""

from __future__ import annotations

from collections.abc import Callable

import structlog

from kvnode import cluster_version
from kvnode.config.settings import Config
from kvnode.errors import UnusableDirectory
from kvnode.membership.bootstrap import NoCluster
from kvnode.protocol.placement.cluster_map import ClusterMap, member_with
from kvnode.runtime.incarnations import BOOT_IDS_MAX
from kvnode.runtime.wal_replay import IDENTITY_RECORD, MAP_RECORD, Identity, Recovered
from kvnode.storage import data_format
from kvnode.storage.disk import Disk
from kvnode.storage.records import NodeRecord
from kvnode.storage.wal import Wal

logger = structlog.get_logger(__name__)


def load_cluster_map(
    config: Config,
    recovered: Recovered,
    initial_map: ClusterMap | None,
    wal: Wal,
    disk: Disk,
    new_uid: Callable[[], str],
) -> ClusterMap:
    """Return the newest stored cluster map. If there is none, persist and return `initial_map`.

    A new data directory is assigned its id here.

    Raises:
        NoCluster: There is neither a stored map nor an `initial_map`.
        WrongCluster: The directory does not match the configuration.
        StaleDataDir: An earlier start has shown that the directory is a stale copy.
        UnusableDirectory: The directory belongs to another node, or contains an unfinished restore.
    """
    stored = recovered.identity
    if stored is None:
        stored = recovered.identity = Identity(config.cluster.id, "", new_uid(), 0, 0)
        wal.write([NodeRecord(IDENTITY_RECORD, stored.encode())])
    stored.expect(config.cluster.id, config.node.name, str(config.node.data_dir))
    if recovered.cluster_map is not None:
        recovered.standing.check(recovered.cluster_map.history)
        # The file or its digest may be lost, and the segments may still have an earlier version than the map.
        data_format.upgrade_to(disk, min(recovered.cluster_map.level, cluster_version.newest()))
        return recovered.cluster_map
    if stored.node:
        raise UnusableDirectory(
            f"{config.node.data_dir} contains a restore that did not finish: empty it and restore again"
        )
    if initial_map is None:
        wal.close()
        raise NoCluster(stored.uid)
    data_format.upgrade_to(disk, initial_map.level)
    wal.write([NodeRecord(MAP_RECORD, initial_map.SerializeToString())])
    return initial_map


def next_incarnation(
    config: Config, recovered: Recovered, cluster_map: ClusterMap, wal: Wal, boot_id: int
) -> Identity:
    """Persist and return the identity of the node's next incarnation. `boot_id` is 63 random bits."""
    stored = recovered.identity
    assert stored is not None
    shards = len(cluster_map.shards)
    if config.cluster.is_shards_ignored(shards, [split.shards_before for split in cluster_map.splits]):
        logger.warning(
            "cluster.shards is ignored, because it applies only to a new cluster; remove the setting",
            configured=config.cluster.shards,
            actual=shards,
        )
    if not stored.node:
        member = member_with(cluster_map, stored.uid)
        stored = stored._replace(node=member.name if member is not None else config.node.name)
    identity = stored._replace(
        incarnation=stored.incarnation + 1, shards=shards, marks=(*stored.marks, boot_id)[-BOOT_IDS_MAX:]
    )
    wal.write([NodeRecord(IDENTITY_RECORD, identity.encode())])
    return identity
