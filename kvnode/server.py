"""Builds the gRPC services and the metrics from the parts of a node, and serves them on its address."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import grpc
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
    keyspaces_pb2,
    kv_pb2,
)
from kvcommon.histogram import Histogram
from kvnode.api.access_service import AccessService
from kvnode.api.activity import ActivityHandler
from kvnode.api.auth.interceptor import AuthInterceptor
from kvnode.api.backup_service import BackupService
from kvnode.api.cluster_service import ClusterService
from kvnode.api.diagnostics import DiagnosticsHandlers
from kvnode.api.health import KV_SERVICE, HealthService
from kvnode.api.listener import Listener
from kvnode.api.members_admin import MapChangeClient, MembersAdmin
from kvnode.api.peer_service import PeerService
from kvnode.api.quarantine_admin import QuarantineAdmin
from kvnode.api.reflection import Reflection
from kvnode.api.shard_admin import ShardAdmin
from kvnode.api.status import StatusHandlers
from kvnode.api.topology import TopologyHandlers
from kvnode.api.transaction_admin import TransactionAdmin
from kvnode.api.validation.malformed import DecodingServer
from kvnode.api.watch_handler import serve_watches
from kvnode.codec import protobuf
from kvnode.etcd.port import Port
from kvnode.etcd.session import Backend
from kvnode.history.sampler import Sampler
from kvnode.history.service import History
from kvnode.history.store import HistoryStore
from kvnode.metrics import collectors
from kvnode.metrics.registry import Metrics
from kvnode.node import Node
from kvnode.peer.rpcs import PEER_RPCS
from kvnode.runtime.worker import Worker
from kvnode.security.authenticator import Authenticator
from kvnode.security.principal import CALLER
from kvnode.space.capacity import history_bytes
from kvnode.storage.directory import HISTORY_NAME
from kvnode.storage.disk import Disk
from kvnode.types import Seconds

CLOSE_MAX: Seconds = 0.5
"""The time after the grace period for handlers to finish and for clients to read their last responses."""


def build_metrics(node: Node, process_collectors: Sequence[collectors.Collector] = ()) -> Metrics:
    """Return the metrics of a node, together with those that only a real process has."""
    core = node.core
    env = node.env
    storage = node.storage
    serving = node.serving
    replica_set = core.replica_set
    node_collectors: list[collectors.Collector] = [
        partial(collectors.collect_node, node.me, node.config, storage.status),
        partial(collectors.collect_requests, lambda: serving.kv.in_flight, node.core.telemetry.recorder),
        partial(
            collectors.collect_queues,
            node.core.replica_set.stored,
            serving.local.locks,
            serving.router,
            serving.two_phase.coordinators,
            storage.space,
            node.core.memory,
        ),
        partial(collectors.collect_scheduler, storage.scheduler, serving.kv.admission.fill),
        partial(collectors.collect_wal, storage.driver, node.core.telemetry.times),
        partial(collectors.collect_shards, storage.driver, node.peers.snapshots),
        partial(collectors.collect_catch_up, storage.catch_up),
        partial(collectors.collect_peers, core.detector, env.loop),
        partial(collectors.collect_clock, core.clock.hlc, env.wall_ms),
        partial(collectors.collect_transactions, node.replicas, serving.two_phase.pushes),
        partial(collectors.collect_watches, serving.watches),
        partial(collectors.collect_expiry, node.replicas),
        partial(collectors.collect_retention, node.replicas, storage.tombstone_retention),
        partial(
            collectors.collect_storage,
            node.me.node,
            env.disk,
            core.wal,
            env.store,
            replica_set.tables,
            storage.driver,
            storage.space,
            storage.flusher,
        ),
        partial(collectors.collect_scrubber, node.peers.scrubber),
        partial(collectors.collect_backups, serving.backup_participant, lambda: node.map),
    ]
    return Metrics([*node_collectors, *process_collectors])


def build_history(node: Node, loop_lag: Histogram, disk: Disk, worker: Worker) -> History:
    """Return the history of a node that runs as a process. `worker` gets no other work.

    `disk` has no injected faults, so that a drill of a full disk does not delete the history.
    """
    telemetry = node.core.telemetry
    space = node.storage.space
    sampler = Sampler(
        wall_ms=node.env.wall_ms,
        settings=lambda: node.config.health,
        telemetry=telemetry,
        loop_lag=loop_lag,
        degradation=node.core.detector.degradation,
        driver=node.storage.driver,
        work_by_flow=node.storage.scheduler.work_by_flow,
        contended_keys=node.serving.activity.contended_keys,
        free_bytes=lambda: space.measured.disk_usage.available_bytes,
        is_full=lambda: not space.has_disk_space(node.me.node),
    )

    def size_bytes_max() -> int:
        return min(node.config.history.size_bytes_max, history_bytes(disk.usage(), space.measured.capacity))

    store = HistoryStore(Path(node.config.node.data_dir) / HISTORY_NAME)
    return History(node.loop, node.env.wall_ms, sampler, telemetry, store, worker, size_bytes_max)


def build_cluster_service(
    node: Node, authenticator: Authenticator, metrics: Metrics, history: History | None = None
) -> ClusterService:
    """Return the `Cluster` service of a node."""
    core = node.core
    env = node.env
    storage = node.storage
    serving = node.serving
    topology = TopologyHandlers(
        me=node.me,
        advertise=node.config.node.advertise,
        loop=env.loop,
        hlc_now=core.clock.now,
        shard_map=core.shard_map,
        replicas=node.replicas,
        router=serving.router,
        detector=core.detector,
        headers=node.peers.headers,
        status=storage.status,
        cluster_map=lambda: node.map,
    )
    return ClusterService(
        instrumentation=serving.instrumentation,
        topology=topology,
        status=StatusHandlers(
            cluster_map=lambda: node.map,
            stored_replicas=core.replica_set.stored,
            me=node.me,
            transport_name=node.config.node.transport,
            started_at=node.started_at,
            loop=env.loop,
            own_member=topology.own_member,
            shard_map=core.shard_map,
            detector=core.detector,
            gossiped_record=node.peers.liveness.gossip.record_of,
            driver=storage.driver,
            disk=env.disk,
            wal=core.wal,
            store=env.store,
            space=storage.space,
            tombstone_retention=storage.tombstone_retention,
            compaction=storage.compaction,
            scrubber=node.peers.scrubber,
            snapshot_progress=node.peers.snapshots.progress,
            split_restore=node.membership.split_restore,
            authenticator=authenticator,
            etcd_ports={name: _etcd_port_status(node, name) for name in node.config.etcd.listen},
            history=history,
        ),
        shards=_shard_admin(node),
        quarantine=QuarantineAdmin(
            me=node.me.node,
            loop=env.loop,
            shard_map=core.shard_map,
            replicas=node.replicas,
            services=serving.kv.services,
        ),
        members=MembersAdmin(
            controller=node.membership.controller,
            changes=_map_change_client(node),
            router=serving.router,
            me=node.me.node,
            detector=core.detector,
            stored_shards=core.replica_set.stored,
            list_members=topology.list_members,
        ),
        splits=node.membership.split_coordinator,
        transactions=TransactionAdmin(
            me=node.me.node,
            shard_map=core.shard_map,
            replicas=node.replicas,
            locks=serving.local.locks,
            contention=serving.contention,
            pushes=serving.two_phase.pushes,
        ),
        diagnostics=DiagnosticsHandlers(
            me=node.me,
            started_at=node.started_at,
            loop=env.loop,
            wall_ms=env.wall_ms,
            shard_map=core.shard_map,
            replicas=node.replicas,
            event_log=storage.event_log,
            telemetry=node.core.telemetry,
            metrics=metrics,
            history=history,
        ),
        activity=ActivityHandler(loop=env.loop, activity=serving.activity, scheduler=storage.scheduler),
    )


def _shard_admin(node: Node) -> ShardAdmin:
    return ShardAdmin(
        me=node.me,
        loop=node.loop,
        shard_map=node.core.shard_map,
        replicas=node.replicas,
        router=node.serving.router,
        driver=node.storage.driver,
        detector=node.core.detector,
        addresses=node.membership.addresses,
        cluster_map=lambda: node.map,
        ranks=node.peers.balancer.ranks,
    )


def build_etcd_backend(node: Node, authenticator: Authenticator, keyspace: str, address: str) -> Backend:
    """Return what serves etcd's API for a keyspace. Clients reach its port at the "host:port" `address`."""
    return Backend(
        keyspace=keyspace,
        url=lambda: f"{'http' if authenticator.tls_of(keyspace) is None else 'https'}://{address}",
        me=node.me.node,
        kv=node.kv,
        watches=node.serving.watches,
        shards=_shard_admin(node),
        authenticator=authenticator,
        passwords=node.serving.passwords,
        memory=node.core.memory,
    )


