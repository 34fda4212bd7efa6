"""Tests of how a data directory gets and keeps its member identity."""

from __future__ import annotations

import itertools
import random

import pytest
from structlog.testing import capture_logs

from kvnode import cluster_version
from kvnode.config.settings import Cluster, Config, Security
from kvnode.config.settings import Node as NodeConfig
from kvnode.errors import UnknownFormat, UnusableDirectory, WrongCluster
from kvnode.membership.bootstrap import NoCluster
from kvnode.membership.identity import load_cluster_map, next_incarnation
from kvnode.protocol.placement.cluster_map import ClusterMap, successor
from kvnode.runtime.incarnations import BOOT_IDS_MAX
from kvnode.runtime.wal_replay import IDENTITY_RECORD, Identity, Recovered, replay
from kvnode.storage.data_format import ensure_format
from kvnode.storage.records import NodeRecord
from kvnode.storage.wal import Wal
from tests.sim.disk import SimulatedDisk
from tests.support.cluster_map import bootstrap_map

SEGMENT_SIZE_BYTES = 64 * 1024


def make_config(name: str = "n1", cluster_id: str = "unit", shards: int = 2) -> Config:
    """Return the configuration of one node of a two-node cluster."""
    members = {"n1": "10.0.0.1:7401", "n2": "10.0.0.2:7401"}
    return Config(
        security=Security(allow_insecure=True),
        node=NodeConfig(name=name, listen=members[name], data_dir="data"),
        cluster=Cluster(id=cluster_id, shards=shards, replication_factor=1, members=members),
    )


class Directory:
    """A simulated data directory on which a node can be started repeatedly."""

    def __init__(self) -> None:
        self.disk = SimulatedDisk(random.Random(1))
        self._uids = itertools.count(1)
        self._boot_ids = itertools.count(1)

    def open(self) -> tuple[Wal, Recovered]:
        """Open and replay the WAL."""
        log = Wal(self.disk, SEGMENT_SIZE_BYTES)
        return log, replay(log.recover())

    def start(
        self, given: ClusterMap | None = None, config: Config | None = None
    ) -> tuple[ClusterMap, Identity]:
        """Run the identity steps of a node's startup, then crash the disk so that unsynced data is lost."""
        config = config or make_config()
        (log, recovered) = self.open()
        try:
            cluster_map = load_cluster_map(
                config, recovered, given, log, self.disk, lambda: f"n1-disk{next(self._uids)}"
            )
            return cluster_map, next_incarnation(config, recovered, cluster_map, log, next(self._boot_ids))
        finally:
            self.disk.crash()
            self.disk.restart()


def test_new_directory_keeps_its_uid_until_it_joins() -> None:
    """The cluster may already have admitted the uid before the node restarts."""
    directory = Directory()
    for _ in range(2):
        with pytest.raises(NoCluster) as new:
            directory.start()
        assert new.value.uid == "n1-disk1"
    _, identity = directory.start(bootstrap_map(make_config()))
    assert (identity.uid, identity.node, identity.incarnation, identity.marks) == ("n1-disk1", "n1", 1, (1,))


def test_stored_cluster_map_takes_precedence_over_the_given_one() -> None:
    """The first map is persisted together with the data format version that it requires."""
    directory = Directory()
    first = bootstrap_map(make_config())
    assert directory.start(first)[0] == first
    assert directory.start(successor(first))[0] == first
    assert directory.start()[0] == first
    assert directory.disk.read("FORMAT").startswith(
        f"kvnode data format {cluster_version.MAX_SUPPORTED}\n".encode()
    )


def test_directory_that_has_not_joined_accepts_another_build(monkeypatch: pytest.MonkeyPatch) -> None:
    """The cluster has refused the node's build, and the operator follows the advice to install its build."""
    directory = Directory()
    with monkeypatch.context() as other_build:
        other_build.setattr(cluster_version, "digest_of", lambda version: 1)
        for _ in range(2):
            ensure_format(directory.disk, "data")
            with pytest.raises(NoCluster):
                directory.start()
    ensure_format(directory.disk, "data")
    directory.start(bootstrap_map(make_config()))
    monkeypatch.setattr(cluster_version, "digest_of", lambda version: 1)
    with pytest.raises(UnknownFormat, match="by other rules"):
        ensure_format(directory.disk, "data")


@pytest.mark.parametrize("is_lost", [True, False], ids=["lost file", "damaged line"])
def test_member_records_its_rules_again(is_lost: bool) -> None:
    """Otherwise every later build could open the directory."""
    directory = Directory()
    directory.start(bootstrap_map(make_config()))
    intact = directory.disk.read("FORMAT")
    if is_lost:
        directory.disk.remove("FORMAT")
    else:
        directory.disk.flip_bit("FORMAT", 8 * intact.index(b"rules"))
    ensure_format(directory.disk, "data")
    directory.start()
    assert directory.disk.read("FORMAT") == intact


def test_member_name_comes_from_the_cluster_map() -> None:
    """A replaced node keeps its new name, and each start has a new incarnation and boot id."""
    directory = Directory()
    cluster_map = bootstrap_map(make_config())
    cluster_map.members.add(name="n1~2", address="10.0.0.1:7401", uid="n1-disk1")
    cluster_map.members[0].uid = "lost"
    identities = [directory.start(cluster_map)[1] for _ in range(BOOT_IDS_MAX + 2)]
    assert {identity.node for identity in identities} == {"n1~2"}
    assert [identity.incarnation for identity in identities] == list(range(1, BOOT_IDS_MAX + 3))
    assert identities[-1].marks == tuple(range(3, BOOT_IDS_MAX + 3))


@pytest.mark.parametrize(
    ("config", "words"),
    [
        (make_config(cluster_id="play"), "was created with cluster unit, but the configuration says play"),
        (make_config("n2"), "was created with node n1, but the configuration says n2"),
    ],
)
def test_directory_that_does_not_match_the_configuration_is_rejected(config: Config, words: str) -> None:
    """The rejected start writes nothing to the directory."""
    directory = Directory()
    directory.start(bootstrap_map(make_config()))
    with pytest.raises(WrongCluster, match=words):
        directory.start(config=config)
    assert directory.start()[1].incarnation == 2


@pytest.mark.parametrize(("shards", "is_ignored"), [(0, False), (2, False), (16, True)])
def test_cluster_map_decides_the_number_of_shards(shards: int, is_ignored: bool) -> None:
    """The setting counts neither when the node joins nor when it restarts."""
    directory = Directory()
    for given in (bootstrap_map(make_config(shards=2)), None):
        with capture_logs() as logs:
            _, identity = directory.start(given, make_config(shards=shards))
        assert identity.shards == 2
        assert any("cluster.shards is ignored" in line["event"] for line in logs) == is_ignored


def test_member_directory_without_a_cluster_map_is_unusable() -> None:
    """The directory has data, so it must not be treated as empty."""
    directory = Directory()
    log, _ = directory.open()
    log.write([NodeRecord(IDENTITY_RECORD, Identity("unit", "n1", "old", 7, 2).encode())])
    with pytest.raises(UnusableDirectory, match="a restore that did not finish"):
        directory.start(bootstrap_map(make_config()))
