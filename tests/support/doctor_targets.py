"""Configurations, data directories and a fake peer for the doctor's tests."""

from __future__ import annotations

import os
import time
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc

import kvwire
from kvapi.v1 import cluster_pb2, cluster_pb2_grpc, observability_pb2
from kvnode import __version__
from kvnode.config.settings import Config
from kvnode.doctor.finding import Finding, Severity
from kvnode.doctor.target import Target
from kvnode.runtime.wal_replay import IDENTITY_RECORD, Identity
from kvnode.storage import data_format
from kvnode.storage.disk import RealDisk
from kvnode.storage.records import NodeRecord, Record
from kvnode.storage.store import LmdbStore
from kvnode.storage.wal import Wal

MEMBERS = {"n1": "10.0.0.1:7401", "n2": "10.0.0.2:7401", "n3": "10.0.0.3:7401"}
SEGMENT_SIZE_BYTES = 64 * 1024


def make_config(data_dir: object = "nowhere", **settings: str) -> Config:
    """Return a valid configuration for n1 of three members. `settings` are named `section__field`."""
    members = {f"cluster.members.{name}": address for name, address in MEMBERS.items()}
    flags = {
        "node.name": "n1",
        "node.listen": MEMBERS["n1"],
        "node.data_dir": str(data_dir),
        "cluster.id": "orders",
        "storage.segment_size_bytes": str(SEGMENT_SIZE_BYTES),
        "storage.ballast_size_bytes": str(SEGMENT_SIZE_BYTES),
        **members,
        **{name.replace("__", "."): value for name, value in settings.items()},
    }
    return Config.load(None, {"security.allow_insecure": "true", **flags}, {})


def without_peers_listed(config: Config) -> Config:
    """Return a copy of `config` whose `cluster.members` lists only the node itself."""
    members = {config.node.name: config.node.advertise}
    return config.model_copy(update={"cluster": config.cluster.model_copy(update={"members": members})})


def make_target(data_dir: Path, pid: int = 0, **settings: str) -> Target:
    """Return a doctor target for n1, run by the current user."""
    return Target(make_config(data_dir, **settings), "", str(data_dir), os.geteuid(), pid)


def stopped_node(directory: Path, records: Iterable[Record] = (), identity: Identity | None = None) -> None:
    """Fill `directory` with the files that a node leaves after it has started and stopped once."""
    disk = RealDisk(directory)
    data_format.ensure_format(disk, str(directory))
    store = LmdbStore(directory / "store", 1024**3)
    log = Wal(disk, SEGMENT_SIZE_BYTES)
    list(log.recover())
    log.write([NodeRecord(IDENTITY_RECORD, (identity or Identity("orders", "n1", "uid", 1, 8)).encode())])
    log.write(list(records))
    log.close()
    store.close()
    disk.close_all()


def state_of(directory: Path) -> dict[str, tuple[int, int, bytes]]:
    """Return the size, modification time and content of every file, to detect changes."""
    files = [path for path in sorted(directory.rglob("*")) if path.is_file()]
    return {str(path): (path.stat().st_size, path.stat().st_mtime_ns, path.read_bytes()) for path in files}


def severities(findings: Iterable[Finding]) -> list[tuple[str, Severity]]:
    """Return the name and severity of each finding."""
    return [(finding.name, finding.severity) for finding in findings]


def node_shards(name: str, address: str, uid: str = "uid", **fields: Any) -> cluster_pb2.NodeShards:
    """Return an entry for the response of the Nodes RPC."""
    return cluster_pb2.NodeShards(member=cluster_pb2.Member(name=name, address=address, uid=uid), **fields)


class FakeNode(cluster_pb2_grpc.ClusterServicer):
    """A fake that answers the doctor's RPCs. tests/integration/test_doctor.py probes real nodes."""

    def __init__(self, name: str = "n2", cluster_id: str = "orders", ahead: float = 0.0) -> None:
        """Create a node whose clock is `ahead` seconds fast."""
        self.name = name
        self.cluster_id = cluster_id
        self.ahead = ahead
        self.nodes = [node_shards(name, address) for name, address in MEMBERS.items()]

    async def Topology(
        self, request: cluster_pb2.TopologyRequest, context: Any
    ) -> cluster_pb2.TopologyResponse:
        """Return a topology with eight shards."""
        return cluster_pb2.TopologyResponse(
            cluster_id=self.cluster_id, shards=[cluster_pb2.ShardPlacement(shard=shard) for shard in range(8)]
        )

    async def Nodes(self, request: cluster_pb2.NodesRequest, context: Any) -> cluster_pb2.NodesResponse:
        """Return the members and the nodes that are waiting to join."""
        return cluster_pb2.NodesResponse(nodes=self.nodes)

    async def Status(self, request: cluster_pb2.StatusRequest, context: Any) -> cluster_pb2.StatusResponse:
        """Return the node's name, version and uptime."""
        return cluster_pb2.StatusResponse(
            node=cluster_pb2.Member(name=self.name), version=__version__, uptime_ms=90_000
        )

    async def Latency(
        self, request: observability_pb2.LatencyRequest, context: Any
    ) -> observability_pb2.LatencyResponse:
        """Return the time on the node's clock."""
        return observability_pb2.LatencyResponse(node=self.name, at_ms=int((time.time() + self.ahead) * 1000))


@asynccontextmanager
async def serving(
    node: cluster_pb2_grpc.ClusterServicer | None, transport: str = "kvwire"
) -> AsyncIterator[str]:
    """Serve `node` on a free port and yield its address. With None, the server has no services."""
    server: Any = kvwire.server() if transport == "kvwire" else grpc.aio.server()
    if node is not None:
        cluster_pb2_grpc.add_ClusterServicer_to_server(node, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(0)