def _etcd_port_status(node: Node, keyspace: str) -> cluster_pb2.EtcdPortStatus:
    settings = node.config.etcd
    return cluster_pb2.EtcdPortStatus(
        address=node.config.etcd_address(keyspace),
        access=settings.access_to(keyspace) if keyspace in settings.cert_file else "",
        requires_certificate=keyspace in settings.client_ca_file,
    )


def _map_change_client(node: Node) -> MapChangeClient:
    return MapChangeClient(
        me=node.me.node, loop=node.loop, controller=node.membership.controller, detector=node.core.detector
    )


def add_services(
    server: AuthInterceptor,
    node: Node,
    peer: PeerService,
    authenticator: Authenticator,
    metrics: Metrics,
    history: History | None = None,
) -> None:
    """Register a node's services behind the interceptor of a server.

    Every handler gets a deserializer that never raises. On kvwire, the unary methods of `KV` and the peers'
    streams get inline handlers, which need no task.
    """

    def watch(requests: Any, context: Any) -> Any:
        return serve_watches(node.serving.watches, requests, context, CALLER.get().user)

    safe: Any = DecodingServer(server)
    access = AccessService(
        node.membership.controller, _map_change_client(node), node.serving.proposer, node.serving.passwords
    )
    server.add_kv_service(node.kv)
    watch_handler: Any = grpc.stream_stream_rpc_method_handler(
        watch, kv_pb2.WatchRequest.FromString, kv_pb2.WatchResponse.SerializeToString
    )
    safe.add_registered_method_handlers(KV_SERVICE, {"Watch": watch_handler})
    cluster = build_cluster_service(node, authenticator, metrics, history)
    cluster_pb2_grpc.add_ClusterServicer_to_server(cluster, safe)
    access_pb2_grpc.add_AccessServicer_to_server(access, safe)
    backup_pb2_grpc.add_BackupServicer_to_server(
        BackupService(node.serving.backups, _map_change_client(node)), safe
    )
    peer.add_to(DecodingServer(server, protobuf.UNLIMITED))
    for service, handlers in peer.inline_handlers().items():
        server.add_inline_handlers(service, handlers)


