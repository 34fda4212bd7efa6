"""Which member a node is, by its data directory: the map that it knows, its name there, and which of its lives this is."""

from __future__ import annotations

from collections.abc import Callable

from kvnode.config.settings import Config
from kvnode.errors import UnusableDirectory
from kvnode.membership.bootstrap import NoCluster
from kvnode.protocol.placement.cluster_map import ClusterMap, member_with
from kvnode.runtime.incarnations import KEPT
from kvnode.runtime.wal_replay import IDENTITY_RECORD, MAP_RECORD, Identity, Recovered
from kvnode.storage import data_format
from kvnode.storage.disk import Disk
from kvnode.storage.records import NodeRecord
from kvnode.storage.wal import Wal


def load_cluster_map(
    config: Config,
    recovered: Recovered,
    given: ClusterMap | None,
    log: Wal,
    disk: Disk,
    new_uid: Callable[[], str],
) -> ClusterMap:
    """The latest map that the data directory has, or `given`, which is written down then. A new directory gets its id.

    Raises `NoCluster` where there is none; `WrongCluster`, `UnusableDirectory` for the directory of another node.
    """
    known = recovered.identity
    if known is None:
        known = recovered.identity = Identity(config.cluster.id, "", new_uid(), 0, config.cluster.shards)
        log.write([NodeRecord(IDENTITY_RECORD, known.encode())])
    known.expect(config.cluster.id, config.node.name, config.cluster.shards, str(config.node.data_dir))
    if recovered.cluster_map is not None:
        return recovered.cluster_map
    if known.node:
        raise UnusableDirectory(
            f"{config.node.data_dir} has a restore that did not finish, or is of a build before 0.1: empty it, and begin again"
        )
    if given is None:
        log.close()
        raise NoCluster(known.uid)
    data_format.raise_to(disk, given.level)
    log.write([NodeRecord(MAP_RECORD, given.SerializeToString())])
    return given


def next_incarnation(
    config: Config, recovered: Recovered, cluster_map: ClusterMap, log: Wal, mark: int
) -> Identity:
    """Which member this is, and the next of its lives, durably; `mark`: 63 random bits, see `runtime.incarnations`."""
    known = recovered.identity
    assert known is not None
    if not known.node:
        member = member_with(cluster_map, known.uid)
        known = known._replace(node=member.name if member is not None else config.node.name)
    identity = known._replace(incarnation=known.incarnation + 1, marks=(*known.marks, mark)[-KEPT:])
    log.write_at_start([NodeRecord(IDENTITY_RECORD, identity.encode())])
    return identity
