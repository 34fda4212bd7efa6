"""All services of a node, on its port."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from grpc_health.v1 import health, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from kvapi.v1 import (
    access_pb2,
    access_pb2_grpc,
    backup_pb2,
    backup_pb2_grpc,
    cluster_pb2,
    cluster_pb2_grpc,
    fault_pb2,
    fault_pb2_grpc,
    kv_pb2,
    kv_pb2_grpc,
)
from kvnode.api.access_service import AccessService
from kvnode.api.backup_service import BackupService
from kvnode.api.cluster_service import ClusterService
from kvnode.api.fast_path import FastPath
from kvnode.api.listener import Listener
from kvnode.api.peer_service import PeerService
from kvnode.api.standard import HealthService, Reflection
from kvnode.api.validation.malformed import DecodingServer
from kvnode.peer.rpcs import PEER_RPCS
from kvnode.types import Seconds

if TYPE_CHECKING:
    from kvnode.node import Node

KV_SERVICE = "kvapi.v1.KV"
LEADER_SERVICE = "kvapi.v1.KV.leader"
"""Health name that is SERVING only while this node leads at least one shard."""
CLOSE_MAX: Seconds = 0.5
"""How long, after the time of grace, handlers may take to end and callers to read what was written."""


def add_services(server: Any, node: Node, peer: PeerService) -> None:
    """Registers a node's own services on a server with grpc.aio's interface, each handler with a deserializer that never
    raises; with kvwire, what is asked most is served without a task."""
    safe: Any = DecodingServer(server)
    kv_pb2_grpc.add_KVServicer_to_server(node.kv, safe)
    cluster_pb2_grpc.add_ClusterServicer_to_server(ClusterService(node), safe)
    access_pb2_grpc.add_AccessServicer_to_server(AccessService(node), safe)
    backup_pb2_grpc.add_BackupServicer_to_server(BackupService(node.backups), safe)
    peer.add_to(safe)
    for service, prompts in (*peer.prompts().items(), (KV_SERVICE, FastPath(node.kv).prompts())):
        server.add_prompts(service, prompts)


class Server:
    """Serves clients and peers on one address."""

    def __init__(
        self,
        port: Listener,
        node: Node,
        peer: PeerService,
        faults: fault_pb2_grpc.FaultServicer | None = None,
    ) -> None:
        self.port = port
        self._peer = peer
        self.health = HealthService()
        health_pb2_grpc.add_HealthServicer_to_server(self.health, port.services)
        add_services(port.door, node, peer)
        if faults is not None:
            fault_pb2_grpc.add_FaultServicer_to_server(faults, port.services)
        files = (kv_pb2, cluster_pb2, access_pb2, backup_pb2, *((fault_pb2,) if faults is not None else ()))
        names = [service.full_name for file in files for service in file.DESCRIPTOR.services_by_name.values()]
        names.extend(dict.fromkeys(rpc.service for rpc in PEER_RPCS.values()))
        self._reflection = Reflection([*names, health.SERVICE_NAME, reflection.SERVICE_NAME])
        self._reflection.add_to(port.services)

    def set_health(self, states: Mapping[str, bool]) -> None:
        """Sets the health of services by name; "" is the server as a whole."""
        self.health.set(states)

    async def stop(self, grace: Seconds) -> None:
        """Takes no new calls, ends the streams that would last, waits for calls in flight; within `grace` + `CLOSE_MAX`."""
        self.health.end()
        self._reflection.end()
        self._peer.end_streams()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(grace + CLOSE_MAX):
                await self.port.server.stop(grace)
