"""The composition root of a node: builds its subsystems, and starts and stops them in order.

Construction replays the WAL and builds the groups of `kvnode.wiring`, each from the ones before it. Nothing
runs until `Node.start`. A graceful stop calls `Node.drain`, stops the gRPC server, and calls `Node.stop`. A
fatal error skips all three, because nothing may be acknowledged after it.

No subsystem knows the node. Only `kvnode.server` and `kvnode.process` may import this module.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import cache

import structlog

from kvapi.v1.message_pb2 import NODE_STATE_ACTIVE, NodeState
from kvnode import wiring
from kvnode.api.kv_service import KvService
from kvnode.config.settings import Config
from kvnode.environment import Environment
from kvnode.protocol.placement.cluster_map import ClusterMap, member_with, peers_in
from kvnode.runtime.disk_stall import DiskStallCheck
from kvnode.runtime.idleness import Idleness
from kvnode.runtime.lifecycle import Lifecycle, OnClusterMap, OnTick, Subsystem
from kvnode.runtime.shutdown import Shutdown
from kvnode.shard.replica import Replica
from kvnode.types import Origin, Seconds, Shard

logger = structlog.get_logger(__name__)

STOP_MAX: Seconds = 2.0
"""The default time limit of `Node.stop`. A full or hanging disk must not keep the process alive."""


class Node:
    """One member of a cluster, without its gRPC server."""

    def __init__(self, config: Config, env: Environment, first_map: ClusterMap | None = None) -> None:
        """Recover from the data directory and build all subsystems.

        Args:
            config: The configuration at the start.
            env: The node's disk, network, clocks and threads.
            first_map: The cluster map to start from if the data directory has none.

        Raises:
            NoCluster: The data directory has no cluster map, and `first_map` is None.
            WrongCluster: The data directory belongs to another cluster or node.
            Corrupt: The WAL or the store is damaged.
            DiskFailed: A write or sync failed.
        """
        self.config = config
        """The configuration in force. A reload replaces it."""
        self.env = env
        self.started_at = env.loop.time()
        self._map_listeners: list[Callable[[ClusterMap], None]] = []
        self._notified_epoch = 0

        # A lambda stands for a part that is built later. It is first called when the node runs.
        core, recovered = wiring.recover(config, env, first_map, lambda: self.peers.liveness.failed_nodes())
        self.core: wiring.Core = core
        self.storage: wiring.Storage = wiring.build_storage(
            core,
            recovered,
            ticks=lambda: self.lifecycle.ticks,
            outbox=cache(lambda: self.peers.outbox),  # The driver asks for it in every iteration.
            watches=lambda: self.serving.watches,
        )
        self.peers: wiring.Peers = wiring.build_peers(
            core, self.storage, recovered, serving=lambda: self.serving, membership=lambda: self.membership
        )
        self.serving: wiring.Serving = wiring.build_serving(
            core,
            self.storage,
            self.peers,
            cluster_map=lambda: self.map,
        )
        self.membership: wiring.Membership = wiring.build_membership(
            core, self.storage, self.peers, self.serving, self._on_cluster_map, self._notify_listeners
        )
        self.peer_handler = wiring.build_peer_handler(
            core, self.storage, self.peers, self.serving, self.membership
        )
        storage = self.storage
        idleness = Idleness(storage.driver, storage.space, storage.flusher, self.peers.snapshots.is_receiving)
        self.lifecycle: Lifecycle = Lifecycle(
            self._subsystems(), env.loop, storage.driver.fatal, idleness.check
        )
        logger.info(
            "recovered",
            records=recovered.records,
            shards=len(self.replicas),
            incarnation=self.me.incarnation,
            seconds=round(env.loop.time() - self.started_at, 3),
        )

    def _subsystems(self) -> list[Subsystem]:
        """Return the subsystems in the order in which their hooks run. Simulator seeds depend on it."""
        storage = self.storage
        peers = self.peers
        serving = self.serving
        membership = self.membership
        stall_after = self.config.election.timeout_ms_min / 1000
        return [
            # These two come first, because the others read the views that they update.
            OnClusterMap(self.core.on_cluster_map),
            OnClusterMap(peers.headers.apply_cluster_map),
            peers.liveness,
            membership.addresses,
            OnTick(storage.space.tick, ticks_while_idle=False),
            storage.catch_up,
            storage.sweeper,
            OnTick(peers.snapshots.discard_abandoned, ticks_while_idle=False),
            storage.compaction,
            membership.controller,
            membership.split_restore,
            membership.mover,
            serving.two_phase,
            serving.watches,
            serving.lessor,
            serving.backups,
            serving.kv.deletions,
            serving.local,
            peers.scrubber,
            storage.shard_gc,
            peers.status_publisher,
            OnTick(storage.prefetcher.tick, storage.prefetcher.stop),
            DiskStallCheck(storage.driver, lambda: storage.prefetcher.disk_wait, stall_after),
            storage.clock_bound,
            storage.flusher,
            peers.delay_monitor,
            peers.balancer,
            serving.replaced_leaders,
            # The first heartbeats need the node's state and the peers' addresses, and a new replica needs
            # the connections to its peers.
            peers.connections,
            self.peer_handler,
            membership.replica_manager,
            # These come last, because they release requests to the replicas of a new map.
            membership.split_participant,
            membership.split_coordinator,
        ]

    @property
    def me(self) -> Origin:
        """The node's member name and incarnation."""
        return self.core.me

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The event loop on which the node runs."""
        return self.env.loop

    @property
    def map(self) -> ClusterMap:
        """The newest cluster map that the node knows."""
        return self.membership.controller.map

    @property
    def replicas(self) -> dict[Shard, Replica]:
        """The replicas that the node hosts."""
        return self.core.replica_set.replicas

    @property
    def state(self) -> NodeState:
        """The state that the node reports about itself."""
        return self.storage.status.state()

    @property
    def is_out_of_space_everywhere(self) -> bool:
        """True if this node lacks only disk space to be ACTIVE, and knows no peer that is ACTIVE."""
        states = map(self.core.detector.state, peers_in(self.map, self.me.node))
        return self.storage.status.lacks_only_space() and NODE_STATE_ACTIVE not in states

    @property
    def kv(self) -> KvService:
        """The service that handles clients' requests for keys."""
        return self.serving.kv

    def add_map_listener(self, listener: Callable[[ClusterMap], None]) -> None:
        """Call `listener` with the current cluster map, and with each newer one ahead of the subsystems.

        During a split, it also gets the maps that the subsystems must still wait for.
        """
        self._map_listeners.append(listener)
        listener(self.membership.controller.later_map or self.map)

    def _notify_listeners(self, cluster_map: ClusterMap) -> None:
        if cluster_map.epoch > self._notified_epoch:
            self._notified_epoch = cluster_map.epoch
            for listener in self._map_listeners:
                listener(cluster_map)

    def _on_cluster_map(self, cluster_map: ClusterMap) -> None:
        self._notify_listeners(cluster_map)
        if member_with(cluster_map, self.core.identity.uid) is None:
            self.env.on_removed()
        else:
            self.lifecycle.on_cluster_map(cluster_map)

    def start(self) -> None:
        """Begin to take part in the cluster."""
        self.lifecycle.start()

    async def drain(self) -> None:
        """Transfer the node's leaderships, within `DRAIN_TIMEOUT`, and then turn clients away."""
        await self.peers.transfer.drain(self.storage.status.mark_stopping)
        self.serving.local.stop_serving()
        self.serving.watches.end_streams()

    async def stop(self, within: Seconds = STOP_MAX) -> bool:
        """Stop the subsystems, flush, and close the files. Call this after the gRPC server has stopped.

        Args:
            within: The time limit in seconds.

        Returns:
            True if everything was flushed and closed in time. Otherwise the caller must end the process to
            end the work that still runs. Acknowledged writes are in the WAL in either case.
        """
        self.serving.local.stop_serving()
        until = self.loop.time() + within
        await self.lifecycle.stop()
        shutdown = Shutdown(
            driver=self.storage.driver,
            flusher=self.storage.flusher,
            clock=self.core.clock.hlc,
            wal=self.core.wal,
            store=self.env.store,
            log_worker=self.env.log_worker,
            store_worker=self.env.store_worker,
            stop_snapshots=self.peers.snapshots.stop,
            stop_relay=self.peers.relay.stop,
            close_transport=self.peers.transport.close,
        )
        return await shutdown.run(until)
