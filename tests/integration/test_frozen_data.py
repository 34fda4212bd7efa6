"""Tests that real nodes read the data directories and backups of earlier builds (invariant 37).

If a test here fails, read tests/frozen/README.md before you change anything in that directory.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from kvapi.v1 import kv_pb2
from kvcommon.hashing import shard_of
from kvctl.playground.cluster import Playground
from kvnode import cluster_version
from kvnode.protocol.placement import split
from tests.frozen.logs import FROZEN
from tests.frozen.write_data import PENDING, SETTINGS, SHARDS, SPLIT_LEASE_KEYS, contents, etcd
from tests.support import harness
from tests.support.cluster import create_cluster
from tests.support.restored import kvnode, restore

pytestmark = pytest.mark.any_transport

SUPPORTED = range(cluster_version.MIN_SUPPORTED, cluster_version.MAX_SUPPORTED + 1)
ALL = sorted({*SUPPORTED, *(int(path.parent.name) for path in FROZEN.glob("*/FORMAT"))})


def expected_of(version: int) -> Any:
    return json.loads((FROZEN / str(version) / "contents.json").read_text())


def cluster_on_frozen_data(version: int, directory: Path) -> Playground:
    """Create a cluster whose nodes have the frozen data directories, without starting it."""
    cluster = create_cluster(directory / "cluster", 3, SHARDS, SETTINGS, etcd=True)
    record = cluster.directory / "cluster.json"
    for file in (record, *(node.config_path for node in cluster.nodes)):
        file.write_text(file.read_text().replace(cluster.cluster_id, expected_of(version)["cluster"]))
    subprocess.run(["tar", "-xf", FROZEN / str(version) / "data.tar.xz", "-C", directory], check=True)
    for node in cluster.nodes:
        (directory / node.name).rename(node.data_path)
    return cluster


@contextmanager
def running(cluster: Playground) -> Iterator[None]:
    try:
        with cluster:
            yield
    except BaseException:
        harness.print_logs(cluster)
        raise


def check_contents(cluster: Playground, version: int) -> None:
    """Check that nothing is lost, that each key is in its shard, and that revisions continue."""
    expected = expected_of(version)["contents"]
    assert contents(cluster) == expected
    with harness.connect_sync(cluster) as kv:
        for key, (value, revision, *_) in expected["keys"].items():
            item = kv.get(bytes.fromhex(key))
            assert item is not None
            assert (item.value.hex(), item.revision) == (value, revision)
        assert kv.increment("counter").value == 3
    newest = max(int(item["mod_revision"]) for item in expected["etcd keys"])
    assert int(etcd(cluster, "kv/put", key="YQ==")["header"]["revision"]) > newest


@pytest.mark.parametrize("version", SUPPORTED)
def test_data_directories_are_opened(version: int, tmp_path: Path) -> None:
    cluster = cluster_on_frozen_data(version, tmp_path)
    with running(cluster):
        harness.await_agreement(cluster)
        with harness.connect_sync(cluster) as kv:
            assert [item.value for item in kv.range(prefix="pending/")] == list(PENDING)
        check_contents(cluster, version)


@pytest.mark.parametrize("version", [each for each in SUPPORTED if each >= split.CLUSTER_VERSION_MIN])
async def test_lease_from_before_a_split_ends_in_all_children(version: int, tmp_path: Path) -> None:
    assert {shard_of(key.encode(), SHARDS) for key in SPLIT_LEASE_KEYS} == set(range(SHARDS))
    cluster = cluster_on_frozen_data(version, tmp_path)
    request = kv_pb2.RevokeRequest(lease=expected_of(version)["split lease"])
    with running(cluster):
        async with harness.connect(cluster) as kv, harness.connect_node(cluster.endpoints[0]) as node:
            assert all([await kv.get(key) for key in SPLIT_LEASE_KEYS])
            await harness.until_async(lambda: node.kv.Revoke(request, timeout=harness.REQUEST_TIMEOUT_S))
            assert not any([await kv.get(key) for key in SPLIT_LEASE_KEYS])


@pytest.mark.parametrize("version", ALL)
def test_backup_is_restored(version: int, tmp_path: Path) -> None:
    cluster = create_cluster(tmp_path, 1, SHARDS + 1, SETTINGS, etcd=True)
    restore(FROZEN / str(version) / "backup.kvb", cluster)
    with running(cluster):
        check_contents(cluster, version)


@pytest.mark.parametrize("version", ALL)
def test_restore_warns_if_release_0_1_may_have_issued_higher_revisions(version: int, tmp_path: Path) -> None:
    node = create_cluster(tmp_path, 1, SHARDS, SETTINGS).node("n1")
    backup = FROZEN / str(version) / "backup.kvb"
    done = kvnode("restore", backup, "--config", node.config_path, "--node.data_dir", node.data_path)
    assert (b"restore this backup with 0.1" in done.stdout) == (version == 1)


def files_of(directory: Path) -> dict[Path, tuple[bytes, int]]:
    paths = [directory, *directory.rglob("*")]
    return {path: (path.read_bytes() if path.is_file() else b"", path.stat().st_mtime_ns) for path in paths}


@pytest.mark.parametrize("version", [version for version in ALL if version not in SUPPORTED])
def test_older_data_directory_is_refused_untouched(version: int, tmp_path: Path) -> None:
    node = cluster_on_frozen_data(version, tmp_path).node("n1")
    before = files_of(node.data_path)
    settings = ["--config", node.config_path, "--node.data_dir", node.data_path]
    for command in (
        ["run", *settings],
        ["force-new-cluster", *settings],
        ["salvage", node.data_path],
        ["restore", FROZEN / str(version) / "backup.kvb", *settings, "--cluster.id", "restored"],
    ):
        done = kvnode(*command, exit_code=65)
        output = (done.stdout + done.stderr).decode()
        assert f"has data format {version}, from an earlier release" in output
        assert "run kvctl backup there, and kvnode restore here" in output
        assert files_of(node.data_path) == before
