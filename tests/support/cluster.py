"""Clusters of real node processes: the factory, and the fixtures that are built on it.

Most tests take the `cluster` fixture. A module that needs other settings overrides `shared_cluster`. A test
that must own its cluster, for example because it changes the members, calls `start_cluster`.
"""

from __future__ import annotations

import shutil
import tempfile
import tomllib
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

import pytest

import kvclient
from kvctl.playground.cluster import UP_TIMEOUT_S, Playground, free_base_port
from kvctl.playground.daemons import reserved_base_port
from kvctl.playground.files import NODES_MAX
from kvctl.remote.faults import FaultClient
from tests.support import harness

STABLE_LEADERS = {
    "election.timeout_ms_min": 3_000,
    "election.timeout_ms_max": 4_000,
    "election.rebalance_after_ms": 600_000,
    "failure_detection.timeout_ms_min": 3_000,
    "failure_detection.timeout_ms_max": 4_000,
    "failure_detection.degraded_disk_ms": 0,
    "failure_detection.degraded_event_loop_ms": 0,
    "failure_detection.degraded_network_ms": 0,
    "health.slow_disk_ms": 0,
    "health.slow_event_loop_ms": 0,
    "health.slow_network_ms": 0,
}
"""Settings under which leaders move only when a test moves them, even if a process stalls for two seconds.

A test needs them if it calls nodes without the SDK's retries, or depends on which node leads.
"""
SHARED_SETTINGS = {
    **STABLE_LEADERS,
    "log.level": "debug",
    "tracing.file": "spans.jsonl",
    "tracing.sample_ratio": 0.0,
    "faults.enabled": True,
    "metrics.listen": "127.0.0.1:0",
}


def create_cluster(
    directory: Path,
    nodes: int,
    shards: int,
    settings: Mapping[str, Any] | None,
    transport: str | None = harness.NODE_TRANSPORT,
    *,
    base_port: int | None = None,
    command: Sequence[str] | None = None,
    etcd: bool = False,
) -> Playground:
    """Write the configuration of a cluster into `directory`, without starting it.

    The nodes listen on consecutive ports from `base_port`. By default, they are reserved ports with room for
    more nodes. `command` replaces the command line that starts a node.
    """
    port = base_port or free_base_port(NODES_MAX)
    return Playground.create(
        directory,
        nodes,
        port,
        shards=shards,
        transport=transport,
        settings=settings,
        command=command,
        etcd=etcd,
    )


@contextmanager
def start_cluster(
    nodes: int = 3,
    settings: Mapping[str, Any] | None = None,
    directory: Path | None = None,
    shards: int = 8,
    transport: str | None = harness.NODE_TRANSPORT,
    prepare: Callable[[Playground], None] = lambda playground: None,
    command: Sequence[str] | None = None,
    etcd: bool = False,
) -> Iterator[Playground]:
    """Run a cluster for the duration of a `with` block, and print the end of its logs if the block fails.

    `prepare` may change the configuration before the nodes start. Without `directory`, the files are
    temporary. With `etcd`, the nodes serve the keyspace `default` at `Playground.etcd_endpoints`.
    """
    root = directory or Path(tempfile.mkdtemp(prefix="kvnode-test-"))
    # The first campaign follows a whole election timeout, and fails if the other voters have started later.
    elections_s = 2 * (settings or {}).get("election.timeout_ms_max", 0) / 1000
    # A test that keeps the files may start the nodes again, so their ports stay reserved.
    with nullcontext(None) if directory else reserved_base_port(NODES_MAX) as port:
        playground = create_cluster(
            root / "cluster", nodes, shards, settings, transport, base_port=port, command=command, etcd=etcd
        )
        try:
            prepare(playground)
            playground.up(UP_TIMEOUT_S + elections_s)
            if etcd:
                playground.create_keyspace()
            yield playground
        except BaseException:
            harness.print_logs(playground)
            raise
        finally:
            playground.down(timeout_s=5)
            if directory is None:
                shutil.rmtree(root)


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[Playground]:
    """Run one cluster of three nodes and eight shards per test module.

    Each node writes sampled spans to its spans.jsonl.
    """
    with start_cluster(settings=SHARED_SETTINGS) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared_cluster: Playground, request: pytest.FixtureRequest) -> Iterator[Playground]:
    """Provide the shared cluster, healthy and without injected faults, whatever the previous test did to it.

    Each shard is led by its first replica.
    """
    shared_cluster.up()
    with FaultClient() as faults:
        for node in shared_cluster.nodes:
            if tomllib.loads(node.config_path.read_text()).get("faults", {}).get("enabled"):
                faults.heal(node.address)
    harness.heal(shared_cluster)
    harness.restore_preferred_leaders(shared_cluster)
    failed_before = request.session.testsfailed
    yield shared_cluster
    if request.session.testsfailed > failed_before:
        harness.print_logs(shared_cluster)


@pytest.fixture(scope="module")
def node() -> Iterator[Playground]:
    """Run a cluster of one node for the tests of one module."""
    with start_cluster(nodes=1) as cluster:
        yield cluster


@pytest.fixture
async def client(cluster: Playground) -> AsyncIterator[kvclient.AsyncClient]:
    """Connect the asyncio client to `cluster`."""
    async with harness.connect(cluster) as connected:
        yield connected


@pytest.fixture
def sync_client(cluster: Playground) -> Iterator[kvclient.Client]:
    """Connect the blocking client to `cluster`."""
    with harness.connect_sync(cluster) as connected:
        yield connected