class Server:
    """Serves clients and peers on one address."""

    def __init__(
        self,
        listener: Listener,
        node: Node,
        peer: PeerService,
        authenticator: Authenticator,
        metrics: Metrics,
        faults: fault_pb2_grpc.FaultServicer | None = None,
        history: History | None = None,
    ) -> None:
        self.listener = listener
        self._peer = peer
        self.etcd_ports = [
            Port(
                build_etcd_backend(node, authenticator, name, node.config.etcd_address(name)),
                listen,
                listener.wire_limits,
            )
            for name, listen in node.config.etcd.listen.items()
        ]
        self.health = HealthService()
        telemetry = node.core.telemetry
        for wire in (listener.wire, *(port.server for port in self.etcd_ports)):
            if wire is not None:  # A follower's WAL writes serve the clients of other nodes.
                wire.requests_served = lambda: telemetry.recorder.ended + telemetry.times.writes
        services: Any
        for services in (listener.services, *(DecodingServer(port.server) for port in self.etcd_ports)):
            health_pb2_grpc.add_HealthServicer_to_server(self.health, services)
        add_services(listener.interceptor, node, peer, authenticator, metrics, history)
        if faults is not None:
            fault_pb2_grpc.add_FaultServicer_to_server(faults, listener.services)
        files = (
            kv_pb2,
            keyspaces_pb2,
            cluster_pb2,
            access_pb2,
            backup_pb2,
            *((fault_pb2,) if faults is not None else ()),
        )
        names = [service.full_name for file in files for service in file.DESCRIPTOR.services_by_name.values()]
        names.extend(dict.fromkeys(rpc.service for rpc in PEER_RPCS.values()))
        self._reflection = Reflection([*names, health.SERVICE_NAME, reflection.SERVICE_NAME])
        self._reflection.add_to(listener.services)

    def set_health(self, states: Mapping[str, bool]) -> None:
        """Set the health of services by name. The name "" stands for the whole server."""
        self.health.set(states)

    async def stop(self, grace: Seconds) -> None:
        """Reject new calls, end the streams, and wait up to `grace` + `CLOSE_MAX` for calls in flight."""
        self.health.end()
        self._reflection.end()
        self._peer.end_streams()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(grace + CLOSE_MAX):
                await asyncio.gather(
                    self.listener.stop(grace), *(port.stop(grace) for port in self.etcd_ports)
                )
