"""A fake kvnode for playground tests, which serves only `Cluster.Topology` and `Cluster.Status`.

Run it as `fake_daemon.py CONFIG`. It always reports n1 as the leader of every shard. A node whose directory
contains the file `removed` is not a member, and exits when it starts.
"""

from __future__ import annotations

import signal
import sys
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc

from kvapi.v1 import cluster_pb2, cluster_pb2_grpc, kv_pb2, message_pb2


class FakeDaemon(cluster_pb2_grpc.ClusterServicer):
    """A Cluster service that describes the configured cluster, with n1 leading every shard."""

    def __init__(self, config: dict[str, Any]) -> None:
        self.name = config["node"]["name"]
        self.cluster = config["cluster"]

    def Topology(
        self, request: cluster_pb2.TopologyRequest, context: grpc.ServicerContext
    ) -> cluster_pb2.TopologyResponse:
        replicas = [name for name in self.cluster["members"] if not Path("..", name, "removed").exists()]
        shards = [
            cluster_pb2.ShardPlacement(shard=shard, leader="n1", term=1, replicas=replicas)
            for shard in range(self.cluster["shards"])
        ]
        members = [cluster_pb2.Member(name=name) for name in replicas]
        return cluster_pb2.TopologyResponse(cluster_id=self.cluster["id"], members=members, shards=shards)

    def Status(
        self, request: cluster_pb2.StatusRequest, context: grpc.ServicerContext
    ) -> cluster_pb2.StatusResponse:
        """Report the node as active, with the same applied index for every shard."""
        role = kv_pb2.ROLE_LEADER if self.name == "n1" else kv_pb2.ROLE_FOLLOWER
        shards = [
            cluster_pb2.ShardStatus(shard=shard, role=role, leader="n1", applied_index=5)
            for shard in range(self.cluster["shards"])
        ]
        node = cluster_pb2.Member(name=self.name, state=message_pb2.NODE_STATE_ACTIVE)
        return cluster_pb2.StatusResponse(node=node, shards=shards)


def main(path: str) -> None:
    """Serve until SIGTERM arrives.

    The function uses `sigwait` because a signal handler that sets an event could deadlock: it may run while
    this thread holds the event's lock.
    """
    if Path("removed").exists():
        sys.exit("this node was removed")
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    config = tomllib.loads(Path(path).read_text())
    server = grpc.server(ThreadPoolExecutor(2))
    cluster_pb2_grpc.add_ClusterServicer_to_server(FakeDaemon(config), server)  # type: ignore[abstract]
    server.add_insecure_port(config["node"]["listen"])
    server.start()
    signal.sigwait({signal.SIGTERM})
    server.stop(None)


if __name__ == "__main__":
    main(sys.argv[1])
